//! Internal: the limits that depend on the number of cores or shards.

use super::{LANE_CAPACITY, MIB};
use std::time::Duration;

/// What a core takes whatever its load: its lanes, rings, stacks and statistics.
pub(super) const CORE_BYTES: u64 = 3 * MIB / 2;
/// With less of the budget for each core, these would be more than a quarter of it.
pub const BUDGET_PER_CORE_MIN_BYTES: u64 = 4 * CORE_BYTES;

/// The most logs that are synced at once.
pub const SYNC_THREADS_MAX: usize = 128;
/// The most shards that are opened at once.
pub const OPENING_THREADS_MAX: usize = 32;
/// The most threads that compact.
pub const COMPACTION_THREADS_MAX: usize = 64;
/// How long compactions keep the cores' CPUs after they have last been behind.
pub const COMPACTION_LENT_FOR: Duration = Duration::from_secs(10);
/// The most data files that a shard opens at its start. If it has more, it opens each when it is read.
pub const FILES_OPENED_AT_START_MAX: usize = 1024;
/// RocksDB keeps at least so many files open, whatever it is told.
pub const OPEN_FILES_PER_SHARD_MIN: usize = 20;
/// The commands for another core go on in a new message once they have so many bytes.
pub const CALLS_MAX_BYTES: usize = 64 << 10;
/// The most timers that a core keeps for further commands.
pub const SPARE_TIMERS_MAX: usize = 256;

/// Replication gets at most one CPU of its own for so many cores.
pub const CORES_PER_REPLICATION_CPU: usize = 8;
/// A run of records ends once it has so many bytes. A core decodes a whole run in one turn.
pub const REPLICA_RUN_BYTES: usize = 64 << 10;

/// The replication thread itself handles less data than this at once, since waking a worker would cost as much. With one
/// CPU for both, a worker only keeps heartbeats from waiting, so it is woken for more.
pub fn replica_short_job_bytes(cores: usize) -> usize {
    if cores <= CORES_PER_REPLICATION_CPU { 128 << 10 } else { 16 << 10 }
}

/// Among how many workers the replication thread divides the reading of logs.
pub fn replication_workers(cores: usize) -> usize {
    cores.div_ceil(3).clamp(1, 32)
}

/// The messages that fit a lane. All lanes to one core have about 2,000, or their memory would grow with the square of
/// the cores.
pub fn lane_capacity(cores: usize) -> usize {
    (2 * LANE_CAPACITY / cores).clamp(16, LANE_CAPACITY)
}

/// The time between the ticks of an idle core. It grows beyond twelve cores, so that a large idle node takes little CPU.
pub fn idle_tick_ms(cores: u16) -> u32 {
    (100 * u32::from(cores) / 12).clamp(100, 500)
}
