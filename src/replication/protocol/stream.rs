//! The log of one shard on its way to one replica: read, held, sent and acknowledged records.
//!
//! Must not know the streams of other shards, nor the replica's positions.

use super::diverged::DivergedSlot;
use super::log_contents::LogRecord;
use super::plan::CatchUp;
use super::position::SlotName;
use super::read::{Collector, Unsent, Wanted, window_bytes};
use super::sent_ahead::SentAhead;
use super::wire::Record;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits::{REPLICA_COPY_AHEAD, REPLICA_READ_AHEAD_BYTES};
use haypile_base::slot::ShardId;
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::messages::replication::TransactionNumbers;
use haypile_engine::scheduler::messages::replication::run::Run;
use haypile_storage::binlog::{Lsn, Touch, Txn};
use haypile_storage::store::effects::{Origin, has_patches, origin};
use rustc_hash::FxHashSet;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;

/// Sent records are accounted for in groups of at least so many bytes. A group's bytes are freed when its
/// last record is acknowledged.
const STEP_BYTES: u64 = 64 << 10;

/// How far a replica is behind on one stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The replica has applied, and has on disk, everything up to these LSNs. If it knows marks, only records
    /// up to the last mark it has reached count, because a sentinel chooses by marks which replica to
    /// promote. 0 until it is known that the replica's positions belong to this node's history.
    pub applied: Lsn,
    pub durable: Lsn,
    /// Records that are published and not acknowledged.
    pub records: u64,
    /// Bytes of records that are sent and not acknowledged.
    pub bytes: u64,
    /// For how long there have been published records that are not acknowledged.
    pub ms: u64,
}

/// State of the stream.
pub(super) enum Phase {
    /// The shard's owner has been asked for the positions of its slots.
    AwaitingPositions,
    /// The positions are known, up to the LSN `upto`. `asked`: the log is being looked through.
    Locating {
        positions: Vec<SlotPosition>,
        upto: Lsn,
        asked: bool,
    },
    /// The records that the replica lacks are being checked.
    Checking,
    /// It starts when all streams are checked, unless slots have diverged.
    Checked,
    Copying(OutgoingCopy),
    Flowing,
}

/// A copy in progress.
pub(super) struct OutgoingCopy {
    pub slots: Vec<SlotName>,
    /// The snapshot contains everything up to this LSN. None until it is taken.
    pub upto: Option<Lsn>,
    /// Chunks sent, and chunks acknowledged.
    sent: u64,
    acknowledged: u64,
    requested: bool,
}

impl OutgoingCopy {
    pub fn new(slots: Vec<SlotName>) -> OutgoingCopy {
        OutgoingCopy { slots, upto: None, sent: 0, acknowledged: 0, requested: false }
    }

    pub fn note_chunk(&mut self) {
        (self.sent, self.requested) = (self.sent + 1, false);
    }

    /// False if the replica acknowledges more than it was sent.
    pub fn acknowledge(&mut self, chunks: u64) -> bool {
        let right = self.acknowledged <= chunks && chunks <= self.sent;
        self.acknowledged = self.acknowledged.max(chunks);
        right
    }

    /// Whether to read the next chunk now. If true, the chunk counts as requested.
    pub fn request_chunk(&mut self) -> bool {
        let ask =
            self.upto.is_some() && !self.requested && self.sent - self.acknowledged < REPLICA_COPY_AHEAD;
        self.requested |= ask;
        ask
    }
}

/// One shard's log on its way to the replica.
pub(super) struct Stream {
    pub shard: ShardId,
    wanted: Wanted,
    /// The replica could lose unprepared elements, so their slots are copied instead.
    pub is_to_earlier: bool,
    /// The replica cannot apply patches, so their slots are copied instead.
    pub needs_whole_values: bool,
    pub phase: Phase,
    /// All records from this LSN on are considered for sending.
    flows_from: Lsn,
    /// All records before this one have been sent, or were not needed.
    pub next: Lsn,
    pub published: Lsn,
    /// The replica may still need the log from this LSN on.
    pub keep_from: Lsn,
    /// The `keep_from` that was last reported.
    pub reported_keep_from: Lsn,
    pub catch_up: Option<Box<CatchUp>>,
    /// Of a moment at which the log had all records before `flows_from`.
    pub numbers: Option<TransactionNumbers>,
    /// A read is in progress.
    reading: bool,
    /// The next read begins here.
    read_from: Lsn,
    held: VecDeque<Unsent>,
    held_bytes: u64,
    /// The last finished read has delivered all records up to this LSN.
    held_upto: Option<Lsn>,
    sent_ahead: SentAhead,
    /// The replica knows of everything up to this LSN, and may acknowledge it.
    announced: Lsn,
    /// Groups of records that are not acknowledged: last LSN, and bytes.
    unacknowledged: VecDeque<(Lsn, u64)>,
    unacknowledged_bytes: u64,
    /// What the replica has acknowledged: applied, durable.
    told: (Lsn, Lsn),
    /// The part of it that counts: see `sent_ahead`.
    applied: Lsn,
    durable: Lsn,
    /// Since when there have been published records that are not acknowledged.
    behind_since_ms: Option<u64>,
}

impl Stream {
    pub fn new(shard: ShardId, placement: Arc<Placement>) -> Stream {
        Stream {
            shard,
            wanted: Wanted { shard, placement, slots: None },
            is_to_earlier: false,
            needs_whole_values: false,
            phase: Phase::AwaitingPositions,
            flows_from: Lsn::ZERO,
            next: Lsn::ZERO,
            published: Lsn::ZERO,
            keep_from: Lsn::ZERO,
            reported_keep_from: Lsn::ZERO,
            catch_up: None,
            numbers: None,
            reading: false,
            read_from: Lsn::ZERO,
            held: VecDeque::new(),
            held_bytes: 0,
            held_upto: None,
            sent_ahead: SentAhead::default(),
            announced: Lsn::ZERO,
            unacknowledged: VecDeque::new(),
            unacknowledged_bytes: 0,
            told: (Lsn::ZERO, Lsn::ZERO),
            applied: Lsn::ZERO,
            durable: Lsn::ZERO,
            behind_since_ms: None,
        }
    }

    pub fn check(&self) {
        /// Longer queues are not summed up after each event.
        const SUMMED_MAX: usize = 256;
        let &Stream { shard, next, announced, told, applied, durable, keep_from, .. } = self;
        let order = [durable, applied, told.0, announced, next.before()];
        invariant!(order.is_sorted(), "{shard:?}: durable, counted, acknowledged, sent, read: {order:?}");
        invariant!(durable <= told.1, "{shard:?} counts {durable:?} only if the replica has synced it");
        invariant!(
            self.reported_keep_from <= keep_from && keep_from <= next,
            "{shard:?} keeps its log for {next:?}, not only from {keep_from:?}"
        );
        invariant!(self.front().is_none_or(|front| front.lsn() >= next), "{shard:?} passes no unsent record");
        invariant!(
            self.held.len() > SUMMED_MAX
                || self.held_bytes == self.held.iter().map(Unsent::size_bytes).sum::<u64>(),
            "{shard:?} knows the size of the records that it holds"
        );
        let in_window: u64 = self.unacknowledged.iter().map(|(_, bytes)| bytes).sum();
        invariant!(in_window == self.unacknowledged_bytes, "{shard:?} has {in_window} bytes in its window");
        invariant!(in_window == 0 || told.0 < announced, "an acknowledgement frees the window of {shard:?}");
        invariant!(
            self.sent_ahead.first().is_none_or(|lsn| durable < lsn),
            "a participant record of {shard:?} is durable only with its commit record"
        );
        invariant!(
            self.is_flowing() || !self.reading && announced == Lsn::ZERO,
            "{shard:?} sends records only after its copies"
        );
        if let Phase::Copying(copy @ OutgoingCopy { upto: Some(_), .. }) = &self.phase {
            let ahead = copy.sent - copy.acknowledged;
            invariant!(
                copy.requested == (ahead < REPLICA_COPY_AHEAD),
                "a copy of {shard:?} reads on exactly while the replica keeps up: {ahead} chunks ahead"
            );
        }
    }

    pub fn only(&mut self, slots: Arc<FxHashSet<SlotName>>) {
        self.wanted.slots = Some(slots);
    }

    /// For the next read. While the replica catches up, each record is compared with what it has.
    pub fn collector(&self, takes_runs: bool) -> Collector {
        let makes_runs = takes_runs && !self.needs_whole_values && self.catch_up.is_none();
        Collector::new(makes_runs.then(|| self.wanted.clone()), self.published)
    }

    pub fn is_flowing(&self) -> bool {
        matches!(self.phase, Phase::Flowing)
    }

    /// The replica has not been told yet whether it gets copies or records.
    pub fn is_starting(&self) -> bool {
        self.is_undecided() || matches!(self.phase, Phase::Copying(OutgoingCopy { upto: None, .. }))
    }

    pub fn is_undecided(&self) -> bool {
        !matches!(self.phase, Phase::Copying(_) | Phase::Flowing)
    }

    /// Whether records of some slots are left out because these have diverged.
    pub fn has_diverged(&self) -> bool {
        self.catch_up.as_ref().is_some_and(|catch_up| catch_up.has_diverged)
    }

    /// Whether all records up to this one have been sent, or were not needed.
    pub fn is_past(&self, lsn: Lsn) -> bool {
        self.is_flowing() && self.next > lsn
    }

    /// Starts to send records from this LSN on.
    pub fn flow_from(&mut self, next: Lsn) {
        invariant!(!self.is_flowing(), "{:?} begins once", self.shard);
        self.phase = Phase::Flowing;
        (self.flows_from, self.next, self.read_from, self.announced) = (next, next, next, next.before());
        // If the replica lacks nothing, no further record would end the catching up. If the position of a capture is
        // not confirmed yet, the next record of that slot decides.
        self.catch_up.take_if(|catch_up| catch_up.passed(next.before()) == Ok(true));
    }

    /// The LSN to read from, if it is time to read. The read then counts as requested. `waits`: the next record waits
    /// for others, which may wait for one that was not read yet.
    pub fn request_read(&mut self, window_bytes: u64, waits: bool) -> Option<Lsn> {
        let ask = self.may_read(window_bytes, waits);
        self.reading |= ask;
        ask.then_some(self.read_from)
    }

    pub fn may_read(&self, window_bytes: u64, waits: bool) -> bool {
        self.is_flowing()
            && !self.reading
            && (self.held.is_empty() || waits && self.reads_ahead())
            && self.read_from <= self.published
            && !self.fills(window_bytes)
    }

    pub fn fills(&self, window_bytes: u64) -> bool {
        self.unacknowledged_bytes >= window_bytes
    }

    /// Whether an acknowledgement could let it go on.
    pub fn awaits_window(&self, window_bytes: u64) -> bool {
        self.fills(window_bytes) || self.front().is_some() && !self.front_fits(window_bytes)
    }

    fn front_fits(&self, window_bytes: u64) -> bool {
        let sent = self.unacknowledged_bytes;
        self.front().is_some_and(|front| sent == 0 || sent.saturating_add(front.size_bytes()) <= window_bytes)
    }

    pub fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    /// Whether records are read while others wait to be sent.
    pub fn reads_ahead(&self) -> bool {
        self.held_bytes < REPLICA_READ_AHEAD_BYTES
    }

    pub fn hold(&mut self, records: Vec<Unsent>) {
        invariant!(
            self.held.back().into_iter().chain(&records).is_sorted_by(|a, b| a.lsn() < b.lsn()),
            "{:?} reads each record once, in order",
            self.shard
        );
        self.held_bytes += records.iter().map(Unsent::size_bytes).sum::<u64>();
        self.held.extend(records);
    }

    pub fn hold_end(&mut self, upto: Lsn) {
        (self.reading, self.held_upto, self.read_from) = (false, Some(upto), upto.next());
    }

    /// The index, among the records that were read, of the participant record of this commit record.
    pub fn find_participant(&self, coordinator: ShardId, commit_lsn: Lsn) -> Option<usize> {
        self.held.iter().position(|record| is_participant(record, coordinator, commit_lsn))
    }

    /// Whether the participant record of this commit record was read, and may be sent ahead of the records before it.
    /// None of them may concern its slots, and all must have been written after `after`, while the transaction held its
    /// latches on this shard.
    pub fn may_send_participant(&self, coordinator: ShardId, commit_lsn: Lsn, after: Lsn) -> bool {
        let ends_search = |of: &Unsent| of.lsn() <= after || is_participant(of, coordinator, commit_lsn);
        let Some(at) = self.held.iter().position(ends_search) else { return false };
        let Unsent::Record(LogRecord { touches, .. }) = &self.held[at] else { return false };
        let slot = |touch: &Touch| (touch.table, touch.slot);
        let is_there = |of: &Touch| touches.binary_search_by_key(&slot(of), slot).is_ok();
        is_participant(&self.held[at], coordinator, commit_lsn)
            && !self.held.iter().take(at).any(|record| record.touches_any(is_there))
    }

    /// What was read and is to be sent next.
    pub fn front(&self) -> Option<&Unsent> {
        self.held.front()
    }

    /// Whether all records behind this LSN are considered for sending.
    pub fn will_send_behind(&self, lsn: Lsn) -> bool {
        self.is_flowing() && self.flows_from <= lsn.next()
    }

    /// The commit LSN of the first record that was read and is a participant record of this commit record, or of
    /// a later one.
    pub fn next_participant(&self, coordinator: ShardId, commit_lsn: Lsn) -> Option<Lsn> {
        self.held.iter().find_map(|record| match record.txn() {
            Some(&Txn::Part { home, home_lsn, .. }) if home == coordinator && home_lsn >= commit_lsn => {
                Some(home_lsn)
            }
            _ => None,
        })
    }

    /// Whether all records up to this one have been read.
    pub fn has_read_upto(&self, lsn: Lsn) -> bool {
        self.read_from > lsn
    }

    /// Whether the results of a read are still to be processed.
    pub fn has_read(&self) -> bool {
        !self.held.is_empty() || self.held_upto.is_some()
    }

    /// Takes the next record, if there is one and it fits the window. Keeps only the touches that the replica
    /// lacks. `with_participants`: it is a commit record that is sent together with its participant records.
    ///
    /// # Errors
    /// The diverged slots.
    pub fn step(
        &mut self,
        window_bytes: u64,
        with_participants: bool,
    ) -> Result<Option<Record>, Vec<DivergedSlot>> {
        let Some(front) = self.pop(window_bytes) else { return Ok(None) };
        let Unsent::Record(front) = front else { unreachable!("a run is taken by `step_run`") };
        let lsn = front.lsn;
        self.next = lsn.next();
        let record = self.lacking(front, with_participants)?;
        if let Some(catch_up) = &self.catch_up
            && catch_up.passed(lsn)?
        {
            self.catch_up = None;
        }
        Ok(Some(record))
    }

    /// Like `step`, if a run is next. The run then counts as sent.
    pub fn step_run(&mut self, window_bytes: u64) -> Option<Run> {
        let front = self.pop(window_bytes)?;
        let bytes = front.size_bytes();
        let Unsent::Run(run) = front else { unreachable!("a record is taken by `step`") };
        invariant!(self.catch_up.is_none(), "{:?} sends runs only after it has caught up", self.shard);
        self.next = run.last.next();
        self.add_to_window(run.last, bytes);
        Some(run)
    }

    fn pop(&mut self, window_bytes: u64) -> Option<Unsent> {
        let fits = self.front_fits(window_bytes);
        let front = self.held.pop_front_if(|_| fits)?;
        self.held_bytes -= front.size_bytes();
        Some(front)
    }

    /// Takes a participant record out of order, and leaves a placeholder that touches no slot.
    ///
    /// # Errors
    /// The diverged slots.
    pub fn step_ahead(
        &mut self,
        participant: usize,
        coordinator: ShardId,
        commit_lsn: Lsn,
    ) -> Result<Record, Vec<DivergedSlot>> {
        let taken = self.change_participant(participant, |held| {
            let (lsn, time_ms) = (held.lsn, held.time_ms);
            let left = LogRecord { lsn, time_ms, touches: SmallVec::new(), txn: None, body: Bytes::new() };
            std::mem::replace(held, left)
        });
        self.sent_ahead.add(taken.lsn, coordinator, commit_lsn);
        self.lacking(taken, false)
    }

    /// A participant record is about to be sent within its commit record. So that body decides whether the replica can
    /// read it.
    pub(super) fn replace_body(&mut self, participant: usize, body: &Bytes) {
        self.change_participant(participant, |held| held.body = body.clone());
    }

    fn change_participant<T>(&mut self, at: usize, change: impl FnOnce(&mut LogRecord) -> T) -> T {
        self.held_bytes -= self.held[at].size_bytes();
        let Unsent::Record(record) = &mut self.held[at] else { unreachable!("it is a participant record") };
        let result = change(record);
        self.held_bytes += self.held[at].size_bytes();
        result
    }

    /// The record with only those touches that the replica lacks.
    fn lacking(&mut self, record: LogRecord, with_participants: bool) -> Result<Record, Vec<DivergedSlot>> {
        let LogRecord { lsn, time_ms, mut touches, txn, body } = record;
        let copied = match origin(&body) {
            _ if self.needs_whole_values && has_patches(&body) => true,
            Some(Origin::UNPREPARED | Origin::LARGE_VALUE) => self.is_to_earlier,
            origin => origin == Some(Origin::COPY),
        };
        let all = touches.len();
        touches.retain(|touch| self.wanted.has(touch));
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.keep_lacking(lsn, &mut touches, copied);
        } else if copied && !touches.is_empty() {
            return Err(touches.iter().map(|touch| ((touch.table, touch.slot), None)).collect());
        }
        let exact = touches.len() == all && (with_participants || !matches!(txn, Some(Txn::Whole { .. })));
        Ok(Record { stream: self.shard, lsn, parts: SmallVec::new(), time_ms, touches, exact, body })
    }

    /// After a finished read was processed: the LSN up to which the replica now has everything, if it must
    /// be told.
    ///
    /// # Errors
    /// The diverged slots.
    pub fn end_read(&mut self) -> Result<Option<Lsn>, Vec<DivergedSlot>> {
        let Some(upto) = self.held_upto.take_if(|_| self.held.is_empty()) else { return Ok(None) };
        self.next = self.next.max(upto.next());
        if let Some(catch_up) = &self.catch_up
            && catch_up.passed(upto)?
        {
            self.catch_up = None;
        }
        let is_new = upto > self.announced;
        self.announced = self.announced.max(upto);
        Ok(is_new.then_some(upto))
    }

    /// The record at this LSN is sent, alone or inside a record of another stream.
    pub fn note_announced(&mut self, lsn: Lsn) {
        invariant!(lsn > self.announced, "{lsn:?} is sent after {:?}", self.announced);
        self.announced = lsn;
    }

    pub fn note_sent(&mut self, record: &Record) {
        self.add_to_window(record.lsn, window_bytes(record.touches.len(), &record.body));
    }

    fn add_to_window(&mut self, lsn: Lsn, bytes: u64) {
        self.note_announced(lsn);
        self.unacknowledged_bytes += bytes;
        match self.unacknowledged.back_mut() {
            Some((last, step)) if *step < STEP_BYTES => (*last, *step) = (lsn, *step + bytes),
            _ => self.unacknowledged.push_back((lsn, bytes)),
        }
    }

    /// False if the replica acknowledges what it was not sent, or goes back. `count_acknowledged` must follow.
    pub fn acknowledge(&mut self, applied: Lsn, durable: Lsn) -> bool {
        if !self.is_flowing()
            || applied > self.announced
            || durable > applied
            || applied < self.told.0
            || durable < self.told.1
        {
            return false;
        }
        self.told = (applied, durable);
        while let Some((_, bytes)) = self.unacknowledged.pop_front_if(|(last, _)| *last <= applied) {
            self.unacknowledged_bytes -= bytes;
        }
        true
    }

    /// What the replica has acknowledged: applied, durable.
    pub fn told(&self) -> (Lsn, Lsn) {
        self.told
    }

    /// Counts what was acknowledged. `told`: the same of all streams.
    pub fn count_acknowledged(&mut self, told: &[(Lsn, Lsn)], now_ms: u64) {
        let (applied, durable) = self.sent_ahead.count(self.told, told);
        if (applied, durable) != (self.applied, self.durable) {
            invariant!(
                applied >= self.applied && durable >= self.durable,
                "an acknowledgement that has counted is not taken back to {applied:?}, {durable:?}"
            );
            (self.applied, self.durable) = (applied, durable);
            self.keep_from = self.keep_from.max(durable.next());
            self.behind_since_ms = None;
            self.note_behind(now_ms);
        }
    }

    /// Replicas may be sent the log up to this LSN.
    pub fn publish(&mut self, lsn: Lsn, now_ms: u64) {
        self.published = self.published.max(lsn);
        self.note_behind(now_ms);
    }

    fn note_behind(&mut self, now_ms: u64) {
        if self.applied < self.published {
            self.behind_since_ms.get_or_insert(now_ms);
        }
    }

    pub fn lag(&self, now_ms: u64) -> Lag {
        // While it catches up, a slot may still turn out to have diverged. Then the replica did not have the
        // records that were skipped.
        let counts = self.catch_up.is_none();
        let (applied, durable) = if counts { (self.applied, self.durable) } else { (Lsn::ZERO, Lsn::ZERO) };
        Lag {
            applied,
            durable,
            records: self.published.0.saturating_sub(self.applied.0),
            bytes: self.unacknowledged_bytes,
            ms: self.behind_since_ms.map_or(0, |since| now_ms.saturating_sub(since)),
        }
    }
}

fn is_participant(record: &Unsent, coordinator: ShardId, commit_lsn: Lsn) -> bool {
    matches!(record.txn(), Some(Txn::Part { home, home_lsn, .. }) if (*home, *home_lsn) == (coordinator, commit_lsn))
}
