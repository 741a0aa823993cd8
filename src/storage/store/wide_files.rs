//! Keeps a flushed file off the level above the last one, in a store that has little space for compactions.
//!
//! RocksDB ingests a file into the lowest level that it can, which after a full compaction is the one above the last.
//! A flushed file spans nearly all keys, so its compaction would rewrite the entire last level at once, and need as much
//! space again. RocksDB has no option to choose the level. But of overlapping files that are ingested together, each goes
//! above the one before. So two placeholders take the last two levels. The file then comes down from above, and is cut into
//! narrow ones on its way. A placeholder has only one key, or its own compaction would be just as large.

use super::StoreError;
use super::key::{Family, Key};
use super::open_db::OpenDb;
use super::sst::SstBuilder;
use rocksdb::LiveFile;
use std::path::PathBuf;

const LAST_LEVEL: i32 = 6;

/// Whether a file with this first and last key needs placeholders.
pub(super) fn needs_placeholders(
    open: &OpenDb,
    family: Family,
    range: &(Key, Key),
) -> Result<bool, StoreError> {
    let sizes = open.level_sizes(family);
    if sizes == open.usual_sizes || range.0 == range.1 || open.base_level(family)? == LAST_LEVEL {
        return Ok(false);
    }
    let mut files = open.db.live_files().map_err(StoreError::of("listing the files"))?;
    let overlaps = |file: &LiveFile| {
        file.start_key.as_deref() <= Some(&range.1[..]) && file.end_key.as_deref() >= Some(&range.0[..])
    };
    files.retain(|file| file.column_family_name == family.name() && overlaps(file));
    let bytes_on =
        |level| files.iter().filter(|file| file.level == level).map(|file| file.size as u64).sum::<u64>();
    // RocksDB lets the new file pass another one if it fits between two of that one's keys.
    let is_in_the_way = |file: &LiveFile| {
        let is_around =
            file.start_key.as_deref() < Some(&range.0[..]) && file.end_key.as_deref() > Some(&range.1[..]);
        file.level < LAST_LEVEL - 1 && !is_around
    };
    // One compaction may end before the file is ingested.
    let may_be_empty = !files.iter().any(is_in_the_way) && bytes_on(LAST_LEVEL - 1) <= sizes.compaction;
    Ok(may_be_empty && bytes_on(LAST_LEVEL) > sizes.compaction)
}

/// Writes the placeholders: each has a tombstone for one `key` of the file, whose entry is no merge operand. They must be ingested in the same call as the
/// file, and before it, so that its own entry hides them from the first moment on. The caller discards what is `made`.
pub(super) fn write_placeholders(
    builder: &SstBuilder,
    family: Family,
    key: &Key,
    made: &mut [Option<PathBuf>; 2],
) -> Result<(), String> {
    made.iter_mut().enumerate().try_for_each(|(number, made)| {
        let name = format!("placeholder-{number}.{}", family.name());
        let mut file = builder.writer(builder.fresh(family), family, name, made);
        file.delete(key).and_then(|()| file.finish())
    })
}

#[cfg(test)]
mod tests {
    use crate::store::key::{ElementKey, Family};
    use crate::store::row::Version;
    use crate::store::testing::TestStore;
    use crate::store::{Cached, Generation, Row};

    #[test]
    fn a_file_does_not_pass_between_the_keys_of_an_earlier_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = TestStore::open(dir.path());
        let (files, of) = (test.store.files(), Generation(1));
        let db = &files.open.db;
        db.set_options_cf(db.family(Family::Element), &[("disable_auto_compactions", "true")]).unwrap();
        files.limit_compactions(Some(64 << 10)).unwrap();
        for (lsn, subs) in (1..).zip([Vec::from_iter(0..2000u32), vec![0, 1999], vec![1, 1998]]) {
            for sub in subs {
                let value = Vec::from_iter((0..1000).map(|_| fastrand::u8(..)));
                test.element(&ElementKey::new(of, b"k", Version(1), &sub.to_be_bytes()), &value);
            }
            test.flush(lsn);
        }
        let mut above_last = db.live_files().unwrap();
        above_last.retain(|file| {
            file.column_family_name == Family::Element.name() && file.level == super::LAST_LEVEL - 1
        });
        assert!(!above_last.is_empty());
        assert!(above_last.iter().all(|file| file.start_key == file.end_key), "{above_last:?}");
    }

    #[test]
    fn a_flush_after_a_full_compaction_puts_no_wide_file_right_above_the_last_level() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = TestStore::open(dir.path());
        let (files, of) = (test.store.files(), Generation(1));
        files.limit_compactions(Some(64 << 10)).unwrap();
        let value =
            || Row::string(std::iter::repeat_with(|| fastrand::u8(..)).take(1000).collect::<Vec<u8>>());
        (0..2000u32).for_each(|key| test.put(of, &key.to_be_bytes(), value()));
        test.flush(1);
        files.compact(of, of);
        let ends = [0u32, 1999].map(|key| (key.to_be_bytes(), value()));
        ends.iter().for_each(|(name, row)| test.put(of, name, row.clone()));
        test.flush(2);
        let live = files.open.db.live_files().unwrap();
        let above_last: Vec<_> = live.iter().filter(|file| file.level == super::LAST_LEVEL - 1).collect();
        assert!(above_last.iter().all(|file| file.start_key == file.end_key), "{above_last:?}");
        for _ in 0..2 {
            let reader = test.store.reader();
            ends.iter().for_each(|(name, row)| {
                assert_eq!(reader.view().row(of, name).unwrap(), Cached::Found(row.clone()))
            });
            assert_eq!(test.store.complete_lsn().unwrap(), Some(2));
            files.compact(of, of);
        }
    }
}
