//! Reclaims the space of garbage: of whole generations, or of one key's dead elements. Files that hold
//! nothing else are deleted at once, and compaction rewrites the others. No range tombstones are used,
//! because they would slow every read that passes them.

use super::StoreError;
use super::blobs::ranges_of_elements;
use super::dead_blobs::{self, ALL_FLUSHES};
use super::key::{Family, Generation, Key, element_key, last_key, prefix, row_key};
use super::lookup::slot_entries;
use super::open_db::OpenDb;
use super::row::Version;
use super::scan::View;
use rocksdb::{BottommostLevelCompaction, CompactOptions, ReadTier};
use std::sync::Arc;

/// Erases generations, on a pool thread. The persisted slot table must no longer refer to them, and they are
/// never used again. A generation is skipped while a pin lists one of its rows. No other reader may use these
/// generations.
///
/// The time index is sorted by time, not by generation, so it can only be rewritten as a whole. That happens
/// once the erased data amounts to half its size, or once too many erased generations have to be remembered.
/// Until then, each compaction removes the entries that it meets.
pub struct EraseJob {
    open: Arc<OpenDb>,
    /// Ascending.
    generations: Vec<Generation>,
}

/// This many erased generations may wait for the time index to be rewritten.
const MARKED_MAX: usize = 100_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Erased {
    Done,
    /// These generations are left, because a reader has pinned them or the disk is full. Run another job for
    /// them.
    Later(Vec<Generation>),
}

impl EraseJob {
    pub(super) fn new(open: Arc<OpenDb>, mut generations: Vec<Generation>) -> EraseJob {
        assert!(!generations.contains(&Generation::SYSTEM), "the system rows are never erased");
        generations.sort_unstable();
        EraseJob { open, generations }
    }

    pub fn run(mut self) -> Result<Erased, StoreError> {
        let state = &self.open.filter_state;
        let read = state.pins.generations();
        let mut left: Vec<_> = self.generations.extract_if(.., |of| read.contains(of)).collect();
        if self.generations.is_empty() {
            return Ok(Erased::Later(left));
        }
        assert!(
            slot_entries(&self.open.db)?.iter().all(|slot| !self.generations.contains(&slot.incarnation)),
            "no generation is erased that a slot would have after a crash"
        );
        state.mark_erased(&self.generations);
        let before = self.open.file_bytes(Family::Row)?;
        let is_done = self.erase()?;
        let freed = before.saturating_sub(self.open.file_bytes(Family::Row)?);
        let (freed, marked) = state.note_freed(freed);
        if is_done && (2 * freed >= self.open.file_bytes(Family::Time)? || marked > MARKED_MAX) {
            compact(&self.open, Family::Time, None);
            state.unmark_erased();
        }
        if !is_done {
            left.append(&mut self.generations);
        }
        Ok(if left.is_empty() { Erased::Done } else { Erased::Later(left) })
    }

    /// Returns whether nothing is left.
    fn erase(&self) -> Result<bool, StoreError> {
        // Both ends included. Between two of these ranges there may be others, whose data is in use.
        let neighbours = self.generations.chunk_by(|one, other| one.next() >= *other);
        let ranges: Vec<_> = neighbours.map(|run| (run[0], run[run.len() - 1])).collect();
        // A file may hold the data of many slots, so only a run of neighbouring generations covers whole
        // files.
        for (first, last) in &ranges {
            let (from, to) = (prefix(*first).to_vec(), last_key(*last));
            for family in self.open.db.existing(Family::OF_SLOTS) {
                self.open
                    .db
                    .delete_file_in_range_cf(self.open.family(family), &from, &to)
                    .map_err(StoreError::of("deleting files"))?;
            }
        }
        // Otherwise one damaged blob would keep all else from being erased.
        dead_blobs::delete_files(&self.open, ALL_FLUSHES)
            .or_else(|error| if error.is_damage() { Ok(()) } else { Err(error) })?;
        let left = self.left()?;
        for (first, last) in &ranges {
            if left.iter().any(|generation| (first..=last).contains(&generation)) {
                for family in self.open.db.existing(Family::OF_SLOTS) {
                    compact(&self.open, family, Some((&prefix(*first), &last_key(*last))));
                }
            }
        }
        Ok(self.left()?.is_empty())
    }

    fn left(&self) -> Result<Vec<Generation>, StoreError> {
        let mut left = View::new(&self.open.db, ReadTier::All, None, false).generations()?;
        left.retain(|generation| self.generations.binary_search(generation).is_ok());
        Ok(left)
    }
}

/// Rewrites a family's files on all levels: all, or those that overlap a range, both ends included.
pub(super) fn compact(open: &OpenDb, family: Family, range: Option<(&[u8], &[u8])>) {
    compact_with(open, family, range, BottommostLevelCompaction::Force);
}

/// Like `compact`. `last_level` says which files of the last level are rewritten even if nothing is merged into them.
pub(super) fn compact_with(
    open: &OpenDb,
    family: Family,
    range: Option<(&[u8], &[u8])>,
    last_level: BottommostLevelCompaction,
) {
    let mut how = CompactOptions::default();
    how.set_exclusive_manual_compaction(false);
    how.set_bottommost_level_compaction(last_level);
    let (from, to) = range.unzip();
    open.db.compact_range_cf_opt(open.family(family), from, to, &how);
}

/// A key's elements of one version and of all earlier ones, which no row names any more.
#[derive(Clone, Debug)]
pub struct DeadElements {
    /// The generation of the slot.
    pub incarnation: Generation,
    pub name: Box<[u8]>,
    pub version: Version,
}

/// Frees the space of dead elements, on the pool. Files must already hold the row's deletion or newer version.
pub struct CompactJob {
    open: Arc<OpenDb>,
    row: Key,
    version: Version,
    from: Key,
    to: Key,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compacted {
    /// Nothing of the range is left.
    Done,
    /// A pin still keeps the elements, so nothing was tried.
    Pinned,
    /// Files were rewritten, but some elements are still there: the disk is full, or they were needed after all.
    Partly,
}

impl CompactJob {
    pub(super) fn new(open: Arc<OpenDb>, dead: &DeadElements) -> CompactJob {
        let key = |version, sub: &[u8]| element_key(dead.incarnation, &dead.name, version, sub);
        CompactJob {
            open,
            row: row_key(dead.incarnation, &dead.name),
            version: dead.version,
            from: key(Version(0), &[]),
            // No tag is 255, so this key is above all elements of the version.
            to: key(dead.version, &[u8::MAX]),
        }
    }

    pub fn run(&self) -> Result<Compacted, StoreError> {
        let blobs = ranges_of_elements(&self.open.db, &self.from, &self.to)?;
        for family in self.open.db.existing(Family::OF_ELEMENTS) {
            let compacted = self.run_in(family)?;
            if compacted != Compacted::Done {
                return Ok(compacted);
            }
        }
        blobs.iter().for_each(|[from, to]| compact(&self.open, Family::Blob, Some((from, to))));
        Ok(Compacted::Done)
    }

    fn run_in(&self, family: Family) -> Result<Compacted, StoreError> {
        // An earlier job may have removed them with another key's elements in the same files.
        let Some(first) = self.first(family)? else { return Ok(Compacted::Done) };
        let pins = self.open.filter_state.pins.all();
        if !pins.iter().all(|pin| pin.allows_removal(&self.row, self.version, &first)) {
            return Ok(Compacted::Pinned);
        }
        drop(pins);
        compact(&self.open, family, Some((&self.from, &self.to)));
        Ok(if self.first(family)?.is_none() { Compacted::Done } else { Compacted::Partly })
    }

    /// The key of the first element that is left.
    fn first(&self, family: Family) -> Result<Option<Vec<u8>>, StoreError> {
        View::new(&self.open.db, ReadTier::All, None, false).first_element(family, &self.from, &self.to)
    }
}
