//! Counts the rows of slots in a snapshot, to replace their estimates.

use super::data::Data;
use super::key_counts::{Correction, Counts, Doubt};
use super::slot_table::{SlotState, SlotTable};
use super::snapshot::ReaderGuard;
use haypile_storage::store::{KeyName, Reader, Step, StoreError, View};
use std::time::{Duration, Instant};

/// Wrong guesses mostly cancel out. After so many for each key, and some more, the error may reach a percent.
const GUESSES_PER_KEY: u64 = 8;
const GUESSES_MIN: u64 = 1024;
/// With fewer guesses than one for so many keys, a slot is not even counted for a client.
const KEYS_PER_GUESS: u64 = 100;
/// One snapshot serves slots with about so many rows. Beginning a slot costs as much as `ROWS_PER_SLOT`.
const ROWS_PER_COUNT: i64 = 20_000;
const ROWS_PER_SLOT: i64 = 20;
/// After this, other jobs of the pool go first.
const JOB_MAX: Duration = Duration::from_millis(5);

/// The result of a job that checks or counts.
#[derive(Default)]
pub struct Corrected {
    pub(crate) corrections: Vec<Correction>,
    pub(crate) rest: Option<Box<SlotCount>>,
}

pub(crate) struct SlotCount {
    reader: Reader,
    _reading: ReaderGuard,
    /// Each has the rows that are counted so far, less the estimates at the snapshot. The last one is next.
    slots: Vec<Correction>,
    after: Option<KeyName>,
}

impl SlotCount {
    /// None if no slot needs it.
    pub fn begin(data: &mut Data, reading: ReaderGuard) -> Option<Box<SlotCount>> {
        let (doubt, mut rows) = (data.key_counts.doubt.get(), 0);
        let of_table = |table| data.slots.filled(table).map(move |(slot, state)| (table, slot, state));
        let (mut slots, lost) = (Vec::new(), data.store.lost());
        for (table, slot, state) in data
            .slots
            .all_tables()
            .flat_map(of_table)
            .filter(|(.., state)| is_due(state, doubt) && !lost.meets(state.incarnation))
        {
            let counts = Counts { keys: -state.keys, expires: -state.counts.expires };
            slots.push(Correction {
                table,
                slot,
                generation: state.incarnation,
                counts,
                guesses: state.counts.guesses,
            });
            rows += state.keys.max(0) + ROWS_PER_SLOT;
            if rows >= ROWS_PER_COUNT {
                break;
            }
        }
        slots.first()?;
        slots.iter().for_each(|slot| data.key_counts.forget(slot.generation));
        let reader = data.reader(slots.iter().map(|slot| slot.generation));
        Some(Box::new(SlotCount { reader, _reading: reading, slots, after: None }))
    }

    /// False once one of its slots was emptied or replaced: the count would then keep the old data from being erased.
    pub fn is_current(&self, slots: &SlotTable) -> bool {
        self.slots.iter().all(|slot| slot.applies_to(slots))
    }

    /// Counts for a while. For the pool.
    pub fn go_on(mut self: Box<Self>) -> Result<Corrected, StoreError> {
        let (until, mut corrections) = (Instant::now() + JOB_MAX, Vec::new());
        while let Some(slot) = self.slots.last_mut() {
            self.after = self.reader.with_snapshot(|view| count(view, slot, self.after.as_deref(), until))?;
            corrections.extend(self.slots.pop_if(|_| self.after.is_none()));
            if Instant::now() >= until {
                break;
            }
        }
        Ok(Corrected { corrections, rest: (!self.slots.is_empty()).then_some(self) })
    }
}

fn is_due(state: &SlotState, doubt: Doubt) -> bool {
    let (guesses, keys) = (u64::from(state.counts.guesses), state.keys.max(0) as u64);
    guesses >= (keys * GUESSES_PER_KEY + GUESSES_MIN).min(u32::MAX.into())
        || doubt == Doubt::Guessed && guesses * KEYS_PER_GUESS > keys
}

/// Adds a slot's rows to its correction. Returns the last name if the time is over first.
fn count(
    view: &View<'_>,
    slot: &mut Correction,
    after: Option<&[u8]>,
    until: Instant,
) -> Result<Option<KeyName>, StoreError> {
    const ROWS_PER_CLOCK: i64 = 64;
    let mut rows = view.rows(slot.generation, after);
    while let Step::Item(item) = rows.next()? {
        slot.counts = slot.counts.plus(Counts::of_key(item.head()?.expire_ms.is_some()));
        if slot.counts.keys % ROWS_PER_CLOCK == 0 && Instant::now() >= until {
            return Ok(Some(KeyName::from_slice(item.name)));
        }
    }
    // The estimate falls when these are deleted.
    slot.counts.keys += view.transaction_records(slot.generation)?.len() as i64;
    Ok(None)
}
