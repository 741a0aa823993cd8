//! What the files of a column family contain, by RocksDB's table properties.

use super::StoreError;
use super::families::Database;
use super::key::Family;
use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, num_files_at_level};

pub(super) struct Sizes {
    pub entries: usize,
    /// Of keys and values, uncompressed.
    pub data_bytes: usize,
    pub index_bytes: usize,
    pub filter_bytes: usize,
}

impl Sizes {
    /// All files are open, so this reads nothing. It takes some microseconds for each file.
    pub fn of(db: &Database, family: Family) -> Result<Sizes, StoreError> {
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
