//! The shards that one core owns, each with its own maintenance, the messages that wait for its log, incoming copies,
//! large commits, and queues of stalled writes.
//!
//! Waiting commands and requests are kept elsewhere.

use super::consistency::LogWait;
use super::context::Context;
use super::held_messages::HeldMessages;
use super::large_commits::LargeCommits;
use super::maintenance::Maintenance;
use super::maintenance::ingest::Ingest;
use super::maintenance::pacer::Sizes;
use super::messages::replication::Share;
use super::messages::{ClientId, Message, MultiShardId, Step, StepDone};
use crate::shard::state::Shard;
use crate::shard::watermarks::Watermarks;
use bytes::Bytes;
use haypile_base::slot::{CoreId, ShardId, TableId};
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashSet;
use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

/// The index of a shard among those of its core. Not its `ShardId`, which counts over the entire node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalIndex(pub usize);

/// A share of the primary's records whose first participant record is logged, and whose last one is not.
pub(super) struct OpenShare {
    pub share: Box<Share>,
    pub coordinator: ShardId,
    pub commit_lsn: Lsn,
    /// The number of the participant record that will end the share.
    pub number: u64,
    /// Why the remaining records of the share were not applied.
    pub refused: Option<String>,
}

/// One shard, and what its core keeps for it.
pub struct LocalShard {
    pub shard: Shard,
    /// The last LSN of the log when the server started.
    pub started_at: Lsn,
    pub upkeep: Maintenance,
    pub intake: Ingest,
    pub large_commits: LargeCommits,
    /// Tasks whose writes the shard does not take at the moment, in the order they came.
    pub stalled_writes: VecDeque<usize>,
    /// The keys of the stalled writes that had waited for `OVERDUE_MS` at their last retry. Other writes must not
    /// overtake on these keys: the client may have given up, and gone on with a new connection.
    pub(super) overdue_keys: FxHashSet<(TableId, Bytes)>,
    /// Like `stalled_writes`, for the commits and participant records of multi-shard transactions.
    pub stalled_steps: VecDeque<Step>,
    /// While a share is open, later participant records wait, because all are logged in the order of their numbers.
    pub(super) open_share: Option<OpenShare>,
    pub(super) held: HeldMessages,
    /// The transactions that commit on this shard and write only async tables, until they are answered.
    pub(super) async_commits: FxHashSet<MultiShardId>,
    /// While `knobs::are_on`: `Data::reads_wait` at the end of the last turn.
    pub(super) have_reads_waited: bool,
}

impl LocalShard {
    fn new(shard: Shard, maintenance: Maintenance) -> LocalShard {
        LocalShard {
            started_at: shard.log.written_or_pending(),
            shard,
            upkeep: maintenance,
            intake: Ingest::default(),
            large_commits: LargeCommits::default(),
            stalled_writes: VecDeque::new(),
            overdue_keys: FxHashSet::default(),
            stalled_steps: VecDeque::new(),
            open_share: None,
            held: HeldMessages::default(),
            async_commits: FxHashSet::default(),
            have_reads_waited: false,
        }
    }

    /// Sends a message once the shard's log is replicable up to `lsn`.
    pub fn send_when_replicable(&mut self, message: (CoreId, Message), lsn: Lsn, context: &mut Context) {
        self.held.send_when_replicable(&self.shard, message, lsn, context);
    }

    /// Sends a message that leads to a client's reply, once the record at `lsn` is acknowledgeable.
    pub fn send_when_acknowledgeable(&mut self, message: (CoreId, Message), lsn: Lsn, context: &mut Context) {
        self.held.send_when_acknowledgeable(&self.shard, message, lsn, context);
    }

    #[inline]
    pub(super) fn send_after(&mut self, message: (CoreId, Message), wait: LogWait, context: &mut Context) {
        match wait {
            _ if wait.lsn() == Lsn::ZERO => context.outgoing.push(message),
            LogWait::Acknowledgeable(lsn) => self.send_when_acknowledgeable(message, lsn, context),
            LogWait::Replicable(lsn) => self.send_when_replicable(message, lsn, context),
        }
    }

    /// Tells a transaction's core that its commit record, at `lsn`, is logged, once its client may know that.
    pub(super) fn send_committed(&mut self, txn_id: MultiShardId, lsn: Lsn, context: &mut Context) {
        let is_async = !self.async_commits.is_empty() && self.async_commits.remove(&txn_id);
        let wait = match LogWait::new(is_async, lsn, &mut self.shard) {
            // A distributed transaction waits for replicas in a step of its own, which it can give up when this node
            // loses the slots. It must be able to, because the change of their roles waits for the transaction.
            _ if ClientId::is_distributed(txn_id.conn) => LogWait::Replicable(lsn),
            wait => wait,
        };
        let done = Message::StepDone(StepDone::Committed { gather: txn_id, shard: self.shard.id });
        self.send_after((txn_id.core, done), wait, context);
    }

    /// Takes `Step::AwaitCopies`.
    pub(super) fn await_copies(&mut self, txn_id: MultiShardId, is_urgent: bool, context: &mut Context) {
        let (shard, end) = (self.shard.id, self.shard.log.written_or_pending());
        if is_urgent {
            self.shard.stable.want(end);
            if context.map.own().is_some() {
                context.published.want_copies(shard, end);
            }
        }
        let done = Message::StepDone(StepDone::Committed { gather: txn_id, shard });
        self.held.send_when_copied((txn_id.core, done), end);
    }

    /// Sends the messages that have waited for the log and may leave now.
    pub fn send_held(&mut self, context: &mut Context) {
        self.held.send_ready(&self.shard, context);
    }

    /// Charges a client for what `write` adds to the shard, while writes are paced.
    #[inline(always)]
    pub(super) fn charging<T>(&mut self, client: ClientId, write: impl FnOnce(&mut LocalShard) -> T) -> T {
        let before = self.upkeep.pacer.is_on().then(|| Sizes::of(&mut self.shard));
        let written = write(self);
        if let Some(before) = before {
            self.upkeep.pacer.charge(client, before.growth(&mut self.shard));
        }
        written
    }

    pub fn has_stalled(&self) -> bool {
        !self.stalled_writes.is_empty() || !self.stalled_steps.is_empty()
    }

    /// No commit is under way, and no message waits.
    pub fn is_quiet(&self) -> bool {
        self.large_commits.is_empty() && self.open_share.is_none() && self.held.is_empty()
    }

    /// How far files, syncs and writes of the log have got.
    pub fn watermarks(&self) -> Watermarks {
        Watermarks {
            persisted: self.upkeep.sealing.persisted(),
            stable: self.shard.stable.upto(),
            durable: self.shard.log.durable(),
            written: self.shard.log.written(),
        }
    }
}

/// All shards of one core.
pub struct LocalShards {
    shards: Vec<LocalShard>,
    /// By `ShardId`: the index in `shards`, or None if another core owns the shard.
    indexes_by_shard: Vec<Option<LocalIndex>>,
}

impl LocalShards {
    /// `owners`: by `ShardId`, the core that owns each shard of the node.
    pub fn new(owners: &[CoreId], shards: Vec<(Shard, Maintenance)>) -> LocalShards {
        let mut indexes_by_shard = vec![None; owners.len()];
        for (at, (shard, _)) in shards.iter().enumerate() {
            indexes_by_shard[usize::from(shard.id.0)] = Some(LocalIndex(at));
        }
        let shards =
            shards.into_iter().map(|(shard, maintenance)| LocalShard::new(shard, maintenance)).collect();
        LocalShards { shards, indexes_by_shard }
    }

    pub fn find(&self, shard: ShardId) -> Option<LocalIndex> {
        self.indexes_by_shard[usize::from(shard.0)]
    }

    /// Where a shard of this core stands. Panics for a shard of another core: messages go to owners only.
    pub fn at(&self, shard: ShardId) -> LocalIndex {
        self.find(shard).expect("shards are sent only to their owner")
    }

    pub fn of(&self, shard: ShardId) -> &LocalShard {
        &self[self.at(shard)]
    }

    pub fn of_mut(&mut self, shard: ShardId) -> &mut LocalShard {
        let at = self.at(shard);
        &mut self[at]
    }

    pub fn count(&self) -> usize {
        self.shards.len()
    }

    /// Whether these are at least such a part of the node's shards.
    #[inline]
    pub(super) fn has_one_shard_in(&self, parts: usize) -> bool {
        self.shards.len() * parts >= self.indexes_by_shard.len()
    }

    pub fn indexes(&self) -> impl Iterator<Item = LocalIndex> + use<> {
        (0..self.shards.len()).map(LocalIndex)
    }

    pub fn iter(&self) -> impl Iterator<Item = &LocalShard> {
        self.shards.iter()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut LocalShard> {
        self.shards.iter_mut()
    }

    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().map(|local| &local.shard)
    }

    pub fn shards_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.shards.iter_mut().map(|local| &mut local.shard)
    }
}

impl Index<LocalIndex> for LocalShards {
    type Output = LocalShard;

    fn index(&self, at: LocalIndex) -> &LocalShard {
        &self.shards[at.0]
    }
}

impl IndexMut<LocalIndex> for LocalShards {
    fn index_mut(&mut self, at: LocalIndex) -> &mut LocalShard {
        &mut self.shards[at.0]
    }
}
