//! Decides which stream may send its next record, and joins the records of a multi-shard transaction.
//!
//! The commit record of a transaction is in the log of its coordinator shard, and every other shard has a
//! participant record in its own log. They are sent as one record as soon as each is the next record of its
//! stream, and until then these streams wait. If streams wait for each other in a cycle, participant records
//! are sent ahead of the records before them. If that is not possible either, because those records concern
//! the same slots, the transactions are sent in pieces, which the replica makes visible together.
//!
//! So are the transactions in which this node has applied records of its own primary. Those records stand between two
//! participant records on each shard, the coordinator shard included.

use super::participants::Comes;
use super::split_transactions::MissingParticipant;
use super::{Action, Primary};
use crate::protocol::diverged::DivergedSlot;
use crate::protocol::handshake::Subscriber;
use crate::protocol::stream::Stream;
use crate::protocol::wire::{Message, Record};
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::REPLICA_READ_BYTES;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_storage::binlog::{Participant, Txn};
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeMap;

/// What the next record of a stream waits for: it must be the next record of other streams.
enum Needs {
    Nothing,
    /// The record is a participant record, and its commit record is on this shard.
    CommitRecord(ShardId),
    /// The record is a commit record, and its participant records are on these shards.
    ParticipantRecords(SmallVec<[ShardId; 4]>),
    /// The record is the commit record for records of this node's primary. It is not known yet whether these
    /// streams have begun behind them.
    Shares(SmallVec<[ShardId; 4]>),
    /// The record is a commit record, and some streams of its participants have not started.
    Start,
}

/// Whether the participant records of a stream's next record, a commit record, can be sent with it out of
/// order.
#[derive(PartialEq, Eq)]
enum Ahead {
    Yes,
    /// Some were not read yet.
    NotYet,
    /// Records in front of them concern the same slots, or are too many.
    No,
}

/// Whether the next record of a stream can be sent.
enum Readiness {
    /// Yes, together with the next records of these streams, which are its participant records.
    Now(SmallVec<[ShardId; 4]>),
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
        self.pump_one(shard, actions);
        let mut moved = self.streams.len() > 1;
        while std::mem::take(&mut moved) {
            for at in 0..self.streams.len() {
                if !self.closed && self.streams[at].has_read() {
                    moved |= self.pump_one(self.streams[at].shard, actions);
                }
            }
        }
        self.end_if_diverged(actions);
    }

    /// Sends the records that a stream has read, as far as possible, and reads on. True if a record was
    /// taken.
    fn pump_one(&mut self, shard: ShardId, actions: &mut Vec<Action>) -> bool {
        let mut moved = false;
        if self.diverged.affects(shard) {
            return moved;
        }
        while self.may_go_on(shard) {
            let participants = match self.readiness(shard) {
                Readiness::Now(participants) => participants,
                // Once pieces are being sent, the window does not apply.
                Readiness::Apart if self.streams.iter().any(|of| of.fills(self.window_bytes())) => break,
                Readiness::Apart if self.settings.takes_together => {
                    self.send_apart(shard, actions);
                    SmallVec::new()
                }
                // A replica of an older version shows half of the transaction for a moment.
                Readiness::Apart => SmallVec::new(),
                Readiness::Later => break,
            };
            let window_bytes = self.window_bytes();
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
            moved = true;
            if is_last {
                self.send_unless_diverged(Message::Together { begin: false }, actions);
            }
        }
        match self.stream(shard).end_read() {
            Ok(Some(lsn)) => self.send_unless_diverged(Message::Upto { stream: shard, lsn }, actions),
            Ok(None) => {}
            Err(slots) => {
                self.diverged.add(shard, slots);
                return moved;
            }
        }
        if self.split_transactions.passed(shard, self.stream_ref(shard).next) {
            self.send_unless_diverged(Message::Together { begin: false }, actions);
            moved = true;
        }
        self.read(shard, actions);
        moved
    }

    /// Once slots have diverged the link is about to end. Until then the replica is sent nothing more, since it
    /// would get transactions without their part in those slots.
    pub(super) fn has_diverged(&self) -> bool {
        matches!(self.settings.peer, Subscriber::Node { .. })
            && (self.diverged.any() || self.streams.iter().any(Stream::has_diverged))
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
        let Some(Txn::Whole { participants }) = &front.txn else { unreachable!("it is a commit record") };
        let missing = |of: &Participant| MissingParticipant {
            shard: of.shard,
            coordinator: shard,
            commit_lsn: front.lsn,
            number: of.number,
            latest: self.latest_lsn((shard, front.lsn), of),
        };
        let missing = participants.iter().map(missing).collect();
        sometimes!(TransactionSentInPieces);
        self.split_transactions.add(missing);
    }

    /// Whether the next record of this stream, which is about to be sent, is all that the replica waits for.
    fn is_last_missing(&mut self, shard: ShardId) -> bool {
        let front = self.streams[usize::from(shard.0)].front();
        match front.and_then(|front| front.txn.as_ref()) {
            Some(Txn::Part { home, home_lsn, number }) => {
                self.split_transactions.sent_participant(shard, *home, (*home_lsn, *number))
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
            || self.split_transactions.shards().any(|of| of == shard || self.all_before(of).contains(&shard))
    }

    /// The replica does not acknowledge records that it holds back, so the window must not apply while it
    /// waits for pieces, or may never get them.
    fn window_bytes(&self) -> u64 {
        let applies = self.split_transactions.is_empty() && !self.has_diverged();
        if applies { self.settings.window_bytes } else { u64::MAX }
    }

    fn send(&mut self, mut record: Record, participants: SmallVec<[ShardId; 4]>, actions: &mut Vec<Action>) {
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
        let waits = self.stream_ref(shard).front().is_some() && self.waits(shard);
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
        matches!(self.readiness(shard), Readiness::Later)
    }

    fn readiness(&self, shard: ShardId) -> Readiness {
        match self.needs(shard) {
            Needs::Nothing => Readiness::Now(SmallVec::new()),
            Needs::CommitRecord(_) | Needs::Start => Readiness::Later,
            Needs::Shares(unknown) if unknown.is_empty() || self.wait_cycle(shard).is_some() => {
                Readiness::Apart
            }
            Needs::Shares(_) => Readiness::Later,
            Needs::ParticipantRecords(of)
                if of.iter().all(|participant| self.is_participant_of(*participant, shard)) =>
            {
                Readiness::Now(of)
            }
            Needs::ParticipantRecords(of) => match self.wait_cycle(shard) {
                None => Readiness::Later,
                Some(_) if self.ahead(shard) == Ahead::Yes => Readiness::Now(of),
                // No commit record in the cycle can be sent with its participant records, now or later.
                Some(cycle) if cycle.iter().all(|of| self.ahead(*of) == Ahead::No) => Readiness::Apart,
                Some(_) => Readiness::Later,
            },
        }
    }

    /// Only for streams that wait for each other in a cycle.
    fn ahead(&self, shard: ShardId) -> Ahead {
        let front = self.stream_ref(shard).front();
        let Some((Txn::Whole { participants }, lsn)) =
            front.and_then(|front| Some((front.txn.as_ref()?, front.lsn)))
        else {
            // A participant record cannot be sent before its commit record.
            return Ahead::No;
        };
        let mut ahead = Ahead::Yes;
        for participant in participants {
            let stream = self.stream_ref(participant.shard);
            match stream.find_participant(shard, lsn) {
                Some(at) if stream.may_overtake(at, participant.after) => {}
                // The records before it will be sent eventually, unless they wait for this commit record.
                Some(_)
                    if !self.wait_cycle(participant.shard).is_some_and(|cycle| cycle.contains(&shard)) =>
                {
                    ahead = Ahead::NotYet;
                }
                None if stream.reads_ahead() => ahead = Ahead::NotYet,
                _ => return Ahead::No,
            }
        }
        ahead
    }

    fn needs(&self, shard: ShardId) -> Needs {
        let front = self.stream_ref(shard).front();
        match front.and_then(|front| front.txn.as_ref()) {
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
                let commit = (shard, front.expect("it has a transaction").lsn);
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
        let txn = self.stream_ref(shard).front().and_then(|front| front.txn.as_ref());
        let Some(Txn::Part { home, home_lsn, .. }) = txn else { return false };
        *home == coordinator
            && self.stream_ref(coordinator).front().is_some_and(|front| front.lsn == *home_lsn)
    }

    /// Transactions on different keys may be in the logs of three shards in such an order that each stream
    /// waits for the next one. Returns the streams that this one waits for, if it is among them.
    fn wait_cycle(&self, shard: ShardId) -> Option<Vec<ShardId>> {
        let before = self.all_before(shard);
        before.contains(&shard).then_some(before)
    }

    /// The streams that this one waits for, and those that they wait for.
    fn all_before(&self, shard: ShardId) -> Vec<ShardId> {
        let (mut seen, mut left) = (Vec::new(), vec![shard]);
        while let Some(at) = left.pop() {
            for next in self.waits_for(at) {
                if !seen.contains(&next) {
                    seen.push(next);
                    left.push(next);
                }
            }
        }
        seen
    }

    /// The streams whose next records are known and must be sent before this stream's.
    fn waits_for(&self, shard: ShardId) -> SmallVec<[ShardId; 4]> {
        let mut streams = match self.needs(shard) {
            Needs::Nothing | Needs::Start => SmallVec::new(),
            Needs::CommitRecord(coordinator) => smallvec![coordinator],
            Needs::ParticipantRecords(of) | Needs::Shares(of) => of,
        };
        streams.retain(|of| self.stream_ref(*of).front().is_some() && !self.is_participant_of(*of, shard));
        streams
    }
}
