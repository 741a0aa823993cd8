//! The `Source` that handlers read from during a turn: first the shard's own memory, then RocksDB's cache, never the
//! disk.
//!
//! Data that is in neither is noted in `wanted`, and the handler stops.

use super::files_in_memory::{ElementOdds, FilesInMemory, MissedRange};
use super::hot::{Hot, KnownRow, RowNameRef};
use super::hot_elements::{HotElements, INDEX_TAG, Index};
use super::invariants::Uncached;
use super::latch::{LatchHolder, Latches};
use super::ready_keys::ReadyKeys;
use super::runs::{Reach, Recorder};
use super::slot_table::{NONE, SlotTable};
use super::sorted_sets::{PackedSet, SCORE_TAG, SORTED_SET_MAX_MEMBERS};
use super::waiters::Waiters;
use super::watches::Watches;
use super::write_batch::WriteBatch;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::knobs::{self, Knob};
use haypile_base::limits::patches::PATCH_MIN_BYTES;
use haypile_base::limits::{INDEX_MAX_ENTRIES, RUN_MAX_ENTRIES};
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::hit_rate::HitRateEstimate;
use haypile_base::value::copied;
use haypile_storage::store::row::{Body, Kind, Row, Version};
use haypile_storage::store::tx::{Change, Effect, KeyRef, LastChange, Source, Subs, Visit, overlaid};
use haypile_storage::store::{
    Cached, ElementKey, ElementParts, ElementRange, Elements, FetchedValue, Generation, NAME_TAG, Store,
    Wanted, element_head,
};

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
    pub waiters: &'s Waiters,
    pub odds: &'s mut HitRateEstimate,
    pub element_odds: &'s mut ElementOdds,
    /// What was fetched from disk for this command.
    pub brought: Option<&'s FetchedValue>,
    /// Like `Data::reads_wait` and `Data::wide`.
    pub reads_wait: bool,
    pub wide: u64,
    /// The last element that was read from RocksDB, until the cache is given it (`cache_read`).
    pub read: Option<(ElementKey, Bytes)>,
    /// A run reads at most one sorted set as a whole, since the cache may not keep it.
    pub has_read_sorted_set: bool,
    /// What the lookups so far would have to read from the disk, and what they need not repeat after that.
    pub wanted: Option<Wanted>,
    /// The latest record that the reply depends on and that may not be acknowledgeable yet. The reply must wait for it.
    pub seen: u64,
    pub now_s: u32,
}

impl<'s> TurnView<'s> {
    /// Caches the last element that was read from RocksDB, unless these effects are about to take it out again. Most
    /// commands that write one have just read it. A large one is cached anyway, as the base of a patch.
    pub fn cache_read(&mut self, effects: &[Effect]) {
        let Some((key, value)) = self.read.take() else { return };
        let (_, read) = key.split();
        let is_it =
            |effect: &Effect| matches!(&effect.change, Change::Element { sub, .. } if sub[..] == *read);
        if value.len() >= PATCH_MIN_BYTES || !effects.iter().any(is_it) {
            self.hot.balance_caches();
            self.hot.elements.fill(key, &value);
        }
    }

    fn files(&self) -> FilesInMemory<'s> {
        FilesInMemory { store: self.store, fetched: self.brought }
    }

    /// Notes a miss. The handler may go on to find others.
    #[cold]
    fn want(&mut self, wanted: Wanted) -> Stop {
        wanted.add_to(&mut self.wanted);
        Stop::Cold
    }

    fn want_range(&mut self, missed: &MissedRange, expected: Option<u64>) -> Stop {
        missed.wanted(expected).map_or(Stop::Long, |wanted| self.want(wanted))
    }

    /// The type and the number of entries of a collection that has no pages, if its row is in memory.
    fn collection(&self, name: RowNameRef<'_>, version: Version) -> Option<(Kind, u64)> {
        match self.hot.peek(name) {
            KnownRow::Row(ref row @ Row { kind, body: Body::Elements { version: of, count, .. }, .. })
                if of == version && !row.has_pages() =>
            {
                Some((kind, count))
            }
            _ => None,
        }
    }

    /// Called when the caches lack a part of a collection. If that is a sorted set worth caching as a whole, reads it
    /// with its index and returns true.
    fn cache_sorted_set(
        &mut self,
        name: RowNameRef<'_>,
        version: Version,
        admits: fn(&mut HotElements, &[u8], u64) -> bool,
    ) -> Result<bool, Stop> {
        let Some((Kind::SortedSet, count)) = self.collection(name, version) else { return Ok(false) };
        if self.has_read_sorted_set || count > SORTED_SET_MAX_MEMBERS {
            // The read that is wanted already will bring this part too.
            return if self.has_read_sorted_set && self.wanted.as_ref().is_some_and(Wanted::needs_read) {
                Err(Stop::Cold)
            } else {
                Ok(false)
            };
        }
        let head = element_head(name.incarnation, name.name, version);
        let range = ElementRange::below(&head, &Subs::new(&[SCORE_TAG], &[INDEX_TAG + 1]));
        self.hot.balance_caches();
        let is_fetched = self.brought.is_some_and(|fetched| fetched.has_start_of(&range));
        if !is_fetched && !admits(&mut self.hot.elements, &head, count) {
            return Ok(false);
        }
        self.has_read_sorted_set = true;
        let (mut set, mut index) = (Some(PackedSet::default()), Elements::default());
        let missed = self.files().scan(self.element_odds, self.hot, &range, &mut |sub, value| {
            if sub[0] == INDEX_TAG {
                index.write(sub, Some(&copied(value)), true);
            } else {
                set.take_if(|set| !set.push(sub));
            }
            Ok(set.is_some())
        })?;
        if let Some(missed) = missed.filter(|_| set.is_some()) {
            // At most one in 64 elements is a bucket of the index.
            return Err(self.want_range(&missed, Some(count + count / 64 + 2)));
        }
        if set.is_some() {
            self.hot.elements.fill_index(&head, Index::Whole(index));
        }
        self.hot.balance_caches();
        self.hot.elements.fill_sorted_set(&head, set);
        Ok(true)
    }

    /// Reads a complete index, scans it and caches it. False if it is too large for that.
    fn read_index(&mut self, head: &[u8], subs: &Subs, visit: &mut Visit<'_>) -> Result<bool, Stop> {
        let (range, mut entries) = (ElementRange::below(head, &Subs::of(&[INDEX_TAG])), Elements::default());
        let missed = self.files().scan(self.element_odds, self.hot, &range, &mut |sub, value| {
            entries.write(sub, Some(&copied(value)), true);
            Ok(entries.count() <= Knob::IndexEntries.lower(INDEX_MAX_ENTRIES))
        })?;
        let index = match missed {
            _ if entries.count() > Knob::IndexEntries.lower(INDEX_MAX_ENTRIES) => Index::Large,
            Some(missed) => return Err(self.want_range(&missed, None)),
            None => Index::Whole(entries),
        };
        let visited = visit_index(&index, subs, visit);
        // Visited first, because the cache may refuse to keep it.
        self.hot.balance_caches();
        self.hot.elements.fill_index(head, index);
        visited
    }

    /// Scans elements below the caches, and caches what it reads as a run. It is `expected` to visit this many.
    fn scan_store(
        &mut self,
        range: &ElementRange,
        subs: &Subs,
        expected: Option<u64>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let (mut passed, mut wanted, mut ended) = (Recorder::new(), true, true);
        let is_cached = expected.is_none_or(|expected| expected <= RUN_MAX_ENTRIES as u64)
            && self.hot.elements.admits_run(range.head());
        let missed = self.files().scan(self.element_odds, self.hot, range, &mut |sub, value| {
            wanted = wanted && visit(sub, value)?;
            if is_cached {
                passed.note(sub, value);
            }
            ended = wanted || is_cached && passed.reads_ahead();
            Ok(ended)
        })?;
        match missed {
            Some(mut missed) if wanted => {
                self.cache_deleted(range, subs, &mut missed)?;
                return Err(self.want_range(&missed, expected));
            }
            _ if is_cached => {
                self.hot.balance_caches();
                self.hot.elements.fill_runs(range, subs, passed, ended && missed.is_none());
            }
            _ => {}
        }
        Ok(())
    }

    /// Caches as a run the deleted elements that a scan has stepped over before it missed. Otherwise each command would begin
    /// with them again, until a compaction has removed them.
    fn cache_deleted(
        &mut self,
        range: &ElementRange,
        subs: &Subs,
        missed: &mut MissedRange,
    ) -> Result<(), Stop> {
        let Some(mut border) = missed.deleted_until.clone().filter(|_| self.hot.elements.caches_runs) else {
            return Ok(());
        };
        let (mut done, mut rest, mut passed) = (subs.clone(), subs.clone(), Recorder::new());
        if subs.backward {
            border.push(0);
            (done.from, rest.to) = (border.clone(), border);
        } else {
            (done.to, rest.from) = (border.clone(), border);
        }
        // Only a scan that reaches its end has seen all elements of the memtables.
        let again =
            self.files().scan(self.element_odds, self.hot, &range.with_subs(&done), &mut |sub, value| {
                passed.note(sub, value);
                Ok(true)
            })?;
        if again.is_none() && !passed.is_full() {
            self.hot.balance_caches();
            self.hot.elements.fill_runs(range, &done, passed, true);
            missed.rest = range.with_subs(&rest);
        }
        Ok(())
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
        let mut found = self.brought.map_or(Cached::Miss, |fetched| fetched.element(&element));
        if found == Cached::Miss {
            let name = RowNameRef { incarnation: generation, name: key.name };
            if self.cache_sorted_set(name, version, HotElements::admits_sorted_set_for_member)?
                && let Some(known) = self.hot.elements.element(&element)
            {
                return Ok(known);
            }
            found = self.files().element(self.element_odds, &element)?;
            if found == Cached::Absent {
                Wanted::note_absent(&mut self.wanted, element);
                return Ok(None);
            }
        }
        match found {
            Cached::Found(value) => {
                self.cache_read(&[]);
                self.read = Some((element, value.clone()));
                Ok(Some(value))
            }
            Cached::Absent => Ok(None),
            Cached::Miss => Err(self.want(Wanted::element(&element))),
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
        let name = RowNameRef { incarnation: generation, name: key.name };
        if let Some(elements) = self.hot.complete_version(name, version) {
            return visit_all(elements, subs, visit);
        }
        let head = element_head(generation, key.name, version);
        if HotElements::is_of_index(subs) {
            let is_visited = match self.hot.elements.index(&head) {
                Some(index) => visit_index(index, subs, visit)?,
                None => self.read_index(&head, subs, visit)?,
            };
            if is_visited {
                return Ok(());
            }
        }
        let range = ElementRange::below(&head, subs);
        let Reach::Rest(mut rest) = self.hot.elements.visit(&range, subs, visit)? else { return Ok(()) };
        if rest.from.first() == Some(&SCORE_TAG)
            && self.cache_sorted_set(name, version, HotElements::admits_sorted_set)?
        {
            let Reach::Rest(still) = self.hot.elements.visit(&range, &rest, visit)? else { return Ok(()) };
            rest = still;
        }
        // Only commands that need all fields or members begin before the first hash.
        let is_of_all = |(kind, _): &(Kind, u64)| matches!(kind, Kind::Hash | Kind::Set);
        let all = (rest.from[..] == [NAME_TAG]).then(|| self.collection(name, version)).flatten();
        self.scan_store(&range.with_subs(&rest), &rest, all.filter(is_of_all).map(|(_, count)| count), visit)
    }

    /// Like `scan_data`, and compares what it has visited with the memtables and files.
    #[cold]
    fn scan_checked(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let (mut read, mut is_all) = (Vec::new(), true);
        self.scan_data(key, version, subs, &mut |sub, value| {
            read.push((sub.to_vec(), value.to_vec()));
            is_all = visit(sub, value)?;
            Ok(is_all)
        })?;
        let is_cached = |generation: &Generation| {
            let name = RowNameRef { incarnation: *generation, name: key.name };
            subs.from < subs.to && self.hot.complete_version(name, version).is_none()
        };
        if let Some(generation) = self.generation(key.table, key.slot).filter(is_cached) {
            self.uncached().check_range(
                &ElementRange::new(generation, key.name, version, subs),
                &read,
                is_all,
            );
        }
        Ok(())
    }

    fn uncached(&self) -> Uncached<'_> {
        Uncached { hot: self.hot, store: self.store }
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
            KnownRow::Row(row) => {
                if knobs::are_on() {
                    self.uncached().check_row(name, &row);
                }
                Ok(Some(row))
            }
            KnownRow::Absent => Ok(None),
            KnownRow::Unknown => match self.files().row(self.odds, self.hot, name, self.now_s) {
                Ok(Cached::Found(row)) => Ok(Some(row)),
                Ok(Cached::Absent) => Ok(None),
                Ok(Cached::Miss) => Err(self.want(Wanted::row(generation, key.name))),
                Err(error) => Err(Stop::Fault(error.to_string())),
            },
        }
    }

    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        if let Some(known) = self.series.element(key, version, sub) {
            return Ok(known);
        }
        let found = self.data_element(key, version, sub)?;
        if knobs::are_on()
            && let Some(generation) = self.generation(key.table, key.slot)
        {
            let at = ElementParts { incarnation: generation, name: key.name, version, sub };
            self.uncached().check_element(at, &found);
        }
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
        let mut below = |visit: &mut Visit<'_>| match knobs::are_on() {
            true => self.scan_checked(key, version, subs, visit),
            false => self.scan_data(key, version, subs, visit),
        };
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

    fn frequency(&mut self, key: KeyRef<'_>) -> Option<u8> {
        let generation = self.generation(key.table, key.slot)?;
        self.hot.uses.as_ref()?.frequency(generation, key.name)
    }

    fn is_free(&mut self, key: KeyRef<'_>) -> bool {
        let name = Bytes::copy_from_slice(key.name);
        self.slots.is_placed(key.slot)
            && !self.latches.blocks(key.table, &name, true)
            // The writer's core must know of the key, to hold the reply until the blocked client is served.
            && !self.waiters.awaits(key.name)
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
                waiters: &Waiters::default(),
                odds: &mut HitRateEstimate::default(),
                element_odds: &mut ElementOdds::default(),
                has_read_sorted_set: false,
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
