//! A second copy of a store's system rows, in a file of its own. No other node has them, and without them no slot could
//! be found. The copy is not synced, and counts only while RocksDB's last sequence number is the one that it names.

use super::small_files;
use crate::store::key::{Generation, Key, prefix};
use rocksdb::{DB, ReadOptions};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

const FILE: &str = "SYSTEM";

#[derive(Clone, Default)]
pub(in crate::store) struct SystemCopy(pub BTreeMap<Key, Vec<u8>>);

impl SystemCopy {
    pub fn of(db: &DB) -> Result<SystemCopy, rocksdb::Error> {
        let (mut read, mut all) = (ReadOptions::default(), BTreeMap::new());
        read.set_iterate_upper_bound(prefix(Generation::FIRST).to_vec());
        let mut rows = db.raw_iterator_opt(read);
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            all.insert(Key::from_slice(key), value.to_vec());
            rows.next();
        }
        rows.status().map(|()| SystemCopy(all))
    }

    pub fn write(&self, dir: &Path, sequence: u64) -> io::Result<()> {
        let sequence = sequence.to_be_bytes();
        let rows = self.0.iter().flat_map(|(key, value)| [&key[..], value]);
        let bytes = small_files::encode([&sequence[..]].into_iter().chain(rows));
        // Overwriting needs no new blocks.
        let mut file = File::options().write(true).create(true).truncate(false).open(dir.join(FILE))?;
        file.write_all(&bytes)?;
        file.set_len(bytes.len() as u64)
    }

    /// None unless the file is whole and current.
    pub(super) fn read(dir: &Path, sequence: u64) -> Option<SystemCopy> {
        let texts = small_files::read(&dir.join(FILE)).ok()?;
        let (_, rows) = texts.split_first().filter(|(first, _)| **first == sequence.to_be_bytes())?;
        Some(SystemCopy(
            rows.as_chunks().0.iter().map(|[key, value]| (Key::from_slice(key), value.clone())).collect(),
        ))
    }
}
