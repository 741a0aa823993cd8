//! Brings a memtable into files: they are written beside the store, and then RocksDB takes them.
//!
//! The log must be stable up to the memtable's last record before they are taken. The rows come last, together with the
//! store's own rows, which say that everything is there: after a crash between two files, the log is replayed over those
//! that were taken.

use super::StoreError;
use super::compaction_filter::IngestGuard;
use super::erase::compact;
use super::expiries::ExpiryEntries;
use super::full_disk::is_out_of_space;
use super::ingest::{self, CopiedFiles, NotIngested};
use super::key::{Family, Generation, Key, element_key, row_key, time_key};
use super::lookup::reading;
use super::memtable::Memtable;
use super::name_tables::{NameTables, NextTables};
use super::open_db::OpenDb;
use super::reader::ReadersBefore;
use super::sst::{SstBuilder, SstWriter, discard};
use super::system_rows::SystemRows;
use haypile_base::util::yielding;
use rocksdb::{IngestExternalFileOptions, ReadOptions, ReadTier};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

/// A memtable that is not written to any more, with what goes into files beside it.
pub struct FrozenMemtable {
    pub memtable: Arc<Memtable>,
    pub own_rows: SystemRows,
    /// Entries of the time index for rows that come in files of their own.
    pub due: ExpiryEntries,
    /// Entries of the time index that are not needed any more.
    pub due_done: ExpiryEntries,
    /// Those that must not see its files.
    pub readers: ReadersBefore,
    pub name_tables: NextTables,
}

/// Why something was not written. Nothing of it is left.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    #[error("no space left on the disk")]
    NoRoom,
    #[error(transparent)]
    Fault(#[from] StoreError),
}

type Blocks = Vec<(Family, Vec<Key>)>;

/// What files have of deletions.
struct Deleted {
    rows: u64,
    /// Ranges of other keys that are mostly deleted.
    ranges: Vec<(Family, Key, Key)>,
}

/// Files of a memtable, in the order in which RocksDB takes them.
pub struct MemtableFiles {
    files: Vec<(Family, PathBuf)>,
    /// Keys in about each block: by reading them, the new blocks come into memory.
    blocks: Blocks,
    deleted: Deleted,
    frozen: Arc<FrozenMemtable>,
    /// Since the first file is taken.
    ingest_guard: Option<IngestGuard>,
}

/// Writes a memtable to files, on the pool.
pub struct FlushJob {
    pub(super) open: Arc<OpenDb>,
    pub(super) sst_builder: Arc<SstBuilder>,
    /// Names the files; must be unique while the store is open.
    pub(super) number: u64,
    pub(super) frozen: Arc<FrozenMemtable>,
}

impl FlushJob {
    /// # Errors
    /// The disk is full: then it can be run again. Or it does not work.
    pub fn run(&self) -> Result<MemtableFiles, WriteError> {
        let mut made = [None, None, None];
        let written = self.write(&mut made);
        let [rows, elements, times] = made;
        let files = [(Family::Element, elements), (Family::Time, times), (Family::Row, rows)];
        let files: Vec<_> = files.into_iter().filter_map(|(family, path)| Some((family, path?))).collect();
        match written {
            Ok((blocks, deleted)) => {
                let frozen = self.frozen.clone();
                Ok(MemtableFiles { files, blocks, deleted, frozen, ingest_guard: None })
            }
            Err(cause) => {
                files.iter().for_each(|(_, path)| discard(path));
                Err(match is_out_of_space(&cause) {
                    true => WriteError::NoRoom,
                    false => StoreError::RocksDb { doing: "writing a memtable to files", cause }.into(),
                })
            }
        }
    }

    fn write(&self, [rows, elements, times]: &mut [Option<PathBuf>; 3]) -> Result<(Blocks, Deleted), String> {
        let FrozenMemtable { memtable, own_rows, .. } = &*self.frozen;
        let file = |family: Family, made| {
            let name = format!("memtable-{}.{}", self.number, family.name());
            self.sst_builder.writer(self.sst_builder.fresh(family), family, name, made)
        };
        let (mut rows, mut elements) = (file(Family::Row, rows), file(Family::Element, elements));
        let (mut encoded, mut moments) = (Vec::new(), Vec::new());
        // All older memtables are in files. So what these do not have need not be deleted there.
        let (cache_only, mut deleted_rows) = (reading(ReadTier::BlockCache), 0);
        let is_absent = |key: &Key| matches!(self.open.db.get_pinned_opt(key, &cache_only), Ok(None));
        for (key, value) in own_rows.iter() {
            rows.put(key, value)?;
        }
        for (incarnation, keys) in memtable.sorted() {
            for (name, written) in keys.rows() {
                match &written.row {
                    Some(Some(row)) => {
                        encoded.clear();
                        row.encode_into(&mut encoded);
                        rows.put(&row_key(incarnation, name), &encoded)?;
                        let expiring = row.expire_ms.into_iter().chain(row.field_expire_ms);
                        moments.extend(
                            expiring.map(|expire_ms| (expire_ms, incarnation, &name[..], IndexChange::In)),
                        );
                    }
                    Some(None) => {
                        let key = row_key(incarnation, name);
                        if !is_absent(&key) {
                            rows.delete(&key)?;
                            deleted_rows += 1;
                        }
                    }
                    None => {}
                }
            }
            for (name, version, element) in keys.elements() {
                let key = element_key(incarnation, name, version, element.sub());
                match element.value() {
                    Some(value) => elements.put(&key, value)?,
                    None => elements.delete(&key)?,
                }
            }
        }
        rows.finish()?;
        elements.finish()?;
        let mut times = file(Family::Time, times);
        self.write_time_index(moments, &mut times)?;
        let ranges = [(Family::Element, elements.deleted), (Family::Time, times.deleted)];
        let ranges = ranges
            .into_iter()
            .flat_map(|(family, ranges)| ranges.into_iter().map(move |range| (family, range.from, range.to)));
        let deleted = Deleted { rows: deleted_rows, ranges: ranges.collect() };
        Ok((vec![(Family::Row, rows.blocks), (Family::Element, elements.blocks)], deleted))
    }

    fn write_time_index<'m>(
        &'m self,
        mut moments: Vec<(u64, Generation, &'m [u8], IndexChange)>,
        file: &mut SstWriter<'_>,
    ) -> Result<(), String> {
        for (list, moves) in [(&self.frozen.due, IndexChange::In), (&self.frozen.due_done, IndexChange::Out)]
        {
            moments.extend(list.iter().map(|(expire_ms, of, name)| (*expire_ms, *of, &name[..], moves)));
        }
        // A row may have a moment again that it had lost: then the entry stays.
        moments.sort_unstable();
        moments.dedup_by_key(|(expire_ms, incarnation, name, _)| (*expire_ms, *incarnation, *name));
        for (expire_ms, incarnation, name, moves) in moments {
            let key = time_key(expire_ms, incarnation, name);
            match moves {
                IndexChange::In => file.put(&key, &[])?,
                IndexChange::Out => file.delete(&key)?,
            }
        }
        file.finish()
    }
}

/// Whether an entry is added or deleted. The first wins if both are asked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IndexChange {
    In,
    Out,
}

/// Gives RocksDB the files of a memtable, and after it those of copied slots. On the pool.
pub struct IngestJob {
    pub(super) open: Arc<OpenDb>,
    pub(super) files: MemtableFiles,
    pub(super) copied: Vec<CopiedFiles>,
}

/// What has become of the files.
pub enum Ingested {
    /// RocksDB has them. `not_taken`: but not these of copied slots. `deleted`: where little is left, if there is such
    /// a place.
    All { not_taken: Option<NotIngested>, deleted: DeletedJob, name_tables: NameTables },
    /// The disk is full: the same has to be tried again.
    Later { files: MemtableFiles, copied: Vec<CopiedFiles> },
}

impl IngestJob {
    /// Takes some milliseconds of disk time, and then some for each 100 MB to bring what is new into memory.
    pub fn run(mut self) -> Result<Ingested, StoreError> {
        self.files.frozen.readers.keep_state(&self.open);
        self.files.ingest_guard.get_or_insert_with(|| IngestGuard::new(&self.open.filter_state));
        while let Some((family, path)) = self.files.files.first() {
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(true);
            let taken =
                self.open.db.ingest_external_file_cf_opts(self.open.family(*family), &options, vec![path]);
            match taken {
                Ok(()) => drop(self.files.files.remove(0)),
                Err(error) if is_out_of_space(error.as_ref()) => {
                    return Ok(Ingested::Later { files: self.files, copied: self.copied });
                }
                Err(error) => return Err(StoreError::of("ingesting a memtable's files")(error)),
            }
        }
        self.files.ingest_guard = None;
        self.warm()?;
        let Deleted { rows, ranges } = self.files.deleted;
        let deleted = DeletedJob { open: self.open.clone(), rows, ranges };
        let not_taken = ingest::ingest(&self.open, self.copied).err();
        self.open.choose_filters();
        let FrozenMemtable { memtable, name_tables: NextTables { older, max_bytes }, .. } =
            &*self.files.frozen;
        let name_tables =
            (self.open.builds_name_tables && *max_bytes > 0).then(|| older.after(memtable, *max_bytes));
        Ok(Ingested::All { not_taken, deleted, name_tables: name_tables.unwrap_or_default() })
    }

    /// Brings the new blocks into the block cache: what was just written is likely to be read.
    fn warm(&self) -> Result<(), StoreError> {
        let read = ReadOptions::default();
        for (family, keys) in &self.files.blocks {
            for key in keys {
                yielding::step();
                let found = self.open.db.get_pinned_cf_opt(self.open.family(*family), key, &read);
                found.map_err(StoreError::of("reading new files"))?;
            }
        }
        Ok(())
    }
}

/// How often to look whether earlier readers have ended, at most.
const READERS_CHECKS: u32 = 5;
const READERS_PAUSE: Duration = Duration::from_millis(300);

/// Compacts ranges of keys of which most are deleted: whoever reads there steps over all of them.
pub struct DeletedJob {
    open: Arc<OpenDb>,
    /// So many rows have been deleted that files had.
    pub rows: u64,
    ranges: Vec<(Family, Key, Key)>,
}

impl DeletedJob {
    /// `all_rows`: few keys are left, so all rows are rewritten, too.
    pub fn run(self, all_rows: bool) {
        if !all_rows && self.ranges.is_empty() {
            return;
        }
        // What is deleted stays if somebody reads who came before that.
        let deleted_at = self.open.db.latest_sequence_number();
        for _ in 0..READERS_CHECKS {
            if !self.is_read_before(deleted_at) {
                break;
            }
            sleep(READERS_PAUSE);
        }
        if all_rows {
            compact(&self.open, Family::Row, None);
        }
        for (family, from, to) in &self.ranges {
            compact(&self.open, *family, Some((from, to)));
        }
    }

    fn is_read_before(&self, at: u64) -> bool {
        const OLDEST: &str = "rocksdb.oldest-snapshot-sequence";
        // 0: nobody reads.
        matches!(self.open.db.property_int_value(OLDEST), Ok(Some(oldest)) if (1..at).contains(&oldest))
    }
}
