//! Decides when compactions switch to Ribbon filters. These need a third less memory than Bloom filters, but
//! take many times as long to build. So only the last level, which has nine tenths of the keys, gets them,
//! and only once filters crowd the block cache.

use super::key::Family;
use super::lookup::family_of;
use rocksdb::DB;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The size of Bloom filters. Ribbon filters are configured for the same false positive rate.
pub(super) const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// By RocksDB's default.
const LAST_LEVEL: u8 = 6;

pub(super) struct Ribbon {
    /// The total filter size of a column family at which it switches.
    from_bytes: u64,
    /// For each `Family`, whether it has switched. A switch lasts until the store is closed.
    is_on: [AtomicBool; Family::ALL.len()],
}

impl Ribbon {
    pub fn new(memtable_target_bytes: usize) -> Ribbon {
        let cache_share_bytes = 4 * memtable_target_bytes as u64;
        Ribbon { from_bytes: cache_share_bytes / 8, is_on: Default::default() }
    }

    /// Call this at startup and whenever a column family has grown. It may write a small file.
    pub fn enable_if_large(&self, db: &DB, family: Family, filter_bytes: usize) {
        // On a full disk the option takes effect anyway. Only RocksDB's options file cannot be written, and it is
        // never read.
        if (filter_bytes as u64) < self.from_bytes || self.is_on[family as usize].swap(true, Relaxed) {
            return;
        }
        let policy = format!("{{filter_policy=ribbonfilter:{BLOOM_BITS_PER_KEY}:{LAST_LEVEL};}}");
        if let Err(error) =
            db.set_options_cf(family_of(db, family), &[("block_based_table_factory", &policy)])
        {
            tracing::warn!(%error, "choosing filters for new files: they may take more memory than they need");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::key::Generation;
    use crate::store::row::{Body, Kind};
    use crate::store::testing::{TestStore, compact, shared};
    use crate::store::{Cached, Row, Store, StoreOptions};

    /// The bits per key of the filters that a compaction builds now.
    fn bits_per_key(store: &Store, keys: u64) -> u64 {
        compact(store);
        let open = store.reader().open;
        8 * open.contents_of(Family::Row).unwrap().0 as u64 / keys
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
}
