//! Pins: what compaction must not remove although the files say that it is garbage.
//!
//! RocksDB's snapshots do not stop a compaction filter. So whoever reads elements from one has a pin, and so has whoever
//! writes elements before the row that names them. Most pins keep only what they need: nothing that was garbage when they
//! began, and of other rows than their own nothing at all. Otherwise nothing would ever be removed while there is always
//! somebody who reads.

use super::key::{Family, Generation, Key, split_row_key};
use super::lookup::{family_of, is_past};
use super::memtable::Memtables;
use super::row::{Row, Version};
use rocksdb::{DB, ReadOptions, Snapshot};
use rustc_hash::FxHashSet;
use std::sync::{Arc, Mutex, PoisonError};

/// The pins of one store.
#[derive(Default)]
pub(super) struct Pins(Mutex<Vec<Arc<PinEntry>>>);

impl Pins {
    /// Adds a pin on the current state of the files.
    pub fn begin_now(&self, db: &Arc<DB>, keeps: Keeps) -> Arc<PinEntry> {
        self.begin(|| FileSnapshot::new(db.clone()), keeps)
    }

    /// Adds a pin on the snapshot of another one.
    pub fn begin_shared(&self, other: &PinEntry, keeps: Keeps) -> Arc<PinEntry> {
        self.begin(|| other.state.clone(), keeps)
    }

    fn begin(&self, state: impl FnOnce() -> Arc<FileSnapshot>, keeps: Keeps) -> Arc<PinEntry> {
        // Under the lock: a pin that a filter has not seen is of a later state than the row that the filter has read.
        let mut pins = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let held = Arc::new(PinEntry { state: state(), keeps });
        pins.push(held.clone());
        held
    }

    pub fn end(&self, held: &Arc<PinEntry>) {
        let mut pins = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pins.retain(|pin| !Arc::ptr_eq(pin, held));
    }

    /// The incarnations of which somebody reads rows that it has named. That may take long.
    pub fn generations(&self) -> FxHashSet<Generation> {
        let pins = self.all();
        let rows = pins.iter().flat_map(|pin| pin.rows());
        rows.filter_map(|row| split_row_key(row)).map(|(incarnation, _)| incarnation).collect()
    }

    pub fn all(&self) -> Vec<Arc<PinEntry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// What a pin keeps.
pub(super) enum Keeps {
    Everything,
    /// Elements that were in use in the files with these memtables over them, newest first, and those that come later.
    /// `rows`: the keys of the rows whose elements are needed; None: any may be.
    Used {
        rows: Option<Vec<Key>>,
        memtables: Memtables,
    },
}

/// The state of the files at some moment.
struct FileSnapshot {
    /// Before `db`, since fields are dropped in this order.
    snapshot: Snapshot<'static>,
    db: Arc<DB>,
}

impl FileSnapshot {
    fn new(db: Arc<DB>) -> Arc<FileSnapshot> {
        // SAFETY: the snapshot borrows the database, which stays where it is behind its `Arc`, and is closed only
        // after `snapshot` has been dropped. The longer lifetime never escapes: `PinEntry::snapshot` shortens it.
        let snapshot = unsafe { std::mem::transmute::<Snapshot<'_>, Snapshot<'static>>(db.snapshot()) };
        Arc::new(FileSnapshot { snapshot, db })
    }
}

/// One pin, with the state of the store when it began.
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

    /// Whether an element that is garbage now may go as far as this pin is concerned. One that was not there when the pin
    /// began stays: its row may be on its way.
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
        let mut read = ReadOptions::default();
        read.set_snapshot(snapshot);
        read.fill_cache(false);
        let found = db.get_pinned_cf_opt(family_of(db, Family::Element), element, &read);
        matches!(found, Ok(Some(_))) && is_past(db, &read, row, version)
    }
}
