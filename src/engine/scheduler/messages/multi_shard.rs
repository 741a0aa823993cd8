//! The messages of a command that needs several shards: between its coordinator, which is the core of the connection,
//! and the owners of the shards.
//!
//! `front/gather.rs` is the coordinator's side, `steps.rs` and `commits.rs` the owners'.

use crate::shard::call::{MultiShardId, OwnedCall};
use crate::shard::encoded::{Encoded, ShardWork};
use crate::shard::latch::LatchTarget;
use crate::shard::snapshot::ShardSnapshot;
use bytes::Bytes;
use haypile_base::metrics::LookUps;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Row, Version};
use std::sync::Arc;

/// What the coordinator wants to read of the keys it latches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    Nothing,
    Rows,
    /// Rows, and the pieces of long strings.
    Values,
    /// A reader of the shard, with which the command itself reads what it needs, on the pool.
    Reader,
}

/// What one shard has read for a `Fetch`.
#[derive(Default)]
pub struct Fetched {
    pub rows: Vec<(TableId, Bytes, Option<Row>)>,
    /// Pieces of long strings: table, key, version, sub, value.
    pub elements: Vec<(TableId, Bytes, Version, Bytes, Bytes)>,
    /// The index that each slot's next record will have.
    pub next_index: Vec<(TableId, Slot, u64)>,
    pub lent: Option<Box<ShardSnapshot>>,
}

/// The work of a shard that takes part in a transaction whose home is another shard.
pub struct ParticipantWork<W> {
    pub shard: ShardId,
    pub work: W,
    /// The end of that shard's log while its latches were held: see `binlog::Participant`.
    pub after: Lsn,
}

/// A step of a multi-shard command: from its coordinator to an owner, or from the home shard to a participant.
///
/// The *home* is the lowest writing shard. Its log gets the *whole*, one frame with the effects of every shard; the
/// others log their *parts* after it.
pub enum Step {
    /// Latch, then fetch. Answered by `StepDone::Acquired`; without `wait`, by `Busy` if a latch is taken.
    /// `yields`: clients that are blocked on these keys are served first. Not for one that waits with other latches, which they
    /// may need.
    Acquire {
        gather: MultiShardId,
        shard: ShardId,
        names: LatchTarget,
        exclusive: bool,
        fetch: Fetch,
        wait: bool,
        yields: bool,
    },
    /// To the only writing shard, or to the home of several; `parts` is then the work of the others.
    /// Latches stay until `Release`.
    Commit { gather: MultiShardId, shard: ShardId, work: ShardWork, parts: Vec<ParticipantWork<ShardWork>> },
    /// As `Commit`, for more effects than one turn may commit: logged and applied in pieces.
    CommitLarge { gather: MultiShardId, shard: ShardId, work: Encoded, parts: Vec<ParticipantWork<Encoded>> },
    /// As `Part`, for more effects than one turn may commit.
    PartLarge {
        gather: MultiShardId,
        shard: ShardId,
        home: ShardId,
        home_lsn: Lsn,
        number: u64,
        work: Encoded,
    },
    /// From the home to a participant, once the whole is in the home's log. `number` counts the parts between these
    /// two shards.
    Part { gather: MultiShardId, shard: ShardId, home: ShardId, home_lsn: Lsn, number: u64, work: ShardWork },
    /// Keeps only the latches on these keys, of an exclusive one on a whole table. Not answered.
    Narrow { gather: MultiShardId, shard: ShardId, keys: Vec<(TableId, Bytes)> },
    /// Releases the latches. Not answered.
    Release { gather: MultiShardId, shard: ShardId },
    /// From a participant to the home: its parts up to `number` are in RocksDB's files.
    PartsPersisted { home: ShardId, participant: ShardId, number: u64 },
}

/// From an owner to the coordinator.
pub enum StepDone {
    /// `after`: the end of the shard's log.
    Acquired {
        gather: MultiShardId,
        shard: ShardId,
        fetched: Fetched,
        after: Lsn,
    },
    Busy {
        gather: MultiShardId,
        shard: ShardId,
    },
    /// This shard's share is logged and visible.
    Committed {
        gather: MultiShardId,
        shard: ShardId,
    },
    Failed {
        gather: MultiShardId,
        shard: ShardId,
        reply: Reply,
    },
}

impl StepDone {
    pub fn gather(&self) -> MultiShardId {
        match self {
            StepDone::Acquired { gather, .. }
            | StepDone::Busy { gather, .. }
            | StepDone::Committed { gather, .. }
            | StepDone::Failed { gather, .. } => *gather,
        }
    }
}

/// Where a giant command is to run.
pub enum LargeCommandRoute {
    Here(LargeCommandPlan),
    /// On other nodes, or on several: what each of them is to run.
    There(OwnedCall, Vec<NodeCommand>),
}

/// What one node runs of a command.
pub struct NodeCommand {
    pub peer: Arc<Peer>,
    /// Which of the command's keys, counted from 0. None: it runs the whole command.
    pub keys: Vec<usize>,
    /// One that it uses, if it runs the whole command.
    pub slot: Option<Slot>,
    pub encoded: Bytes,
}

/// A giant command with its keys by shard, ascending.
pub struct LargeCommandPlan {
    pub call: OwnedCall,
    pub shares: Vec<(ShardId, LatchTarget)>,
}

/// The result of a command that ran on the pool over the data of several shards.
pub struct Computed {
    pub reply: Reply,
    /// Key look-ups for the hit and miss counters.
    pub look_ups: LookUps,
    /// Its effects by shard, ascending.
    pub works: Vec<(ShardId, Encoded)>,
}
