//! The division of the memory budget.

use super::cores::CORE_BYTES;
use super::{KIB, MEMORY_BUDGET_MIN_BYTES, MIB, VALUE_MAX_BYTES, VALUE_PART_OF_BUDGET};

/// The most memory for the receive buffers of one core: what a fast network fills in a few turns.
const RECEIVE_RING_MAX_BYTES: u64 = 32 * MIB;
const RECEIVE_BUFFER_MAX_BYTES: u64 = 16 * KIB;
const RECEIVE_BUFFER_MIN_BYTES: u64 = 4 * KIB;
/// Upper bounds of other lines. More would not make anything faster; the caches use the memory better.
const TURNS_PER_CORE_MAX_BYTES: u64 = 256 * MIB;
const LOG_TAIL_PER_SHARD_MAX_BYTES: u64 = 64 * MIB;
const COLD_LOADS_PER_CORE_MAX_BYTES: u64 = 256 * MIB;

/// How the memory budget is divided. Each line is for the whole node, in bytes, and the lines add up to the
/// budget. `block_cache` and `hot_cache` are bounds only together. The lines of the buffers need not hold a
/// value of `value_max`, so a value near that limit can take the process over the budget for a moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    pub budget: u64,
    pub cores: u16,
    pub shards: u16,
    /// RocksDB's blocks, indexes and filters. The cache's capacity follows the files: it is often less than
    /// this, and up to a quarter more if indexes and filters need that.
    pub block_cache: u64,
    /// The shards' memtables, including immutable and flushed ones that are still in memory.
    pub memtables: u64,
    /// The shards' caches of rows and elements. They also get what the block cache leaves of its line.
    pub hot_cache: u64,
    /// The buffers provided to the kernel for receiving from sockets.
    pub receive_rings: u64,
    /// Partially received commands, counted for the node, not per core. At least a third of `value_max`.
    pub query_buffers: u64,
    /// Replies that have not been sent. At least a third of `value_max`.
    pub output_buffers: u64,
    /// Effects of the current turns, and log frames being written. At least a third of `value_max`.
    pub turns: u64,
    /// Newest records of the logs, kept in memory for replicas.
    pub log_tail: u64,
    /// Values being read from disk.
    pub cold_loads: u64,
    pub replication: u64,
    /// Latches, slot tables, the state of connections, and what each core takes whatever its load.
    pub tables: u64,
    /// The largest value a client may store.
    pub value_max: u64,
}

impl MemoryBudget {
    /// Divides a budget in bytes. Buffers come first. The memtables get 28 percent of the rest, and block cache
    /// and hot cache share the remainder 2 : 1. On large machines, that is about 23, 40 and 20 percent of the
    /// budget.
    pub fn from_budget(budget: u64, cores: u16, shards: u16) -> Result<MemoryBudget, String> {
        assert!(cores > 0 && shards > 0, "a node has cores and shards");
        if budget < MEMORY_BUDGET_MIN_BYTES {
            return Err(format!(
                "a memory budget of {budget} bytes is too small: at least {MEMORY_BUDGET_MIN_BYTES} \
                 ({} MiB) are needed",
                MEMORY_BUDGET_MIN_BYTES / MIB
            ));
        }
        let percent = |part: u64| (u128::from(budget) * u128::from(part) / 100) as u64;
        let (per_core, per_shard) = (u64::from(cores), u64::from(shards));
        let value_max = VALUE_MAX_BYTES.min(budget / VALUE_PART_OF_BUDGET);
        let receive_rings = percent(4).min(per_core * RECEIVE_RING_MAX_BYTES);
        let query_buffers = percent(3).max(value_max / 3);
        let output_buffers = percent(4).max(value_max / 3);
        let turns = percent(2).min(per_core * TURNS_PER_CORE_MAX_BYTES).max(value_max / 3);
        let log_tail = percent(1).min(per_shard * LOG_TAIL_PER_SHARD_MAX_BYTES);
        let cold_loads = percent(2).min(per_core * COLD_LOADS_PER_CORE_MAX_BYTES);
        let (replication, tables) = (percent(1), (per_core * CORE_BYTES).clamp(percent(3), percent(25)));
        let buffers = receive_rings + query_buffers + output_buffers + turns + log_tail;
        let rest = budget - buffers - cold_loads - replication - tables;
        let memtables = rest / 100 * 28;
        let hot_cache = (rest - memtables) / 3;
        let divided = MemoryBudget {
            budget,
            cores,
            shards,
            block_cache: rest - memtables - hot_cache,
            memtables,
            hot_cache,
            receive_rings,
            query_buffers,
            output_buffers,
            turns,
            log_tail,
            cold_loads,
            replication,
            tables,
            value_max,
        };
        assert_eq!(
            divided.lines().iter().map(|(_, bytes)| bytes).sum::<u64>(),
            budget,
            "the lines are the budget"
        );
        Ok(divided)
    }

    /// All lines with their names, for INFO, the metrics and the log.
    pub fn lines(&self) -> [(&'static str, u64); 11] {
        [
            ("block_cache", self.block_cache),
            ("memtables", self.memtables),
            ("hot_cache", self.hot_cache),
            ("receive_rings", self.receive_rings),
            ("query_buffers", self.query_buffers),
            ("output_buffers", self.output_buffers),
            ("turns", self.turns),
            ("log_tail", self.log_tail),
            ("cold_loads", self.cold_loads),
            ("replication", self.replication),
            ("tables", self.tables),
        ]
    }

    /// One core's share of a line, in bytes.
    pub fn per_core(&self, line: u64) -> u64 {
        line / u64::from(self.cores)
    }

    /// One shard's share of a line, in bytes.
    pub fn per_shard(&self, line: u64) -> u64 {
        line / u64::from(self.shards)
    }

    /// Number of receive buffers per core, a power of two, and the size of each in bytes.
    pub fn receive_buffers_per_core(&self) -> (u16, u32) {
        let share = self.per_core(self.receive_rings);
        let bytes = (share / 128).clamp(RECEIVE_BUFFER_MIN_BYTES, RECEIVE_BUFFER_MAX_BYTES);
        let bytes = 1 << bytes.ilog2();
        let count = (share / bytes).clamp(1, 32 * KIB);
        (1 << count.ilog2(), bytes as u32)
    }
}
