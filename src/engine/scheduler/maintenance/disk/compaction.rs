//! Compacts all data of a shard or of one of its tables, when RocksDB's own compactions leave too much of what is
//! deleted. It goes in steps, so that other jobs get the pool's threads in between.

use super::data_size::DataSizes;
use crate::scheduler::context::Context;
use crate::scheduler::disk_use::Bounded;
use crate::scheduler::jobs::{Background, MaintenanceEvent};
use crate::scheduler::maintenance::flush::Flusher;
use crate::shard::state::Shard;
use haypile_storage::store::{Files, Generation};

const STEPS: usize = 16;
/// Unless it is urgent, a compaction begins only after a pause of this many times the duration of the last one.
const REST_FACTOR: u64 = 3;
/// The pause while a reader keeps deleted data in the files.
const READ_AGAIN_MS: u64 = 200;

#[derive(Default)]
pub struct Compaction {
    current: Option<Current>,
    rested_ms: u64,
}

struct Current {
    of: Bounded,
    /// From `DataSizes::begin_compaction`.
    begun: u64,
    begun_ms: u64,
    /// The compaction checks a guessed size. It must be thorough, because garbage that it leaves counts as data, and
    /// keys would be evicted for that.
    ends_guess: bool,
    /// The flush that puts all earlier deletions into the files, and `Files::sequence` after it.
    flush: u64,
    sequence: Option<u64>,
    /// The first and the last generation of each step that is left, in descending order.
    steps: Vec<(Generation, Generation)>,
    is_working: bool,
    next_ms: u64,
}

impl Compaction {
    pub(super) fn has_rested(&self, monotonic_ms: u64) -> bool {
        monotonic_ms >= self.rested_ms
    }

    /// Does nothing while another compaction is under way.
    pub(super) fn begin(
        &mut self,
        of: Bounded,
        sizes: &mut DataSizes,
        shard: &Shard,
        flusher: &mut Flusher,
        now_ms: u64,
    ) {
        if self.current.is_some() {
            return;
        }
        let mut all =
            of.map_or_else(|| shard.data.slots.generations(), |table| sizes.generations(table).collect());
        all.sort_unstable();
        let steps =
            all.chunks(all.len().div_ceil(STEPS).max(1)).rev().map(|step| (step[0], step[step.len() - 1]));
        let (steps, begun) = (steps.collect::<Vec<_>>(), sizes.begin_compaction(of));
        if steps.is_empty() {
            return sizes.end_compaction(of, begun);
        }
        let flush = flusher.request();
        self.current = Some(Current {
            of,
            begun,
            begun_ms: now_ms,
            ends_guess: sizes.get(of).is_some_and(|size| size.guessed_bytes() > 0),
            flush,
            sequence: None,
            steps,
            is_working: false,
            next_ms: 0,
        });
    }

    pub(super) fn advance(&mut self, shard: &Shard, flusher: &Flusher, context: &mut Context) {
        let Some(current) = &mut self.current else { return };
        if current.is_working
            || flusher.ended() < current.flush
            || context.clock.monotonic_ms() < current.next_ms
        {
            return;
        }
        current.is_working = true;
        let files = shard.data.store.files();
        let sequence = *current.sequence.get_or_insert_with(|| files.sequence());
        let (first, last) = *current.steps.last().expect("it ends with its last step");
        let is_last = current.steps.len() == 1;
        let compact = if current.ends_guess { Files::compact_fully } else { Files::compact };
        context.jobs.maintenance(Background::Compaction, shard.id, move || {
            let is_done = !files.is_read_before(sequence);
            if is_done {
                compact(&files, first, last);
            }
            if is_done && is_last {
                files.compact_time_index();
            }
            MaintenanceEvent::RangeCompacted { is_done }
        });
    }

    /// A step has ended. Without `is_done` it was skipped and is retried later, because an older snapshot would have
    /// kept the deleted data in the files.
    pub fn stepped(&mut self, is_done: bool, sizes: &mut DataSizes, monotonic_ms: u64) {
        let current = self.current.as_mut().expect("it lasts as long as its steps");
        current.is_working = false;
        match is_done {
            true => drop(current.steps.pop()),
            false => current.next_ms = monotonic_ms + READ_AGAIN_MS,
        }
        if let Some(ended) = self.current.take_if(|current| current.steps.is_empty()) {
            self.rested_ms = monotonic_ms + REST_FACTOR * (monotonic_ms - ended.begun_ms);
            sizes.end_compaction(ended.of, ended.begun);
        }
    }
}
