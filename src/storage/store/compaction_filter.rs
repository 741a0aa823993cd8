//! The compaction filter. It removes elements whose row is gone or refers to a newer version, stale entries
//! of the time index (`stale_expiries.rs`), all data of erased generations, and blobs that nothing refers to.
//!
//! The filter decides only by rows that are flushed. If it trusted a newer row in a memtable, a crash could
//! bring the old row back without its elements. For this to be correct, an element may be flushed before its
//! row only under a pin or a marker (`tx/unprepared.rs`). The filter never reads the clock, because expiry is a logged deletion.

use super::blobs::BlobKey;
use super::families::Database;
use super::key::{Family, Generation, Key, row_key, split_element_key, split_row_key, split_time_key};
use super::lookup::{Cached, flush_of_blob, follow, has_marker, is_past, uncached};
use super::memtable::Memtable;
use super::pace;
use super::pins::{PinEntry, Pins};
use super::row::Version;
use super::stale_expiries::StaleExpiries;
use super::stored::{Reference, Stored};
use haypile_base::knobs;
use haypile_base::util::{locked, yielding};
use rocksdb::ReadOptions;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rustc_hash::FxHashSet;
use std::collections::VecDeque;
use std::ffi::CStr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

/// Enough for a FLUSHALL of 16 databases with 1,024 slots each.
const LAST_ERASED_MAX: usize = 16_384;

/// State shared by a store and its compaction filters. It tells the filters what readers still need (`pins`)
/// and which generations are erased. Only compactions and pool jobs lock it.
#[derive(Default)]
pub(super) struct FilterState {
    /// Empty before the store is open and after it has closed.
    db: RwLock<Weak<Database>>,
    pub pins: Pins,
    erased: Mutex<ErasedSince>,
    /// While `knobs::are_on`: the last generations that were erased, oldest first.
    last_erased: Mutex<VecDeque<Generation>>,
    /// One entry for each `IngestGuard`.
    ingesting: Mutex<Vec<Ingesting>>,
    /// Compactions put the blobs of the flushes up to this one in place of their references.
    pub inlines_up_to: AtomicU64,
}

/// A memtable whose files RocksDB may have ingested for some column families, but not yet for all. None if it
/// is not known which rows it has.
type Ingesting = Option<Arc<Memtable>>;

/// What was erased since the time index was rewritten.
#[derive(Default)]
struct ErasedSince {
    generations: Arc<FxHashSet<Generation>>,
    bytes: u64,
}

impl FilterState {
    pub fn open(&self, db: &Arc<Database>) {
        *self.db.write().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(db);
    }

    /// Detaches the filters from the database. Afterwards no filter can hold the last reference to it, so no
    /// compaction thread ever closes it.
    pub fn close(&self) {
        *self.db.write().unwrap_or_else(PoisonError::into_inner) = Weak::new();
    }

    pub fn mark_erased(&self, generations: &[Generation]) {
        let mut erased = locked(&self.erased);
        Arc::make_mut(&mut erased.generations).extend(generations);
        if knobs::are_on() {
            let mut last = locked(&self.last_erased);
            last.extend(generations);
            let excess = last.len().saturating_sub(LAST_ERASED_MAX);
            last.drain(..excess);
        }
    }

    /// For an assertion: whether one of these generations is among the last that were erased.
    pub fn was_erased(&self, generations: FxHashSet<Generation>) -> bool {
        let last = locked(&self.last_erased);
        last.iter().any(|erased| generations.contains(erased))
    }

    /// Adds freed bytes to the total since `unmark_erased`. Returns that total and the number of erased
    /// generations.
    pub fn note_freed(&self, bytes: u64) -> (u64, usize) {
        let mut erased = locked(&self.erased);
        erased.bytes = erased.bytes.saturating_add(bytes);
        (erased.bytes, erased.generations.len())
    }

    /// Forgets the erased generations, once no data of them is left.
    pub fn unmark_erased(&self) {
        *locked(&self.erased) = ErasedSince::default();
    }

    fn erased(&self) -> Arc<FxHashSet<Generation>> {
        locked(&self.erased).generations.clone()
    }

    /// Runs a test against the database. Returns false if the database is not open, so that data is kept when
    /// in doubt.
    pub fn check(&self, is_so: impl FnOnce(&Database) -> bool) -> bool {
        let guard = self.db.read().unwrap_or_else(PoisonError::into_inner);
        guard.upgrade().is_some_and(|db| is_so(&db))
    }

    /// Whether the files may have elements of this key that are newer than its row or its marker.
    fn awaits_row(&self, generation: Generation, name: &[u8]) -> bool {
        let has_key = |memtable: &Arc<Memtable>| memtable.lsn(generation, name).is_some();
        locked(&self.ingesting).iter().any(|memtable| memtable.as_ref().is_none_or(has_key))
    }

    /// Whether an element of this row and version is garbage that no pin keeps.
    pub fn is_dead(&self, row: &Key, version: Version, element: &[u8]) -> bool {
        self.check(|db| {
            // The pins are looked up before the row is read, since one may end as soon as the row is in files, and again
            // afterwards, since one may have begun while the element was in use.
            let before = self.pins.all();
            // The same holds for a marker, which goes only after the row is there.
            !(version.is_unprepared() && has_marker(db, row, version))
                && is_past(db, &uncached(), row, version)
                && before.iter().chain(&self.pins.all()).all(|pin| pin.allows_removal(row, version, element))
        })
    }

    /// Whether neither the files nor a pinned snapshot refer to a blob, or it is of a dead element or an erased generation.
    pub fn is_blob_dead(&self, blob: &BlobKey<'_>) -> bool {
        let (family, key) = blob.entry();
        let owner = match family {
            Family::Row => split_row_key(&key).map(|(generation, name)| (generation, name, None)),
            _ => split_element_key(&key)
                .map(|(generation, name, version, _)| (generation, name, Some(version))),
        };
        // A flush ingests its references after its blobs.
        let Some((generation, name, version)) = owner.filter(|(of, name, _)| !self.awaits_row(*of, name))
        else {
            return false;
        };
        if self.erased().contains(&generation) {
            return true;
        }
        let is_unused = |db: &Database, pin: Option<&Arc<PinEntry>>| {
            let mut read = ReadOptions::default();
            pin.into_iter().for_each(|pin| read.set_snapshot(pin.snapshot()));
            flush_of_blob(db, &read, (family, &key)).is_ok_and(|flush| flush != Some(blob.flush))
        };
        // A reference never comes back, so a pin that begins after the first lookup needs none.
        self.check(|db| is_unused(db, None) && self.pins.all().iter().all(|pin| is_unused(db, Some(pin))))
            || version.is_some_and(|version| self.is_dead(&row_key(generation, name), version, &key))
    }
}

/// Held while RocksDB ingests a memtable's files one by one. Meanwhile compaction keeps time index entries
/// and the elements of the memtable's keys, since their rows may not be ingested yet. It must still remove those
/// of other keys: a busy shard ingests most of the time.
pub(super) struct IngestGuard {
    filter_state: Arc<FilterState>,
    memtable: Ingesting,
}

impl IngestGuard {
    pub fn new(filter_state: &Arc<FilterState>, memtable: Ingesting) -> IngestGuard {
        locked(&filter_state.ingesting).push(memtable.clone());
        IngestGuard { filter_state: filter_state.clone(), memtable }
    }
}

impl Drop for IngestGuard {
    fn drop(&mut self) {
        let address = |memtable: &Ingesting| memtable.as_ref().map(Arc::as_ptr);
        let mut all = locked(&self.filter_state.ingesting);
        if let Some(own) = all.iter().position(|memtable| address(memtable) == address(&self.memtable)) {
            all.swap_remove(own);
        }
    }
}

pub(super) struct Factory {
    pub family: Family,
    pub filter_state: Arc<FilterState>,
}

const NAME: &CStr = c"haypile.garbage";

impl CompactionFilterFactory for Factory {
    type Filter = Filter;

    fn create(&mut self, context: CompactionFilterContext) -> Filter {
        Filter {
            family: self.family,
            filter_state: self.filter_state.clone(),
            erased: self.filter_state.erased(),
            last: None,
            outdated: StaleExpiries::new(),
            inlines_up_to: self.filter_state.inlines_up_to.load(Relaxed),
            inlined: Vec::new(),
            is_paced: !context.is_manual_compaction,
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// The filter of one compaction.
pub(super) struct Filter {
    family: Family,
    filter_state: Arc<FilterState>,
    erased: Arc<FxHashSet<Generation>>,
    /// The last element's key without its sub, and whether it is garbage: elements of one version are adjacent.
    last: Option<(Key, bool)>,
    outdated: StaleExpiries,
    inlines_up_to: u64,
    /// What the last reference was replaced by.
    inlined: Vec<u8>,
    /// False if somebody has asked for this compaction, and may be waiting for the space.
    is_paced: bool,
}

impl Filter {
    fn is_garbage(&mut self, key: &[u8]) -> bool {
        match self.family {
            Family::Row => {
                split_row_key(key).is_some_and(|(generation, _)| self.erased.contains(&generation))
            }
            Family::Time => split_time_key(key).is_some_and(|(expire_ms, generation, name)| {
                let is_outdated = |db: &Database| self.outdated.contains(db, expire_ms, generation, name);
                let is_ingesting = !locked(&self.filter_state.ingesting).is_empty();
                self.erased.contains(&generation) || !is_ingesting && self.filter_state.check(is_outdated)
            }),
            Family::Element | Family::Piece => self.is_dead(key),
            Family::Blob => BlobKey::decode(key).is_some_and(|blob| self.filter_state.is_blob_dead(&blob)),
        }
    }

    /// A reference stays if its blob cannot be read.
    fn inline(&mut self, key: &[u8], reference: Reference<'_>) -> Decision {
        let is_read = self.filter_state.check(|db| {
            let Ok(Cached::Found(entry)) = follow(db, &uncached(), (self.family, key), reference) else {
                return false;
            };
            self.inlined = Stored::Entry(&entry).encode().into_owned();
            true
        });
        if !is_read {
            return Decision::Keep;
        }
        // SAFETY: RocksDB copies the bytes before it calls this filter again or drops it.
        Decision::Change(unsafe { &*std::ptr::from_ref(&self.inlined[..]) })
    }

    /// What is dead stays dead, so the answer for one element holds for the others of its version.
    fn is_dead(&mut self, element: &[u8]) -> bool {
        if let Some((head, dead)) = &self.last
            && element.starts_with(head)
        {
            return *dead;
        }
        let Some((generation, name, version, sub)) = split_element_key(element) else { return false };
        let dead = self.erased.contains(&generation)
            || !self.filter_state.awaits_row(generation, name)
                && self.filter_state.is_dead(&row_key(generation, name), version, element);
        self.last = Some((Key::from_slice(&element[..element.len() - sub.len()]), dead));
        dead
    }
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        yielding::step();
        if self.is_paced {
            pace::step(key.len() + value.len());
        }
        match if self.family == Family::Blob { Stored::Entry(value) } else { Stored::decode(value) } {
            Stored::Void => Decision::Remove,
            _ if self.is_garbage(key) => Decision::Remove,
            Stored::Reference(reference) if reference.flush <= self.inlines_up_to => {
                self.inline(key, reference)
            }
            Stored::Reference(_) | Stored::Entry(_) => Decision::Keep,
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
