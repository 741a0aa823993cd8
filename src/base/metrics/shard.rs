//! Statistics of one shard.

/// Counters of a shard's log since the start or the last CONFIG RESETSTAT.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogCounters {
    pub bytes: u64,
    /// Commits: one write for all frames of a turn.
    pub writes: u64,
    pub frames: u64,
    pub syncs: u64,
    /// Longest time a write held its core, in microseconds.
    pub write_max_us: u64,
    pub memtable_switches: u64,
}

impl LogCounters {
    /// Adds another log's counters: sums, or the maximum where the name says so.
    pub fn add(&mut self, other: &LogCounters) {
        self.bytes += other.bytes;
        self.writes += other.writes;
        self.frames += other.frames;
        self.syncs += other.syncs;
        self.write_max_us = self.write_max_us.max(other.write_max_us);
        self.memtable_switches += other.memtable_switches;
    }
}

/// Large deleted collections whose space is reclaimed, since the start or the last CONFIG RESETSTAT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GarbageStats {
    /// Collections whose space has not been reclaimed yet. A current number, not a counter.
    pub waiting: u64,
    /// Collections whose elements have been removed from the files.
    pub freed: u64,
    /// Collections left to the regular rewriting of old files, because there were too many at once or
    /// compacting them failed.
    pub left: u64,
}

/// The state of a shard at one moment.
#[derive(Clone, Debug, Default)]
pub struct ShardStats {
    pub shard: u16,
    pub log: LogCounters,
    /// Last LSN in the log when the server started.
    pub started_lsn: u64,
    /// Last LSN in the log, last LSN on disk, and last LSN contained in RocksDB's files.
    pub written_lsn: u64,
    pub durable_lsn: u64,
    pub persisted_lsn: u64,
    /// Log segments that end before this LSN may be deleted. 0: none may.
    pub purgeable_lsn: u64,
    /// LSN at which the first full segment ends that must be kept. `u64::MAX`: there is none.
    pub first_needed_lsn: u64,
    /// Writes per second that are admitted. `None`: no limit.
    pub paced_at: Option<f64>,
    /// Commands that wait because the shard does not accept writes at the moment.
    pub gated: u64,
    /// Writes are refused because the disk is full.
    pub full: bool,
    /// Estimated number of keys in all tables.
    pub keys: u64,
    /// In a cluster: the part of `keys` in slots whose primary is not this node.
    pub replica_keys: u64,
    pub hot_cache_bytes: u64,
    pub garbage: GarbageStats,
    /// Size of the log's segments, preallocated ones included, in bytes.
    pub log_file_bytes: u64,
    /// Under a bound on the disk: the estimated size of the data in the files, without what is deleted.
    pub data_bytes: u64,
    /// RocksDB's own statistics.
    pub files: FileStats,
}

/// RocksDB's statistics of one shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileStats {
    /// Size of the memtables, and of what is kept of older ones, in bytes.
    pub memtable_bytes: u64,
    pub immutable_memtables: u64,
    pub level0_files: u64,
    pub pending_compaction_bytes: u64,
    pub running_compactions: u64,
    pub running_flushes: u64,
    /// Size of indexes and filters outside the block cache, in bytes.
    pub table_reader_bytes: u64,
    /// Size of the live SST files, in bytes.
    pub live_bytes: u64,
    /// Use of the block cache, which all shards share: blocks and memtables, in bytes.
    pub block_cache_bytes: u64,
    pub background_errors: u64,
}
