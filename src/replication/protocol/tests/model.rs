//! Model of a node's shards without disk or threads: logs are lists, data is in maps, and a power failure
//! truncates both.

use crate::protocol::history::History;
use crate::protocol::incoming::Rewound;
use crate::protocol::position::{Position, SlotName};
use crate::protocol::primary::{LogRecord, SegmentIndex, SegmentSlot};
use bytes::Bytes;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::{ShardBatch, SlotPosition};
use haypile_engine::shard::slot_table::exchanged;
use haypile_storage::binlog::{Lsn, Touch, Txn, next_term};
use haypile_storage::store::Generation;
use haypile_storage::store::Row;
use haypile_storage::store::effects::{
    Adopted, BodyReader, BodyWriter, Operation, Origin, SlotRange, SlotWide, origin,
};
use haypile_storage::store::row::Body;
use haypile_storage::store::tx::{Change, Effect};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

pub type Content = BTreeMap<Bytes, Bytes>;

/// One slot, as the slot table and RocksDB have it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotData {
    pub index: u64,
    pub term: u64,
    /// Whether it has a generation.
    pub used: bool,
    pub content: Content,
}

impl SlotData {
    pub fn position(&self) -> Position {
        Position { index: self.index, term: self.term }
    }

    pub fn print(&self) -> u64 {
        let mut hasher = rustc_hash::FxHasher::default();
        self.content.hash(&mut hasher);
        hasher.finish()
    }
}

pub type State = BTreeMap<SlotName, SlotData>;

/// A record of the log, with the positions of the touched slots after it.
#[derive(Clone, Debug)]
pub struct Entry {
    pub logged: LogRecord,
    pub after: Vec<(SlotName, Position)>,
    /// What an adoption has made visible. It is in files.
    adopted: Content,
    /// The shard's term at that moment.
    pub term: u64,
}

impl Entry {
    pub fn is_copy(&self) -> bool {
        origin(&self.logged.body) == Some(Origin::COPY)
    }
}

#[derive(Clone, Debug)]
pub struct Shard {
    pub id: ShardId,
    range: SlotRange,
    pub log: Vec<Entry>,
    /// First LSNs of the segments.
    pub segments: Vec<Lsn>,
    pub last: Lsn,
    pub durable: Lsn,
    pub state: State,
    /// The state before the oldest segment.
    base: State,
    pub term: u64,
    pub staged: FxHashMap<SlotName, Content>,
}

impl Shard {
    pub fn new(id: ShardId, (first, last): (Slot, Slot), term: u64) -> Shard {
        Shard {
            id,
            range: SlotRange { first, last },
            log: Vec::new(),
            segments: vec![Lsn(1)],
            last: Lsn::ZERO,
            durable: Lsn::ZERO,
            state: State::new(),
            base: State::new(),
            term,
            staged: FxHashMap::default(),
        }
    }

    pub fn get(&self, slot: SlotName) -> SlotData {
        self.state.get(&slot).cloned().unwrap_or_default()
    }

    pub fn positions(&self) -> Vec<SlotPosition> {
        let known = self.state.iter().filter(|(_, data)| data.index > 0);
        known
            .map(|((table, slot), data)| SlotPosition {
                table: *table,
                slot: *slot,
                index: data.index,
                term: data.term,
            })
            .collect()
    }

    /// Numbers the touches of a record that this node writes.
    fn touch(&mut self, operations: &[Operation]) -> SmallVec<[Touch; 2]> {
        let (mut slots, mut swapped): (Vec<SlotName>, Vec<TableId>) = Default::default();
        let used = |state: &State, of: TableId| -> Vec<Slot> {
            state
                .iter()
                .filter(|((table, _), data)| *table == of && data.used)
                .map(|((_, slot), _)| *slot)
                .collect()
        };
        for operation in operations {
            match operation {
                Operation::Effect(effect) | Operation::Patch(effect) => {
                    slots.push((effect.table, effect.slot))
                }
                Operation::SlotWide(SlotWide::Flush { table, slots: ranges }) => {
                    let hit = |slot: &Slot| ranges.iter().any(|range| range.holds(*slot));
                    slots
                        .extend(used(&self.state, *table).into_iter().filter(hit).map(|slot| (*table, slot)));
                }
                Operation::SlotWide(SlotWide::SwapTables { a, b, .. }) => swapped.extend([*a, *b]),
                Operation::SlotWide(SlotWide::Adopt { .. }) => unreachable!("no client says so"),
            }
        }
        let written = slots.iter().filter(|(table, _)| swapped.contains(table)).map(|(_, slot)| *slot);
        let both: Vec<Slot> =
            swapped.iter().flat_map(|table| used(&self.state, *table)).chain(written).collect();
        slots.extend(swapped.iter().flat_map(|table| both.iter().map(|slot| (*table, *slot))));
        slots.sort_unstable();
        slots.dedup();
        let number = |(table, slot): SlotName| {
            let index = self.get((table, slot)).index + 1;
            Touch { table, slot, index, term: self.term }
        };
        slots.into_iter().map(number).collect()
    }

    /// Logs a client's write. `others`: the participants of a transaction on several shards.
    pub fn write(
        &mut self,
        own: &[Operation],
        others: &[Operation],
        txn: Option<Txn>,
        skip: u64,
        now: u64,
    ) -> Lsn {
        let touches = self.touch(own);
        let mut body = Vec::new();
        let mut writer = BodyWriter::new(&mut body, Origin::STRING);
        for operation in own.iter().chain(others) {
            writer.operation(operation);
        }
        self.last = Lsn(self.last.0 + 1 + skip);
        let logged = LogRecord { lsn: self.last, time_ms: now, touches, txn, body: body.into() };
        self.append(logged, own.to_vec(), Content::new());
        self.last
    }

    fn append(&mut self, logged: LogRecord, operations: Vec<Operation>, adopted: Content) {
        let mut entry = Entry { logged, after: Vec::new(), adopted, term: self.term };
        show(&mut self.state, &entry, &operations);
        let names = entry.logged.touches.iter().map(|touch| (touch.table, touch.slot));
        entry.after = names.map(|slot| (slot, self.state[&slot].position())).collect();
        self.log.push(entry);
    }

    /// Applies a shard batch of a primary's record, like the owner of a shard.
    pub fn apply(&mut self, batch: ShardBatch, now: u64) -> Result<Lsn, String> {
        for touch in &batch.touches {
            let has = self.get((touch.table, touch.slot)).index;
            if has + 1 != touch.index {
                return Err(format!("{touch:?} has come behind {has}"));
            }
        }
        let operations: Vec<Operation> =
            BodyReader::new(batch.body.clone()).unwrap().collect::<Result<_, _>>().unwrap();
        assert_eq!(operations.len(), batch.operations);
        for operation in &operations {
            let touched =
                |table, slot| batch.touches.iter().any(|touch| (touch.table, touch.slot) == (table, slot));
            match operation {
                Operation::Effect(effect) | Operation::Patch(effect) => {
                    assert!(touched(effect.table, effect.slot))
                }
                Operation::SlotWide(SlotWide::Flush { table, slots }) => {
                    assert!(
                        slots.iter().all(|range| touched(*table, range.first) && touched(*table, range.last))
                    );
                }
                Operation::SlotWide(SlotWide::SwapTables { slots, .. }) => assert!(!slots.is_empty()),
                Operation::SlotWide(SlotWide::Adopt { .. }) => panic!("an adoption has travelled"),
            }
        }
        self.last = self.last.next();
        let ShardBatch { touches, body, .. } = batch;
        let logged = LogRecord { lsn: self.last, time_ms: now, touches, txn: None, body };
        self.append(logged, operations, Content::new());
        Ok(self.last)
    }

    pub fn adopt(&mut self, slots: Vec<SlotPosition>, now: u64) -> Lsn {
        for SlotPosition { table, slot, index, term } in slots {
            let content = self.staged.remove(&(table, slot));
            let generation = if content.is_some() { Generation::FIRST } else { Generation::SYSTEM };
            let adopted = Adopted { incarnation: generation, index, term, keys_estimate: 0 };
            let wide = SlotWide::Adopt { table, slot, adopted };
            let mut body = Vec::new();
            BodyWriter::new(&mut body, Origin::COPY).slot_wide(&wide);
            self.last = self.last.next();
            let touches = SmallVec::from_slice(&[Touch { table, slot, index, term }]);
            let logged = LogRecord { lsn: self.last, time_ms: now, touches, txn: None, body: body.into() };
            self.append(logged, vec![Operation::SlotWide(wide)], content.unwrap_or_default());
        }
        self.last
    }

    /// Brings a slot to a position by replacing some of its keys, with one record.
    pub fn rewind(&mut self, rewound: Rewound, now: u64) -> Lsn {
        let Rewound { at, keys, entries } = rewound;
        let effect = |name: &Bytes, change| {
            Operation::Effect(Effect {
                table: at.table,
                slot: at.slot,
                name: name.clone().into(),
                change,
                existed: None,
            })
        };
        let gone = keys.iter().map(|name| effect(name, Change::Delete));
        let new = entries.iter().map(|of| effect(&of.key, Change::Put(Row::string(of.value.clone()))));
        let operations: Vec<Operation> = gone.chain(new).collect();
        let mut body = Vec::new();
        let mut writer = BodyWriter::new(&mut body, Origin::COPY);
        for operation in &operations {
            let Operation::Effect(effect) = operation else { continue };
            assert!(keys.contains(&effect.name.to_bytes()), "an entry of a key that was not named");
            writer.effect(effect);
        }
        self.last = self.last.next();
        let SlotPosition { table, slot, index, term } = at;
        let touches = SmallVec::from_slice(&[Touch { table, slot, index, term }]);
        let logged = LogRecord { lsn: self.last, time_ms: now, touches, txn: None, body: body.into() };
        self.append(logged, operations, Content::new());
        self.last
    }

    /// Begins a new segment.
    pub fn roll(&mut self) {
        if self.segments.last().is_none_or(|first| *first <= self.last) {
            self.segments.push(self.last.next());
        }
    }

    /// Deletes the oldest segment, if there is another one and its records are in files.
    pub fn purge(&mut self) {
        let Some(second) = self.segments.get(1).copied().filter(|second| second.before() <= self.durable)
        else {
            return;
        };
        self.segments.remove(0);
        let keep = self.log.partition_point(|entry| entry.logged.lsn < second);
        for entry in self.log.drain(..keep) {
            let operations = own_operations(&entry, self.range);
            show(&mut self.base, &entry, &operations);
        }
    }

    /// The index of the log's segments.
    pub fn index(&self, published: Lsn) -> Vec<SegmentIndex> {
        let firsts = self.segments.iter().filter(|first| **first <= published);
        let mut indexed: Vec<SegmentIndex> =
            firsts.map(|first| SegmentIndex { first: *first, slots: FxHashMap::default() }).collect();
        for entry in self.log.iter().filter(|entry| entry.logged.lsn <= published) {
            let part = indexed.iter_mut().rfind(|part| part.first <= entry.logged.lsn).unwrap();
            for touch in &entry.logged.touches {
                let new =
                    SegmentSlot { first_index: touch.index, last_index: touch.index, last_term: touch.term };
                let held = part.slots.entry((touch.table, touch.slot)).or_insert(new);
                (held.last_index, held.last_term) = (touch.index, touch.term);
            }
        }
        indexed
    }

    /// The histories of these slots, as far as the log holds them.
    pub fn trace(&self, published: Lsn, slots: &[SlotName]) -> FxHashMap<SlotName, History> {
        let mut histories: FxHashMap<SlotName, History> = FxHashMap::default();
        for entry in self.log.iter().filter(|entry| entry.logged.lsn <= published) {
            let touches = entry.logged.touches.iter();
            for touch in touches.filter(|touch| slots.contains(&(touch.table, touch.slot))) {
                histories.entry((touch.table, touch.slot)).or_default().note(touch, entry.is_copy());
            }
        }
        histories
    }

    /// Deletes the log before this LSN.
    pub fn first(&self) -> Lsn {
        self.segments[0]
    }

    /// Simulates a power failure, or only a killed process (`kept`), and the restart after it.
    pub fn restart(&mut self, kept: bool, chance: u64) {
        if !kept {
            self.log.retain(|entry| entry.logged.lsn <= self.durable);
            self.last = self.durable;
            self.segments.retain(|first| *first <= self.durable.next());
            self.state = self.base.clone();
            for entry in &self.log {
                let operations = own_operations(entry, self.range);
                show(&mut self.state, entry, &operations);
            }
        }
        self.durable = self.last;
        self.staged.clear();
        self.roll();
        self.begin_term(chance);
    }

    /// Begins a new term.
    pub fn begin_term(&mut self, chance: u64) {
        let newest = self.state.values().map(|data| data.term).max().unwrap_or(0);
        self.term = next_term(newest.max(self.term), chance);
    }
}

/// The part of a record that concerns this shard. The commit record of a transaction contains more.
fn own_operations(entry: &Entry, range: SlotRange) -> Vec<Operation> {
    let mut operations: Vec<Operation> = Vec::new();
    for operation in BodyReader::new(entry.logged.body.clone()).unwrap() {
        let operation = operation.unwrap();
        let own = match &operation {
            Operation::Effect(effect) | Operation::Patch(effect) => range.holds(effect.slot),
            Operation::SlotWide(SlotWide::Flush { slots, .. }) => {
                slots.iter().any(|of| range.holds(of.first))
            }
            Operation::SlotWide(SlotWide::SwapTables { .. }) => !operations.contains(&operation),
            Operation::SlotWide(SlotWide::Adopt { .. }) => true,
        };
        if own {
            operations.push(operation);
        }
    }
    operations
}

fn show(state: &mut State, entry: &Entry, operations: &[Operation]) {
    for touch in &entry.logged.touches {
        let data = state.entry((touch.table, touch.slot)).or_default();
        (data.index, data.term) = (touch.index, touch.term);
    }
    for operation in operations {
        match operation {
            Operation::Patch(_) => panic!("only short strings are written"),
            Operation::Effect(effect) => {
                let data = state.entry((effect.table, effect.slot)).or_default();
                match &effect.change {
                    Change::Put(row) => {
                        let Body::Inline(value) = &row.body else { panic!("only short strings are written") };
                        data.used = true;
                        data.content.insert(effect.name.to_bytes(), value.to_bytes());
                    }
                    _ => drop(data.content.remove(&effect.name[..])),
                }
            }
            Operation::SlotWide(SlotWide::Flush { table, slots }) => {
                for ((of, slot), data) in state.iter_mut() {
                    if of == table && slots.iter().any(|range| range.holds(*slot)) {
                        (data.used, data.content) = (false, Content::new());
                    }
                }
            }
            Operation::SlotWide(SlotWide::SwapTables { a, b, slots }) => {
                exchanged(&entry.logged.touches, *a, *b, slots).for_each(|slot| swap(state, *a, *b, slot));
            }
            Operation::SlotWide(SlotWide::Adopt { table, slot, adopted }) => {
                let used = adopted.incarnation != Generation::SYSTEM;
                let (index, term, content) = (adopted.index, adopted.term, entry.adopted.clone());
                state.insert((*table, *slot), SlotData { index, term, used, content });
            }
        }
    }
}

fn swap(state: &mut State, a: TableId, b: TableId, slot: Slot) {
    let [mut left, mut right] = [a, b].map(|of| state.get(&(of, slot)).cloned().unwrap_or_default());
    std::mem::swap(&mut left.content, &mut right.content);
    std::mem::swap(&mut left.used, &mut right.used);
    let index = left.index.max(right.index);
    (left.index, right.index) = (index, index);
    state.insert((a, slot), left);
    state.insert((b, slot), right);
}
