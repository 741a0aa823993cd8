//! Reclaims the disk space of large collections that were deleted or overwritten, by compacting their key ranges one at
//! a time.
//!
//! The list is bounded and lives in memory only. A collection that is not on it gives its space back when there is
//! enough garbage in all (`scheduler/maintenance/reclaim.rs`), or when RocksDB rewrites old files (`store/options.rs`).

use haypile_base::limits::{GARBAGE_NAME_MAX_BYTES, GARBAGE_RANGES_MAX};
use haypile_base::metrics::shard::GarbageStats;
use haypile_storage::store::row::Version;
use haypile_storage::store::{Compacted, DeadElements, Generation};
use std::collections::VecDeque;

/// Pause before the next attempt while a reader still needs the elements.
const PINNED_AGAIN_MS: u64 = 1_000;
/// Pause before files that still hold some of the elements are compacted again.
const PARTLY_AGAIN_MS: u64 = 10_000;
const TRIES_MAX: u8 = 3;

/// The deleted large collections of one shard. `freed` and `left` are counters: see `GarbageStats`.
#[derive(Default)]
pub struct Garbage {
    /// In the order of their records, except for those that are being retried.
    waiting: VecDeque<Waiting>,
    /// What is being compacted.
    running: Option<Waiting>,
    /// Collections whose rows do not show whether they were large.
    unmeasured: Vec<DeadElements>,
    freed: u64,
    left: u64,
}

struct Waiting {
    /// The record that has deleted or overwritten it.
    lsn: u64,
    tries: u8,
    /// No attempt before this time.
    next_ms: u64,
    dead: DeadElements,
}

impl Garbage {
    /// The record at `lsn` has deleted the elements of this version of a key, and of all earlier ones.
    pub fn note(&mut self, lsn: u64, generation: Generation, name: &[u8], version: Version) {
        if self.waiting.len() >= GARBAGE_RANGES_MAX || name.len() > GARBAGE_NAME_MAX_BYTES {
            self.left += 1;
            return;
        }
        let dead = DeadElements { incarnation: generation, name: name.into(), version };
        self.waiting.push_back(Waiting { lsn, tries: 0, next_ms: 0, dead });
    }

    /// Like `note`, for a collection that is worth a compaction only if its elements are long.
    pub(crate) fn note_unmeasured(&mut self, generation: Generation, name: &[u8], version: Version) {
        if self.unmeasured.len() < GARBAGE_RANGES_MAX && name.len() <= GARBAGE_NAME_MAX_BYTES {
            self.unmeasured.push(DeadElements { incarnation: generation, name: name.into(), version });
        }
    }

    pub(crate) fn take_unmeasured(&mut self) -> Vec<DeadElements> {
        std::mem::take(&mut self.unmeasured)
    }

    /// Whether some deletions are not yet in RocksDB's files, which hold everything up to `persisted`. A flush would
    /// put them there.
    pub fn wants_flush(&self, persisted: u64) -> bool {
        self.waiting.back().is_some_and(|waiting| waiting.lsn > persisted)
    }

    pub fn stats(&self) -> GarbageStats {
        let waiting = (self.waiting.len() + usize::from(self.running.is_some())) as u64;
        GarbageStats { waiting, freed: self.freed, left: self.left }
    }

    pub fn reset_counters(&mut self) {
        (self.freed, self.left) = (0, 0);
    }

    /// A collection is being compacted.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Takes the next collection to compact: one whose deletion is flushed. A collection that is still being read does
    /// not hold up the others.
    pub fn next(&mut self, persisted: u64, now_ms: u64) -> Option<&DeadElements> {
        if self.running.is_some() {
            return None;
        }
        let is_due = |waiting: &Waiting| waiting.lsn <= persisted && now_ms >= waiting.next_ms;
        let at = self.waiting.iter().position(is_due)?;
        self.running = self.waiting.remove(at);
        self.running.as_ref().map(|waiting| &waiting.dead)
    }

    /// A compaction has ended; `None`: it has failed.
    pub fn ended(&mut self, how: Option<Compacted>, now_ms: u64) {
        let tried = self.running.take().expect("something was being compacted");
        match how {
            Some(Compacted::Done) => self.freed += 1,
            Some(Compacted::Pinned) => {
                self.waiting.push_front(Waiting { next_ms: now_ms + PINNED_AGAIN_MS, ..tried });
            }
            Some(Compacted::Partly) if tried.tries + 1 < TRIES_MAX => {
                let (next_ms, tries) = (now_ms + PARTLY_AGAIN_MS, tried.tries + 1);
                self.waiting.push_front(Waiting { next_ms, tries, ..tried });
            }
            Some(Compacted::Partly) | None => self.left += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noted(names: &[&str]) -> Garbage {
        let mut garbage = Garbage::default();
        for (at, name) in names.iter().enumerate() {
            garbage.note(at as u64 + 1, Generation(1), name.as_bytes(), Version(7));
        }
        garbage
    }

    fn next(garbage: &mut Garbage, persisted: u64, now_ms: u64) -> Option<&[u8]> {
        garbage.next(persisted, now_ms).map(|dead| &dead.name[..])
    }

    #[test]
    fn nothing_is_given_back_before_files_hold_its_end() {
        let mut garbage = noted(&["a", "b"]);
        assert!(garbage.wants_flush(1) && !garbage.wants_flush(2));
        assert_eq!(next(&mut garbage, 0, 0), None);
        assert_eq!(next(&mut garbage, 1, 0), Some(&b"a"[..]));
        assert_eq!(next(&mut garbage, 2, 0), None, "one after the other");
        garbage.ended(Some(Compacted::Done), 0);
        assert_eq!(next(&mut garbage, 1, 0), None);
        assert_eq!(next(&mut garbage, 2, 0), Some(&b"b"[..]));
    }

    #[test]
    fn what_a_reader_holds_up_waits_alone_and_what_stays_is_not_tried_for_ever() {
        let mut garbage = noted(&["a", "b"]);
        let mut now_ms = 5;
        for _ in 0..100 {
            assert_eq!(next(&mut garbage, 1, now_ms), Some(&b"a"[..]));
            garbage.ended(Some(Compacted::Pinned), now_ms);
            assert_eq!(next(&mut garbage, 1, now_ms), None);
            now_ms += PINNED_AGAIN_MS;
        }
        garbage.next(1, now_ms).expect("its time has come");
        garbage.ended(Some(Compacted::Pinned), now_ms);
        assert_eq!(next(&mut garbage, 2, now_ms), Some(&b"b"[..]));
        garbage.ended(Some(Compacted::Done), now_ms);
        for _ in 0..TRIES_MAX {
            assert_eq!(garbage.stats(), GarbageStats { waiting: 1, freed: 1, left: 0 });
            now_ms += PARTLY_AGAIN_MS;
            garbage.next(2, now_ms).expect("its time has come");
            garbage.ended(Some(Compacted::Partly), now_ms);
        }
        assert_eq!(garbage.stats(), GarbageStats { waiting: 0, freed: 1, left: 1 });
    }

    #[test]
    fn what_it_remembers_is_bounded() {
        let mut garbage = noted(&["x"; GARBAGE_RANGES_MAX + 3]);
        garbage.note(1, Generation(1), &[b'x'; GARBAGE_NAME_MAX_BYTES + 1], Version(7));
        assert_eq!(garbage.stats(), GarbageStats { waiting: GARBAGE_RANGES_MAX as u64, freed: 0, left: 4 });
    }
}
