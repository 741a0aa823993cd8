//! Copies the files of an open store by hard links, for a backup.
//!
//! RocksDB never changes an SST file, so only its lists of files have to be copied.

use super::StoreError;
use super::reader::Reader;
use std::path::Path;

/// The files of one store. They represent a fixed state only as long as the store ingests no further files.
pub struct LiveFiles(Reader);

/// The LSNs that tell which part of the log is needed to recover from the files. See the methods of `Store`
/// with these meanings.
#[derive(Clone, Copy, Debug)]
pub struct NeededLog {
    pub persisted_lsn: u64,
    pub complete_lsn: u64,
    /// The LSN of the oldest commit record that a participant may still need; 0 if there is none.
    pub whole_floor: u64,
}

impl LiveFiles {
    /// The files of the store that this reader reads.
    pub fn of(reader: Reader) -> LiveFiles {
        LiveFiles(reader)
    }

    /// Links the files into `dir`, which must not exist and must lie in the same file system. Blocks.
    pub fn link_to(&self, dir: &Path) -> Result<NeededLog, StoreError> {
        let open = &self.0.open;
        open.link_to(dir)?;
        Ok(NeededLog {
            persisted_lsn: open.persisted_lsn()?.unwrap_or(0),
            complete_lsn: open.complete_lsn()?.unwrap_or(0),
            whole_floor: open.commit_record_floor()?,
        })
    }
}
