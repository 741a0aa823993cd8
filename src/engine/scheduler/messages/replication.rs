//! The messages between the replication thread and the core that owns a shard.
//!
//! `scheduler/replication.rs` is the owner's side.

#[doc(hidden)]
pub mod run;

use crate::shard::call::MultiShardId;
use crate::shard::flush_space::FlushSpace;
use crate::shard::snapshot::ReaderGuard;
use bytes::Bytes;
use haypile_base::knobs::Knob;
use haypile_base::limits::{COMMIT_OPS_MAX, COMMIT_PIECE_BYTES};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use haypile_storage::binlog::{DiskFile, LogFiles, Lsn, Touch};
use haypile_storage::store::{Closing, Entry, Generation, LiveFiles, Reader, Repairs, Store};
use run::Run;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

/// The operations of one record of the primary that belong to one shard of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardBatch {
    /// The primary's shard, and the record's LSN in its log.
    pub stream: ShardId,
    pub lsn: u64,
    /// Slots of this shard, each with the index and term that the primary gave it.
    pub touches: SmallVec<[Touch; 2]>,
    /// Operations on these slots.
    pub body: Bytes,
    pub operations: usize,
    /// Some operations are elements; they stand before the row that names them.
    pub elements: bool,
    /// Other batches belong to the same transaction, and this node must never have only some of them.
    pub shared: bool,
}

impl ShardBatch {
    /// Internal: whether it touches no other slots than these.
    #[doc(hidden)]
    pub fn is_within(&self, slots: &TableSlots) -> bool {
        self.touches.iter().all(|touch| set::holds(slots, touch.table, touch.slot))
    }

    /// Whether the batch is more than one turn may commit.
    pub fn is_large(&self) -> bool {
        is_large(self.operations, self.body.len())
    }

    /// Whether its keys must be latched while it is applied.
    pub fn needs_latches(&self) -> bool {
        self.shared || self.is_large()
    }
}

fn is_large(operations: usize, body_bytes: usize) -> bool {
    operations > Knob::CommitOps.lower(COMMIT_OPS_MAX)
        || body_bytes > Knob::CommitPieceBytes.lower(COMMIT_PIECE_BYTES)
}

/// Records of a primary that this node applies as one transaction of its own.
pub struct ReplicatedCommit {
    /// The holder of its latches.
    pub id: MultiShardId,
    /// The body of its commit record: see `scheduler/replicated_body.rs`.
    pub body: Bytes,
    /// By ascending shard. The first is the coordinator shard.
    pub shares: Vec<Share>,
}

/// What one shard applies of a `ReplicatedCommit`.
pub struct Share {
    pub shard: ShardId,
    /// The shard's log has all earlier records of the link up to here.
    pub after: Lsn,
    pub batches: VecDeque<ShardBatch>,
    /// Gets `Appended` for the batches.
    pub link: LinkId,
    /// Gets exactly one answer for the share: `Committed` or `Refused`.
    pub driver: LinkId,
}

/// Where a shard's log stands with multi-shard transactions.
#[derive(Clone, Debug, Default)]
pub struct TransactionNumbers {
    /// By participant: the last participant record that this shard has numbered since the start.
    pub made: Vec<(ShardId, u64)>,
    /// By coordinator shard: its last participant record in this log.
    pub logged: Vec<(ShardId, u64)>,
    /// The last LSN of the log now, and when the server started.
    pub upto: Lsn,
    pub started_at: Lsn,
}

impl TransactionNumbers {
    pub fn has_logged(&self, coordinator: ShardId, number: u64) -> bool {
        self.logged.iter().any(|(of, last)| *of == coordinator && number <= *last)
    }
}

/// A slot with the index and term of its last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotPosition {
    pub table: TableId,
    pub slot: Slot,
    /// 0: it has no record.
    pub index: u64,
    pub term: u64,
}

/// The link of the replication thread that a request came from, and that its answer goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkId {
    pub core: CoreId,
    pub ticket: u64,
}

/// From the replication thread to the owner of a shard. The requests for one shard are done in order, `HoldLog`,
/// `BeginSegment`, `RetireSegment`, `KeepFiles`, `Relocate`, `Repair`, `Pause`, `Commit`, `Numbers` and `RecordNames`
/// excepted, which take effect at once.
#[expect(clippy::manual_non_exhaustive, reason = "the hidden variant is in use")]
pub enum Replicate {
    /// Asks for the positions of the shard's slots: answered by `State`.
    State,
    /// Like `State`, for slots that have data here although the placement puts them on another shard: they are moving
    /// here, or are left over from a move.
    Hidden,
    /// Requests a snapshot of the shard and the positions of its data: answered by `Lent`. With `hidden`, it is of the
    /// slots that `Hidden` reports instead of those placed here.
    Lend {
        hidden: bool,
    },
    /// Like `Lend`, once the log is flushed up to this LSN. Holds up no other request; `Abandon` cancels it.
    LendFiled {
        upto: u64,
    },
    /// Records to be logged and made visible. One `Appended` answers all that a turn has logged.
    Append(VecDeque<ShardBatch>),
    /// Answered by `Prepared` once the log has space for this many bytes, and refused on a full disk.
    Prepare {
        bytes: u64,
    },
    /// To the coordinator shard, once all shards are prepared and latched. `Abandon` does not end it.
    Commit(Box<ReplicatedCommit>),
    /// Answered by `Numbers`.
    Numbers,
    /// A record that replaces a diverged history: it sets its slots to the positions it carries, whatever theirs
    /// were. Has an `Appended` of its own.
    Rewind(ShardBatch),
    /// Entries of a slot that is being copied here, invisible until `Adopt`: answered by `Copied`.
    Copy {
        table: TableId,
        slot: Slot,
        entries: Vec<Entry>,
    },
    /// The copies of these slots are complete, as of these positions: answered by `Adopted` when the change is
    /// logged.
    Adopt(Vec<SlotPosition>),
    /// Drops what this link has copied and not adopted.
    Abandon,
    /// The oldest LSN that readers of the log still need; None if there are no readers. `room` is the number of bytes
    /// of log that may be kept for them beyond the retention settings.
    HoldLog {
        from: Option<u64>,
        room: u64,
    },
    /// The current log segment is damaged: later records must go to a new one, and earlier ones must be flushed.
    BeginSegment,
    /// To all shards: the segment of `shard` that begins with `first` is damaged. They flush, so that recovery needs
    /// none of its records, and then it is retired.
    RetireSegment {
        shard: ShardId,
        first: u64,
    },
    /// Stops or resumes giving RocksDB new files: answered by `Files`.
    KeepFiles(bool),
    /// The slots are no longer replicated from another node, so this node's own records begin a new term. Answered by
    /// `TermBegun`.
    BeginTerm,
    /// In a cluster: this node has become the primary of these slots, and begins this term with a record. With `anew`,
    /// it begins a later term if this one already has records. Answered by `InOffice`.
    TakeOffice {
        slots: Vec<(TableId, Slot)>,
        term: u64,
        anew: bool,
    },
    Relocate(Relocate),
    Repair(Repair),
    /// Stops or resumes the commits of clients, expiry and eviction. Answered by `Paused`, before any goes on.
    Pause(bool),
    /// Internal: like `Append`, for records that this core decodes.
    #[doc(hidden)]
    AppendRun(Box<Run>),
    /// Internal: answered by `RecordNames`.
    #[doc(hidden)]
    RecordNames,
}

/// The requests about damage in a shard's files.
pub enum Repair {
    /// Answered by `Store`.
    Look,
    /// Stops giving RocksDB new files. Must be repeated until it is answered by `Store`.
    Hold,
    /// Ends `Hold`. Answered by `Store`.
    Release,
    /// Asks for a flush. Answered by `Store`.
    Flush,
    /// Goes on with another instance of the store, made under `Hold`. Answered by `Switched`.
    Switch(Box<Store>),
    /// The caches may have entries that the files have lost. Must be repeated until it is answered by `Store`.
    EmptyCaches,
    /// Logs that the data of these slots is replaced by what is left of it, so that all readers of the log copy them.
    /// Must be repeated until it is answered by `Store`.
    Adopt(Vec<(TableId, Slot)>),
}

pub struct StoreState {
    pub files: Repairs,
    /// The end of the log.
    pub logged: Lsn,
    /// RocksDB has some files of a flush, and the others wait.
    pub is_partly_flushed: bool,
    /// The slots that have lost ranges.
    pub damaged: Vec<(TableId, Slot, Generation)>,
    /// The generations of all slots, and of the slots that are being copied here.
    pub generations: Vec<Generation>,
    /// How often tables were swapped.
    pub swaps: u64,
}

/// The steps that move a shard's files to another disk, in their order. A shard whose disk has failed refuses each.
pub enum Relocate {
    /// Answered by `ShardFiles`.
    Files,
    /// Stops flushes. Must be repeated until the answer, `ShardFiles`, contains the files.
    HoldFiles,
    /// Stops writes. Answered like `HoldFiles`.
    HoldLog,
    /// Goes on with the copy, given the copy of the log's current segment. Answered by `Switched`.
    Switch(Box<CopiedShard>, Arc<dyn DiskFile>),
    /// Goes on with the old files. Not answered.
    Resume,
}

/// The copy of a shard on another disk, opened.
pub struct CopiedShard {
    pub store: Store,
    pub flush_space: FlushSpace,
    pub log_dir: PathBuf,
}

/// From the owner of a shard to the replication thread.
pub enum Replicated {
    /// The positions of the slots after exactly the records up to `upto` of this shard's log.
    State {
        positions: Vec<SlotPosition>,
        upto: u64,
    },
    Lent(Box<ReplicationSnapshot>),
    /// The records of the primary's shard `stream` up to `lsn` are in this shard's log, at or before `own`, and that
    /// counts under the `appendfsync` policy.
    Appended {
        stream: ShardId,
        lsn: u64,
        own: u64,
    },
    /// All earlier records of the link are in the log, up to `own`.
    Prepared {
        own: u64,
    },
    /// This shard's share is logged and visible.
    Committed,
    Numbers(TransactionNumbers),
    Copied,
    /// The adoption is logged, at or before `own`.
    Adopted {
        own: u64,
    },
    /// A record or copy does not fit the shard's state. What followed it in the same message was not done either.
    Refused(String),
    /// Internal: the shard lacks the base of a patch in this slot, which must be copied. Later records are dropped.
    #[doc(hidden)]
    LacksBase(TableId, Slot),
    /// All earlier requests are done, and this node's records are of this new term.
    TermBegun(u64),
    /// The first record of this node's term as the primary is in the log, at or before `own`.
    InOffice {
        own: u64,
    },
    /// The files of the shard. None: RocksDB is still taking new ones.
    Files(Option<LiveFiles>),
    /// None: the files that are to be held still change.
    ShardFiles(Option<Box<(LiveFiles, LogFiles)>>),
    /// The store that the shard has used until the switch.
    Switched(Closing),
    Store(Box<StoreState>),
    Paused(Box<PausedShard>),
    /// Internal: the names of the shard's prepare records and decisions.
    #[doc(hidden)]
    RecordNames(Vec<(TableId, Slot, Bytes)>),
}

pub struct PausedShard {
    pub positions: Vec<SlotPosition>,
    pub numbers: TransactionNumbers,
    /// A write batch or a large commit of a client has begun, and has no position yet.
    pub is_logging: bool,
}

/// A snapshot of a shard for the replication thread, which copies its slots.
pub struct ReplicationSnapshot {
    pub reader: Reader,
    /// Slots with data, and the generation that holds it.
    pub slots: Vec<(SlotPosition, Generation)>,
    /// All slots that have ever had a record, with or without data.
    pub positions: Vec<SlotPosition>,
    /// The data and the positions include all records up to this LSN, and none after it.
    pub upto: u64,
    /// Keeps the generations from being erased while they are read.
    pub reading: ReaderGuard,
}
