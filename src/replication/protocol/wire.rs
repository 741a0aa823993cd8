//! The messages between two nodes.
//!
//! Does not know which side sends what, or when.

use super::history::History;
use super::position::SlotName;
use super::rewind_keys::Rewind;
use bytes::Bytes;
use haypile_base::keyevent::Publication;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::messages::replication::run::Run;
use haypile_storage::binlog::{Lsn, Touch};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Why a replica is refused while this node is itself still receiving a full copy. Replicas match this text,
/// and retry soon.
pub const INCOMPLETE: &str = "the primary follows another node and does not have everything yet";

/// What a node tells another node about itself.
#[derive(Clone, Debug)]
pub struct Identity {
    pub placement: Placement,
    /// Number of numbered databases.
    pub tables: u32,
    /// Slots are computed like Redis Cluster's.
    pub crc16: bool,
    pub node: NodeId,
    /// Tables whose number of slots differs from the placement's.
    pub slot_counts: SlotCounts,
}

/// Number of slots of the tables that do not have the default number.
pub type SlotCounts = BTreeMap<TableId, u16>;

/// A message. A *stream* is the log of one shard of the primary, and its LSNs are those of that log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The replica's first message.
    Subscribe(Subscribe),
    /// From the replica: everything of the stream up to `applied` is logged and visible, everything up to
    /// `durable` survives a crash. Neither goes back.
    Ack {
        stream: ShardId,
        applied: Lsn,
        durable: Lsn,
    },
    /// From the replica: number of `CopyRows` of the stream that were stored since `CopyBegin`.
    CopyAck {
        stream: ShardId,
        chunks: u64,
    },
    /// From the replica: a heartbeat. `blocked`: why it cannot store what it is sent.
    Alive {
        blocked: Option<String>,
    },
    /// The primary's first message: the number of its streams. Milliseconds since the epoch.
    Welcome {
        streams: u16,
        node: NodeId,
        time_ms: u64,
        /// Slots that the replica asked for and the primary does not offer. Nothing of them is sent.
        missing: TableSlots,
    },
    /// The primary refuses the subscription, or cannot read a copy. Its last message.
    Refused {
        why: String,
    },
    /// These slots of the stream are copied next, in this order, and have these positions afterwards. At
    /// index 0 nothing is sent, and the replica empties the slot.
    CopyBegin {
        stream: ShardId,
        slots: Vec<SlotPosition>,
    },
    /// Only these keys of the slot are copied, each completely; all others are equal on both nodes. Comes
    /// before the slot's entries, and only if the replica has named the slot in `rewinds`.
    CopyKeys {
        stream: ShardId,
        table: TableId,
        slot: Slot,
        keys: Vec<Bytes>,
    },
    /// Entries of one slot, in order.
    CopyRows {
        stream: ShardId,
        table: TableId,
        slot: Slot,
        rows: Rows,
    },
    /// The first `upto` slots of `CopyBegin` are complete.
    CopyMark {
        stream: ShardId,
        upto: u32,
    },
    CopyEnd {
        stream: ShardId,
    },
    /// The copies of the stream are complete. Its records follow from this LSN on.
    StreamFrom {
        stream: ShardId,
        next: Lsn,
    },
    Record(Record),
    /// From the primary, if the replica accepts it: how far all streams are published at one moment. Of two
    /// replicas, the one that has reached the later mark has everything up to the other's last mark.
    Mark {
        published: Vec<Lsn>,
    },
    /// From the replica: the number of marks up to which it has applied everything.
    Reached {
        marks: u64,
    },
    /// From the primary, if the replica accepts it: the records between a message with `begin` and the next
    /// one without it must become visible at once. Between the two, multi-shard transactions are sent in
    /// pieces.
    Together {
        begin: bool,
    },
    /// All records up to this LSN have been sent, or the replica does not need them.
    Upto {
        stream: ShardId,
        lsn: Lsn,
    },
    /// The primary's last message: the replica's positions of these slots are not in the primary's history, or
    /// a record of them is too long to be sent. Gives that history, as far as the primary's log holds it. The
    /// slots must be copied.
    Forget {
        slots: Vec<(SlotName, History)>,
    },
    /// From the primary: a heartbeat, with the end of the published log of each stream. The first one after the
    /// last `StreamFrom` covers all records of the transactions that were committed before that.
    Beat {
        published: Vec<Lsn>,
        time_ms: u64,
    },
    /// In place of a `Beat` that could not cover them yet. To older versions it is a `Beat` of the time 0.
    EarlyBeat {
        published: Vec<Lsn>,
    },
    /// From the primary, if the replica accepts side messages: all function libraries, as FUNCTION DUMP
    /// returns them.
    Functions {
        dump: Bytes,
    },
    /// From the primary, if the replica accepts side messages: a pub/sub message.
    Publish(Publication),
    /// Internal: from the primary, if the replica accepts it, in place of a `Record` for each of its records.
    #[doc(hidden)]
    Run(Run),
}

/// Entries of a slot in transit, compressed once for all replicas. `encode` makes them, and `decode` unpacks
/// them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rows {
    /// Uncompressed length.
    pub(super) plain_bytes: usize,
    /// Compressed, in LZ4's block format.
    pub(super) is_packed: bool,
    pub(super) bytes: Bytes,
}

/// What a replica tells its primary: its settings, and the positions of its slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    /// Number of numbered databases.
    pub tables: u32,
    pub slots_per_table: u16,
    /// Slots are computed like Redis Cluster's.
    pub crc16: bool,
    pub node: NodeId,
    /// Tables whose number of slots is not `slots_per_table`.
    pub slot_counts: SlotCounts,
    /// The slots that the replica wants. None: all.
    pub slots: Option<TableSlots>,
    /// Positions of the slots that have records. Index 0: the slot must be copied, whatever the replica has
    /// of it.
    pub positions: Vec<SlotPosition>,
    /// Slots at index 0 for which the keys that differ suffice.
    pub rewinds: Vec<Rewind>,
}

/// A record of a stream's log, with the touches that the replica lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub stream: ShardId,
    pub lsn: Lsn,
    /// For the commit record of a multi-shard transaction: the participant records, of higher streams, that
    /// it includes. They are not sent separately.
    pub parts: SmallVec<[(ShardId, Lsn); 0]>,
    /// When it was written, milliseconds since the epoch.
    pub time_ms: u64,
    pub touches: SmallVec<[Touch; 2]>,
    /// The body contains only operations on these touches.
    pub exact: bool,
    /// As it is in the log.
    pub body: Bytes,
}
