//! What commands have missed in memory, and the core's disk ring does not take: read on the pool, and brought back to them.
//!
//! Must not know what the commands do with it.

use crate::store::{Brought, ColdRead, StoreError};
use std::time::{Duration, Instant};

/// A read that takes longer has waited for the device. Then each read is a job of its own, so that the device has many at
/// once. Quicker ones come from the kernel's page cache: waking a thread for each, and the core for each result, would
/// cost more than the reads.
const QUICK_NS: u64 = 30_000;
/// Quick reads that are one job.
const TOGETHER: usize = 8;
/// No single read counts as longer than this.
const NOTED_MAX: Duration = Duration::from_millis(1);

/// The reads of one core.
#[derive(Default)]
pub struct ColdReads {
    /// Those of this turn, each with the number of its task.
    waiting: Vec<(usize, ColdRead)>,
    /// What a read takes: a moving average, nanoseconds.
    average_ns: u64,
}

/// What one job has read, for each task.
pub struct ReadTogether {
    found: Vec<(usize, Result<Option<Brought>, StoreError>)>,
    took: Duration,
}

/// Some reads that are one job.
pub struct ReadJob(Vec<(usize, ColdRead)>);

impl ReadJob {
    pub fn run(self) -> ReadTogether {
        let began = Instant::now();
        let found = self.0.into_iter().map(|(task, read)| (task, read.read())).collect();
        ReadTogether { found, took: began.elapsed() }
    }
}

impl ColdReads {
    pub fn push(&mut self, task: usize, read: ColdRead) {
        self.waiting.push((task, read));
    }

    /// Makes jobs of what the turn has missed.
    pub fn take_jobs(&mut self) -> impl Iterator<Item = ReadJob> {
        let together = if self.average_ns < QUICK_NS { TOGETHER } else { 1 };
        let mut reads = self.waiting.drain(..);
        std::iter::from_fn(move || {
            (reads.len() > 0).then(|| ReadJob(reads.by_ref().take(together).collect()))
        })
    }

    /// Takes what a job has read, by task.
    pub fn found(&mut self, read: ReadTogether) -> Vec<(usize, Result<Option<Brought>, StoreError>)> {
        let each = (read.took / read.found.len() as u32).min(NOTED_MAX);
        self.average_ns = self.average_ns - self.average_ns / 8 + each.as_nanos() as u64 / 8;
        read.found
    }
}
