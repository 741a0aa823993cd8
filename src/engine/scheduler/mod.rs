//! The cores that own shards: turns, commands that wait, commands on several shards, background work, and everything
//! that crosses cores.
//!
//! `Owner` puts the subjects together. Each has state and methods of its own. It is given shards and the `Context`, and
//! does not know the owner. Reading order: `mesh` (the messages), `context` (what every subject may use), `turn` (the order
//! of a turn), `tasks` (commands on one shard), `steps` and `commits` (commands on several), `upkeep` (background work).
//! `engine` has a shard itself. Knows no socket and no session.

pub mod after_waiters;
pub mod commit_records;
pub mod context;
pub mod expiry_held;
pub mod held_messages;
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
pub mod recovery;
pub mod replication;
pub mod scan;
pub mod slot_changes;
pub mod stats;
pub mod tasks;
pub mod tracking;
pub mod turn;
