//! Runs commands on the shards of one core: turns, waiting commands, multi-shard transactions, maintenance, and the
//! messages between cores.
//!
//! `Owner` ties the components together. Each component has its own state and methods, is given the shards and the
//! `Context`, and does not know the owner. Reading order: `messages`, `context` (what all components share), `turn`
//! (the order of a turn), `tasks` (commands on one shard), `multi_shard_steps` and `multi_shard_commits` (commands on
//! several), `maintenance` (background work). The shard itself is in `crate::shard`. This module knows nothing of
//! sockets or sessions.

mod adoption;
pub mod after_waiters;
pub mod commit_records;
mod consistency;
pub mod context;
pub mod damage;
pub mod disk_bound;
pub mod disk_use;
pub mod expiry_held;
pub mod failure;
pub mod held_messages;
pub mod incomplete;
mod invariants;
pub mod jobs;
pub mod keyspace_events;
pub mod large_commits;
pub mod local;
pub mod maintenance;
pub mod messages;
pub mod multi_shard_commits;
pub mod multi_shard_steps;
pub mod owner;
pub mod pattern_delete;
pub mod prefetch;
pub mod published;
pub mod recorders;
pub mod recovery;
mod relocation;
mod repair;
pub mod replicated_body;
pub mod replication;
pub mod scan;
pub mod slot_changes;
pub mod stats;
mod table_ceiling;
pub mod tasks;
pub mod tracking;
pub mod turn;
pub mod window;

// `published` takes its atomics from here, so that `tests/loom` can compile it with those of loom.
use std::sync::atomic;
