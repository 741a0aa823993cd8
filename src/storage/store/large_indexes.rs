//! Changes the filters and indexes that compactions write, once they crowd the block cache.
//!
//! Ribbon filters need a third less memory than Bloom filters, but take many times as long to build. So only the last
//! level, which has nine tenths of the keys, gets them.
//!
//! Partitions cost each lookup one more search. In return only those in use take memory, and a lookup that misses one
//! reads 4 KiB instead of the whole filter or index of a file.

use super::families::Database;
use super::key::Family;
use super::sizes::Sizes;
use rocksdb::Options;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The size of Bloom filters. Ribbon filters are configured for the same false positive rate.
pub(super) const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// By RocksDB's default.
const LAST_LEVEL: u8 = 6;
const PARTITIONS: &str = "{index_type=kTwoLevelIndexSearch;partition_filters=true;}";

/// A switch is for one `Family`, and lasts until the store is closed.
pub(super) struct LargeIndexes {
    /// About this store's share of the block cache.
    cache_bytes: usize,
    has_ribbon: [AtomicBool; Family::ALL.len()],
    has_partitions: [AtomicBool; Family::ALL.len()],
}

impl LargeIndexes {
    pub fn new(memtable_target_bytes: usize) -> LargeIndexes {
        let (has_ribbon, has_partitions) = Default::default();
        LargeIndexes { cache_bytes: 4 * memtable_target_bytes, has_ribbon, has_partitions }
    }

    /// Options for a file that is built beside the store, and that no compaction may ever rewrite.
    pub fn applied_to(&self, family: Family, mut options: Options) -> Result<Options, String> {
        if !self.has_partitions[family as usize].load(Relaxed) {
            return Ok(options);
        }
        Ok(options.get_options_from_string(format!("block_based_table_factory={PARTITIONS}"))?)
    }

    /// Call this at startup and whenever a column family has grown. It may write a small file.
    pub fn adapt(&self, db: &Database, family: Family, sizes: &Sizes) {
        let is_first = |switches: &[AtomicBool]| !switches[family as usize].swap(true, Relaxed);
        if sizes.filter_bytes >= self.cache_bytes / 8 && is_first(&self.has_ribbon) {
            set(db, family, &format!("{{filter_policy=ribbonfilter:{BLOOM_BITS_PER_KEY}:{LAST_LEVEL};}}"));
        }
        if sizes.filter_bytes + sizes.index_bytes >= self.cache_bytes / 4 && is_first(&self.has_partitions) {
            set(db, family, PARTITIONS);
        }
    }
}

/// On a full disk the options take effect anyway. Only RocksDB's options file cannot be written, and it is never read.
fn set(db: &Database, family: Family, table_options: &str) {
    if let Err(error) = db.set_options_cf(db.family(family), &[("block_based_table_factory", table_options)])
    {
        tracing::warn!(%error, "choosing filters for new files: they may take more memory than they need");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ingest::ingest;
    use crate::store::key::Generation;
    use crate::store::row::{Body, Kind};
    use crate::store::testing::{TestStore, compact, shared};
    use crate::store::{Cached, Entry, Piece, Row, SharedMemory, Store, StoreOptions};
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    /// The bits per key of the filters that a compaction builds now.
    fn bits_per_key(store: &Store, keys: u64) -> u64 {
        compact(store);
        let open = store.reader().open;
        8 * Sizes::of(&open.db, Family::Row).unwrap().filter_bytes as u64 / keys
    }

    #[test]
    fn filters_get_smaller_once_they_take_much_memory_and_stay_so() {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let options = StoreOptions { create: true, memtable_target_bytes: 128 << 10 };
        let open = || Store::open(dir.path(), &options, &shared()).unwrap();
        let mut filled = TestStore::open(other.path());
        filled.store = open();
        for (keys, bits) in [(20_000_u64, 9..12), (100_000, 6..8)] {
            let row = Row::new(Kind::String, Body::Inline("v".into()));
            (0..keys).for_each(|key| filled.put(Generation(1), &key.to_be_bytes(), row.clone()));
            filled.flush(keys);
            let found = bits_per_key(&filled.store, keys);
            assert!(bits.contains(&found), "{found} bits with {keys} keys");
        }
        drop(filled);
        let store = open();
        assert!(bits_per_key(&store, 100_000) < 8, "after a start");
        let known = |key: u64| store.row_cached(Generation(1), &key.to_be_bytes()).unwrap() != Cached::Absent;
        assert!((0..100_000).all(known), "no filter denies a key that is there");
    }

    #[test]
    fn a_lookup_reads_little_though_filters_and_indexes_exceed_the_cache() {
        const KEYS: u64 = 400_000;
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let options = StoreOptions { create: true, memtable_target_bytes: 32 << 10 };
        let mut filled = TestStore::open(other.path());
        filled.store = Store::open(dir.path(), &options, &SharedMemory::new(128 << 10, 1).unwrap()).unwrap();
        let row = Row::new(Kind::String, Body::Inline("v".into()));
        (0..KEYS).for_each(|key| filled.put(Generation(1), &key.to_be_bytes(), row.clone()));
        filled.flush(1);
        compact(&filled.store);
        let (reader, mut entries) = (filled.store.reader(), Vec::new());
        let mut copy = |element, key: &[u8], value: &[u8]| {
            entries.push(Entry { element, key: key.to_vec().into(), value: value.to_vec().into() });
            true
        };
        reader.view().entries(Generation(1), &mut copy).unwrap();
        let copied = filled.store.prepare_ingest_job(9, vec![Piece { incarnation: Generation(2), entries }]);
        ingest(&reader.open, vec![copied.run().unwrap()]).unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        for generation in [1, 2].map(Generation) {
            let mut counts = PerfContext::default();
            counts.reset();
            for key in (0..100).map(|at| at * 104_729 % KEYS) {
                assert_eq!(
                    reader.view().row(generation, &key.to_be_bytes()).unwrap(),
                    Cached::Found(row.clone())
                );
            }
            let bytes = counts.metric(PerfMetric::BlockReadByte) / 100;
            assert!((1..16 << 10).contains(&bytes), "{bytes} bytes for each lookup in {generation:?}");
        }
    }
}
