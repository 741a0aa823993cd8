//! `Store`: the interface of one shard's RocksDB for the core that owns it. The latest writes are in the
//! shard's own memtable (`memtable.rs`); RocksDB's memtables are never used.
//!
//! The store does not know the log. It only records the LSN that it is given, and reports up to which LSN the
//! files are complete.

use super::cold_read::ColdRead;
use super::compaction_filter::IngestGuard;
use super::damage::directories;
use super::damage::lost::Lost;
use super::damage::replace::replace_suspects;
use super::erase::{CompactJob, DeadElements, EraseJob};
use super::files::Files;
use super::flush::{FlushJob, Form, FrozenMemtable, IngestJob, MemtableFiles};
use super::ingest::{CopiedFiles, Piece, PrepareIngestJob};
use super::key::{ElementKey, Family, Generation, Wanted, row_key, split_row_key, system};
use super::lookup::{Cached, get_element, get_row, reading, slot_entries, uncached};
use super::memtable::Memtables;
use super::open_db::{OpenDb, Pin, Setup};
use super::options::{L0_FILES_MAX, PENDING_MAX_BYTES};
use super::pins::Keeps;
use super::reader::{Reader, ReadersBefore};
use super::row::Row;
use super::scan::View;
use super::slots::{SlotCounts, SlotEntry};
use super::system_rows::SystemRows;
use super::transaction_records::Marker;
use super::{
    DIRECTORY_FORMAT, FORMAT_MAX, SharedMemory, StoreError, StoreOptions, WITH_MARKERS, WITH_OPERANDS,
    WITH_PAGES, operand,
};
use bytes::Bytes;
use haypile_base::metrics::shard::FileStats;
use haypile_base::paging;
use haypile_base::slot::ShardId;
use rocksdb::properties::{
    BACKGROUND_ERRORS, BLOCK_CACHE_USAGE, ESTIMATE_PENDING_COMPACTION_BYTES, ESTIMATE_TABLE_READERS_MEM,
    LIVE_SST_FILES_SIZE, NUM_RUNNING_COMPACTIONS,
};
use rocksdb::{ReadOptions, ReadTier, WriteOptions};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// How far RocksDB is behind with compactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// The number of level 0 files in the column family that has the most.
    pub level0_files: u64,
    /// Of all families together.
    pub pending_compaction_bytes: u64,
}

impl Pressure {
    /// 0 when idle, and 1 when compaction is so far behind that no more files should be added. Writes are
    /// throttled well before 1.
    pub fn level(&self) -> f64 {
        let part = |have: u64, limit: u64| have as f64 / limit as f64;
        part(self.level0_files, L0_FILES_MAX).max(part(self.pending_compaction_bytes, PENDING_MAX_BYTES))
    }
}

/// One shard's RocksDB. Only the core that owns the shard starts flushes.
pub struct Store {
    open: Arc<OpenDb>,
    cache_only: ReadOptions,
    /// This process created the store, and its files hold no client data yet, so lookups can skip them.
    is_new: Cell<bool>,
    /// The group that new readers join.
    readers: ReadersBefore,
    /// A repair may have come between the files of one flush.
    until_flushed: Cell<Option<IngestGuard>>,
    /// For `OpenDb::sum_over_files`.
    last_file_bytes: Cell<Option<(u64, u64)>>,
    last_reader_bytes: Cell<Option<(u64, u64)>>,
}

impl Store {
    /// Opens or creates the store in `dir`. This reads files, so a core that already serves clients must not
    /// call it.
    pub fn open(dir: &Path, options: &StoreOptions, shared: &SharedMemory) -> Result<Store, StoreError> {
        directories::settle(dir).map_err(StoreError::of_io("ending a repair"))?;
        let setup = Arc::new(Setup {
            home: dir.to_owned(),
            options: options.clone(),
            shared: shared.clone(),
            has_lost: AtomicBool::new(false),
        });
        Store::open_repairing(dir, dir, 0, || OpenDb::open(dir, setup.clone(), Arc::default(), None))
    }

    /// Opens the next instance of a store, in which so many files are `replaced`.
    pub(super) fn open_beside(before: &OpenDb, dir: &Path, replaced: u64) -> Result<Store, StoreError> {
        let (filter_state, setup) = (Arc::default(), &before.setup);
        let guard = IngestGuard::new(&filter_state, None);
        let open =
            || OpenDb::open(dir, setup.clone(), filter_state.clone(), Some(before.sst_builder.clone()));
        let store = Store::open_repairing(&setup.home, dir, replaced, open)?;
        store.until_flushed.set(Some(guard));
        Ok(store)
    }

    /// Replaces the damaged files that keep the store from opening.
    fn open_repairing(
        home: &Path,
        dir: &Path,
        mut replaced: u64,
        open: impl Fn() -> Result<OpenDb, StoreError>,
    ) -> Result<Store, StoreError> {
        loop {
            let error = match open().and_then(|open| Store::new(open, replaced)) {
                Err(error) if error.is_damage() || error.to_string().contains("Corruption") => error,
                opened => return opened,
            };
            match replace_suspects(home, dir).map_err(StoreError::of_io("replacing a damaged file"))? {
                0 => return Err(error),
                count => replaced += count,
            }
        }
    }

    fn new(mut open: OpenDb, replaced: u64) -> Result<Store, StoreError> {
        open.replaced = replaced;
        let store = Store {
            open: Arc::new(open),
            cache_only: reading(ReadTier::BlockCache),
            is_new: Cell::new(false),
            readers: ReadersBefore::default(),
            until_flushed: Cell::new(None),
            last_file_bytes: Cell::new(None),
            last_reader_bytes: Cell::new(None),
        };
        store.check_format(store.open.db.path())?;
        store.open.adapt_to_files()?;
        store.beyond_files()?;
        store.open.write_system_rows();
        Ok(store)
    }

    #[inline]
    pub fn lost(&self) -> Lost {
        self.open.db.lost.get()
    }

    /// The part of its line of the memory budget that the block cache takes: from an eighth to a little more than all.
    pub fn block_cache_share(&self) -> f64 {
        self.open.setup.shared.blocks.share_of_line()
    }

    /// A reader of the files alone.
    pub fn reader(&self) -> Reader {
        Reader::new(self.open.clone(), Memtables::default(), None)
    }

    /// The files, for the jobs that keep them within a bound on the disk.
    pub fn files(&self) -> Files {
        Files { open: self.open.clone() }
    }

    /// The size of the files. Costs as much as `pressure`.
    pub fn file_bytes(&self) -> Result<u64, StoreError> {
        self.open.sum_over_files(LIVE_SST_FILES_SIZE, &self.last_file_bytes)
    }

    /// Internal: whether the files may have keys that expire.
    #[doc(hidden)]
    pub fn has_time_index(&self) -> bool {
        self.open.db.has_files(Family::Time)
    }

    /// Internal: lets compactions use more threads for a while.
    #[doc(hidden)]
    pub fn note_backlog(&self) {
        self.open.setup.shared.threads.note_backlog();
    }

    /// A job that reads what was not in memory.
    pub fn cold_read(&self, wanted: Wanted) -> ColdRead {
        ColdRead::new(self.open.clone(), wanted)
    }

    /// A reader of the files together with these memtables, newest first.
    pub fn reader_with(&self, memtables: Memtables) -> Reader {
        Reader::new(self.open.clone(), memtables, Some(self.readers.clone()))
    }

    /// Returns the readers created since the last call. They must not see the files of the memtable that is
    /// being frozen now.
    pub fn readers_before(&mut self) -> ReadersBefore {
        std::mem::take(&mut self.readers)
    }

    /// The row under a name, from memory only.
    pub fn row_cached(&self, generation: Generation, name: &[u8]) -> Result<Cached<Row>, StoreError> {
        if self.is_new.get() {
            return Ok(Cached::Absent);
        }
        get_row(&self.open.db, &self.lost(), &self.cache_only, &row_key(generation, name))
    }

    /// One element of a key, from memory only.
    pub fn element_cached(&self, key: &ElementKey) -> Result<Cached<Bytes>, StoreError> {
        if self.is_new.get() {
            return Ok(Cached::Absent);
        }
        get_element(&self.open.db, &self.lost(), &self.cache_only, key)
    }

    /// A view for scans over what is in memory; a scan returns `Miss` where memory is not enough.
    pub fn view_cached(&self) -> View<'_> {
        View::new(&self.open.db, ReadTier::BlockCache, None, true)
    }

    /// The LSN up to which everything is flushed; `None` before the first flush.
    pub fn persisted_lsn(&self) -> Result<Option<u64>, StoreError> {
        self.open.persisted_lsn()
    }

    /// The LSN up to which the files hold both the rows and the slot table that refers to them. Recovery
    /// replays the log from there. It is lower than `persisted_lsn` only in directories of earlier releases,
    /// which let RocksDB flush by itself.
    pub fn complete_lsn(&self) -> Result<Option<u64>, StoreError> {
        self.open.complete_lsn()
    }

    /// The slot table as last stored. This reads files, so call it only at startup.
    pub fn slot_entries(&self) -> Result<Vec<SlotEntry>, StoreError> {
        slot_entries(&self.open.db)
    }

    /// The counts that were stored together with a slot's entry, if any.
    pub fn slot_counts(&self, entry: &SlotEntry) -> Result<Option<SlotCounts>, StoreError> {
        let key = row_key(Generation::SYSTEM, &system::slot_counts_name(entry.table, entry.slot));
        let found = self.open.db.get_pinned(key).map_err(StoreError::of("reading the slot table"))?;
        Ok(found.and_then(|bytes| SlotCounts::decode(entry, &bytes)))
    }

    /// The next free generation, as last stored.
    pub fn next_generation(&self) -> Result<Generation, StoreError> {
        Ok(self.open.system_u32(&system::NEXT_GENERATION)?.map_or(Generation::FIRST, Generation))
    }

    /// The number of the last flushed participant record from this coordinator shard.
    pub fn participant_record_applied(&self, coordinator: ShardId) -> Result<u64, StoreError> {
        Ok(self.open.system_u64(&system::participant_name(coordinator))?.unwrap_or(0))
    }

    /// The LSN of this shard's oldest commit record that a participant may still need, as last stored; 0 if
    /// there is none.
    pub fn commit_record_floor(&self) -> Result<u64, StoreError> {
        self.open.commit_record_floor()
    }

    /// A job that writes a memtable to files. `number` is as for `prepare_ingest_job`.
    pub fn flush_job(&self, number: u64, frozen: Arc<FrozenMemtable>) -> FlushJob {
        FlushJob {
            open: self.open.clone(),
            number,
            rewrites: 0,
            frozen,
            form: if self.takes_operands() && self.open.has_format_of_operands() {
                Form::Patched
            } else {
                Form::Whole
            },
        }
    }

    /// Internal: whether a flush uses the bases that a memtable keeps.
    #[doc(hidden)]
    pub fn takes_operands(&self) -> bool {
        self.open.setup.takes_operands()
    }

    /// Internal: whether flushes may keep large values apart. They do not until this is called.
    #[doc(hidden)]
    pub fn allow_blobs(&self, are_allowed: bool) {
        self.open.blobs.are_allowed.store(are_allowed, Relaxed);
    }

    /// A job that has RocksDB ingest the files of a memtable, and then those of copied slots. The log must be
    /// stable up to the memtable's last record.
    pub fn ingest_job(&self, mut files: MemtableFiles, copied: Vec<CopiedFiles>) -> IngestJob {
        self.is_new.set(false);
        files.ingest_guard = self.until_flushed.take().or(files.ingest_guard);
        IngestJob { open: self.open.clone(), files, copied }
    }

    /// A job that writes copied entries to files, which the next flush ingests. `number` names the files, and
    /// must be unique while the store is open.
    pub fn prepare_ingest_job(&self, number: u64, pieces: Vec<Piece>) -> PrepareIngestJob {
        let has_piece_family = self.open.db.has(Family::Piece);
        PrepareIngestJob { open: self.open.clone(), number, pieces, has_piece_family }
    }

    /// The first generation above all that have data in the files. The stored slot table does not list all of
    /// them if a file is newer than it. This reads files, so call it only at startup.
    pub fn beyond_files(&self) -> Result<Generation, StoreError> {
        let mut beyond = self.lost().beyond();
        for family in self.open.db.existing(Family::OF_SLOTS) {
            let mut iter = self.open.db.raw_iterator_cf_opt(self.open.family(family), uncached());
            iter.seek_to_last();
            let last = iter.key().and_then(split_row_key).map(|(generation, _)| generation);
            iter.status().map_err(StoreError::of("looking for the last of the slots' data"))?;
            beyond = beyond.max(last.map_or(beyond, Generation::next));
        }
        Ok(beyond)
    }

    /// Takes a few microseconds and RocksDB's mutex: call it a few times a second at most.
    pub fn pressure(&self) -> Result<Pressure, StoreError> {
        let pending_compaction_bytes = self.open.sum(ESTIMATE_PENDING_COMPACTION_BYTES)?;
        let mut pressure = Pressure { pending_compaction_bytes, ..Pressure::default() };
        for family in self.open.db.existing(Family::ALL) {
            pressure.level0_files = pressure.level0_files.max(self.open.level0_files(family)?);
        }
        Ok(pressure)
    }

    /// RocksDB's statistics, for monitoring. Costs as much as `pressure`.
    pub fn stats(&self) -> Result<FileStats, StoreError> {
        let pressure = self.pressure()?;
        Ok(FileStats {
            level0_files: pressure.level0_files,
            pending_compaction_bytes: pressure.pending_compaction_bytes,
            // These three are properties of the whole database.
            running_compactions: self.open.count(Family::Row, NUM_RUNNING_COMPACTIONS)?,
            background_errors: self.open.count(Family::Row, BACKGROUND_ERRORS)?,
            table_reader_bytes: self
                .open
                .sum_over_files(ESTIMATE_TABLE_READERS_MEM, &self.last_reader_bytes)?,
            live_bytes: self.file_bytes()?,
            block_cache_bytes: self.open.count(Family::Row, BLOCK_CACHE_USAGE)?,
            ..FileStats::default()
        })
    }

    /// Keeps compaction from removing elements whose row is not written yet, as long as the returned `Pin`
    /// lives. Set `again` if the elements may have the same keys as existing garbage, as after a rewind.
    pub fn pin(&self, again: bool) -> Pin {
        let keeps = match again {
            true => Keeps::Everything,
            false => Keeps::Used { rows: None, memtables: Memtables::default() },
        };
        Pin::new(self.open.clone(), keeps)
    }

    /// A job that reclaims the space of generations that are no longer used. The log record that replaced
    /// them must be flushed first.
    pub fn erase_job(&self, generations: Vec<Generation>) -> EraseJob {
        EraseJob::new(self.open.clone(), generations)
    }

    /// A job that reclaims the space of one key's dead elements. The row's deletion or its newer version must
    /// be flushed first.
    pub fn compact_job(&self, dead: &DeadElements) -> CompactJob {
        CompactJob::new(self.open.clone(), dead)
    }

    /// Stops the store's compactions. RocksDB stays open for the readers and jobs that still use it.
    pub fn close(self) -> Closing {
        Closing(self.open.clone())
    }

    fn check_format(&self, dir: &Path) -> Result<(), StoreError> {
        let dir = || dir.display().to_string();
        match self.open.system_u32(&system::FORMAT)? {
            Some(found @ DIRECTORY_FORMAT..=FORMAT_MAX) => {
                if (found - DIRECTORY_FORMAT) & WITH_PAGES != 0 {
                    paging::note_stored();
                }
                if (found - DIRECTORY_FORMAT) & WITH_MARKERS != 0 {
                    Marker::note_stored();
                }
                if (found - DIRECTORY_FORMAT) & WITH_OPERANDS != 0 {
                    operand::note_stored();
                }
                Ok(())
            }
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
        self.open.note_system_rows(&SystemRows::first());
        self.open.db.flush().map_err(StoreError::of(MAKING))
    }
}

/// A store that is no longer its shard's. Dropping it may block.
pub struct Closing(Arc<OpenDb>);

impl Closing {
    /// Whether a reader or a job may still open its files.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl Drop for Store {
    /// Closing does not wait for running compactions. Existing readers keep working.
    fn drop(&mut self) {
        self.open.db.cancel_all_background_work(false);
    }
}
