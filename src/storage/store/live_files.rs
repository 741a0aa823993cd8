//! Copies the files of a store that is in use, by hard links.
//!
//! RocksDB never changes a file of data, so only its lists of files are copied. Must not know the log.

use super::StoreError;
use super::reader::Reader;
use rocksdb::checkpoint::Checkpoint;
use std::path::Path;

/// The files of one store. What they say lasts only while the store is given no others.
pub struct LiveFiles(Reader);

/// What files need of the log, as `Store` tells it.
#[derive(Clone, Copy, Debug)]
pub struct NeededLog {
    pub persisted_lsn: u64,
    pub complete_lsn: u64,
    pub whole_floor: u64,
}

impl LiveFiles {
    /// Those that this reader reads.
    pub fn of(reader: Reader) -> LiveFiles {
        LiveFiles(reader)
    }

    /// Links the files into `dir`, which must not exist and must lie in the same file system. Blocks.
    pub fn link_to(&self, dir: &Path) -> Result<NeededLog, StoreError> {
        let open = &self.0.open;
        let linking = StoreError::of("linking RocksDB's files");
        Checkpoint::new(&*open.db).and_then(|of| of.create_checkpoint(dir)).map_err(linking)?;
        Ok(NeededLog {
            persisted_lsn: open.persisted_lsn()?.unwrap_or(0),
            complete_lsn: open.complete_lsn()?.unwrap_or(0),
            whole_floor: open.commit_record_floor()?,
        })
    }
}
