//! Finds a key in one of RocksDB's data blocks, as it is on disk.
//!
//! RocksDB searches its files from the newest to the oldest. So if the first block that it lacks has the key, that is the
//! answer, and a second search would only take as long again. Whatever is unusual or damaged is left to RocksDB.
//!
//! This holds only for reads without a snapshot, and while stores have no range tombstones and no merges. Files that are made
//! otherwise than `options.rs` says now (format 6, XXH3, hash indexes, no dictionaries) count as unusual.

use super::varint;
use std::cell::RefCell;
use xxhash_rust::xxh3::xxh3_64;
use zstd_safe::DCtx;

/// RocksDB's numbers of compressions.
const PLAIN: u8 = 0;
const LZ4: u8 = 4;
const ZSTD: u8 = 7;
/// And of kinds of entries.
const DELETION: u8 = 0;
const VALUE: u8 = 1;
/// Behind each key stand the entry's kind and its sequence number.
const KEY_END_BYTES: usize = 8;
/// Behind each block stand its compression and its checksum.
const BLOCK_END_BYTES: usize = 5;
/// A block ends with its number of restart points, in four bytes. These are the upper three where it has a hash index, and so
/// fewer than 256. Indexes and filters never have one.
const HASHED: [u8; 3] = [0, 0, 0x80];
/// No larger block has a hash index.
const HASHED_MAX_BYTES: u64 = 64 << 10;

/// A part of a file that RocksDB has asked for.
#[derive(Clone, Copy)]
pub struct Block<'b> {
    pub offset: u64,
    pub bytes: &'b [u8],
}

thread_local! {
    static UNPACKED: RefCell<(Vec<u8>, DCtx<'static>)> = RefCell::default();
}

impl Block<'_> {
    /// Each file mixes a random salt into its checksums. If this block is whole, this is that of its file.
    pub fn salt(&self) -> Option<u32> {
        const COMPRESSION_FACTOR: u32 = 0x6b90_83d9;
        let (content, [compression, stored @ ..]) = self.bytes.split_last_chunk::<BLOCK_END_BYTES>()?;
        let sum = xxh3_64(content) as u32 ^ u32::from(*compression).wrapping_mul(COMPRESSION_FACTOR);
        let place = (self.offset as u32).wrapping_add((self.offset >> 32) as u32);
        Some(u32::from_le_bytes(*stored).wrapping_sub(sum) ^ place)
    }

    /// Gives `take` the newest value of `key`, or None for a deletion. Returns nothing if only RocksDB can say.
    pub(super) fn find<R>(&self, salt: u32, key: &[u8], take: impl FnOnce(Option<&[u8]>) -> R) -> Option<R> {
        let checked = self.bytes.split_last_chunk::<BLOCK_END_BYTES>().filter(|_| self.salt() == Some(salt));
        let (mut content, &[compression, ..]) = checked?;
        if compression == PLAIN {
            return Entries::of(content)?.find(key).map(take);
        }
        let len = varint::take(&mut content).ok().filter(|len| *len <= HASHED_MAX_BYTES)? as usize;
        UNPACKED.with_borrow_mut(|(room, zstd)| {
            room.resize(room.len().max(len), 0);
            let unpacked = match compression {
                LZ4 => lz4_flex::block::decompress_into(content, &mut room[..len]).ok()?,
                ZSTD => zstd.decompress(&mut room[..len], content).ok()?,
                _ => return None,
            };
            Entries::of(&room[..len]).filter(|_| unpacked == len)?.find(key).map(take)
        })
    }
}

/// The entries of a data block, in the order of their keys, and the newest of each key first.
struct Entries<'b> {
    bytes: &'b [u8],
    /// Where entries begin that have all of their key.
    restarts: &'b [[u8; 4]],
}

struct Entry<'b> {
    /// So many bytes of the key are those of the entry before.
    shared: usize,
    key_rest: &'b [u8],
    value: &'b [u8],
}

impl<'b> Entries<'b> {
    /// None: it is no data block.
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
        let mut whole = smallvec::SmallVec::<[u8; 128]>::new();
        loop {
            let entry = Entry::take(&mut rest).filter(|entry| entry.shared <= whole.len())?;
            whole.truncate(entry.shared);
            whole.extend_from_slice(entry.key_rest);
            match split_key(&whole)? {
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

/// Our key, and the kind of the entry.
fn split_key(whole: &[u8]) -> Option<(&[u8], u8)> {
    whole.split_last_chunk::<KEY_END_BYTES>().map(|(key, end)| (key, end[0]))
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
