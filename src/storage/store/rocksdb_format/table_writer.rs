//! Writes an SST file whose entries keep their sequence numbers, which RocksDB's own writer cannot. The file is as plain
//! as the format allows, and has no filter: a compaction rewrites it.

use super::block::{DELETION, Handle, KEY_END_BYTES, LZ4, MERGE, PLAIN, checksum, split_key};
use super::coding::put_numbers;
use super::manifest::FileSummary;
use super::table::{FOOTER_BYTES, HAS_DELTAS, HAS_USER_KEYS, INDEX, INDEX_TYPE, PROPERTIES, footer};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

const BLOCK_BYTES: usize = 8 << 10;
const BUFFER_BYTES: usize = 1 << 20;

/// Every entry is a restart point.
#[derive(Default)]
struct BlockBuilder {
    bytes: Vec<u8>,
    restarts: Vec<u32>,
}

impl BlockBuilder {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.add_with(&[0, key.len() as u64, value.len() as u64], key, value);
    }

    fn add_with(&mut self, lengths: &[u64], key: &[u8], value: &[u8]) {
        self.restarts.push(self.bytes.len() as u32);
        put_numbers(&mut self.bytes, lengths);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    fn finish(&mut self) -> Vec<u8> {
        self.restarts.push(self.restarts.len() as u32);
        self.restarts.drain(..).for_each(|number| self.bytes.extend_from_slice(&number.to_le_bytes()));
        std::mem::take(&mut self.bytes)
    }
}

fn block_of(entries: BTreeMap<&[u8], Vec<u8>>) -> Vec<u8> {
    let mut block = BlockBuilder::default();
    entries.iter().for_each(|(name, value)| block.add(name, value));
    block.finish()
}

fn varints(numbers: &[u64]) -> Vec<u8> {
    let mut out = Vec::new();
    put_numbers(&mut out, numbers);
    out
}

#[derive(Default)]
struct Counts {
    entries: u64,
    deletions: u64,
    key_bytes: u64,
    value_bytes: u64,
}

pub struct TableWriter {
    file: BufWriter<File>,
    salt: u32,
    block: BlockBuilder,
    index: BlockBuilder,
    counts: Counts,
    summary: FileSummary,
}

impl TableWriter {
    pub fn create(path: &Path) -> io::Result<TableWriter> {
        let file = BufWriter::with_capacity(BUFFER_BYTES, File::create_new(path)?);
        let (block, index, counts) = Default::default();
        let summary = FileSummary { sequences: (u64::MAX, 0), ..FileSummary::default() };
        Ok(TableWriter { file, salt: fastrand::u32(1..), block, index, counts, summary })
    }

    pub fn last_key(&self) -> Option<&[u8]> {
        self.summary.largest.split_last_chunk::<KEY_END_BYTES>().map(|(key, _)| key)
    }

    /// The key of the last entry, if that is a merge operand, which needs the older entries of its key.
    pub fn last_operand(&self) -> Option<&[u8]> {
        split_key(&self.summary.largest).filter(|(.., kind)| *kind == MERGE).map(|(key, ..)| key)
    }

    /// `kind` is RocksDB's type of the entry.
    pub fn add(&mut self, key: &[u8], sequence: u64, kind: u8, value: &[u8]) -> io::Result<()> {
        let is_new = self.last_key() < Some(key);
        assert!(is_new || self.last_operand() == Some(key), "the keys of a file ascend");
        // The index has no sequence numbers, so the entries of one key must be in one block.
        if is_new && self.block.bytes.len() >= BLOCK_BYTES {
            self.end_block()?;
        }
        let FileSummary { smallest, largest, sequences, .. } = &mut self.summary;
        *largest = [key, &(sequence << 8 | u64::from(kind)).to_le_bytes()].concat();
        if smallest.is_empty() {
            smallest.clone_from(largest);
        }
        *sequences = (sequences.0.min(sequence), sequences.1.max(sequence));
        self.block.add(largest, value);
        self.counts.entries += 1;
        self.counts.deletions += u64::from(kind == DELETION);
        self.counts.key_bytes += largest.len() as u64;
        self.counts.value_bytes += value.len() as u64;
        Ok(())
    }

    fn end_block(&mut self) -> io::Result<()> {
        let block = self.block.finish();
        let mut packed = vec![0; lz4_flex::block::get_maximum_output_size(block.len())];
        let len = lz4_flex::block::compress_into(&block, &mut packed)
            .map_err(|why| io::Error::other(why.to_string()))?;
        let handle = self.write(&[&varints(&[block.len() as u64]), &packed[..len]].concat(), LZ4)?;
        let key = self.last_key().expect("no block is empty").to_vec();
        self.index.add_with(&[0, key.len() as u64], &key, &varints(&[handle.offset, handle.size]));
        Ok(())
    }

    fn write(&mut self, content: &[u8], compression: u8) -> io::Result<Handle> {
        let handle = Handle { offset: self.summary.bytes, size: content.len() as u64 };
        let sum = checksum(xxh3_64(content), compression, handle.offset, self.salt);
        [content, &[compression], &sum.to_le_bytes()]
            .iter()
            .try_for_each(|part| self.file.write_all(part))?;
        self.summary.bytes = handle.end();
        Ok(handle)
    }

    /// Syncs the file. None if it has no entry, and so is of no use.
    pub fn finish(mut self) -> io::Result<Option<FileSummary>> {
        if self.counts.entries == 0 {
            return Ok(None);
        }
        self.end_block()?;
        let (data_blocks, index) = (self.index.restarts.len() as u64, self.index.finish());
        let index = self.write(&index, PLAIN)?;
        let properties = BTreeMap::from([
            (INDEX_TYPE, vec![0; 4]),
            (HAS_USER_KEYS, vec![1]),
            (HAS_DELTAS, vec![1]),
            (b"rocksdb.comparator", b"leveldb.BytewiseComparator".to_vec()),
            (b"rocksdb.compression", b"LZ4".to_vec()),
            (b"rocksdb.data.size", varints(&[index.offset])),
            (b"rocksdb.index.size", varints(&[index.size])),
            (b"rocksdb.num.data.blocks", varints(&[data_blocks])),
            (b"rocksdb.num.entries", varints(&[self.counts.entries])),
            (b"rocksdb.deleted.keys", varints(&[self.counts.deletions])),
            (b"rocksdb.raw.key.size", varints(&[self.counts.key_bytes])),
            (b"rocksdb.raw.value.size", varints(&[self.counts.value_bytes])),
        ]);
        let properties = self.write(&block_of(properties), PLAIN)?;
        let meta = [(INDEX, index), (PROPERTIES, properties)];
        let meta = meta.map(|(name, handle)| (name, varints(&[handle.offset, handle.size])));
        let meta = self.write(&block_of(meta.into()), PLAIN)?;
        self.file.write_all(&footer(meta.end(), self.salt, meta.size as u32))?;
        self.file.into_inner()?.sync_data()?;
        Ok(Some(FileSummary { bytes: meta.end() + FOOTER_BYTES as u64, ..self.summary }))
    }
}
