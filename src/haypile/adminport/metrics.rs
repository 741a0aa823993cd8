//! The `/metrics` page: names and help texts of all metrics, and where their values come from.

use super::page::{Kind, Page};
use super::{damage, disks, limited, process, tolerance};
use haypile_base::clock::boot_ms;
use haypile_base::limits::MemoryBudget;
use haypile_base::metrics::commands::CommandStat;
use haypile_base::metrics::shard::ShardStats;
use haypile_base::metrics::{CoreReport, CoreStats, TurnStage};
use haypile_cluster::overview::SharedOverview;
use haypile_cluster::registry::AnyRegistry;
use haypile_replication::archive::status::{Activity, ArchiveStatus};
use haypile_replication::protocol::status::{Link, ReplicaStatus, SharedStatus, Status};
use haypile_storage::checkpoint::status::Saves;
use haypile_storage::disks::Disks;
use haypile_storage::store::SharedMemory;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Facts about the node that do not come from its cores.
pub struct Facts {
    /// When the process started, milliseconds since the epoch.
    pub started_ms: u64,
    /// The memory budget.
    pub ledger: MemoryBudget,
    pub memory: SharedMemory,
    /// Status published by the replication thread.
    pub replication: Arc<SharedStatus>,
    pub saves: Arc<Saves>,
    pub archive: Arc<ArchiveStatus>,
    pub disks: Arc<Disks>,
    /// Where clients reach the node.
    pub address: String,
    /// None: it is in no cluster.
    pub overview: Option<Arc<SharedOverview>>,
    pub registry: Option<AnyRegistry>,
}

type Figure<T> = (&'static str, Kind, &'static str, fn(&T) -> f64);

/// Metrics with one sample per core.
const CORE: &[Figure<CoreStats>] = &[
    ("haypile_connections", Kind::Gauge, "Client connections.", |core| core.clients() as f64),
    ("haypile_connections_received_total", Kind::Counter, "Connections that came.", |core| {
        core.connections_received as f64
    }),
    ("haypile_connections_rejected_total", Kind::Counter, "Connections refused at maxclients.", |core| {
        core.connections_rejected as f64
    }),
    ("haypile_connections_moved_total", Kind::Counter, "Connections taken over from other cores.", |core| {
        core.connections_moved as f64
    }),
    ("haypile_commands_total", Kind::Counter, "Commands of the core's connections.", |core| {
        core.commands as f64
    }),
    ("haypile_hops_total", Kind::Counter, "Commands that another core ran.", |core| core.hops as f64),
    ("haypile_input_bytes_total", Kind::Counter, "Bytes received from clients.", |core| {
        core.input_bytes as f64
    }),
    ("haypile_output_bytes_total", Kind::Counter, "Bytes sent to clients.", |core| core.output_bytes as f64),
    ("haypile_keyspace_hits_total", Kind::Counter, "Look-ups that found a key.", |core| {
        core.keyspace_hits as f64
    }),
    ("haypile_keyspace_misses_total", Kind::Counter, "Look-ups that found none.", |core| {
        core.keyspace_misses as f64
    }),
    ("haypile_expired_keys_total", Kind::Counter, "Keys deleted because their time had come.", |core| {
        core.expired_keys as f64
    }),
    ("haypile_evicted_keys_total", Kind::Counter, "Keys evicted at a bound on the disk.", |core| {
        core.evicted_keys as f64
    }),
    (
        "haypile_evicted_clients_total",
        Kind::Counter,
        "Clients disconnected because of maxmemory-clients.",
        |core| core.evicted_clients as f64,
    ),
    ("haypile_error_replies_total", Kind::Counter, "Errors answered.", |core| core.errors.total() as f64),
    ("haypile_turns_total", Kind::Counter, "Turns in which something was done.", |core| core.turns as f64),
    ("haypile_turn_max_seconds", Kind::Gauge, "Longest turn since the start or CONFIG RESETSTAT.", |core| {
        core.turn_max_us as f64 / 1e6
    }),
    ("haypile_cold_reads_total", Kind::Counter, "Commands that waited for the disk.", |core| {
        core.cold_reads as f64
    }),
    ("haypile_long_commands_total", Kind::Counter, "Commands that ran away from their core.", |core| {
        core.long_commands as f64
    }),
    (
        "haypile_distributed_transactions_total",
        Kind::Counter,
        "Commands, transactions and scripts with keys on several nodes.",
        |core| core.distributed_transactions as f64,
    ),
    ("haypile_distributed_retries_total", Kind::Counter, "How often they had to begin again.", |core| {
        core.distributed_retries as f64
    }),
    ("haypile_distributed_in_doubt", Kind::Gauge, "Prepared transactions without a coordinator.", |core| {
        core.distributed_in_doubt as f64
    }),
    (
        "haypile_non_atomic_writes_total",
        Kind::Counter,
        "Writes in a cluster of which a failure could have left a part.",
        |core| core.non_atomic_writes as f64,
    ),
    ("haypile_query_buffer_bytes", Kind::Gauge, "Commands received in part.", |core| {
        core.query_buffer_bytes as f64
    }),
    ("haypile_output_buffer_bytes", Kind::Gauge, "Replies that wait for their client.", |core| {
        core.output_buffer_bytes as f64
    }),
];

/// Metrics with one sample per shard.
const SHARD: &[Figure<ShardStats>] = &[
    (
        "haypile_keys",
        Kind::Gauge,
        "Keys, estimated. In a cluster, those whose primary is this node.",
        |shard| shard.keys.saturating_sub(shard.replica_keys) as f64,
    ),
    (
        "haypile_replica_keys",
        Kind::Gauge,
        "In a cluster: copies of the keys of other primaries, estimated.",
        |shard| shard.replica_keys as f64,
    ),
    ("haypile_log_written_lsn", Kind::Gauge, "Last LSN in the log.", |shard| shard.written_lsn as f64),
    ("haypile_log_durable_lsn", Kind::Gauge, "Last LSN that is on disk.", |shard| shard.durable_lsn as f64),
    ("haypile_persisted_lsn", Kind::Gauge, "Last LSN that is in RocksDB's files.", |shard| {
        shard.persisted_lsn as f64
    }),
    ("haypile_log_bytes_total", Kind::Counter, "Bytes written to the log.", |shard| shard.log.bytes as f64),
    ("haypile_log_commits_total", Kind::Counter, "Writes to the log, one a turn.", |shard| {
        shard.log.writes as f64
    }),
    ("haypile_log_frames_total", Kind::Counter, "Records in the log, one a command.", |shard| {
        shard.log.frames as f64
    }),
    ("haypile_log_syncs_total", Kind::Counter, "Times the log was synced.", |shard| shard.log.syncs as f64),
    (
        "haypile_log_write_max_seconds",
        Kind::Gauge,
        "Longest time a write of the log held its core, since the start or CONFIG RESETSTAT.",
        |shard| shard.log.write_max_us as f64 / 1e6,
    ),
    (
        "haypile_memtable_switches_total",
        Kind::Counter,
        "Times memtables were handed over to be flushed.",
        |shard| shard.log.memtable_switches as f64,
    ),
    (
        "haypile_paced_writes_per_second",
        Kind::Gauge,
        "Writes let in while RocksDB is behind; 0: all.",
        |shard| shard.paced_at.unwrap_or(0.0),
    ),
    ("haypile_gated_commands", Kind::Gauge, "Writes that wait for RocksDB or the log.", |shard| {
        shard.gated as f64
    }),
    ("haypile_disk_full", Kind::Gauge, "1 while writes are refused because the disk is full.", |shard| {
        f64::from(u8::from(shard.full))
    }),
    ("haypile_hot_cache_bytes", Kind::Gauge, "Rows and elements cached by haypile.", |shard| {
        shard.hot_cache_bytes as f64
    }),
    ("haypile_memtable_bytes", Kind::Gauge, "Memtables, and what is kept of older ones.", |shard| {
        shard.files.memtable_bytes as f64
    }),
    ("haypile_immutable_memtables", Kind::Gauge, "Memtables that wait to be flushed.", |shard| {
        shard.files.immutable_memtables as f64
    }),
    ("haypile_level0_files", Kind::Gauge, "Files of level 0, most in one column family.", |shard| {
        shard.files.level0_files as f64
    }),
    ("haypile_pending_compaction_bytes", Kind::Gauge, "What compaction has to rewrite.", |shard| {
        shard.files.pending_compaction_bytes as f64
    }),
    (
        "haypile_garbage_waiting",
        Kind::Gauge,
        "Large collections that are gone and whose space is not given back yet.",
        |shard| shard.garbage.waiting as f64,
    ),
    (
        "haypile_garbage_freed_total",
        Kind::Counter,
        "Large collections that are gone and whose space was given back.",
        |shard| shard.garbage.freed as f64,
    ),
    (
        "haypile_garbage_left_total",
        Kind::Counter,
        "Large collections that are gone and whose space comes back only when old files are rewritten.",
        |shard| shard.garbage.left as f64,
    ),
    ("haypile_running_compactions", Kind::Gauge, "Compactions at work.", |shard| {
        shard.files.running_compactions as f64
    }),
    ("haypile_running_flushes", Kind::Gauge, "Memtables being written out.", |shard| {
        shard.files.running_flushes as f64
    }),
    (
        "haypile_data_bytes",
        Kind::Gauge,
        "What counts against max_disk_bytes as data; 0 without a bound.",
        |shard| shard.data_bytes as f64,
    ),
    ("haypile_file_bytes", Kind::Gauge, "RocksDB's files that are read.", |shard| {
        shard.files.live_bytes as f64
    }),
    (
        "haypile_rocksdb_background_errors_total",
        Kind::Counter,
        "Flushes and compactions that failed.",
        |shard| shard.files.background_errors as f64,
    ),
];

/// Formats the page.
pub fn page(facts: &Facts, reports: &[CoreReport]) -> String {
    let mut page = Page::default();
    node(&mut page, facts, reports);
    replication(&mut page, facts);
    archive(&mut page, facts);
    limited::samples(&mut page);
    damage::samples(&mut page, &facts.replication.damage());
    if let Some(overview) = facts.overview.as_ref().and_then(|overview| overview.look()) {
        tolerance::samples(&mut page, &overview, boot_ms());
        super::standby::samples(&mut page, &overview);
    }
    disks::samples(&mut page, &disks::figures(&facts.disks, reports));
    for &(name, kind, help, figure) in CORE {
        page.by_label((name, kind, help), "core", reports.iter().map(|of| figure(&of.stats)).enumerate());
    }
    for (name, kind, help, figure) in SHARD {
        page.family(name, *kind, help);
        for (core, report) in reports.iter().enumerate() {
            for shard in &report.stats.shards {
                page.sample(name, &[("core", &core), ("shard", &shard.shard)], figure(shard));
            }
        }
    }
    times(&mut page, reports);
    commands(&mut page, reports);
    page.finish()
}

fn node(page: &mut Page, facts: &Facts, reports: &[CoreReport]) {
    page.family("haypile_build_info", Kind::Gauge, "1; the label says which version this is.");
    page.sample("haypile_build_info", &[("version", &env!("CARGO_PKG_VERSION"))], 1);
    let help = "How the memory budget is divided.";
    page.by_label(("haypile_memory_limit_bytes", Kind::Gauge, help), "line", facts.ledger.lines());
    let help = "Lines of the budget whose use is counted.";
    page.by_label(("haypile_memory_used_bytes", Kind::Gauge, help), "line", memory_used(facts, reports));
    let help = "When the process started, since the epoch.";
    page.single("process_start_time_seconds", Kind::Gauge, help, facts.started_ms as f64 / 1e3);
    process::samples(page, reports.iter().map(|report| report.stats.input_bytes).sum());
}

/// The lines of the memory budget whose use is counted.
pub fn memory_used(facts: &Facts, reports: &[CoreReport]) -> [(&'static str, u64); 6] {
    let total =
        |figure: fn(&CoreStats) -> u64| reports.iter().map(|report| figure(&report.stats)).sum::<u64>();
    let (buffers, bytes) = facts.ledger.receive_buffers_per_core();
    [
        ("block_cache", facts.memory.cache_bytes() as u64),
        ("memtables", total(|core| core.sum(|shard| shard.files.memtable_bytes))),
        ("hot_cache", total(|core| core.sum(|shard| shard.hot_cache_bytes))),
        ("receive_rings", u64::from(buffers) * u64::from(bytes) * u64::from(facts.ledger.cores)),
        ("query_buffers", total(|core| core.query_buffer_bytes)),
        ("output_buffers", total(|core| core.output_buffer_bytes)),
    ]
}

fn replication(page: &mut Page, facts: &Facts) {
    let status = facts.replication.snapshot().clone();
    let help = "Records of the logs that replicas may have.";
    page.single("haypile_published_records", Kind::Gauge, help, status.offset);
    let help = "Copies of slots begun for replicas.";
    page.single("haypile_copies_begun_total", Kind::Counter, help, status.copies_begun);
    let help = "Of these, the ones read together with one that had begun before.";
    page.single("haypile_copies_joined_total", Kind::Counter, help, status.copies_joined);
    let help = "Records that were kept and dropped because this node's primary did not have them.";
    page.single("haypile_dropped_records_total", Kind::Counter, help, status.dropped_records);
    let help = "Keys fetched from this node's primary because only they differed from what this node had.";
    page.single("haypile_rewound_keys_total", Kind::Counter, help, status.rewound_keys);
    page.single("haypile_followers", Kind::Gauge, "Replicas of this node.", status.followers.len());
    let help = "Captures that read this node's logs: no replicas.";
    page.single("haypile_captures", Kind::Gauge, help, status.captures.len());
    type Figure = (&'static str, &'static str, fn(&ReplicaStatus) -> u64);
    let figures: [Figure; 3] = [
        (
            "haypile_follower_online",
            "1 while a replica has its copies and can store what it is sent.",
            |of| u64::from(of.online),
        ),
        ("haypile_follower_behind_records", "Records that a replica has not acknowledged.", |of| of.behind),
        ("haypile_follower_behind_bytes", "Bytes sent to a replica and not acknowledged.", |of| {
            of.unacknowledged_bytes
        }),
    ];
    let replicas = by_address(&status.followers);
    for (name, help, figure) in figures {
        page.family(name, Kind::Gauge, help);
        for of in replicas.values() {
            page.sample(name, &[("ip", &of.ip), ("port", &of.port)], figure(of));
        }
    }
    let name = "haypile_follower_behind_seconds";
    page.family(name, Kind::Gauge, "The age of the oldest record that a replica has not acknowledged.");
    for of in replicas.values() {
        page.sample(name, &[("ip", &of.ip), ("port", &of.port)], of.behind_ms as f64 / 1000.0);
    }
    let help = "1 while this node is a replica.";
    page.single("haypile_follows", Kind::Gauge, help, u8::from(status.following.is_some()));
    page.family("haypile_link_up", Kind::Gauge, "1 while the link to its primary is up.");
    if let Some(following) = &status.following {
        page.sample("haypile_link_up", &[], u8::from(following.link == Link::Connected));
    }
    slots(page, &status);
}

/// Replicas that announce the same address share their time series, which show the worst of them.
fn by_address(replicas: &[ReplicaStatus]) -> BTreeMap<(&str, u16), ReplicaStatus> {
    let mut all = BTreeMap::new();
    for of in replicas {
        let worst = all.entry((&*of.ip, of.port)).or_insert_with(|| of.clone());
        worst.online &= of.online;
        worst.behind_ms = worst.behind_ms.max(of.behind_ms);
        worst.behind = worst.behind.max(of.behind);
        worst.unacknowledged_bytes = worst.unacknowledged_bytes.max(of.unacknowledged_bytes);
    }
    all
}

/// Metrics that exist only with an archive.
fn archive(page: &mut Page, facts: &Facts) {
    let archived = facts.archive.lock().clone();
    if !archived.of_cluster.is_empty() {
        let help = "The last moment of the cluster's archive or scheduled backups; 0: none yet.";
        let times = archived.of_cluster.iter().map(|(kind, (time_ms, _))| (kind, *time_ms as f64 / 1e3));
        page.by_label(("haypile_cluster_backup_timestamp_seconds", Kind::Gauge, help), "kind", times);
        let help = "1 if the last attempt to add to them has failed.";
        let failing = archived.of_cluster.iter().map(|(kind, (_, why))| (kind, u8::from(why.is_some())));
        page.by_label(("haypile_cluster_backup_failing", Kind::Gauge, help), "kind", failing);
    }
    if !archived.is_on {
        return;
    }
    let help = "The last moment that the archive has; 0: nothing was sent since the start.";
    page.single("haypile_archive_until_timestamp_seconds", Kind::Gauge, help, archived.until_ms as f64 / 1e3);
    let help = "Log that is kept on this node's disk for the archive.";
    page.single("haypile_archive_waiting_bytes", Kind::Gauge, help, archived.waiting_bytes);
    let help = "Requests to the archive's store that failed and were sent again.";
    page.single("haypile_archive_retries_total", Kind::Counter, help, archived.retries);
    let help = "1 while this part of keeping the archive fails.";
    let failing = Activity::ALL.map(|part| (part.name(), u8::from(archived.errors.contains_key(&part))));
    page.by_label(("haypile_archive_failing", Kind::Gauge, help), "part", failing);
}

/// Metrics that exist only in sharding mode.
fn slots(page: &mut Page, status: &Status) {
    let Some(slots) = &status.slots else { return };
    let roles = [("primary", slots.primary), ("follower", slots.followed), ("leaving", slots.leaving)];
    page.by_label(("haypile_slots", Kind::Gauge, "Slots by what this node is to them."), "role", roles);
    let help = "1 while the link to a primary of some of its slots is up.";
    page.family("haypile_slot_link_up", Kind::Gauge, help);
    let mut links = BTreeMap::new();
    for (link, _) in &slots.links {
        *links.entry((&link.host, link.port)).or_insert(true) &= link.link == Link::Connected;
    }
    for ((host, port), is_up) in links {
        page.sample("haypile_slot_link_up", &[("ip", host), ("port", &port)], u8::from(is_up));
    }
}

fn times(page: &mut Page, reports: &[CoreReport]) {
    let name = "haypile_turn_stage_seconds";
    page.family(name, Kind::Histogram, "Parts of turns: sockets, commands, log and memtables, replies.");
    for (core, report) in reports.iter().enumerate() {
        for (stage, times) in TurnStage::ALL.iter().zip(&report.times.turns) {
            page.histogram(name, &[("core", &core), ("stage", &stage.name())], times);
        }
    }
    let name = "haypile_cold_wait_seconds";
    page.family(name, Kind::Histogram, "How long commands waited for the disk.");
    for (core, report) in reports.iter().enumerate() {
        page.histogram(name, &[("core", &core)], &report.times.cold_waits);
    }
    let name = "haypile_log_sync_seconds";
    page.family(name, Kind::Histogram, "How long syncs of the log took.");
    for (core, report) in reports.iter().enumerate() {
        for (shard, times) in &report.times.syncs {
            page.histogram(name, &[("core", &core), ("shard", shard)], times);
        }
    }
}

fn commands(page: &mut Page, reports: &[CoreReport]) {
    let name = "haypile_command_seconds";
    page.family(name, Kind::Histogram, "Commands by name, from when their core turned to them to the reply.");
    for (core, report) in reports.iter().enumerate() {
        for (command, stat) in report.commands.sorted() {
            page.histogram(name, &[("core", &core), ("command", &command)], &stat.times);
        }
    }
    type Count = (&'static str, &'static str, fn(&CommandStat) -> u64);
    let counts: [Count; 2] = [
        ("haypile_command_failed_total", "Commands answered with an error when they ran.", |stat| {
            stat.failed
        }),
        ("haypile_command_rejected_total", "Commands refused before they ran.", |stat| stat.rejected),
    ];
    for (name, help, count) in counts {
        page.family(name, Kind::Counter, help);
        for (core, report) in reports.iter().enumerate() {
            for (command, stat) in report.commands.sorted() {
                page.sample(name, &[("core", &core), ("command", &command)], count(stat));
            }
        }
    }
}
