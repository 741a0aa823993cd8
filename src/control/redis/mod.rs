//! Replication with a Redis, in Redis's own protocol. `from_redis` replicates from a Redis primary, and
//! `to_redis` serves a Redis replica. Neither knows the links between haypile nodes.
//!
//! # A Redis replica
//!
//! `to_redis` has the link. The module of the same name in `haypile-replication` makes what is sent.
//!
//! 1. PSYNC moves the connection to the replication thread, as HAYPILE-FOLLOW does. For a moment no write is
//!    under way, and snapshots of all shards are taken (`moment` in `to_redis/rdb.rs`). A thread writes an
//!    RDB file from them.
//! 2. `to_redis/merge.rs` puts the records after that moment into one order. The records of a multi-shard
//!    command are taken together.
//! 3. `to_redis/stream.rs` has each record translated into commands.
//! 4. If a record is not enough for that, the key's full value is read from a snapshot and sent
//!    (`to_redis/full_value.rs`). What the logs say about the key up to that snapshot is skipped.
//!
//! Each version of Redis can load different formats. Valkey names its version in the handshake, and a Redis
//! is asked at its port which commands it knows (`to_redis/probe.rs`).

pub mod from_redis;
pub(crate) mod to_redis;
