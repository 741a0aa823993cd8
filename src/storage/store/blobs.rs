//! Keeps large values out of compactions. A flush writes them as *blobs* to a column family of their own, and only
//! references to the other families. The key of a blob begins with the number of its flush, so no two flushes overlap,
//! and RocksDB never merges their files. They are rewritten only when a survey finds much garbage in them.
//!
//! RocksDB's own blob files would not do: its C interface lets a compaction filter decide only after reading the blob,
//! a merge operand makes it rewrite the whole value, and its errors do not name a damaged file.
//!
//! A store gets the family only when its flushes have many large values, because earlier releases cannot open it then.

mod key;
mod sizes;
#[cfg(test)]
mod tests;

use super::StoreError;
use super::families::Database;
use super::key::{Family, Key};
use super::sst::SstWriter;
use haypile_base::clock::now_ms;
use haypile_base::knobs::Knob;
use haypile_base::sometimes;
use haypile_base::util::fast_paths::FastPath;
use haypile_base::util::locked;
pub(super) use key::{BlobKey, referring_keys};
use rocksdb::Options;
pub(super) use sizes::{bytes_of_generations, files, quarters, ranges_of_elements, small_files_at_end};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// A blob costs each read a second lookup. The chunks of a JSON document, which are read in a row, are shorter.
const BLOB_MIN_BYTES: usize = 10 << 10;
/// A flush has many large values if they take one in so many bytes of a full memtable.
const PART_OF_MEMTABLE: usize = 4;
/// A reference collects the merge operands of its blob, and no compaction applies them. So a flush sometimes writes the
/// whole value instead of an operand: so often that the operands of a value take one in so many of its bytes on average.
const PART_OF_VALUE: usize = 4;

fn is_large(entry: &[u8]) -> bool {
    entry.len() >= Knob::BlobBytes.lower(BLOB_MIN_BYTES)
}

/// Decides which flushes of a store write blobs.
pub(super) struct Blobs {
    /// False under a bound on the disk, which must know how much each table takes.
    pub are_allowed: AtomicBool,
    /// As the last flushes have shown.
    are_useful: AtomicBool,
    is_on: bool,
    last_flush: AtomicU64,
    /// None once creating the family has been tried. After a failure RocksDB may have it without our having a handle.
    options: Mutex<Option<Options>>,
    memtable_bytes: usize,
}

impl Blobs {
    pub fn new(db: &Database, options: Options, memtable_bytes: usize) -> Result<Blobs, StoreError> {
        Ok(Blobs {
            are_allowed: AtomicBool::new(false),
            are_useful: AtomicBool::new(false),
            is_on: FastPath::BlobFamily.is_on(),
            last_flush: files(db)?.last().map_or(0, sizes::last_flush).into(),
            options: Mutex::new(Some(options)),
            memtable_bytes,
        })
    }

    pub fn are_written(&self, db: &Database) -> bool {
        self.are_allowed.load(Relaxed) && self.are_useful.load(Relaxed) && db.has(Family::Blob)
    }

    /// `file` is used only if this flush writes blobs.
    pub fn writer<'a>(&self, db: &Database, file: SstWriter<'a>) -> BlobWriter<'a> {
        let operands = match (db.has_files(Family::Blob), self.are_allowed.load(Relaxed)) {
            (false, _) => Operands::Always,
            (true, true) => Operands::Mostly,
            (true, false) => Operands::Never,
        };
        BlobWriter { file, flush: self.are_written(db).then(|| self.next_flush()), operands, large_bytes: 0 }
    }

    /// The clock keeps a number from being used again after all its blobs have gone.
    fn next_flush(&self) -> u64 {
        self.last_flush.fetch_max(now_ms(), Relaxed);
        self.last_flush.fetch_add(1, Relaxed) + 1
    }

    /// Call this after a flush of so many bytes, of which so many were in large values that it wrote whole.
    pub fn note_flush(&self, db: &Database, all_bytes: usize, large_bytes: usize) {
        let many_bytes = Knob::BlobBytes.lower(self.memtable_bytes / PART_OF_MEMTABLE);
        let are_useful = self.is_on && large_bytes >= many_bytes;
        // An early flush says little about the next.
        if are_useful || all_bytes >= 2 * many_bytes {
            self.are_useful.store(are_useful, Relaxed);
        }
        let is_needed = are_useful && self.are_allowed.load(Relaxed) && !db.has(Family::Blob);
        let (options, dir) = (locked(&self.options).take_if(|_| is_needed), db.path().display());
        match options.map(|options| db.create(Family::Blob, &options)) {
            Some(Ok(())) => tracing::info!(%dir, "large values now have a column family of their own"),
            Some(Err(error)) => {
                tracing::warn!(%dir, error, "large values stay among the others until the next start");
            }
            None => {}
        }
    }
}

/// When a flush writes a small change of a large value as a merge operand.
enum Operands {
    Always,
    Mostly,
    /// The blobs are being put back in place, and a compaction does not filter an entry that it merges.
    Never,
}

/// Writes the whole entries of one flush.
pub(super) struct BlobWriter<'a> {
    pub file: SstWriter<'a>,
    /// None if large entries are written in place.
    flush: Option<u64>,
    operands: Operands,
    pub large_bytes: usize,
}

impl BlobWriter<'_> {
    pub fn takes_operand(&self, entry: &[u8], operand: &[u8]) -> bool {
        !is_large(entry)
            || match self.operands {
                Operands::Always => true,
                Operands::Mostly => fastrand::usize(..entry.len()) >= PART_OF_VALUE * operand.len(),
                Operands::Never => false,
            }
    }

    /// Writes the entry or a reference to `file`. Within each generation, the rows must come before the elements.
    pub fn put(&mut self, file: &mut SstWriter<'_>, key: &Key, entry: &[u8]) -> Result<(), String> {
        if !is_large(entry) {
            return file.put(key, entry);
        }
        self.large_bytes += entry.len();
        let Some(flush) = self.flush else { return file.put(key, entry) };
        sometimes!(BlobFlushed);
        self.file.put_bytes(&BlobKey::encode(flush, file.family, key), entry)?;
        file.put_reference(key, flush)
    }
}
