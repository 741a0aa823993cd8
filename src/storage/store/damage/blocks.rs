//! Decodes whole blocks of an SST file: those with data, indexes, and properties.

use super::small_files::take_number;
use crate::store::block::{BLOCK_END_BYTES, KEY_END_BYTES, LZ4, PLAIN, ZSTD};

/// Flags beside a block's number of restart points.
const HAS_HASH_INDEX: u32 = 1 << 31;
const HAS_UNIFORM_KEYS: u32 = 1 << 29;

/// The place of a block in its file. The size is without the compression type and the checksum.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Handle {
    pub offset: u64,
    pub size: u64,
}

impl Handle {
    pub fn take(rest: &mut &[u8]) -> Option<Handle> {
        Some(Handle { offset: take_number(rest)?, size: take_number(rest)? })
    }

    pub fn end(self) -> u64 {
        self.offset + self.size + BLOCK_END_BYTES as u64
    }
}

/// Decompresses a block as it is stored.
pub(super) fn unpack(stored: &[u8], max_bytes: u64) -> Option<Vec<u8>> {
    let (mut content, &[compression, ..]) = stored.split_last_chunk::<BLOCK_END_BYTES>()?;
    if compression == PLAIN {
        return Some(content.to_vec());
    }
    let mut block = vec![0; take_number(&mut content).filter(|len| *len <= max_bytes)? as usize];
    let len = match compression {
        LZ4 => lz4_flex::block::decompress_into(content, &mut block).ok()?,
        ZSTD => zstd_safe::decompress(&mut block[..], content).ok()?,
        _ => return None,
    };
    (len == block.len()).then_some(block)
}

/// A block without its restart points and its hash index.
fn body(block: &[u8]) -> Option<&[u8]> {
    let (mut rest, last) = block.split_last_chunk()?;
    let last = u32::from_le_bytes(*last);
    if last & HAS_HASH_INDEX != 0 {
        let (before, buckets) = rest.split_last_chunk()?;
        rest = &before[..before.len().checked_sub(u16::from_le_bytes(*buckets).into())?];
    }
    let restarts = (last & !(HAS_HASH_INDEX | HAS_UNIFORM_KEYS)) as usize;
    let (body, restarts) = rest.split_at(rest.len().checked_sub(4 * restarts)?);
    restarts.starts_with(&[0; 4]).then_some(body)
}

fn take_key(rest: &mut &[u8], previous: Option<&Vec<u8>>, shared: u64, len: u64) -> Option<Vec<u8>> {
    let shared = previous.map_or(&[][..], |key| key).get(..shared as usize)?;
    Some([shared, rest.split_off(..len as usize)?].concat())
}

/// The keys and values of a block.
pub(super) fn entries(block: &[u8]) -> Option<Vec<(Vec<u8>, &[u8])>> {
    let (rest, mut all) = (&mut body(block)?, Vec::<(Vec<u8>, _)>::new());
    while !rest.is_empty() {
        let (shared, key_len, value_len) = (take_number(rest)?, take_number(rest)?, take_number(rest)?);
        let key = take_key(rest, all.last().map(|(key, _)| key), shared, key_len)?;
        all.push((key, rest.split_off(..value_len as usize)?));
    }
    Some(all)
}

/// The entries of an index. One that shares a part of its key has only the difference to the size before it.
pub(super) fn handles(block: &[u8]) -> Option<Vec<(Vec<u8>, Handle)>> {
    let (rest, mut all) = (&mut body(block)?, Vec::<(Vec<u8>, Handle)>::new());
    while !rest.is_empty() {
        let (shared, key_len) = (take_number(rest)?, take_number(rest)?);
        let key = take_key(rest, all.last().map(|(key, _)| key), shared, key_len)?;
        let handle = match all.last().filter(|_| shared > 0) {
            Some((_, before)) => {
                let zigzag = take_number(rest)?;
                let difference = (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64);
                Handle { offset: before.end(), size: before.size.checked_add_signed(difference)? }
            }
            None => Handle::take(rest)?,
        };
        all.push((key, handle));
    }
    Some(all)
}

/// Splits an internal key into the user key, the sequence number and the type.
pub(super) fn split_key(internal: &[u8]) -> Option<(&[u8], u64, u8)> {
    let (key, end) = internal.split_last_chunk::<KEY_END_BYTES>()?;
    Some((key, u64::from_le_bytes(*end) >> 8, end[0]))
}
