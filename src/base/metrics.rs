//! The counters of one core: plain numbers, changed only by their core and copied when asked for.

pub mod commands;
pub mod errors;
pub mod latency;
pub mod micros;
pub mod ranking;
pub mod recording;
pub mod shard;
pub mod slow;

use crate::resp::reply::Reply;
use commands::CommandStats;
use errors::ErrorCounts;
use micros::Micros;
use shard::{LogCounters, ShardStats};

/// What one core has done since the start or the last CONFIG RESETSTAT. Fields marked as filled in are set
/// only in the copy that is reported.
#[derive(Clone, Debug, Default)]
pub struct CoreStats {
    pub connections_now: u64,
    pub connections_received: u64,
    pub connections_rejected: u64,
    /// Connections that moved here from other cores.
    pub connections_moved: u64,
    pub commands: u64,
    /// Commands that ran on another core than their connection's.
    pub hops: u64,
    pub input_bytes: u64,
    pub output_bytes: u64,
    /// Number of receives from clients, and of sends to them.
    pub receives: u64,
    pub sends: u64,
    /// Lookups by reading commands that found a key, and that found none.
    pub keyspace_hits: u64,
    pub keyspace_misses: u64,
    pub expired_keys: u64,
    pub evicted_keys: u64,
    /// Clients that were disconnected because of `maxmemory-clients`.
    pub evicted_clients: u64,
    /// Expired fields of hashes.
    pub expired_fields: u64,
    /// How long the oldest expired key has been waiting for its deletion; 0 if deletion keeps up. Filled in.
    pub expire_lag_ms: u64,
    /// Clients in a blocking command. Filled in.
    pub blocked_clients: u64,
    /// Keys that they wait for, and those of them whose deletion ends a wait. Filled in.
    pub blocking_keys: u64,
    pub blocking_keys_on_nokey: u64,
    pub errors: ErrorCounts,
    /// Current entries of the slow log. Filled in.
    pub slow_logged: u64,
    pub turns: u64,
    /// Longest turn, in microseconds.
    pub turn_max_us: u64,
    /// Commands that waited for the disk.
    pub cold_reads: u64,
    /// Commands that ran on another thread because they were long.
    pub long_commands: u64,
    /// Current size of all buffers, in bytes. Filled in.
    pub query_buffer_bytes: u64,
    pub output_buffer_bytes: u64,
    /// Largest buffer of a single connection, in bytes. Filled in.
    pub query_buffer_max_bytes: u64,
    pub output_buffer_max_bytes: u64,
    /// Rates over the last second. Filled in.
    pub ops_per_second: u64,
    pub input_bytes_per_second: u64,
    pub output_bytes_per_second: u64,
    /// Filled in.
    pub tracked: Tracked,
    /// The core's shards. Filled in.
    pub shards: Vec<ShardStats>,
    /// The part of `connections_now` that links this node with others. Filled in.
    pub node_connections: u64,
    /// The part of `commands` that came on such links.
    pub node_commands: u64,
    /// In a cluster: `ops_per_second` without those. Filled in.
    pub client_ops_per_second: u64,
    /// The errors that clients got. Unlike `errors`, this includes the replies to commands that another node
    /// ran, and excludes the replies to other nodes.
    pub client_errors: ErrorCounts,
    /// Commands, transactions and scripts with keys on several nodes that this core has coordinated, and how often they
    /// had to begin again.
    pub distributed_transactions: u64,
    pub distributed_retries: u64,
    /// Writes in a cluster of which a failure could have left a part. Filled in.
    pub non_atomic_writes: u64,
    /// Transactions that are prepared here, and whose coordinator is gone; and a line about each of the oldest. Filled in.
    pub distributed_in_doubt: u64,
    pub oldest_in_doubt: Vec<String>,
}

/// Statistics of CLIENT TRACKING.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tracked {
    pub clients: u64,
    pub prefixes: u64,
    pub keys: u64,
    /// Sum over these keys of the clients that have read them.
    pub readers: u64,
}

/// Key lookups of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LookUps {
    pub hits: u64,
    pub misses: u64,
}

impl LookUps {
    pub fn note(&mut self, found: bool) {
        *(if found { &mut self.hits } else { &mut self.misses }) += 1;
    }

    pub fn and(self, other: LookUps) -> LookUps {
        LookUps { hits: self.hits + other.hits, misses: self.misses + other.misses }
    }
}

/// The stages of a core's turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnStage {
    /// The system call of the socket ring.
    Ring,
    /// Commands run.
    Run,
    /// The log is written.
    Commit,
    /// Replies and messages are sent.
    Send,
}

impl TurnStage {
    pub const ALL: [TurnStage; 4] = [TurnStage::Ring, TurnStage::Run, TurnStage::Commit, TurnStage::Send];

    pub fn name(self) -> &'static str {
        match self {
            TurnStage::Ring => "ring",
            TurnStage::Run => "run",
            TurnStage::Commit => "commit",
            TurnStage::Send => "send",
        }
    }
}

/// Distributions of durations on one core.
#[derive(Clone, Debug, Default)]
pub struct CoreTimes {
    /// Duration of each stage, in turns in which something was done.
    pub turns: [Micros; 4],
    /// From a command's cache miss until it runs again.
    pub cold_waits: Micros,
    /// Duration of log syncs, by shard.
    pub syncs: Vec<(u16, Micros)>,
}

/// All statistics of a core.
#[derive(Clone, Debug, Default)]
pub struct CoreReport {
    pub stats: CoreStats,
    pub commands: CommandStats,
    pub times: CoreTimes,
}

impl CoreStats {
    /// Adds another core's figures: sums, or maxima where the name says so.
    pub fn add(&mut self, other: &CoreStats) {
        macro_rules! sum {
            ($($field:ident),*) => { $(self.$field += other.$field;)* };
        }
        sum!(
            connections_now,
            connections_received,
            connections_rejected,
            connections_moved,
            commands,
            hops,
            input_bytes,
            output_bytes,
            receives,
            sends,
            keyspace_hits,
            keyspace_misses,
            expired_keys,
            evicted_keys,
            evicted_clients,
            expired_fields,
            blocked_clients,
            blocking_keys,
            blocking_keys_on_nokey,
            slow_logged,
            turns,
            cold_reads,
            long_commands,
            query_buffer_bytes,
            output_buffer_bytes,
            ops_per_second,
            input_bytes_per_second,
            output_bytes_per_second,
            node_connections,
            node_commands,
            client_ops_per_second,
            distributed_transactions,
            distributed_retries,
            non_atomic_writes,
            distributed_in_doubt
        );
        self.oldest_in_doubt.extend_from_slice(&other.oldest_in_doubt);
        self.query_buffer_max_bytes = self.query_buffer_max_bytes.max(other.query_buffer_max_bytes);
        self.output_buffer_max_bytes = self.output_buffer_max_bytes.max(other.output_buffer_max_bytes);
        self.expire_lag_ms = self.expire_lag_ms.max(other.expire_lag_ms);
        self.turn_max_us = self.turn_max_us.max(other.turn_max_us);
        self.tracked.clients += other.tracked.clients;
        self.tracked.prefixes += other.tracked.prefixes;
        self.tracked.keys += other.tracked.keys;
        self.tracked.readers += other.tracked.readers;
        self.errors.add(&other.errors);
        self.client_errors.add(&other.client_errors);
        self.shards.extend_from_slice(&other.shards);
    }

    /// The connections of clients, without the links between nodes.
    pub fn clients(&self) -> u64 {
        self.connections_now.saturating_sub(self.node_connections)
    }

    /// The commands that clients sent to this node. Summed over all nodes, a forwarded command counts once.
    pub fn client_commands(&self) -> u64 {
        self.commands.saturating_sub(self.node_commands)
    }

    /// Counts a reply to a client; returns whether it is an error.
    #[inline]
    pub fn note_reply(&mut self, reply: &Reply) -> bool {
        if let Reply::Error(error) = reply {
            self.errors.note(error);
        }
        matches!(reply, Reply::Error(_))
    }

    /// Counts the lookups of a reading command.
    pub fn note_look_ups(&mut self, look_ups: LookUps) {
        self.keyspace_hits += look_ups.hits;
        self.keyspace_misses += look_ups.misses;
    }

    /// Sum of the log counters of the core's shards.
    pub fn log(&self) -> LogCounters {
        let mut sum = LogCounters::default();
        self.shards.iter().for_each(|shard| sum.add(&shard.log));
        sum
    }

    /// Sum of one figure over the core's shards.
    pub fn sum(&self, figure: impl Fn(&ShardStats) -> u64) -> u64 {
        self.shards.iter().map(figure).sum()
    }

    /// CONFIG RESETSTAT: resets the counters; the number of current connections stays.
    pub fn reset(&mut self) {
        *self = CoreStats { connections_now: self.connections_now, ..CoreStats::default() };
    }
}
