//! The statistics of a core's shards for INFO and `/metrics`, and their reset.

use super::local::{LocalShard, LocalShards};
use crate::routing::topology::SlotMap;
use haypile_base::metrics::micros::Micros;
use haypile_base::metrics::shard::{FileStats, LogCounters, ShardStats};

impl LocalShards {
    /// The state of each shard now. Costs some microseconds for each, and takes RocksDB's own mutex.
    pub fn stats(&self) -> Vec<ShardStats> {
        self.iter().map(LocalShard::stats).collect()
    }

    /// Fills in `replica_keys` of what `stats` has returned.
    pub fn count_replica_keys(&self, map: &SlotMap, all: &mut [ShardStats]) {
        if map.own().is_none() {
            return;
        }
        for (local, stats) in self.iter().zip(all) {
            let slots = &local.shard.data.slots;
            let of_table = |table| slots.used(table).filter(move |(slot, _)| !map.answers_for(table, *slot));
            let copies = slots.tables().into_iter().flat_map(of_table);
            stats.replica_keys = copies.map(|(_, state)| state.keys.max(0) as u64).sum();
        }
    }

    /// How long syncs of each shard's log have taken.
    pub fn sync_times(&self) -> Vec<(u16, Micros)> {
        self.shards().map(|shard| (shard.id.0, shard.sync_times.clone())).collect()
    }

    /// How long the oldest expired key waits for its deletion, on the shard where that is longest; milliseconds.
    pub fn expire_lag_ms(&self) -> u64 {
        let working = self.iter().filter(|local| !local.shard.has_failed()).map(|local| &local.upkeep.expiry);
        working.map(|expiry| expiry.lag_ms.max(expiry.memtable_lag_ms)).max().unwrap_or(0)
    }

    /// Whether more keys of a memtable were due than the last tick could delete.
    pub fn is_expiry_behind(&self) -> bool {
        self.iter().any(|local| local.upkeep.expiry.memtable_lag_ms > 0 && !local.shard.has_failed())
    }

    /// How many keys clients are blocked on, and on how many of them as consumers of a group.
    pub fn blocking_keys(&self) -> (u64, u64) {
        let counts = self.shards().map(|shard| shard.data.waiters.key_counts);
        counts.fold((0, 0), |sum, [all, of_groups]| (sum.0 + all, sum.1 + of_groups))
    }

    pub fn reset_counters(&mut self) {
        for shard in self.shards_mut() {
            shard.counters = LogCounters::default();
            shard.sync_times = Micros::default();
            shard.data.garbage.reset_counters();
        }
    }
}

impl LocalShard {
    fn stats(&self) -> ShardStats {
        let LocalShard { shard, started_at, upkeep: maintenance, stalled_writes, .. } = self;
        let files = shard.data.store.stats().unwrap_or_else(|error| {
            tracing::error!(shard = shard.id.0, %error, "asking RocksDB for its figures failed");
            FileStats::default()
        });
        let files = FileStats {
            memtable_bytes: (shard.data.memtable_bytes() + shard.data.hot.older_bytes()) as u64,
            immutable_memtables: u64::from(shard.data.hot.is_frozen()),
            running_flushes: u64::from(shard.data.hot.is_frozen()),
            ..files
        };
        let kept_from = maintenance.sealing.keeps_log_from();
        ShardStats {
            shard: shard.id.0,
            log: shard.counters,
            started_lsn: started_at.0,
            // The rest will never be synced, and must not look like a sync that hangs.
            written_lsn: if shard.has_failed() { shard.log.durable() } else { shard.log.written() }.0,
            durable_lsn: shard.log.durable().0,
            persisted_lsn: maintenance.sealing.persisted().0,
            purgeable_lsn: shard.log.purgeable(kept_from).map_or(0, |lsn| lsn.0),
            first_needed_lsn: shard.log.first_needed(kept_from).map_or(u64::MAX, |lsn| lsn.0),
            paced_at: maintenance.paced_at(),
            gated: stalled_writes.len() as u64,
            full: shard.is_full(),
            keys: shard.data.slots.all_keys(),
            replica_keys: 0,
            log_file_bytes: shard.log.file_bytes(),
            data_bytes: maintenance.disk.sizes.get(None).map_or(0, |size| size.bytes()),
            hot_cache_bytes: shard.data.hot.cache_bytes(),
            garbage: shard.data.garbage.stats(),
            files,
        }
    }
}
