//! The replication protocol between haypile nodes: its messages, and the state machines of both sides. The
//! crate's documentation walks through it.
//!
//! Read first what both sides share: `position` (the last record of a slot), `history` (the terms of a slot,
//! and where the histories of two nodes fork), `openings` (how terms follow each other, beyond the log),
//! `rewind_keys` (the keys that differ after a fork), `handshake` and `wire` (the messages, whose bytes are in
//! `encode` and `decode`). The primary's side is `log_contents`, `read`, `plan`, `stream`, `diverged` and
//! `primary`. The replica's side is `split`, `incoming` and `replica`. `status` is what INFO shows.
//!
//! Both state machines turn events into actions, deterministically. They know no sockets, files, clocks or
//! cores: those belong to the control crate.

pub mod decode;
mod diverged;
pub mod encode;
pub mod handshake;
pub mod history;
pub mod incoming;
mod log_contents;
#[doc(hidden)]
pub mod openings;
mod plan;
pub mod position;
pub mod primary;
#[doc(hidden)]
pub mod read;
pub mod replica;
pub mod rewind_keys;
mod sent_ahead;
pub mod split;
pub mod status;
mod stream;
#[cfg(test)]
mod tests;
pub mod wire;

/// Version of the protocol between two nodes. Other versions are refused.
pub const PROTOCOL: u32 = 8;
