//! Keeps each slot's numbers of keys, and of keys that expire, although a write often does not know the row it replaces.
//!
//! Of the writes that have not read their key (as SET), a sample is looked up in memory, and each result also stands for the
//! writes that follow it. Where only the disk can tell, the effect is guessed. `scheduler/maintenance/recount.rs` then checks
//! a sample of these guesses, and counts a slot anew when it has had too many.

use super::files_in_memory::found;
use super::hot::KnownRow;
use super::slot_table::{SlotState, SlotTable};
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Cached, Generation, KeyName, Memtables, Reader, Row, Store, StoreError};
use rustc_hash::FxHashMap;
use std::cell::Cell;

/// Writes per lookup, on average, when many come in a millisecond.
const WRITES_PER_LOOKUP: u8 = 64;
/// The guesses that one check looks up on the disk.
const SAMPLE: usize = 64;

/// Numbers of keys, or a change of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub keys: i64,
    pub expires: i64,
}

impl Counts {
    pub fn of_key(expires: bool) -> Counts {
        Counts { keys: 1, expires: i64::from(expires) }
    }

    fn of_row(row: &Row) -> Counts {
        Counts::of_key(row.expire_ms.is_some())
    }

    pub fn plus(self, other: Counts) -> Counts {
        Counts { keys: self.keys + other.keys, expires: self.expires + other.expires }
    }

    fn minus(self, other: Counts) -> Counts {
        Counts { keys: self.keys - other.keys, expires: self.expires - other.expires }
    }

    fn add_to(self, state: &mut SlotState) {
        state.keys += self.keys;
        state.counts.expires += self.expires;
    }
}

/// What is to be added to the estimates of a slot.
#[derive(Clone, Copy)]
pub(crate) struct Correction {
    pub table: TableId,
    pub slot: Slot,
    pub generation: Generation,
    pub counts: Counts,
    /// The guesses that no longer matter after it.
    pub guesses: u32,
}

impl Correction {
    pub fn applies_to(&self, slots: &SlotTable) -> bool {
        slots.get(self.table, self.slot).incarnation == self.generation
    }

    pub fn apply(self, slots: &mut SlotTable) {
        if self.applies_to(slots) {
            let state = slots.for_write(self.table, self.slot);
            self.counts.add_to(state);
            state.counts.guesses = state.counts.guesses.saturating_sub(self.guesses);
        }
    }
}

/// Which slots may need to be counted.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Doubt {
    None,
    /// Those whose estimates may have drifted far.
    #[default]
    Drifted,
    /// All with guesses: a client has asked for the number, and nothing was guessed since.
    Guessed,
}

/// A key, and what the files were assumed to have of it.
type Guess = (Generation, KeyName, Counts);

/// What a lookup in memory has said about a write.
#[derive(Default)]
enum Lookup {
    #[default]
    New,
    Changes(Counts),
    Missed(Guess),
}

#[derive(Default)]
pub(crate) struct KeyCounts {
    /// The last lookup, for how many more writes it holds, and when it was made.
    last: Lookup,
    left: u8,
    looked_ms: u64,
    unchecked: Unchecked,
    /// The guesses about the memtable that is being flushed.
    pub frozen: Option<Check>,
    pub doubt: Cell<Doubt>,
}

impl KeyCounts {
    /// Counts the write of a row. `before` is what memory knows of the old one. Returns whether the key counts as new.
    #[inline]
    pub fn note(
        &mut self,
        effect: &Effect,
        before: &KnownRow,
        slots: &mut SlotTable,
        store: &Store,
        now_ms: u64,
    ) -> bool {
        let (after, existed) = match &effect.change {
            Change::Put(row) => (Counts::of_row(row), effect.existed),
            _ => (Counts::default(), Some(true)),
        };
        let change = match (existed, before) {
            (Some(false), _) | (None, KnownRow::Absent) => after,
            (_, KnownRow::Row(row)) => after.minus(Counts::of_row(row)),
            (Some(true), _) => self.guess_expiry(effect, after, slots.for_write(effect.table, effect.slot)),
            (None, KnownRow::Unknown) => {
                let state = slots.for_write(effect.table, effect.slot);
                let change = self.guess_unread(effect, after, state, store, now_ms);
                change.add_to(state);
                return change.keys > 0;
            }
        };
        if change != Counts::default() {
            change.add_to(slots.for_write(effect.table, effect.slot));
        }
        change.keys > 0
    }

    /// The change by a write to a key that has existed. Most keep their expiry, and a deleted one is like most in its slot.
    fn guess_expiry(&mut self, effect: &Effect, after: Counts, state: &mut SlotState) -> Counts {
        let before =
            if after.keys > 0 { after } else { Counts::of_key(2 * state.counts.expires > state.keys) };
        self.unchecked.note(effect, state, || (state.incarnation, KeyName::from_slice(&effect.name), before));
        self.note_guess(state);
        after.minus(before)
    }

    /// The change by a write that has not read its key. The first one in each millisecond is looked up, so at a low rate
    /// every one is.
    fn guess_unread(
        &mut self,
        effect: &Effect,
        after: Counts,
        state: &mut SlotState,
        store: &Store,
        now_ms: u64,
    ) -> Counts {
        let looks = self.left == 0 || self.looked_ms != now_ms;
        if looks {
            self.last = match store.row_cached(state.incarnation, &effect.name) {
                Ok(Cached::Absent) => Lookup::New,
                Ok(Cached::Found(row)) => Lookup::Changes(after.minus(Counts::of_row(&row))),
                // The check reports the error.
                Ok(Cached::Miss) | Err(_) => {
                    Lookup::Missed((state.incarnation, KeyName::from_slice(&effect.name), after))
                }
            };
            // A random distance, because clients may write in a pattern of fixed length.
            (self.looked_ms, self.left) = (now_ms, fastrand::u8(1..2 * WRITES_PER_LOOKUP));
        }
        self.left -= 1;
        if !looks || matches!(self.last, Lookup::Missed(_)) {
            self.note_guess(state);
        }
        match &self.last {
            Lookup::New => after,
            Lookup::Changes(change) => *change,
            Lookup::Missed(guess) => {
                self.unchecked.note(effect, state, || guess.clone());
                Counts::default()
            }
        }
    }

    fn note_guess(&self, state: &mut SlotState) {
        state.counts.guesses = state.counts.guesses.saturating_add(1);
        self.doubt.set(Doubt::Drifted);
    }

    /// Takes the guesses that are not checked yet. Must be called before their memtable is frozen, so that the check reads
    /// the files without it.
    pub fn take_check(&mut self, store: &Store) -> Option<Check> {
        self.left = 0;
        let unchecked = std::mem::take(&mut self.unchecked);
        (unchecked.count > 0).then(|| Check { unchecked, files: store.reader_with(Memtables::new()) })
    }

    /// Spares a slot that is being counted the correction of its guesses so far.
    pub fn forget(&mut self, generation: Generation) {
        self.unchecked.by_slot.remove(&generation);
    }
}

/// The guesses about rows that only the disk knows.
#[derive(Default)]
struct Unchecked {
    count: usize,
    by_slot: FxHashMap<Generation, (TableId, Slot, u64)>,
    /// Each is in it with the same probability.
    sample: Vec<(TableId, Guess)>,
}

impl Unchecked {
    fn note(&mut self, effect: &Effect, state: &SlotState, guess: impl FnOnce() -> Guess) {
        self.by_slot.entry(state.incarnation).or_insert((effect.table, effect.slot, 0)).2 += 1;
        self.count += 1;
        if self.sample.len() < SAMPLE {
            self.sample.push((effect.table, guess()));
        } else if let Some(replaced) = self.sample.get_mut(fastrand::usize(..self.count)) {
            *replaced = (effect.table, guess());
        }
    }
}

/// Guesses, and the files as they were before these writes.
pub(crate) struct Check {
    unchecked: Unchecked,
    files: Reader,
}

impl Check {
    /// Reads the sample, and corrects all guesses of a table by its mean error there. For the pool.
    pub fn run(self) -> Result<Vec<Correction>, StoreError> {
        let mut errors = FxHashMap::<TableId, MeanError>::default();
        for (table, (generation, name, guessed)) in &self.unchecked.sample {
            let row = found(self.files.with_snapshot(|view| view.row(*generation, name))?);
            let stored = row.as_ref().map(Counts::of_row).unwrap_or_default();
            let error = errors.entry(*table).or_default();
            (error.sum, error.samples) = (error.sum.plus(guessed.minus(stored)), error.samples + 1);
        }
        let correction = |(generation, (table, slot, writes))| {
            Some(Correction {
                table,
                slot,
                generation,
                counts: errors.get_mut(&table)?.of_next(writes),
                guesses: 0,
            })
        };
        let corrections = self.unchecked.by_slot.into_iter().filter_map(correction);
        Ok(corrections.filter(|correction| correction.counts != Counts::default()).collect())
    }
}

#[derive(Default)]
struct MeanError {
    sum: Counts,
    samples: i64,
    /// The writes that have had their share.
    writes: i64,
}

impl MeanError {
    /// The error of so many more writes. What is rounded off goes to the next ones.
    fn of_next(&mut self, writes: u64) -> Counts {
        let MeanError { sum, samples, writes: before } = *self;
        self.writes += writes as i64;
        let of =
            |writes| Counts { keys: sum.keys * writes / samples, expires: sum.expires * writes / samples };
        of(self.writes).minus(of(before))
    }
}
