//! Pins keep compaction from removing elements that the files show to be garbage, but that are still needed.
//!
//! RocksDB's snapshots do not stop a compaction filter. So a reader of a snapshot holds a pin, and so does a
//! writer that stores elements before the row that refers to them. Most pins keep only what they need: no
//! element that was already garbage when the pin was taken, and no element of unrelated rows. Otherwise a
//! steady stream of overlapping readers would keep compaction from ever removing anything.

use super::families::Database;
use super::key::{Family, Generation, Key, split_row_key};
use super::lookup::{Cached, find, is_past, uncached};
use super::memtable::Memtables;
use super::row::{Row, Version};
use haypile_base::util::locked;
use rocksdb::Snapshot;
use rustc_hash::FxHashSet;
use std::sync::{Arc, Mutex};

/// The pins of one store.
#[derive(Default)]
pub(super) struct Pins(Mutex<Vec<Arc<PinEntry>>>);

impl Pins {
    /// Adds a pin on the current state of the files.
    pub fn begin_now(&self, db: &Arc<Database>, keeps: Keeps) -> Arc<PinEntry> {
        self.begin(|| FileSnapshot::new(db.clone()), keeps)
    }

    /// Adds a pin on the snapshot of another one.
    pub fn begin_shared(&self, other: &PinEntry, keeps: Keeps) -> Arc<PinEntry> {
        self.begin(|| other.state.clone(), keeps)
    }

    fn begin(&self, state: impl FnOnce() -> Arc<FileSnapshot>, keeps: Keeps) -> Arc<PinEntry> {
        // The snapshot is taken under the lock, so a pin that a filter has not seen is newer than the row
        // that the filter has read.
        let mut pins = locked(&self.0);
        let held = Arc::new(PinEntry { state: state(), keeps });
        pins.push(held.clone());
        held
    }

    pub fn end(&self, held: &Arc<PinEntry>) {
        locked(&self.0).retain(|pin| !Arc::ptr_eq(pin, held));
    }

    /// The generations that contain rows which a pin lists. The readers of such rows may take a long time.
    pub fn generations(&self) -> FxHashSet<Generation> {
        let pins = self.all();
        let rows = pins.iter().flat_map(|pin| pin.rows());
        rows.filter_map(|row| split_row_key(row)).map(|(generation, _)| generation).collect()
    }

    pub fn all(&self) -> Vec<Arc<PinEntry>> {
        locked(&self.0).clone()
    }
}

/// What a pin keeps.
pub(super) enum Keeps {
    Everything,
    /// The elements that were live when the pin was taken, going by the files and these memtables (newest
    /// first), and all elements written later. `rows` lists the keys of the rows whose elements are needed;
    /// None means all rows.
    Used {
        rows: Option<Vec<Key>>,
        memtables: Memtables,
    },
}

/// A RocksDB snapshot that keeps its database open.
struct FileSnapshot {
    /// Before `db`, since fields are dropped in this order.
    snapshot: Snapshot<'static>,
    db: Arc<Database>,
}

impl FileSnapshot {
    fn new(db: Arc<Database>) -> Arc<FileSnapshot> {
        // SAFETY: the snapshot borrows the database, which stays where it is behind its `Arc`, and is closed only
        // after `snapshot` has been dropped. The longer lifetime never escapes: `PinEntry::snapshot` shortens it.
        let snapshot = unsafe { std::mem::transmute::<Snapshot<'_>, Snapshot<'static>>(db.snapshot()) };
        Arc::new(FileSnapshot { snapshot, db })
    }
}

/// One pin, with a snapshot of the files from when it was taken.
pub(super) struct PinEntry {
    state: Arc<FileSnapshot>,
    keeps: Keeps,
}

impl PinEntry {
    pub fn snapshot(&self) -> &Snapshot<'_> {
        &self.state.snapshot
    }

    fn rows(&self) -> &[Key] {
        match &self.keeps {
            Keeps::Used { rows: Some(rows), .. } => rows,
            _ => &[],
        }
    }

    /// Whether this pin allows compaction to remove an element that is garbage now. An element that did not
    /// exist when the pin was taken must stay, because its row may not be flushed yet.
    pub fn allows_removal(&self, row: &Key, version: Version, element: &[u8]) -> bool {
        let Keeps::Used { rows, memtables } = &self.keeps else { return false };
        if rows.as_ref().is_some_and(|rows| !rows.contains(row)) {
            return true;
        }
        let written = |(of, name)| memtables.iter().find_map(|memtable| memtable.row(of, name));
        if let Some(written) = split_row_key(row).and_then(written) {
            return written.as_ref().and_then(Row::version) != Some(version);
        }
        let FileSnapshot { snapshot, db } = &*self.state;
        let mut read = uncached();
        read.set_snapshot(snapshot);
        let found = find(db, &db.lost.get(), &read, Family::Element, element);
        matches!(found, Ok(Cached::Found(_))) && is_past(db, &read, row, version)
    }
}
