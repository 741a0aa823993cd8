//! Flushes a memtable: writes it to SST files beside the store, and then has RocksDB ingest them.
//!
//! The log must be stable up to the memtable's last record before the files are ingested. The file of rows is
//! ingested last, because it contains the system rows that mark the flush as complete. After a crash between
//! two files, recovery replays the log over those that were ingested. The file of blobs is ingested first, because the
//! others refer to it.

use super::StoreError;
use super::blobs::{BlobWriter, small_files_at_end};
use super::compaction_filter::IngestGuard;
use super::erase::compact;
use super::expiries::ExpiryEntries;
use super::flush_sizes::{FlushSizes, GenerationSizes};
use super::full_disk::is_out_of_space;
use super::ingest::{self, CopiedFiles, NotIngested};
use super::key::{Family, Generation, Key, element_key, is_piece, row_key, time_key};
use super::lookup::{Cached, find, reading};
use super::memtable::{Bases, Memtable, SortedKeys};
use super::name_tables::{NameTables, NextTables};
use super::open_db::OpenDb;
use super::operand;
use super::patch::row_value;
use super::reader::ReadersBefore;
use super::sst::{SstWriter, discard};
use super::system_rows::SystemRows;
use super::wide_files::{needs_placeholders, write_placeholders};
use haypile_base::util::yielding;
use haypile_base::{invariant, sometimes};
use rocksdb::{IngestExternalFileOptions, ReadOptions, ReadTier};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a flush waits for a damaged file to be replaced. Writes soon wait too.
const REPAIR_WAIT: Duration = Duration::from_secs(120);
/// A file of blobs is small if it has less than one in so many bytes of those that compactions write.
const SMALL_FILE_PARTS: u64 = 8;

/// An immutable memtable, with the other data that is flushed together with it.
pub struct FrozenMemtable {
    pub memtable: Arc<Memtable>,
    /// The system rows that describe the files after this flush.
    pub own_rows: SystemRows,
    /// Time index entries for the rows of copied slots, which arrive in files of their own.
    pub due: ExpiryEntries,
    /// Time index entries to delete.
    pub due_done: ExpiryEntries,
    /// The readers that are older than this flush and must not see its files.
    pub readers: ReadersBefore,
    pub name_tables: NextTables,
}

/// Why files could not be written. No partial file is left behind.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The disk is full.
    #[error("no space left on the disk")]
    NoRoom,
    #[error(transparent)]
    Fault(#[from] StoreError),
}

/// What was noted while a memtable's files were written.
struct Contents {
    /// About one key per block. Reading these keys loads the new blocks into the block cache.
    blocks: Box<[(Family, Vec<Key>); 3]>,
    deleted_rows: u64,
    /// Key ranges of the other column families that consist mostly of deletions.
    deleted_ranges: Vec<(Family, Key, Key)>,
    piece_bytes: usize,
    /// Uncompressed: of all entries, and of the large ones that are whole.
    all_bytes: usize,
    large_bytes: usize,
    has_operands: bool,
    /// By `Family`: the first and the last key of its file.
    ranges: Box<[(Key, Key); Family::ALL.len()]>,
    /// By `Family`: as `SstWriter::whole_key`.
    whole_keys: Box<[Key; Family::ALL.len()]>,
    sizes: FlushSizes,
}

/// The files of a memtable, in the order in which RocksDB ingests them.
pub struct MemtableFiles {
    files: Vec<(Family, PathBuf)>,
    contents: Contents,
    frozen: Arc<FrozenMemtable>,
    /// That of the `FlushJob`.
    number: u64,
    rewrites: u32,
    /// The instance of the store that has ingested the blobs.
    blobs_in: Option<Weak<OpenDb>>,
    /// One of them was found damaged.
    is_written_again: bool,
    /// They must be written again without operands, and the disk was too full for that.
    lacks_room: bool,
    /// Held from the ingestion of the first file until that of the last.
    pub(super) ingest_guard: Option<IngestGuard>,
    /// Since when a damaged file of the store has kept RocksDB from ingesting them.
    damaged_since: Option<Instant>,
}

impl MemtableFiles {
    /// Whether they wait for `Repairs::repair`.
    pub fn have_met_damage(&self) -> bool {
        self.damaged_since.is_some()
    }

    /// Internal: whether the next try needs space for new files.
    #[doc(hidden)]
    pub fn lack_room(&self) -> bool {
        self.lacks_room
    }

    /// Whether RocksDB may have some of them already.
    pub fn are_partly_ingested(&self) -> bool {
        self.ingest_guard.is_some()
    }

    pub fn have_elements(&self) -> bool {
        self.files.iter().any(|(family, _)| Family::OF_ELEMENTS.contains(family))
    }

    /// Internal: whether they take rows out of the time index.
    #[doc(hidden)]
    pub fn remove_expiries(&self) -> bool {
        !self.frozen.due_done.is_empty()
    }

    pub fn sizes(&self) -> &FlushSizes {
        &self.contents.sizes
    }
}

/// Writes a memtable to files, on the pool.
pub struct FlushJob {
    pub(super) open: Arc<OpenDb>,
    /// Part of the file names. It must be unique while the store is open.
    pub(super) number: u64,
    /// How often the memtable was written before. It is part of the file names, too.
    pub(super) rewrites: u32,
    pub(super) frozen: Arc<FrozenMemtable>,
    pub(super) form: Form,
}

/// How a flush writes the values that were changed in parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// As merge operands. Such files must be ingested only once, and on top of their bases.
    Patched,
    Whole,
}

impl FlushJob {
    /// # Errors
    /// `NoRoom` if the disk is full, in which case the job can be run again. Any other error is a disk
    /// failure.
    pub fn run(&self) -> Result<MemtableFiles, WriteError> {
        let mut made: [Option<PathBuf>; Family::ALL.len()] = Default::default();
        let written = self.write(&mut made);
        let in_order = [Family::Blob, Family::Piece, Family::Element, Family::Time, Family::Row].into_iter();
        let files: Vec<_> = in_order.filter_map(|of| Some((of, made[of as usize].take()?))).collect();
        let size = |(_, path): &(Family, PathBuf)| path.metadata().map(|file| file.len());
        let file_bytes = files.iter().map(size).sum::<Result<u64, _>>().map_err(|error| error.to_string());
        match written.and_then(|contents| Ok((contents, file_bytes?))) {
            Ok((mut contents, file_bytes)) => {
                contents.sizes.compress_to(file_bytes);
                Ok(MemtableFiles {
                    files,
                    contents,
                    frozen: self.frozen.clone(),
                    number: self.number,
                    rewrites: self.rewrites,
                    blobs_in: None,
                    is_written_again: false,
                    lacks_room: false,
                    ingest_guard: None,
                    damaged_since: None,
                })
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

    fn write(&self, made: &mut [Option<PathBuf>; Family::ALL.len()]) -> Result<Contents, String> {
        let FrozenMemtable { memtable, own_rows, .. } = &*self.frozen;
        let (builder, [rows, elements, times, pieces, blobs]) = (&self.open.sst_builder, made);
        let of_blobs =
            self.open.large_indexes.applied_to(Family::Blob, builder.lasting(Family::Blob, true).clone())?;
        let file = |family: Family, made| {
            let name = format!("memtable-{}-{}.{}", self.number, self.rewrites, family.name());
            let options = if family == Family::Blob { &of_blobs } else { builder.fresh(family) };
            builder.writer(options, family, name, made)
        };
        let (mut rows, mut elements) = (file(Family::Row, rows), file(Family::Element, elements));
        let (mut pieces, mut piece_bytes) = (file(Family::Piece, pieces), 0);
        let mut blobs = self.open.blobs.writer(&self.open.db, file(Family::Blob, blobs));
        let (mut entries, mut sizes, mut deleted_rows) = (Vec::new(), FlushSizes::default(), 0);
        for (key, value) in own_rows.iter() {
            rows.put(key, value)?;
        }
        sizes.note_system_rows(rows.written_bytes());
        for (generation, keys) in memtable.sorted() {
            invariant!(generation != Generation::SYSTEM, "no key is stored among the system rows");
            let mut out = Output { blobs: &mut blobs, sizes: GenerationSizes::default() };
            deleted_rows += self.write_rows((generation, &keys), &mut rows, &mut out, &mut entries)?;
            piece_bytes += self.write_elements((generation, keys), [&mut elements, &mut pieces], &mut out)?;
            sizes.generations.push((generation, out.sizes));
        }
        let BlobWriter { file: mut blobs, large_bytes, .. } = blobs;
        [&mut rows, &mut elements, &mut pieces, &mut blobs].into_iter().try_for_each(SstWriter::finish)?;
        let has_operands = [&rows, &elements, &pieces].into_iter().any(SstWriter::has_operands);
        let mut times = file(Family::Time, times);
        self.write_time_index(entries, &mut times)?;
        let whole_keys = Box::new([&rows, &elements, &times, &pieces, &blobs].map(SstWriter::whole_key));
        let deleted = [(Family::Element, elements.deleted), (Family::Time, times.deleted)].into_iter();
        let deleted =
            deleted.flat_map(|(family, ranges)| ranges.into_iter().map(move |of| (family, of.from, of.to)));
        let blocks =
            [(Family::Row, rows.blocks), (Family::Element, elements.blocks), (Family::Blob, blobs.blocks)];
        Ok(Contents {
            blocks: Box::new(blocks),
            deleted_rows,
            deleted_ranges: deleted.collect(),
            piece_bytes,
            all_bytes: sizes.generations.iter().map(|(_, own)| own.bytes as usize).sum(),
            large_bytes,
            has_operands,
            ranges: Box::new([rows.range, elements.range, times.range, pieces.range, blobs.range]),
            whole_keys,
            sizes,
        })
    }

    /// Adds their expiry times to `entries`. Returns the number of tombstones.
    fn write_rows<'m>(
        &self,
        (generation, keys): (Generation, &SortedKeys<'m>),
        rows: &mut SstWriter<'_>,
        out: &mut Output<'_, '_>,
        entries: &mut Vec<(u64, Generation, &'m [u8], IndexChange)>,
    ) -> Result<u64, String> {
        let (bases, mut encoded, mut deleted_rows) = (self.bases(generation), Vec::new(), 0);
        // All older memtables are flushed, so a row that is absent from the files needs no tombstone.
        let (db, lost, cache_only) = (&self.open.db, self.open.db.lost.get(), reading(ReadTier::BlockCache));
        let is_absent =
            |key: &Key| matches!(find(db, &lost, &cache_only, Family::Row, key), Ok(Cached::Absent));
        for (name, written) in keys.rows() {
            let key = row_key(generation, name);
            match &written.row {
                Some(Some(row)) => {
                    encoded.clear();
                    row.encode_into(&mut encoded);
                    let operand = bases
                        .and_then(|bases| self.operand(bases, Family::Row, &key, &encoded, row_value(row)?));
                    out.put(rows, &key, &encoded, operand)?;
                    let expiring = row.expire_ms.into_iter().chain(row.field_expire_ms);
                    entries.extend(
                        expiring.map(|expire_ms| (expire_ms, generation, &name[..], IndexChange::In)),
                    );
                }
                Some(None) if !is_absent(&key) => {
                    rows.delete(&key)?;
                    out.sizes.note(&key, None);
                    deleted_rows += 1;
                }
                Some(None) | None => {}
            }
        }
        Ok(deleted_rows)
    }

    /// Returns the bytes of the pieces among them.
    fn write_elements(
        &self,
        (generation, keys): (Generation, SortedKeys<'_>),
        [elements, pieces]: [&mut SstWriter<'_>; 2],
        out: &mut Output<'_, '_>,
    ) -> Result<usize, String> {
        let (has_piece_family, bases, mut piece_bytes) =
            (self.open.db.has(Family::Piece), self.bases(generation), 0);
        for (name, version, element) in keys.elements() {
            let key = element_key(generation, name, version, element.sub());
            let is_piece = is_piece(element.sub());
            piece_bytes += element.value().filter(|_| is_piece).map_or(0, <[u8]>::len);
            let family = if is_piece && has_piece_family { Family::Piece } else { Family::Element };
            if let Some(value) = element.value() {
                let file = if family == Family::Piece { &mut *pieces } else { &mut *elements };
                let operand = bases.and_then(|bases| self.operand(bases, family, &key, value, value));
                out.put(file, &key, value, operand)?;
                continue;
            }
            out.sizes.note(&key, None);
            out.sizes.deleted_elements += 1;
            // In both families, or a piece from before that of pieces was created would come back.
            elements.delete(&key)?;
            if family == Family::Piece {
                pieces.delete(&key)?;
            }
        }
        Ok(piece_bytes)
    }

    fn bases(&self, generation: Generation) -> Option<&Bases> {
        self.frozen.memtable.bases(generation).filter(|_| self.form == Form::Patched)
    }

    /// What stands for an entry that ends with `value`, if it is not written whole.
    fn operand(
        &self,
        bases: &Bases,
        family: Family,
        key: &Key,
        entry: &[u8],
        value: &[u8],
    ) -> Option<Vec<u8>> {
        let db = &self.open.db;
        let operand = operand::between(bases.get(family, key)?, entry, value)?;
        // A piece that was written before its family was created is in another one.
        if family == Family::Piece && db.key_may_exist_cf(db.family(Family::Element), key) {
            db.get_pinned_cf_opt(db.family(family), key, &self.open.read).ok().flatten()?;
        }
        invariant!(
            find(db, &db.lost.get(), &self.open.read, family, key).ok().is_none_or(|older| {
                matches!(older, Cached::Found(older) if operand::apply(&older, &operand).as_deref() == Some(entry))
            }) || !self.open.setup.takes_operands(),
            "the files have the base of an operand"
        );
        sometimes!(PatchFlushed);
        Some(operand)
    }

    fn write_time_index<'m>(
        &'m self,
        mut entries: Vec<(u64, Generation, &'m [u8], IndexChange)>,
        file: &mut SstWriter<'_>,
    ) -> Result<(), String> {
        for (list, change) in [(&self.frozen.due, IndexChange::In), (&self.frozen.due_done, IndexChange::Out)]
        {
            entries.extend(list.iter().map(|(expire_ms, of, name)| (*expire_ms, *of, &name[..], change)));
        }
        // A row may get back an expiry time that it had lost. Its entry must then stay.
        entries.sort_unstable();
        entries.dedup_by_key(|(expire_ms, generation, name, _)| (*expire_ms, *generation, *name));
        for (expire_ms, generation, name, change) in entries {
            let key = time_key(expire_ms, generation, name);
            match change {
                IndexChange::In => file.put(&key, &[])?,
                IndexChange::Out => file.delete(&key)?,
            }
        }
        file.finish()
    }
}

/// Takes the entries of one generation.
struct Output<'b, 'f> {
    blobs: &'b mut BlobWriter<'f>,
    sizes: GenerationSizes,
}

impl Output<'_, '_> {
    fn put(
        &mut self,
        file: &mut SstWriter<'_>,
        key: &Key,
        entry: &[u8],
        operand: Option<Vec<u8>>,
    ) -> Result<(), String> {
        let operand =
            operand.filter(|operand| file.takes_operands() && self.blobs.takes_operand(entry, operand));
        self.sizes.note(key, Some(operand.as_deref().unwrap_or(entry)));
        match operand {
            Some(operand) => file.merge(key, &operand),
            None => self.blobs.put(file, key, entry),
        }
    }
}

/// Whether a time index entry is added or deleted. Adding wins if both are requested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IndexChange {
    In,
    Out,
}

/// Has RocksDB ingest the files of a memtable, and then those of copied slots. Runs on a pool thread.
pub struct IngestJob {
    pub(super) open: Arc<OpenDb>,
    pub(super) files: MemtableFiles,
    pub(super) copied: Vec<CopiedFiles>,
}

/// The result of an `IngestJob`.
pub enum Ingested {
    /// The memtable's files are ingested. `not_taken` lists the copied slots whose files were not. `deleted`
    /// compacts the ranges that are mostly deleted, if there are any.
    All { not_taken: Option<NotIngested>, deleted: DeletedJob, name_tables: NameTables },
    /// The disk is full, or a damaged file is in the way. The caller must try again with the same files.
    Later { files: MemtableFiles, copied: Vec<CopiedFiles> },
}

impl IngestJob {
    /// Takes a few milliseconds of disk time, plus a few for each 100 MB to warm the block cache.
    pub fn run(mut self) -> Result<Ingested, StoreError> {
        assert!(
            matches!(self.files.files.last(), Some((Family::Row, _))),
            "the rows, which complete a flush, are ingested last"
        );
        // A repair knows which blobs were in use only by the references that it finds.
        let may_lack_blobs =
            self.files.blobs_in.as_ref().is_some_and(|of| of.as_ptr() != Arc::as_ptr(&self.open));
        if may_lack_blobs || self.files.contents.has_operands && !self.open.setup.takes_operands() {
            match self.write_whole() {
                Ok(()) => {}
                Err(WriteError::NoRoom) => {
                    (self.files.lacks_room, self.files.damaged_since) = (true, None);
                    return Ok(Ingested::Later { files: self.files, copied: self.copied });
                }
                Err(WriteError::Fault(error)) => return Err(error),
            }
        }
        while !self.files.files.is_empty() {
            match self.ingest_next() {
                Ok(()) => {}
                Err(StoreError::RocksDb { cause, .. }) if is_out_of_space(&cause) => {
                    self.files.damaged_since = None;
                    return Ok(Ingested::Later { files: self.files, copied: self.copied });
                }
                Err(error)
                    if error.is_damage()
                        && self.files.damaged_since.is_none_or(|since| since.elapsed() < REPAIR_WAIT) =>
                {
                    self.files.damaged_since.get_or_insert_with(Instant::now);
                    self.open.write_system_rows();
                    return Ok(Ingested::Later { files: self.files, copied: self.copied });
                }
                Err(error) => self.write_again(error)?,
            }
        }
        self.open.note_system_rows(&self.files.frozen.own_rows);
        self.files.ingest_guard = None;
        self.open.adapt_to_files()?;
        if self.open.setup.shared.blocks.holds_data() {
            self.warm().or_else(|error| if error.is_damage() { Ok(()) } else { Err(error) })?;
        }
        self.adapt_families()?;
        let Contents { deleted_rows: rows, deleted_ranges: ranges, .. } = self.files.contents;
        let deleted = DeletedJob { open: self.open.clone(), rows, ranges };
        let not_taken = ingest::ingest(&self.open, self.copied).err();
        self.open.write_system_rows();
        let FrozenMemtable { memtable, name_tables: NextTables { older, max_bytes }, .. } =
            &*self.files.frozen;
        let name_tables =
            (self.open.builds_name_tables && *max_bytes > 0).then(|| older.after(memtable, *max_bytes));
        Ok(Ingested::All { not_taken, deleted, name_tables: name_tables.unwrap_or_default() })
    }

    /// Creates the families that such flushes need, and has small files of blobs merged.
    fn adapt_families(&mut self) -> Result<(), StoreError> {
        let (open, contents) = (&self.open, &mut self.files.contents);
        open.blobs.note_flush(&open.db, contents.all_bytes, contents.large_bytes);
        if !open.blobs.are_written(&open.db) {
            return open.piece_family.create_if_useful(&open.db, contents.piece_bytes);
        }
        let small = small_files_at_end(&open.db, open.usual_sizes.file / SMALL_FILE_PARTS)?;
        contents.deleted_ranges.extend(small.map(|(from, to)| (Family::Blob, from, to)));
        Ok(())
    }

    /// The memtable still has all that a damaged file of its own has lost. Files that were ingested before may be ingested
    /// again, as after a crash.
    fn write_again(&mut self, error: StoreError) -> Result<(), StoreError> {
        let is_own = matches!(&error, StoreError::RocksDb { cause, .. } if cause.contains("Corruption"));
        if !is_own || error.is_damage() || std::mem::replace(&mut self.files.is_written_again, true) {
            return Err(error);
        }
        tracing::error!(%error, "a memtable is written to files again");
        self.files.files.drain(..).for_each(|(_, path)| discard(&path));
        self.write_whole().map_err(|again| match again {
            WriteError::NoRoom => error,
            WriteError::Fault(again) => again,
        })
    }

    /// Replaces the files by ones without merge operands, which need nothing of the store's files.
    fn write_whole(&mut self) -> Result<(), WriteError> {
        let (open, frozen) = (self.open.clone(), self.files.frozen.clone());
        let (number, rewrites) = (self.files.number, self.files.rewrites + 1);
        let MemtableFiles { files, contents, .. } =
            FlushJob { open, number, rewrites, frozen, form: Form::Whole }.run()?;
        std::mem::replace(&mut self.files.files, files).iter().for_each(|(_, path)| discard(path));
        (self.files.contents, self.files.rewrites) = (contents, rewrites);
        (self.files.blobs_in, self.files.lacks_room) = (None, false);
        Ok(())
    }

    fn ingest_next(&mut self) -> Result<(), StoreError> {
        self.files.frozen.readers.keep_state(&self.open);
        let memtable = Some(self.files.frozen.memtable.clone());
        self.files.ingest_guard.get_or_insert_with(|| IngestGuard::new(&self.open.filter_state, memtable));
        let (family, path) = &self.files.files[0];
        self.ingest(*family, path)?;
        if self.files.files.remove(0).0 == Family::Blob {
            self.files.blobs_in = Some(Arc::downgrade(&self.open));
        }
        Ok(())
    }

    /// Stops as a full disk would.
    #[cfg(test)]
    pub(super) fn ingest_only_blobs(mut self) -> MemtableFiles {
        self.ingest_next().expect("the disk works");
        assert!(self.files.blobs_in.is_some());
        self.files
    }

    fn ingest(&self, family: Family, path: &Path) -> Result<(), StoreError> {
        const DOING: &str = "ingesting a memtable's files";
        let range = &self.files.contents.ranges[family as usize];
        let (key, mut placeholders) = (&self.files.contents.whole_keys[family as usize], [None, None]);
        let written = match family != Family::Blob && needs_placeholders(&self.open, family, range)? {
            true => write_placeholders(&self.open.sst_builder, family, key, &mut placeholders),
            false => Ok(()),
        };
        let placeholders = placeholders.iter().filter_map(Option::as_deref);
        let taken = written.map_err(|cause| StoreError::RocksDb { doing: DOING, cause }).and_then(|()| {
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(true);
            // With a sequence number, RocksDB would rewrite the blobs to remove it. No snapshot has their references.
            options.set_snapshot_consistency(family != Family::Blob);
            let paths = placeholders.clone().chain([path]).collect();
            let taken = self.open.db.ingest_external_file_cf_opts(self.open.family(family), &options, paths);
            taken.map_err(StoreError::of(DOING))
        });
        placeholders.for_each(discard);
        taken
    }

    /// Brings the new blocks into the block cache: what was just written is likely to be read.
    fn warm(&self) -> Result<(), StoreError> {
        let read = ReadOptions::default();
        for (family, keys) in &*self.files.contents.blocks {
            for key in keys {
                yielding::step();
                let found = self.open.db.get_pinned_cf_opt(self.open.family(*family), key, &read);
                found.map_err(StoreError::of("reading new files"))?;
            }
        }
        Ok(())
    }
}

/// How often at most a `DeletedJob` checks whether older snapshots have been released.
const READERS_CHECKS: u32 = 5;
const READERS_PAUSE: Duration = Duration::from_millis(300);

/// Compacts key ranges that are mostly deleted, because every scan there has to skip all the tombstones. It also merges
/// small files of blobs.
pub struct DeletedJob {
    open: Arc<OpenDb>,
    /// The number of flushed rows that the memtable has deleted.
    pub rows: u64,
    ranges: Vec<(Family, Key, Key)>,
}

impl DeletedJob {
    /// With `all_rows`, the column family of rows is compacted too. The caller asks for that when few keys
    /// are left.
    pub fn run(self, all_rows: bool) {
        if !all_rows && self.ranges.is_empty() {
            return;
        }
        // Compaction keeps deleted data as long as a snapshot is older than the deletion.
        let deleted_at = self.open.db.latest_sequence_number();
        for _ in 0..READERS_CHECKS {
            if !self.open.is_read_before(deleted_at) {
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
}
