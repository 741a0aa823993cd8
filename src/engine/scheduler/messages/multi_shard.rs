//! The messages of a multi-shard transaction, between the client's core, which drives it, and the cores that own the
//! shards.
//!
//! `request/multi_shard.rs` in the frontend is the driving side. `multi_shard_steps.rs` and `multi_shard_commits.rs`
//! are the owners' side.

use super::replication::Share;
use crate::shard::call::{MultiShardId, OwnedCall};
use crate::shard::encoded::{Encoded, ShardWork};
use crate::shard::latch::LatchTarget;
use crate::shard::snapshot::ShardSnapshot;
use crate::shard::watches::Changes;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::metrics::LookUps;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::Effect;
use std::sync::Arc;

/// What a transaction wants to read of the keys that it latches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    Nothing,
    Rows,
    /// Rows, and the pieces of long strings.
    Values,
    /// A snapshot of the shard, from which the command itself reads what it needs, on the pool. With it come the
    /// rows, if they are in memory and hold the whole values.
    Reader,
    /// The decisions of distributed transactions, in the latched tables.
    Decisions,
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
    /// For a distributed transaction: the last changes of the keys that are watched.
    pub changes: Changes,
    /// For `Fetch::Decisions`: the effects that store them again.
    pub decisions: Vec<Effect>,
}

/// The work of a participant: a shard that a transaction writes, other than its coordinator shard.
pub struct ParticipantWork<W> {
    pub shard: ShardId,
    pub work: W,
    /// The end of that shard's log while its latches were held: see `binlog::Participant`.
    pub after: Lsn,
}

/// A step of a multi-shard transaction: from the client's core to a shard's owner, or between the coordinator shard and
/// a participant.
///
/// `gather` is the transaction, `home` its coordinator shard, and `home_lsn` the LSN of its commit record.
pub enum Step {
    /// Latch, then fetch. Answered by `StepDone::Acquired`; without `wait`, by `Busy` if a latch is taken. With
    /// `yields`, clients that are blocked on these keys are served first. It must be false if the transaction waits
    /// while holding other latches, which those clients may need. Without `wait`, a transaction that has exclusive
    /// latches on keys of the shard may ask again for these and more.
    Acquire {
        gather: MultiShardId,
        shard: ShardId,
        names: LatchTarget,
        exclusive: bool,
        fetch: Fetch,
        wait: bool,
        yields: bool,
    },
    /// To the only written shard, or to the coordinator shard; `parts` is then the work of the participants. Latches
    /// stay until `Release`.
    Commit { gather: MultiShardId, shard: ShardId, work: ShardWork, parts: Vec<ParticipantWork<ShardWork>> },
    /// Like `Commit`, for more effects than one turn may commit: logged and applied in pieces.
    CommitLarge { gather: MultiShardId, shard: ShardId, work: Encoded, parts: Vec<ParticipantWork<Encoded>> },
    /// Like `Part`, for more effects than one turn may commit.
    PartLarge {
        gather: MultiShardId,
        shard: ShardId,
        home: ShardId,
        home_lsn: Lsn,
        number: u64,
        work: Encoded,
    },
    /// From the coordinator shard to a participant, once the commit record is written: its participant record. `number`
    /// counts the participant records between these two shards.
    Part { gather: MultiShardId, shard: ShardId, home: ShardId, home_lsn: Lsn, number: u64, work: ShardWork },
    /// Like `Part`, for records of this node's primary.
    PartReplicated { home: ShardId, home_lsn: Lsn, number: u64, share: Box<Share> },
    /// Takes a snapshot without latching anything. Answered by `StepDone::Acquired`.
    Lend { gather: MultiShardId, shard: ShardId, names: LatchTarget },
    /// Answered by `StepDone::Committed` when no election and no power cut can lose what the log has now, whatever the
    /// consistency of the tables. `is_urgent`: a client waits for that.
    AwaitCopies { gather: MultiShardId, shard: ShardId, is_urgent: bool },
    /// Refuses the commands that wait for the exclusive latch on this key. Not answered.
    TurnAway { key: (TableId, Bytes), error: ClientError },
    /// Shrinks the transaction's exclusive latch to `keys`, and releases its other keys. Not answered.
    Narrow { gather: MultiShardId, shard: ShardId, keys: Vec<(TableId, Bytes)> },
    /// Releases the latches. Not answered.
    Release { gather: MultiShardId, shard: ShardId },
    /// From a participant to the coordinator shard: its participant records up to `number` are flushed.
    PartsPersisted { home: ShardId, participant: ShardId, number: u64 },
}

/// From a shard's owner to the core that drives the transaction.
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
    /// In place of `Committed`: this shard's disk has failed. Unlike after `Failed`, the other shards still answer.
    Lost {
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
            StepDone::Acquired { gather: txn_id, .. }
            | StepDone::Busy { gather: txn_id, .. }
            | StepDone::Committed { gather: txn_id, .. }
            | StepDone::Lost { gather: txn_id, .. }
            | StepDone::Failed { gather: txn_id, .. } => *txn_id,
        }
    }
}

/// Where a large command is to run.
pub enum LargeCommandRoute {
    Here(LargeCommandPlan),
    /// On other nodes, or on several: what each of them is to run.
    There(OwnedCall, Vec<NodeCommand>),
    Distributed(OwnedCall),
}

/// What one node runs of a command.
pub struct NodeCommand {
    pub peer: Arc<Peer>,
    /// The indexes of the command's keys that this node gets, counted from 0. Empty if it runs the entire command.
    pub keys: Vec<usize>,
    /// A slot that the command uses, if the node runs all of it.
    pub slot: Option<Slot>,
    pub encoded: Bytes,
}

/// A large command with its keys by shard, ascending.
pub struct LargeCommandPlan {
    pub call: OwnedCall,
    pub shares: Vec<(ShardId, LatchTarget)>,
}

/// The result of a command that ran on the pool over the data of several shards.
pub struct Computed {
    pub reply: Reply,
    /// Key lookups for the hit and miss counters.
    pub look_ups: LookUps,
    /// Its effects by shard, ascending.
    pub works: Vec<(ShardId, Encoded)>,
}
