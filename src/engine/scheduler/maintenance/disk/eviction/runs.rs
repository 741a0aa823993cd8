//! Chooses where a sample for eviction is read. A sample consists of *runs* of adjacent rows.
//!
//! Each run is in a slot that is picked at random, by its number of keys, and continues where the last one there ended.
//! So every key gets its turn, however its name sorts. Neighbouring names are often used alike, and so a sample needs
//! runs from many places: if there are few slots, each has several positions.

use crate::scheduler::context::Context;
use crate::scheduler::disk_use::Bounded;
use crate::shard::state::Shard;
use haypile_base::limits::SCAN_POSITIONS_MAX_BYTES;
use haypile_storage::store::{ExpiryEntry, Files, Generation, RUN_ROWS, RunStart, Sample, StoreError};
use rustc_hash::FxHashMap;

/// The most runs of one sample, and the least number of positions that a shard has.
const RUNS: usize = 64;
/// The weight of one key when a slot is picked. A slot that seems empty has weight 1 rather than 0, because its number
/// of keys is only an estimate.
const KEY_WEIGHT: usize = 16;
/// If the runs have fewer keys with a TTL than this, such keys are cheaper to find in the time index.
const EXPIRING_MIN: usize = 8;

/// A generation, and the number of one of its positions.
type Position = (Generation, usize);

#[derive(Default)]
pub(super) struct Runs {
    starts: FxHashMap<Position, RunStart>,
    /// The memory of `starts`.
    bytes: usize,
    /// The positions of the sample that is being read.
    chosen: Vec<Position>,
    next_in_index: Option<ExpiryEntry>,
}

/// What the pool reads for one sample.
pub(super) struct Choice {
    runs: Vec<(Generation, RunStart)>,
    /// The generations of all slots from which keys may be evicted.
    generations: Vec<Generation>,
    next_in_index: Option<ExpiryEntry>,
}

impl Choice {
    /// `is_volatile`: only keys with a TTL are of use.
    pub fn read(mut self, files: &Files, is_volatile: bool, compression: f64) -> Result<Sample, StoreError> {
        let mut sample = files.sample(&self.runs, compression)?;
        sample.rows.retain(|row| !is_volatile || row.expire_ms.is_some());
        if !is_volatile || sample.rows.len() >= EXPIRING_MIN {
            return Ok(Sample { next_in_index: self.next_in_index, ..sample });
        }
        self.generations.sort_unstable();
        let Sample { rows, next_in_index, .. } =
            files.sample_expiring(&self.generations, self.next_in_index, compression)?;
        let rows = std::cmp::max_by_key(sample.rows, rows, Vec::len);
        Ok(Sample { rows, next_in_index, next: sample.next })
    }
}

impl Runs {
    pub fn choose(&mut self, of: Bounded, shard: &Shard, context: &Context) -> Choice {
        // Each slot that may be written, with its keys and the sum of weights up to it.
        let (mut slots, mut all_keys, mut weights) = (Vec::new(), 0, 0);
        for table in shard.data.slots.all_tables().filter(|table| of.is_none_or(|of| of == *table)) {
            for (_, state) in
                shard.data.slots.used(table).filter(|(slot, _)| context.map.may_write(table, *slot))
            {
                let keys = state.keys.max(1) as usize;
                all_keys += keys;
                weights += if state.keys > 0 { KEY_WEIGHT * keys } else { 1 };
                slots.push((state.incarnation, keys, weights));
            }
        }
        self.chosen.clear();
        let mut runs = Vec::new();
        for _ in 0..if slots.is_empty() { 0 } else { RUNS } {
            let weight = fastrand::usize(..weights);
            let (generation, keys, _) = slots[slots.partition_point(|(.., upto)| *upto <= weight)];
            let positions = (RUNS * keys).div_ceil(all_keys).min(keys / RUN_ROWS).max(1);
            let position = (generation, fastrand::usize(..positions));
            if !self.chosen.contains(&position) {
                // If all slots began alike, the first samples would have only names with the same prefix.
                let first =
                    if position.1 > 0 || fastrand::bool() { RunStart::Anywhere } else { RunStart::First };
                runs.push((generation, self.starts.get(&position).cloned().unwrap_or(first)));
                self.chosen.push(position);
            }
        }
        let generations = slots.into_iter().map(|(generation, ..)| generation).collect();
        Choice { runs, generations, next_in_index: self.next_in_index.take() }
    }

    /// Notes where the chosen runs have ended, as far as they were read.
    pub fn continue_at(&mut self, next: Vec<RunStart>, next_in_index: Option<ExpiryEntry>) {
        self.next_in_index = next_in_index;
        let bytes = |start: &RunStart| {
            2 * size_of::<(Position, RunStart)>()
                + if let RunStart::After(name) = start { name.len() } else { 0 }
        };
        // This also drops the positions of slots that were emptied or have moved.
        if self.bytes > SCAN_POSITIONS_MAX_BYTES {
            (self.starts, self.bytes) = Default::default();
        }
        for (position, start) in self.chosen.drain(..).zip(next) {
            self.bytes += bytes(&start);
            self.bytes -= self.starts.insert(position, start).as_ref().map_or(0, bytes);
        }
    }
}
