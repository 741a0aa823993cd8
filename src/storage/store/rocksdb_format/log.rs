//! RocksDB's log format, in which it writes the MANIFEST: records are split into fragments, so that none crosses the
//! end of a block.

use crate::store::key::Family;
use crc::{CRC_32_ISCSI, Crc};
use std::path::{Path, PathBuf};
use std::{fs, io};

pub(super) const SECTOR_BYTES: usize = 512;
const BLOCK_BYTES: usize = 32 << 10;
/// A fragment begins with a checksum of four bytes, a length of two, and a type.
pub(super) const HEADER_BYTES: usize = 7;
/// The types of a record's fragments.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// One write has a record for each family at most. If more follow the damage, it is in what had been synced.
pub(super) const LATER_RECORDS_MAX: usize = Family::ALL.len() - 1;

pub(super) fn manifest_path(dir: &Path) -> io::Result<PathBuf> {
    Ok(dir.join(fs::read_to_string(dir.join("CURRENT"))?.trim_end()))
}

/// The whole records, and the offset at which the last one ends. None if anything follows but an unfinished write.
pub(super) fn records(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
    let (mut at, mut whole, mut record, mut all) = (0, 0, Vec::new(), Vec::new());
    while let Some(end) = intact_end(bytes, at) {
        record.extend_from_slice(&bytes[at + HEADER_BYTES..end]);
        if [FULL, LAST].contains(&bytes[at + HEADER_BYTES - 1]) {
            all.push(std::mem::take(&mut record));
            whole = end;
        }
        at = next_fragment(end);
    }
    let is_cut_short = end_of(bytes, at).is_none_or(|end| end > bytes.len())
        && !(at..bytes.len()).any(|later| intact_end(bytes, later).is_some());
    (is_cut_short || torn_from(bytes).is_some()).then_some((all, whole))
}

/// The offset of the first damaged fragment, if an unfinished write explains the damage.
pub(super) fn torn_from(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while let Some(end) = intact_end(bytes, at) {
        at = next_fragment(end);
    }
    let mut sectors = (at - at % SECTOR_BYTES..end_of(bytes, at)?.min(bytes.len())).step_by(SECTOR_BYTES);
    let is_unwritten =
        |from: usize| bytes[from.max(at)..bytes.len().min(from + SECTOR_BYTES)].iter().all(|byte| *byte == 0);
    let mut later_records = (at..bytes.len() - HEADER_BYTES).filter(|at| {
        [FULL, FIRST].contains(&bytes[at + HEADER_BYTES - 1]) && intact_end(bytes, *at).is_some()
    });
    (sectors.any(is_unwritten) && later_records.nth(LATER_RECORDS_MAX).is_none()).then_some(at)
}

pub(super) fn append(bytes: &mut Vec<u8>, mut record: &[u8]) {
    let mut kinds = (FULL, FIRST);
    while !record.is_empty() {
        bytes.resize(next_fragment(bytes.len()), 0);
        let room = BLOCK_BYTES - bytes.len() % BLOCK_BYTES - HEADER_BYTES;
        let (part, rest) = record.split_at(room.min(record.len()));
        let fragment = [&[if rest.is_empty() { kinds.0 } else { kinds.1 }], part].concat();
        bytes.extend(masked_crc(&fragment).to_le_bytes());
        bytes.extend((part.len() as u16).to_le_bytes());
        bytes.extend(fragment);
        (record, kinds) = (rest, (LAST, MIDDLE));
    }
}

fn next_fragment(end: usize) -> usize {
    if BLOCK_BYTES - end % BLOCK_BYTES < HEADER_BYTES { end.next_multiple_of(BLOCK_BYTES) } else { end }
}

/// Where a fragment ends according to its header.
fn end_of(bytes: &[u8], at: usize) -> Option<usize> {
    let header = bytes.get(at..at + HEADER_BYTES)?;
    Some(at + HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]])))
}

/// The same, if its checksum is right.
fn intact_end(bytes: &[u8], at: usize) -> Option<usize> {
    let end = end_of(bytes, at)?;
    let fragment = bytes.get(at..end)?;
    fragment.starts_with(&masked_crc(&fragment[HEADER_BYTES - 1..]).to_le_bytes()).then_some(end)
}

/// The checksum of a fragment's type and content.
fn masked_crc(bytes: &[u8]) -> u32 {
    static CRC32C: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);
    CRC32C.checksum(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}
