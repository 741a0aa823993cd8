//! All options given to RocksDB, derived from the memory budget. RocksDB only ingests finished files, so its
//! own memtables stay empty.

use super::StoreError;
use super::block_cache::BlockCache;
use super::compaction_filter::{Factory, FilterState};
use super::compaction_threads::CompactionThreads;
use super::key::Family;
use super::large_indexes::BLOOM_BITS_PER_KEY;
use super::operand::set_merge_operator;
use super::rocksdb_format::TABLE_FORMAT;
use haypile_base::knobs::Knob;
use haypile_base::limits::cores::OPEN_FILES_PER_SHARD_MIN;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, ChecksumType, ColumnFamilyDescriptor, CompactionPri, DB,
    DBCompressionType, DataBlockIndexType, LogLevel, Options,
};
use std::ffi::c_int;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Options of one shard's store. The memory budget has been checked by the caller.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Create the store if the directory has none.
    pub create: bool,
    /// The size of the memtables that the shard writes to files, in bytes.
    pub memtable_target_bytes: usize,
}

/// What all stores of a node share: the block cache and RocksDB's threads.
#[derive(Clone)]
pub struct SharedMemory {
    pub(super) blocks: Arc<BlockCache>,
    pub(super) threads: CompactionThreads,
    /// The most files that each store keeps open.
    pub(super) open_files: usize,
}

impl SharedMemory {
    /// `block_cache_bytes` is the cache's line of the memory budget: see `block_cache.rs`.
    /// `compaction_threads` have the niceness of the caller's thread, from which Linux derives their I/O priority.
    /// RocksDB's own way to lower that is the idle class, which gets next to nothing of a disk that is being read.
    pub fn new(block_cache_bytes: usize, compaction_threads: usize) -> Result<SharedMemory, StoreError> {
        let blocks = Arc::new(BlockCache::new(block_cache_bytes));
        let threads =
            CompactionThreads::start(compaction_threads).map_err(StoreError::of("RocksDB environment"))?;
        Ok(SharedMemory { blocks, threads, open_files: OPEN_FILES })
    }

    /// Internal: allows up to `most` threads while compactions are behind. They get the CPUs and the niceness of the
    /// caller's thread.
    #[doc(hidden)]
    pub fn with_threads_for_backlog(mut self, most: usize) -> io::Result<SharedMemory> {
        self.threads.allow(most).map(|()| self)
    }

    /// Internal: each store keeps at most about so many files open.
    #[doc(hidden)]
    #[must_use]
    pub fn with_open_files(self, most: usize) -> SharedMemory {
        /// RocksDB takes a higher number for no bound.
        const BOUND_MAX: usize = 1 << 21;
        let open_files = Knob::FilesOpen.lower(most).clamp(OPEN_FILES_PER_SHARD_MIN, BOUND_MAX);
        SharedMemory { open_files, ..self }
    }

    /// Bytes in the block cache.
    pub fn cache_bytes(&self) -> usize {
        self.blocks.cache.get_usage()
    }

    /// Bytes of the block cache that are in use and cannot be evicted.
    pub fn cache_pinned_bytes(&self) -> usize {
        self.blocks.cache.get_pinned_usage()
    }
}

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// For the stores of tools, which may have no more than the usual 1,024 descriptors.
const OPEN_FILES: usize = 256;

/// How many level 0 files are compacted together. The more there are, the less often the level below is
/// rewritten. A row lookup reads only the files whose filters match, but a range scan reads all of them.
fn level0_compact_files(family: Family) -> usize {
    if family == Family::Row { 8 } else { 4 }
}

/// Fewer files are compacted once they are as large as this many memtables; a deletion counts as much as what
/// it deletes. The space reserved for a full disk covers no more.
const L0_COMPACT_MEMTABLES: usize = 4;
/// How far compaction may fall behind before the shard adds no more files. RocksDB itself is given no such bound.
/// Writes are paced to use about half of it, and the rest is for compactions that take longer than usual.
pub(super) const L0_FILES_MAX: u64 = 64;
pub(super) const PENDING_MAX_BYTES: u64 = 64 << 30;

/// A file is compacted soon if `DELETIONS_NEAR` of `ENTRIES_NEAR` neighbouring entries are tombstones,
/// because a scan has to skip them all. Deletions scattered among as many writes do not reach this.
pub(super) const DELETIONS_NEAR: usize = 12 << 10;
pub(super) const ENTRIES_NEAR: usize = 16 << 10;

/// Compaction finds garbage only in the files that it merges, and files of the lowest level may never be
/// merged. So files whose entries can become garbage without being deleted are rewritten at this age, at the
/// low priority of all compactions. For elements this costs 1 MB/s per half terabyte. The time index is
/// rewritten more often, because it is small and a key's TTL may be refreshed every few minutes.
fn garbage_age_max_s(family: Family) -> u64 {
    const DAY_S: u64 = 24 * 3600;
    match family {
        Family::Row | Family::Blob => 0,
        Family::Element | Family::Piece => 7 * DAY_S,
        Family::Time => DAY_S,
    }
}

/// A cold read fetches and decompresses a whole block. Those of elements are larger, since ranges of them are read.
const ROW_BLOCK_BYTES: usize = 4 << 10;
const ELEMENT_BLOCK_BYTES: usize = 8 << 10;
/// Only one in this many index entries stores its full key and offset. That shrinks the index to less than a
/// third, and a search takes no longer.
const INDEX_RESTART_INTERVAL: i32 = 8;
/// On blocks of this size, level 1 leaves text 3 % larger than the usual level 3, and takes two thirds of the
/// time.
const ZSTD_LEVEL: c_int = 1;
/// RocksDB's default.
const ZSTD_WINDOW_BITS: c_int = -14;

pub(super) fn database(options: &StoreOptions, shared: &SharedMemory) -> Options {
    let mut db = Options::default();
    db.create_if_missing(options.create);
    db.create_missing_column_families(true);
    db.set_paranoid_checks(true);
    db.set_env(&shared.threads.env);
    db.set_max_background_jobs(shared.threads.usual);
    db.set_max_subcompactions(1);

    db.set_avoid_unnecessary_blocking_io(true);
    // RocksDB's default of 4 MiB is all the space that a shard has when it starts on a full disk, and RocksDB
    // still has to write its options file.
    db.set_manifest_preallocation_size(MIB);

    db.set_max_open_files(shared.open_files as c_int);
    // Each part of the table cache rounds its share of the bound up.
    db.set_table_cache_num_shard_bits((shared.open_files / 256).clamp(1, 16).ilog2() as c_int);
    db.set_skip_stats_update_on_db_open(true);

    db.set_bytes_per_sync(MIB as u64);
    db.set_compaction_readahead_size(MIB);

    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    // RocksDB lets it grow beyond this, to some times the size of a new one.
    db.set_max_manifest_file_size(2 * MIB);
    // RocksDB has a warning for each file that it ingests, and its log must fit `SHARD_OTHER_BYTES`.
    db.set_log_level(LogLevel::Error);
    db.set_keep_log_file_num(2);
    db.set_max_log_file_size(256 * KIB);
    db
}

/// The families with which to open the store in `dir`.
pub(super) fn families(
    dir: &Path,
    options: &StoreOptions,
    shared: &SharedMemory,
    filter_state: &Arc<FilterState>,
) -> Vec<ColumnFamilyDescriptor> {
    let described = |family: Family| {
        ColumnFamilyDescriptor::new(family.name(), family_options(family, options, shared, filter_state))
    };
    // If they cannot be listed, there is no store yet, or opening it reports the same error.
    let stored = DB::list_cf(&Options::default(), dir).unwrap_or_default();
    let is_opened = |family: &Family| {
        !Family::OPTIONAL.contains(family) || stored.iter().any(|name| name == family.name())
    };
    Family::ALL.into_iter().filter(is_opened).map(described).collect()
}

/// Options for files that are made outside of RocksDB.
pub(super) fn sst_file_options(
    family: Family,
    compression: DBCompressionType,
    options: &StoreOptions,
    shared: &SharedMemory,
    filter_state: &Arc<FilterState>,
) -> Options {
    let mut files = family_options(family, options, shared, filter_state);
    files.set_bottommost_compression_type(compression);
    // Given a level, RocksDB uses another variant of LZ4, which takes ten times as long.
    let is_zstd = compression == DBCompressionType::Zstd;
    files.set_bottommost_compression_options(ZSTD_WINDOW_BITS, ZSTD_LEVEL, 0, 0, is_zstd);
    files
}

/// The sizes that decide how much space compactions need, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LevelSizes {
    /// Of the level into which level 0 is compacted.
    pub base: u64,
    pub file: u64,
    /// The input of one compaction below the base level.
    pub compaction: u64,
}

impl LevelSizes {
    pub fn of(memtable_bytes: usize) -> LevelSizes {
        /// RocksDB's default.
        const COMPACTION_FILES: u64 = 25;
        let target = memtable_bytes.max(MIB);
        let file = Knob::FileBytes.lower(target.clamp(8 * MIB, 64 * MIB) as u64);
        LevelSizes { base: (target * L0_COMPACT_MEMTABLES) as u64, file, compaction: COMPACTION_FILES * file }
    }

    /// For a store that has little space to spare: no compaction takes much more than `L0_COMPACT_MEMTABLES` flushes.
    pub fn within(self, flush_bytes: u64) -> LevelSizes {
        let most = flush_bytes * L0_COMPACT_MEMTABLES as u64;
        LevelSizes {
            base: self.base.min(most),
            file: self.file.min(most / 8),
            compaction: self.compaction.min(most),
        }
    }
}

pub(super) fn family_options(
    family: Family,
    options: &StoreOptions,
    shared: &SharedMemory,
    filter_state: &Arc<FilterState>,
) -> Options {
    let sizes = LevelSizes::of(options.memtable_target_bytes);
    let mut cf = Options::default();
    // RocksDB's memtables stay empty. But after the disk was too full for its manifest, RocksDB resumes only
    // when a write buffer's worth of space is free.
    cf.set_write_buffer_size(64 * KIB);
    cf.set_level_compaction_dynamic_level_bytes(true);
    cf.set_level_zero_file_num_compaction_trigger(level0_compact_files(family) as c_int);
    cf.set_level_zero_slowdown_writes_trigger(c_int::MAX);
    cf.set_level_zero_stop_writes_trigger(c_int::MAX);
    cf.set_soft_pending_compaction_bytes_limit(usize::MAX);
    cf.set_hard_pending_compaction_bytes_limit(usize::MAX);
    cf.set_max_bytes_for_level_base(sizes.base);
    cf.set_target_file_size_base(sizes.file);
    cf.set_compaction_pri(CompactionPri::MinOverlappingRatio);
    cf.set_compaction_filter_factory(Factory { family, filter_state: filter_state.clone() });
    set_merge_operator(&mut cf);
    cf.set_periodic_compaction_seconds(garbage_age_max_s(family));
    cf.set_ttl(0);
    cf.add_compact_on_deletion_collector_factory(ENTRIES_NEAR, DELETIONS_NEAR, 0.0);

    cf.set_compression_type(DBCompressionType::Lz4);
    cf.set_bottommost_compression_type(DBCompressionType::Zstd);
    cf.set_bottommost_compression_options(ZSTD_WINDOW_BITS, ZSTD_LEVEL, 0, 0, true);
    cf.set_block_based_table_factory(&table(family, shared));
    cf
}

pub(super) fn block_bytes(family: Family) -> usize {
    if family == Family::Element { ELEMENT_BLOCK_BYTES } else { ROW_BLOCK_BYTES }
}

/// `rocksdb_format` reads such blocks, too.
fn table(family: Family, shared: &SharedMemory) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_format_version(TABLE_FORMAT);
    table.set_checksum_type(ChecksumType::XXH3);
    table.set_block_cache(&shared.blocks.cache);
    table.set_block_size(block_bytes(family));
    // Index and filter blocks are kept in the block cache too, so that its bound covers them. RocksDB pins only
    // those of new files that are hardly larger than its write buffer.
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_index_type(BlockBasedIndexType::BinarySearch);
    table.set_index_block_restart_interval(INDEX_RESTART_INTERVAL);
    // No blob is looked up unless it is there.
    if ![Family::Time, Family::Blob].contains(&family) {
        // Until `large_indexes.rs` says otherwise. Files with either kind can be read.
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
        table.set_whole_key_filtering(true);
        table.set_optimize_filters_for_memory(true);
    }
    if family != Family::Time {
        table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
        table.set_data_block_hash_ratio(0.75);
    }
    table
}
