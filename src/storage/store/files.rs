//! What a bound on the disk needs from a store: the space that its files take and that their compactions will take,
//! and the compaction of a range of slots. All of it may block.

use super::StoreError;
use super::erase::{DeadElements, compact_with};
use super::key::{Family, Generation, element_key, last_key, prefix};
use super::open_db::OpenDb;
use super::sizes::Sizes;
use rocksdb::properties::{NUM_RUNNING_COMPACTIONS, TOTAL_SST_FILES_SIZE};
use rocksdb::{BottommostLevelCompaction, LiveFile, Range};
use std::sync::Arc;

/// The files of one store.
#[derive(Clone)]
pub struct Files {
    pub(super) open: Arc<OpenDb>,
}

/// The space that a store's files take, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileSpace {
    pub live_bytes: u64,
    /// With the files that compactions have replaced and readers still use.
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

    /// Takes about a microsecond for each file.
    pub fn space(&self) -> Result<FileSpace, StoreError> {
        let open = &self.open;
        let files = open.db.live_files().map_err(StoreError::of("listing the files"))?;
        let of = |family: Family| files.iter().filter(move |file| file.column_family_name == family.name());
        let mut space = FileSpace {
            live_bytes: bytes(files.iter()),
            all_bytes: open.sum(TOTAL_SST_FILES_SIZE)?,
            is_compacting: open.count(Family::Row, NUM_RUNNING_COMPACTIONS)? > 0,
            row_bytes: entry_bytes(of(Family::Row)),
            element_bytes: entry_bytes(of(Family::Element).chain(of(Family::Piece))),
            ..FileSpace::default()
        };
        space.compaction_bytes = space.live_bytes.min(open.level_sizes(Family::Row).compaction);
        let mut after_flush_bytes = 0;
        for family in open.db.existing(Family::ALL) {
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

    /// The bytes in files for each byte of a row's key and value. Takes some microseconds for each file.
    pub fn row_compression(&self) -> Result<f64, StoreError> {
        let data_bytes = Sizes::of(&self.open.db, Family::Row)?.data_bytes;
        Ok((self.open.file_bytes(Family::Row)? + 1) as f64 / (data_bytes + 1) as f64)
    }

    /// The approximate size of the elements of one version of a key. Reads no data.
    pub fn element_bytes(&self, of: &DeadElements) -> u64 {
        // No tag is 255, so the second key is above all elements of the version.
        let [from, to] =
            [&[][..], &[u8::MAX]].map(|sub| element_key(of.incarnation, &of.name, of.version, sub));
        let range = [Range::new(&from, &to)];
        let bytes = |family| self.open.db.get_approximate_sizes_cf(self.open.family(family), &range);
        self.open.db.existing(Family::OF_ELEMENTS).flat_map(bytes).sum()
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

    #[test]
    fn deleted_rows_that_a_snapshot_has_kept_in_the_last_level_are_removed_too() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = TestStore::open(dir.path());
        let (files, of) = (test.store.files(), Generation(1));
        let value = || Row::string(Vec::from_iter((0..1000).map(|_| fastrand::u8(..))));
        (0..1000u32).for_each(|key| test.put(of, &key.to_be_bytes(), value()));
        test.flush(1);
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
