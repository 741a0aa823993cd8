//! Finds a key in a raw RocksDB data block, for direct reads.
//!
//! RocksDB searches its files from the newest to the oldest. If the first block that is missing from its
//! cache contains the key, that entry is the answer, and a second search by RocksDB would only double the
//! time. Unusual or damaged blocks are left to RocksDB.
//!
//! This holds only for reads without a snapshot that have met no merge operand, and only while stores use no
//! range tombstones. A file counts as unusual unless it matches `options.rs` (format 6, XXH3, hash indexes, no
//! dictionaries). The code depends on RocksDB's block format, so test it after each upgrade of RocksDB.

use super::varint;
use std::cell::RefCell;
use xxhash_rust::xxh3::xxh3_64;
use zstd_safe::DCtx;

/// RocksDB's ids of compression types.
pub(super) const PLAIN: u8 = 0;
pub(super) const LZ4: u8 = 4;
pub(super) const ZSTD: u8 = 7;
/// RocksDB's ids of entry types.
pub(super) const DELETION: u8 = 0;
pub(super) const VALUE: u8 = 1;
pub(super) const MERGE: u8 = 2;
/// Each key is followed by the entry's type and sequence number.
pub(super) const KEY_END_BYTES: usize = 8;
/// Each block is followed by its compression type and checksum.
pub(super) const BLOCK_END_BYTES: usize = 5;
/// RocksDB's `format_version`.
pub(super) const TABLE_FORMAT: i32 = 6;
/// A block ends with its number of restart points, in four bytes. These are the upper three bytes if the
/// block has a hash index, which implies fewer than 256 restart points. Index and filter blocks never have a
/// hash index.
const HASHED: [u8; 3] = [0, 0, 0x80];
/// No larger block has a hash index.
const HASHED_MAX_BYTES: u64 = 64 << 10;

/// A block that RocksDB tried to read, with its offset in the file.
#[derive(Clone, Copy)]
pub struct Block<'b> {
    pub offset: u64,
    pub bytes: &'b [u8],
}

thread_local! {
    static UNPACKED: RefCell<(Vec<u8>, DCtx<'static>)> = RefCell::default();
}

/// The checksum of a block whose content has this XXH3.
#[inline]
pub(super) fn checksum(hash: u64, compression: u8, offset: u64, salt: u32) -> u32 {
    const COMPRESSION_FACTOR: u32 = 0x6b90_83d9;
    (hash as u32 ^ u32::from(compression).wrapping_mul(COMPRESSION_FACTOR))
        .wrapping_add(salt ^ folded(offset))
}

fn folded(offset: u64) -> u32 {
    (offset as u32).wrapping_add((offset >> 32) as u32)
}

impl Block<'_> {
    /// Each file mixes a random salt into its checksums. Returns the salt of this block's file, provided that
    /// the block is intact.
    pub fn salt(&self) -> Option<u32> {
        let (content, [compression, stored @ ..]) = self.bytes.split_last_chunk::<BLOCK_END_BYTES>()?;
        let sum = checksum(xxh3_64(content), *compression, 0, 0);
        Some(u32::from_le_bytes(*stored).wrapping_sub(sum) ^ folded(self.offset))
    }

    /// Calls `take` with the newest value of `key`, or with None for a deletion. Returns None if RocksDB has
    /// to do the lookup.
    pub(super) fn find<R>(&self, salt: u32, key: &[u8], take: impl FnOnce(Option<&[u8]>) -> R) -> Option<R> {
        let checked = self.bytes.split_last_chunk::<BLOCK_END_BYTES>().filter(|_| self.salt() == Some(salt));
        let (mut content, &[compression, ..]) = checked?;
        if compression == PLAIN {
            return Entries::of(content)?.find(key).map(take);
        }
        let len = varint::take(&mut content).ok().filter(|len| *len <= HASHED_MAX_BYTES)? as usize;
        UNPACKED.with_borrow_mut(|(buffer, zstd)| {
            buffer.resize(buffer.len().max(len), 0);
            let unpacked = match compression {
                LZ4 => lz4_flex::block::decompress_into(content, &mut buffer[..len]).ok()?,
                ZSTD => zstd.decompress(&mut buffer[..len], content).ok()?,
                _ => return None,
            };
            Entries::of(&buffer[..len]).filter(|_| unpacked == len)?.find(key).map(take)
        })
    }
}

/// The entries of a data block, in the order of their keys, and the newest of each key first.
struct Entries<'b> {
    bytes: &'b [u8],
    /// The offsets of the entries that store their full key.
    restarts: &'b [[u8; 4]],
}

struct Entry<'b> {
    /// The length of the key prefix that is shared with the previous entry.
    shared: usize,
    key_rest: &'b [u8],
    value: &'b [u8],
}

impl<'b> Entries<'b> {
    /// Returns None if this is not a data block.
    fn of(block: &'b [u8]) -> Option<Entries<'b>> {
        let (restarts, rest) = block.strip_suffix(&HASHED)?.split_last()?;
        let (rest, buckets) = rest.split_last_chunk()?;
        let rest = &rest[..rest.len().checked_sub(u16::from_le_bytes(*buckets).into())?];
        let (bytes, restarts) = rest.split_at(rest.len().checked_sub(4 * usize::from(*restarts))?);
        Some(Entries { bytes, restarts: restarts.as_chunks().0 })
    }

    fn find(&self, key: &[u8]) -> Option<Option<&'b [u8]>> {
        let from = |restart: &[u8; 4]| self.bytes.get(u32::from_le_bytes(*restart) as usize..);
        let first_key = |restart: &[u8; 4]| Some(split_key(Entry::take(&mut from(restart)?)?.key_rest)?.0);
        let before = self.restarts.partition_point(|restart| first_key(restart).is_some_and(|of| of < key));
        let mut rest = from(self.restarts.get(before.saturating_sub(1))?)?;
        let mut full_key = smallvec::SmallVec::<[u8; 128]>::new();
        loop {
            let entry = Entry::take(&mut rest).filter(|entry| entry.shared <= full_key.len())?;
            full_key.truncate(entry.shared);
            full_key.extend_from_slice(entry.key_rest);
            match split_key(&full_key)? {
                (of, _) if of < key => {}
                (of, VALUE) if of == key => return Some(Some(entry.value)),
                (of, DELETION) if of == key => return Some(None),
                _ => return None,
            }
        }
    }
}

impl<'b> Entry<'b> {
    fn take(rest: &mut &'b [u8]) -> Option<Entry<'b>> {
        let mut number = || usize::try_from(varint::take(rest).ok()?).ok();
        let (shared, key_len, value_len) = (number()?, number()?, number()?);
        Some(Entry { shared, key_rest: rest.split_off(..key_len)?, value: rest.split_off(..value_len)? })
    }
}

/// Splits RocksDB's internal key into the user key and the entry type.
fn split_key(full_key: &[u8]) -> Option<(&[u8], u8)> {
    full_key.split_last_chunk::<KEY_END_BYTES>().map(|(key, end)| (key, end[0]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bytes_without_a_value_have_none(
            entries in proptest::collection::vec((0_u8..12).prop_filter("no value", |byte| *byte != VALUE), 0..200),
            restarts in proptest::collection::vec(0_u32..30, 0..4),
            buckets in 0_u8..3,
            key in proptest::collection::vec(0_u8..12, 0..2),
        ) {
            let mut block = entries;
            block.extend(restarts.iter().flat_map(|at| at.to_le_bytes()));
            block.extend([buckets, 0, restarts.len() as u8]);
            block.extend(HASHED);
            prop_assert_eq!(Entries::of(&block).and_then(|entries| entries.find(&key)).flatten(), None);
        }
    }
}
