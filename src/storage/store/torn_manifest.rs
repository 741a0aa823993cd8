//! Opens a store whose MANIFEST was being appended to when the power failed.
//!
//! RocksDB ignores a last record that the end of the file cuts short. But a file system may have stored the new length
//! and not all new sectors, which then read as zeros, and RocksDB takes that for corruption. Such a write was never
//! synced, so nothing depends on it: the log still has what was being flushed, and a compaction still has its inputs.

use super::key::Family;
use crc::{CRC_32_ISCSI, Crc};
use rocksdb::ErrorKind::Corruption;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const SECTOR_BYTES: usize = 512;
/// RocksDB's log format splits records into fragments, so that none crosses the end of a block.
pub(super) const BLOCK_BYTES: usize = 32 << 10;
/// A fragment begins with a checksum of four bytes, a length of two, and a type.
pub(super) const HEADER_BYTES: usize = 7;
/// The types of the fragments with which a record begins: `kFullType` and `kFirstType`.
const BEGINS_RECORD: [u8; 2] = [1, 2];
/// One write has a record for each family at most. If more follow the damage, it is in what had been synced.
const LATER_RECORDS_MAX: usize = Family::ALL.len() - 1;

pub(super) struct Tail {
    path: PathBuf,
    offset: u64,
    bytes: Vec<u8>,
}

/// The torn tail that explains why a store does not open. If the files cannot be read, RocksDB's error says so.
pub(super) fn tail(dir: &Path, error: &rocksdb::Error) -> Option<Tail> {
    if error.kind() != Corruption {
        return None;
    }
    let path = dir.join(fs::read_to_string(dir.join("CURRENT")).ok()?.trim_end());
    let mut bytes = fs::read(&path).ok()?;
    torn_from(&bytes).map(|at| Tail { path, offset: at as u64, bytes: bytes.split_off(at) })
}

/// Calls `open`, and again without the MANIFEST's tail if that is torn. If the store is still corrupt, the tail is put
/// back for whoever repairs it.
pub(super) fn open_without_tail<T>(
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

/// The offset of the first damaged fragment, if an unfinished write explains the damage.
pub(super) fn torn_from(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while is_intact(bytes, at) {
        at = end_of(bytes, at)?;
        if BLOCK_BYTES - at % BLOCK_BYTES < HEADER_BYTES {
            at = at.next_multiple_of(BLOCK_BYTES);
        }
    }
    let mut sectors = (at - at % SECTOR_BYTES..end_of(bytes, at)?.min(bytes.len())).step_by(SECTOR_BYTES);
    let is_unwritten =
        |from: usize| bytes[from.max(at)..bytes.len().min(from + SECTOR_BYTES)].iter().all(|byte| *byte == 0);
    let mut later_records = (at..bytes.len() - HEADER_BYTES)
        .filter(|at| BEGINS_RECORD.contains(&bytes[at + HEADER_BYTES - 1]) && is_intact(bytes, *at));
    (sectors.any(is_unwritten) && later_records.nth(LATER_RECORDS_MAX).is_none()).then_some(at)
}

/// Where a fragment ends according to its header.
pub(super) fn end_of(bytes: &[u8], at: usize) -> Option<usize> {
    let header = bytes.get(at..at + HEADER_BYTES)?;
    Some(at + HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]])))
}

pub(super) fn is_intact(bytes: &[u8], at: usize) -> bool {
    let fragment = end_of(bytes, at).and_then(|end| bytes.get(at..end));
    fragment.is_some_and(|fragment| {
        fragment.starts_with(&masked_crc(&fragment[HEADER_BYTES - 1..]).to_le_bytes())
    })
}

/// The checksum of a fragment's type and content.
pub(super) fn masked_crc(bytes: &[u8]) -> u32 {
    static CRC32C: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);
    CRC32C.checksum(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests;
