//! The engine runs commands on shards, and keeps each shard's log, memory and RocksDB consistent.
//!
//! A node has one pinned thread per *core*, and each core owns some *shards*. A shard is a RocksDB with a log of its
//! own (the binlog); RocksDB's write-ahead log is off. A command runs on the core that owns its key, without locks. A
//! core works in *turns*: it takes events, runs commands, writes the logs, and sends replies.
//!
//! Below, paths that begin with `store/` are in the crate `storage`; `command/` and `types/` in `commands`; `runtime/` in
//! `io`; `resp/` in `base`; `conn/` and `request/` in `frontend`.
//!
//! # Modules
//!
//! Each module uses only those above it.
//!
//! - `routing`: where slots are. It has this node's role for each slot, the shard and core of each, and the decision to
//!   serve, delay, forward or refuse a command. It knows nothing of threads, or of how slots move.
//! - `shard`: one shard, with its log, its memtables and caches, its latches and its blocked clients. It knows nothing
//!   of cores or messages.
//! - `scheduler`: everything that one core does with its shards: turns, commands that wait, multi-shard transactions,
//!   maintenance, recovery, and the messages between cores. It knows nothing of sockets or sessions; those are in the
//!   frontend.
//!
//! `Owner` in `scheduler/owner.rs` is the entry point. It has the core's shards and the components that work on them.
//! Each component has its own state, is given the shards and a `Context`, and returns or sends what the others need.
//!
//! # Terms
//!
//! The crate `storage` defines *row*, *element*, *effect*, *record*, *frame*, *version*, *generation* and *stable*.
//!
//! - A *table* is what Redis calls a database. A *latch* is a lock on a key, a table or a shard, held by a command that
//!   lasts longer than one turn.
//! - The *LSN* counts the frames of a shard's log.
//! - A record is *replicable* when it satisfies `appendfsync`, so that replicas may receive it. It is *acknowledgeable*
//!   when, in addition, as many replicas as `consensus-level` asks for have it, so that the client may get its reply.
//!   In a cluster, a table whose writes need no replica is *async*: its replies leave once their record is replicable.
//! - The *memtable* is the engine's own, and holds the writes of a shard that no SST file has yet. RocksDB's memtables
//!   stay empty.
//!
//! Some public fields and variants have older names. `gather` is a multi-shard transaction, `home` its coordinator
//! shard, `wholes` are commit records and `parts` participant records. `upkeep` is maintenance, `sealing` flushing,
//! `intake` ingest, and `incarnation` a generation. `Ask` and `Tell` carry a request and its response.
//!
//! # A GET
//!
//! The frontend parses the command, checks it, and passes it to the core that owns the key. From there:
//!
//! 1. `Tasks::run` in `scheduler/tasks.rs` keeps the order of the connection's commands.
//! 2. `attempt` in `scheduler/tasks/attempt.rs` checks for latches and, for a write, whether the shard accepts it
//!    (`shard/state/admission.rs`). A command that cannot run becomes a task, and `WaitsFor` says what will wake it.
//! 3. `Shard::run` in `shard/state.rs` runs the command's handler with a `Tx`, through which it reads and writes. The
//!    handler `get` is in the crate `commands`, in `command/string.rs`.
//! 4. `TurnView` in `shard/view.rs` answers the handler's reads, first from the shard's own memory (`Hot`: the
//!    memtables and caches), then from RocksDB's block cache (`Store::row_cached`).
//!
//! The reply goes back to the frontend, which keeps replies in request order.
//!
//! # A SET
//!
//! 1. **Run.** The handler `set` creates a row, and `Tx::put` notes it as an effect.
//! 2. **Log.** `Shard::join` encodes the effects and appends a frame to the log's buffer. `Data::show_all` makes the
//!    row visible in `Hot`, so later commands of the same turn see it.
//! 3. **Write.** At the end of the turn, `Owner::commit` writes all new frames of a shard with one system call.
//! 4. **Sync.** `LogJobs::sync` in `scheduler/maintenance/log_jobs.rs` starts an fdatasync on a background thread when
//!    `appendfsync` requires one.
//! 5. **Reply.** The reply waits for its LSN, and is sent when `Shard::acknowledgeable` has reached it. That is after
//!    the write or after the sync, depending on `appendfsync`; with `consensus-level`, it is also after enough replicas
//!    have the record.
//! 6. **Flush.** The change stays in the memtable until a flush writes it to SST files. A key that is written again and
//!    again reaches the files only once.
//!
//! # Tables of different consistency
//!
//! The tables of a cluster share each shard's log, so one LSN says how far replicas have all of them. What differs is
//! which replies wait for it (`scheduler/consistency.rs`).
//!
//! 1. A command on one shard waits for replicas if it names a key in a table that needs them. A multi-shard transaction
//!    waits before it reads such keys, and after it has committed a write to such a table.
//! 2. The frontend knows only the acknowledgeable LSN. So a reply that needs no replica reaches it without an LSN: at
//!    once if the turn's write makes its record replicable, otherwise in a message that is held until then.
//! 3. Each shard notes its last record that needs replicas. A program that may read any table waits only while that
//!    record is unconfirmed, and under load, only then does the replication thread send records at once.
//!
//! # Write batches and garbage
//!
//! A pipeline often has many commands on one large collection or one short string, and so do the clients of one turn.
//! Their changes are collected in a `WriteBatch` (`shard/write_batch.rs`), which the next of these commands reads
//! first. The batch is logged and made visible once. Most pushes and pops of a single item need no handler there: they
//! change the row in the batch, and the list's chunk is written once for all of them (`types/list/edge.rs`).
//! `Owner::end_batches` ends the batch before anything else uses the shard. Tests can turn off both fast paths, with
//! `write-batch` and `list-ends` in `HAYPILE_WITHOUT`.
//!
//! Deleted collections leave garbage ("Small and large values" in the crate `storage`). `scheduler/maintenance/space.rs`
//! starts compactions for large ones, and `scheduler/maintenance/reclaim.rs` wherever probes find many bytes of garbage.
//!
//! # A hop
//!
//! A *hop* takes a command from the client's core to the core that owns its key, and the reply back.
//!
//! 1. The frontend reserves the reply's position, and adds the command to the `Calls` message for the owning core.
//! 2. It puts the message into the *lane*, the queue to that core, and rings the core's `Doorbell`. That costs a system
//!    call only if the core sleeps.
//! 3. There, `Tasks::run_all` runs the commands like local ones. `Tasks::deliver` sends each reply back when it is
//!    acknowledgeable.
//! 4. The frontend puts the reply into its reserved position.
//!
//! # A command on several shards
//!
//! Such a command is a multi-shard transaction. The client's core drives it with the state machine in the frontend's
//! `request/multi_shard.rs`. The shards' side is `scheduler/multi_shard_steps.rs`, which latches and reads, and
//! `scheduler/multi_shard_commits.rs`, which writes.
//!
//! 1. **Latch.** The transaction requests latches on its keys from all shards. If one is busy, it releases all of them,
//!    waits for that one alone, and tries the others again. After eight tries it takes them in ascending order. So
//!    transactions never deadlock.
//! 2. **Fetch.** Each shard sends its rows, and gets those that are not in memory by cold reads, all together. For a
//!    command on collections it sends a snapshot, which is read on the pool unless the rows in memory are enough.
//! 3. **Compute.** The handler runs once over the fetched data. It is the same handler as for one shard.
//! 4. **Commit.** The lowest shard that has changes is the *coordinator shard*. It logs the *commit record*, which has
//!    the effects on all shards. This one record is the commit point. Only then do the other shards get their
//!    *participant records*, and log them.
//! 5. **Release.** When all shards have confirmed, the transaction releases its latches and replies.
//!
//! FLUSHALL and SWAPDB work the same way, with latches on tables or shards. They change generations instead of keys.
//!
//! A replica applies records of its primary that belong together in the same way, driven by the replication thread. Each
//! shard first preallocates its log, so that a full disk is found before the commit point. The records keep their
//! positions: each shard logs its *share* of them between two empty participant records
//! (`scheduler/replication/shares.rs`), and the commit record has a copy for recovery (`scheduler/replicated_body.rs`).
//!
//! # A cold read
//!
//! A cold read is a read of data that is not in memory. No core ever waits for the disk to read it.
//!
//! 1. `TurnView` notes what is missing, and the handler stops with `Stop::Cold`. A handler that reads many keys or
//!    elements goes on after a miss, so that one run finds all of them (`store/tx/together.rs`). If RocksDB's cache
//!    hardly ever has what `Hot` lacks, the view does not look there first (`HitRateEstimate`).
//! 2. `Tasks::park` keeps the command as a task. `PendingReads` (`scheduler/tasks/pending_reads.rs`) gives all its
//!    misses, ranges included, as `ColdRead`s to the core's disk ring (`runtime/disk_ring.rs`). The core itself asks
//!    RocksDB, but makes its `pread` fail where it would wait (`runtime/nowait.rs`). The ring fetches the block in an
//!    io_uring of its own, together with those of other reads, and the read runs again. The pool `cold` reads what the
//!    ring cannot take, and everything on hosts without io_uring (`scheduler/tasks/cold_reads.rs`).
//! 3. If the page cache is of no use (`direct_reads`), the ring reads past it (`runtime/disk_ring/page_cache.rs`). A
//!    read of one key can often finish without a second run of RocksDB: `Block::find` finds the key in the fetched
//!    block, once an earlier block has revealed the salt of the file's checksums.
//! 4. When all its reads have ended, `Tasks::retry` runs the command again from its start, with the `FetchedValue`. If
//!    it misses something else, another round begins, which adds to what was fetched.
//! 5. After eight rounds (`COLD_ROUNDS_MAX`), the entire command runs on the pool over a snapshot (`PoolRun::run` in
//!    `scheduler/tasks/pool_run.rs`). If it writes, its keys stay latched until its effects join a turn.
//!
//! Commands that take more than 2,000 steps (`Stop::Long`) go to the pool in the same way. A step is a row or an
//! element; a short element of a scan counts half. Very long replies are sent while they are being made
//! (`command/answer.rs`, `resp/stream.rs`).
//!
//! Requests about all keys, such as KEYS, SCAN and DBSIZE, are sent to every core as a `CoreRequest`, and answered with
//! a `CoreResponse`. The pool computes them over snapshots (`scheduler/scan.rs`, `scheduler/scan/key_search.rs`). Large
//! numbers of keys are estimates (`shard/key_counts.rs`).
//!
//! # Caches
//!
//! A shard caches rows (`shard/hot.rs`), and single elements, indexes of collections, runs of adjacent elements and
//! whole sorted sets of up to 4,096 members that have no pages (`shard/hot_elements.rs`).
//! These caches share one budget by their use
//! (`shard/cache_budget.rs`). It is the shard's part of the line `hot_cache` of the memory budget, and of what
//! RocksDB's block cache leaves of its own line (`store/block_cache.rs`). While the process has more than its
//! budget, they give up some or most of that (`shard/resident_limit.rs`).
//!
//! # A blocked client
//!
//! 1. BLPOP finds nothing. The client's core registers it with the shards of its keys, where it joins a queue at each
//!    key (`shard/waiters.rs`).
//! 2. A write makes the key *ready*, and wakes the first client of the queue, whose core runs the command again. Other
//!    commands on the key wait, without latches, until the queue is empty or a client finds nothing
//!    (`shard/ready_keys.rs`). So do requests about all keys (`scheduler/after_waiters.rs`).
//! 3. A blocked command with several keys must also run before the writer's next commands on its other keys. So the
//!    frontend tells all cores which keys such commands wait for. A write to one of them holds back the later commands
//!    of its connection, and is answered when the blocked clients are served (`Owner::await_served`).
//!
//! # From memory to files
//!
//! The section of this name in the crate `storage` has the steps of a flush, and what stays in memory after it.
//! `scheduler/maintenance/flush.rs` drives these steps, after checking that the disk has space.
//!
//! A memtable is flushed when it has used half of its share of the memory, or when recovery would have to replay too
//! much of the log (`restart_seconds`). While flushes or compactions are behind, `scheduler/maintenance/write_rate.rs`
//! says how fast the memtable may grow, and `scheduler/maintenance/pacer.rs` shares that rate among clients.
//!
//! # Bounds on the disk
//!
//! Each shard reports what it takes (`scheduler/maintenance/disk.rs`), and each core learns the node's sum at its ticks
//! (`scheduler/disk_bound.rs`). Data above its limit is evicted, or commands that add to it are refused after they have
//! run. Independently of that estimate, writes wait while files and logs could outgrow the bound itself, and
//! writes to a table wait while its memtables could take it far above its own (`scheduler/table_ceiling.rs`).
//!
//! # Recovery
//!
//! After the server has locked and checked the data directory:
//!
//! 1. `recover` in `scheduler/recovery.rs` opens every RocksDB, makes all logs durable, and examines them together.
//!    `cut_what_depends_on_lost` cuts the records that depend on something which another log has lost.
//!    `find_missing_participant_records` finds participant records that never reached their shard's log. Their commit
//!    records still have the effects, which `read_bodies` reads in a second pass.
//! 2. Each core calls `replay` for its shards. `binlog::open` cuts a torn tail and refuses a damaged log. Records that
//!    the files do not have are made visible by the same code as in a turn. Records contain results, not commands, so
//!    replaying one twice is harmless. That holds for patches too (`shard/patches.rs`).
//!
//! The cores serve clients only when all shards are recovered.
//!
//! # Invariants
//!
//! A change may break one of these rules without any test failing at once. The code that keeps each rule is in
//! parentheses. Under `HAYPILE_KNOBS`, `scheduler/invariants.rs` checks the components after every turn, and
//! `shard/invariants.rs` compares records with memory, and caches with the files.
//!
//! ## The log and the files
//!
//! - No reply to a write is sent before its record is written to the log, and nothing is in RocksDB that is not in the
//!   log (`Owner::commit`). Only copied slots bypass the log, and they stay invisible until their `Adopt` record.
//! - RocksDB's files never contain what is not stable (asserted in `Flusher::note_persisted`). Each turn asserts the
//!   order of a log's flushed, stable, synced and written LSNs (`shard/watermarks.rs`).
//! - Effects are never undone. Anything that could refuse a write must do so before the handler's effects join the turn
//!   (`shard/state/admission.rs`).
//! - With `appendfsync always` or `consensus-level`, and while the disk has no space for a write of the log, a read of
//!   a row waits until the row's last write is acknowledgeable (`Data::reads_wait`). In the turn that finds the disk
//!   full, all replies wait (`hold_answers` in `scheduler/turn.rs`).
//! - A command on one shard of a cluster uses only the tables in which it names keys, so these decide whether it waits
//!   for replicas (`is_async_call`). Only `Tasks::run` returns the reply to a write without an LSN, so it must be
//!   called before the turn's logs are written.
//! - While a backup is being made, RocksDB's files contain nothing newer than the backup's point in time
//!   (`Flusher::keep_files`).
//! - The coordinator shard's log keeps a commit record until all its participant records are flushed
//!   (`scheduler/commit_records.rs`).
//! - The participant records of one coordinator shard are logged in the order of their numbers, so they wait while a
//!   share is open (`may_write` in `scheduler/multi_shard_commits.rs`).
//! - A swap of tables applies to all slots that its record touches in both tables, even empty ones, so that all nodes
//!   continue from the same index (`exchanged` in `shard/slot_table.rs`).
//! - An expired key is invisible at once. Its deletion is a logged effect (`scheduler/maintenance/expiry.rs`).
//!
//! ## Memory
//!
//! - Only the owning core changes the caches, together with the log, so they are never stale (`shard/hot.rs`).
//! - Data that was fetched from the files is valid only until a flush begins or ends, because a write that the files
//!   lacked may then leave memory (`Brought::if_current` in `scheduler/tasks/pending_reads.rs`).
//! - A reader on another thread sees the state of the moment in which it was created, however late it begins to read
//!   (`ReadersBefore` in `store/reader.rs`).
//! - A row or a single element is in a memtable or in the cache, never in both (`Hot::write_row`,
//!   `Hot::write_elements`).
//! - Name tables mirror the files, so every memtable that is not flushed takes precedence over them (`Hot::element`). A
//!   flush leaves only the tables that it has brought up to date (`NameTables::after`).
//! - If a version began in a memtable, an element that this memtable lacks does not exist, and the lookup ends there. A
//!   version counts as begun there only if its first row and all its elements came with one record, and the command
//!   knew that none existed before (`Written::begin`).
//! - Writes to a collection that began in the current memtable bypass the element caches. So `Hot::begin` drops the
//!   ranges that were cached while the collection was being created.
//! - A deleted element leaves no tombstone in a memtable if nothing older has the element. Only the command that stored
//!   it knows that; the log does not say it (`Tx::add_element`).
//!
//! ## The order of commands
//!
//! - On the core that owns a shard, no command of a connection overtakes an earlier write of that connection
//!   (`scheduler/tasks/command_order.rs`).
//! - No command on one shard writes the keys of an overdue stalled write, whose client may have given up and gone on
//!   with a new connection (`LocalShard::overdue_keys`). The commands that are queued behind that write have no such
//!   claim.
//! - While a write batch is open, only its next command uses the shard. The frontend ends the batch before anything
//!   else (in `conn/run/dispatch.rs`, `conn/run/plain.rs` and the loop in `conn/serve.rs`), and so must any other
//!   caller of `Owner::run`. `Shard::commit` and `Shard::join_work` assert it. While any client tracks keys, a batch
//!   has the commands of only one client.
//!
//! # Decided and not built
//!
//! The crate `storage` has the decisions about writing the log and about indexes for cold reads.
//!
//! - **Finer moves of slots.** Slots move between the shards of a primary, not of a replica, and in all tables
//!   together. A node of a cluster balances only the slots of which it is the primary. A table has at most
//!   `default_slot_num` slots.

#![cfg_attr(test, allow(clippy::too_many_lines))]

mod deprecated;
pub mod routing;
pub mod scheduler;
pub mod shard;
