//! Decides which time index entries compaction removes: those whose row no longer has that expiry time. SET
//! does not read the row that it replaces, so it leaves that row's entries behind.
//!
//! When in doubt, an entry stays, because without it the key would never be deleted.

use super::StoreError;
use super::families::Database;
use super::key::{Generation, row_key};
use super::lookup::{Cached, get_row, slot_entries, uncached};
use rustc_hash::FxHashSet;
use std::time::{Duration, Instant};

/// While all entries turn out to be needed, only one in this many is looked up.
const PASSED_MAX: u32 = 100;
/// How long one compaction may spend on looking up rows. The rows may have to be read from disk, and writes
/// stall when a shard's compactions fall far behind.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// The look-ups of one compaction.
pub(super) struct StaleExpiries {
    until: Instant,
    /// How many entries to skip between two lookups. It grows by one for each live entry and drops to zero at
    /// a stale one. Neighbouring entries were mostly written together, so they tend to be alike.
    passed: u32,
    to_pass: u32,
    /// The generations that slots use, loaded on demand.
    used: Option<FxHashSet<Generation>>,
}

impl StaleExpiries {
    pub fn new() -> StaleExpiries {
        StaleExpiries { until: Instant::now() + LOOKUP_TIME_MAX, passed: 0, to_pass: 0, used: None }
    }

    /// Whether an entry is known to be needed no more.
    pub fn contains(&mut self, db: &Database, expire_ms: u64, generation: Generation, name: &[u8]) -> bool {
        if self.to_pass > 0 {
            self.to_pass -= 1;
            return false;
        }
        if Instant::now() >= self.until {
            return false;
        }
        // An error is reported by whatever needs the row.
        let outdated = self.is_stale(db, expire_ms, generation, name).unwrap_or(false);
        self.passed = if outdated { 0 } else { (self.passed + 1).min(PASSED_MAX) };
        self.to_pass = self.passed;
        outdated
    }

    /// An entry is stale if the flushed row no longer has its expiry time. A command that sets the same time
    /// again writes a new entry, which is not affected when this one is removed.
    fn is_stale(
        &mut self,
        db: &Database,
        expire_ms: u64,
        generation: Generation,
        name: &[u8],
    ) -> Result<bool, StoreError> {
        // Before the row is read: a copy may get its rows, and then its slot, in between.
        let is_used = self.is_used(db, generation)?;
        Ok(match get_row(db, &db.lost.get(), &uncached(), &row_key(generation, name))? {
            Cached::Found(row) => row.expire_ms != Some(expire_ms) && row.field_expire_ms != Some(expire_ms),
            Cached::Absent => is_used,
            Cached::Miss => false,
        })
    }

    /// Whether a slot uses this generation. If none does, it may belong to a slot that is being copied, whose
    /// rows are ingested after their time index entries.
    fn is_used(&mut self, db: &Database, generation: Generation) -> Result<bool, StoreError> {
        let used = match self.used.take() {
            Some(used) => used,
            None => slot_entries(db)?.iter().map(|entry| entry.incarnation).collect(),
        };
        Ok(self.used.insert(used).contains(&generation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::key::Family;
    use crate::store::testing::{TestStore, slot_of};
    use crate::store::{Due, Row, Step, Store};
    use bytes::Bytes;
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    const USED: Generation = Generation(1);
    const COPIED: Generation = Generation(2);

    /// RocksDB compacts the time index after each flush.
    fn open(dir: &Path) -> TestStore {
        let mut filled = TestStore::open(dir);
        filled.slots.push(slot_of(USED));
        let reader = filled.store.reader();
        let each = [("level0_file_num_compaction_trigger", "1")];
        reader.open.db.set_options_cf(reader.open.family(Family::Time), &each).expect("it can be changed");
        filled
    }

    fn expiring(expire_ms: u64) -> Row {
        Row { expire_ms: Some(expire_ms), ..Row::string(Bytes::from_static(b"v")) }
    }

    fn entries(store: &Store) -> BTreeSet<(u64, Generation, Vec<u8>)> {
        let (reader, mut found) = (store.reader(), BTreeSet::new());
        let view = reader.view();
        let mut scan = view.due(Due { expire_ms: 0, incarnation: Generation::SYSTEM, name: b"" }, u64::MAX);
        while let Step::Item(due) = scan.next().expect("it can be read") {
            found.insert((due.expire_ms, due.incarnation, due.name.to_vec()));
        }
        found
    }

    /// Flushes until compaction has left no more than the given number of entries.
    fn shrink(filled: &mut TestStore, most: usize) {
        let begin = Instant::now();
        while entries(&filled.store).len() > most {
            assert!(begin.elapsed() < Duration::from_secs(60), "{} are left", entries(&filled.store).len());
            filled.put(USED, b"first", expiring(1));
            filled.put(USED, b"last", expiring(u64::MAX - 1));
            filled.flush(1);
        }
    }

    /// Rows get expiry times, lose them and get them again, and the process crashes at random points.
    #[test]
    fn whatever_happens_a_row_in_files_keeps_the_entry_of_its_moment() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut filled = open(dir.path());
        let mut random = fastrand::Rng::with_seed(20);
        let (mut rows, mut sealed) = (BTreeMap::new(), BTreeMap::new());
        for step in 0..1_000 {
            if random.u8(..20) == 0 {
                drop(filled);
                filled = open(dir.path());
                rows = sealed.clone();
            }
            for _ in 0..30 {
                let (name, moment) = (vec![random.u8(..50)], random.u64(1..20));
                if random.u8(..5) == 0 {
                    filled.delete(USED, &name);
                    rows.remove(&name);
                } else {
                    filled.put(USED, &name, expiring(moment));
                    rows.insert(name, moment);
                }
            }
            if random.bool() {
                filled.flush(1);
                sealed = rows.clone();
            }
            let found = entries(&filled.store);
            for (name, moment) in &sealed {
                assert!(found.contains(&(*moment, USED, name.clone())), "{name:?} at {moment}, step {step}");
            }
        }
        filled.flush(1);
        shrink(&mut filled, 2 * rows.len());
    }

    #[test]
    fn entries_wait_for_copied_rows_and_go_with_deleted_ones() {
        const NAMES: u32 = 1_000;
        let dir = tempfile::tempdir().expect("a directory");
        let mut filled = open(dir.path());
        let all = |fill: &mut dyn FnMut(&[u8])| (0..NAMES).for_each(|name| fill(&name.to_be_bytes()));
        all(&mut |name| filled.due.push(crate::store::testing::done(7, COPIED, name)));
        all(&mut |name| filled.put(USED, name, expiring(9)));
        filled.flush(1);
        all(&mut |name| filled.delete(USED, name));
        shrink(&mut filled, NAMES as usize + 50);
        let copied = entries(&filled.store).iter().filter(|(_, generation, _)| *generation == COPIED).count();
        assert_eq!(copied, NAMES as usize);
    }
}
