//! For tests: a store with the memtable that a shard keeps beside it.

use super::key::{Family, Generation};
use super::tx::Change;
use super::{
    Cached, ElementKey, ElementParts, ElementWrite, ExpiryEntries, ExpiryEntry, FrozenMemtable, Ingested,
    KeyName, Memtable, Reader, Replaced, Row, SharedMemory, SlotEntry, Store, StoreOptions, SystemRows,
    operand, patch,
};
use bytes::Bytes;
use haypile_base::slot::{Slot, TableId};
use std::path::Path;
use std::sync::Arc;

pub const MIB: usize = 1 << 20;

pub fn options() -> StoreOptions {
    StoreOptions { create: true, memtable_target_bytes: 4 * MIB }
}

pub fn shared() -> SharedMemory {
    SharedMemory::new(64 * MIB, 1).expect("there is memory")
}

pub struct TestStore {
    pub store: Store,
    pub memtable: Memtable,
    /// Entries of the time index to add and to delete with the next flush.
    pub due: ExpiryEntries,
    pub due_done: ExpiryEntries,
    pub slots: Vec<SlotEntry>,
    files: u64,
}

impl Memtable {
    pub fn put_row(&mut self, generation: Generation, name: &[u8], row: Option<Row>, lsn: u64) -> Replaced {
        self.put(generation, name, std::iter::empty(), Some(row.as_ref()), lsn, |_, _| {})
    }

    pub fn put_element(&mut self, at: ElementParts<'_>, value: Option<Bytes>, is_new: bool, lsn: u64) {
        let element = ElementWrite { version: at.version, sub: at.sub, value: value.as_ref(), is_new };
        self.put(at.incarnation, at.name, std::iter::once(element), None, lsn, |_, _| {});
    }
}

impl TestStore {
    pub fn open(dir: &Path) -> TestStore {
        let store = Store::open(dir, &options(), &shared()).expect("an empty directory, or a store's");
        TestStore {
            store,
            memtable: Memtable::default(),
            due: ExpiryEntries::default(),
            due_done: ExpiryEntries::default(),
            slots: Vec::new(),
            files: 0,
        }
    }

    pub fn put(&mut self, generation: Generation, name: &[u8], row: Row) {
        self.memtable.put_row(generation, name, Some(row), 1);
    }

    pub fn delete(&mut self, generation: Generation, name: &[u8]) {
        self.memtable.put_row(generation, name, None, 1);
    }

    pub fn element(&mut self, key: &ElementKey, value: &[u8]) {
        self.memtable.put_element(key.parts(), Some(Bytes::copy_from_slice(value)), false, 1);
    }

    /// Internal: like `open`. The next flush gives the store the format in which later ones may write merge operands.
    #[doc(hidden)]
    pub fn open_for_patches(dir: &Path) -> TestStore {
        operand::note_stored();
        TestStore::open(dir)
    }

    /// Internal: like `put`, as a command that has read the row does it.
    #[doc(hidden)]
    pub fn change(&mut self, generation: Generation, name: &[u8], row: Row) {
        if self.memtable.row(generation, name).is_none()
            && let Ok(Cached::Found(old)) = self.store.reader().view().row(generation, name)
            && let Some(base) = patch::base_of(old)
        {
            self.memtable.keep_base(generation, name, &Change::Delete, &base);
        }
        self.put(generation, name, row);
    }

    /// Internal: the same for `element`.
    #[doc(hidden)]
    pub fn change_element(&mut self, key: &ElementKey, value: &[u8]) {
        let at = key.parts();
        if self.memtable.element(at).is_none()
            && let Ok(Cached::Found(base)) = self.store.reader().view().element(key)
        {
            let change = Change::Element { version: at.version, sub: at.sub.into(), value: None };
            self.memtable.keep_base(at.incarnation, at.name, &change, &base);
        }
        self.element(key, value);
    }

    /// A reader of what is there now.
    pub fn reader(&self) -> Reader {
        self.store.reader_with(std::iter::once(Arc::new(self.memtable.clone())).collect())
    }

    /// Flushes the memtable. The files then hold everything up to `lsn`.
    pub fn flush(&mut self, lsn: u64) {
        let mut own_rows = SystemRows::new(lsn, lsn);
        self.slots.iter().for_each(|entry| own_rows.slot(entry));
        let memtable = Arc::new(std::mem::take(&mut self.memtable));
        let (due, due_done) = (std::mem::take(&mut self.due), std::mem::take(&mut self.due_done));
        self.files += 1;
        let (readers, name_tables) = (self.store.readers_before(), Default::default());
        let frozen = Arc::new(FrozenMemtable { memtable, own_rows, due, due_done, readers, name_tables });
        let files = self.store.flush_job(self.files, frozen).run().expect("the disk works");
        let taken = self.store.ingest_job(files, Vec::new()).run().expect("the disk works");
        assert!(matches!(taken, Ingested::All { not_taken: None, .. }));
    }
}

/// An immutable memtable that is ready to be flushed, with no further time index entries.
pub fn frozen(memtable: Memtable, own_rows: SystemRows) -> Arc<FrozenMemtable> {
    let (due, due_done, readers, name_tables) = Default::default();
    Arc::new(FrozenMemtable { memtable: Arc::new(memtable), own_rows, due, due_done, readers, name_tables })
}

/// A slot that uses this generation.
pub fn slot_of(generation: Generation) -> SlotEntry {
    let slot = Slot(generation.0 as u16);
    SlotEntry { table: TableId(0), slot, incarnation: generation, next_index: 1, term: 0, keys_estimate: 0 }
}

pub fn done(expire_ms: u64, generation: Generation, name: &[u8]) -> ExpiryEntry {
    (expire_ms, generation, KeyName::from_slice(name))
}

/// Makes RocksDB rewrite a family's files that reach into a range of keys.
pub fn compact_range(store: &Store, family: Family, range: Option<[Vec<u8>; 2]>) {
    let reader = store.reader();
    let mut how = rocksdb::CompactOptions::default();
    how.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Force);
    let [from, to] = range.map_or([None, None], |range| range.map(Some));
    reader.open.db.compact_range_cf_opt(reader.open.family(family), from, to, &how);
}

pub fn compact(store: &Store) {
    store.reader().open.db.existing(Family::ALL).for_each(|family| compact_range(store, family, None));
}
