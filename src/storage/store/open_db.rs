//! The open RocksDB of one shard, which a `Store` shares with its readers and jobs, and `Pin`, which keeps it
//! open.

use super::blobs::Blobs;
use super::block_cache::FileContents;
use super::compaction_filter::FilterState;
use super::damage::lost::Lost;
use super::damage::system_copy::SystemCopy;
use super::families::{Database, Handle};
use super::key::{Family, Generation, row_key, system};
use super::large_indexes::LargeIndexes;
use super::lookup::reading;
use super::open_files::Opening;
use super::options::{self, LevelSizes, SharedMemory, StoreOptions};
use super::piece_family::PieceFamily;
use super::pins::{Keeps, PinEntry};
use super::rocksdb_format::torn_manifest;
use super::sizes::{Sizes, count_files};
use super::sst::SstBuilder;
use super::system_rows::SystemRows;
use super::{DIRECTORY_FORMAT, StoreError, WITH_OPERANDS, full_disk, kept_files};
use haypile_base::util::fast_paths::FastPath;
use haypile_base::util::locked;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::properties::{CURRENT_SUPER_VERSION_NUMBER, LIVE_SST_FILES_SIZE, PropName, num_files_at_level};
use rocksdb::{DB, ReadOptions, ReadTier, Snapshot};
use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Subdirectory of the store in which new files are built.
const COPIES: &str = "copies";
/// About what a reference takes in a block, with its key.
const REFERENCE_BYTES: usize = 64;
const PROPERTY: &str = "reading a property";

/// The database handle, and what must happen before it closes.
pub(super) struct OpenDb {
    pub db: Arc<Database>,
    pub filter_state: Arc<FilterState>,
    /// For reads of one key, also from disk.
    pub read: ReadOptions,
    /// Whether flushes build name tables. Tests turn that off to compare results.
    pub builds_name_tables: bool,
    pub large_indexes: LargeIndexes,
    pub piece_family: PieceFamily,
    pub blobs: Blobs,
    /// What the block cache was last told of this store's files, and their size on disk at that time.
    told: Mutex<(FileContents, u64)>,
    /// The size of the obsolete files that the last try to delete them has left.
    pub obsolete_bytes: AtomicU64,
    /// What the store was opened with, and what each family has now.
    pub usual_sizes: LevelSizes,
    level_sizes: Mutex<[LevelSizes; Family::ALL.len()]>,
    system_copy: Mutex<SystemCopy>,
    /// The number of damaged files that were replaced to open it.
    pub replaced: u64,
    pub sst_builder: Arc<SstBuilder>,
    /// Dropped last, when RocksDB has closed.
    pub setup: Arc<Setup>,
}

/// What the instances of one store share. After a repair there are two for a while.
pub(super) struct Setup {
    /// The store's own directory.
    pub home: PathBuf,
    pub options: StoreOptions,
    pub shared: SharedMemory,
    /// Whether one of them has had lost ranges.
    pub has_lost: AtomicBool,
}

impl Setup {
    /// After a loss, and even after a salvage, memory may hold values that the files lack. So these cannot be bases.
    pub fn takes_operands(&self) -> bool {
        !self.has_lost.load(Ordering::Acquire)
    }
}

impl OpenDb {
    /// `sst_builder` is that of the instance before, if there is one.
    pub fn open(
        dir: &Path,
        setup: Arc<Setup>,
        filter_state: Arc<FilterState>,
        sst_builder: Option<Arc<SstBuilder>>,
    ) -> Result<OpenDb, StoreError> {
        let Setup { home, options, shared, has_lost } = &*setup;
        let families = || options::families(dir, options, shared, &filter_state);
        let mut database = options::database(options, shared);
        full_disk::keep_compacting(&mut database, dir, &filter_state, options.memtable_target_bytes);
        let failed = |error: io::Error| StoreError::RocksDb {
            doing: "opening the store",
            cause: format!("{}: {error}", dir.display()),
        };
        kept_files::bring_back(dir).map_err(failed)?;
        let lost = Lost::read(dir).map_err(failed)?;
        has_lost.fetch_or(!lost.is_empty(), Ordering::Release);
        let opening = Opening::choose(dir, shared.open_files, &mut database);
        let opened =
            torn_manifest::open_without_tail(dir, || DB::open_cf_descriptors(&database, dir, families()));
        let db = opened.map_err(failed)?.map_err(StoreError::of("opening the store"))?;
        let system_copy = SystemCopy::of(&db).map_err(StoreError::of("reading the system rows"))?;
        let of_files = |family, compression| {
            options::sst_file_options(family, compression, options, shared, &filter_state)
        };
        let new_builder = || SstBuilder::open(home.join(COPIES), of_files).map(Arc::new);
        let sst_builder = sst_builder.map_or_else(new_builder, Ok)?;
        let mut db = Database::new(db, lost);
        opening.finish(&mut db)?;
        let db = Arc::new(db);
        filter_state.open(&db);
        let usual_sizes = LevelSizes::of(options.memtable_target_bytes);
        let of_blobs = options::family_options(Family::Blob, options, shared, &filter_state);
        Ok(OpenDb {
            blobs: Blobs::new(&db, of_blobs, options.memtable_target_bytes)?,
            db,
            piece_family: PieceFamily::new(options, shared, &filter_state),
            filter_state,
            read: reading(ReadTier::All),
            builds_name_tables: FastPath::NameTables.is_on(),
            large_indexes: LargeIndexes::new(options.memtable_target_bytes),
            told: Mutex::default(),
            obsolete_bytes: AtomicU64::new(0),
            usual_sizes,
            level_sizes: Mutex::new([usual_sizes; Family::ALL.len()]),
            system_copy: Mutex::new(system_copy),
            replaced: 0,
            sst_builder,
            setup,
        })
    }

    pub fn has_other_instance(&self) -> bool {
        Arc::strong_count(&self.setup) > 1
    }

    /// Links the files into `dir`, which must not exist.
    pub fn link_to(&self, dir: &Path) -> Result<(), StoreError> {
        const LINKING: &str = "linking RocksDB's files";
        let lost = self.db.lost.get();
        Checkpoint::new(&self.db)
            .and_then(|of| of.create_checkpoint(dir))
            .map_err(StoreError::of(LINKING))?;
        lost.write(dir).map_err(StoreError::of_io(LINKING))
    }

    pub fn system_rows(&self) -> MutexGuard<'_, SystemCopy> {
        locked(&self.system_copy)
    }

    /// Whether earlier releases refuse the store already. The format is ingested with the rows, and so after the elements.
    pub fn has_format_of_operands(&self) -> bool {
        let format = self.system_rows().0.get(&row_key(Generation::SYSTEM, &system::FORMAT)).cloned();
        let format = format.and_then(|bytes| Some(u32::from_be_bytes(bytes.try_into().ok()?)));
        format.is_some_and(|format| (format - DIRECTORY_FORMAT) & WITH_OPERANDS != 0)
    }

    /// Call it when RocksDB has got these rows.
    pub fn note_system_rows(&self, rows: &SystemRows) {
        self.system_rows().0.extend(rows.iter().map(|(key, value)| (key.clone(), value.clone())));
    }

    /// Call it after ingesting. The store works without the copy, as on a full disk.
    pub fn write_system_rows(&self) {
        if let Err(error) = self.system_rows().write(self.db.path(), self.db.latest_sequence_number()) {
            tracing::warn!(dir = %self.db.path().display(), %error, "the copy of the system rows is out of date");
        }
    }

    pub fn family(&self, family: Family) -> &Handle {
        self.db.family(family)
    }

    /// Adapts the kind of filters and the block cache to the size of the files. Call it at startup and after each flush.
    pub fn adapt_to_files(&self) -> Result<(), StoreError> {
        /// Asking takes some microseconds for each file, so it waits until their size has changed by this fraction.
        const CHANGE: u64 = 32;
        let mut told = locked(&self.told);
        let (mut all, file_bytes) = (FileContents::default(), self.sum(LIVE_SST_FILES_SIZE)?);
        if file_bytes.abs_diff(told.1) < told.1 / CHANGE {
            return Ok(());
        }
        for family in self.db.existing(Family::ALL) {
            let sizes = Sizes::of(&self.db, family)?;
            self.large_indexes.adapt(&self.db, family, &sizes);
            all.index_bytes += sizes.index_bytes + sizes.filter_bytes;
            // A read of a blob must find its reference in memory, or it takes two reads from the disk.
            all.index_bytes += if family == Family::Blob { sizes.entries * REFERENCE_BYTES } else { 0 };
            all.data_bytes += sizes.data_bytes;
            all.files += count_files(&self.db, family)?;
        }
        all.files = all.files.min(self.setup.shared.open_files);
        self.setup.shared.blocks.resize(told.0, all);
        *told = (all, file_bytes);
        Ok(())
    }

    pub fn level_sizes(&self, family: Family) -> LevelSizes {
        locked(&self.level_sizes)[family as usize]
    }

    /// Writes RocksDB's options file if something changes.
    pub fn set_level_sizes(&self, sizes: LevelSizes) -> Result<(), StoreError> {
        for family in self.db.existing(Family::ALL).filter(|family| self.level_sizes(*family) != sizes) {
            let [base, file, compaction] =
                [sizes.base, sizes.file, sizes.compaction].map(|bytes| bytes.to_string());
            let options = [
                ("max_bytes_for_level_base", &*base),
                ("target_file_size_base", &*file),
                ("max_compaction_bytes", &*compaction),
            ];
            self.db
                .set_options_cf(self.family(family), &options)
                .map_err(StoreError::of("sizing the levels"))?;
            locked(&self.level_sizes)[family as usize] = sizes;
        }
        Ok(())
    }

    /// The level into which level 0 is compacted. Those between them are empty.
    pub fn base_level(&self, family: Family) -> Result<i32, StoreError> {
        Ok(self.count(family, rocksdb::properties::BASE_LEVEL)? as i32)
    }

    /// Whether a snapshot is older than this sequence number. Compaction keeps what was deleted since then.
    pub fn is_read_before(&self, sequence: u64) -> bool {
        const OLDEST: &str = "rocksdb.oldest-snapshot-sequence";
        // The property is 0 if there is no snapshot.
        matches!(self.db.property_int_value(OLDEST), Ok(Some(oldest)) if (1..sequence).contains(&oldest))
    }

    pub fn count(&self, family: Family, property: &PropName) -> Result<u64, StoreError> {
        let value = self.db.property_int_value_cf(self.family(family), property);
        Ok(value.map_err(StoreError::of(PROPERTY))?.expect("RocksDB has this property"))
    }

    pub fn level0_files(&self, family: Family) -> Result<u64, StoreError> {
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

    /// See `Store::commit_record_floor`.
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
        let found = self.db.get_pinned(&key).map_err(StoreError::of("reading the system rows"))?;
        let damaged = |_| StoreError::damaged("one of the system rows", "length", &key);
        found.map(|found| <[u8; N]>::try_from(&found[..]).map_err(damaged)).transpose()
    }

    /// As `sum`, for a property that takes time for each file. It is asked again only when the files have changed.
    pub fn sum_over_files(
        &self,
        property: &PropName,
        last: &Cell<Option<(u64, u64)>>,
    ) -> Result<u64, StoreError> {
        let version = self.sum(CURRENT_SUPER_VERSION_NUMBER)?;
        match last.get() {
            Some((of, sum)) if of == version => Ok(sum),
            _ => self.sum(property).inspect(|sum| last.set(Some((version, *sum)))),
        }
    }

    pub fn sum(&self, property: &PropName) -> Result<u64, StoreError> {
        self.db.existing(Family::ALL).map(|family| self.count(family, property)).sum()
    }
}

impl Drop for OpenDb {
    fn drop(&mut self) {
        self.filter_state.close();
        let (told, _) = *self.told.get_mut().unwrap_or_else(PoisonError::into_inner);
        self.setup.shared.blocks.resize(told, FileContents::default());
    }
}

/// While it lives, keeps the compaction filter from removing elements that are live now or are written later.
/// A writer that stores elements before the row that refers to them must hold a pin until that row is
/// flushed.
pub struct Pin {
    held: Arc<PinEntry>,
    open: Arc<OpenDb>,
}

impl Pin {
    pub(super) fn new(open: Arc<OpenDb>, keeps: Keeps) -> Pin {
        Pin { held: open.filter_state.pins.begin_now(&open.db, keeps), open }
    }

    /// Takes another pin on the same snapshot. This pin must keep everything.
    pub(super) fn share(&self, keeps: Keeps) -> Pin {
        Pin { held: self.open.filter_state.pins.begin_shared(&self.held, keeps), open: self.open.clone() }
    }

    pub(super) fn is_of(&self, open: &Arc<OpenDb>) -> bool {
        Arc::ptr_eq(&self.open, open)
    }

    pub(super) fn snapshot(&self) -> &Snapshot<'_> {
        self.held.snapshot()
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.open.filter_state.pins.end(&self.held);
    }
}
