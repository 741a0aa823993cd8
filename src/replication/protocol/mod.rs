//! The replication protocol between haypile nodes: its messages and the state machines of both sides.
//!
//! Reading order: `position` (the last record of a slot), `history` (terms of a slot, and where the histories
//! of two nodes fork), `keys` (the keys that differ after a fork), `greeting` (who asks to follow), `wire`
//! (the messages; their bytes in `encode` and `decode`), `plan`, `stream`, `diverged` and `primary` (what one
//! follower is sent), `portion`, `incoming` and `follower` (how a follower applies it). Both state machines
//! turn events into actions, deterministically. Must not know sockets, files, clocks and cores: those belong
//! to `replicator`.

pub mod decode;
mod diverged;
pub mod encode;
pub mod handshake;
pub mod history;
pub mod incoming;
mod plan;
pub mod position;
pub mod primary;
pub mod replica;
pub mod rewind_keys;
pub mod split;
pub mod status;
mod stream;
#[cfg(test)]
mod tests;
pub mod wire;

/// Version of the protocol between two nodes. Other versions are refused.
pub const PROTOCOL: u32 = 8;
