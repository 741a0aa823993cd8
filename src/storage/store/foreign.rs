//! Reads the RocksDB directories of other programs, such as Pika, without changing them.

use super::StoreError;
use rocksdb::{DB, DBRecoveryMode, InfoLogger, IteratorMode, LogLevel, Options};
use std::cmp::Ordering;
use std::path::Path;

/// A column family: its name and, unless keys are ordered bytewise, the name and function of its comparator.
pub type Family = (&'static str, Option<(&'static str, Order)>);
pub type Order = fn(&[u8], &[u8]) -> Ordering;

/// Called with each key and value; returns false to stop.
pub type VisitPair<'v> = dyn FnMut(&[u8], &[u8]) -> Result<bool, String> + 'v;

pub struct Foreign(DB);

impl Foreign {
    /// Opens some column families of a directory. Writes that its program had not flushed are read from its
    /// WAL.
    pub fn open(dir: &Path, families: &[Family]) -> Result<Foreign, StoreError> {
        let mut database = Options::default();
        // RocksDB would create its LOG file in the directory.
        database.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
        // By default RocksDB would silently drop everything after a damaged record.
        database.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        let families = families.iter().map(|(name, order)| {
            let mut options = Options::default();
            if let Some((name, order)) = *order {
                options.set_comparator(name, Box::new(order));
            }
            (*name, options)
        });
        let opened = DB::open_cf_with_opts_for_read_only(&database, dir, families, false);
        opened.map(Foreign).map_err(StoreError::of("opening a directory of another program"))
    }

    /// The names of the column families.
    pub fn families(dir: &Path) -> Result<Vec<String>, StoreError> {
        DB::list_cf(&Options::default(), dir).map_err(StoreError::of("listing column families"))
    }

    pub fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let family = self.0.cf_handle(family).expect("it was opened");
        self.0.get_cf(family, key).map_err(StoreError::of("reading a key of another program"))
    }

    /// Visits the entries from the key `from` on, in order, or all entries if `from` is None.
    pub fn scan(&self, family: &str, from: Option<&[u8]>, visit: &mut VisitPair<'_>) -> Result<(), String> {
        let family = self.0.cf_handle(family).expect("it was opened");
        let mode =
            from.map_or(IteratorMode::Start, |from| IteratorMode::From(from, rocksdb::Direction::Forward));
        for pair in self.0.iterator_cf(family, mode) {
            let (key, value) = pair.map_err(|error| error.into_string())?;
            if !visit(&key, &value)? {
                break;
            }
        }
        Ok(())
    }
}
