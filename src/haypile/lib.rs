//! haypile: a Redis-compatible store for data bigger than memory.
//!
//! # For users
//!
//! haypile is a server, which applications reach with any Redis client. The library is meant for one thing: [`cli::main`]
//! runs the server or any other subcommand from a program of your own. It takes the arguments of `haypile`, the program's
//! name first.
//!
//! Everything else is hidden from this documentation, and so are the earlier names in `compat.rs`. Those paths keep
//! compiling, but they are the server's inner parts, like the `haypile-*` crates: their types may gain fields and variants.
//!
//! # For contributors
//!
//! `docs/architecture.md` describes the design.
//!
//! The crates in `src/` are, from the bottom up: `dial` (a client), `base` (protocol, parameters, counters), `io` (threads,
//! sockets), `storage` (log, RocksDB), `commands` (commands on keys), `engine` (shards), `cluster` (elections, placement),
//! `replication` (protocols, archive), `frontend` (clients, server commands) and `control` (the replication thread).
//!
//! | To add | read |
//! |---|---|
//! | a command on keys | `src/commands/lib.rs` |
//! | a command about the server, or a field of INFO | `src/frontend/lib.rs` |
//! | a parameter | `src/base/lib.rs` |
//!
//! # Modules
//!
//! This is the top crate: the program, with its command line, the start and stop of a server, and its tools. Its modules,
//! from the bottom up:
//!
//! | module | contents | must not know |
//! |---|---|---|
//! | `failure` | how a subcommand reports that it has failed | any subcommand |
//! | `adminport` | the console with its API, `/metrics`, `/healthz` and `/readyz` | how a command runs |
//! | `server` | the process: data directory, listeners, start and stop | commands |
//! | `tools::check` | `haypile check`: examines a data directory offline | executors, commands |
//! | `tools::capture` | `haypile binlog`: prints records as JSON lines | executors, commands |
//! | `tools::backup` | `haypile backup` and `haypile restore` | how a node makes a backup |
//! | `tools::scrub` | `haypile scrub`: starts scrubs, and reports their results | how a server runs |
//! | `tools::forget_disk` | `haypile forget-disk`: gives up a disk that is lost | how a server runs |
//! | `tools::forget_replicas` | `haypile forget-replicas`: gives up what only replicas have | how a server runs |
//! | `tools::tune` | `haypile tune`: checks the settings of the host | how a server runs |
//! | `tools::top` | `haypile top`: shows a running server | the server's internals |
//! | `cluster_backup` | `haypile cluster backup` and `restore`, a cluster's archive and schedule | the files of a node |
//! | `standby` | a cluster that follows another one, its switchover and its promotion | the files of a node |
//! | `tools::migrate` | `haypile import`, `export` and `cluster import` | how a node runs commands |
//! | `cli` | chooses the subcommand | how that does its work |
//!
//! `tools/migrate/mod.rs` describes step by step how data is imported from a running Pika (another
//! Redis-compatible server on RocksDB), and how a service moves into a cluster.
//!
//! # A crash and a start
//!
//! 1. `serve` in `server/start.rs` locks and checks the data directory (`DataDir::open`).
//! 2. `recover` in `scheduler/recovery.rs` of the crate `engine` opens every RocksDB, makes all logs durable, and examines
//!    them together. `cut_what_depends_on_lost` cuts off records that depend on something which another log has lost.
//!    `find_missing_participant_records` finds participant records that never reached their shard's log. The commit record
//!    of their transaction still has their effects, which `read_bodies` reads in a second pass.
//! 3. Each core calls `replay` for its shards. `binlog::open` cuts off a torn tail, and refuses a damaged log.
//!    Records that RocksDB's files lack are applied by the same code as in a *turn*, one iteration of a core's
//!    event loop. They contain results, not commands, so replaying one twice is harmless.
//! 4. When all cores are ready, `wire_cores` connects them, and they accept clients.
//! 5. If the node was not shut down cleanly and had replicas (`primary/replica_list.rs` in the crate `control`), it answers
//!    LOADING until it has recovered from them the records that only they have (`failover/recovery.rs`).
//!
//! # Invariants
//!
//! A change may break one of these rules without any test failing at once. The place that keeps a rule is in parentheses.
//!
//! - Cores serve clients only when all shards are recovered (`wire_cores` in `server/start.rs`).
//! - After a fatal fault, such as a failed write or sync of a log, the process ends at once, without flushing RocksDB. The
//!   next start recovers from the log (`end_at_once` in `server/start.rs`).
//! - The settings files that a backup contains, such as `slots.toml`, are written only by `atomic_file::replace`, so that
//!   the archive gets each version (`archive/settings.rs` in the crate `replication`).
//! - No core waits for the admin port (`adminport/cores.rs`).
//! - Without a login, the admin port shows no text that a client has chosen: no keys, arguments or client names
//!   (`adminport/clients.rs`), and of errors only their codes (`usage.rs` in the crate `cluster`).
//! - The admin port holds no lock while it waits for the cores. It gets a copy of the replication status, never its lock
//!   (`protocol/status.rs` in the crate `replication`).
//! - A capture never counts as a replica, and writes its state file only after the lines that the state covers
//!   (`tools/capture/live.rs`).
//!
//! # Decided and not built
//!
//! - If the log no longer has a capture's last record, the capture continues only within the same term.

#![cfg_attr(test, allow(clippy::too_many_lines))]

#[doc(hidden)]
pub mod adminport;
pub mod cli;
mod cluster_backup;
mod compat;
mod failure;
mod node_login;
mod parallel;
#[doc(hidden)]
pub mod server;
mod standby;
#[doc(hidden)]
pub mod tools;

#[doc(hidden)]
pub use compat::*;
