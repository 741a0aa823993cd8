//! Reads an SST file without RocksDB, which gives up at the first bad block and never verifies what it has cached.

use super::block::{self, BLOCK_END_BYTES, Block, Handle, KEY_END_BYTES, checksum, split_key};
use super::block::{DELETION, LZ4, MERGE, PLAIN, VALUE, ZSTD};
use super::coding::{take_number, unknown};
use super::manifest::ListedFile;
use crate::sectors::{Sectors, WINDOW_BYTES};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// RocksDB's `format_version`.
pub const TABLE_FORMAT: i32 = 6;
pub const FOOTER_BYTES: usize = 53;
/// Where the footer has its own checksum, the file's salt, the size of the meta index, and the format.
const FOOTER_FIELDS: [usize; 4] = [5, 9, 13, 41];
pub(super) const INDEX: &[u8] = b"rocksdb.index";
pub(super) const PROPERTIES: &[u8] = b"rocksdb.properties";
pub(super) const INDEX_TYPE: &[u8] = b"rocksdb.block.based.table.index.type";
pub(super) const HAS_USER_KEYS: &[u8] = b"rocksdb.index.key.is.user.key";
pub(super) const HAS_DELTAS: &[u8] = b"rocksdb.index.value.is.delta.encoded";
/// No data block is larger, since no entry comes near it.
const DATA_BLOCK_MAX_BYTES: u64 = 1 << 20;

/// Why a file was not found to be good.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("the checksum of the block at offset {offset} is wrong")]
    Damaged { offset: u64 },
    #[error(transparent)]
    Unread(#[from] io::Error),
}

/// Verifies every block of an SST file. `pace` is told how many bytes were read since its last call. It may sleep, and
/// an error of it ends the work.
pub fn verify_file(path: &Path, pace: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<(), FileError> {
    let mut table = Table::open(path)?;
    let meta = table.meta_index()?;
    let mut all: Vec<_> = table.index(&meta)?.blocks.into_iter().map(|(_, handle)| handle).collect();
    for (name, handle) in meta {
        if name.starts_with(b"partitionedfilter.") {
            all.extend(table.handles(handle)?.into_iter().map(|(_, handle)| handle));
        }
        all.push(handle);
    }
    let mut paced = 0;
    for handle in all {
        table.checked(handle)?;
        if handle.end() >= paced + WINDOW_BYTES as u64 {
            pace(handle.end() - std::mem::replace(&mut paced, handle.end()))?;
        }
    }
    Ok(pace(table.sectors.len - paced)?)
}

/// The numbers with these names in a file's properties, each without "rocksdb."; 0 for one that it lacks.
pub fn read_properties<const N: usize>(path: &Path, names: [&str; N]) -> Result<[u64; N], FileError> {
    let mut table = Table::open(path)?;
    let meta = table.meta_index()?;
    let properties = table.properties(&meta)?;
    let number = |name| take_number(&mut &properties.get(format!("rocksdb.{name}").as_bytes())?[..]);
    Ok(names.map(number).map(Option::unwrap_or_default))
}

pub(super) fn footer(offset: u64, salt: u32, meta_index_bytes: u32) -> [u8; FOOTER_BYTES] {
    const XXH3_AND_MAGIC: [u8; 5] = [4, 0x3e, 0, 0x7a, 0];
    const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
    let mut footer = [0; FOOTER_BYTES];
    footer[..5].copy_from_slice(&XXH3_AND_MAGIC);
    footer[FOOTER_BYTES - 8..].copy_from_slice(&MAGIC.to_le_bytes());
    for (at, field) in FOOTER_FIELDS.into_iter().zip([0, salt, meta_index_bytes, TABLE_FORMAT as u32]) {
        footer[at..at + 4].copy_from_slice(&field.to_le_bytes());
    }
    with_checksum(footer, offset, salt)
}

fn with_checksum(mut footer: [u8; FOOTER_BYTES], offset: u64, salt: u32) -> [u8; FOOTER_BYTES] {
    let field = FOOTER_FIELDS[0]..FOOTER_FIELDS[1];
    footer[field.clone()].fill(0);
    let sum = checksum(xxh3_64(&footer[..FOOTER_BYTES - 1]), footer[FOOTER_BYTES - 1], offset, salt);
    footer[field].copy_from_slice(&sum.to_le_bytes());
    footer
}

/// The data blocks of a file.
pub struct Index {
    /// Each with a user key that is not below its last one.
    pub blocks: Vec<(Vec<u8>, Handle)>,
    /// Whether the versions of one key may lie in two blocks.
    pub splits_keys: bool,
}

/// An entry of a data block.
pub struct TableEntry {
    pub key: Vec<u8>,
    pub sequence: u64,
    pub kind: u8,
    pub value: Vec<u8>,
}

pub struct Table {
    sectors: Sectors,
    /// None until the footer or the first blocks have shown it.
    salt: Option<u32>,
}

impl Table {
    pub fn open(path: &Path) -> io::Result<Table> {
        Ok(Table { sectors: Sectors::open(path)?, salt: None })
    }

    /// A block as it is stored, good or not.
    fn stored(&mut self, handle: Handle) -> io::Result<&[u8]> {
        self.sectors.read(handle.offset, handle.end() - handle.offset)
    }

    fn checked(&mut self, handle @ Handle { offset, .. }: Handle) -> Result<&[u8], FileError> {
        let (salt, bytes) = (self.salt, self.stored(handle)?);
        let is_good = salt.is_some() && Block { offset, bytes }.salt() == salt;
        if is_good { Ok(bytes) } else { Err(FileError::Damaged { offset }) }
    }

    fn block(&mut self, handle: Handle) -> Result<Vec<u8>, FileError> {
        Ok(block::unpack(self.checked(handle)?, u64::MAX).ok_or_else(|| unknown("a block's compression"))?)
    }

    fn handles(&mut self, index: Handle) -> Result<Vec<(Vec<u8>, Handle)>, FileError> {
        Ok(block::handles(&self.block(index)?).ok_or_else(|| unknown("an index"))?)
    }

    fn meta_index(&mut self) -> Result<BTreeMap<Vec<u8>, Handle>, FileError> {
        let offset = self.sectors.len.saturating_sub(FOOTER_BYTES as u64);
        let found = self.sectors.read(offset, FOOTER_BYTES as u64)?.first_chunk::<FOOTER_BYTES>();
        let found = *found.ok_or(FileError::Damaged { offset })?;
        let [_, salt, size, _] =
            FOOTER_FIELDS.map(|at| u32::from_le_bytes([0, 1, 2, 3].map(|n| found[at + n])));
        if with_checksum(found, offset, salt) != found {
            return Err(FileError::Damaged { offset });
        }
        if footer(offset, salt, size) != found {
            return Err(unknown("the format").into());
        }
        self.salt = Some(salt);
        let size = u64::from(size);
        let block =
            self.block(Handle { offset: offset.saturating_sub(size + BLOCK_END_BYTES as u64), size })?;
        let decode = |(name, mut value)| Some((name, Handle::take(&mut value)?));
        let all = block::entries(&block).and_then(|all| all.into_iter().map(decode).collect());
        Ok(all.ok_or_else(|| unknown("the meta index"))?)
    }

    fn properties(
        &mut self,
        meta: &BTreeMap<Vec<u8>, Handle>,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, FileError> {
        let block = self.block(*meta.get(PROPERTIES).ok_or_else(|| unknown("the meta index"))?)?;
        let all = block::entries(&block).ok_or_else(|| unknown("a property"))?;
        Ok(all.into_iter().map(|(name, value)| (name, value.to_vec())).collect())
    }

    fn index(&mut self, meta: &BTreeMap<Vec<u8>, Handle>) -> Result<Index, FileError> {
        let properties = self.properties(meta)?;
        let property = |name| properties.get(name).and_then(|value| value.first());
        let is_partitioned = match (property(INDEX_TYPE), property(HAS_DELTAS)) {
            (Some(0), Some(1)) => false,
            (Some(2), Some(1)) => true,
            _ => return Err(unknown("the kind of index").into()),
        };
        let mut blocks = self.handles(*meta.get(INDEX).ok_or_else(|| unknown("the meta index"))?)?;
        if is_partitioned {
            for (_, partition) in std::mem::take(&mut blocks) {
                blocks.extend(self.handles(partition)?);
            }
        }
        let splits_keys = property(HAS_USER_KEYS) != Some(&1);
        if splits_keys {
            blocks.iter_mut().for_each(|(key, _)| key.truncate(key.len().saturating_sub(KEY_END_BYTES)));
        }
        Ok(Index { blocks, splits_keys })
    }

    /// The entries of a data block, by key and then newest first. None if the block is damaged.
    pub fn entries(&mut self, handle: Handle, file: &ListedFile) -> io::Result<Option<Vec<TableEntry>>> {
        let block = match self.block(handle) {
            Ok(block) => block,
            Err(FileError::Damaged { .. }) => return Ok(None),
            Err(FileError::Unread(error)) => return Err(error),
        };
        let mut all = Vec::new();
        for (key, value) in block::entries(&block).ok_or_else(|| unknown("a block"))? {
            let Some((key, sequence, kind @ (VALUE | DELETION | MERGE))) = split_key(&key) else {
                return Err(unknown("an entry"));
            };
            all.push(TableEntry {
                key: key.to_vec(),
                sequence: file.sequence(sequence),
                kind,
                value: value.to_vec(),
            });
        }
        Ok(Some(all))
    }

    /// The keys that probably had a value in a bad block. Most of it is still right, and may be decoded.
    pub fn guess_keys(&mut self, handle: Handle) -> io::Result<Vec<Vec<u8>>> {
        let block = block::unpack(self.stored(handle)?, DATA_BLOCK_MAX_BYTES).unwrap_or_default();
        let with_value = |(key, _): (Vec<u8>, _)| match split_key(&key)? {
            (key, _, VALUE | MERGE) => Some(key.to_vec()),
            _ => None,
        };
        Ok(block::entries(&block).unwrap_or_default().into_iter().filter_map(with_value).collect())
    }

    /// Whether the footer, the properties or an index is damaged.
    pub fn has_damaged_end(mut self) -> bool {
        matches!(self.meta_index().and_then(|meta| self.index(&meta)), Err(FileError::Damaged { .. }))
    }

    /// Without a good index, the blocks are found by their checksums, up to the file's `largest` key. What lies behind
    /// the last that is found counts as one bad block.
    pub fn data_blocks(&mut self, largest: &[u8]) -> io::Result<Index> {
        match self.meta_index().and_then(|meta| self.index(&meta)) {
            Ok(index) => return Ok(index),
            Err(FileError::Unread(error)) => return Err(error),
            Err(FileError::Damaged { .. }) => {}
        }
        if self.salt.is_none() {
            self.salt = self.find_salt()?;
        }
        let mut blocks = Vec::<(Vec<u8>, Handle)>::new();
        while blocks.last().is_none_or(|(last, _)| &last[..] < largest) {
            let offset = blocks.last().map_or(0, |(_, before)| before.end());
            let found = self.salt.map(|salt| self.find_block(offset, salt)).transpose()?.flatten();
            blocks.push(match found {
                Some(handle) => (last_key(self.stored(handle)?).ok_or_else(|| unknown("a block"))?, handle),
                None => (largest.to_vec(), Handle { offset: self.sectors.len, size: 0 }),
            });
        }
        Ok(Index { blocks, splits_keys: true })
    }

    /// The block that begins at an offset.
    fn find_block(&mut self, offset: u64, salt: u32) -> io::Result<Option<Handle>> {
        for most in [WINDOW_BYTES as u64 / 8, DATA_BLOCK_MAX_BYTES] {
            let (bytes, mut hash, mut hashed) = (self.sectors.read(offset, most)?, Xxh3::new(), 0);
            for size in possible_sizes(bytes) {
                hash.update(&bytes[std::mem::replace(&mut hashed, size)..size]);
                let sum = checksum(hash.digest(), bytes[size], offset, salt);
                if bytes[size + 1..].starts_with(&sum.to_le_bytes()) {
                    return Ok(Some(Handle { offset, size: size as u64 }));
                }
            }
        }
        Ok(None)
    }

    /// Any bytes have a right checksum with some salt. It is the file's if the next block has one with it too.
    fn find_salt(&mut self) -> io::Result<Option<u32>> {
        const TRIES_MAX: usize = 16;
        let bytes = self.sectors.read(0, WINDOW_BYTES as u64)?.to_vec();
        let first_blocks = possible_sizes(&bytes).map(|size| &bytes[..size + BLOCK_END_BYTES]);
        for bytes in first_blocks.filter(|stored| last_key(stored).is_some()).take(TRIES_MAX) {
            if let Some(salt) = (Block { offset: 0, bytes }).salt()
                && self.find_block(bytes.len() as u64, salt)?.is_some()
            {
                return Ok(Some(salt));
            }
        }
        Ok(None)
    }
}

/// A block is followed by its type of compression.
fn possible_sizes(bytes: &[u8]) -> impl Iterator<Item = usize> {
    memchr::memchr3_iter(PLAIN, LZ4, ZSTD, &bytes[..bytes.len().saturating_sub(BLOCK_END_BYTES - 1)])
}

fn last_key(stored: &[u8]) -> Option<Vec<u8>> {
    let (last, _) = block::entries(&block::unpack(stored, DATA_BLOCK_MAX_BYTES)?)?.pop()?;
    Some(split_key(&last)?.0.to_vec())
}
