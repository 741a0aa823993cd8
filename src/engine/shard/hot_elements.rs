//! The element cache, in four parts: single elements that no memtable has; complete indexes, that is, the counted
//! buckets of a collection (`types/counted.rs`), which every change by position reads; runs of adjacent elements, which
//! serve range reads (`runs.rs`); and whole sorted sets (`sorted_sets.rs`).
//!
//! An element's *sub* is its subkey within the collection. The owning core updates the cache with each write, so it is
//! never stale. It may evict anything.

use super::budgeted_cache::{BudgetedCache, free};
use super::cache_budget::{Budgeted, Total};
use super::heap::HeapBytes;
use super::runs::{Reach, Recorder, Runs};
use super::sorted_sets::{PackedSet, SCORE_TAG, SORTED_SET_MAX_MEMBERS};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::knobs::Knob;
use haypile_base::limits::INDEX_MAX_ENTRIES;
use haypile_base::util::fast_paths::FastPath;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{Subs, Visit};
use haypile_storage::store::{ElementKey, ElementParts, ElementRange, Elements, Generation, element_head};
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

impl HeapBytes for Index {
    fn heap_bytes(&self) -> usize {
        match self {
            Index::Whole(entries) => entries.bytes(),
            Index::Large => 0,
        }
    }
}

/// Of the sorted sets that would evict others, or of which only a member is wanted, one in this many is admitted.
/// So a new working set gets in, but data that is far larger than memory seldom pays for reading a whole set.
const ADMITTED_ONE_IN: u32 = 16;
/// The least memory that a member of a packed set takes.
const MEMBER_MIN_BYTES: u64 = 14;
/// More than the memory of a cached sorted set beside its members, unless its name is long.
const SORTED_SET_OVERHEAD_BYTES: u64 = 512;

pub struct HotElements {
    elements: BudgetedCache<ElementKey, Bytes>,
    /// First bytes of the subs that `elements` has ever held: a write with another one need not look there.
    tags: [bool; 256],
    indexes: BudgetedCache<Head, Index>,
    runs: BudgetedCache<Head, Runs>,
    /// None for a set that is too large.
    sorted_sets: BudgetedCache<Head, Option<PackedSet>>,
    /// The memory for each member of the sorted set that was cached last, as an estimate for the next.
    member_bytes: u64,
    /// Counts the sorted sets that were not admitted, up to `ADMITTED_ONE_IN`.
    refused: u32,
    /// False and 0 if these parts are turned off.
    pub(super) caches_runs: bool,
    sorted_set_max_members: u64,
}

impl HotElements {
    /// `max_bytes` is the memory of all caches of the shard. The parts grow as `Hot::balance_caches` allows.
    pub fn new(max_bytes: u64) -> HotElements {
        let total = Total::new(max_bytes);
        HotElements {
            elements: BudgetedCache::new(total),
            tags: [false; 256],
            indexes: BudgetedCache::new(total),
            runs: BudgetedCache::new(total),
            sorted_sets: BudgetedCache::new(total),
            member_bytes: 2 * MEMBER_MIN_BYTES,
            refused: 0,
            caches_runs: FastPath::RangeCache.is_on(),
            sorted_set_max_members: if FastPath::SortedSetCache.is_on() { SORTED_SET_MAX_MEMBERS } else { 0 },
        }
    }

    pub(super) fn caches(&mut self) -> [&mut dyn Budgeted; 4] {
        [&mut self.elements, &mut self.indexes, &mut self.runs, &mut self.sorted_sets]
    }

    /// An element, if the cache can tell: `Some(None)` if there is none.
    pub fn element(&mut self, key: &ElementKey) -> Option<Option<Bytes>> {
        if !self.sorted_sets.entries.is_empty()
            && let (head, sub) = key.split()
            && let Some(Some(set)) = self.sorted_sets.entries.get(head)
            && let Some(known) = set.element(sub)
        {
            self.sorted_sets.lookups.hits += 1;
            return Some(known);
        }
        // The hash table may be large even while it is empty, and each lookup there is a CPU cache miss.
        if !self.elements.entries.is_empty()
            && let Some(value) = self.elements.entries.get(key)
        {
            self.elements.lookups.hits += 1;
            return Some(Some(value.clone()));
        }
        if self.runs.entries.is_empty() {
            return None;
        }
        let (head, sub) = key.split();
        let known = self.runs.entries.get(head)?.element(sub)?.cloned();
        self.runs.lookups.hits += 1;
        Some(known)
    }

    /// Visits as much of a range as a sorted set or runs cover.
    pub fn visit(&mut self, range: &ElementRange, subs: &Subs, visit: &mut Visit<'_>) -> Result<Reach, Stop> {
        if !self.sorted_sets.entries.is_empty()
            && let Some(Some(set)) = self.sorted_sets.entries.get(range.head())
            && set.visit(subs, visit)?
        {
            self.sorted_sets.lookups.hits += 1;
            return Ok(Reach::Whole);
        }
        let Some(mut runs) = self.runs.entries.get_mut(range.head()) else {
            return Ok(Reach::Rest(subs.clone()));
        };
        let reach = runs.visit(subs, visit)?;
        runs.note_visit(&reach);
        self.runs.lookups.hits += u64::from(matches!(reach, Reach::Whole));
        Ok(reach)
    }

    /// Whether to record for `fill_runs` the scan that `visit` has just missed.
    pub(super) fn admits_run(&self, head: &[u8]) -> bool {
        self.runs.entries.peek(head).map_or(self.caches_runs, Runs::admits_scan)
    }

    /// Caches as a run what a scan of these subs has read in this turn. `ended` means that the scan reached the end of
    /// the range.
    pub fn fill_runs(&mut self, range: &ElementRange, subs: &Subs, passed: Recorder, ended: bool) {
        let max_bytes = (self.runs.total().entry_max_bytes() / 2) as usize;
        if passed.is_full() || passed.bytes() > max_bytes {
            return;
        }
        if let Some(mut runs) = self.runs.entries.get_mut(range.head()) {
            if runs.bytes() >= max_bytes {
                free(runs.take());
            }
            self.runs.lookups.note_miss(passed.bytes() as u64);
            passed.end(subs, ended, &mut runs);
            return;
        }
        let mut runs = Runs::default();
        passed.end(subs, ended, &mut runs);
        self.runs.insert(Head::from_slice(range.head()), runs);
    }

    /// Caches an element that was read from RocksDB in this turn.
    pub fn fill(&mut self, key: ElementKey, value: &Bytes) {
        if value.len() as u64 <= self.elements.total().bytes / 64 {
            if let Some(tag) = key.split().1.first() {
                self.tags[usize::from(*tag)] = true;
            }
            self.elements.insert(key, value.clone());
        }
    }

    /// Removes an element that a memtable now has: no single element is both there and here.
    pub fn forget(&mut self, at: ElementParts<'_>) {
        if !self.elements.entries.is_empty() && at.sub.first().is_none_or(|tag| self.tags[usize::from(*tag)])
        {
            self.elements.entries.remove(&at.key());
        }
    }

    /// Drops the runs, the index and the packed form of a collection.
    pub fn forget_ranges(&mut self, generation: Generation, name: &[u8], version: Version) {
        let head = &element_head(generation, name, version)[..];
        self.indexes.entries.remove(head);
        self.sorted_sets.entries.remove(head);
        self.runs.entries.remove(head).into_iter().for_each(|(_, runs)| free(runs));
    }

    pub(super) fn has_ranges(&self, head: &[u8]) -> bool {
        self.indexes.entries.contains_key(head)
            || self.sorted_sets.entries.contains_key(head)
            || self.runs.entries.contains_key(head)
    }

    /// Updates runs, indexes and sorted sets after a write.
    pub fn write(&mut self, at: ElementParts<'_>, value: Option<&Bytes>) {
        let sub = at.sub;
        let is_of_index = sub.first() == Some(&INDEX_TAG) && !self.indexes.entries.is_empty();
        let is_of_set = sub.first() == Some(&SCORE_TAG) && !self.sorted_sets.entries.is_empty();
        if self.runs.entries.is_empty() && !is_of_index && !is_of_set {
            return;
        }
        let head = &element_head(at.incarnation, at.name, at.version)[..];
        if let Some(mut runs) = self.runs.entries.get_mut(head) {
            runs.write(sub, value);
        }
        if is_of_set && !self.write_sorted_set(head, sub, value.is_some()) {
            self.sorted_sets.entries.remove(head);
        }
        if is_of_index
            && let Some(mut index) = self.indexes.entries.get_mut(head)
            && let Index::Whole(entries) = &mut *index
        {
            // Written as new entries, so that deletions leave no tombstones.
            entries.write(sub, value, true);
            if entries.count() > Knob::IndexEntries.lower(INDEX_MAX_ENTRIES) {
                *index = Index::Large;
            }
        }
    }

    /// False if the set is cached and has outgrown the bounds.
    fn write_sorted_set(&mut self, head: &[u8], sub: &[u8], exists: bool) -> bool {
        let max_bytes = self.sorted_sets.total().entry_max_bytes();
        let Some(mut cached) = self.sorted_sets.entries.get_mut(head) else { return true };
        let Some(set) = &mut *cached else { return true };
        set.write(sub, exists) && set.heap_bytes() as u64 <= max_bytes
    }

    /// Whether to read a whole sorted set for `fill_sorted_set`, now that a range of it was missed in memory.
    pub fn admits_sorted_set(&mut self, head: &[u8], members: u64) -> bool {
        self.admits(head, members, true)
    }

    /// The same after one member was missed, which costs a tenth as much to read.
    pub fn admits_sorted_set_for_member(&mut self, head: &[u8], members: u64) -> bool {
        self.admits(head, members, false)
    }

    fn admits(&mut self, head: &[u8], members: u64, is_for_range: bool) -> bool {
        let max_bytes = self.sorted_sets.total().entry_max_bytes();
        if members > self.sorted_set_max_members
            || members * MEMBER_MIN_BYTES + SORTED_SET_OVERHEAD_BYTES > max_bytes
            || self.sorted_sets.entries.contains_key(head)
        {
            return false;
        }
        let bytes = members * self.member_bytes + SORTED_SET_OVERHEAD_BYTES;
        if is_for_range && self.sorted_sets.has_room(bytes) {
            return true;
        }
        self.refused = (self.refused + 1) % ADMITTED_ONE_IN;
        if self.refused != 0 {
            // The miss of an admitted set is counted when it is cached.
            self.sorted_sets.lookups.note_miss(bytes);
        }
        self.refused == 0
    }

    /// Caches a sorted set as the files and the memtables have it now, or with None, that it is too large. Its version
    /// must not be complete in the current memtable, because the writes to such a version do not come here.
    pub fn fill_sorted_set(&mut self, head: &[u8], mut set: Option<PackedSet>) {
        if let Some(set) = &mut set {
            set.pack(0);
            self.member_bytes = set.heap_bytes().div_ceil(set.members().max(1)) as u64;
        }
        let max_bytes = self.sorted_sets.total().entry_max_bytes();
        let fits = |set: &PackedSet| {
            (set.heap_bytes() + 2 * head.len()) as u64 + SORTED_SET_OVERHEAD_BYTES <= max_bytes
        };
        self.sorted_sets.insert(Head::from_slice(head), set.filter(fits));
    }

    /// Whether these subs are entries of an index.
    pub fn is_of_index(subs: &Subs) -> bool {
        subs.from.first() == Some(&INDEX_TAG) && subs.to[..] <= [INDEX_TAG + 1][..]
    }

    /// `head`: what the keys of its elements begin with.
    pub fn index(&mut self, head: &[u8]) -> Option<&Index> {
        let index = self.indexes.entries.get(head)?;
        self.indexes.lookups.hits += 1;
        Some(index)
    }

    pub fn fill_index(&mut self, head: &[u8], index: Index) {
        self.indexes.insert(Head::from_slice(head), index);
    }

    pub fn bytes(&self) -> u64 {
        self.elements.bytes() + self.indexes.bytes() + self.runs.bytes() + self.sorted_sets.bytes()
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

    /// Reads the ranges with these numbers as a handler does, and returns how many were cached anew.
    fn cached_of(hot: &mut HotElements, numbers: impl Iterator<Item = u32>) -> usize {
        let is_cached = |number: &u32| {
            let subs = Subs::new(&(2 * number).to_be_bytes(), &(2 * number + 1).to_be_bytes());
            let range = ElementRange::below(&head(), &subs);
            let is_known = hot.visit(&range, &subs, &mut |_, _| Ok(true)).unwrap() == Reach::Whole;
            let is_admitted = !is_known && hot.admits_run(&head());
            if is_admitted {
                let mut passed = Recorder::new();
                passed.note(&subs.from, &[0; 1000]);
                hot.fill_runs(&range, &subs, passed, true);
            }
            is_admitted
        };
        numbers.filter(is_cached).count()
    }

    #[test]
    fn scans_that_do_not_come_again_are_seldom_cached() {
        let mut hot = HotElements::new(16 << 20);
        assert_eq!(cached_of(&mut hot, (0..30_000).map(|at| at / 3)), 10_000, "each is read three times");
        let cached = cached_of(&mut hot, 10_000..50_000);
        assert!(cached < 5_000, "{cached}");
        assert_eq!(cached_of(&mut hot, std::iter::repeat_n(0, 20)), 1, "a hot range gets in");
    }

    #[test]
    fn a_sorted_set_follows_until_it_is_too_large() {
        let mut hot = HotElements::new(64 << 20);
        let place = |score: u64| key(&[&[SCORE_TAG][..], &score.to_be_bytes()].concat());
        assert!(!hot.admits_sorted_set(&head(), SORTED_SET_MAX_MEMBERS + 1));
        assert_eq!((0..ADMITTED_ONE_IN).filter(|_| hot.admits_sorted_set_for_member(&head(), 1)).count(), 1);
        assert!(hot.admits_sorted_set(&head(), 1));
        hot.fill_sorted_set(&head(), Some(PackedSet::default()));
        assert!(!hot.admits_sorted_set(&head(), 1), "it is cached");
        for at in (0..SORTED_SET_MAX_MEMBERS).map(place) {
            assert_eq!(hot.element(&at), Some(None));
            hot.write(at.parts(), Some(&Bytes::new()));
            assert_eq!(hot.element(&at), Some(Some(Bytes::new())));
        }
        hot.write(place(u64::MAX).parts(), Some(&Bytes::new()));
        assert_eq!(hot.element(&place(0)), None);
        hot.fill_sorted_set(&head(), None);
        assert!(!hot.admits_sorted_set(&head(), 1), "it is too large");
        hot.forget_ranges(Generation(1), b"k", Version(7));
        assert!(hot.admits_sorted_set(&head(), 1));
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
