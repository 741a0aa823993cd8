//! Opens a store whose MANIFEST was being appended to when the power failed.
//!
//! RocksDB ignores a last record that the end of the file cuts short. But a file system may have stored the new length
//! and not all new sectors, which then read as zeros, and RocksDB takes that for corruption. Such a write was never
//! synced, so nothing depends on it: the log still has what was being flushed, and a compaction still has its inputs.

use super::log::{manifest_path, torn_from};
use rocksdb::ErrorKind::Corruption;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub struct Tail {
    path: PathBuf,
    offset: u64,
    bytes: Vec<u8>,
}

/// The torn tail that explains why a store does not open. If the files cannot be read, RocksDB's error says so.
pub fn tail(dir: &Path, error: &rocksdb::Error) -> Option<Tail> {
    if error.kind() != Corruption {
        return None;
    }
    let path = manifest_path(dir).ok()?;
    let mut bytes = fs::read(&path).ok()?;
    torn_from(&bytes).map(|at| Tail { path, offset: at as u64, bytes: bytes.split_off(at) })
}

/// Calls `open`, and again without the MANIFEST's tail if that is torn. If the store is still corrupt, the tail is put
/// back for whoever repairs it.
pub fn open_without_tail<T>(
    dir: &Path,
    open: impl Fn() -> Result<T, rocksdb::Error>,
) -> io::Result<Result<T, rocksdb::Error>> {
    let first = open();
    let Some(Tail { path, offset, bytes }) = first.as_ref().err().and_then(|error| tail(dir, error)) else {
        return Ok(first);
    };
    let file = File::options().write(true).open(&path)?;
    file.set_len(offset)?;
    let second = open();
    if second.as_ref().is_err_and(|error| error.kind() == Corruption) {
        file.write_all_at(&bytes, offset)?;
        return file.sync_data().map(|()| first);
    }
    tracing::warn!(file = %path.display(), offset, "torn tail of RocksDB's MANIFEST cut");
    Ok(second)
}

#[cfg(test)]
mod tests;
