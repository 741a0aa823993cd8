//! The open database of one shard: its files, and what of them is in memory. What was written last is in a memtable of
//! our own (`memtable.rs`); RocksDB's is never used.
//!
//! Must not know the log: it only stores the LSN that it is given, and says up to which LSN the files are
//! complete.

use super::compaction_filter::FilterState;
use super::erase::{CompactJob, DeadElements, EraseJob};
use super::flush::{FlushJob, FrozenMemtable, IngestJob, MemtableFiles};
use super::full_disk;
use super::ingest::{CopiedFiles, Piece, PrepareIngestJob};
use super::key::{ElementKey, Family, Generation, Key, Wanted, prefix, row_key, system};
use super::memtable::Memtables;
use super::options::{self, L0_FILES_MAX, PENDING_MAX_BYTES};
use super::pins::{Keeps, Pin};
use super::reader::{ColdRead, Reader, ReadersBefore};
use super::ribbon::Ribbon;
use super::row::Row;
use super::scan::View;
use super::slots::SlotEntry;
use super::sst::{Compressions, SstBuilder};
use super::system_rows::SystemRows;
use super::{DIRECTORY_FORMAT, SharedMemory, StoreError, StoreOptions};
use bytes::Bytes;
use haypile_base::metrics::shard::FileStats;
use haypile_base::slot::ShardId;
use haypile_base::value::copied;
use rocksdb::properties::{
    BACKGROUND_ERRORS, BLOCK_CACHE_USAGE, ESTIMATE_PENDING_COMPACTION_BYTES, ESTIMATE_TABLE_READERS_MEM,
    LIVE_SST_FILES_SIZE, NUM_RUNNING_COMPACTIONS, num_files_at_level,
};
use rocksdb::{ColumnFamily, DB, DBCompressionType, ErrorKind, ReadOptions, ReadTier, WriteOptions};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

const PROPERTY: &str = "reading a property";

/// Subdirectory of the store in which new files are built.
const COPIES: &str = "copies";

/// The database handle, and what must happen before it closes.
pub(super) struct OpenDb {
    pub db: Arc<DB>,
    pub filter_state: Arc<FilterState>,
    /// For reads of one key, also from disk.
    pub read: ReadOptions,
    ribbon: Ribbon,
}

impl OpenDb {
    pub fn family(&self, family: Family) -> &ColumnFamily {
        family_of(&self.db, family)
    }

    pub fn choose_filters(&self) {
        Family::ALL
            .into_iter()
            .for_each(|family| self.ribbon.enable_if_large(&self.db, family, self.family(family)));
    }

    fn count(&self, family: Family, property: &rocksdb::properties::PropName) -> Result<u64, StoreError> {
        let value = self.db.property_int_value_cf(self.family(family), property);
        Ok(value.map_err(StoreError::of(PROPERTY))?.expect("RocksDB has this property"))
    }

    fn level0_files(&self, family: Family) -> Result<u64, StoreError> {
        let text = self.db.property_value_cf(self.family(family), num_files_at_level(0));
        let text = text.map_err(StoreError::of(PROPERTY))?.expect("RocksDB has this property");
        text.parse().map_err(|_| StoreError::RocksDb { doing: PROPERTY, cause: format!("{text:?} files") })
    }

    pub fn file_bytes(&self, family: Family) -> Result<u64, StoreError> {
        self.count(family, LIVE_SST_FILES_SIZE)
    }

    /// See `Store::persisted_lsn`.
    pub fn persisted_lsn(&self) -> Result<Option<u64>, StoreError> {
        self.system_u64(&system::PERSISTED_LSN)
    }

    /// See `Store::complete_lsn`.
    pub fn complete_lsn(&self) -> Result<Option<u64>, StoreError> {
        let (rows, slots) = (self.persisted_lsn()?, self.system_u64(&system::SLOTS_LSN)?);
        Ok(rows.map(|rows| slots.map_or(rows, |slots| slots.min(rows))))
    }

    /// See `Store::whole_floor`.
    pub fn commit_record_floor(&self) -> Result<u64, StoreError> {
        Ok(self.system_u64(&system::COMMIT_RECORD_FLOOR)?.unwrap_or(0))
    }

    pub fn system_u32(&self, name: &[u8]) -> Result<Option<u32>, StoreError> {
        Ok(self.system_bytes(name)?.map(u32::from_be_bytes))
    }

    pub fn system_u64(&self, name: &[u8]) -> Result<Option<u64>, StoreError> {
        Ok(self.system_bytes(name)?.map(u64::from_be_bytes))
    }

    pub fn system_bytes<const N: usize>(&self, name: &[u8]) -> Result<Option<[u8; N]>, StoreError> {
        let key = row_key(Generation::SYSTEM, name);
        let found = self.db.get_pinned(&key).map_err(StoreError::of("reading the store's own rows"))?;
        let Some(found) = found else { return Ok(None) };
        let bytes: &[u8] = &found;
        let bytes = bytes
            .try_into()
            .map_err(|_| StoreError::damaged("one of the store's own rows", "length", &key))?;
        Ok(Some(bytes))
    }

    fn sum(&self, property: &rocksdb::properties::PropName) -> Result<u64, StoreError> {
        let mut sum = 0;
        for family in Family::ALL {
            sum += self.count(family, property)?;
        }
        Ok(sum)
    }
}

impl Drop for OpenDb {
    fn drop(&mut self) {
        self.filter_state.close();
    }
}

pub(super) fn family_of(db: &DB, family: Family) -> &ColumnFamily {
    db.cf_handle(family.name()).expect("every family is opened with the store")
}

/// Result of a lookup that does not touch the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached<T> {
    Found(T),
    /// The key does not exist, and memory is enough to know it.
    Absent,
    /// Not in memory: only a read from disk can tell.
    Miss,
}

/// How far RocksDB is behind with compactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Number of level 0 files, of the family that has most.
    pub level0_files: u64,
    /// Of all families together.
    pub pending_compaction_bytes: u64,
}

impl Pressure {
    /// 0 when idle. At 1 it is so far behind that no more files should be added. Admission control slows clients well
    /// before 1.
    pub fn level(&self) -> f64 {
        let part = |have: u64, limit: u64| have as f64 / limit as f64;
        part(self.level0_files, L0_FILES_MAX).max(part(self.pending_compaction_bytes, PENDING_MAX_BYTES))
    }
}

/// One shard's RocksDB. Only the core that owns it gives it files.
pub struct Store {
    open: Arc<OpenDb>,
    sst_builder: Arc<SstBuilder>,
    cache_only: ReadOptions,
    /// It was made by this process, and its files have no data of clients yet: nobody need look there.
    is_new: Cell<bool>,
    /// Those that come now.
    readers: ReadersBefore,
}

impl Store {
    /// Opens or creates the store in `dir`. Reads files, so not for a core that already serves.
    pub fn open(dir: &Path, options: &StoreOptions, shared: &SharedMemory) -> Result<Store, StoreError> {
        let filter_state = Arc::new(FilterState::default());
        let families = options::families(options, shared, &filter_state);
        let mut database = options::database(options, shared);
        full_disk::keep_compacting(&mut database, &filter_state, options.memtable_target_bytes);
        let db =
            DB::open_cf_descriptors(&database, dir, families).map_err(StoreError::of("opening the store"))?;
        let db = Arc::new(db);
        filter_state.open(&db);
        let open = Arc::new(OpenDb {
            db,
            filter_state,
            read: reading(ReadTier::All),
            ribbon: Ribbon::new(options.memtable_target_bytes),
        });
        let made = |compression| {
            let of =
                |family| options::sst_file_options(family, compression, options, shared, &open.filter_state);
            Family::ALL.map(of)
        };
        let compressions = Compressions {
            fresh: made(DBCompressionType::Lz4),
            lasting: made(DBCompressionType::Zstd),
            none: made(DBCompressionType::None),
        };
        let store = Store {
            sst_builder: Arc::new(SstBuilder::open(dir.join(COPIES), compressions)?),
            open,
            cache_only: reading(ReadTier::BlockCache),
            is_new: Cell::new(false),
            readers: ReadersBefore::default(),
        };
        store.check_format(dir)?;
        store.open.choose_filters();
        Ok(store)
    }

    /// A reader of the files alone.
    pub fn reader(&self) -> Reader {
        Reader::new(self.open.clone(), Memtables::default(), None)
    }

    /// A job for another thread: reads what was not in memory.
    pub fn cold_read(&self, wanted: Wanted) -> ColdRead {
        ColdRead { open: self.open.clone(), wanted }
    }

    /// A reader of the files together with these memtables, newest first.
    pub fn reader_with(&self, memtables: Memtables) -> Reader {
        Reader::new(self.open.clone(), memtables, Some(self.readers.clone()))
    }

    /// The readers that have come since the last call: they must not see files of the memtable that is frozen now.
    pub fn readers_before(&mut self) -> ReadersBefore {
        std::mem::take(&mut self.readers)
    }

    /// The row under a name, from memory only.
    pub fn row_cached(&self, incarnation: Generation, name: &[u8]) -> Result<Cached<Row>, StoreError> {
        if self.is_new.get() {
            return Ok(Cached::Absent);
        }
        get_row(&self.open.db, &self.cache_only, &row_key(incarnation, name))
    }

    /// One element of a key, from memory only.
    pub fn element_cached(&self, key: &ElementKey) -> Result<Cached<Bytes>, StoreError> {
        if self.is_new.get() {
            return Ok(Cached::Absent);
        }
        get_element(&self.open.db, &self.cache_only, key)
    }

    /// A view for scans over what is in memory; a scan returns `Miss` where memory is not enough.
    pub fn view_cached(&self) -> View<'_> {
        View::new(&self.open.db, ReadTier::BlockCache, None, true)
    }

    /// The LSN up to which everything is in files; `None` before the first seal.
    pub fn persisted_lsn(&self) -> Result<Option<u64>, StoreError> {
        self.open.persisted_lsn()
    }

    /// The LSN up to which the files hold both the rows and the slot table that names them: a start replays the
    /// log from there. Lower than `persisted_lsn` where an earlier release had RocksDB flush memtables by itself.
    pub fn complete_lsn(&self) -> Result<Option<u64>, StoreError> {
        self.open.complete_lsn()
    }

    /// The slot table as last stored. Reads files: for the start only.
    pub fn slot_entries(&self) -> Result<Vec<SlotEntry>, StoreError> {
        slot_entries(&self.open.db)
    }

    /// The next free incarnation, as last stored.
    pub fn next_generation(&self) -> Result<Generation, StoreError> {
        Ok(self.open.system_u32(&system::NEXT_GENERATION)?.map_or(Generation::FIRST, Generation))
    }

    /// The number of the last transaction part from a home shard that is in files.
    pub fn participant_record_applied(&self, home: ShardId) -> Result<u64, StoreError> {
        Ok(self.open.system_u64(&system::participant_name(home))?.unwrap_or(0))
    }

    /// The LSN of this shard's oldest whole that a participant may still lack, as last stored; 0 if there is
    /// none.
    pub fn commit_record_floor(&self) -> Result<u64, StoreError> {
        self.open.commit_record_floor()
    }

    /// A job that writes a memtable to files. `number`: as for `intake_job`.
    pub fn flush_job(&self, number: u64, frozen: Arc<FrozenMemtable>) -> FlushJob {
        FlushJob { open: self.open.clone(), sst_builder: self.sst_builder.clone(), number, frozen }
    }

    /// A job that gives RocksDB the files of a memtable, and after it those of copied slots. The log must be stable up
    /// to the memtable's last record.
    pub fn ingest_job(&self, files: MemtableFiles, copied: Vec<CopiedFiles>) -> IngestJob {
        self.is_new.set(false);
        IngestJob { open: self.open.clone(), files, copied }
    }

    /// A job that writes copied entries to files, which the next seal ingests. `number` names the files; it
    /// must be used once while the store is open.
    pub fn prepare_ingest_job(&self, number: u64, pieces: Vec<Piece>) -> PrepareIngestJob {
        PrepareIngestJob { sst_builder: self.sst_builder.clone(), number, pieces }
    }

    /// The first incarnation above all that the files hold data of. The stored slot table does not name all of
    /// them when a file is newer than it. Reads files: for the start only.
    pub fn beyond_files(&self) -> Result<Generation, StoreError> {
        let mut beyond = Generation::FIRST;
        for family in [Family::Row, Family::Element] {
            let mut iter = self.open.db.raw_iterator_cf(self.open.family(family));
            iter.seek_to_last();
            let last =
                iter.key().and_then(|key| key.first_chunk()).map(|of| Generation(u32::from_be_bytes(*of)));
            iter.status().map_err(StoreError::of("looking for the last of the slots' data"))?;
            beyond = beyond.max(last.map_or(beyond, Generation::next));
        }
        Ok(beyond)
    }

    /// Takes a few microseconds and RocksDB's mutex: call it a few times a second at most.
    pub fn pressure(&self) -> Result<Pressure, StoreError> {
        let pending_compaction_bytes = self.open.sum(ESTIMATE_PENDING_COMPACTION_BYTES)?;
        let mut pressure = Pressure { pending_compaction_bytes, ..Pressure::default() };
        for family in Family::ALL {
            pressure.level0_files = pressure.level0_files.max(self.open.level0_files(family)?);
        }
        Ok(pressure)
    }

    /// RocksDB's figures for monitoring. Costs as much as `pressure`.
    pub fn stats(&self) -> Result<FileStats, StoreError> {
        let pressure = self.pressure()?;
        Ok(FileStats {
            level0_files: pressure.level0_files,
            pending_compaction_bytes: pressure.pending_compaction_bytes,
            // These three are properties of the whole database.
            running_compactions: self.open.count(Family::Row, NUM_RUNNING_COMPACTIONS)?,
            background_errors: self.open.count(Family::Row, BACKGROUND_ERRORS)?,
            table_reader_bytes: self.open.sum(ESTIMATE_TABLE_READERS_MEM)?,
            live_bytes: self.open.sum(LIVE_SST_FILES_SIZE)?,
            block_cache_bytes: self.open.count(Family::Row, BLOCK_CACHE_USAGE)?,
            ..FileStats::default()
        })
    }

    /// Keeps compaction from removing elements whose row is still to be written, as long as the returned `Pin` lives.
    /// `again`: they may have names that garbage has.
    pub fn pin(&self, again: bool) -> Pin {
        let keeps = match again {
            true => Keeps::Everything,
            false => Keeps::Used { rows: None, memtables: Memtables::default() },
        };
        Pin::new(self.open.clone(), keeps)
    }

    /// A job that frees the space of incarnations that are no longer used. Only after the log record that
    /// replaced them is persisted.
    pub fn erase_job(&self, incarnations: Vec<Generation>) -> EraseJob {
        EraseJob::new(self.open.clone(), incarnations)
    }

    /// A job that frees the space of one key's dead elements. Only after files hold the row's deletion or its
    /// newer version.
    pub fn compact_job(&self, dead: &DeadElements) -> CompactJob {
        CompactJob::new(self.open.clone(), dead)
    }

    fn check_format(&self, dir: &Path) -> Result<(), StoreError> {
        let dir = || dir.display().to_string();
        match self.open.system_u32(&system::FORMAT)? {
            Some(DIRECTORY_FORMAT) => Ok(()),
            Some(found) => Err(StoreError::Newer { dir: dir(), found }),
            None => {
                let mut iter = self.open.db.raw_iterator();
                iter.seek_to_first();
                if iter.valid() {
                    return Err(StoreError::Foreign { dir: dir() });
                }
                iter.status().map_err(StoreError::of("opening the store"))?;
                drop(iter);
                self.is_new.set(true);
                self.put_format()
            }
        }
    }

    fn put_format(&self) -> Result<(), StoreError> {
        const MAKING: &str = "making the store";
        let mut write = WriteOptions::default();
        write.disable_wal(true);
        for (key, value) in SystemRows::first().iter() {
            self.open.db.put_opt(key, value, &write).map_err(StoreError::of(MAKING))?;
        }
        self.open.db.flush().map_err(StoreError::of(MAKING))
    }
}

impl Drop for Store {
    /// Stopping does not wait for compactions under way. Readers can go on.
    fn drop(&mut self) {
        self.open.db.cancel_all_background_work(false);
    }
}

/// The slot table as last stored.
pub(super) fn slot_entries(db: &DB) -> Result<Vec<SlotEntry>, StoreError> {
    let mut read = ReadOptions::default();
    let mut from = prefix(Generation::SYSTEM);
    from.extend_from_slice(&system::SLOT);
    read.set_iterate_upper_bound({
        let mut end = from.to_vec();
        end[4] += 1;
        end
    });
    let mut iter = db.raw_iterator_opt(read);
    let mut entries = Vec::new();
    iter.seek(&from);
    while let Some((key, value)) = iter.item() {
        let entry = system::split_slot_name(&key[4..])
            .and_then(|(table, slot)| SlotEntry::decode(table, slot, value))
            .ok_or_else(|| StoreError::damaged("a slot's entry", "unknown format", key))?;
        entries.push(entry);
        iter.next();
    }
    iter.status().map_err(StoreError::of("reading the slot table"))?;
    Ok(entries)
}

pub(super) fn reading(tier: ReadTier) -> ReadOptions {
    let mut read = ReadOptions::default();
    read.set_read_tier(tier);
    read
}

pub(super) fn get_row(db: &DB, read: &ReadOptions, key: &Key) -> Result<Cached<Row>, StoreError> {
    match db.get_pinned_opt(key, read) {
        Ok(None) => Ok(Cached::Absent),
        Ok(Some(found)) => Row::decode(&copied(&found))
            .map(Cached::Found)
            .map_err(|why| StoreError::damaged("a row", why, key)),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Cached::Miss),
        Err(error) => Err(StoreError::of("reading a row")(error)),
    }
}

pub(super) fn get_element(
    db: &DB,
    read: &ReadOptions,
    key: &ElementKey,
) -> Result<Cached<Bytes>, StoreError> {
    match db.get_pinned_cf_opt(family_of(db, Family::Element), &key.0, read) {
        Ok(None) => Ok(Cached::Absent),
        Ok(Some(found)) => Ok(Cached::Found(copied(&found))),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Cached::Miss),
        Err(error) => Err(StoreError::of("reading an element")(error)),
    }
}
