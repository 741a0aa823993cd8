//! Builds the SST files that RocksDB ingests, for flushed memtables and for copied slots.

use super::StoreError;
use super::key::{Family, Key};
use super::options::{DELETIONS_NEAR, ENTRIES_NEAR, block_bytes};
use super::sst_file::{SstFile, takes_direct_writes};
use super::stored::{Reference, Stored};
use haypile_base::util::files::{if_there, remove_if_there};
use haypile_base::util::yielding;
use rocksdb::{DBCompressionType as Compression, Options};
use std::path::{Path, PathBuf};

/// The directory and the options for building files beside a store. `open` empties the directory, so that
/// files left by a crash do not stay on disk.
pub(super) struct SstBuilder {
    dir: PathBuf,
    is_direct: bool,
    /// For files that compaction rewrites soon.
    fresh: ByFamily,
    /// For files that may stay as they are.
    lasting: ByFamily,
    /// For such files of values that do not compress.
    none: ByFamily,
}

/// Options of new files, by `Family`.
type ByFamily = [Options; Family::ALL.len()];

impl SstBuilder {
    /// `dir` must hold nothing else: its contents are deleted.
    pub fn open(
        dir: PathBuf,
        options: impl Fn(Family, Compression) -> Options,
    ) -> Result<SstBuilder, StoreError> {
        let failed = |error: std::io::Error| StoreError::RocksDb {
            doing: "preparing the directory for new files",
            cause: format!("{}: {error}", dir.display()),
        };
        if_there(std::fs::remove_dir_all(&dir)).map_err(failed)?;
        std::fs::create_dir(&dir).map_err(failed)?;
        let trial = dir.join("trial");
        let is_direct = takes_direct_writes(&trial);
        discard(&trial);
        let [fresh, lasting, none] = [Compression::Lz4, Compression::Zstd, Compression::None]
            .map(|compression| Family::ALL.map(|family| options(family, compression)));
        Ok(SstBuilder { dir, is_direct, fresh, lasting, none })
    }

    pub fn fresh(&self, family: Family) -> &Options {
        &self.fresh[family as usize]
    }

    pub fn lasting(&self, family: Family, compresses: bool) -> &Options {
        let of = if compresses { &self.lasting } else { &self.none };
        &of[family as usize]
    }

    /// `made` is set to the path as soon as a file may exist.
    pub fn writer<'a>(
        &self,
        options: &'a Options,
        family: Family,
        name: String,
        made: &'a mut Option<PathBuf>,
    ) -> SstWriter<'a> {
        SstWriter {
            options,
            is_direct: self.is_direct,
            file: None,
            path: self.dir.join(name),
            made,
            family,
            since: usize::MAX,
            blocks: Vec::new(),
            near: Near::default(),
            deleted: Vec::new(),
            gap: 0,
            range: Default::default(),
            before_operands: None,
        }
    }
}

/// A file being written. It is created with its first entry, since RocksDB cannot finish an empty one.
pub(super) struct SstWriter<'a> {
    options: &'a Options,
    is_direct: bool,
    file: Option<SstFile<'a>>,
    path: PathBuf,
    made: &'a mut Option<PathBuf>,
    pub family: Family,
    /// Bytes since the last key of `blocks`.
    since: usize,
    /// A key in about each block.
    pub blocks: Vec<Key>,
    near: Near,
    /// The ranges where most entries are deletions, in order.
    pub deleted: Vec<DeletedRange>,
    /// The number of windows of entries since the last of these ranges.
    gap: usize,
    /// The first key and the last one.
    pub range: (Key, Key),
    /// The last key before the first merge operand.
    before_operands: Option<Key>,
}

/// Keys of which most are deleted.
pub(super) struct DeletedRange {
    pub from: Key,
    pub to: Key,
    /// Its distance from the previous range, in windows of entries in this file.
    gap: usize,
}

/// The last entries, up to `ENTRIES_NEAR`.
#[derive(Default)]
struct Near {
    from: Key,
    entries: usize,
    deletions: usize,
}

impl<'a> SstWriter<'a> {
    pub fn put(&mut self, key: &[u8], entry: &[u8]) -> Result<(), String> {
        self.put_bytes(key, &Stored::Entry(entry).encode())
    }

    pub fn put_reference(&mut self, key: &[u8], flush: u64) -> Result<(), String> {
        self.put_bytes(key, &Stored::Reference(Reference { flush, operand: &[] }).encode())
    }

    pub fn put_bytes(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.note(key, false);
        if self.since >= block_bytes(self.family) {
            self.since = 0;
            self.blocks.push(Key::from_slice(key));
        }
        self.since += key.len() + value.len();
        self.file()?.put(key, value)
    }

    /// The first entry of a file must be whole: see `whole_key`.
    pub fn takes_operands(&self) -> bool {
        self.file.is_some()
    }

    pub fn has_operands(&self) -> bool {
        self.before_operands.is_some()
    }

    /// A key whose entry hides all older ones, which that of a merge operand does not.
    pub fn whole_key(&self) -> Key {
        self.before_operands.as_ref().unwrap_or(&self.range.1).clone()
    }

    pub fn merge(&mut self, key: &[u8], operand: &[u8]) -> Result<(), String> {
        assert!(self.takes_operands(), "the first entry of a file is whole");
        self.before_operands.get_or_insert_with(|| self.range.1.clone());
        self.note(key, false);
        self.file()?.merge(key, operand)
    }

    pub fn delete(&mut self, key: &[u8]) -> Result<(), String> {
        self.note(key, true);
        self.file()?.delete(key)
    }

    fn note(&mut self, key: &[u8], deletion: bool) {
        yielding::step();
        if self.range.0.is_empty() {
            self.range.0 = Key::from_slice(key);
        }
        self.range.1.clear();
        self.range.1.extend_from_slice(key);
        let near = &mut self.near;
        if near.entries == 0 {
            near.from = Key::from_slice(key);
        }
        near.entries += 1;
        near.deletions += usize::from(deletion);
        if near.entries >= ENTRIES_NEAR || near.deletions >= DELETIONS_NEAR {
            let near = std::mem::take(near);
            if near.deletions >= DELETIONS_NEAR {
                let gap = std::mem::take(&mut self.gap);
                self.note_deleted(DeletedRange { from: near.from, to: Key::from_slice(key), gap });
            } else {
                self.gap += 1;
            }
        }
    }

    /// Joins the nearest ranges when there are many, since compacting each one alone would rewrite the same
    /// files again and again.
    fn note_deleted(&mut self, range: DeletedRange) {
        const RANGES_MAX: usize = 8;
        self.deleted.push(range);
        let nearest = (1..self.deleted.len()).min_by_key(|at| self.deleted[*at].gap);
        if let Some(at) = nearest.filter(|at| self.deleted.len() > RANGES_MAX || self.deleted[*at].gap == 0) {
            self.deleted[at - 1].to = self.deleted.remove(at).to;
        }
    }

    /// As `SstFile::written_bytes`.
    pub fn written_bytes(&self) -> u64 {
        self.file.as_ref().map_or(0, SstFile::written_bytes)
    }

    pub fn finish(&mut self) -> Result<(), String> {
        self.file.take().map_or(Ok(()), SstFile::finish)
    }

    fn file(&mut self) -> Result<&mut SstFile<'a>, String> {
        match &mut self.file {
            Some(file) => Ok(file),
            none => {
                // Set before opening: even a failed open may leave a file to remove.
                *self.made = Some(self.path.clone());
                Ok(none.insert(SstFile::create(self.options, &self.path, self.is_direct)?))
            }
        }
    }
}

/// Deletes a file that RocksDB has not ingested.
pub(super) fn discard(path: &Path) {
    if let Err(error) = remove_if_there(path) {
        tracing::warn!(path = %path.display(), %error, "could not remove an unused SST file");
    }
}
