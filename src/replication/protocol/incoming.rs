//! One incoming stream of a replica: the copy in progress, and how far the local shards have applied the
//! records.
//!
//! Must not know the positions of slots.

use super::position::SlotName;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::{REPLICA_ADOPT_BYTES, REWIND_ENTRIES_MAX, REWIND_SLOT_MAX_BYTES};
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::Entry;
use rustc_hash::FxHashSet;
use std::collections::VecDeque;

/// Last LSN of a stream that a local shard was given, and has applied.
#[derive(Clone, Copy, Default)]
struct ShardProgress {
    last: Lsn,
    applied: Lsn,
}

/// A slot that is brought to the primary's state by replacing only some of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewound {
    pub at: SlotPosition,
    /// All keys that differ.
    pub keys: Vec<Bytes>,
    /// What the primary holds of these keys. A key without entries does not exist there.
    pub entries: Vec<Entry>,
}

/// Slots of a copy that have arrived completely.
#[derive(Default)]
pub(super) struct CompleteSlots {
    pub adopt: Vec<SlotPosition>,
    pub rewind: Vec<Rewound>,
}

/// A copy in progress.
#[derive(Default)]
struct IncomingCopy {
    slots: Vec<SlotPosition>,
    /// Index of the slot that is being received.
    at: usize,
    /// How many slots are complete, and how many of these were handed over.
    complete: usize,
    adopted: usize,
    /// Bytes received since slots were last handed over.
    bytes: u64,
    /// Slots of which only some keys are copied, until they are handed over; and the names of all such slots
    /// of this copy.
    rewinding: VecDeque<Rewound>,
    rewound: FxHashSet<SlotName>,
}

impl IncomingCopy {
    /// Moves on to the slot that is being received now.
    fn go_to(&mut self, slot: SlotName) -> Result<(), String> {
        let from = self.at.max(self.complete);
        let rest = self.slots.get(from..).unwrap_or_default();
        let ahead = rest.iter().position(|at| (at.table, at.slot) == slot && at.index > 0);
        self.at = from + ahead.ok_or("data of a slot that is not being copied")?;
        Ok(())
    }
}

/// One stream of the primary, as the replica receives it.
#[derive(Default)]
pub(super) struct IncomingStream {
    copy: Option<IncomingCopy>,
    /// The next record has at least this LSN. None while the stream has not begun.
    pub next: Option<Lsn>,
    /// By local shard.
    given: Vec<ShardProgress>,
    /// Participant records that arrived inside a commit record of another stream: their LSN, then the stream
    /// and LSN of that commit record.
    with: VecDeque<(Lsn, ShardId, Lsn)>,
    /// Adopt and Rewind actions that were not answered yet.
    pub adopting: usize,
    /// Chunks of the copy that were stored.
    pub chunks: u64,
    pub chunks_acknowledged: u64,
    /// The last acknowledgement sent: applied, durable.
    pub acknowledged: (Lsn, Lsn),
    pub published: Lsn,
    pub slots_begun: u64,
    pub slots_adopted: u64,
}

impl IncomingStream {
    pub fn new(shards: usize) -> IncomingStream {
        IncomingStream { given: vec![ShardProgress::default(); shards], ..IncomingStream::default() }
    }

    pub fn check(&self) {
        let (received, (applied, durable)) = (self.next.map_or(Lsn::ZERO, Lsn::before), self.acknowledged);
        let order = [durable, applied, received];
        invariant!(order.is_sorted(), "durable, applied and received ascend: {order:?}");
        invariant!(applied == Lsn::ZERO || self.has_its_copies(), "copies are adopted before {applied:?}");
        for given in &self.given {
            let order = [given.applied, given.last, received];
            invariant!(order.is_sorted(), "a shard applies only what it was given: {order:?}");
            invariant!(
                given.applied == given.last || applied <= given.applied,
                "{applied:?} is acknowledged only when every shard has applied it: {order:?}"
            );
        }
        invariant!(
            self.with.front().is_none_or(|(lsn, ..)| applied < *lsn),
            "a participant record is acknowledged only with its commit record"
        );
    }

    /// All copies are visible here, and records follow.
    pub fn has_its_copies(&self) -> bool {
        self.next.is_some() && self.adopting == 0
    }

    pub fn begin_copy(&mut self, slots: Vec<SlotPosition>) -> Result<(), String> {
        if self.copy.is_some() || self.next.is_some() {
            return Err("a copy begins at an unexpected moment".into());
        }
        self.slots_begun += slots.len() as u64;
        self.copy = Some(IncomingCopy { slots, ..IncomingCopy::default() });
        Ok(())
    }

    /// Only these keys of the slot are going to be copied.
    pub fn take_keys(&mut self, slot: SlotName, keys: Vec<Bytes>) -> Result<(), String> {
        let copy = self.copy.as_mut().ok_or("keys of a copy that has not begun")?;
        copy.go_to(slot)?;
        if !copy.rewound.insert(slot) {
            return Err("the keys of a slot are announced twice".into());
        }
        copy.rewinding.push_back(Rewound { at: copy.slots[copy.at], keys, entries: Vec::new() });
        Ok(())
    }

    /// Takes entries of a slot; slots come in the order in which they were announced. Returns the entries,
    /// except if only some keys of the slot are copied: these are collected here.
    pub fn take_rows(&mut self, slot: SlotName, entries: Vec<Entry>) -> Result<Option<Vec<Entry>>, String> {
        let copy = self.copy.as_mut().ok_or("entries of a copy that has not begun")?;
        copy.go_to(slot)?;
        let bytes = |entries: &[Entry]| -> usize {
            entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum()
        };
        if !copy.rewound.contains(&slot) {
            copy.bytes += bytes(&entries) as u64;
            return Ok(Some(entries));
        }
        let rewound = copy.rewinding.back_mut().ok_or("entries of a slot that is already complete")?;
        rewound.entries.extend(entries);
        if rewound.entries.len() > REWIND_ENTRIES_MAX || bytes(&rewound.entries) > 2 * REWIND_SLOT_MAX_BYTES {
            return Err("the keys of a slot have more data than is allowed".into());
        }
        self.chunks += 1;
        Ok(None)
    }

    /// The slots that can be handed over now. Small amounts wait for more.
    pub fn mark_copy(&mut self, complete: usize) -> Result<CompleteSlots, String> {
        let copy = self.copy.as_mut().ok_or("a mark of a copy that has not begun")?;
        if complete < copy.complete || complete > copy.slots.len() {
            return Err("a mark is beyond the end of its copy".into());
        }
        copy.complete = complete;
        let is_enough = copy.bytes >= Knob::ReplicaAdoptBytes.lower(REPLICA_ADOPT_BYTES);
        sometimes!(CopyAdoptedInParts, is_enough && complete < copy.slots.len());
        Ok(self.ready(is_enough))
    }

    pub fn end_copy(&mut self) -> Result<CompleteSlots, String> {
        if self.copy.as_ref().is_none_or(|copy| copy.complete < copy.slots.len()) {
            return Err("a copy ends before it is complete".into());
        }
        let ready = self.ready(true);
        let is_handed_over =
            |copy: IncomingCopy| copy.adopted == copy.slots.len() && copy.rewinding.is_empty();
        let ended = self.copy.take();
        invariant!(ended.is_some_and(is_handed_over), "a copy ends with all its slots handed over");
        Ok(ready)
    }

    /// Complete slots: those of which only some keys were copied, and with `adopt` also the others.
    fn ready(&mut self, adopt: bool) -> CompleteSlots {
        let Some(copy) = &mut self.copy else { return CompleteSlots::default() };
        let mut ready = CompleteSlots::default();
        let complete = &copy.slots[..copy.complete];
        while let Some(rewound) = copy.rewinding.pop_front_if(|rewound| complete.contains(&rewound.at)) {
            ready.rewind.push(rewound);
        }
        self.slots_begun -= ready.rewind.len() as u64;
        if adopt {
            let whole = |at: &&SlotPosition| !copy.rewound.contains(&(at.table, at.slot));
            ready.adopt = copy.slots[copy.adopted..copy.complete].iter().filter(whole).copied().collect();
            (copy.adopted, copy.bytes) = (copy.complete, 0);
            self.slots_adopted += ready.adopt.len() as u64;
        }
        ready
    }

    pub fn begin(&mut self, next: Lsn) -> Result<(), String> {
        if self.copy.is_some() || self.next.is_some() {
            return Err("a stream begins at an unexpected moment".into());
        }
        self.next = Some(next);
        Ok(())
    }

    /// A record, or the announcement of an LSN, arrives on the stream.
    pub fn pass(&mut self, lsn: Lsn) -> Result<(), String> {
        if self.next.is_none_or(|next| lsn < next) {
            return Err(format!("LSN {} is out of order", lsn.0));
        }
        self.next = Some(lsn.next());
        Ok(())
    }

    /// The participant record at this LSN arrives inside the commit record `of` of another, lower stream.
    pub fn pass_with(&mut self, lsn: Lsn, stream: ShardId, of: Lsn) -> Result<(), String> {
        self.with.push_back((lsn, stream, of));
        self.pass(lsn)
    }

    /// A shard batch of the record at `lsn` goes to a local shard.
    pub fn send(&mut self, shard: ShardId, lsn: Lsn) {
        let given = &mut self.given[usize::from(shard.0)];
        if given.applied == given.last {
            // The shard has applied everything before this record.
            given.applied = lsn.before();
        }
        given.last = lsn;
    }

    pub fn applied(&mut self, shard: ShardId, lsn: Lsn) {
        let given = &mut self.given[usize::from(shard.0)];
        given.applied = given.applied.max(lsn);
    }

    /// Every local shard has applied all records up to this LSN. Never goes back. `lower`: the same of all
    /// lower streams.
    pub fn is_applied(&mut self, lower: &[Lsn]) -> Lsn {
        while let Some((_, stream, of)) = self.with.front()
            && lower[usize::from(stream.0)] >= *of
        {
            self.with.pop_front();
        }
        let (Some(next), 0) = (self.next, self.adopting) else { return self.acknowledged.0 };
        let waiting = self.given.iter().filter(|given| given.applied < given.last);
        let with = self.with.front().map(|(lsn, ..)| lsn.before());
        waiting.map(|given| given.applied).chain(with).min().unwrap_or(next.before()).max(self.acknowledged.0)
    }
}

/// Tells which applied records are durable. Works in rounds: what is applied when a round begins is durable
/// once every local log is durable up to its end at that moment.
#[derive(Default)]
pub(super) struct Durability {
    /// By local shard: LSN of the last applied record in the local log.
    ends: Vec<Lsn>,
    durable: Vec<Lsn>,
    /// The round in progress: the local LSNs that it waits for, by shard, and what is durable then, by
    /// stream.
    awaited: Option<(Vec<Lsn>, Vec<Lsn>)>,
    /// By stream, what is durable.
    reached: Vec<Lsn>,
}

impl Durability {
    /// `ends`: the last LSN of each local log.
    pub fn new(shards: usize, ends: &[(ShardId, Lsn)]) -> Durability {
        let end = |shard| ends.iter().find(|(of, _)| *of == shard).map_or(Lsn::ZERO, |(_, end)| *end);
        Durability {
            ends: (0..shards as u16).map(|shard| end(ShardId(shard))).collect(),
            durable: vec![Lsn::ZERO; shards],
            awaited: None,
            reached: Vec::new(),
        }
    }

    pub fn check(&self) {
        if let Some((ends, _)) = &self.awaited {
            let waits = ends.iter().zip(&self.durable).any(|(end, durable)| end > durable);
            invariant!(waits, "a round ends when the logs are durable up to {ends:?}");
        }
    }

    pub fn ends(&self) -> &[Lsn] {
        &self.ends
    }

    pub fn note(&mut self, shard: ShardId, own: Lsn) {
        let end = &mut self.ends[usize::from(shard.0)];
        *end = own.max(*end);
    }

    pub fn durable(&mut self, shard: ShardId, own: Lsn) {
        if let Some(durable) = self.durable.get_mut(usize::from(shard.0)) {
            *durable = own.max(*durable);
        }
        self.end_round();
    }

    fn end_round(&mut self) {
        if let Some((ends, _)) = &self.awaited
            && ends.iter().zip(&self.durable).all(|(end, durable)| end <= durable)
            && let Some((_, reached)) = self.awaited.take()
        {
            self.reached = reached;
        }
    }

    /// Begins the next round, unless one is in progress.
    pub fn begin_round(&mut self, applied: &[Lsn]) {
        if self.awaited.is_none() && applied != self.reached {
            self.awaited = Some((self.ends.clone(), applied.to_vec()));
            self.end_round();
        }
    }

    /// How far a stream is durable that is applied up to `applied`.
    pub fn of(&self, stream: usize, applied: Lsn) -> Lsn {
        self.reached.get(stream).map_or(Lsn::ZERO, |reached| *reached.min(&applied))
    }
}
