//! Reads snapshots of slots for replicas that need a full sync, and for moves between shards.
//!
//! `reader.rs` reads a snapshot in a thread of its own. `schedule.rs` and `shared_copy.rs` let several
//! consumers share that thread, and `copies.rs` decides whether a replica can join a copy that is already
//! being read. Nothing here knows the protocol of a link.

pub(crate) mod copies;
pub(crate) mod reader;
pub(crate) mod schedule;
pub(crate) mod shared_copy;
