//! What a core keeps for distributed transactions (`state`, `sessions`, `links`), and what they send and store
//! (`messages`, `stream`, `wire`, `records`). `distributed/` has the protocol.

pub(crate) mod links;
pub(crate) mod messages;
pub(crate) mod records;
pub(crate) mod sessions;
pub(crate) mod state;
mod stream;
pub(crate) mod wire;
