//! One shard's slot table: for each slot of each table, the generation that holds its data, and its position.
//!
//! A generation is the key prefix of a slot's data in RocksDB; to empty a slot, the shard gives it a new one. A
//! position is the index and term of the slot's last record. The table is changed only by records that are in the log,
//! and is written to RocksDB with each flush.

use super::record_index::RecordIndex;
use crate::routing::placement::Placement;
use crate::routing::topology::LAST_MAP_TICKET;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::{Touch, renewed_term};
use haypile_storage::store::effects::skips_indexes;
use haypile_storage::store::effects::{Adopted, SlotRange, SlotWide};
use haypile_storage::store::transaction_records::is_of_transaction;
use haypile_storage::store::{Generation, SlotCounts, SlotEntry};
use rustc_hash::{FxHashMap, FxHashSet};
use std::sync::atomic::Ordering;

/// The generation of an empty slot. It is that of the store's system rows, which no slot can have.
pub const NONE: Generation = Generation::SYSTEM;

/// One slot on this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotState {
    /// `NONE` until the first write after the slot was empty.
    pub incarnation: Generation,
    /// The index that the slot's next record will have; the first record has 1.
    pub next_index: u64,
    /// The term of the slot's last record; 0: it has none.
    pub term: u64,
    /// The number of keys, an estimate: see `key_counts.rs`.
    pub keys: i64,
    pub(crate) counts: SlotCounts,
    /// Changed since it was last written to RocksDB.
    changed: bool,
}

const EMPTY: SlotCounts = SlotCounts { expires: 0, guesses: 0 };
/// For data that has come in files, until it is counted.
const UNCOUNTED: SlotCounts = SlotCounts { expires: 0, guesses: u32::MAX };

fn unknown_counts(generation: Generation) -> SlotCounts {
    if generation == NONE { EMPTY } else { UNCOUNTED }
}

const UNUSED: SlotState =
    SlotState { incarnation: NONE, next_index: 1, term: 0, keys: 0, counts: EMPTY, changed: false };

/// Which term this node gives a new record of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Terms {
    /// That of the shard.
    OfShard,
    /// In a cluster: the term of the slot's last record. A new primary begins it with its first record.
    OfSlot,
    /// In a cluster, while recovery logs lost records again: a new term, because replicas may have another record at
    /// that index.
    NewOfSlot,
}

/// All slots of all tables that this shard has ever written.
pub struct SlotTable {
    tables: FxHashMap<TableId, Box<[SlotState]>>,
    slots_per_table: usize,
    next_generation: Generation,
    term: u64,
    terms: Terms,
    /// Generations that no slot uses any more and whose data is still in RocksDB.
    garbage: Vec<Generation>,
    /// Generations of slots that are still being copied here.
    reserved: FxHashSet<Generation>,
    /// By slot: the placement puts it on this shard. Data of other slots is hidden.
    placed: Box<[bool]>,
    /// In a cluster: the records of distributed transactions in all generations that are used or reserved.
    pub(crate) records: Option<RecordIndex>,
    /// How often tables were swapped since the start.
    pub(crate) swaps: u64,
    /// While `knobs::are_on`: the ticket of a map, and the slots of which the core has confirmed with it that no command
    /// writes them any more.
    pub(crate) drained: (u64, FxHashSet<(TableId, Slot)>),
}

impl SlotTable {
    /// `term`: the term of new records.
    pub fn new(slots_per_table: u16, next_generation: Generation, term: u64) -> SlotTable {
        SlotTable {
            tables: FxHashMap::default(),
            slots_per_table: usize::from(slots_per_table),
            next_generation: next_generation.max(Generation::FIRST),
            term,
            terms: Terms::OfShard,
            garbage: Vec::new(),
            reserved: FxHashSet::default(),
            placed: vec![true; usize::from(slots_per_table)].into(),
            records: None,
            swaps: 0,
            drained: Default::default(),
        }
    }

    /// Applies a new placement. Slots that it puts on another shard are hidden from now on.
    pub fn place(&mut self, placement: &Placement, here: ShardId) {
        for (slot, placed) in self.placed.iter_mut().enumerate() {
            *placed = placement.shard_of(Slot(slot as u16)) == here;
        }
    }

    pub(crate) fn has(&self, slot: Slot) -> bool {
        usize::from(slot.0) < self.slots_per_table
    }

    pub fn is_placed(&self, slot: Slot) -> bool {
        self.placed[usize::from(slot.0)]
    }

    /// Called with the slots whose keys a record of this node's own changes.
    #[inline]
    pub(crate) fn check_written(&self, slots: impl Iterator<Item = (TableId, Slot)>) {
        if knobs::are_on() {
            // Another core may have a later map already, and send writes by that.
            let (ticket, drained) = &self.drained;
            let is_current = *ticket == LAST_MAP_TICKET.load(Ordering::SeqCst);
            for (table, slot) in slots {
                let is_here = self.is_placed(slot) && !(is_current && drained.contains(&(table, slot)));
                assert!(is_here, "no write is logged for a slot that has left: {slot:?} of {table:?}");
            }
        }
    }

    /// Called before the table is flushed.
    pub(super) fn check_generations(&self) {
        let mut used = FxHashSet::default();
        for generation in self.generations().into_iter().chain(self.reserved.iter().copied()) {
            assert!(used.insert(generation), "no two slots or copies share {generation:?}");
            assert!(generation < self.next_generation, "{generation:?} is never given out again");
        }
        assert!(!self.garbage.iter().any(|of| used.contains(of)), "no generation in use is garbage");
    }

    /// Whether the slots have the positions that every node derives from a record with this operation.
    pub(super) fn has_positions_after(&self, wide: &SlotWide, touches: &[Touch]) -> bool {
        let next = |table, slot| self.get(table, slot).next_index;
        match wide {
            SlotWide::SwapTables { a, b, slots } => {
                exchanged(touches, *a, *b, slots).all(|slot| next(*a, slot) == next(*b, slot))
            }
            SlotWide::Flush { .. } | SlotWide::Adopt { .. } => {
                touches.iter().all(|touch| next(touch.table, touch.slot) > touch.index)
            }
        }
    }

    /// Slots that have records here although the placement puts them on another shard.
    pub fn hidden(&self) -> impl Iterator<Item = (TableId, Slot, &SlotState)> {
        self.written().filter(|(_, slot, _)| !self.is_placed(*slot))
    }

    /// The highest term of any record of a slot.
    pub fn newest_term(&self) -> u64 {
        self.written().map(|(_, _, state)| state.term).max().unwrap_or(0)
    }

    /// Sets the term of new records.
    pub fn set_term(&mut self, term: u64) {
        self.term = term;
    }

    /// Sets which term new records get.
    pub fn count_terms(&mut self, terms: Terms) {
        self.terms = terms;
    }

    /// In a cluster: the next records of a slot have this term.
    pub fn begin_term(&mut self, table: TableId, slot: Slot, term: u64) {
        let state = self.entry(table, slot);
        (state.term, state.changed) = (term, true);
    }

    /// The generations that slots use.
    pub fn generations(&self) -> Vec<Generation> {
        self.tables
            .values()
            .flat_map(|slots| slots.iter())
            .map(|state| state.incarnation)
            .filter(|of| *of != NONE)
            .collect()
    }

    /// Restores a slot from RocksDB's slot table.
    pub fn restore(
        &mut self,
        table: TableId,
        slot: Slot,
        generation: Generation,
        next_index: u64,
        term: u64,
        keys: i64,
    ) {
        let state = self.entry(table, slot);
        *state = SlotState {
            incarnation: generation,
            next_index,
            term,
            keys,
            counts: unknown_counts(generation),
            changed: false,
        };
        self.next_generation = self.next_generation.max(generation.next());
    }

    /// As `restore`, with the counts that were stored beside the entry.
    pub(crate) fn restore_entry(&mut self, entry: &SlotEntry, counts: Option<SlotCounts>) {
        let SlotEntry { table, slot, incarnation, next_index, term, keys_estimate } = *entry;
        self.restore(table, slot, incarnation, next_index, term, keys_estimate as i64);
        counts.into_iter().for_each(|counts| self.entry(table, slot).counts = counts);
    }

    pub fn get(&self, table: TableId, slot: Slot) -> &SlotState {
        self.tables.get(&table).map_or(&UNUSED, |slots| &slots[usize::from(slot.0)])
    }

    /// The slot's state for a write. An empty slot gets a new generation.
    pub fn for_write(&mut self, table: TableId, slot: Slot) -> &mut SlotState {
        let SlotTable { tables, slots_per_table, next_generation, .. } = self;
        let state = entry(tables, *slots_per_table, table, slot);
        if state.incarnation == NONE {
            state.incarnation = *next_generation;
            *next_generation = next_generation.next();
        }
        state.changed = true;
        state
    }

    /// Takes the slot's next position: the index and term of the record that is being made.
    pub fn take_index(&mut self, table: TableId, slot: Slot) -> (u64, u64) {
        let (terms, of_shard) = (self.terms, self.term);
        let state = entry(&mut self.tables, self.slots_per_table, table, slot);
        let term = match terms {
            Terms::OfSlot if state.term > 0 => state.term,
            Terms::NewOfSlot if state.term > 0 => renewed_term(state.term, fastrand::u64(..)),
            _ => of_shard,
        };
        // A swap also touches slots that are being moved here, and still have the term of another shard.
        invariant!(
            term >= state.term || !self.placed[usize::from(slot.0)],
            "a slot's term never falls: {slot:?} of {table:?} gets {term} after {state:?}"
        );
        let index = state.next_index;
        (state.next_index, state.term, state.changed) = (index + 1, term, true);
        (index, term)
    }

    /// Sets the slot to the position of a record that is in the log.
    pub fn set_position(&mut self, table: TableId, slot: Slot, index: u64, term: u64) {
        let state = self.entry(table, slot);
        (state.next_index, state.term, state.changed) = (index + 1, term, true);
    }

    /// Every slot placed here that has ever had a record.
    pub fn positions(&self) -> impl Iterator<Item = (TableId, Slot, &SlotState)> {
        self.written().filter(|(_, slot, _)| self.is_placed(*slot))
    }

    fn written(&self) -> impl Iterator<Item = (TableId, Slot, &SlotState)> {
        self.tables.iter().flat_map(|(table, slots)| {
            let written = slots.iter().enumerate().filter(|(_, state)| state.next_index > 1);
            written.map(|(slot, state)| (*table, Slot(slot as u16), state))
        })
    }

    /// Empties slots of a table; their generations become garbage.
    pub fn flush(&mut self, table: TableId, ranges: &[SlotRange]) {
        let Some(slots) = self.tables.get_mut(&table) else { return };
        let hit = |slot: usize| ranges.iter().any(|range| range.holds(Slot(slot as u16)));
        for (slot, state) in slots.iter_mut().enumerate() {
            if state.incarnation == NONE || !hit(slot) {
                continue;
            }
            self.garbage.push(state.incarnation);
            state.incarnation = NONE;
            (state.keys, state.counts) = (0, EMPTY);
            state.changed = true;
        }
    }

    /// A new generation, for data that no slot uses yet.
    pub fn reserve(&mut self) -> Generation {
        let reserved = self.next_generation;
        self.next_generation = reserved.next();
        self.reserved.insert(reserved);
        reserved
    }

    /// Those of `reserve` that have become neither a slot's nor garbage.
    pub(crate) fn reserved(&self) -> &FxHashSet<Generation> {
        &self.reserved
    }

    /// Gives a slot the generation and position of a finished copy; its old generation becomes garbage.
    pub fn adopt(&mut self, table: TableId, slot: Slot, adopted: Adopted) {
        self.reserved.remove(&adopted.incarnation);
        let state = self.entry(table, slot);
        let before = std::mem::replace(&mut state.incarnation, adopted.incarnation);
        (state.next_index, state.term) = (adopted.index + 1, adopted.term);
        (state.keys, state.changed) = (adopted.keys_estimate as i64, true);
        state.counts = unknown_counts(adopted.incarnation);
        if before != NONE && before != adopted.incarnation {
            self.garbage.push(before);
        }
        if adopted.incarnation != NONE {
            self.next_generation = self.next_generation.max(adopted.incarnation.next());
        }
    }

    /// Exchanges the contents of two tables in these slots, which may be empty: see `exchanged`.
    ///
    /// Both slots continue from the higher of their indexes. Versions are made from the index, and a key's next
    /// version must be above all that it has had, whichever table it was in.
    pub fn swap(&mut self, a: TableId, b: TableId, slots: impl Iterator<Item = Slot>) {
        self.swaps += 1;
        for slot in slots {
            let (left, right) = (*self.get(a, slot), *self.get(b, slot));
            let next_index = left.next_index.max(right.next_index);
            for (table, from) in [(a, right), (b, left)] {
                let state = self.entry(table, slot);
                (state.incarnation, state.keys, state.counts) = (from.incarnation, from.keys, from.counts);
                (state.next_index, state.changed) = (next_index, true);
            }
        }
    }

    /// Tables with at least one slot in use.
    pub fn tables(&self) -> Vec<TableId> {
        let in_use = |table: &TableId| self.used(*table).next().is_some();
        let mut tables: Vec<TableId> = self.tables.keys().copied().filter(in_use).collect();
        tables.sort();
        tables
    }

    /// Tables that have ever had a record here.
    pub fn all_tables(&self) -> impl Iterator<Item = TableId> {
        self.tables.keys().copied()
    }

    /// The slots of a table that are placed here and hold data, in order.
    pub fn used(&self, table: TableId) -> impl Iterator<Item = (Slot, &SlotState)> {
        self.filled(table).filter(|(slot, _)| self.is_placed(*slot))
    }

    /// Like `used`, hidden slots included.
    pub fn filled(&self, table: TableId) -> impl Iterator<Item = (Slot, &SlotState)> {
        let slots = self.tables.get(&table).map_or(&[][..], |slots| slots);
        slots
            .iter()
            .enumerate()
            .filter(|(_, state)| state.incarnation != NONE)
            .map(|(slot, state)| (Slot(slot as u16), state))
    }

    /// The slot that uses this generation, if any. `slot_of` names the only candidate in each table.
    pub fn slot_of_generation(
        &self,
        generation: Generation,
        slot_of: impl Fn(TableId) -> Slot,
    ) -> Option<(TableId, Slot)> {
        let candidates = self.tables.iter().map(|(table, slots)| (*table, slot_of(*table), slots));
        let mut candidates =
            candidates.filter(|(_, slot, slots)| slots[usize::from(slot.0)].incarnation == generation);
        candidates.next().map(|(table, slot, _)| (table, slot))
    }

    /// A copy of each slot's generation and next index, for a job on the pool.
    pub fn generations_and_indexes(&self, table: TableId) -> Vec<(Generation, u64)> {
        let slots = self.tables.get(&table).map_or(&[][..], |slots| slots);
        slots.iter().map(|state| (state.incarnation, state.next_index)).collect()
    }

    /// Estimated keys of a table: never negative.
    pub fn keys(&self, table: TableId) -> u64 {
        self.used(table).map(|(_, state)| state.keys).sum::<i64>().max(0) as u64
    }

    /// Estimated keys of all tables.
    pub fn all_keys(&self) -> u64 {
        self.tables.keys().map(|table| self.keys(*table)).sum()
    }

    /// Passes each slot that has changed since the last call to `write`.
    pub fn take_changed(&mut self, mut write: impl FnMut(TableId, Slot, &SlotState)) {
        for (table, slots) in &mut self.tables {
            for (slot, state) in slots.iter_mut().enumerate().filter(|(_, state)| state.changed) {
                state.changed = false;
                write(*table, Slot(slot as u16), state);
            }
        }
    }

    pub fn next_generation(&self) -> Generation {
        self.next_generation
    }

    pub fn garbage(&self) -> &[Generation] {
        &self.garbage
    }

    pub fn add_garbage(&mut self, generation: Generation) {
        self.reserved.remove(&generation);
        self.garbage.push(generation);
    }

    pub fn take_garbage(&mut self) -> Vec<Generation> {
        self.records.iter_mut().for_each(|records| records.forget(&self.garbage));
        std::mem::take(&mut self.garbage)
    }

    /// The names of the prepare records and decisions in the slots that are placed here.
    pub(crate) fn record_names(&self) -> Vec<(TableId, Slot, Bytes)> {
        let Some(records) = &self.records else { return Vec::new() };
        let names = self.positions().flat_map(|(table, slot, state)| {
            records.names(state.incarnation).map(move |name| (table, slot, name.clone()))
        });
        names.collect()
    }

    /// Whether a record with this body continues the history of a slot.
    pub(crate) fn is_continued_by(&self, touch: &Touch, body: &[u8]) -> bool {
        let state = self.get(touch.table, touch.slot);
        match skips_indexes(body) {
            true => touch.index >= state.next_index && touch.term == state.term,
            false => touch.index == state.next_index,
        }
    }

    /// Must be called for every row that is stored or deleted, also in the files of a copy.
    #[inline]
    pub(crate) fn note_row(&mut self, generation: Generation, name: &[u8], exists: bool) {
        if is_of_transaction(name)
            && let Some(records) = &mut self.records
        {
            records.note(generation, name, exists);
        }
    }

    fn entry(&mut self, table: TableId, slot: Slot) -> &mut SlotState {
        entry(&mut self.tables, self.slots_per_table, table, slot)
    }
}

/// The slots that a record exchanges between two tables: those that it touches in both, even if they are empty. All
/// nodes must continue from the same index, and a replica cannot know which slots are empty on its primary. `ranges`
/// are those of the operation, if it names any.
pub fn exchanged(
    touches: &[Touch],
    a: TableId,
    b: TableId,
    ranges: &[SlotRange],
) -> impl Iterator<Item = Slot> {
    let is_exchanged = move |slot: &Slot| {
        touches.binary_search_by_key(&(b, *slot), |touch| (touch.table, touch.slot)).is_ok()
            && (ranges.is_empty() || ranges.iter().any(|range| range.holds(*slot)))
    };
    let of_a = touches.iter().filter(move |touch| touch.table == a);
    of_a.map(|touch| touch.slot).filter(is_exchanged)
}

fn entry(
    tables: &mut FxHashMap<TableId, Box<[SlotState]>>,
    slots_per_table: usize,
    table: TableId,
    slot: Slot,
) -> &mut SlotState {
    let slots = tables.entry(table).or_insert_with(|| vec![UNUSED; slots_per_table].into_boxed_slice());
    &mut slots[usize::from(slot.0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushing_gives_the_next_write_a_new_generation() {
        let mut slots = SlotTable::new(16, Generation::FIRST, 1);
        let (table, slot) = (TableId(0), Slot(3));
        let first = slots.for_write(table, slot).incarnation;
        slots.for_write(table, slot).next_index = 9;
        slots.flush(table, &[SlotRange { first: Slot(0), last: Slot(15) }]);
        assert_eq!(slots.garbage(), [first]);
        assert!(slots.tables().is_empty());
        let state = slots.for_write(table, slot);
        assert_ne!(state.incarnation, first);
        assert_eq!(state.next_index, 9, "the stream goes on");
    }

    #[test]
    fn swapping_exchanges_contents_and_takes_no_index_back() {
        let mut slots = SlotTable::new(4, Generation::FIRST, 1);
        let a = slots.for_write(TableId(0), Slot(1)).incarnation;
        slots.for_write(TableId(0), Slot(1)).next_index = 5;
        slots.swap(TableId(0), TableId(1), [Slot(1)].into_iter());
        assert_eq!(slots.get(TableId(1), Slot(1)).incarnation, a);
        assert_eq!(slots.get(TableId(0), Slot(1)).incarnation, NONE);
        for table in [0, 1] {
            assert_eq!(slots.get(TableId(table), Slot(1)).next_index, 5, "above every version made before");
        }
    }

    #[test]
    fn a_record_exchanges_what_it_touches_in_both_tables_and_their_indexes_even_if_it_is_empty() {
        let mut slots = SlotTable::new(5, Generation::FIRST, 1);
        let [a, b] = [1, 2].map(|slot| slots.for_write(TableId(0), Slot(slot)).incarnation);
        slots.set_position(TableId(0), Slot(3), 7, 1);
        let touch = |(table, slot)| Touch { table: TableId(table), slot: Slot(slot), index: 1, term: 1 };
        let touches = [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (1, 4)].map(touch);
        slots.swap(TableId(0), TableId(1), exchanged(&touches, TableId(0), TableId(1), &[]));
        assert_eq!(slots.get(TableId(0), Slot(1)).incarnation, a);
        assert_eq!(slots.get(TableId(1), Slot(2)).incarnation, b);
        assert_eq!(slots.get(TableId(1), Slot(3)).next_index, 8, "as on all nodes");
        let ranges = [SlotRange { first: Slot(3), last: Slot(4) }];
        assert!(exchanged(&touches, TableId(0), TableId(1), &ranges).eq([Slot(3)]));
    }

    #[test]
    fn what_lies_elsewhere_is_hidden_and_still_there() {
        let mut slots = SlotTable::new(8, Generation::FIRST, 1);
        let table = TableId(0);
        for slot in [1, 6].map(Slot) {
            slots.for_write(table, slot).keys = 3;
            slots.set_position(table, slot, 5, 1 + u64::from(slot.0));
        }
        slots.place(&Placement::even(8, 2), ShardId(0));
        assert_eq!(slots.used(table).map(|(slot, _)| slot).collect::<Vec<_>>(), [Slot(1)]);
        assert_eq!(slots.positions().map(|(_, slot, _)| slot).collect::<Vec<_>>(), [Slot(1)]);
        assert_eq!((slots.keys(table), slots.generations().len()), (3, 2));
        assert_eq!(slots.hidden().map(|(_, slot, _)| slot).collect::<Vec<_>>(), [Slot(6)]);
        assert_eq!(slots.newest_term(), 7);
        slots.place(&Placement::even(8, 1), ShardId(0));
        assert_eq!(slots.keys(table), 6);
    }
}
