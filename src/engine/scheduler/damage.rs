//! What a node knows about damage in its files. The replication thread writes it, and no command on keys reads it.

use haypile_base::slot::set::TableSlots;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DamageReport {
    /// The slots that have lost ranges.
    pub slots: TableSlots,
    /// Why they are not healed yet. Empty until that has been tried.
    pub why_unhealed: String,
    /// The damaged files that could not be replaced yet, and why not. Which slots they concern is unknown.
    pub unreplaced_files: u64,
    pub why_unreplaced: String,
    /// Since the start: the files that were found damaged, and the ranges that other copies have healed.
    pub damaged_files: u64,
    pub healed_ranges: u64,
    pub scrub: ScrubReport,
}

impl DamageReport {
    pub fn is_damaged(&self) -> bool {
        !self.slots.is_empty() || self.unreplaced_files > 0
    }
}

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScrubReport {
    /// When the last scrub ended, also before the start. 0: never.
    pub ended_ms: u64,
    /// A scrub is to begin, at the first file.
    pub is_wanted: bool,
    /// While one runs: the bytes that it has verified, and about how many there are.
    pub progress: Option<(u64, u64)>,
    /// Why it does not get on. Empty if it does.
    pub error: String,
}

#[derive(Default)]
pub struct SharedDamage(Mutex<DamageReport>);

impl SharedDamage {
    pub fn get(&self) -> DamageReport {
        self.lock().clone()
    }

    pub fn lock(&self) -> MutexGuard<'_, DamageReport> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn request_scrub(&self) {
        self.lock().scrub.is_wanted = true;
    }
}
