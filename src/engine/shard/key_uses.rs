//! Remembers how recently or how often keys were used, for eviction, in a fixed amount of memory.
//!
//! A key's hash picks two cells of a table, and each use raises both. Other keys may raise them too, so the lower one
//! is the estimate, as in a count-min sketch. A key that is in use therefore never looks idle. The more keys there are
//! for each cell, the more idle ones look used, and the nearer eviction comes to a random choice among the idle ones.
//!
//! A cell holds a time. The clock counts uses, not seconds, so that it is as fine for a cache that turns over in a
//! minute as for one that takes a month. It also counts written bytes, since a few large keys among many small ones
//! replace all data with few uses. For LFU, a key's time is ahead of the clock by the logarithm of its count. All counts
//! thus decay as the clock advances, without a pass over the table.

use haypile_storage::store::Generation;
use std::hash::{BuildHasher, Hasher};

/// The cells of one key lie in one cache line.
const LINE_CELLS: usize = 32;
/// The clock advances about this often while as many keys are used as there are.
const TICKS_PER_ROUND: u64 = 64;
const TICK_MIN_USES: u64 = 16;
/// The same while as much is written as there is data, unless counts decay with the clock. It is more often, since the
/// keys that a volatile policy chooses from may be a small part of the data.
const TICKS_PER_ROUND_OF_BYTES: u64 = 512;
/// For LFU: counts halve in so many ticks, and no time is further ahead than this.
const HALF_LIFE_TICKS: f32 = 256.0;
const AHEAD_MAX_TICKS: u16 = 4096;
/// A cell that no key has raised.
const NEVER: u16 = 0;

/// What counts as a use, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Counted {
    LastUse,
    LastWrite,
    Frequency,
}

pub(crate) struct KeyUses {
    pub counted: Counted,
    cells: Box<[u16]>,
    hasher: foldhash::quality::RandomState,
    /// Cells keep only the low bits. A key that is idle for long may thus look recent for a moment.
    now: u64,
    /// The uses that have changed a cell since the last tick, and how many make a tick.
    uses: u64,
    tick_uses: u64,
    /// The same for the growth of the memtable.
    bytes: u64,
    tick_bytes: u64,
}

impl KeyUses {
    pub fn new(counted: Counted, bytes: usize) -> KeyUses {
        let cells = vec![NEVER; (bytes / size_of::<u16>()).max(1).next_multiple_of(LINE_CELLS)].into();
        KeyUses {
            counted,
            cells,
            hasher: Default::default(),
            now: 1 << 17,
            uses: 0,
            tick_uses: TICK_MIN_USES,
            bytes: 0,
            tick_bytes: u64::MAX,
        }
    }

    pub fn bytes(&self) -> usize {
        size_of_val(&*self.cells)
    }

    /// Sets the pace of the clock by the number of keys.
    pub fn set_keys(&mut self, keys: u64) {
        self.tick_uses = (keys.min(self.cells.len() as u64) / TICKS_PER_ROUND).max(TICK_MIN_USES);
    }

    /// Sets its other pace: see `note_growth`.
    pub fn set_round_bytes(&mut self, bytes: u64) {
        let ticks =
            if self.counted == Counted::Frequency { TICKS_PER_ROUND } else { TICKS_PER_ROUND_OF_BYTES };
        self.tick_bytes = bytes / ticks;
    }

    /// Notes that a write has added so much to the memtable.
    pub fn note_growth(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.bytes > self.tick_bytes {
            self.tick();
        }
    }

    /// The rank of a key that is used now for the first time.
    pub fn now(&self) -> u64 {
        self.now
    }

    fn tick(&mut self) {
        (self.now, self.uses, self.bytes) = (self.now + 1, 0, 0);
    }

    #[inline(never)]
    pub fn note(&mut self, generation: Generation, name: &[u8], is_write: bool) {
        let cells = self.cells_of(generation, name);
        let time = match self.counted {
            Counted::LastWrite if !is_write => return,
            Counted::LastUse | Counted::LastWrite => self.now,
            Counted::Frequency => {
                self.now + ((self.count(cells) + 1.0).log2() * HALF_LIFE_TICKS).round() as u64
            }
        };
        let mut has_changed = false;
        for at in cells {
            if self.time(at) < time {
                let before = std::mem::replace(
                    &mut self.cells[at],
                    if time as u16 == NEVER { u16::MAX } else { time as u16 },
                );
                has_changed |= before != self.cells[at];
            }
        }
        self.uses += u64::from(has_changed || self.now as u16 == NEVER);
        if self.uses >= self.tick_uses {
            self.tick();
        }
    }

    /// Keys with a lower rank are evicted first. It stays the same until the key, or one that shares its cells, is used.
    pub fn rank(&self, generation: Generation, name: &[u8]) -> u64 {
        self.earlier_time(self.cells_of(generation, name))
    }

    /// What OBJECT FREQ answers: with Redis's default factor, its counter begins at 5 and needs about 5 n² uses to rise by n.
    pub fn frequency(&self, generation: Generation, name: &[u8]) -> Option<u8> {
        let count = self.count(self.cells_of(generation, name));
        (self.counted == Counted::Frequency)
            .then(|| (5.0 * count.min(1.0) + (count / 5.0).sqrt()).round() as u8)
    }

    fn cells_of(&self, generation: Generation, name: &[u8]) -> [usize; 2] {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(name);
        hasher.write_u32(generation.0);
        let hash = hasher.finish();
        let line = ((u128::from(hash) * (self.cells.len() / LINE_CELLS) as u128) >> 64) as usize * LINE_CELLS;
        let half = LINE_CELLS / 2;
        [line + hash as usize % half, line + half + hash as usize / half % half]
    }

    fn earlier_time(&self, [one, other]: [usize; 2]) -> u64 {
        self.time(one).min(self.time(other))
    }

    fn count(&self, cells: [usize; 2]) -> f32 {
        ((self.earlier_time(cells) as i64 - self.now as i64) as f32 / HALF_LIFE_TICKS).exp2()
    }

    fn time(&self, at: usize) -> u64 {
        let latest =
            self.now + if self.counted == Counted::Frequency { u64::from(AHEAD_MAX_TICKS) } else { 0 };
        match self.cells[at] {
            NEVER => 0,
            cell => latest - u64::from((latest as u16).wrapping_sub(cell)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    fn uses(counted: Counted, bytes: usize) -> KeyUses {
        let mut uses = KeyUses::new(counted, bytes);
        uses.set_keys(4000);
        uses
    }

    fn note(uses: &mut KeyUses, keys: Range<u32>, is_write: bool) {
        keys.for_each(|key| uses.note(Generation(1), &key.to_be_bytes(), is_write));
    }

    fn ranks(uses: &KeyUses, keys: Range<u32>) -> Vec<u64> {
        let mut ranks: Vec<u64> = keys.map(|key| uses.rank(Generation(1), &key.to_be_bytes())).collect();
        ranks.sort_unstable();
        ranks
    }

    /// Whether nine in ten of the first keys come before all of the others.
    fn come_first(uses: &KeyUses, first: Range<u32>, others: Range<u32>) -> bool {
        let first = ranks(uses, first);
        first[first.len() * 9 / 10] < ranks(uses, others)[0]
    }

    #[test]
    fn a_read_counts_for_lru_and_not_for_lrm() {
        for (counted, first, others) in
            [(Counted::LastUse, 3000..4000, 0..1000), (Counted::LastWrite, 0..1000, 3000..4000)]
        {
            let mut uses = uses(counted, 1 << 20);
            note(&mut uses, 0..4000, true);
            note(&mut uses, 0..1000, false);
            assert!(come_first(&uses, first, others), "{counted:?}");
        }
    }

    #[test]
    fn frequent_keys_outlast_recent_ones_but_not_for_ever() {
        let mut uses = uses(Counted::Frequency, 1 << 22);
        (0..20).for_each(|_| note(&mut uses, 0..100, false));
        assert_eq!(uses.frequency(Generation(1), &7u32.to_be_bytes()), Some(7));
        note(&mut uses, 1000..5000, true);
        assert!(come_first(&uses, 4000..5000, 0..100));
        note(&mut uses, 5000..100_000, true);
        assert!(come_first(&uses, 0..100, 99_000..100_000));
    }

    #[test]
    fn keys_in_use_never_look_idle_in_a_crowded_table_or_when_the_clock_wraps() {
        let mut uses = uses(Counted::LastUse, 4 << 10);
        uses.now += u64::from(u16::MAX) - 100;
        for round in 0..100 {
            note(&mut uses, 1000 * (round + 1)..1000 * (round + 2), true);
            let before = uses.now;
            note(&mut uses, 0..50, false);
            assert!(ranks(&uses, 0..50)[0] + 1 >= before, "round {round}");
        }
        assert!(uses.now > 3 << 16);
    }
}
