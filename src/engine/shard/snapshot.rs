//! Snapshots of a shard for jobs on the pool: a reader, and the generations that hold the data of the job's keys. A job
//! never writes to the shard.

use super::data::Data;
use super::record_index::{NamedRows, RecordIndex};
use super::slot_table::{NONE, SlotTable};
use super::watches::Changes;
use bytes::Bytes;
use fastrand::Rng;
use haypile_base::error::Stop;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::transaction_records::{DECISION, parse_name};
use haypile_storage::store::tx::{Change, Effect, KeyRef, LastChange, Source, Subs, Visit, VisitRow};
use haypile_storage::store::{
    Cached, ElementKey, ElementRange, Generation, Reader, RowItem, Step, StoreError, View,
};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts one reader of a core's shards on another thread for as long as it lives. No generation that the reader may
/// use is erased meanwhile.
pub struct ReaderGuard(Arc<AtomicUsize>);

impl ReaderGuard {
    pub fn begin(count: &Arc<AtomicUsize>) -> ReaderGuard {
        count.fetch_add(1, Ordering::AcqRel);
        ReaderGuard(count.clone())
    }
}

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Readers of a core's shards on other threads.
#[derive(Default)]
pub struct Readers {
    newest: Arc<AtomicUsize>,
    older: OlderReaders,
}

/// The readers that had begun by some moment. Only they can still see data that became unreachable at that moment.
#[derive(Clone, Default)]
pub struct OlderReaders(Vec<Arc<AtomicUsize>>);

impl Readers {
    pub fn begin(&self) -> ReaderGuard {
        ReaderGuard::begin(&self.newest)
    }

    /// The readers that have begun so far. Later ones are counted separately.
    pub fn until_now(&mut self) -> OlderReaders {
        self.older.0.push(std::mem::take(&mut self.newest));
        self.older.0.retain(|count| count.load(Ordering::Acquire) > 0);
        self.older.clone()
    }
}

impl OlderReaders {
    pub fn have_ended(&self) -> bool {
        self.0.iter().all(|count| count.load(Ordering::Acquire) == 0)
    }
}

/// A snapshot of a shard for a multi-shard transaction that reads it on the pool. The transaction's keys are latched.
pub struct ShardSnapshot {
    pub shard: ShardId,
    pub reader: Reader,
    pub places: SlotSnapshot,
    pub reading: ReaderGuard,
}

/// A job's copy of the part of the slot table that it needs: the generation and the next index of each slot.
#[derive(Default)]
pub struct SlotSnapshot {
    tables: FxHashMap<TableId, Vec<(Generation, u64)>>,
    /// The estimated number of keys of each table, for jobs that may read all tables.
    keys: FxHashMap<TableId, u64>,
    few: SmallVec<[(TableId, Slot, Generation, u64); 4]>,
    records: Option<RecordIndex>,
    /// The last changes of watched keys.
    pub changes: Changes,
}

/// For up to this many keys a job gets copies of their slots; for more, copies of entire tables.
pub const FEW_KEYS_MAX: usize = 64;

impl SlotSnapshot {
    pub fn of(slots: &SlotTable, keys: impl ExactSizeIterator<Item = (TableId, Slot)>) -> SlotSnapshot {
        let mut snapshot = SlotSnapshot::default();
        let entire_tables = keys.len() > FEW_KEYS_MAX;
        for (table, slot) in keys {
            if !entire_tables {
                let state = slots.get(table, slot);
                snapshot.few.push((table, slot, state.incarnation, state.next_index));
            } else {
                snapshot.tables.entry(table).or_insert_with(|| slots.generations_and_indexes(table));
            }
        }
        snapshot
    }

    /// Like `of`, for a job that may read any slot of one table.
    pub fn of_table(slots: &SlotTable, table: TableId) -> SlotSnapshot {
        SlotSnapshot {
            tables: FxHashMap::from_iter([(table, slots.generations_and_indexes(table))]),
            ..SlotSnapshot::default()
        }
    }

    /// Like `of`, for a job that may read all tables.
    pub fn of_all(slots: &SlotTable) -> SlotSnapshot {
        let keys = slots.all_tables().map(|table| (table, slots.keys(table))).collect();
        let tables = slots.all_tables().map(|table| (table, slots.generations_and_indexes(table))).collect();
        SlotSnapshot { tables, keys, records: slots.records.clone(), ..SlotSnapshot::default() }
    }

    /// The generations that the job may read.
    pub fn generations(&self) -> impl Iterator<Item = Generation> {
        let of_tables = self.tables.values().flatten().map(|(generation, _)| *generation);
        of_tables.chain(self.few.iter().map(|entry| entry.2))
    }

    /// The prepare records and decisions of distributed transactions in the slots that `is_meant` accepts. Only for a
    /// snapshot of whole tables.
    pub fn transaction_records(
        &self,
        view: &View<'_>,
        is_meant: impl Fn(TableId, Slot) -> bool,
    ) -> Result<Vec<(TableId, Slot, Bytes, Row)>, StoreError> {
        let mut all = Vec::new();
        for (table, slot, records) in self.records_by_slot(view, is_meant) {
            all.extend(records?.into_iter().map(|(name, row)| (table, slot, name, row)));
        }
        Ok(all)
    }

    /// The same for each slot by itself.
    pub fn records_by_slot(
        &self,
        view: &View<'_>,
        is_meant: impl Fn(TableId, Slot) -> bool,
    ) -> impl Iterator<Item = (TableId, Slot, Result<NamedRows, StoreError>)> {
        let all = self.tables.iter().flat_map(|(table, slots)| {
            (0..=u16::MAX).zip(slots).map(|(slot, (generation, _))| (*table, Slot(slot), *generation))
        });
        let meant =
            all.filter(move |(table, slot, generation)| *generation != NONE && is_meant(*table, *slot));
        meant.map(|(table, slot, generation)| match &self.records {
            Some(index) => (table, slot, index.read(view, generation)),
            None => (table, slot, view.transaction_records(generation)),
        })
    }

    /// The effects that store the decisions among `transaction_records` again. They must outlive FLUSHDB: a
    /// participant may be in another table.
    pub fn decisions(
        &self,
        view: &View<'_>,
        is_meant: impl Fn(TableId, Slot) -> bool,
    ) -> Result<Vec<Effect>, StoreError> {
        let mut all = self.transaction_records(view, is_meant)?;
        all.retain(|(.., name, _)| parse_name(name).is_some_and(|(_, part)| part >= DECISION));
        let put = |(table, slot, name, row): (_, _, Bytes, _)| Effect {
            table,
            slot,
            name: name.into(),
            change: Change::Put(row),
            existed: Some(false),
        };
        Ok(all.into_iter().map(put).collect())
    }

    pub fn get(&self, table: TableId, slot: Slot) -> (Generation, u64) {
        if let Some(slots) = self.tables.get(&table) {
            return slots.get(usize::from(slot.0)).copied().unwrap_or((NONE, 1));
        }
        let found = self.few.iter().find(|entry| (entry.0, entry.1) == (table, slot));
        found.map_or((NONE, 1), |entry| (entry.2, entry.3))
    }
}

/// A reader for a job that reads only these keys. If they are many, the reader covers their entire slots.
pub fn reader_of(data: &Data, snapshot: &SlotSnapshot, keys: &[(TableId, Slot, Bytes)]) -> Reader {
    if keys.len() > FEW_KEYS_MAX {
        return data.reader(snapshot.generations());
    }
    data.reader_of_keys(keys.iter().map(|(table, slot, name)| (snapshot.get(*table, *slot).0, &name[..])))
}

/// The `Source` of handlers that run on the pool: a snapshot of a shard.
pub struct SnapshotSource<'v, 'd> {
    pub view: &'v View<'d>,
    pub places: &'v SlotSnapshot,
}

fn read<T>(found: Result<Cached<T>, StoreError>) -> Result<Option<T>, Stop> {
    match found? {
        Cached::Found(value) => Ok(Some(value)),
        Cached::Absent => Ok(None),
        Cached::Miss => Err(ended_in_memory()),
    }
}

/// Reads an element of a snapshot, from memory or disk.
pub fn element(view: &View<'_>, key: &ElementKey) -> Result<Option<Bytes>, Stop> {
    read(view.element(key))
}

/// Visits elements of a snapshot, from memory or disk.
pub fn scan(view: &View<'_>, range: &ElementRange, visit: &mut Visit<'_>) -> Result<(), Stop> {
    match view.elements(range, visit)? {
        Step::Miss => Err(ended_in_memory()),
        Step::Item(()) | Step::End => Ok(()),
    }
}

fn ended_in_memory() -> Stop {
    Stop::Fault("a read of every tier ended in memory".into())
}

impl Source for SnapshotSource<'_, '_> {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        match self.places.get(key.table, key.slot).0 {
            NONE => Ok(None),
            generation => read(self.view.row(generation, key.name)),
        }
    }

    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        match self.places.get(key.table, key.slot).0 {
            NONE => Ok(None),
            generation => element(self.view, &ElementKey::new(generation, key.name, version, sub)),
        }
    }

    fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        match self.places.get(key.table, key.slot).0 {
            NONE => Ok(()),
            generation => scan(self.view, &ElementRange::new(generation, key.name, version, subs), visit),
        }
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        self.places.get(table, slot).1
    }

    fn last_change(&mut self, key: KeyRef<'_>) -> Option<LastChange> {
        self.places.changes.get(&(key.table, Bytes::copy_from_slice(key.name))).copied()
    }

    fn rows(
        &mut self,
        table: TableId,
        slot: Slot,
        seed: Option<u64>,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        let (generation, _) = self.places.get(table, slot);
        let Some(seed) = seed.filter(|_| generation != NONE) else {
            return self.rows_with_prefix(table, slot, &[], visit);
        };
        let mut visit = |item: RowItem<'_>| Ok(visit(slot, item.name, item.head()?));
        Ok(self.view.rows_from_any(generation, &mut Rng::with_seed(seed), &mut visit)?)
    }

    fn rows_with_prefix(
        &mut self,
        table: TableId,
        slot: Slot,
        prefix: &[u8],
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        let (generation, _) = self.places.get(table, slot);
        if generation == NONE {
            return Ok(());
        }
        let mut rows = self.view.rows_with_prefix(generation, prefix, None);
        while let Step::Item(item) = rows.next()? {
            if !visit(slot, item.name, item.head()?) {
                break;
            }
        }
        Ok(())
    }

    fn about_keys(&mut self, table: TableId) -> u64 {
        self.places.keys.get(&table).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_are_waited_for_who_had_begun_before() {
        let mut readers = Readers::default();
        assert!(readers.until_now().have_ended());
        let first = readers.begin();
        let one = readers.until_now();
        let second = readers.begin();
        let (both, _third) = (readers.until_now(), readers.begin());
        assert!(!one.have_ended() && !both.have_ended());
        drop(first);
        assert!(one.have_ended() && !both.have_ended());
        drop(second);
        assert!(both.have_ended());
    }
}
