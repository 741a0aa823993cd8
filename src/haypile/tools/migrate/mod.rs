//! Moves data into haypile and out of it: `haypile import`, `haypile export`, and the same of `haypile cluster`.
//!
//! These tools are clients of a node or a cluster. They must not know how a node stores or produces what goes over the
//! connection. From the bottom up:
//!
//! | module | contents |
//! |---|---|
//! | `target` | sends commands to a node or a cluster |
//! | `source` | reads the files of a Redis, a running Redis, or a Pika |
//! | `counts` | the summary of an import |
//! | `pika_sync` | replicates a running Pika into a node or a cluster |
//! | `compare`, `libraries` | whether a key is the same on both sides; the functions of a server |
//! | `claimed`, `marker` | the databases of a target that a migration may change; the key there that names it |
//! | `cutover` | the pause of the old servers while clients switch |
//! | `mirror` | keeps a cluster or a node equal to a Redis Cluster or a Redis without PSYNC, or a Redis equal to a cluster |
//! | `import`, `export`, `cluster_import`, `cluster_export` | the commands |
//!
//! Each source resumes in its own way. Files are loaded again from their start. A Pika resends its binlog from the
//! positions that the target has stored. A Redis continues its stream while the import runs, and sends a new snapshot
//! to a restarted one.
//!
//! # A Pika that is followed
//!
//! `haypile import --follow` is a client of both sides. `source/pika/link.rs` speaks the protocol of Pika's replicas.
//! `source/pika/fixups.rs` corrects the commands that the binlog has in a form with another effect than they had at the
//! Pika.
//!
//! `pika_sync/node.rs` applies each batch of writes in one transaction. That transaction also sets the key
//! `haypile:pika` to the binlog positions which the batch reaches, and it watches this key. So no write is applied twice:
//! not by two imports, and not by a restarted one while its predecessor's last transaction is still in flight.
//!
//! A write may arrive so late that a key which it found at the Pika has expired here. So each transaction states when its
//! commands ran at the Pika (`HAYPILE-AT`), and they run as of that time. The node hides keys that have expired since, but
//! deletes them only when all writes up to their expiry time have arrived (`ExpireLimit` in the crate `engine`). The
//! import renews this limit every few seconds (`target/expiry.rs`); if the import is killed, the limit ends after five
//! minutes. A file in the data directory tells a restarted node that expiry is held back.
//!
//! An append-only file is loaded in the same way, except that its commands see all expired keys (`HAYPILE-AT 0`).
//!
//! In a cluster (`pika_sync/cluster.rs`), each slot has a key with its own binlog position, and a script changes it
//! together with the data. A command on keys of several slots is split first (`source/pika/split.rs`).
//!
//! # A service that moves into a cluster
//!
//! `haypile cluster import` is a client of both sides too. One thread for each source (`cluster_import/worker.rs`)
//! receives its snapshot and its replication stream, turns them into commands on single keys (`source/redis/split.rs`),
//! and sends these to the cluster in batches (`target/by_key.rs`).
//! If the outcome of a command is unknown, or if it involves several keys, it fetches the key's full value instead.
//!
//! Before the clients switch (`cluster_import/cutover.rs`), all keys are compared (`compare.rs`), and those
//! that only the cluster has are removed (`cluster_import/stale_keys.rs`).
//!
//! `mirror` cannot take its place. That reads each changed key from the source, compares all keys after each lost
//! connection, and needs a source that can pause writes and that names the server of each key. Replaying needs none of
//! this, but it needs all writes to a key in one stream, which a Redis Cluster does not give.

mod claimed;
pub mod cluster_export;
pub mod cluster_import;
mod compare;
mod counts;
mod cutover;
pub mod export;
pub mod import;
mod libraries;
mod marker;
mod mirror;
mod pika_sync;
mod source;
mod target;
