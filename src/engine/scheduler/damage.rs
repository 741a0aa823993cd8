//! What a node knows about damage in its files. The replication thread writes it, and no command on keys reads it.

use haypile_base::slot::set::{self, TableSlots};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DamageReport {
    /// The slots that have lost ranges.
    pub slots: TableSlots,
    /// Internal: those of them that an operator is giving up. Their ranges stay until their broken keys are deleted.
    #[doc(hidden)]
    pub given_up: TableSlots,
    /// Why the lost ranges have not been fetched from another copy. Empty until that has been tried.
    pub why_unhealed: String,
    /// The damaged files that could not be replaced yet, and why not. Which slots they concern is unknown.
    pub unreplaced_files: u64,
    pub why_unreplaced: String,
    /// Since the start: the files that were found damaged, and the ranges that other copies have healed.
    pub damaged_files: u64,
    pub healed_ranges: u64,
    pub scrub: ScrubReport,
    pub copies: CopiesReport,
    /// The time of the last good backup or base of the archive, also before the start. 0: none.
    pub backed_up_ms: u64,
}

impl DamageReport {
    /// Internal: counts files that were just found damaged. No operator has given up what they lose, even in a slot whose
    /// salvage was interrupted.
    #[doc(hidden)]
    pub fn note_found(&mut self, files: u64) {
        self.damaged_files += files;
        self.unreplaced_files += files;
        if files > 0 {
            self.given_up.clear();
        }
    }

    /// Why damage remains. Empty if none does, or nothing has been tried yet.
    pub fn why_damaged(&self) -> &str {
        if self.unreplaced_files > 0 { &self.why_unreplaced } else { &self.why_unhealed }
    }

    /// The word that INFO shows.
    pub fn scrub_state(&self) -> &'static str {
        match self.scrub.progress {
            _ if self.scrub.is_wanted => "starting",
            Some(_) if self.copies.is_under_way => "comparing",
            Some(_) => "verifying",
            None => "idle",
        }
    }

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
    /// While a scrub runs: the bytes that it has verified, and an estimate of the total.
    pub progress: Option<(u64, u64)>,
    /// Why the scrub makes no progress. Empty if nothing stops it.
    pub error: String,
}

/// What comparing this node's copies with those of other nodes has found.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CopiesReport {
    /// By the address of the other node: slots that have other data there, at the same position.
    pub differing: BTreeMap<String, TableSlots>,
    /// In the current or last scrub: the slots that were compared with all replicas, and those that were not.
    pub compared: u64,
    pub uncompared: u64,
    /// Why the last of the `uncompared` slots could not be compared.
    pub error: String,
    /// The size of these slots in the files.
    pub bytes: u64,
    pub is_under_way: bool,
}

impl CopiesReport {
    pub fn differing_slots(&self) -> TableSlots {
        self.differing.values().fold(TableSlots::new(), |all, slots| set::union(&all, slots))
    }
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

    pub fn change_copies(&self, change: impl FnOnce(&mut CopiesReport)) {
        change(&mut self.lock().copies);
    }

    pub fn note_backup(&self, at_ms: u64) {
        let last_ms = &mut self.lock().backed_up_ms;
        *last_ms = at_ms.max(*last_ms);
    }

    pub fn request_scrub(&self) {
        self.lock().scrub.is_wanted = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};

    #[test]
    fn a_salvage_does_not_give_up_later_damage() {
        let mut report =
            DamageReport { given_up: set::of([(TableId(0), Slot(7))]), ..DamageReport::default() };
        report.note_found(0);
        assert_eq!(set::count(&report.given_up), 1);
        report.note_found(2);
        assert!(report.given_up.is_empty() && report.is_damaged());
    }
}
