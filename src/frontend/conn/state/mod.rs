//! State.

pub(crate) mod assigning;
pub(crate) mod awaited;
pub(crate) mod holding;
pub(crate) mod monitor;
pub(crate) mod pubsub;
pub(crate) mod tracking;
