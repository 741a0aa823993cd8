//! The element cache, in three parts: single elements that no memtable has; complete indexes, that is, the counted
//! buckets of a collection (`types/counted.rs`), which every change by position reads; and runs of adjacent elements,
//! which serve range reads (`runs.rs`).
//!
//! An element's *sub* is its subkey within the collection. The owning core updates the cache with each write, so it is
//! never stale. It may evict anything.

use super::runs::{Reach, Recorder, Runs};
use bytes::Bytes;
use foldhash::fast::RandomState;
use haypile_base::error::Stop;
use haypile_base::limits::INDEX_MAX_ENTRIES;
use haypile_io::runtime::reaper;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{Subs, Visit};
use haypile_storage::store::{ElementKey, ElementParts, ElementRange, Elements, Generation, element_head};
use quick_cache::unsync::Cache;
use quick_cache::{Lifecycle, Weighter};
use smallvec::SmallVec;

/// First byte of the subs of an index's entries.
pub const INDEX_TAG: u8 = 3;

/// The common start of the keys of a collection's elements: everything before the sub.
type Head = SmallVec<[u8; 48]>;

/// What memory knows of an index.
pub enum Index {
    Whole(Elements),
    /// It has too many entries.
    Large,
}

#[derive(Clone)]
struct Weigh;

const ENTRY_OVERHEAD_BYTES: u64 = 160;
const INDEX_ENTRY_BYTES: u64 = 128;
/// An index takes at least as much memory as one with this many entries.
const INDEX_MIN_ENTRIES: u64 = 16;

impl Weighter<ElementKey, Bytes> for Weigh {
    fn weight(&self, key: &ElementKey, value: &Bytes) -> u64 {
        ENTRY_OVERHEAD_BYTES + (key.len() + value.len()) as u64
    }
}

impl Weighter<Head, Index> for Weigh {
    fn weight(&self, head: &Head, index: &Index) -> u64 {
        let entries = match index {
            Index::Whole(entries) => (entries.count() as u64).max(INDEX_MIN_ENTRIES),
            Index::Large => 0,
        };
        ENTRY_OVERHEAD_BYTES + head.len() as u64 + entries * INDEX_ENTRY_BYTES
    }
}

impl Weighter<Head, Runs> for Weigh {
    fn weight(&self, head: &Head, runs: &Runs) -> u64 {
        ENTRY_OVERHEAD_BYTES + (head.len() + runs.bytes()) as u64
    }
}

/// Frees evicted runs on the reaper's thread: one collection's may be a hundred thousand allocations.
#[derive(Clone, Default)]
struct FreeElsewhere;

impl Lifecycle<Head, Runs> for FreeElsewhere {
    type RequestState = ();

    fn on_evict(&self, (): &mut (), _: Head, runs: Runs) {
        free(runs);
    }
}

fn free(runs: Runs) {
    if runs.bytes() >= reaper::WORTH_BYTES {
        reaper::free(runs);
    }
}

pub struct HotElements {
    elements: Cache<ElementKey, Bytes, Weigh, RandomState>,
    /// First bytes of the subs that `elements` has ever held: a write with another one need not look there.
    tags: [bool; 256],
    indexes: Cache<Head, Index, Weigh, RandomState>,
    runs: Cache<Head, Runs, Weigh, RandomState, FreeElsewhere>,
    element_max_bytes: u64,
    /// The most memory for the runs of one collection.
    runs_max_bytes: usize,
}

impl HotElements {
    /// A third of the bytes each for elements, indexes and runs.
    pub fn new(max_bytes: u64) -> HotElements {
        let third = max_bytes / 3;
        let items = (third / 512).clamp(16, 1 << 20) as usize;
        let mut elements = Cache::with(items, third, Weigh, RandomState::default(), Default::default());
        // As in `Hot::new`: takes address space, not memory.
        elements.reserve((third / ENTRY_OVERHEAD_BYTES) as usize + items);
        let indexes = Cache::with(items.min(4096), third, Weigh, RandomState::default(), Default::default());
        let runs = Cache::with(items.min(4096), third, Weigh, RandomState::default(), FreeElsewhere);
        HotElements {
            elements,
            tags: [false; 256],
            indexes,
            runs,
            element_max_bytes: third / 64,
            runs_max_bytes: (third / 2) as usize,
        }
    }

    /// An element, if the cache can tell: `Some(None)` if there is none.
    pub fn element(&mut self, key: &ElementKey) -> Option<Option<Bytes>> {
        // The hash table is large even while it is empty, and each lookup there is a CPU cache miss.
        if !self.elements.is_empty()
            && let Some(value) = self.elements.get(key)
        {
            return Some(Some(value.clone()));
        }
        if self.runs.is_empty() {
            return None;
        }
        let (head, sub) = key.split();
        Some(self.runs.get(head)?.element(sub)?.cloned())
    }

    /// Visits as much of a range as runs cover.
    pub fn visit(&mut self, range: &ElementRange, subs: &Subs, visit: &mut Visit<'_>) -> Result<Reach, Stop> {
        match self.runs.get(range.head()) {
            Some(runs) => runs.visit(subs, visit),
            None => Ok(Reach::Rest(subs.clone())),
        }
    }

    /// Caches as a run what a scan of these subs has read in this turn. `ended` means that the scan reached the end of
    /// the range.
    pub fn fill_runs(&mut self, range: &ElementRange, subs: &Subs, passed: Recorder, ended: bool) {
        if passed.is_full() {
            return;
        }
        let head = Head::from_slice(range.head());
        if self.runs.peek(&head).is_none() {
            self.runs.insert(head.clone(), Runs::default());
        }
        // The cache drops an entry that does not fit.
        let Some(mut runs) = self.runs.get_mut(&head) else { return };
        if runs.bytes() >= self.runs_max_bytes {
            free(std::mem::take(&mut *runs));
        }
        passed.end(subs, ended, &mut runs);
    }

    /// Caches an element that was read from RocksDB in this turn.
    pub fn fill(&mut self, key: ElementKey, value: &Bytes) {
        if value.len() as u64 <= self.element_max_bytes {
            if let Some(tag) = key.split().1.first() {
                self.tags[usize::from(*tag)] = true;
            }
            self.elements.insert(key, value.clone());
        }
    }

    /// Removes an element that a memtable now has: no single element is both there and here.
    pub fn forget(&mut self, at: ElementParts<'_>) {
        if !self.elements.is_empty() && at.sub.first().is_none_or(|tag| self.tags[usize::from(*tag)]) {
            self.elements.remove(&at.key());
        }
    }

    /// Drops the runs and the index of a collection.
    pub fn forget_ranges(&mut self, generation: Generation, name: &[u8], version: Version) {
        let head = &element_head(generation, name, version)[..];
        self.indexes.remove(head);
        self.runs.remove(head).into_iter().for_each(|(_, runs)| free(runs));
    }

    /// Updates runs and indexes after a write.
    pub fn write(&mut self, at: ElementParts<'_>, value: Option<&Bytes>) {
        let (sub, is_of_index) = (at.sub, at.sub.first() == Some(&INDEX_TAG));
        if self.runs.is_empty() && (!is_of_index || self.indexes.is_empty()) {
            return;
        }
        let head = &element_head(at.incarnation, at.name, at.version)[..];
        if let Some(mut runs) = self.runs.get_mut(head) {
            runs.write(sub, value);
        }
        if is_of_index
            && let Some(mut index) = self.indexes.get_mut(head)
            && let Index::Whole(entries) = &mut *index
        {
            // Written as new entries, so that deletions leave no tombstones.
            entries.write(sub, value, true);
            if entries.count() > INDEX_MAX_ENTRIES {
                *index = Index::Large;
            }
        }
    }

    /// Whether these subs are entries of an index.
    pub fn is_of_index(subs: &Subs) -> bool {
        subs.from.first() == Some(&INDEX_TAG) && subs.to[..] <= [INDEX_TAG + 1][..]
    }

    /// `head`: what the keys of its elements begin with.
    pub fn index(&mut self, head: &[u8]) -> Option<&Index> {
        self.indexes.get(head)
    }

    pub fn fill_index(&mut self, head: &[u8], index: Index) {
        self.indexes.insert(Head::from_slice(head), index);
    }

    pub fn bytes(&self) -> u64 {
        self.elements.weight() + self.indexes.weight() + self.runs.weight()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::Key;

    fn key(sub: &[u8]) -> ElementKey {
        ElementKey::new(Generation(1), b"k", Version(7), sub)
    }

    fn head() -> Key {
        element_head(Generation(1), b"k", Version(7))
    }

    #[test]
    fn what_was_read_follows_what_is_written() {
        let mut hot = HotElements::new(1 << 20);
        let (old, new) = (Bytes::from_static(b"old"), Bytes::from_static(b"new"));
        let at = key(b"\x01a");
        hot.fill(at.clone(), &old);
        assert_eq!(hot.element(&at), Some(Some(old.clone())));
        hot.forget(at.parts());
        assert_eq!(hot.element(&at), None);
        let (subs, range) =
            (Subs::new(b"\x01", b"\x02"), ElementRange::below(&head(), &Subs::new(b"\x01", b"\x02")));
        let mut passed = Recorder::new();
        passed.note(b"\x01a", &old);
        hot.fill_runs(&range, &subs, passed, true);
        assert_eq!(hot.element(&at), Some(Some(old)));
        hot.write(at.parts(), Some(&new));
        assert_eq!(hot.element(&at), Some(Some(new)));
        hot.write(at.parts(), None);
        assert_eq!(hot.element(&at), Some(None));
    }

    #[test]
    fn an_index_follows_until_it_is_too_large() {
        let mut hot = HotElements::new(64 << 20);
        hot.fill_index(&head(), Index::Whole(Elements::default()));
        let value = Bytes::from_static(b"v");
        for at in 0..=INDEX_MAX_ENTRIES as u32 {
            let sub = [&[INDEX_TAG][..], &at.to_be_bytes()].concat();
            hot.write(key(&sub).parts(), Some(&value));
            let Some(Index::Whole(entries)) = hot.index(&head()) else { break };
            assert_eq!(entries.count(), at as usize + 1);
        }
        assert!(matches!(hot.index(&head()), Some(Index::Large)));
    }
}
