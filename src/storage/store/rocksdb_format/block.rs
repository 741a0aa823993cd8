//! Decodes the blocks of an SST file: those with data, indexes, and properties.

use super::coding::take_number;
use std::cell::RefCell;
use xxhash_rust::xxh3::xxh3_64;
use zstd_safe::DCtx;

/// RocksDB's ids of compression types.
pub(super) const PLAIN: u8 = 0;
pub(super) const LZ4: u8 = 4;
pub(super) const ZSTD: u8 = 7;
/// RocksDB's ids of entry types.
pub const DELETION: u8 = 0;
pub const VALUE: u8 = 1;
pub const MERGE: u8 = 2;
/// Each key is followed by the entry's type and sequence number.
pub(super) const KEY_END_BYTES: usize = 8;
/// Each block is followed by its compression type and checksum.
pub(super) const BLOCK_END_BYTES: usize = 5;
/// A block ends with its number of restart points, in four bytes, and these flags.
const HAS_HASH_INDEX: u32 = 1 << 31;
const HAS_UNIFORM_KEYS: u32 = 1 << 29;
/// The upper three of these bytes if the block has a hash index, which implies fewer than 256 restart points. Index and
/// filter blocks never have a hash index.
const HASHED: [u8; 3] = [0, 0, 0x80];
/// No larger block has a hash index.
const HASHED_MAX_BYTES: u64 = 64 << 10;

/// The place of a block in its file. The size is without the compression type and the checksum.
#[derive(Clone, Copy, Debug, Default)]
pub struct Handle {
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
    /// to do the lookup: the block is damaged, or unlike those of `options.rs` (XXH3, hash indexes, no dictionaries).
    ///
    /// RocksDB searches its files from the newest to the oldest. If the first block that is missing from its cache
    /// contains the key, that entry is the answer, and a second search by RocksDB would only double the time. This holds
    /// only for reads without a snapshot that have met no merge operand, and only while stores use no range tombstones.
    pub(in crate::store) fn find<R>(
        &self,
        salt: u32,
        key: &[u8],
        take: impl FnOnce(Option<&[u8]>) -> R,
    ) -> Option<R> {
        let checked = self.bytes.split_last_chunk::<BLOCK_END_BYTES>().filter(|_| self.salt() == Some(salt));
        let (content, &[compression, ..]) = checked?;
        if compression == PLAIN {
            return Entries::of_data(content)?.find(key).map(take);
        }
        UNPACKED.with_borrow_mut(|room| {
            Entries::of_data(decompress(content, compression, HASHED_MAX_BYTES, room)?)?.find(key).map(take)
        })
    }
}

fn decompress<'r>(
    mut content: &[u8],
    compression: u8,
    max_bytes: u64,
    (buffer, zstd): &'r mut (Vec<u8>, DCtx<'static>),
) -> Option<&'r [u8]> {
    let len = take_number(&mut content).filter(|len| *len <= max_bytes)? as usize;
    buffer.resize(buffer.len().max(len), 0);
    let unpacked = match compression {
        LZ4 => lz4_flex::block::decompress_into(content, &mut buffer[..len]).ok()?,
        ZSTD => zstd.decompress(&mut buffer[..len], content).ok()?,
        _ => return None,
    };
    (unpacked == len).then_some(&buffer[..len])
}

/// The content of a block, from the bytes that are stored.
pub(super) fn unpack(stored: &[u8], max_bytes: u64) -> Option<Vec<u8>> {
    match stored.split_last_chunk::<BLOCK_END_BYTES>()? {
        (content, [PLAIN, ..]) => Some(content.to_vec()),
        (content, [compression, ..]) => {
            decompress(content, *compression, max_bytes, &mut Default::default()).map(<[u8]>::to_vec)
        }
    }
}

/// The entries of a block, in the order of their keys, and the newest of each key first.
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
    #[inline]
    fn of(block: &'b [u8]) -> Option<Entries<'b>> {
        let (mut rest, last) = block.split_last_chunk()?;
        let last = u32::from_le_bytes(*last);
        if last & HAS_HASH_INDEX != 0 {
            let (before, buckets) = rest.split_last_chunk()?;
            rest = &before[..before.len().checked_sub(u16::from_le_bytes(*buckets).into())?];
        }
        let restarts = (last & !(HAS_HASH_INDEX | HAS_UNIFORM_KEYS)) as usize;
        let (bytes, restarts) = rest.split_at(rest.len().checked_sub(4 * restarts)?);
        Some(Entries { bytes, restarts: restarts.as_chunks().0 })
    }

    /// Returns None if this may not be a data block.
    fn of_data(block: &'b [u8]) -> Option<Entries<'b>> {
        Entries::of(block).filter(|_| block.ends_with(&HASHED))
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
                (of, ..) if of < key => {}
                (of, _, VALUE) if of == key => return Some(Some(entry.value)),
                (of, _, DELETION) if of == key => return Some(None),
                _ => return None,
            }
        }
    }
}

impl<'b> Entry<'b> {
    fn take(rest: &mut &'b [u8]) -> Option<Entry<'b>> {
        let mut number = || usize::try_from(take_number(rest)?).ok();
        let (shared, key_len, value_len) = (number()?, number()?, number()?);
        Some(Entry { shared, key_rest: rest.split_off(..key_len)?, value: rest.split_off(..value_len)? })
    }
}

/// A block without its restart points and its hash index.
fn body(block: &[u8]) -> Option<&[u8]> {
    Entries::of(block).filter(|all| all.restarts.first() == Some(&[0; 4])).map(|all| all.bytes)
}

fn full_key<V>(before: &[(Vec<u8>, V)], shared: usize, key_rest: &[u8]) -> Option<Vec<u8>> {
    Some([before.last().map_or(&[][..], |(key, _)| key).get(..shared)?, key_rest].concat())
}

/// The keys and values of a block.
pub(super) fn entries(block: &[u8]) -> Option<Vec<(Vec<u8>, &[u8])>> {
    let (rest, mut all) = (&mut body(block)?, Vec::new());
    while !rest.is_empty() {
        let Entry { shared, key_rest, value } = Entry::take(rest)?;
        all.push((full_key(&all, shared, key_rest)?, value));
    }
    Some(all)
}

/// The entries of an index. One that shares a part of its key has only the difference to the size before it.
pub(super) fn handles(block: &[u8]) -> Option<Vec<(Vec<u8>, Handle)>> {
    let (rest, mut all) = (&mut body(block)?, Vec::<(Vec<u8>, Handle)>::new());
    while !rest.is_empty() {
        let (shared, key_len) = (take_number(rest)?, take_number(rest)?);
        let key = full_key(&all, shared as usize, rest.split_off(..key_len as usize)?)?;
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
#[inline]
pub(super) fn split_key(internal: &[u8]) -> Option<(&[u8], u64, u8)> {
    let (key, end) = internal.split_last_chunk::<KEY_END_BYTES>()?;
    Some((key, u64::from_le_bytes(*end) >> 8, end[0]))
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
            prop_assert_eq!(Entries::of_data(&block).and_then(|entries| entries.find(&key)).flatten(), None);
        }
    }
}
