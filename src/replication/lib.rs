//! The replication protocols, and everything else that is made from a node's log: the stream for a Redis
//! replica, and the archive for point-in-time recovery.
//!
//! The protocols are state machines without sockets, so tests can run thousands of random histories of
//! several nodes (`protocol/tests/`). The control crate connects them to sockets, logs and shards, and
//! describes that side.
//!
//! # Modules
//!
//! | module | purpose | does not know |
//! |---|---|---|
//! | `protocol` | replication between haypile nodes: the messages, and the state machines of primary and replica | sockets, files, clocks, cores |
//! | `from_redis` | this node as a replica of Redis: reads the RDB file and the command stream | sockets, how a command runs |
//! | `to_redis` | Redis as a replica of this node: an RDB file from snapshots, and commands from log records | sockets, threads |
//! | `archive` | copies of files and logs in a directory or an S3 bucket, and restores to any moment | how a node makes a backup |
//!
//! # How a record reaches a replica
//!
//! Each shard of the primary has its own log, which is sent as one *stream*. Progress is tracked for each
//! slot: its *position* is the index and term of its last record, and two nodes with the same position have
//! the same data in that slot. So a replica may have a different number of shards than its primary.
//!
//! 1. **Subscribe.** The replica sends HAYPILE-FOLLOW like a client (`protocol/handshake.rs`), and then the
//!    positions of its slots.
//! 2. **Plan.** The primary decides for each slot whether nothing is missing, the log has the missing
//!    records, or a full copy is needed (`protocol/plan.rs`). It reads those records once before it sends
//!    anything, to see that they continue what the replica has.
//! 3. **Copy.** The primary sends such slots from a snapshot. The replica stores them under a generation that
//!    no reader uses yet. When they are complete, an `Adopt` record makes them the slot's data
//!    (`protocol/incoming.rs`).
//! 4. **Stream.** The primary sends each record once it is replicable (`protocol/stream.rs`). Small records
//!    that follow each other travel as one *run* (`protocol/read.rs`). The commit
//!    record and the participant records of a multi-shard transaction travel as one message, if necessary
//!    ahead of records that precede a participant record (`protocol/primary/pump.rs`). Where that is not
//!    possible they are sent in pieces, and the replica holds the pieces back until it has all of them
//!    (`protocol/primary/split_transactions.rs`).
//! 5. **Apply.** The replica splits the record into one batch for each of its own shards
//!    (`protocol/split.rs`); a run for one shard is passed on whole. Each shard logs its batch with the primary's positions and makes it visible.
//!    Then the replica acknowledges the record. Batches that belong together are enclosed in a transaction of
//!    the replica, which its own replicas are sent in pieces. If a shard lacks the base of a patch, the slot
//!    is copied.
//! 6. **Count.** The primary also sends *marks*, which say how far all its logs reached at one moment. For
//!    clients that wait for replicas, a record counts only once the replica has the records of all shards up
//!    to a mark that covers it. The reason is that a sentinel compares replicas by their marks
//!    (`protocol/primary/marks.rs`).
//!
//! Function libraries and pub/sub messages travel on the same connection, as side messages between the
//! records.
//!
//! After a failover, the old primary may have records that the new one lacks. It finds the point where the
//! two histories diverge (`protocol/history.rs`), and saves its own records after that point. Then it
//! *rewinds* the slot: it fetches only the keys that differ (`protocol/rewind_keys.rs`). If that is not
//! possible, it copies the slot. A slot that has only missed opening records is rewound without any key
//! (`protocol/openings.rs`).
//!
//! # Redis as a replica
//!
//! The control crate has the connection, takes snapshots of all shards at one moment, and merges the records
//! after that moment into one order. `to_redis` makes the bytes that are sent.
//!
//! 1. `to_redis/rdb_file.rs` writes an RDB file from the snapshots.
//! 2. `to_redis/commands.rs` translates each record into commands, and says how. For a list,
//!    `src/commands/types/list/difference.rs` works out what was pushed and popped.
//! 3. Where a record is not enough, the key's full value is read from a snapshot and sent
//!    (`to_redis/full_value.rs`). Records of that key up to the snapshot are then skipped.
//!
//! `src/commands/types/dump/reader.rs` knows which encodings each version of Redis and Valkey accepts.
//!
//! # The archive
//!
//! `archive/FORMAT.md` describes the objects of an archive, and `archive/mod.rs` the modules that write and read them.
//!
//! The archive gets only records that a crash can no longer lose (`archive/logs.rs`). The end that it reports
//! advances only while no base that it needs is missing. Only `archive/retry.rs` repeats requests to a store, and
//! every request must be safe to repeat.
//!
//! # Invariants
//!
//! The place that keeps each rule is in parentheses. Under `HAYPILE_KNOBS` and in `protocol/tests/`, both state
//! machines also run their `check` after every event.
//!
//! - Only one node writes the records of a term in a slot. So two histories can be compared by where their
//!   terms end (`protocol/history.rs`).
//! - A log still holds the records that its node has dropped. No node is sent them (`LogCheck` in
//!   `protocol/plan.rs`).
//! - A replica saves the records that its primary lacks before it asks for the copy that replaces them
//!   (`Action::KeepDropped` in `protocol/replica.rs`).
//! - A commit record is sent without a participant record only to a replica that has that record, or has been
//!   told of a copy (`protocol/primary/participants.rs`). After copies, the replica's data is whole once it has
//!   applied what the first heartbeat after the last `StreamFrom` names (`Replica::has_whole_transactions`).
//! - Readers of the replication status, such as the admin port, get a copy and never its lock. So they hold
//!   no lock while they wait for the cores (`protocol/status.rs`).
//! - A new version of a large value arrives with all its elements in one record (`to_redis/commands.rs`
//!   relies on this).
//! - The settings files of a backup, such as `slots.toml`, are written only by `atomic_file::replace`, so
//!   that the archive gets every version (`archive/settings.rs`).
//!
//! # Known limits
//!
//! - A Redis that replicates from a replica gets the records of a transaction one by one.
//! - A node that replicates from Redis takes a new full copy after a crash.
//! - When a node rewinds a slot, its own replicas copy that slot.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod archive;
mod deprecated;
pub mod from_redis;
pub mod protocol;
pub mod to_redis;
