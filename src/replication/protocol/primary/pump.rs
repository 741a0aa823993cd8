//! Decides which stream may send its next record, and joins the records of a multi-shard transaction.
//!
//! The commit record of a transaction is in the log of its coordinator shard, and every other shard has a
//! participant record in its own log. They are sent as one record as soon as each is the next record of its
//! stream, or may be sent ahead of the records before it. Until then these streams wait. If they wait for each other in
//! a cycle, because those records concern the same slots, the transactions are sent in pieces, which the replica makes
//! visible together.
//!
//! So are the transactions in which this node has applied records of its own primary. Those records stand between two
//! participant records on each shard, the coordinator shard included.

use super::participants::Comes;
use super::split_transactions::MissingParticipant;
use super::{Action, Primary};
use crate::protocol::diverged::DivergedSlot;
use crate::protocol::handshake::Subscriber;
use crate::protocol::read::Unsent;
use crate::protocol::stream::Stream;
use crate::protocol::wire::{Message, Record};
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::REPLICA_READ_BYTES;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_storage::binlog::{Lsn, Participant, Txn};
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeMap;

type Shards = SmallVec<[ShardId; 16]>;

/// What the next record of a stream waits for: it must be the next record of other streams.
enum Needs {
    Nothing,
    /// The record is a participant record, and its commit record is on this shard.
    CommitRecord(ShardId),
    /// The record is a commit record, and its participant records are on these shards.
    ParticipantRecords(Shards),
    /// The record is the commit record for records of this node's primary. It is not known yet whether these
    /// streams have begun behind them.
    Shares(Shards),
    /// The record is a commit record, and some streams of its participants have not started.
    Start,
}

/// Finding a cycle takes a look at all streams, so it is left until nothing else can be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cycles {
    Ignore,
    Break,
}

/// Whether the next record of a stream can be sent.
enum Readiness {
    /// Yes, together with the next records of these streams, which are its participant records.
    Now(Shards),
    /// Yes, but without its participant records.
    Apart,
    /// No: another stream must first read or send a record.
    Later,
}

/// The length of a record's message, at most.
fn message_bytes(record: &Record) -> usize {
    const HEAD_MAX_BYTES: usize = 64;
    /// The size of one touch, or of the reference to one participant record.
    const ITEM_MAX_BYTES: usize = 32;
    HEAD_MAX_BYTES + ITEM_MAX_BYTES * (record.touches.len() + record.parts.len()) + record.body.len()
}

impl Primary {
    /// Sends what a stream can send, and then what other streams can send because of it.
    pub(super) fn pump(&mut self, shard: ShardId, actions: &mut Vec<Action>) {
        self.pump_one(shard, Cycles::Ignore, actions);
        self.pump_all(actions);
    }

    pub(super) fn pump_all(&mut self, actions: &mut Vec<Action>) {
        let has_caught_up = |stream: &Stream| stream.is_flowing() && stream.catch_up.is_none();
        self.has_caught_up = self.has_caught_up || self.streams.iter().all(has_caught_up);
        let (all, mut moved) = ((0..self.streams.len() as u16).map(ShardId), true);
        while moved && !self.closed {
            moved = false;
            for shard in all.clone() {
                moved |= self.stream_ref(shard).has_read() && self.pump_one(shard, Cycles::Ignore, actions);
            }
            moved = moved
                || all.clone().any(|shard| {
                    matches!(self.next_txn(shard), Some(Txn::Whole { .. }))
                        && self.pump_one(shard, Cycles::Break, actions)
                });
        }
        self.end_if_diverged(actions);
    }

    /// Sends the records that a stream has read, as far as possible, and reads on. True if it has advanced.
    fn pump_one(&mut self, shard: ShardId, mut cycles: Cycles, actions: &mut Vec<Action>) -> bool {
        if self.diverged.affects(shard) {
            return false;
        }
        let (next, mut moved) = (self.stream_ref(shard).next, false);
        while let Some(front) = self.stream_ref(shard).front() {
            let is_run = matches!(front, Unsent::Run(_));
            let readiness = self.readiness(shard, std::mem::replace(&mut cycles, Cycles::Ignore));
            let participants = match readiness {
                Readiness::Later => break,
                _ if !self.may_go_on(shard) => break,
                Readiness::Now(participants) => participants,
                // Once pieces are being sent, the window does not apply.
                Readiness::Apart if self.streams.iter().any(|of| of.fills(self.window_bytes())) => break,
                Readiness::Apart if self.settings.takes_together => {
                    self.send_apart(shard, actions);
                    SmallVec::new()
                }
                // A replica of an older version shows half of the transaction for a moment.
                Readiness::Apart => SmallVec::new(),
            };
            let window_bytes = self.window_bytes();
            if is_run {
                let Some(run) = self.stream(shard).step_run(window_bytes) else { break };
                self.send_unless_diverged(Message::Run(run), actions);
                continue;
            }
            let is_last = self.is_last_missing(shard);
            match self.stream(shard).step(window_bytes, !participants.is_empty()) {
                Ok(Some(record)) => self.send(record, participants, actions),
                Ok(None) => break,
                Err(slots) => {
                    self.diverged.add(shard, slots);
                    return true;
                }
            }
            if self.diverged.affects(shard) {
                // The record was too long.
                return true;
            }
            if is_last {
                self.send_unless_diverged(Message::Together { begin: false }, actions);
            }
        }
        match self.stream(shard).end_read() {
            Ok(Some(lsn)) => self.send_unless_diverged(Message::Upto { stream: shard, lsn }, actions),
            Ok(None) => {}
            Err(slots) => {
                self.diverged.add(shard, slots);
                return true;
            }
        }
        if self.split_transactions.passed(shard, self.stream_ref(shard).next) {
            self.send_unless_diverged(Message::Together { begin: false }, actions);
            moved = true;
        }
        self.read(shard, actions);
        moved || self.stream_ref(shard).next != next
    }

    /// Once slots have diverged the link is about to end. Until then the replica is sent nothing more, since it
    /// would get transactions without their part in those slots.
    pub(super) fn has_diverged(&self) -> bool {
        matches!(self.settings.peer, Subscriber::Node { .. })
            && (self.diverged.any() || !self.has_caught_up && self.streams.iter().any(Stream::has_diverged))
    }

    fn send_unless_diverged(&self, message: Message, actions: &mut Vec<Action>) {
        actions.extend((!self.has_diverged()).then_some(Action::Send(message)));
    }

    /// The next record of this stream, a commit record, is about to be sent without its participant records.
    fn send_apart(&mut self, shard: ShardId, actions: &mut Vec<Action>) {
        if self.split_transactions.is_empty() {
            self.send_unless_diverged(Message::Together { begin: true }, actions);
        }
        let front = self.stream_ref(shard).front().expect("it is ready to be sent");
        let Some(Txn::Whole { participants }) = front.txn() else { unreachable!("it is a commit record") };
        let missing = |of: &Participant| MissingParticipant {
            shard: of.shard,
            coordinator: shard,
            commit_lsn: front.lsn(),
            number: of.number,
            latest: self.latest_lsn((shard, front.lsn()), of),
        };
        let missing = participants.iter().map(missing).collect();
        sometimes!(TransactionSentInPieces);
        self.split_transactions.add(missing);
    }

    /// Whether the next record of this stream, which is about to be sent, is all that the replica waits for.
    fn is_last_missing(&mut self, shard: ShardId) -> bool {
        match self.next_txn(shard) {
            Some(&Txn::Part { home, home_lsn, number }) => {
                self.split_transactions.sent_participant(shard, home, (home_lsn, number))
            }
            _ => false,
        }
    }

    /// While transactions are sent in pieces, a stream continues only if it has a missing piece, or a record
    /// that must be sent before one. That keeps what the replica holds back to a minimum.
    fn may_go_on(&self, shard: ShardId) -> bool {
        self.split_transactions.is_empty()
            // The link is about to end, and the other streams must find out what else has diverged.
            || self.diverged.any()
            || self.split_transactions.shards().any(|of| of == shard)
            || self.with_all_before(self.split_transactions.shards()).contains(&shard)
    }

    /// The replica does not acknowledge records that it holds back, so the window must not apply while it
    /// waits for pieces, or may never get them.
    fn window_bytes(&self) -> u64 {
        let applies = self.split_transactions.is_empty() && !self.has_diverged();
        if applies { self.settings.window_bytes } else { u64::MAX }
    }

    fn send(&mut self, mut record: Record, participants: Shards, actions: &mut Vec<Action>) {
        for shard in participants {
            let (coordinator, commit_lsn, stream) = (record.stream, record.lsn, self.stream(shard));
            invariant!(coordinator < shard, "{coordinator:?} is the lowest shard of its transaction");
            let at = stream.find_participant(coordinator, commit_lsn).expect("`readiness` has found it");
            stream.replace_body(at, &record.body);
            let participant = match at {
                0 => {
                    stream.step(u64::MAX, false).map(|participant| participant.expect("no window limits it"))
                }
                _ => stream.step_ahead(at, coordinator, commit_lsn),
            };
            match participant {
                Ok(participant) => {
                    if at == 0 {
                        record.parts.push((shard, participant.lsn));
                    }
                    record.touches.extend(participant.touches);
                    record.exact &= participant.exact;
                }
                Err(slots) => {
                    record.exact = false;
                    self.diverged.add(shard, slots);
                }
            }
        }
        if record.touches.is_empty() {
            return;
        }
        record.touches.sort_unstable_by_key(|touch| (touch.table, touch.slot));
        if message_bytes(&record) > self.settings.message_max_bytes {
            return self.copy_instead(&record);
        }
        if self.has_diverged() {
            return;
        }
        record.parts.iter().for_each(|(shard, lsn)| self.streams[usize::from(shard.0)].note_announced(*lsn));
        self.stream(record.stream).note_sent(&record);
        actions.push(Action::Send(Message::Record(record)));
    }

    /// The record is too long to be sent: its slots are treated as diverged, and so copied with what it has done.
    fn copy_instead(&mut self, record: &Record) {
        let mut by_shard: BTreeMap<ShardId, Vec<DivergedSlot>> = BTreeMap::new();
        for touch in &record.touches {
            let shard = self.settings.own.placement.shard_of(touch.slot);
            by_shard.entry(shard).or_default().push(((touch.table, touch.slot), None));
        }
        // Other diverged slots of such a shard are found when the replica reconnects.
        by_shard.retain(|shard, _| !self.diverged.affects(*shard));
        by_shard.into_iter().for_each(|(shard, slots)| self.diverged.add(shard, slots));
    }

    pub(super) fn read(&mut self, shard: ShardId, actions: &mut Vec<Action>) {
        let window_bytes = self.window_bytes();
        if self.diverged.affects(shard) {
            return;
        }
        let stream = self.stream_ref(shard);
        let waits = stream.front().is_some()
            && stream.may_read(window_bytes, true)
            && matches!(self.readiness(shard, Cycles::Ignore), Readiness::Later);
        if let Some(from) = self.stream(shard).request_read(window_bytes, waits) {
            actions.push(Action::Read {
                shard,
                from,
                bytes: Knob::ReplicaReadBytes.lower(REPLICA_READ_BYTES),
            });
        }
    }

    /// Whether the next record of this stream waits for another stream.
    pub(super) fn waits(&self, shard: ShardId) -> bool {
        matches!(self.readiness(shard, Cycles::Break), Readiness::Later)
    }

    fn readiness(&self, shard: ShardId, cycles: Cycles) -> Readiness {
        let cycle = || if cycles == Cycles::Break { self.wait_cycle(shard) } else { None };
        match self.needs(shard) {
            Needs::Nothing => Readiness::Now(SmallVec::new()),
            Needs::CommitRecord(_) | Needs::Start => Readiness::Later,
            Needs::Shares(unknown) if unknown.is_empty() || cycle().is_some() => Readiness::Apart,
            Needs::ParticipantRecords(of) if self.may_send_participants(shard) => Readiness::Now(of),
            Needs::ParticipantRecords(_)
                if cycle().is_some_and(|cycle| cycle.iter().all(|of| self.is_stuck(*of))) =>
            {
                Readiness::Apart
            }
            Needs::Shares(_) | Needs::ParticipantRecords(_) => Readiness::Later,
        }
    }

    /// The LSN and the participants of the stream's next record, if that is a commit record.
    fn next_commit(&self, shard: ShardId) -> Option<(Lsn, &[Participant])> {
        let front = self.stream_ref(shard).front()?;
        let Txn::Whole { participants } = front.txn()? else { return None };
        Some((front.lsn(), participants))
    }

    fn may_send_participants(&self, shard: ShardId) -> bool {
        self.next_commit(shard).is_some_and(|(lsn, participants)| {
            participants.iter().all(|of| self.stream_ref(of.shard).may_send_participant(shard, lsn, of.after))
        })
    }

    /// For streams that wait for each other in a cycle: whether the next record of this one cannot be sent with its
    /// participant records, now or later. Records in front of these concern the same slots, or are too many.
    fn is_stuck(&self, shard: ShardId) -> bool {
        // A participant record cannot be sent before its commit record.
        let Some((lsn, participants)) = self.next_commit(shard) else { return true };
        participants.iter().any(|participant| {
            let stream = self.stream_ref(participant.shard);
            match stream.find_participant(shard, lsn) {
                Some(_) if stream.may_send_participant(shard, lsn, participant.after) => false,
                // The records before it will be sent eventually, unless they wait for this commit record.
                Some(_) => self.wait_cycle(participant.shard).is_some_and(|cycle| cycle.contains(&shard)),
                None => !stream.reads_ahead(),
            }
        })
    }

    fn next_txn(&self, shard: ShardId) -> Option<&Txn> {
        self.stream_ref(shard).front()?.txn()
    }

    fn needs(&self, shard: ShardId) -> Needs {
        let front = self.stream_ref(shard).front();
        match self.next_txn(shard) {
            // The coordinator of a transaction is its lowest shard. If the coordinator has diverged slots, it
            // may not have sent the commit record.
            Some(Txn::Part { home, home_lsn, .. })
                if *home < shard
                    && (!self.stream_ref(*home).is_past(*home_lsn) || self.diverged.affects(*home)) =>
            {
                Needs::CommitRecord(*home)
            }
            // A capture prints the records as they are in the logs.
            Some(Txn::Whole { participants }) if matches!(self.settings.peer, Subscriber::Node { .. }) => {
                let commit = (shard, front.expect("it has a transaction").lsn());
                let comes = |of: &Participant| self.comes(commit, of);
                if participants.iter().any(|of| self.stream_ref(of.shard).is_starting()) {
                    Needs::Start
                } else if participants.iter().any(|of| comes(of) == Comes::No) {
                    Needs::Nothing
                } else if participants.iter().any(|of| of.shard == shard) {
                    let unknown =
                        participants.iter().filter(|of| of.shard != shard && comes(of) == Comes::Unknown);
                    Needs::Shares(unknown.map(|of| of.shard).collect())
                } else {
                    Needs::ParticipantRecords(participants.iter().map(|of| of.shard).collect())
                }
            }
            _ => Needs::Nothing,
        }
    }

    fn stream_ref(&self, shard: ShardId) -> &Stream {
        &self.streams[usize::from(shard.0)]
    }

    /// Whether the next record of `shard` is a participant record of the next record of `coordinator`.
    fn is_participant_of(&self, shard: ShardId, coordinator: ShardId) -> bool {
        let Some(Txn::Part { home, home_lsn, .. }) = self.next_txn(shard) else { return false };
        *home == coordinator
            && self.stream_ref(coordinator).front().is_some_and(|front| front.lsn() == *home_lsn)
    }

    /// Transactions on different keys may be in the logs of three shards in such an order that each stream
    /// waits for the next one. Returns the streams that this one waits for, if it is among them.
    fn wait_cycle(&self, shard: ShardId) -> Option<Shards> {
        let before = self.with_all_before(self.waits_for(shard));
        before.contains(&shard).then_some(before)
    }

    /// These streams, those that they wait for, and so on.
    fn with_all_before(&self, shards: impl IntoIterator<Item = ShardId>) -> Shards {
        let mut is_seen: SmallVec<[bool; 128]> = smallvec![false; self.streams.len()];
        let mut is_new = |shard: &ShardId| !std::mem::replace(&mut is_seen[usize::from(shard.0)], true);
        let (mut all, mut at) = (shards.into_iter().filter(&mut is_new).collect::<Shards>(), 0);
        while let Some(&shard) = all.get(at) {
            all.extend(self.waits_for(shard).into_iter().filter(&mut is_new));
            at += 1;
        }
        all
    }

    /// The streams whose next records are known and must be sent before this stream's.
    fn waits_for(&self, shard: ShardId) -> Shards {
        let mut streams = match self.needs(shard) {
            Needs::Nothing | Needs::Start => SmallVec::new(),
            Needs::CommitRecord(coordinator) => smallvec![coordinator],
            Needs::ParticipantRecords(of) | Needs::Shares(of) => of,
        };
        streams.retain(|of| self.stream_ref(*of).front().is_some() && !self.is_participant_of(*of, shard));
        streams
    }
}
