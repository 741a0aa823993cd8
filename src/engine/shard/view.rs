//! The `Source` that handlers read from during a turn: first the shard's own memory, then RocksDB's cache, never the
//! disk.
//!
//! Data that is in neither is noted in `wanted`, and the handler stops.

use super::hot::{Hot, KnownRow, RowNameRef};
use super::hot_elements::{HotElements, INDEX_TAG, Index};
use super::latch::{LatchHolder, Latches};
use super::ready_keys::ReadyKeys;
use super::runs::{Reach, Recorder};
use super::slot_table::{NONE, SlotTable};
use super::watches::Watches;
use super::write_batch::WriteBatch;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::limits::INDEX_MAX_ENTRIES;
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::hit_rate::HitRateEstimate;
use haypile_base::value::copied;
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::{Change, Effect, KeyRef, LastChange, Source, Sub, Subs, Visit, overlaid};
use haypile_storage::store::{
    Cached, ElementKey, ElementParts, ElementRange, Elements, FetchedValue, Generation, Step, Store,
    StoreError, Wanted, element_head,
};
use std::cell::Cell;

/// A handler's view of a shard during a turn.
pub struct TurnView<'s> {
    /// The open write batch, with the changes of the commands before this one.
    pub series: &'s WriteBatch,
    pub store: &'s Store,
    pub slots: &'s SlotTable,
    pub hot: &'s mut Hot,
    pub watches: &'s Watches,
    pub latches: &'s Latches<LatchHolder>,
    pub ready: &'s ReadyKeys,
    pub odds: &'s mut HitRateEstimate,
    /// What another thread has fetched from disk for this command.
    pub brought: Option<&'s FetchedValue>,
    /// Like `Data::reads_wait` and `Data::wide`.
    pub reads_wait: bool,
    pub wide: u64,
    /// The last element that was read from RocksDB, until the cache is given it (`cache_read`).
    pub read: Option<(ElementKey, Bytes)>,
    /// What a lookup would have to read from the disk.
    pub wanted: Option<Wanted>,
    /// The latest record that the reply depends on and that may not be acknowledgeable yet. The reply must wait for it.
    pub seen: u64,
    pub now_s: u32,
}

impl TurnView<'_> {
    /// Caches the last element that was read from RocksDB, unless these effects are about to take it out again. Most
    /// commands that write one have just read it.
    pub fn cache_read(&mut self, effects: &[Effect]) {
        let Some((key, value)) = self.read.take() else { return };
        let (_, read) = key.split();
        let is_it =
            |effect: &Effect| matches!(&effect.change, Change::Element { sub, .. } if sub[..] == *read);
        if !effects.iter().any(is_it) {
            self.hot.elements.fill(key, &value);
        }
    }

    /// Scans an index from memory, into which it is read first if need be. False if that is not possible.
    fn scan_index(&mut self, head: &[u8], subs: &Subs, visit: &mut Visit<'_>) -> Result<bool, Stop> {
        if let Some(index) = self.hot.elements.index(head) {
            return visit_index(index, subs, visit);
        }
        let Some(index) = self.read_index(head)? else { return Ok(false) };
        let visited = visit_index(&index, subs, visit);
        // Visited first, because the cache may refuse to keep it.
        self.hot.elements.fill_index(head, index);
        visited
    }

    /// Reads a complete index without touching the disk; None if that is not possible.
    fn read_index(&self, head: &[u8]) -> Result<Option<Index>, Stop> {
        let range = ElementRange::below(head, &Subs::of(&[INDEX_TAG]));
        let mut entries = Elements::default();
        let store = self.store.view_cached();
        let mut missed = false;
        let below = |visit: &mut Visit<'_>| {
            missed = store.elements(&range, visit)? == Step::Miss;
            Ok(())
        };
        self.hot.overlay(&range, below, &mut |sub, value| {
            entries.write(sub, Some(&copied(value)), true);
            Ok(entries.count() <= INDEX_MAX_ENTRIES)
        })?;
        Ok(match entries.count() {
            _ if missed => None,
            ..=INDEX_MAX_ENTRIES => Some(Index::Whole(entries)),
            _ => Some(Index::Large),
        })
    }

    /// Scans elements in RocksDB's cache, and caches what it reads as a run.
    fn scan_store(
        &mut self,
        mut range: ElementRange,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let mut passed = Recorder::new();
        // The last element visited. After a cache miss, loading begins behind it.
        let mut reached: Option<Sub> = None;
        let (mut wanted, mut ended) = (true, true);
        let missed = Cell::new(false);
        let store = self.store.view_cached();
        let below = |visit: &mut Visit<'_>| {
            missed.set(store.elements(&range, visit)? == Step::Miss);
            Ok(())
        };
        let result = self.hot.overlay(&range, below, &mut |sub, value| {
            // Memtable elements beyond the point where RocksDB's cache missed do not count, because others are missing
            // between them.
            if missed.get() {
                return Ok(false);
            }
            if wanted {
                wanted = visit(sub, value)?;
                reached = Some(Sub::from_slice(sub));
            }
            passed.note(sub, value);
            ended = wanted || passed.reads_ahead();
            Ok(ended)
        });
        result?;
        if missed.get() && wanted {
            if let Some(sub) = reached {
                let end = range.with_subs(&Subs::new(&sub, &sub)).from;
                *(if subs.backward { &mut range.to } else { &mut range.from }) = end;
            }
            self.wanted = Some(Wanted::elements(&range));
            return Err(Stop::Cold);
        }
        self.hot.elements.fill_runs(&range, subs, passed, ended && !missed.get());
        Ok(())
    }

    /// Looks up a row that `Hot` does not have: in what was fetched for the command, then in RocksDB's cache.
    fn row_below(&mut self, generation: Generation, name: &[u8]) -> Result<Cached<Row>, StoreError> {
        if let Some(fetched) = self.brought {
            let row = fetched.row(generation, name)?;
            if row != Cached::Miss {
                return Ok(row);
            }
        }
        if !self.odds.should_search() {
            return Ok(Cached::Miss);
        }
        let row = self.store.row_cached(generation, name)?;
        self.odds.note(row == Cached::Miss);
        Ok(row)
    }

    /// Reads an element, ignoring the open write batch.
    fn data_element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        let Some(generation) = self.generation(key.table, key.slot) else { return Ok(None) };
        let at = ElementParts { incarnation: generation, name: key.name, version, sub };
        if let Some(known) = self.hot.element(at) {
            return Ok(known);
        }
        let element = at.key();
        if let Some(known) = self.hot.elements.element(&element) {
            return Ok(known);
        }
        let fetched = self.brought.map_or(Cached::Miss, |fetched| fetched.element(&element));
        let found = if fetched == Cached::Miss { self.store.element_cached(&element) } else { Ok(fetched) };
        match found {
            Ok(Cached::Found(value)) => {
                self.cache_read(&[]);
                self.read = Some((element, value.clone()));
                Ok(Some(value))
            }
            Ok(Cached::Absent) => Ok(None),
            Ok(Cached::Miss) => {
                self.wanted = Some(Wanted::element(&element));
                Err(Stop::Cold)
            }
            Err(error) => Err(Stop::Fault(error.to_string())),
        }
    }

    /// Scans elements, ignoring the open write batch.
    fn scan_data(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let Some(generation) = self.generation(key.table, key.slot) else { return Ok(()) };
        if let Some(elements) =
            self.hot.complete_version(RowNameRef { incarnation: generation, name: key.name }, version)
        {
            return visit_all(elements, subs, visit);
        }
        let head = element_head(generation, key.name, version);
        if HotElements::is_of_index(subs) && self.scan_index(&head, subs, visit)? {
            return Ok(());
        }
        let range = ElementRange::below(&head, subs);
        match self.hot.elements.visit(&range, subs, visit)? {
            Reach::Whole => Ok(()),
            Reach::Rest(rest) => self.scan_store(range.with_subs(&rest), &rest, visit),
        }
    }

    fn generation(&self, table: TableId, slot: Slot) -> Option<Generation> {
        let generation = self.slots.get(table, slot).incarnation;
        (generation != NONE).then_some(generation)
    }
}

/// Visits the entries of an index with these subs. False if the index is too large to be in memory.
fn visit_index(index: &Index, subs: &Subs, visit: &mut Visit<'_>) -> Result<bool, Stop> {
    let Index::Whole(entries) = index else { return Ok(false) };
    visit_all(entries, subs, visit).map(|()| true)
}

/// Visits a range of elements that are all in memory.
fn visit_all(elements: &Elements, subs: &Subs, visit: &mut Visit<'_>) -> Result<(), Stop> {
    if subs.from >= subs.to {
        return Ok(());
    }
    for element in elements.range(&subs.from, Some(&subs.to), subs.backward) {
        if let Some(value) = element.value()
            && !visit(element.sub(), value)?
        {
            break;
        }
    }
    Ok(())
}

impl Source for TurnView<'_> {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        if let Some(row) = self.series.row(key) {
            return Ok(Some(row.clone()));
        }
        let Some(generation) = self.generation(key.table, key.slot) else {
            if self.reads_wait {
                self.seen = self.seen.max(self.wide);
            }
            return Ok(None);
        };
        let name = RowNameRef { incarnation: generation, name: key.name };
        if self.reads_wait {
            self.seen = self.seen.max(self.wide).max(self.hot.lsn(name));
        }
        match self.hot.row(name, self.now_s) {
            KnownRow::Row(row) => Ok(Some(row)),
            KnownRow::Absent => Ok(None),
            KnownRow::Unknown => match self.row_below(generation, key.name) {
                Ok(Cached::Found(row)) => {
                    self.hot.fill(generation, key.name, &row, self.now_s);
                    Ok(Some(row))
                }
                Ok(Cached::Absent) => Ok(None),
                Ok(Cached::Miss) => {
                    self.wanted = Some(Wanted::row(generation, key.name));
                    Err(Stop::Cold)
                }
                Err(error) => Err(Stop::Fault(error.to_string())),
            },
        }
    }

    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        if let Some(known) = self.series.element(key, version, sub) {
            return Ok(known);
        }
        let found = self.data_element(key, version, sub)?;
        if let Some(value) = &found {
            self.series.note_read(key, version, sub, value);
        }
        Ok(found)
    }

    fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let newer = self.series.range(key, version, subs);
        let mut below = |visit: &mut Visit<'_>| self.scan_data(key, version, subs, visit);
        match (newer.len(), subs.backward) {
            (0, _) => below(visit),
            (_, true) => overlaid(newer.rev(), true, below, visit),
            (_, false) => overlaid(newer, false, below, visit),
        }
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        // The record of an open write batch comes before that of a command that begins a new version.
        self.slots.get(table, slot).next_index + u64::from(self.series.is_open())
    }

    fn idle_seconds(&mut self, key: KeyRef<'_>) -> u64 {
        let used = self
            .generation(key.table, key.slot)
            .and_then(|generation| self.hot.used_s(RowNameRef { incarnation: generation, name: key.name }));
        u64::from(used.map_or(0, |used| self.now_s.saturating_sub(used)))
    }

    fn is_free(&mut self, key: KeyRef<'_>) -> bool {
        let name = Bytes::copy_from_slice(key.name);
        self.slots.is_placed(key.slot)
            && !self.latches.blocks(key.table, &name, true)
            && !self.ready.has(&(key.table, name))
    }

    fn last_change(&mut self, key: KeyRef<'_>) -> Option<LastChange> {
        self.watches.last_change(key.table, key.name)
    }

    fn must_move(&mut self, key: KeyRef<'_>) {
        self.watches.tagged.want(key.table, key.slot, key.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::{ElementWrite, SharedMemory, StoreOptions};

    #[test]
    fn an_index_that_does_not_fit_the_cache_is_read_all_the_same() {
        let dir = tempfile::tempdir().expect("a directory");
        let shared = SharedMemory::new(8 << 20, 1).expect("there is memory");
        let options = StoreOptions { create: true, memtable_target_bytes: 4 << 20 };
        let store = Store::open(dir.path(), &options, &shared).expect("an empty directory");
        let (key, version) = (KeyRef { table: TableId(0), slot: Slot(0), name: b"k" }, Version(7));
        for hot_bytes in [48 << 10, 48 << 20] {
            let (mut slots, mut hot) = (SlotTable::new(1, Generation(1), 1), Hot::new(hot_bytes));
            let generation = slots.for_write(key.table, key.slot).incarnation;
            for at in 0..200 {
                let sub = &[INDEX_TAG, 0, at];
                let value = Some(&Bytes::from_static(b"v"));
                let write = ElementWrite { version, sub, value, is_new: true };
                hot.write_elements(
                    RowNameRef { incarnation: generation, name: key.name },
                    std::iter::once(write),
                    1,
                );
            }
            let mut view = TurnView {
                series: &WriteBatch::default(),
                store: &store,
                slots: &slots,
                hot: &mut hot,
                watches: &Watches::default(),
                latches: &Latches::default(),
                ready: &ReadyKeys::default(),
                odds: &mut HitRateEstimate::default(),
                brought: None,
                reads_wait: false,
                wide: 0,
                read: None,
                wanted: None,
                seen: 0,
                now_s: 0,
            };
            for _ in 0..2 {
                let mut seen = Vec::new();
                let subs = Subs::new(&[INDEX_TAG, 0], &[INDEX_TAG, 0, 150]).backward();
                let mut see = |sub: &[u8], _: &[u8]| {
                    seen.push(sub[2]);
                    Ok(seen.len() < 3)
                };
                view.scan(key, version, &subs, &mut see).expect("all of it is in memory");
                assert_eq!(seen, [149, 148, 147]);
            }
            let kept = view.hot.elements.index(&element_head(generation, key.name, version)).is_some();
            assert_eq!(kept, hot_bytes > 1 << 20);
        }
    }
}
