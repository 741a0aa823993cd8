//! What the files of a column family contain, by RocksDB's table properties.

use super::StoreError;
use super::families::Database;
use super::key::Family;
use super::rocksdb_format::read_properties;
use haypile_base::limits::cores::FILES_OPENED_AT_START_MAX;
use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, num_files_at_level};

pub(super) struct Sizes {
    pub entries: usize,
    /// Of keys and values, uncompressed.
    pub data_bytes: usize,
    pub index_bytes: usize,
    pub filter_bytes: usize,
}

impl Sizes {
    /// RocksDB holds its mutex while it goes through all files, reads those that are not open, and gives up at a damaged one.
    /// So it is asked only about few files that are open, and otherwise a sample does.
    pub fn of(db: &Database, family: Family) -> Result<Sizes, StoreError> {
        let files = db.existing(Family::ALL).map(|of| count_files(db, of)).sum::<Result<usize, _>>()?;
        let are_few = files <= db.all_open_upto.min(FILES_OPENED_AT_START_MAX);
        let exact = are_few.then(|| Sizes::of_all_files(db, family).ok()).flatten();
        exact.map_or_else(|| Sizes::of_sample(db, family), Ok)
    }

    /// Reads the files at even distances in bytes. One that is damaged or has just been replaced is left out.
    fn of_sample(db: &Database, family: Family) -> Result<Sizes, StoreError> {
        const SAMPLES: usize = 16;
        const NAMES: [&str; 5] =
            ["num.entries", "raw.key.size", "raw.value.size", "index.size", "filter.size"];
        let mut files = db.live_files().map_err(StoreError::of("listing the files"))?;
        files.retain(|file| file.column_family_name == family.name());
        let all_bytes: usize = files.iter().map(|file| file.size).sum();
        let (mut per_byte, mut samples, mut end) = ([0.0; NAMES.len()], 0, 0);
        for file in &files {
            let hits = (end + file.size) * SAMPLES / all_bytes - end * SAMPLES / all_bytes;
            end += file.size;
            let read = || read_properties(&db.path_of(file), NAMES);
            let Some(Ok(numbers)) = (hits > 0).then(read) else { continue };
            for (sum, number) in per_byte.iter_mut().zip(numbers) {
                *sum += number as f64 / file.size as f64 * hits as f64;
            }
            samples += hits;
        }
        let [entries, key_bytes, value_bytes, index_bytes, filter_bytes] =
            per_byte.map(|sum| (sum * all_bytes as f64 / samples.max(1) as f64) as usize);
        Ok(Sizes { entries, data_bytes: key_bytes + value_bytes, index_bytes, filter_bytes })
    }

    fn of_all_files(db: &Database, family: Family) -> Result<Sizes, StoreError> {
        const DOING: &str = "reading the properties of files";
        let all = db.property_value_cf(db.family(family), AGGREGATED_TABLE_PROPERTIES);
        let all = all.map_err(StoreError::of(DOING))?.unwrap_or_default();
        let size = |name: &str| -> Result<usize, StoreError> {
            let size =
                all.split("; ").find_map(|one| one.strip_prefix(name)?.rsplit('=').next()?.parse().ok());
            size.ok_or_else(|| StoreError::RocksDb { doing: DOING, cause: format!("no {name} in {all:?}") })
        };
        Ok(Sizes {
            entries: size("# entries")?,
            data_bytes: size("raw key size")? + size("raw value size")?,
            index_bytes: size("index block size")?,
            filter_bytes: size("filter block size")?,
        })
    }
}

pub(super) fn count_files(db: &Database, family: Family) -> Result<usize, StoreError> {
    /// RocksDB's default.
    const LEVELS: usize = 7;
    let at_level = |level| {
        let count = db.property_int_value_cf(db.family(family), num_files_at_level(level));
        Ok(count.map_err(StoreError::of("counting files"))?.unwrap_or(0) as usize)
    };
    (0..LEVELS).map(at_level).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::TestStore;
    use crate::store::{Generation, Row};

    #[test]
    fn a_sample_of_the_files_says_about_as_much_as_all() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = TestStore::open(dir.path());
        for flush in 1..=4 {
            for key in 0..2000 * flush {
                test.put(
                    Generation(1),
                    format!("{key}:{flush}").as_bytes(),
                    Row::string(vec![key as u8; 100]),
                );
            }
            test.flush(flush);
        }
        let db = &test.store.reader().open.db;
        let [all, sample] = [Sizes::of_all_files, Sizes::of_sample].map(|of| of(db, Family::Row).unwrap());
        let numbers = |of: Sizes| [of.entries, of.data_bytes, of.index_bytes, of.filter_bytes];
        for (all, sample) in numbers(all).into_iter().zip(numbers(sample)) {
            assert!(all > 0 && sample.abs_diff(all) < all / 10, "{sample} instead of {all}");
        }
    }
}
