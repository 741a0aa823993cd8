//! A second copy of a store's system rows, in a file of its own. No other node has them, and without them no slot could
//! be found. It is written after each flush, with RocksDB's last sequence number, so after a crash it may lack the last.

use super::small_files;
use crate::store::key::{Generation, Key, prefix};
use crate::store::lookup::uncached;
use rocksdb::DB;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

const FILE: &str = "SYSTEM";

#[derive(Clone, Default)]
pub(in crate::store) struct SystemCopy(pub BTreeMap<Key, Vec<u8>>);

impl SystemCopy {
    pub fn of(db: &DB) -> Result<SystemCopy, rocksdb::Error> {
        let (mut read, mut all) = (uncached(), BTreeMap::new());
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
        small_files::overwrite(&dir.join(FILE), [&sequence[..]].into_iter().chain(rows))
    }

    /// The rows and their sequence number. None unless the file is whole.
    pub(super) fn read(dir: &Path) -> Option<(SystemCopy, u64)> {
        let texts = small_files::read(&dir.join(FILE)).ok()?;
        let (sequence, rows) = texts.split_first()?;
        let rows = rows.as_chunks().0.iter().map(|[key, value]| (Key::from_slice(key), value.clone()));
        Some((SystemCopy(rows.collect()), u64::from_be_bytes(*sequence.first_chunk()?)))
    }
}
