//! What a bound on the disk needs from a store: the space that its files take and that their compactions will take,
//! and the compaction of a range of slots. All of it may block.

use super::StoreError;
use super::blobs::{quarters, ranges_of_elements};
use super::dead_blobs::{self, ALL_FLUSHES};
use super::erase::{DeadElements, compact, compact_with};
use super::key::{Family, Generation, element_key, last_key, prefix};
use super::open_db::OpenDb;
use super::sizes::Sizes;
use rocksdb::properties::{NUM_RUNNING_COMPACTIONS, TOTAL_SST_FILES_SIZE};
use rocksdb::{BottommostLevelCompaction, LiveFile, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The files of one store.
#[derive(Clone)]
pub struct Files {
    pub(super) open: Arc<OpenDb>,
}

/// The space that a store's files take, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileSpace {
    pub live_bytes: u64,
    /// With the files that compactions have replaced, and that readers or a checkpoint still keep.
    pub all_bytes: u64,
    /// The most that the next compactions write before they can delete their inputs.
    pub compaction_bytes: u64,
    pub is_compacting: bool,
    /// The size of an average row and of an average element.
    pub row_bytes: u64,
    pub element_bytes: u64,
    /// An estimate of what the tombstones in the files hide.
    pub deleted_bytes: u64,
}

impl Files {
    /// Sizes levels and files so that a compaction needs the space of a few flushes of this size. None: as usual.
    pub fn limit_compactions(&self, flush_bytes: Option<u64>) -> Result<(), StoreError> {
        let usual = self.open.usual_sizes;
        self.open.set_level_sizes(flush_bytes.map_or(usual, |bytes| usual.within(bytes)))
    }

    /// Takes about a microsecond for each file. Also deletes replaced files that nobody needs any more.
    pub fn space(&self) -> Result<FileSpace, StoreError> {
        let open = &self.open;
        let files = open.db.live_files().map_err(StoreError::of("listing the files"))?;
        let of = |family: Family| files.iter().filter(move |file| file.column_family_name == family.name());
        let mut space = FileSpace {
            // A blob that is being put back in place is in two files for a while.
            live_bytes: bytes(files.iter()) - bytes(of(Family::Blob)),
            all_bytes: open.sum(TOTAL_SST_FILES_SIZE)?,
            is_compacting: open.count(Family::Row, NUM_RUNNING_COMPACTIONS)? > 0,
            row_bytes: entry_bytes(of(Family::Row)),
            element_bytes: entry_bytes(of(Family::Element).chain(of(Family::Piece))),
            ..FileSpace::default()
        };
        space.all_bytes += self.delete_obsolete(space.is_compacting)?;
        space.compaction_bytes = space.live_bytes.min(open.level_sizes(Family::Row).compaction);
        let mut after_flush_bytes = 0;
        for family in open.db.existing(Family::ALL).filter(|family| *family != Family::Blob) {
            let base_level = open.base_level(family)?;
            let input_bytes = bytes(of(family).filter(|file| file.level <= base_level));
            if of(family).any(|file| file.level == 0) {
                space.compaction_bytes += input_bytes;
            } else {
                // The writes that are admitted now bring a file of level 0.
                after_flush_bytes = input_bytes.max(after_flush_bytes);
            }
            space.deleted_bytes +=
                of(family).map(|file| file.num_deletions).sum::<u64>() * entry_bytes(of(family));
        }
        space.compaction_bytes += after_flush_bytes;
        Ok(space)
    }

    /// If a lookup or an ingestion is under way when a compaction ends, RocksDB keeps the compaction's inputs until the
    /// end of the next one, and leaves them out of its total. Returns the size of those that cannot be deleted yet.
    fn delete_obsolete(&self, is_compacting: bool) -> Result<u64, StoreError> {
        const DOING: &str = "deleting obsolete files";
        let db = &self.open.db;
        let obsolete_bytes = || {
            let bytes = db.property_int_value("rocksdb.obsolete-sst-files-size");
            bytes.map(Option::unwrap_or_default).map_err(StoreError::of(DOING))
        };
        let bytes = obsolete_bytes()?;
        // A running compaction keeps all files that are newer than itself, and each try lists the whole directory.
        if bytes == 0 || is_compacting && bytes == self.open.obsolete_bytes.load(Relaxed) {
            return Ok(bytes);
        }
        // Enabling deletions makes RocksDB look for such files. The calls nest, so a checkpoint keeps its files.
        db.disable_file_deletions()
            .and_then(|()| db.enable_file_deletions())
            .map_err(StoreError::of(DOING))?;
        obsolete_bytes().inspect(|left| self.open.obsolete_bytes.store(*left, Relaxed))
    }

    /// The bytes in files for each byte of a row's key and value. Takes some microseconds for each file.
    pub fn row_compression(&self) -> Result<f64, StoreError> {
        let data_bytes = Sizes::of(&self.open.db, Family::Row)?.data_bytes;
        Ok((self.open.file_bytes(Family::Row)? + 1) as f64 / (data_bytes + 1) as f64)
    }

    /// The approximate size of the elements of one version of a key. Reads no data unless the store has blobs.
    pub fn element_bytes(&self, of: &DeadElements) -> u64 {
        // No tag is 255, so the second key is above all elements of the version.
        let [from, to] =
            [&[][..], &[u8::MAX]].map(|sub| element_key(of.incarnation, &of.name, of.version, sub));
        let range = [Range::new(&from, &to)];
        let bytes = |family| self.open.db.get_approximate_sizes_cf(self.open.family(family), &range);
        // An error is reported by whatever needs the elements.
        let blobs = ranges_of_elements(&self.open.db, &from, &to).unwrap_or_default();
        let blob_bytes = blobs.iter().flat_map(|[from, to]| {
            self.open.db.get_approximate_sizes_cf(self.open.family(Family::Blob), &[Range::new(from, to)])
        });
        self.open.db.existing(Family::OF_ELEMENTS).flat_map(bytes).chain(blob_bytes).sum()
    }

    /// A number for `is_read_before`, which stands for what the files hold now.
    pub fn sequence(&self) -> u64 {
        self.open.db.latest_sequence_number()
    }

    /// Whether a reader still sees an older state of the files, whose data no compaction would remove.
    pub fn is_read_before(&self, sequence: u64) -> bool {
        self.open.is_read_before(sequence)
    }

    /// Removes what is deleted or overwritten in a range of generations, both ends included.
    pub fn compact(&self, first: Generation, last: Generation) {
        // Only newer rows make a row garbage. An element may be garbage by itself.
        self.compact_slots(first, last, BottommostLevelCompaction::Skip);
    }

    /// Like `compact`, and also removes the rows that a snapshot has kept in the last level during an earlier compaction.
    pub fn compact_fully(&self, first: Generation, last: Generation) {
        self.compact_slots(first, last, BottommostLevelCompaction::ForceOptimized);
    }

    fn compact_slots(&self, first: Generation, last: Generation, of_rows: BottommostLevelCompaction) {
        for family in self.open.db.existing(Family::OF_SLOTS) {
            let last_level =
                if family == Family::Row { of_rows } else { BottommostLevelCompaction::ForceOptimized };
            compact_with(&self.open, family, Some((&prefix(first), &last_key(last))), last_level);
        }
    }

    /// Internal: whether `inline_blobs` has work. Takes RocksDB's mutex.
    #[doc(hidden)]
    pub fn has_blobs(&self) -> bool {
        self.open.db.has_files(Family::Blob)
    }

    /// Internal: puts blobs in place of their references, a quarter at a time, since it needs their space once more. Those
    /// that a snapshot needs or a merge operand covers are left for the next call.
    #[doc(hidden)]
    pub fn inline_blobs(&self) -> Result<(), StoreError> {
        let (open, mut first) = (&self.open, 0);
        dead_blobs::delete_files(open, ALL_FLUSHES)?;
        for last in quarters(&open.db)?.into_iter().take_while(|_| !open.blobs.are_allowed.load(Relaxed)) {
            if dead_blobs::are_referred_to(open, first..=last)? {
                open.filter_state.inlines_up_to.store(last, Relaxed);
                open.db.existing(Family::OF_SLOTS).for_each(|family| compact(open, family, None));
                open.filter_state.inlines_up_to.store(0, Relaxed);
                dead_blobs::delete_files(open, first..=last)?;
            }
            first = last + 1;
        }
        Ok(())
    }

    pub fn compact_time_index(&self) {
        compact_with(&self.open, Family::Time, None, BottommostLevelCompaction::ForceOptimized);
    }
}

fn bytes<'f>(files: impl Iterator<Item = &'f LiveFile>) -> u64 {
    files.map(|file| file.size as u64).sum()
}

/// The average size of the entries that are not tombstones.
fn entry_bytes<'f>(files: impl Iterator<Item = &'f LiveFile> + Clone) -> u64 {
    let entries: u64 = files.clone().map(|file| file.num_entries.saturating_sub(file.num_deletions)).sum();
    bytes(files).checked_div(entries).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use crate::store::key::Family;
    use crate::store::testing::{TestStore, compact_range};
    use crate::store::{Generation, Row};
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::time::{Duration, Instant};

    fn with_rows(dir: &std::path::Path) -> TestStore {
        let mut test = TestStore::open(dir);
        let value = || Row::string(Vec::from_iter((0..1000).map(|_| fastrand::u8(..))));
        (0..1000u32).for_each(|key| test.put(Generation(1), &key.to_be_bytes(), value()));
        test.flush(1);
        test
    }

    fn bytes_on_disk(files: &super::Files) -> u64 {
        let entries = std::fs::read_dir(files.open.db.path()).unwrap().flatten();
        let tables = entries.filter(|entry| entry.path().extension().is_some_and(|kind| kind == "sst"));
        tables.flat_map(|entry| entry.metadata()).map(|file| file.len()).sum()
    }

    #[test]
    fn replaced_files_count_while_a_checkpoint_keeps_them() {
        let dir = tempfile::tempdir().unwrap();
        let test = with_rows(dir.path());
        let files = test.store.files();
        files.open.db.disable_file_deletions().unwrap();
        compact_range(&test.store, Family::Row, None);
        assert!(files.space().unwrap().all_bytes > 2_000_000);
        assert!(bytes_on_disk(&files) > 2_000_000, "the checkpoint has lost its files");
    }

    #[test]
    fn files_that_were_being_read_when_a_compaction_replaced_them_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let test = with_rows(dir.path());
        let files = test.store.files();
        for _ in 0..20 {
            let is_compacted = AtomicBool::new(false);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    while !is_compacted.load(Relaxed) {
                        files.open.db.multi_get([b"absent"; 1000]);
                    }
                });
                compact_range(&test.store, Family::Row, None);
                is_compacted.store(true, Relaxed);
            });
            let deadline = Instant::now() + Duration::from_secs(10);
            while files.space().unwrap().live_bytes != bytes_on_disk(&files) {
                assert!(Instant::now() < deadline, "{} bytes: {:?}", bytes_on_disk(&files), files.space());
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    #[test]
    fn deleted_rows_that_a_snapshot_has_kept_in_the_last_level_are_removed_too() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = with_rows(dir.path());
        let (files, of) = (test.store.files(), Generation(1));
        let snapshot = test.store.pin(true);
        (100..1000u32).for_each(|key| test.delete(of, &key.to_be_bytes()));
        test.flush(2);
        compact_range(&test.store, Family::Row, None);
        // RocksDB would come back to them, but perhaps only after the files have been measured.
        files.open.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        drop(snapshot);
        files.compact_fully(of, of);
        assert!(files.space().unwrap().live_bytes < 200_000);
    }
}
