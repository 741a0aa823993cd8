//! The replication thread, which does all work between nodes: replication, failover, moves of slots,
//! membership in a cluster, and backups.
//!
//! The protocols and decisions are state machines in `haypile-replication` and `haypile-cluster`. This crate
//! connects them to sockets, logs, timers and shards. It does not know how a command runs. The thread runs
//! tokio, so nothing on it may block for longer than it takes to read a cached page. Links leave all but
//! small amounts of records to workers (`common/workers.rs`).
//!
//! # Modules
//!
//! Each module uses only modules above it.
//!
//! | module | is for |
//! |---|---|
//! | `common` | what all others use: requests to the cores, log readers, sockets, latches, workers |
//! | `full_sync` | reads snapshots of slots, once for several replicas |
//! | `primary` | the links to replicas; WAIT, `consensus-level` and log retention |
//! | `redis` | replication from a Redis, and to one |
//! | `replica` | the links to primaries; diverged records and rewinds |
//! | `failover` | FAILOVER; recovery of lost records from replicas |
//! | `slots` | roles in sharding mode; moves of slots; PKCLUSTER |
//! | `codis` | moves of single keys, as codis-server makes them |
//! | `cluster` | this node as a member of a cluster: heartbeats, elections, applying the map |
//! | `cluster_backup` | this node's side of a whole cluster's backups and restores, and of a standby |
//! | `hub` | creates all of these parts, and holds them |
//! | `damage` | the scrubber; replaces damaged files, and heals or gives up what they have lost |
//! | `disks` | finds failed disks, and moves shards between disks |
//! | `backup` | SAVE and BGSAVE |
//! | `commands` | runs the commands that cores pass to this thread |
//! | `serve`, `thread` | the main loop, and how the thread is started |
//!
//! # Walks
//!
//! These walks are in the documentation of their modules:
//!
//! - how a start recovers the records that a crash has lost: `failover/recovery.rs`;
//! - how a backup is made: `backup.rs`;
//! - how a node applies the cluster map, votes, and moves copies: `cluster/mod.rs`;
//! - how a slot moves to another node or shard: `slots/mod.rs`;
//! - how keys move under Codis: `codis/mod.rs`;
//! - how a Redis replicates from this node: `redis/mod.rs`.
//!
//! ## A record's way to a replica
//!
//! `haypile-replication` describes the protocol. Here is where each step happens.
//!
//! 1. The replica sends HAYPILE-FOLLOW like a client, and then the positions of its slots
//!    (`replica/link.rs`). On the primary, the core hands the connection to the replication thread (`attach`
//!    in `primary/link.rs`).
//! 2. The primary's state machine decides for each slot whether nothing is missing, records from the log are
//!    enough, or a copy is needed.
//! 3. **Copy.** The primary reads the slot from a snapshot (`full_sync/reader.rs`). The replica ingests it as
//!    RocksDB files, under a generation that no command reads yet. When the files are in place, an `Adopt`
//!    record makes them the slot's data. Until the replica also has the rest of every transaction that a copy
//!    has a part of (`primary/committed.rs`), its data counts as incomplete (`replica/incomplete.rs`).
//! 4. **Stream.** Once a record is replicable, the primary reads it from the log (`primary/link/logs.rs`) and
//!    sends it at once. Under load, only records that clients wait for are sent at once, or a few together, and
//!    only to as many replicas as must have them. All others are sent every few milliseconds (`primary/sending.rs`).
//! 5. The replica splits each record into batches for its own shards (`replica/link/receive.rs`), which log and apply them
//!    (`replica/link/requests.rs`), as one transaction if they belong together. Then it acknowledges the record.
//!    It saves its offset for the next start, because sentinels compare replicas by it
//!    (`replica/saved_offset.rs`).
//!
//! Function libraries and pub/sub messages travel over the same connection as side messages
//! (`replica/link/side_messages.rs`).
//!
//! After a failover, the old primary may have records that the new one lacks. It saves them
//! (`replica/dropped.rs`), finds the point where the histories diverge, and fetches only the keys that differ
//! (`replica/rewind.rs`). If that is not possible, it copies the slot. The command FAILOVER is in
//! `failover/coordinated.rs`.
//!
//! # Invariants
//!
//! A change can break one of these rules without any test failing at once. The place that keeps each rule is
//! in parentheses.
//!
//! **Replication**
//! - No core waits for the replication thread (`common/cores.rs`).
//! - A worker sends no record that was published after its link was last checked (`primary/link/logs.rs`,
//!   `primary/log_tail.rs`).
//! - A replica's offset is in its file before the primary learns of it, and is removed before any data that
//!   it counts is dropped (`replica/link.rs`).
//! - While a replica's data is incomplete, no client reads it, no replica is sent it, and it reaches no mark
//!   (`replica/link/divergence.rs`).
//! - A link asks for positions, or ends, only after its transaction has ended (`end_commit`).
//! - A replica is listed on disk before any client learns that it has a write, and not before it has
//!   dropped the records of another history (`primary/replica_list.rs`).
//! - A node drops its own records only after it has saved them, unless the operator says `force`
//!   (`replica/dropped.rs`).
//! - A slot is rewound only after its dropped records are flushed. Replaying them could bring back elements
//!   that the rewind has not seen (`replica/link/requests.rs`).
//! - A primary that never had most of a replica's data replaces it only if a command has just named that
//!   primary (`replica/link/divergence.rs`). A restart during that full sync keeps the verdict
//!   (`replica/incomplete.rs`).
//! - A node stores its role before it takes writes as a primary, and before it lets a replica take over
//!   (`replica/upstream.rs`).
//! - A replica that may have the last copy of keys whose disk was given up is not told to drop them
//!   (`primary/lost_slots.rs`).
//! - A Redis replaces only data that came from a Redis, unless the operator says `force`
//!   (`redis/from_redis/own_data.rs`).
//! - Under `HAYPILE_KNOBS`, nodes log a sample of their records, and what is acknowledged and truncated, for
//!   the stress test to compare (`primary/audit.rs`).
//!
//! **Slots**
//! - A hand-over never leaves a slot with two primaries. While its outcome is unknown, the slot may have none
//!   (`slots/to_node.rs`).
//! - Writes need their replicas for as long as any core may still have the roles under which it accepted them
//!   (`Change::assign`).
//! - Slots change shards only when no command uses them and every log is stable (`slots/to_shard.rs`).
//!
//! **Cluster**
//! - A node sends no vote before its promise is on disk (`cluster/votes.rs`).
//! - A process serves no slot that an earlier one was chosen for, until other copies have confirmed its records
//!   (`cluster/restart.rs`).
//! - The term of a slot's records is the epoch in which its primary was chosen, and only becoming the primary
//!   begins it (`Roles::begin_terms`).
//! - A node replicates only from the node that its map names as the primary, whichever node answers at that
//!   address (`replica/primaries.rs`).
//!
//! **Codis**
//! - A connection on which keys were sent is aborted, not closed, and a haypile target is told to kill it
//!   before keys are sent again (`codis/target.rs`).
//! - No client uses a key on its target before its deletion here is on disk (`MoveState::unsynced` in
//!   `codis/state.rs`), and no deletion is abandoned before its outcome is known (`codis/batch.rs`).
//!
//! # Decided and not built
//!
//! - **Runtime.** The thread uses tokio, not an executor like the cores', because glommio's reactor has lost
//!   wake-ups when it ran several tasks.
//! - **Replicating from a Redis.** After a crash, everything is copied again.
//! - **Slots.** Slots move between the shards of a primary, not of a replica, and in all tables together. A
//!   node of a cluster balances only the slots of which it is the primary.
//! - **Copies.** Only replicas that are new to a slot share the reading of a copy. When a node rewinds a
//!   slot, its own replicas copy that slot.

#![cfg_attr(test, allow(clippy::too_many_lines))]

mod backup;
mod cluster;
#[doc(hidden)]
pub mod cluster_backup;
pub mod codis;
mod commands;
pub mod common;
mod damage;
pub mod deprecated;
mod disks;
mod failover;
mod full_sync;
mod hub;
mod migrate;
pub mod primary;
pub mod redis;
pub mod replica;
mod serve;
mod slots;
pub mod thread;

pub use cluster::recall_shared_state;
pub use cluster::state_file::slots_without_other_copy;
#[doc(hidden)]
pub use cluster::state_file::{has_standbys, other_members};
#[doc(hidden)]
pub use slots::copied::forget_copies;
