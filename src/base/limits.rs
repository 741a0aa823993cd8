//! All resource limits of the program, and the division of the memory budget.
//!
//! Every queue, buffer and cache takes its limit from here. This module depends on no other. Constants of
//! file formats, protocols and commands stay with their code.

pub mod audit;
mod budget;
pub mod clients;
pub mod cluster_backup;
pub mod compare;
#[doc(hidden)]
pub mod cores;
pub mod distributed;
pub mod hot_keys;
#[doc(hidden)]
pub mod large_values;
pub mod pacing;
#[doc(hidden)]
pub mod patches;
#[doc(hidden)]
pub mod standby;

pub use budget::MemoryBudget;
use std::time::Duration;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// A deleted value with more elements, or of any type with more bytes, gets a compaction of its own. Smaller ones
/// are not worth rewriting a file for: their space comes back when there is enough of it together.
pub const GARBAGE_MIN_ELEMENTS: u64 = 10_000;
pub const GARBAGE_MIN_STRING_BYTES: u64 = 16 * MIB;
/// How many such deletions a shard remembers, and the longest key name among them.
pub const GARBAGE_RANGES_MAX: usize = 1_024;
pub const GARBAGE_NAME_MAX_BYTES: usize = 1_024;

/// Under a bound on the disk: how many deleted values with elements a shard measures at once.
pub const FREED_VALUES_MAX: usize = 4_096;

/// The smallest memory budget. With less, its individual lines are too small to work with.
pub const MEMORY_BUDGET_MIN_BYTES: u64 = 64 * MIB;
/// Largest value; Redis's default for `proto-max-bulk-len`.
pub const VALUE_MAX_BYTES: u64 = 512 * MIB;
/// The largest value is at most this fraction of the budget, because it occupies several lines of the budget
/// at once.
pub const VALUE_PART_OF_BUDGET: u64 = 8;

/// How deep arrays and objects may nest in a JSON document; as in Redis.
pub const JSON_DEPTH_MAX: usize = 128;
/// The longest JSON path, and how many segments in a row and nested filters it may have.
pub const JSON_PATH_MAX_BYTES: usize = 64 * KIB as usize;
pub const JSON_PATH_SEGMENTS_MAX: usize = 256;
pub const JSON_FILTER_DEPTH_MAX: usize = 16;
/// How many bytes the paths of one command may pass over in a document: this many, and so many for each byte
/// of the document, up to the maximum. `$..name` passes over a value twice for each level above it.
pub const JSON_SEARCH_BYTES: u64 = 32 * MIB;
pub const JSON_SEARCH_PER_BYTE: u64 = 2 * JSON_DEPTH_MAX as u64;
pub const JSON_SEARCH_MAX_BYTES: u64 = 2048 * MIB;
/// Most values that a path may match.
pub const JSON_MATCHES_MAX: usize = 1 << 20;
/// The length of a regular expression in a path, and how many classes and escapes it may have.
pub const JSON_REGEX_MAX_BYTES: usize = 64 * KIB as usize;
pub const JSON_REGEX_CLASSES_MAX: usize = 1024;
/// The size of a compiled regular expression, as in Redis; and of those that a search keeps beside it.
pub const JSON_REGEX_COMPILED_MAX_BYTES: usize = 10 * MIB as usize;
/// The largest Bloom filter, with all its sub-filters.
pub const BLOOM_MAX_BYTES: u64 = 64 * 1024 * MIB;
/// Most sub-filters of one. A lookup may have to read each, and the row describes them all.
pub const BLOOM_FILTERS_MAX: usize = 1_024;
/// How much of a Bloom filter one command may hold in memory.
pub const BLOOM_HELD_MAX_BYTES: u64 = VALUE_MAX_BYTES;

/// Most shards of a node. A command may write to all of them, and its record in the log names each.
pub const SHARDS_MAX: u16 = 4096;

/// Longest key name: lengths of names are stored in two bytes.
pub const KEY_NAME_MAX_BYTES: usize = u16::MAX as usize;
/// Most arguments of one command; as in Redis before 7.0.
pub const ARGS_MAX: u32 = 1024 * 1024;
/// Longest inline command; as in Redis.
pub const INLINE_MAX_BYTES: usize = 64 * 1024;
/// Bounds for a client that has not authenticated; as in Redis.
pub const UNAUTHENTICATED_ARGS_MAX: u32 = 10;
pub const UNAUTHENTICATED_BULK_MAX_BYTES: u64 = 16 * KIB;
/// Bytes parsed for one connection before others have their turn: well under a millisecond of work.
pub const PARSE_PER_TURN_MAX_BYTES: usize = 256 * 1024;
/// Most channels and patterns that one connection can be subscribed to.
pub const SUBSCRIPTIONS_PER_CONNECTION_MAX: usize = 1 << 20;
/// In a cluster: the most channels and patterns for which one core of another node can report subscribers.
pub const REPORTED_NAMES_MAX: usize = 4 << 20;
/// How long SUBSCRIBE waits for a node that answers heartbeats, but does not confirm the subscription.
pub const REPORT_WAIT_MS: u64 = 5_000;
/// The pause before a core reports its subscribers on a new link: after the last one was lost, and after it was refused.
pub const REPORT_RETRY_MS: u64 = 100;
pub const REPORT_REFUSED_RETRY_MS: u64 = 2_000;
/// How often a node checks that the nodes which have reported subscribers are still there.
pub const REPORT_PROBE_MS: u64 = 250;
/// The keyspace events that may wait to be sent on one link to another node. Beyond this the link is closed.
pub const EVENTS_UNSENT_MAX_BYTES: usize = 32 * MIB as usize;
/// How often the links of clients that track keys are checked, and those for BCAST are opened again.
pub const TRACKING_LINK_CHECK_MS: u64 = 250;
/// The total size of the key names that a core tracks for client-side caching. `tracking-table-max-keys`
/// applies too.
pub const TRACKED_NAMES_PER_CORE_MAX_BYTES: usize = 128 * MIB as usize;
/// The total number of readers over all tracked keys of a core. Each takes 16 bytes.
pub const TRACKED_READERS_PER_CORE_MAX: usize = 8 << 20;
/// The most tracking prefixes of a connection. Each write is compared with all of them.
pub const TRACKED_PREFIXES_PER_CONNECTION_MAX: usize = 1000;
/// Most users of a node, and most rules of each.
pub const USERS_MAX: usize = 10_000;
pub const USER_RULES_MAX: usize = 1000;
/// How much of a key's or channel's name the log of refused commands keeps, in bytes.
pub const ACL_LOG_NAME_MAX_BYTES: usize = 1024;
/// Most outstanding replies of a connection. Beyond it, no further command is started: several full
/// pipelines.
pub const PENDING_REPLIES_PER_CONNECTION_MAX: usize = 1024;

/// Most bytes that one turn may append to a shard's log. This much space is always preallocated.
pub const LOG_TURN_MAX_BYTES: u64 = 16 * MIB;
/// The largest size that a shard's memtable reaches before it is flushed.
pub const MEMTABLE_FLUSH_MAX_BYTES: u64 = 1024 * MIB;

/// A blocked connection's socket is no longer read once this much of its input is buffered.
pub const INPUT_PAUSE_BYTES: usize = 256 * 1024;
/// A core stops reading from clients that keep sending without reading their replies, once their buffered
/// input (or their replies, if these are larger) adds up to this size.
pub const AHEAD_MAX_BYTES: usize = 64 * MIB as usize;
/// An input buffer shrinks to this capacity when it is empty.
pub const INPUT_KEEP_BYTES: usize = 64 * 1024;
/// A connection's next command waits while this many bytes of replies are unsent. So a client that reads
/// nothing ties up at most this much plus one reply, and the same again for what is being sent.
pub const OUTPUT_PAUSE_BYTES: usize = 1024 * 1024;
/// Most messages taken from one lane per turn.
pub const MESSAGES_PER_TURN_MAX: usize = 256;
/// How long a shutdown waits for commands under way and for the memtables to be written.
pub const SHUTDOWN_WAIT: Duration = Duration::from_secs(60);

/// Most steps of one command on a core. A step is a row or an element touched; a short element of a scan counts
/// half. A longer command moves to the pool.
pub const STEPS_PER_TURN_MAX: u32 = 2_000;
/// A command with more arguments counts as large and runs on the pool, because just iterating over its
/// arguments would use up a turn.
pub const ARGS_PER_TURN_MAX: usize = 2 * STEPS_PER_TURN_MAX as usize + 1;
/// Most keys for which a command may wait: the cores of the client and of the keys walk over them.
pub const AWAITED_KEYS_MAX: usize = 10_000;
/// How long other commands on a ready key wait for one blocked client to take its turn there.
pub const READY_KEY_WAIT: Duration = Duration::from_secs(1);
/// How often one command waits for ready keys. One with several keys might never find all of them served.
pub const READY_KEY_WAITS_MAX: u8 = 16;
/// Most bytes of long strings that a command on several shards may process on a core.
pub const FETCHED_PER_TURN_MAX_BYTES: u64 = 256 * 1024;
/// A command with more bytes also counts as large. The core does not even copy it.
pub const COMMAND_PER_TURN_MAX_BYTES: usize = 1024 * 1024;
/// The most large commands that one core may have in progress. Each holds its bytes, its effects and its log
/// records in memory.
pub const LARGE_COMMANDS_PER_CORE_MAX: usize = 2;
/// How far a pipeline is read ahead to prefetch the rows of its keys: commands, and bytes.
pub const LOOK_AHEAD_COMMANDS: usize = 16;
pub const LOOK_AHEAD_BYTES: usize = 16 * KIB as usize;
/// Received bytes that one turn handles; the rest stays in the receive buffers.
pub const RECEIVED_PER_TURN_MAX_BYTES: usize = 256 * 1024;
/// Most bytes passed to a socket in one send.
pub const SEND_MAX_BYTES: usize = 256 * 1024;
/// From this size on, a value in a reply is not copied before it is sent.
pub const REPLY_SHARE_MIN_BYTES: usize = 64 * 1024;
/// Most elements of a reply that is built in memory. A longer one is sent while it is produced, if the
/// command supports that.
pub const REPLY_HELD_MAX_ELEMENTS: u64 = 10_000;
/// How long the client of such a long reply may read nothing before it is disconnected.
pub const REPLY_PATIENCE: Duration = Duration::from_secs(60);
/// Parts of a long reply that may wait for the client, and the entries of one part.
pub const LONG_REPLY_PARTS_MAX: usize = 16;
pub const LONG_REPLY_PART_ENTRIES: usize = 256;
/// Long replies under way on one core: each has a thread and a snapshot.
pub const LONG_REPLIES_PER_CORE_MAX: usize = 32;
/// Capacity reserved for a large command of unknown length, so that its buffer is not moved while it grows.
/// Takes address space, not memory.
pub const INPUT_RESERVE_BYTES: usize = 256 * 1024 * 1024;
/// A commit with more operations, or more bytes than a piece, is logged and applied in pieces over several
/// turns: 100,000 operations at once would hold a core for 54 ms.
pub const COMMIT_OPS_MAX: usize = 1_000;
/// Size of a piece: half a millisecond of work.
pub const COMMIT_PIECE_OPS: usize = 300;
pub const COMMIT_PIECE_BYTES: usize = 256 * 1024;
/// The log capacity needed for a piece, and for the touches that follow the last piece.
pub const COMMIT_CAPACITY_BYTES: u64 = 2 * COMMIT_PIECE_BYTES as u64;
/// Niceness of the threads that write memtables to files, of those that read slots for other nodes, and of those that
/// produce long replies. A core that shares their CPU comes first, but they still get a share.
pub const FLUSH_NICE: i32 = 5;
pub const COPY_NICE: i32 = 5;
pub const LONG_REPLY_NICE: i32 = 10;
/// The niceness of compactions. With a higher value they starve while other programs keep the CPUs busy, and
/// soon all writes stall too.
pub const COMPACTION_NICE: i32 = 5;
/// Most commands that wait on one core (for the disk, a latch, or the write gate of a shard). Beyond it, no
/// further command is started.
pub const TASKS_PER_CORE_MAX: usize = 8_192;
/// Values that wait for the reaper's thread to free them. Beyond it, callers free them themselves, so that memory
/// stays bounded.
pub const REAPER_QUEUE_MAX: usize = 1_024;
/// The largest capacity of a lane between two cores, messages. More wait at the sender, which meanwhile starts no more
/// commands for that core.
pub const LANE_CAPACITY: usize = 1_024;
/// Connections that one core may start to move to other cores per second: a move costs some tens of
/// microseconds.
pub const MOVES_PER_SECOND_MAX: u32 = 200;
/// Jobs that one core may have on the pool, queued or running: 25 ms for 16 threads at 100 µs each.
pub const COLD_IN_FLIGHT_PER_CORE_MAX: usize = 4_096;
/// Runs of neighbouring slots, each of one shard, that one SCAN call looks at: a page ends there even if it is short.
pub const SCAN_RUNS_MAX: usize = 256;
/// The most positions of unfinished SCANs (the names at which they stopped) that a core remembers. Beyond it
/// the oldest is forgotten, and that scan reads its slot in another order.
pub const SCAN_POSITIONS_MAX: usize = 16_384;
/// The length of these names, per core.
pub const SCAN_POSITIONS_MAX_BYTES: usize = 4 << 20;

/// Most keys that one SCAN call looks at, and elements that HSCAN and the like look at, whatever COUNT says. Bounds
/// the reply and the work of one call.
pub const SCAN_COUNT_MAX: u64 = 10_000;
/// A client that closes its connection later than this after its last command has given up waiting for KEYS.
pub const HALF_CLOSE_WITHIN_MS: u64 = 200;
/// DBSIZE counts the keys if about fewer than these are there, else it answers the estimate.
pub const COUNT_KEYS_EXACTLY_BELOW: u64 = 10_000;
/// Largest reply to KEYS, all cores together. Beyond it the client is told to use SCAN.
pub const KEYS_REPLY_MAX_BYTES: usize = 64 * 1024 * 1024;
/// Most keys that one CLUSTER GETKEYSINSLOT returns.
pub const KEYS_IN_SLOT_MAX: usize = 10_000;
/// Approximate size of the reply to a command on a range of keys or fields, values included. The client asks
/// for the rest with the next call.
pub const RANGE_REPLY_MAX_BYTES: usize = 64 * 1024 * 1024;

/// Largest frame between two nodes. A frame is processed only when it is complete.
pub const REPLICA_FRAME_MAX_BYTES: usize = 128 << 10;
/// Largest message between two nodes: the record of the largest command, or the positions of all slots.
pub const REPLICA_MESSAGE_MAX_BYTES: usize = 1 << 30;
/// From this size on, the body of a message is sent without being copied. When receiving, a smaller body is
/// copied, so that a value that is kept does not keep the whole receive buffer.
pub const REPLICA_SHARE_MIN_BYTES: usize = 16 << 10;
/// Bytes read from a shard's log at once for a replica.
pub const REPLICA_READ_BYTES: usize = 1 << 20;
/// Longer pub/sub messages are not relayed to replicas, because records would have to wait behind them.
pub const RELAYED_MESSAGE_MAX_BYTES: usize = 1 << 20;
/// Pub/sub messages are not relayed to a replica that has this many bytes still to receive.
pub const RELAYED_BEHIND_MAX_BYTES: usize = 4 << 20;
/// The most relayed messages that wait on a replica for the records before them. Further messages are
/// delivered without waiting.
pub const RELAYED_WAITING_MAX: usize = 1_000;
/// Bytes of a shard's log that are read while its next record waits for other shards' records.
pub const REPLICA_READ_AHEAD_BYTES: u64 = 8 << 20;
/// A replica that has none of a slot's data gets a copy instead of the log if the log would be more than this
/// many records. A copy goes straight to files, while records are logged first.
pub const REPLICA_RECORDS_OF_NEW: u64 = 64 << 10;
/// When a replica connects, the primary also reads this many records before the first one that the replica
/// lacks. All participant records of a multi-shard transaction lie within this distance.
pub const REPLICA_RECORDS_AGAIN: u64 = 16 << 10;
/// The most marks that a replica may still have to reach. More are of no use while it catches up.
pub const REPLICA_MARKS_MAX: usize = 16;
/// Pieces of a copy that may be read ahead and under way on one stream: a few megabytes.
pub const REPLICA_COPY_AHEAD: u64 = 8;
/// A new replica may share the reading of a copy that began within this time. This bounds how long one
/// snapshot is passed on from replica to replica.
pub const COPY_JOIN_WITHIN: Duration = Duration::from_secs(60);
/// A replica must leave a shared copy once the time for which it has held up the others exceeds the rest of
/// its time by this much.
pub const COPY_HOLD_UP_MAX: Duration = Duration::from_secs(10);
/// After this many copied bytes a replica makes the completed slots visible, which costs a flush.
pub const REPLICA_ADOPT_BYTES: u64 = 64 << 20;
/// Most directories with dropped records, and their total size in bytes. Beyond either the oldest are
/// deleted, but never the newest: it is no larger than the logs were.
pub const DROPPED_KEPT_MAX: usize = 16;
pub const DROPPED_KEPT_MAX_BYTES: u64 = 1 << 30;
/// How many replicas a node remembers that have joined it since it gave up a disk.
pub const LOST_SLOTS_REPLICAS_MAX: usize = 1_000;
/// How many boots of its machine a node of a cluster remembers during which it ran without `appendfsync always`.
pub const UNSYNCED_BOOTS_MAX: usize = 64;
/// Most keys fetched one by one when a replica's slots are rewound, over all slots (on the primary: of one
/// shard), and the total size of their names. Slots beyond it are copied whole.
pub const REWIND_KEYS_MAX: usize = 100_000;
pub const REWIND_NAMES_MAX_BYTES: usize = 16 << 20;
/// Most rows and elements, and bytes, of the rewound keys of one slot. Both nodes hold them in memory.
pub const REWIND_ENTRIES_MAX: usize = 20_000;
pub const REWIND_SLOT_MAX_BYTES: usize = 4 << 20;
/// Interval of heartbeats between two nodes, in milliseconds.
pub const REPLICA_HEARTBEAT_MS: u64 = 1_000;
/// A replica that has been silent for longer may have lost what it had acknowledged, since a power failure
/// does not close its connection. No machine reboots within this time.
pub const REPLICA_SILENCE_MAX_MS: u64 = 3 * REPLICA_HEARTBEAT_MS;
/// Shortest and longest pause before a link is tried again, in milliseconds.
pub const REPLICA_PAUSE_MIN_MS: u64 = 100;
pub const REPLICA_PAUSE_MAX_MS: u64 = 5_000;
/// How long readers on a replica wait for a record that its full disk cannot store.
pub const REPLICA_LATCHED_FULL_MS: u64 = 1_000;

/// How long a node that is told to become a replica waits for its clients' writes in progress.
pub const REPLICA_WRITES_WAIT: Duration = Duration::from_secs(10);
/// How long CLIENT PAUSE keeps its core awake while it waits for writes in progress, in milliseconds.
pub const CLIENT_PAUSE_WAIT_MS: u64 = 20;
/// How long it waits in all, in milliseconds. A write may wait for a replica that never comes back.
pub const CLIENT_PAUSE_WAIT_MAX_MS: u64 = 10_000;
/// How long a node that is to take over slots may fail to connect before the migration is given up. What
/// prevents a first connection seldom goes away by itself.
pub const SLOT_FIRST_LINK_WAIT: Duration = Duration::from_secs(5);
/// How long a slot move continues while the target node or shard cannot store what it is sent. Its disk may
/// have free space again soon.
pub const SLOT_BLOCKED_WAIT: Duration = Duration::from_secs(10);
/// Most bytes of records that the new node may still lack when writes are paused for the hand-over of slots.
pub const SLOT_HAND_OVER_BYTES: u64 = 256 << 10;
/// How often the hand-over is tried, and the time between two tries.
pub const SLOT_HOLD_TRIES: u32 = 10;
pub const SLOT_HOLD_PAUSE: Duration = Duration::from_secs(1);
/// How long a node changes no other slots while it waits for some that it is about to take over. The hand-over may need
/// several tries.
pub const SLOT_AWAITED: Duration = Duration::from_secs(20);
/// How long another node may take to answer: in general, during a hand-over, while clients of the slots wait,
/// and for a digest, which may have to read a whole disk.
pub const SLOT_PEER_WAIT: Duration = Duration::from_secs(30);
pub const SLOT_HAND_OVER_WAIT: Duration = Duration::from_secs(2);
pub const SLOT_DIGEST_WAIT: Duration = Duration::from_secs(3600);
/// Slots that a connection is remembered to have written. Beyond it, WAIT assumes that it may have written
/// any.
pub const WRITTEN_SLOTS_MAX: usize = 256;
/// The usual and the maximum number of elements and bytes in a message that moves keys to another node.
pub const CODIS_BULKS: usize = 200;
pub const CODIS_BULKS_MAX: usize = 512 << 10;
pub const CODIS_BYTES: usize = 512 << 10;
pub const CODIS_BYTES_MAX: usize = 64 << 20;
/// Keys that are moved together at most, and how long one call that moves a slot goes on.
pub const CODIS_BATCH_KEYS: usize = 500;
pub const CODIS_CALL: Duration = Duration::from_secs(1);
/// A collection that is larger is read and sent in parts.
pub const CODIS_WHOLE_MAX_BYTES: u64 = 4 << 20;
/// Largest reply that is read from this node or another one, in bytes.
pub const CODIS_REPLY_MAX_BYTES: usize = 1 << 30;
/// How long a connection to another node is kept after the last move.
pub const CODIS_IDLE: Duration = Duration::from_secs(60);
/// Names of keys with tags that are looked up together in one slot, in bytes. More come later, tag by tag.
pub const CODIS_TAGGED_MAX_BYTES: usize = 64 << 20;
/// How many MIGRATE commands run at once, and the longest that one waits for a reply.
pub const MIGRATES_MAX: usize = 8;
pub const MIGRATE_WAIT_MAX: Duration = Duration::from_secs(600);
/// The shortest and longest time after which a blocked XREADGROUP with CLAIM looks at the pending entries again.
pub const CLAIM_RETRY_MS: std::ops::RangeInclusive<u64> = 10..=1_000;
/// Most digests of slots that have been started and not fetched.
pub const SLOT_DIGESTS_MAX: usize = 16;
/// How long a command that changes a node's slots waits for an earlier one.
pub const SLOT_CHANGE_WAIT: Duration = Duration::from_secs(1);
/// Internal: for how many changes of its primary a node remembers which position of a slot they followed.
#[doc(hidden)]
pub const OPENINGS_PER_SLOT_MAX: usize = 4;
/// Internal: how long a node that has restarted waits for copies that do not answer, before a majority is enough to
/// confirm what it has. The nodes of a cluster seldom start at the same moment.
#[doc(hidden)]
pub const RESTART_WAIT_MS: u64 = 10_000;
/// Internal: how long a node with a shard that cannot be opened waits for a node with another copy to start.
#[doc(hidden)]
pub const OTHER_COPY_WAIT: Duration = Duration::from_secs(30);
/// Internal: the most connections beyond `maxclients` that a core keeps until they show whose they are, and for how
/// long they may be idle.
#[doc(hidden)]
pub const RESERVED_CONNECTIONS_MAX: usize = 32;
#[doc(hidden)]
pub const RESERVED_IDLE_MS: u64 = 1_000;
/// How long a command for another node's slot is tried again while that node cannot be reached, or the slot changes
/// hands.
pub const FORWARD_WAIT_MS: u64 = 5_000;
/// How long after a failure it is tried again, at most.
pub const FORWARD_PAUSE_MS: u64 = 20;
/// How often a command on all keys gets a fresh timeout when it has to start over because slots have moved.
pub const UNEVEN_ROUNDS_MAX: u32 = 4;
/// The most links from one core to one node that all clients share.
pub const FORWARD_LINKS_MAX: usize = 8;
/// The most unused links from one core to one node that are kept for commands that need a link of their own.
/// Each client that loops on such commands needs one, or it connects again and again.
pub const FORWARD_SPARE_LINKS_MAX: usize = 256;
/// How long such a link is kept without being used.
pub const FORWARD_SPARE_IDLE_MS: u64 = 10_000;
/// The most clients of one core that watch keys of other nodes. Each holds a link until its transaction ends.
pub const FORWARD_WATCH_LINKS_MAX: usize = 1024;
/// The most unanswered commands on one link. Further commands wait.
pub const FORWARDED_PER_LINK_MAX: usize = 10_000;
/// How long another node may leave what was sent to it unacknowledged.
pub const FORWARD_SILENCE: Duration = Duration::from_secs(10);
/// The same for a node of a cluster that has no slots and answers no heartbeats, in milliseconds: others have taken
/// its place.
pub const FORWARD_REPLACED_MS: u64 = 1_000;
/// How long another node may leave forwarded commands unanswered, as long as it answers other nodes or they
/// do not check on it. It may simply have more writes than its disk can take. Outside a cluster, this is also
/// how long it may go without reporting that it is healthy.
pub const FORWARD_PATIENCE: Duration = Duration::from_secs(60);
/// How long commands that write a slot may take to finish when it is to change hands.
pub const SLOT_HOLD_WAIT: Duration = Duration::from_millis(500);
/// How much of its lost ranges a node works out in one pass over the log of its archive.
pub const ARCHIVE_HEAL_BYTES: usize = 16 << 20;
/// How long the logs may take to reach the disk when a backup is made.
pub const BACKUP_LOG_WAIT: Duration = Duration::from_secs(30);
/// Under load, new records are sent to replicas at this interval, because each send costs the primary as
/// much as dozens of records. Records that a client waits for are sent sooner, to as many replicas as must
/// have them.
pub const REPLICA_BATCH_INTERVAL: Duration = Duration::from_millis(4);
/// A node is under load when its clients write more records than this in one such interval.
pub const REPLICA_AT_ONCE_RECORDS: u64 = 32;
/// How long those replicas may take to acknowledge. After that, all other replicas are sent the records too,
/// with whatever was written meanwhile.
pub const REPLICA_ACK_WAIT: Duration = Duration::from_millis(1);
/// Under heavy load, records that clients wait for are sent in batches of this size, or once per millisecond.
pub const REPLICA_BATCH_RECORDS: u64 = 8;
/// When a node becomes a replica, all cores disconnect the clients that wait for its own replicas within this
/// time.
pub const UNCONFIRMED_END_MS: u64 = 1_000;
/// How often the replication thread checks its timers and sends heartbeats to replicas.
pub const REPLICA_TICK: Duration = Duration::from_millis(100);
/// The same while there is no other node.
pub const REPLICA_TICK_ALONE: Duration = Duration::from_secs(1);
/// Most clients in WAIT; further ones are answered at once.
pub const REPLICA_WAITS_MAX: usize = 10_000;
/// Most unacknowledged bytes of one shard's log per replica. Beyond it that stream pauses.
pub const REPLICA_WINDOW_BYTES: usize = 8 << 20;
/// The last records read from a shard's log are kept for the other replicas, up to this size in bytes.
pub const REPLICA_RECENT_BYTES: usize = 1 << 20;
/// Size of one piece of a slot's copy, in bytes and in entries.
pub const REPLICA_CHUNK_BYTES: usize = 256 << 10;
pub const REPLICA_CHUNK_ENTRIES: usize = 1000;
/// Largest piece accepted from another node: far more than any node sends.
pub const REPLICA_CHUNK_MAX_BYTES: usize = 64 << 20;
/// How many bytes of copied slots are collected before they are written to an SST file.
pub const COPIED_FILE_BYTES: usize = 64 << 20;
/// After this many bytes of a copy, the primary tells the replica which slots are complete. The replica then
/// flushes them, along with everything else that it has in memory, so this should be rare.
pub const REPLICA_MARK_BYTES: usize = 64 << 20;

/// Approximate length of a MONITOR line.
pub const MONITOR_LINE_MAX_BYTES: usize = 64 * 1024;
/// Longest DEBUG SLEEP.
pub const DEBUG_SLEEP_MAX: Duration = Duration::from_secs(600);

/// Most connections to the admin port; further ones wait in the kernel.
pub const ADMIN_CONNECTIONS_MAX: usize = 16;
/// How long a request to the admin port may take to arrive, and how long its connection may last.
pub const ADMIN_REQUEST_WAIT: Duration = Duration::from_secs(5);
pub const ADMIN_CONNECTION_WAIT: Duration = Duration::from_secs(120);
/// Pause after a failed accept.
pub const ADMIN_ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// A core that does not answer the admin port within this time is reported as stuck.
pub const ADMIN_ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The largest request that changes something through the admin port, and how long the cluster's registry may
/// take to store it.
pub const ADMIN_ORDER_MAX_BYTES: usize = 64 << 10;
pub const ADMIN_ORDER_WAIT: Duration = Duration::from_secs(30);
/// After this many wrong passwords within this time, the admin port takes no further ones.
pub const ADMIN_WRONG_PASSWORDS_MAX: usize = 5;
pub const ADMIN_WRONG_PASSWORDS_LAST: Duration = Duration::from_secs(60);

/// How often a node adds a point to the console's graphs, and how long it keeps the points.
pub const CONSOLE_HISTORY_EVERY: Duration = Duration::from_secs(5);
pub const CONSOLE_HISTORY_LASTS: Duration = Duration::from_secs(3600);
/// Most kinds of errors that the console counts separately, and the longest name of one.
pub const CONSOLE_ERROR_KINDS_MAX: usize = 24;
pub const CONSOLE_ERROR_KIND_MAX_BYTES: usize = 24;
/// Most clients that the console lists for each node, and the most characters of each name.
pub const CONSOLE_CLIENTS_MAX: usize = 200;
pub const CONSOLE_NAME_MAX_CHARS: usize = 100;
/// How long a node may take to list its clients for the console.
pub const CONSOLE_CLIENTS_WAIT: Duration = Duration::from_secs(3);
/// Most events about nodes that fell silent or came back which the registry keeps: in all, and of one node.
pub const PRESENCE_EVENTS_MAX: usize = 100;
pub const PRESENCE_EVENTS_PER_NODE_MAX: usize = 10;

/// From this many deleted rows or adjacent deleted elements in a shard's memtables on, the deletions may
/// trigger a flush.
pub const DELETIONS_TO_FLUSH: u64 = 2_000;
/// How long a limit on expiry (DEBUG SET-ACTIVE-EXPIRE with a timestamp) lasts unless it is set again.
pub const EXPIRE_LIMIT_LASTS_MS: u64 = 300_000;
/// Due keys that one round of the expiry deletes; while more are due the next round follows at once.
pub const EXPIRE_BATCH: usize = 512;
/// Those among them that are read from disk at a time, since the reads of clients wait behind them.
pub const EXPIRE_READ_BATCH: usize = 32;
/// Keys that PKPATTERNMATCHDEL finds at once, and what their names may take together.
pub const SWEEP_NAMES_MAX: usize = 256;
pub const SWEEP_NAMES_MAX_BYTES: usize = 1 << 20;
/// An index (the counted buckets of one collection) with more entries is not kept in memory: building it would take too
/// much of a turn.
pub const INDEX_MAX_ENTRIES: usize = 4096;
/// Elements that a scan reads from RocksDB are kept in memory as a run, unless it reads more than this: such a scan
/// would gain little.
pub const RUN_MAX_ENTRIES: usize = 128;
pub const RUN_MAX_BYTES: usize = 32 * 1024;
/// A scan that asks for fewer elements reads on up to here, because the next one often asks for what follows.
pub const READ_AHEAD_ENTRIES: usize = 32;
pub const READ_AHEAD_BYTES: usize = 4 * 1024;
/// The most that one cold read fetches of a range. A command that scans more runs on the pool.
pub const COLD_RANGE_MAX_ELEMENTS: usize = 4_200;
pub const COLD_RANGE_MAX_BYTES: usize = 512 * 1024;
/// How often a command may miss in memory and wait for its reads. After that it runs on the pool.
pub const COLD_ROUNDS_MAX: u8 = 8;
/// The most bytes of replicated records and copied entries that one turn applies. This is about what clients
/// write in a turn.
pub const REPLICA_TAKEN_PER_TURN_BYTES: usize = 128 << 10;
/// The most background jobs of each kind (log syncs, flushes and so on) that one core may have in progress:
/// two for each shard that it may own.
pub const BACKGROUND_JOBS_PER_CORE_MAX: usize = 64;

/// A transaction of a Redis primary is held until its end has arrived; a longer one is passed on in parts, in
/// bytes.
pub const REDIS_TRANSACTION_HELD_MAX_BYTES: usize = 64 << 20;
/// The expiry times of so many skipped keys of a Redis are remembered, in about 40 bytes each.
pub const REDIS_SKIPPED_KEYS_MAX: usize = 900_000;
/// Larger collections are copied from a Redis in parts. A collection is stored faster as a whole, but a part
/// of a hash or set is small enough to run on the core itself instead of the pool.
pub const REDIS_WHOLE_MAX_BYTES: u64 = 4 * MIB;
pub const REDIS_PART_BYTES: u64 = 64 * KIB;
/// Longest line in a reply, or in the replication handshake, of a Redis.
pub const REDIS_LINE_MAX_BYTES: usize = 64 * 1024;

/// With `HAYPILE_KNOBS`, about this many rows and elements are checked after each flush, and no larger collection.
pub const CHECKED_PER_FLUSH: u64 = 5_000;
pub const CHECKED_COLLECTION_MAX: u64 = 100_000;

const _: () = assert!(VALUE_MAX_BYTES.is_multiple_of(MIB));
const _: () = assert!(COMMIT_OPS_MAX <= STEPS_PER_TURN_MAX as usize, "a piece is applied within a turn");
const _: () = assert!(COMMIT_PIECE_BYTES as u64 <= MEMORY_BUDGET_MIN_BYTES / VALUE_PART_OF_BUDGET);
const _: () = assert!(ARGS_PER_TURN_MAX < ARGS_MAX as usize);
const _: () = assert!(PARSE_PER_TURN_MAX_BYTES >= INLINE_MAX_BYTES, "an inline command fits one turn");
const _: () = assert!(COLD_IN_FLIGHT_PER_CORE_MAX <= TASKS_PER_CORE_MAX, "each cold load belongs to a task");

/// Memory of one Lua state. Each core has one, and each thread that has run a script.
pub const SCRIPT_MEMORY_MAX_BYTES: usize = 64 << 20;
/// All scripts that EVALSHA finds.
pub const SCRIPTS_MAX_BYTES: usize = 64 << 20;
/// The most that a cluster shares of each: all functions, all users, one script. Each is one value in the
/// registry. etcd takes 1.5 MiB at once, and the nodes' own registry must copy a change within a heartbeat.
pub const SHARED_VALUE_MAX_BYTES: usize = 512 << 10;
/// The scripts of SCRIPT LOAD that the registry keeps; the oldest make room. Their keys there depend on the
/// number, so it must not change.
pub const SHARED_SCRIPTS_MAX: u64 = 1024;
pub const SHARED_SCRIPTS_MAX_BYTES: usize = 4 << 20;
/// The names and values of a cluster's parameters, which every poll of the registry returns.
pub const SHARED_PARAMETERS_MAX_BYTES: usize = 16 << 10;
/// How long a change of the shared state may wait for other changes.
pub const SHARED_CHANGE_WAIT: Duration = Duration::from_secs(15);
/// How long a node may take to put the shared state in force. After that, one that has stopped counts as silent.
pub const SHARED_NODE_WAIT: Duration = Duration::from_secs(4);
/// The same for a node that is silent already.
pub const SHARED_SILENT_NODE_WAIT: Duration = Duration::from_millis(500);
/// How many clients at once make a node ask the others for scripts.
pub const SCRIPT_SEARCHES_MAX: usize = 16;
/// The total size of a script's queries about the server, including the answers.
pub const SCRIPT_ANSWERS_MAX_BYTES: usize = 1 << 20;
/// The most distinct queries of one script. The script runs again for each.
pub const SCRIPT_QUESTIONS_MAX: usize = 1000;
/// For a client that tracks keys: how often a script may run again because it has read further keys, and the
/// total size of their names in one run. Beyond either, the client is told to invalidate all its values.
pub const SCRIPT_TRACKED_RUNS_MAX: usize = 3;
pub const SCRIPT_TRACKED_MAX_BYTES: usize = 256 << 10;
/// The most undeclared keys that a script latches one by one, and the total size of their names. Beyond either, it latches
/// all tables.
pub const SCRIPT_UNDECLARED_KEYS_MAX: usize = 4096;
pub const SCRIPT_UNDECLARED_MAX_BYTES: usize = 1 << 20;
/// So does a script that finds further keys in more runs than these. A long run counts as `SCRIPT_LONG_RUN`.
pub const SCRIPT_RUNS_MAX: usize = 16;
pub const SCRIPT_LONG_RUN: usize = 4;
/// How long a script goes on without a key that it needs, to find the others.
pub const SCRIPT_KEY_SEARCH_MAX: Duration = Duration::from_millis(20);
/// Scripts that a thread keeps compiled.
pub const SCRIPTS_KEPT_MAX: usize = 1000;
/// A script that runs for longer leaves the core.
pub const SCRIPT_TURN_MAX: Duration = Duration::from_millis(1);
/// Lines of one script that go to the log.
pub const SCRIPT_LOG_LINES_MAX: usize = 100;
/// The code of a library of functions must have run by then; as in Redis.
pub const LIBRARY_LOAD_MAX: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests;
