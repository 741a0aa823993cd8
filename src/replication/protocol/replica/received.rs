//! How a replica handles the messages of its primary, and when it acknowledges them.
//!
//! This file does not know when connections are made or why they end.

use super::{Action, Phase, Replica, offset_of};
use crate::protocol::incoming::{CompleteSlots, IncomingStream, Rewound};
use crate::protocol::openings::{Opening, is_opening};
use crate::protocol::position::{Position, SlotName};
use crate::protocol::split::{self, SplitError};
use crate::protocol::wire::{Message, Record};
use dial::refusal::Refusal;
use haypile_base::invariant;
use haypile_base::limits::{
    REPLICA_MARKS_MAX, REPLICA_MESSAGE_MAX_BYTES, REPLICA_PAUSE_MAX_MS, REPLICA_PAUSE_MIN_MS,
};
use haypile_base::node_id::NodeId;
use haypile_base::slot::ShardId;
use haypile_base::slot::set;
use haypile_engine::scheduler::messages::replication::run::{Run, RunSlot};
use haypile_engine::scheduler::messages::{ShardBatch, SlotPosition};
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::skips_indexes;
use haypile_storage::store::effects::{BodyReader, Operation};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The most memory for records that belong together: the largest record, and as much again. A healthy primary can exceed
/// any bound, since a group includes all that its logs have between the pieces of a transaction.
const TOGETHER_MAX_BYTES: usize = 2 * REPLICA_MESSAGE_MAX_BYTES;

impl Replica {
    pub(super) fn received(&mut self, message: Message, actions: &mut Vec<Action>) -> Result<(), String> {
        match message {
            Message::Welcome { streams, node, missing, .. } if self.phase == Phase::Handshake => {
                self.missing = missing;
                return self.welcomed(streams, node);
            }
            Message::Refused { why } => {
                if Refusal::of(&why) != Refusal::Loading {
                    // Other refusals seldom clear up quickly.
                    self.pause_ms = REPLICA_PAUSE_MAX_MS;
                }
                return Err(format!("the primary refuses: {why}"));
            }
            Message::Forget { slots } => {
                self.check_slots(slots.iter().map(|(slot, _)| *slot))?;
                for (slot, history) in slots {
                    if self.lost.insert(slot) {
                        self.to_save.insert(slot, history);
                        // The next attempt gets further than this one.
                        self.pause_ms = REPLICA_PAUSE_MIN_MS;
                    }
                }
                return Err(
                    "slots must be copied: the primary's records of them cannot be applied here".into()
                );
            }
            Message::Record(record) => return self.record(record, actions),
            Message::Run(run) => return self.run(run, actions),
            Message::CopyBegin { stream, slots } => {
                self.check_slots(slots.iter().map(|at| (at.table, at.slot)))?;
                self.stream(stream)?.begin_copy(slots)?;
            }
            Message::CopyKeys { stream, table, slot, keys } => {
                if !self.rewinds.contains_key(&(table, slot)) {
                    return Err("the primary sends only some keys of a slot that must be copied whole".into());
                }
                self.stream(stream)?.take_keys((table, slot), keys)?;
            }
            Message::CopyRows { stream, table, slot, rows } => {
                let entries = rows.unpack().map_err(|error| error.to_string())?;
                if let Some(entries) = self.stream(stream)?.take_rows((table, slot), entries)? {
                    let shard = self.settings.own.placement.shard_of(slot);
                    self.copying[usize::from(shard.0)].push_back(stream);
                    actions.push(Action::Copy { shard, table, slot, entries });
                }
            }
            Message::CopyMark { stream, upto } => {
                let ready = self.stream(stream)?.mark_copy(upto as usize)?;
                self.adopt(stream, ready, actions);
            }
            Message::CopyEnd { stream } => {
                let ready = self.stream(stream)?.end_copy()?;
                self.adopt(stream, ready, actions);
            }
            Message::StreamFrom { stream, next } => {
                self.stream(stream)?.begin(next)?;
                self.pause_ms = REPLICA_PAUSE_MIN_MS;
            }
            Message::Mark { published } if self.marks.len() < REPLICA_MARKS_MAX => {
                self.marks.push_back(published);
            }
            Message::Together { begin } => self.receive_together(begin, actions)?,
            Message::Upto { stream, lsn } => self.stream(stream)?.pass(lsn)?,
            Message::Beat { published, .. } if self.phase == Phase::Running => {
                if self.streams.iter().all(|stream| stream.next.is_some()) {
                    self.whole_at.get_or_insert_with(|| published.clone());
                }
                self.note_published(published);
            }
            Message::EarlyBeat { published } => self.note_published(published),
            _ => return Err("unexpected message from the primary".into()),
        }
        Ok(())
    }

    fn note_published(&mut self, published: Vec<Lsn>) {
        for (stream, published) in self.streams.iter_mut().zip(&published) {
            stream.published = *published;
        }
        self.first_published.get_or_insert(published);
    }

    fn welcomed(&mut self, streams: u16, node: NodeId) -> Result<(), String> {
        if let Some((_, why)) = self.rejected_primary.as_ref().filter(|(stranger, _)| *stranger == node) {
            self.pause_ms = REPLICA_PAUSE_MAX_MS;
            return Err(why.clone());
        }
        (self.phase, self.primary) = (Phase::Running, Some(node));
        let shards = usize::from(self.settings.own.placement.shard_count());
        self.streams = (0..streams).map(|_| IncomingStream::new(shards)).collect();
        Ok(())
    }

    fn stream(&mut self, stream: ShardId) -> Result<&mut IncomingStream, String> {
        let known = self.streams.get_mut(usize::from(stream.0));
        known.ok_or_else(|| format!("the primary has no stream {}", stream.0))
    }

    fn check_slots(&self, mut slots: impl Iterator<Item = SlotName>) -> Result<(), String> {
        let count = self.settings.own.placement.slots();
        let wanted = |(table, slot): SlotName| {
            slot.0 < count && self.settings.slots.as_ref().is_none_or(|slots| set::holds(slots, table, slot))
        };
        if slots.all(wanted) { Ok(()) } else { Err("the primary sends slots that were not requested".into()) }
    }

    /// Passes a run on as it is, if one shard can apply it at once. Otherwise each record is handled by itself.
    fn run(&mut self, run: Run, actions: &mut Vec<Action>) -> Result<(), String> {
        self.check_slots(run.slots.iter().map(|slot| (slot.first.table, slot.first.slot)))?;
        let Some(shard) = self.shard_for_whole(&run) else {
            let batches = run.batches().map_err(|error| format!("stream {}: {error}", run.stream.0))?;
            return batches.into_iter().try_for_each(|ShardBatch { stream, lsn, touches, body, .. }| {
                let (lsn, parts) = (Lsn(lsn), SmallVec::new());
                self.record(Record { stream, lsn, parts, time_ms: 0, touches, exact: true, body }, actions)
            });
        };
        let stream = self.stream(run.stream)?;
        for lsn in std::iter::once(run.first).chain((run.last != run.first).then_some(run.last)) {
            stream.pass(lsn)?;
            stream.send(shard, lsn);
        }
        for Touch { table, slot, index, term } in run.slots.iter().map(RunSlot::last) {
            self.positions.set((table, slot), Position { index, term });
        }
        actions.push(Action::ApplyRun { shard, run });
        Ok(())
    }

    fn shard_for_whole(&self, run: &Run) -> Option<ShardId> {
        let placement = &self.settings.own.placement;
        let shard = placement.shard_of(run.slots.first()?.first.slot);
        let is_next = |&RunSlot { first: Touch { table, slot, index, .. }, .. }: &RunSlot| {
            placement.shard_of(slot) == shard && self.positions.get((table, slot)).index + 1 == index
        };
        (self.together.is_none() && !run.has_large() && run.slots.iter().all(is_next)).then_some(shard)
    }

    fn record(&mut self, mut record: Record, actions: &mut Vec<Action>) -> Result<(), String> {
        self.check_slots(record.touches.iter().map(|touch| (touch.table, touch.slot)))?;
        let (stream, lsn, parts) = (record.stream, record.lsn, record.parts.len());
        self.stream(stream)?.pass(lsn)?;
        for (participant, at) in std::mem::take(&mut record.parts) {
            if participant <= stream {
                return Err("the primary sends a participant record with the wrong record".into());
            }
            self.stream(participant)?.pass_with(at, stream, lsn)?;
        }
        self.remove_known_touches(&mut record)?;
        let touches = record.touches.clone();
        if is_opening(&record.body) {
            self.openings.extend(touches.iter().filter_map(|&Touch { table, slot, index, term }| {
                let opening = Opening::between(self.positions.get((table, slot)), Position { index, term })?;
                Some(((table, slot), opening))
            }));
        }
        let split = split::split(record, &self.settings.own.placement).map_err(|unfit| match unfit {
            SplitError::Body(error) => format!("record {} of stream {}: {error}", lsn.0, stream.0),
            SplitError::Copy(slots) => {
                self.lost.extend(slots);
                "slots must be copied: they were swapped with slots at other positions, or the primary has copied them itself".into()
            }
        })?;
        // A body that goes to one shard may not have been read yet, and its keys are read in order to latch them.
        if let [(_, batch)] = &split.portions[..]
            && (self.together.is_some() || batch.needs_latches())
        {
            check_body(batch, self.settings.own.placement.slots())
                .map_err(|why| format!("record {} of stream {}: {why}", lsn.0, stream.0))?;
        }
        for Touch { table, slot, index, term } in touches {
            self.positions.set((table, slot), Position { index, term });
        }
        for (a, b) in split.swaps {
            let index = self.positions.get(a).index.max(self.positions.get(b).index);
            for slot in [a, b] {
                let term = self.positions.get(slot).term;
                self.positions.set(slot, Position { index, term });
            }
        }
        for (shard, batch) in split.portions {
            self.stream(stream)?.send(shard, lsn);
            match &mut self.together {
                Some(together) => {
                    self.together_bytes += held_bytes(&batch);
                    together.push((shard, batch));
                }
                None => actions.push(Action::Apply { shard, portion: batch }),
            }
        }
        self.bound_together(parts)
    }

    /// Gives up a group that has become too large. Its slots are copied instead, as for a record that is too long, so the
    /// next connection gets further. `parts`: how many participant records the last record has included.
    fn bound_together(&mut self, parts: usize) -> Result<(), String> {
        let Some(together) = &self.together else { return Ok(()) };
        // Their streams remember them until the group is applied.
        self.together_bytes += parts * size_of::<(Lsn, ShardId, Lsn)>();
        if self.together_bytes <= TOGETHER_MAX_BYTES {
            return Ok(());
        }
        let touches = together.iter().flat_map(|(_, batch)| batch.touches.iter());
        self.lost.extend(touches.map(|touch| (touch.table, touch.slot)));
        self.together = None;
        Err("slots must be copied: their records belong together, and are too large to be held back".into())
    }

    /// Begins or ends a group of multi-shard transactions that the primary sends in pieces. The replica
    /// applies them only when the group is complete, so nothing of them is visible if the link ends earlier.
    fn receive_together(&mut self, begin: bool, actions: &mut Vec<Action>) -> Result<(), String> {
        match self.together.take() {
            None if begin => (self.together, self.together_bytes) = (Some(Vec::new()), 0),
            Some(together) if !begin => {
                for (shard, batch) in together {
                    actions.push(Action::Apply { shard, portion: ShardBatch { shared: true, ..batch } });
                }
            }
            _ => return Err("records that belong together begin or end at an unexpected moment".into()),
        }
        Ok(())
    }

    /// Removes the touches that this node already has. The others must be the next records of their slots.
    fn remove_known_touches(&mut self, record: &mut Record) -> Result<(), String> {
        let all = record.touches.len();
        let (positions, lost) = (&self.positions, &mut self.lost);
        let (mut gap, may_skip) = (None, skips_indexes(&record.body));
        record.touches.retain(|touch| {
            let slot = (touch.table, touch.slot);
            let has = positions.get(slot);
            let here = touch.index <= has.index;
            let other = touch.index == has.index && touch.term != has.term;
            if other || touch.index > has.index + 1 && !(may_skip && touch.term == has.term) {
                lost.insert(slot);
                gap = Some((*touch, has));
            }
            !here
        });
        record.exact &= record.touches.len() == all;
        let Some((touch, has)) = gap else { return Ok(()) };
        Err(format!(
            "slot {} of table {} is at {}.{} here, but the primary sends {}.{} next",
            touch.slot.0, touch.table.0, has.term, has.index, touch.term, touch.index
        ))
    }

    fn adopt(&mut self, stream: ShardId, ready: CompleteSlots, actions: &mut Vec<Action>) {
        let mut rewind: BTreeMap<ShardId, Vec<Rewound>> = BTreeMap::new();
        for rewound in ready.rewind {
            self.note_rejoined(rewound.at);
            rewind.entry(self.settings.own.placement.shard_of(rewound.at.slot)).or_default().push(rewound);
        }
        for (shard, slots) in rewind {
            self.streams[usize::from(stream.0)].adopting += 1;
            self.rewinding[usize::from(shard.0)].push_back(stream);
            actions.push(Action::Rewind { shard, slots });
        }
        let mut by_shard: BTreeMap<ShardId, Vec<SlotPosition>> = BTreeMap::new();
        for at in ready.adopt {
            self.note_rejoined(at);
            by_shard.entry(self.settings.own.placement.shard_of(at.slot)).or_default().push(at);
        }
        for (shard, slots) in by_shard {
            self.streams[usize::from(stream.0)].adopting += 1;
            self.adopting[usize::from(shard.0)].push_back(stream);
            actions.push(Action::Adopt { shard, slots });
        }
    }

    /// A local shard has made slots of this stream visible.
    pub(super) fn adopted(&mut self, shard: ShardId, own: Lsn, stream: Option<ShardId>) {
        self.durability.note(shard, own);
        if let Some(stream) = stream {
            self.streams[usize::from(stream.0)].adopting -= 1;
        }
    }

    /// The slot is in the primary's history again, at this position.
    fn note_rejoined(&mut self, at: SlotPosition) {
        let slot = (at.table, at.slot);
        self.positions.set(slot, Position { index: at.index, term: at.term });
        self.lost.remove(&slot);
        self.rewinds.remove(&slot);
    }

    /// Acknowledges what has changed since the last acknowledgement.
    pub(super) fn acknowledge(&mut self, actions: &mut Vec<Action>) {
        let mut all: Vec<Lsn> = Vec::with_capacity(self.streams.len());
        for stream in &mut self.streams {
            all.push(stream.is_applied(&all));
        }
        self.durability.begin_round(&all);
        let marks = self.reached;
        let has_all = |mark: &Vec<Lsn>| mark.iter().zip(&all).all(|(of, applied)| of <= applied);
        while !self.holds_marks && self.has_its_copies() && self.marks.front().is_some_and(has_all) {
            self.offset = self.marks.pop_front().map(offset_of);
            self.reached += 1;
        }
        for (at, (stream, applied)) in self.streams.iter_mut().zip(all).enumerate() {
            let id = ShardId(at as u16);
            if stream.chunks > stream.chunks_acknowledged {
                stream.chunks_acknowledged = stream.chunks;
                actions.push(Action::Send(Message::CopyAck { stream: id, chunks: stream.chunks }));
            }
            let durable = self.durability.of(at, applied);
            if (applied, durable) != stream.acknowledged {
                let before = stream.acknowledged;
                invariant!(
                    applied >= before.0 && durable >= before.1,
                    "{id:?} does not take back {before:?}"
                );
                stream.acknowledged = (applied, durable);
                actions.push(Action::Send(Message::Ack { stream: id, applied, durable }));
            }
        }
        if self.reached > marks {
            actions.push(Action::Send(Message::Reached { marks: self.reached }));
        }
    }
}

/// The memory that a batch takes while it is held back.
fn held_bytes(batch: &ShardBatch) -> usize {
    size_of::<(ShardId, ShardBatch)>() + batch.touches.len() * size_of::<Touch>() + batch.body.len()
}

/// Checks that each operation can be read, and that no effect is beyond this number of slots.
fn check_body(batch: &ShardBatch, slots: u16) -> Result<(), String> {
    for operation in BodyReader::new(batch.body.clone()).map_err(|error| error.to_string())? {
        let operation = operation.map_err(|error| error.to_string())?;
        if matches!(&operation, Operation::Effect(effect) | Operation::Patch(effect) if effect.slot.0 >= slots)
        {
            return Err("it writes a slot that cannot exist".into());
        }
    }
    Ok(())
}
