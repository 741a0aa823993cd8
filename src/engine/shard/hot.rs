//! A shard's rows and elements in memory: the memtables, which hold what is not flushed yet; a cache of recently read
//! rows and elements; and the name tables of large collections that are written constantly.
//!
//! Only the owning core writes here, together with the log, so nothing here is ever stale. The cache may evict
//! anything, but a write stays until it is flushed.

use super::budgeted_cache::BudgetedCache;
use super::cache_budget::{Budgeted, CacheBudget};
use super::heap::HeapBytes;
use super::hot_elements::HotElements;
use super::key_uses::KeyUses;
use bytes::Bytes;
use hashbrown::Equivalent;
use haypile_base::buggify;
use haypile_base::error::Stop;
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::pacing::KEPT_ROWS_MAX;
use haypile_base::util::heap::{allocated, of_value};
use haypile_base::value::{Blob, copied};
use haypile_io::runtime::reaper;
use haypile_storage::store::row::{Body, Row, Version};
use haypile_storage::store::tx::{Change, Visit};
use haypile_storage::store::{
    ElementParts, ElementRange, ElementWrite, Elements, Generation, KeyName, Memtable, Memtables, NameTable,
    NameTables, NextTables, Replaced, Trace, WrittenVersion,
};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// What a row is stored under in RocksDB: the generation of its slot, and the key's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowName {
    pub incarnation: Generation,
    pub name: KeyName,
}

impl RowName {
    pub fn new(generation: Generation, name: &[u8]) -> RowName {
        RowName { incarnation: generation, name: KeyName::from_slice(name) }
    }

    fn by_ref(&self) -> RowNameRef<'_> {
        RowNameRef { incarnation: self.incarnation, name: &self.name }
    }
}

/// The same, borrowed for a lookup.
#[derive(Clone, Copy)]
pub struct RowNameRef<'a> {
    pub incarnation: Generation,
    pub name: &'a [u8],
}

impl Hash for RowName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.by_ref().hash(state);
    }
}

impl Hash for RowNameRef<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.name);
        state.write_u32(self.incarnation.0);
    }
}

impl Equivalent<RowName> for RowNameRef<'_> {
    fn equivalent(&self, key: &RowName) -> bool {
        self.incarnation == key.incarnation && self.name == key.name.as_slice()
    }
}

struct CachedRow {
    row: Row,
    /// Seconds since the epoch.
    used_s: u32,
    /// Stored, because each hit weighs the entry.
    heap_bytes: u32,
}

impl CachedRow {
    fn new(row: &Row, used_s: u32) -> CachedRow {
        // A value that was read from a file shares its memory with the head of the encoded row.
        let head_bytes = 4 + 8 * row.expire_ms.iter().chain(&row.field_expire_ms).count();
        let heap_bytes = match &row.body {
            Body::Inline(Blob::InPlace { .. }) => 0,
            Body::Inline(Blob::Shared(value)) => of_value(head_bytes + value.len()),
            Body::Pieces { .. } | Body::Elements { .. } => allocated(row.weight()),
        };
        CachedRow { row: row.clone(), used_s, heap_bytes: heap_bytes as u32 }
    }
}

impl HeapBytes for CachedRow {
    fn heap_bytes(&self) -> usize {
        self.heap_bytes as usize
    }
}

impl HeapBytes for RowName {
    fn heap_bytes(&self) -> usize {
        self.name.heap_bytes()
    }
}

/// What memory knew of a row before it was overwritten.
pub struct PreviousRow {
    pub row: KnownRow,
    /// Its previous write was in the current memtable, so it will never reach a file.
    pub unfiled: bool,
    /// Like `Replaced::deletions`.
    pub deletions: u64,
}

impl PreviousRow {
    /// Whether the row that was written is the first to name this version. `existed`: whether there was a row, if the
    /// writer knew.
    pub fn begins(&self, version: Version, existed: Option<bool>) -> bool {
        match &self.row {
            KnownRow::Row(before) => before.version() != Some(version),
            KnownRow::Absent => true,
            KnownRow::Unknown => existed == Some(false),
        }
    }
}

/// What memory knows of a row.
pub enum KnownRow {
    Row(Row),
    Absent,
    Unknown,
}

/// Where the elements of a collection are in memory.
#[derive(Clone, Copy)]
pub struct NamedElements<'h> {
    /// In the current memtable, and in the one before.
    pub written: [Option<&'h Elements>; 2],
    pub table: Option<&'h NameTable>,
}

/// Differs from its earlier values once a flush has begun or ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flushes(u64, bool);

pub struct Hot {
    rows: BudgetedCache<RowName, CachedRow>,
    /// The cache of elements.
    pub elements: HotElements,
    budget: CacheBudget,
    memtable: Memtable,
    /// The previous memtable. It is flushed, and then stays as a cache of the files.
    frozen: Option<Arc<Memtable>>,
    /// Whether the frozen memtable is flushed.
    flushed: bool,
    /// Of the current and the frozen memtable: some rows that were in memory before they were written there.
    in_use: [Vec<RowName>; 2],
    /// They mirror what the files hold.
    name_tables: Arc<NameTables>,
    /// The number of memtables before the current one.
    pub freezes: u64,
    /// Kept only while keys are evicted by their use.
    pub(crate) uses: Option<Box<KeyUses>>,
}

const KEPT_ROW_MAX_BYTES: usize = 4 << 10;
const KEPT_NAME_MAX_BYTES: usize = 128;

impl Hot {
    /// The caches of rows and elements share `max_bytes` by their use.
    pub fn new(max_bytes: u64) -> Hot {
        let max_bytes = Knob::CacheBytes.lower(max_bytes);
        let budget = CacheBudget::new(max_bytes);
        Hot {
            rows: BudgetedCache::new(budget.total()),
            elements: HotElements::new(max_bytes),
            budget,
            memtable: Memtable::default(),
            frozen: None,
            flushed: false,
            in_use: Default::default(),
            name_tables: Arc::default(),
            freezes: 0,
            uses: None,
        }
    }

    pub(crate) fn cache_max_bytes(&self) -> u64 {
        self.budget.total().bytes
    }

    /// Changes the memory of the caches. After a large reduction, they shrink with later calls, fills and writes.
    pub fn set_cache_max_bytes(&mut self, bytes: u64) {
        self.budget.set_total(Knob::CacheBytes.lower(bytes));
        // Even if the total is the same, since writes make cached entries grow.
        self.balance_caches();
    }

    /// Makes room for an entry in any cache. Must be called before each one is added.
    pub fn balance_caches(&mut self) {
        let [elements, indexes, runs, sorted_sets] = self.elements.caches();
        self.budget.balance([&mut self.rows, elements, indexes, runs, sorted_sets]);
    }

    pub fn row(&mut self, name: RowNameRef<'_>, now_s: u32) -> KnownRow {
        if let Some(uses) = &mut self.uses {
            uses.note(name.incarnation, name.name, false);
        }
        if let Some(written) = self.newest(|memtable| memtable.use_row(name.incarnation, name.name, now_s)) {
            return KnownRow::of(written);
        }
        if let Some(mut cached) = self.rows.entries.get_mut(&name) {
            self.rows.lookups.hits += 1;
            cached.used_s = now_s;
            return KnownRow::Row(cached.row.clone());
        }
        let known = self.row_in_tables(name);
        // Elements are prefetched only for rows that need no unpacking.
        if let KnownRow::Row(row @ Row { body: Body::Elements { .. }, .. }) = &known {
            self.fill(name.incarnation, name.name, row, now_s);
        }
        known
    }

    /// Like `row`, but does not count as a use.
    pub fn peek(&self, name: RowNameRef<'_>) -> KnownRow {
        match self.written(name) {
            Some(written) => KnownRow::of(written),
            None => self.cached(name).cloned().map_or_else(|| self.row_in_tables(name), KnownRow::Row),
        }
    }

    /// A row as the files have it. Valid only if no memtable has the row.
    fn row_in_tables(&self, name: RowNameRef<'_>) -> KnownRow {
        self.name_tables.row(name.incarnation, name.name).map_or(KnownRow::Unknown, KnownRow::Row)
    }

    pub fn name_tables(&self) -> &NameTables {
        &self.name_tables
    }

    /// A row that is in a memtable or in the cache.
    pub fn row_in_memory(&self, name: RowNameRef<'_>) -> Option<&Row> {
        self.written(name).map_or_else(|| self.cached(name), Option::as_ref)
    }

    /// A row that was read from files.
    pub fn cached(&self, name: RowNameRef<'_>) -> Option<&Row> {
        // During a bulk load the cache is empty.
        let rows = &self.rows.entries;
        if rows.is_empty() { None } else { rows.peek(&name).map(|cached| &cached.row) }
    }

    /// Where a row is, if it was written recently.
    pub fn trace(&self, name: RowNameRef<'_>) -> Trace<'_> {
        self.memtable.trace(self.frozen.as_deref(), name.incarnation, name.name)
    }

    /// Where `element` is likely to find the named elements of a version.
    pub fn named_elements(&self, name: RowNameRef<'_>, version: Version) -> NamedElements<'_> {
        let table = self.name_tables.table(name.incarnation, name.name, version);
        let frozen = self.frozen.as_deref().filter(|_| !self.flushed || table.is_none());
        let written = [Some(&self.memtable), frozen]
            .map(|memtable| memtable?.elements(name.incarnation, name.name, version));
        NamedElements { written, table }
    }

    /// The last write of a row, if it is in memory.
    pub(super) fn written(&self, name: RowNameRef<'_>) -> Option<&Option<Row>> {
        self.newest(|memtable| memtable.row(name.incarnation, name.name))
    }

    /// Like `element`, without the name tables.
    pub(super) fn written_element(&self, at: ElementParts<'_>) -> Option<Option<Bytes>> {
        self.newest(|memtable| memtable.known_element(at))
    }

    /// Whether the current memtable has the row or the element that this changes.
    pub(super) fn is_in_current_memtable(
        &self,
        RowNameRef { incarnation, name }: RowNameRef<'_>,
        change: &Change,
    ) -> bool {
        match change {
            Change::Element { version, sub, .. } => {
                self.memtable.element(ElementParts { incarnation, name, version: *version, sub }).is_some()
            }
            Change::Put(_) | Change::Delete => self.memtable.row(incarnation, name).is_some(),
        }
    }

    /// Like `Memtable::keep_base`.
    pub(super) fn keep_base(&mut self, name: RowNameRef<'_>, change: &Change, base: &[u8]) {
        self.memtable.keep_base(name.incarnation, name.name, change, base);
    }

    /// Whether the files have all writes to this generation.
    pub(crate) fn is_flushed(&self, generation: Generation) -> bool {
        let frozen = self.frozen.as_deref().filter(|_| !self.flushed);
        frozen.into_iter().chain([&self.memtable]).all(|memtable| memtable.bytes_of(generation) == 0)
    }

    /// The result of `lookup` in the newest memtable that has one.
    fn newest<'h, T>(&'h self, lookup: impl Fn(&'h Memtable) -> Option<T>) -> Option<T> {
        lookup(&self.memtable).or_else(|| lookup(self.frozen.as_deref()?))
    }

    /// What memtables and name tables know of an element: `Some(None)` if there is none.
    pub fn element(&self, at: ElementParts<'_>) -> Option<Option<Bytes>> {
        let frozen = || self.frozen.as_ref()?.known_element(at);
        let in_table = || Some(self.name_tables.element(at)?.map(copied));
        // Once the frozen memtable is flushed, the name tables have its elements too, and are quicker.
        let older = || if self.flushed { in_table().or_else(frozen) } else { frozen().or_else(in_table) };
        self.memtable.known_element(at).or_else(older)
    }

    /// All elements of a version, if it has begun in the current memtable.
    pub fn complete_version(&self, name: RowNameRef<'_>, version: Version) -> Option<&Elements> {
        self.memtable.complete_elements(name.incarnation, name.name, version)
    }

    /// Like `Memtable::begin`.
    pub fn begin(&mut self, name: RowNameRef<'_>, version: Version, lsn: u64) {
        self.memtable.begin(name.incarnation, name.name, version, lsn);
        // The write batch that created the version may have scanned it, and writes to a complete version bypass the
        // caches.
        self.elements.forget_ranges(name.incarnation, name.name, version);
    }

    /// Visits the elements of a range: those that `below` finds in the files, merged with the writes in the memtables.
    pub fn overlay(
        &self,
        range: &ElementRange,
        below: impl FnOnce(&mut Visit<'_>) -> Result<(), Stop>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        match &self.frozen {
            Some(frozen) => {
                let older = |visit: &mut Visit<'_>| frozen.overlay(range, below, visit);
                self.memtable.overlay(range, older, visit)
            }
            None => self.memtable.overlay(range, below, visit),
        }
    }

    /// When a row was last used, in seconds since the epoch, if it is in memory.
    pub fn used_s(&self, name: RowNameRef<'_>) -> Option<u32> {
        let written = self.newest(|memtable| memtable.used_s(name.incarnation, name.name));
        written.or_else(|| self.rows.entries.peek(&name).map(|cached| cached.used_s))
    }

    /// Caches a row that was read from RocksDB in this turn.
    pub fn fill(&mut self, generation: Generation, name: &[u8], row: &Row, now_s: u32) {
        let is_written = || self.written(RowNameRef { incarnation: generation, name }).is_some();
        invariant!(!is_written(), "no row is both cached and in a memtable");
        if !self.is_too_large(row) && !buggify!(SkipCache) {
            self.balance_caches();
            self.rows.insert(RowName::new(generation, name), CachedRow::new(row, now_s));
        }
    }

    /// Writes elements of a key and then its row; None deletes the row. Returns what memory knew of the row before. The
    /// row leaves the cache, because no row is both there and in a memtable.
    pub fn write_row<'w>(
        &mut self,
        name: RowNameRef<'_>,
        elements: impl Iterator<Item = ElementWrite<'w>>,
        row: Option<&Row>,
        lsn: u64,
        now_s: u32,
    ) -> PreviousRow {
        self.memtable.now_s = now_s;
        let replaced = self.put(name, elements, Some(row), lsn);
        free_elements(replaced.elements);
        let unflushed = replaced.row.is_some();
        let older = || self.frozen.as_ref()?.row(name.incarnation, name.name).cloned();
        let row = match replaced.row.or_else(older) {
            Some(row) => row.map_or(KnownRow::Absent, KnownRow::Row),
            // During a bulk load or recovery the cache is empty.
            None if self.rows.entries.is_empty() => self.row_in_tables(name),
            None => match self.rows.entries.remove(&name) {
                Some((_, cached)) => KnownRow::Row(cached.row),
                None => self.row_in_tables(name),
            },
        };
        if !unflushed
            && matches!(row, KnownRow::Row(_))
            && self.in_use[0].len() < KEPT_ROWS_MAX
            && name.name.len() <= KEPT_NAME_MAX_BYTES
        {
            self.in_use[0].push(RowName::new(name.incarnation, name.name));
        }
        PreviousRow { row, unfiled: unflushed, deletions: replaced.deletions }
    }

    /// The last record that wrote a row or its elements; 0 if that record is flushed.
    pub fn lsn(&self, name: RowNameRef<'_>) -> u64 {
        self.newest(|memtable| memtable.lsn(name.incarnation, name.name)).unwrap_or(0)
    }

    /// Writes elements of a key. Returns `Replaced::deletions`.
    pub fn write_elements<'w>(
        &mut self,
        name: RowNameRef<'_>,
        elements: impl Iterator<Item = ElementWrite<'w>>,
        lsn: u64,
    ) -> u64 {
        self.put(name, elements, None, lsn).deletions
    }

    fn put<'w>(
        &mut self,
        RowNameRef { incarnation: generation, name }: RowNameRef<'_>,
        elements: impl Iterator<Item = ElementWrite<'w>>,
        row: Option<Option<&Row>>,
        lsn: u64,
    ) -> Replaced {
        if let Some(uses) = &mut self.uses
            && !matches!(row, Some(None))
        {
            uses.note(generation, name, true);
        }
        // The caches must give up memory as quickly as the memtable takes it.
        if self.budget.is_exceeded() {
            self.balance_caches();
        }
        self.memtable.put(generation, name, elements, row, lsn, |write, first| {
            let at = ElementParts { incarnation: generation, name, version: write.version, sub: write.sub };
            self.elements.write(at, write.value);
            if first {
                self.elements.forget(at);
            }
        })
    }

    /// Empties the element caches. Needed when versions are reused with other elements.
    pub fn forget_elements(&mut self) {
        self.forget_name_tables();
        if self.elements.bytes() > 0 {
            let empty = HotElements::new(self.budget.total().bytes);
            reaper::free(std::mem::replace(&mut self.elements, empty));
        }
    }

    /// Empties the caches of rows and of elements.
    pub(crate) fn forget_cached(&mut self) {
        self.in_use = Default::default();
        self.forget_elements();
        reaper::free(std::mem::replace(&mut self.rows, BudgetedCache::new(self.budget.total())));
    }

    /// Forgets what was written to generations that no slot uses any more.
    pub fn forget(&mut self, generations: &[Generation]) {
        let forgotten: Vec<_> = generations.iter().filter_map(|of| self.memtable.forget(*of)).collect();
        if !forgotten.is_empty() {
            reaper::free(forgotten);
        }
    }

    /// The unflushed writes to these generations as they are now, for a reader on another thread.
    pub fn share(&self, of: impl IntoIterator<Item = Generation>) -> Memtables {
        let frozen = self.frozen.clone().filter(|_| !self.flushed);
        std::iter::once(Arc::new(self.memtable.share(of))).chain(frozen).collect()
    }

    /// Like `share`, but only for these keys, so it pins no other memory however long the reader keeps it.
    pub fn share_keys<'k>(&self, of: impl Iterator<Item = (Generation, &'k [u8])> + Clone) -> Memtables {
        let frozen = self.frozen.as_ref().filter(|_| !self.flushed);
        let memtables = std::iter::once(&self.memtable).chain(frozen.map(|frozen| &**frozen));
        memtables.map(|memtable| Arc::new(memtable.share_keys(of.clone()))).collect()
    }

    /// Begins a new memtable. The old one stays visible.
    pub fn freeze(&mut self) -> Arc<Memtable> {
        assert!(!self.is_frozen(), "one memtable is written to files after the other");
        self.flushed = false;
        self.freezes += 1;
        self.in_use = [Vec::new(), std::mem::take(&mut self.in_use[0])];
        let next = self.memtable.next();
        self.frozen.insert(Arc::new(std::mem::replace(&mut self.memtable, next))).clone()
    }

    /// The number of memtables that are in the files.
    pub(crate) fn flushed_memtables(&self) -> u64 {
        self.freezes - u64::from(self.is_frozen())
    }

    /// Whether memory still has every write that the files lacked when so many memtables were in them.
    pub(crate) fn has_writes_after(&self, flushed_memtables: u64) -> bool {
        self.freezes - u64::from(self.frozen.is_some()) <= flushed_memtables
    }

    /// What these generations take in the current memtable.
    pub(crate) fn memtable_bytes_of(&self, generations: impl Iterator<Item = Generation>) -> usize {
        generations.map(|generation| self.memtable.bytes_of(generation)).sum()
    }

    /// Notes that the frozen memtable is flushed.
    pub fn note_flushed(&mut self, name_tables: NameTables) {
        assert!(self.is_frozen(), "only a frozen memtable is flushed, and only once");
        self.flushed = true;
        self.forget_name_tables();
        self.name_tables = Arc::new(name_tables);
    }

    /// What the next flush needs to build name tables. The current tables are dropped if they exceed `max_bytes`.
    pub fn next_tables(&mut self, max_bytes: usize) -> NextTables {
        if self.name_tables.bytes() > max_bytes {
            self.forget_name_tables();
        }
        NextTables { older: self.name_tables.clone(), max_bytes }
    }

    pub fn forget_name_tables(&mut self) {
        if self.name_tables.bytes() > 0 {
            reaper::free(std::mem::take(&mut self.name_tables));
        }
    }

    /// Drops the flushed memtable, and returns whether there was one. Rows that are in use go to the cache, or a bulk
    /// load would push all that other clients write out of memory.
    pub fn forget_flushed(&mut self) -> bool {
        let Some(flushed) = self.frozen.take_if(|_| self.flushed) else { return false };
        for RowName { incarnation: generation, name } in std::mem::take(&mut self.in_use[1]) {
            if self.memtable.row(generation, &name).is_none()
                && let (Some(Some(row)), Some(used_s)) =
                    (flushed.row(generation, &name), flushed.used_s(generation, &name))
                && row.weight() <= KEPT_ROW_MAX_BYTES
            {
                // A replicated row shares its memory with the rest of its record, which the cache would not count.
                let mut encoded = Vec::new();
                row.encode_into(&mut encoded);
                let copy = Row::decode(&copied(&encoded)).expect("it has just been encoded");
                self.fill(generation, &name, &copy, used_s);
            }
        }
        reaper::free(flushed);
        true
    }

    pub(crate) fn flushes(&self) -> Flushes {
        Flushes(self.freezes, self.is_frozen())
    }

    /// Whether a memtable is being flushed.
    pub fn is_frozen(&self) -> bool {
        self.frozen.is_some() && !self.flushed
    }

    /// The approximate memory use of the current memtable.
    #[inline]
    pub fn memtable_bytes(&self) -> usize {
        self.memtable.bytes()
    }

    /// The approximate memory use of the frozen memtable and the name tables.
    pub fn older_bytes(&self) -> usize {
        self.frozen.as_ref().map_or(0, |frozen| frozen.bytes()) + self.name_tables.bytes()
    }

    /// The approximate memory use of the memtables and all caches.
    pub fn bytes(&self) -> u64 {
        (self.memtable_bytes() + self.older_bytes()) as u64 + self.cache_bytes()
    }

    pub fn cache_bytes(&self) -> u64 {
        self.rows.bytes() + self.elements.bytes()
    }

    /// A row this large would push too many others out of the cache.
    fn is_too_large(&self, row: &Row) -> bool {
        row.weight() as u64 > self.budget.total().bytes / 64
    }
}

impl KnownRow {
    fn of(written: &Option<Row>) -> KnownRow {
        written.clone().map_or(KnownRow::Absent, KnownRow::Row)
    }
}

/// Frees elements that no row refers to any more. Those of a large collection are freed on the reaper thread.
fn free_elements(versions: Vec<WrittenVersion>) {
    const FEW: usize = 1_000;
    if versions.iter().any(|of| of.count() > FEW) {
        reaper::free(versions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> RowNameRef<'_> {
        RowNameRef { incarnation: Generation(1), name: text.as_bytes() }
    }

    fn write(hot: &mut Hot, name: RowNameRef<'_>, row: Option<Row>, lsn: u64, now_s: u32) -> PreviousRow {
        hot.write_row(name, std::iter::empty(), row.as_ref(), lsn, now_s)
    }

    fn value(len: usize) -> Row {
        Row::string(Bytes::from(vec![b'x'; len]))
    }

    #[test]
    fn writes_are_seen_whatever_the_cache_forgets() {
        let mut hot = Hot::new(4096);
        write(&mut hot, at("a"), Some(value(3000)), 1, 1);
        assert!(matches!(hot.row(at("a"), 1), KnownRow::Row(row) if row == value(3000)));
        hot.freeze();
        let before = write(&mut hot, at("a"), None, 1, 1);
        assert!(matches!(before.row, KnownRow::Row(_)) && !before.unfiled);
        assert!(matches!(hot.row(at("a"), 1), KnownRow::Absent), "what came later");
        hot.note_flushed(NameTables::default());
        assert!(matches!(hot.row(at("a"), 1), KnownRow::Absent));
        hot.freeze();
        hot.note_flushed(NameTables::default());
        assert!(matches!(hot.row(at("a"), 1), KnownRow::Absent), "it is still in memory");
        assert!(hot.forget_flushed() && matches!(hot.row(at("a"), 1), KnownRow::Unknown));
    }

    #[test]
    fn the_cache_has_no_old_value_of_a_written_row() {
        let mut hot = Hot::new(64 * 1024);
        hot.fill(Generation(1), b"a", &value(10), 1);
        let before = write(&mut hot, at("a"), Some(value(20)), 1, 1);
        assert!(matches!(before.row, KnownRow::Row(row) if row == value(10)));
        hot.freeze();
        hot.note_flushed(NameTables::default());
        hot.forget_flushed();
        assert!(matches!(hot.row(at("a"), 1), KnownRow::Row(row) if row == value(20)), "it is in use");
        write(&mut hot, at("a"), Some(value(30)), 2, 1);
        for _ in 0..2 {
            hot.freeze();
            write(&mut hot, at("a"), None, 3, 1);
            hot.note_flushed(NameTables::default());
            hot.forget_flushed();
            assert!(hot.cached(at("a")).is_none());
        }
    }

    #[test]
    fn writes_and_reads_count_as_uses() {
        let mut hot = Hot::new(4096);
        write(&mut hot, at("a"), Some(value(10)), 1, 5);
        assert_eq!((hot.used_s(at("a")), hot.used_s(at("b"))), (Some(5), None));
        hot.row(at("a"), 7);
        hot.peek(at("a"));
        assert_eq!(hot.used_s(at("a")), Some(7));
    }

    #[test]
    fn the_cache_stays_inside_its_bound() {
        let mut hot = Hot::new(64 * 1024);
        for number in 0..10_000u32 {
            hot.fill(Generation(1), &number.to_be_bytes(), &value(50), 1);
        }
        assert!(hot.cache_bytes() <= 64 * 1024);
    }
}
