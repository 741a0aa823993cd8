//! The storage of one shard: its write-ahead log, its memtables and its RocksDB, and backups of them. This is
//! the only crate that depends on RocksDB. It has no threads or executors of its own: work that may block is
//! returned as a job, which the engine runs on a pool.
//!
//! haypile uses RocksDB only for SST files, the block cache and compaction. RocksDB's WAL is off, and its
//! memtables stay empty. A write goes to the shard's own log and memtable. A flush writes the memtable to SST
//! files, which RocksDB ingests.
//!
//! # Modules
//!
//! | module | contains |
//! |---|---|
//! | `store` | keys and rows; `Tx`, through which commands read and write; memtables, flushes, reads, scans |
//! | `binlog` | the log: writing, reading and recovery. It does not know what a record means |
//! | `disks` | which disk has each shard, which disks have failed, and the copy of a shard to another disk |
//! | `checkpoint` | backups, made of hard links to the files of `store` and `binlog` |
//! | `own_files` | the names of a shard's files, and removal that leaves all other files alone |
//! | `sectors` | reads a file past the page cache, to verify it |
//!
//! `store` and `binlog` do not use each other. `store/FORMAT.md` and `binlog/FORMAT.md` describe the bytes on
//! disk.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | row | what is stored under a key's name: its type, its expiry, and its value if that is small |
//! | element | a separately stored part of a large value, such as one field of a hash |
//! | sub | the end of an element's key, which identifies the element within its value |
//! | version | a number that a large value gets when it is created. It is part of the keys of its elements, so a new value never sees the elements of an old one |
//! | generation | the same for a whole slot: the key prefix of its data. Emptying a slot gives it a new generation |
//! | time index | the column family that lists keys by their expiry time |
//! | effect | one change of one key, independent of the command that made it: "the row is now this" |
//! | patch | an effect in the log, or a merge operand in the files, whose value is described by what it shares with the value before, its *base* |
//! | record, frame | the effects of one command in one shard's log; its encoding, with a checksum. A large record has several frames |
//! | stable | durable, and not dependent on anything that another shard's log could still lose |
//!
//! # Small and large values
//!
//! A string of up to 64 KiB is stored in its row, and a longer one in pieces of 16 KiB. A collection is stored
//! in its row while it has at most 128 entries and 4 KiB. Beyond that it gets a version and one element for
//! each entry, and the row keeps only the version and the count. From then on, changing one field reads and
//! writes one element. A list has one element for each chunk of items, and a sorted set has two for each
//! member, or up to 1,024 members one for each page of them. Streams always use elements.
//! `store/row.rs` encodes rows, and `types/map.rs` in the commands crate
//! shows how hashes and sets change from one form to the other.
//!
//! A store with many long strings and many small elements keeps the pieces in a column family of their own
//! (`store/piece_family.rs`). Readers see both families as one (`store/families.rs`, `store/merged.rs`).
//!
//! Deleting a large collection deletes only its row. The compaction filter (`store/compaction_filter.rs`)
//! later removes the elements that no row refers to. For very large collections, the engine starts a
//! compaction of their key range (`CompactJob` in `store/erase.rs`). Other garbage is found by probing the files
//! (`store/survey.rs`).
//!
//! # From memory to files
//!
//! Nothing can undo what RocksDB has ingested, so its files must never contain a change that the log could
//! still lose. The engine decides when to flush and drives these steps, while writes continue:
//!
//! 1. A new memtable begins. The old one becomes immutable, together with the slot table of that moment
//!    (`FrozenMemtable`).
//! 2. A `FlushJob` sorts it and writes one SST file for each column family (`store/flush.rs`). It uses direct
//!    I/O where the file system allows that (`store/sst_file.rs`).
//! 3. The files wait until the log is stable up to the last record in them.
//! 4. An `IngestJob` has RocksDB ingest the files, the file of rows last. After that, old log segments may be
//!    retired (`Writer::retain`).
//!
//! Flushes and compactions yield their CPU every 150 µs, unless they have fallen behind (`util/yielding.rs` in
//! the base crate).
//!
//! A flushed memtable stays in memory as a cache while there is capacity. Every write to a large hash, set or
//! sorted set first reads the field or member. So a flush packs the ones that it has written into name tables,
//! together with those of earlier flushes (`store/name_tables.rs`). The room that they leave holds small rows
//! (`store/name_tables/rows.rs`). Name tables get the memory that the memtable has left unused, so there are
//! none after a full memtable.
//!
//! A reader on another thread gets the memtables together with a snapshot of the files (`Store::reader_with`).
//! Creating it copies no data, because memtables are copy-on-write: a write to a part that a reader shares
//! goes to a copy of that part.
//!
//! # Reading the files
//!
//! A `ColdRead` (`store/cold_read.rs`) fetches the rows, elements and ranges that a command has missed in
//! memory. All stores of a node share one block cache, whose capacity follows their files
//! (`store/block_cache.rs`). While the data is small, it holds data blocks. Beyond that it holds little more
//! than indexes and filters, and leaves the rest of its memory to the engine's caches. When even these
//! crowd it, new files get them in partitions (`store/large_indexes.rs`).
//!
//! # A backup
//!
//! The control crate stops ingestion, and chooses a point in time as one LSN for each shard. When the logs are
//! on disk up to these LSNs, `checkpoint` does the rest:
//!
//! 1. `checkpoint/stage.rs` hard-links RocksDB's files and the log segments. The shards may then flush again.
//! 2. `checkpoint/finish.rs` replaces the last segment of each log by a copy that ends at the chosen LSN,
//!    verifies the logs by reading them, and writes the manifest. Only then does the backup get its name.
//!
//! A node that starts from a backup recovers in the same way as after a crash.
//!
//! # Invariants
//!
//! A change can break one of these rules without any test failing at once. The code in parentheses keeps the
//! rule.
//!
//! The store:
//!
//! - RocksDB ingests the files of a memtable in an order in which a crash between two of them does no harm.
//!   Until the rows are ingested, compaction keeps the elements and time index entries that belong to them
//!   (`store/flush.rs`).
//! - The compaction filter removes only what flushed rows show to be garbage. It never decides by newer rows
//!   alone, or by the clock (`store/compaction_filter.rs`).
//! - RocksDB's snapshots do not stop the compaction filter, so every reader of a snapshot needs a `Pin`
//!   (`Reader::with_snapshot`).
//! - After a slot is rewound, its versions are used again, and the files may still hold garbage under them. So
//!   until the rewind is flushed, a large commit keeps compaction from removing any element (`Store::pin`, and
//!   `Data::rewound` in the engine).
//! - A merge operand is ingested only once, and on top of its base. So after any loss or doubt, a memtable is
//!   flushed with whole values (`Form` in `store/flush.rs`). Whatever reads the files skips void entries
//!   (`store/operand.rs`).
//! - No range tombstones are written. They slow down reads (`store/erase.rs`), and direct reads would not see
//!   them (`store/rocksdb_format/block.rs`).
//! - Once a store has the family of pieces, no flush puts a piece among the elements, where an older one would
//!   hide it (`FlushJob::write`).
//! - In a lost range, no lookup says that a key is absent, and no scan goes on (`find` in `store/lookup.rs`,
//!   `store/scan.rs`).
//! - A scan of the block cache returns `Miss` where the cached data ends. It never just stops
//!   (`store/scan.rs`).
//! - A key never gets the same version twice (`Tx::new_version`), and after a restart a shard uses no
//!   generation that the files may contain (`Store::beyond_files`).
//!
//! The log:
//!
//! - A failed write or sync of the log is never retried; the disk is given up (`Disks::fail`), and with the
//!   last one the process ends (`end_at_once` in the server). The only exception is a write that finds the
//!   disk full, which waits (`Writer::is_held_up`).
//! - Recovery does not assume that data is durable because it can be read. After a failed sync, Linux keeps
//!   the unwritten pages in its cache and marks them clean. So everything that no successful sync is known to
//!   have covered is written again and synced before it is replayed (`binlog/durable.rs`). For the same
//!   reason, the cluster crate rewrites the whole file of its registry (`Store::open` in
//!   `registry/raft/store.rs`).
//! - The log is written in whole pages, so that no core waits for the kernel to read one
//!   (`binlog/writer/pages.rs`).
//! - The blocks of a segment are allocated before it is used, so that a full disk is noticed early
//!   (`binlog/spare.rs`).
//! - Records contain no generations, so they mean the same on every node (`store/effects.rs`).
//! - A segment with other hard links also belongs to a backup or to the archive, and is never reused
//!   (`binlog/spare.rs`).
//! - A segment that recovery needs is never deleted, whatever the retention settings say (`Writer::retain`).
//!
//! # Decided and not built
//!
//! - **Asynchronous log writes.** The core writes its log itself, into the page cache. With direct writes
//!   through io_uring, each reply would wait for the disk, however busy it is. A dedicated writer thread would
//!   have to be woken in each turn and then wake the core, which lengthens the tail latency where CPUs are
//!   scarce. The core also renames each new segment, which may wait for the file system.
//! - **Own indexes for cold reads.** RocksDB's search of its filters and indexes is about a third of a cold
//!   read's CPU time. Indexes of our own would have to track its compactions, read its kinds of filters, and
//!   take memory beside its block cache.
//! - **Blob files.** Through RocksDB's C interface, a compaction filter cannot judge a blob by its key, so every
//!   compaction would still read all its blobs. Ingested files cannot refer to blob files either.
//! - **Pages for hashes, sets and large sorted sets.** A change of pages logs them and their index whole. That
//!   pays where it saves range reads, which a field of a hash does not need, and only while the index is small.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod binlog;
pub mod checkpoint;
mod deprecated;
pub mod disks;
pub mod own_files;
mod sectors;
pub mod store;
