//! What stands between the replies of a client: `messages`, and the invalidations of CLIENT TRACKING (`tracking`).
//! `reports` and `listeners` are the two ends of the links that make subscribers those of a whole cluster.

pub(crate) mod listeners;
pub(crate) mod messages;
pub(crate) mod reports;
pub(crate) mod tracking;
