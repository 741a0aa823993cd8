//! Writes the sections of INFO. Redis's field names are used only for what exists here and is true.
//!
//! Pure: figures in, text out, apart from reading /proc.

use super::figures::{Figures, Lines, Tables};
use super::replication;
use crate::admin::memory::Used;
use crate::admin::module;
use crate::admin::{REDIS_VERSION, process, server};
use crate::request::node::{KeyCount, Node};
use haypile_base::config::machine_bytes;
use haypile_base::disk_budget::DiskBudget;
use haypile_base::metrics::commands::command_of;
use haypile_base::resp::args::Args;
use haypile_base::slot::ShardId;
use haypile_commands::acl::log::{self, Reason};
use haypile_commands::program::registry;
use haypile_commands::pubsub::Space;
use haypile_engine::scheduler::messages::TableKeys;
use haypile_storage::store::row::Kind;
use std::collections::BTreeMap;
use std::time::Duration;

/// Writes one section, its title first.
type Section = fn(&Figures<'_>, &mut Lines);

/// In the order in which INFO prints them.
const SECTIONS: [(&str, Section); 19] = [
    ("server", server),
    ("data", data),
    ("clients", clients),
    ("memory", memory),
    ("persistence", persistence),
    ("stats", stats),
    ("replication", replication::lines),
    ("cpu", cpu),
    ("hotkeys", hotkeys),
    ("modules", modules),
    ("commandstats", commandstats),
    ("command_exec_count", command_exec_count),
    ("errorstats", errorstats),
    ("latencystats", latencystats),
    ("cluster", cluster),
    ("haypile", haypile),
    ("disks", super::disks::lines),
    ("damage", super::damage::lines),
    ("keyspace", |figures, lines| keyspace_lines(figures.tables, figures.counted, lines)),
];

/// Sections that need the statistics by command. As in Redis, they are shown only when asked for.
pub const NEED_COMMANDS: [&str; 3] = ["commandstats", "latencystats", "command_exec_count"];

/// The sections that a call asks for. Unknown names are ignored.
pub fn wanted(args: &Args<'_>) -> Vec<&'static str> {
    let said = |words: &[&str]| (1..args.len()).any(|at| words.iter().any(|word| args.is(at, word)));
    let usual = args.len() == 1 || said(&["default"]);
    let every = said(&["all", "everything"]);
    let names = SECTIONS.iter().map(|(name, _)| *name);
    names.filter(|name| every || (usual && !NEED_COMMANDS.contains(name)) || said(&[name])).collect()
}

/// The wanted sections, separated by empty lines.
pub fn text(figures: &Figures<'_>) -> String {
    let mut lines = Lines::default();
    for (_, write) in SECTIONS.iter().filter(|(name, _)| figures.wanted.contains(name)) {
        write(figures, &mut lines);
    }
    lines.into_text()
}

/// The keyspace section alone.
pub fn keyspace(tables: &Tables, counted: &KeyCount) -> String {
    let mut lines = Lines::default();
    keyspace_lines(tables, counted, &mut lines);
    lines.into_text()
}

/// Redis's lines, then Pika's: when the last count started, how long it took, and what the last finished one
/// found.
fn keyspace_lines(tables: &Tables, counted: &KeyCount, lines: &mut Lines) {
    lines.title("Keyspace");
    for (table, TableKeys { keys, expires, .. }) in tables.iter().filter(|(_, keys)| keys.keys > 0) {
        // As in Redis, an average of 0 means that it is not known. Without the field, pika_exporter would read on
        // into Pika's lines.
        lines.field(&format!("db{}", table.0), format_args!("keys={keys},expires={expires},avg_ttl=0"));
    }
    lines.for_pika("Time", date_and_time(counted.started_ms / 1000));
    lines.for_pika(
        "Duration",
        match (counted.running, counted.duration_ms) {
            (true, _) => " In Processing".into(),
            (false, Some(duration_ms)) => format!(" {}s", duration_ms / 1000),
            (false, None) => " In Waiting".into(),
        },
    );
    for ((table, kind), TableKeys { keys, expires, expired }) in &counted.keys {
        // Pika's tools do not know these types.
        if matches!(kind, Kind::Json | Kind::Bloom) && keys + expired == 0 {
            continue;
        }
        let name = format!("db{} {}", table.0, pikas_name(*kind));
        lines.for_pika("Keys", format_args!("{name}_keys={keys}, expires={expires}, invalid_keys={expired}"));
    }
}

fn uptime_s(node: &Node) -> u64 {
    node.monotonic_ms.saturating_sub(node.started_ms) / 1000
}

fn server(figures: &Figures<'_>, lines: &mut Lines) {
    let node = figures.node;
    let uptime_s = uptime_s(node);
    lines.title("Server");
    lines.field("redis_version", REDIS_VERSION);
    lines.field("haypile_version", env!("CARGO_PKG_VERSION"));
    lines.field("redis_git_sha1", "00000000");
    lines.field("redis_git_dirty", 0);
    // Pika's tools know only versions of Pika.
    lines.field("pika_version", "3.4.0");
    lines.field("redis_mode", if figures.is_cluster() { "cluster" } else { "standalone" });
    lines.field("os", process::system());
    lines.field("arch_bits", usize::BITS);
    lines.field("multiplexing_api", node.config.io_backend.word());
    lines.field("process_id", std::process::id());
    lines.field("process_supervised", "no");
    lines.field("run_id", &node.run_id);
    lines.field("tcp_port", node.config.port);
    lines.field("thread_num", node.cores);
    lines.field("server_id", &node.run_id);
    lines.field("server_time_usec", server::wall_clock().as_micros());
    lines.field("uptime_in_seconds", uptime_s);
    lines.field("uptime_in_days", uptime_s / (24 * 3600));
    let file = node.config_file.as_ref().map(|file| file.display().to_string());
    lines.field("config_file", file.unwrap_or_default());
    let executable = std::env::current_exe().map(|path| path.display().to_string());
    lines.field("executable", executable.unwrap_or_default());
    lines.field("io_threads_active", 0);
}

/// A section of Pika's, summed over all shards.
fn data(figures: &Figures<'_>, lines: &mut Lines) {
    let total = figures.total;
    lines.title("Data");
    lines.bytes("db_size", total.sum(|shard| shard.files.live_bytes));
    lines.bytes("log_size", total.sum(|shard| shard.log_file_bytes));
    lines.field("compression", "lz4");
    lines.field("db_memtable_usage", total.sum(|shard| shard.files.memtable_bytes));
    lines.field("db_tablereader_usage", total.sum(|shard| shard.files.table_reader_bytes));
    let failed: Vec<String> = total
        .shards
        .iter()
        .filter(|shard| shard.files.background_errors > 0)
        .map(|shard| format!("shard{}", shard.shard))
        .collect();
    lines.field("db_fatal", u8::from(!failed.is_empty()));
    lines.field("db_fatal_msg", if failed.is_empty() { "NULL".to_owned() } else { failed.join(",") });
}

fn clients(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Clients");
    lines.field("connected_clients", figures.total.clients());
    lines.field("cluster_connections", figures.total.node_connections);
    lines.field("maxclients", figures.node.config.maxclients);
    lines.field("client_recent_max_input_buffer", figures.total.query_buffer_max_bytes);
    lines.field("client_recent_max_output_buffer", figures.total.output_buffer_max_bytes);
    lines.field("blocked_clients", figures.total.blocked_clients);
    lines.field("tracking_clients", figures.total.tracked.clients);
    lines.field("total_blocking_keys", figures.total.blocking_keys);
    lines.field("total_blocking_keys_on_nokey", figures.total.blocking_keys_on_nokey);
}

fn memory(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Memory");
    let (heap, used) = (process::heap(), Used::now(figures.total));
    lines.bytes("used_memory", used.total);
    let resident = process::resident_bytes();
    if let Some(resident) = resident {
        lines.bytes("used_memory_rss", resident);
    }
    if let Some(peak) = process::peak_bytes() {
        lines.bytes("used_memory_peak", peak);
    }
    lines.field("used_memory_overhead", used.overhead());
    lines.field("used_memory_startup", figures.node.startup_bytes);
    lines.field("used_memory_dataset", used.dataset);
    lines.field("allocator_allocated", heap.allocated_bytes);
    lines.field("allocator_active", heap.active_bytes);
    lines.field("allocator_resident", heap.resident_bytes);
    if let Some(resident) = resident {
        let per_byte = resident as f64 / used.total.max(1) as f64;
        lines.field("mem_fragmentation_ratio", format!("{per_byte:.2}"));
    }
    if let Some(machine) = machine_bytes() {
        lines.bytes("total_system_memory", machine);
    }
    let (scripts, script_bytes) = registry::count_scripts();
    lines.field("number_of_cached_scripts", scripts);
    lines.bytes("used_memory_scripts", script_bytes as u64);
    let libraries = registry::libraries();
    lines
        .field("number_of_functions", libraries.iter().map(|library| library.functions.len()).sum::<usize>());
    lines.field("number_of_libraries", libraries.iter().count());
    lines.bytes("maxmemory", figures.node.config.memory_budget);
    lines.field("maxmemory_policy", figures.node.config.maxmemory_policy.word());
    lines.field("mem_clients_normal", figures.total.query_buffer_bytes + figures.total.output_buffer_bytes);
    lines.field("mem_allocator", "jemalloc");
}

/// The bounds on the disk, and how much of each is used. Nothing is measured while there is no bound.
fn disk_bound_lines(figures: &Figures<'_>, lines: &mut Lines) {
    let config = &figures.node.config;
    lines.field("max_disk_bytes", config.max_disk_bytes);
    let Some(node) = figures.node.published.as_ref().map(|published| published.disk_use.node()) else {
        return;
    };
    let Some(usage) = node.usage else { return };
    let data_bytes = |of| usage.data.get(&of).map_or(0, |data| data.bytes);
    if let Some(budget) = DiskBudget::of(config.max_disk_bytes, config.open_shards) {
        lines.field("used_disk_bytes", usage.disk_bytes);
        lines.field("max_data_bytes", budget.data_bytes);
        lines.field("used_data_bytes", data_bytes(None));
    }
    for (table, max_bytes) in node.table_bounds {
        let bytes = format!("used_data_bytes={},max_data_bytes={max_bytes}", data_bytes(Some(table)));
        lines.field(&format!("table{}", table.0), bytes);
    }
}

fn persistence(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Persistence");
    let is_loading = figures.node.status().is_loading;
    lines.field("loading", u8::from(is_loading));
    lines.field("async_loading", 0);
    if is_loading {
        lines.field(
            "loading_start_time",
            server::wall_clock().as_secs().saturating_sub(uptime_s(figures.node)),
        );
        // Clients retry after this time. Loading seldom takes more than a moment.
        lines.field("loading_eta_seconds", 1);
    }
    let saves = figures.node.saves.lock().clone();
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs() as i64);
    lines.field("rdb_last_save_time", saves.saved_s);
    lines.field("rdb_changes_since_last_save", unsaved(figures, saves.saved_lsns));
    lines.field("rdb_bgsave_in_progress", u8::from(saves.began.is_some()));
    lines.field("rdb_last_bgsave_status", if saves.error.is_some() { "err" } else { "ok" });
    lines.field("rdb_last_bgsave_time_sec", seconds(saves.took));
    lines.field("rdb_current_bgsave_time_sec", seconds(saves.began.map(|began| began.elapsed())));
    lines.field("rdb_saves", saves.count);
    lines.field("backup_copied_bytes", saves.copied.0);
    lines.field("backup_bytes", saves.copied.1);
    lines.field("last_backup", saves.path.map(|path| path.display().to_string()).unwrap_or_default());
    lines.field("last_backup_error", saves.error.unwrap_or_default());
    archive(figures, lines);
    lines.field("aof_enabled", 1);
    lines.field("aof_rewrite_in_progress", 0);
    // A write that fails for any other reason ends the process.
    let full = figures.total.shards.iter().any(|shard| shard.full);
    lines.field("aof_last_write_status", if full { "err" } else { "ok" });
}

fn archive(figures: &Figures<'_>, lines: &mut Lines) {
    let archived = figures.node.archive.lock().clone();
    lines.field("archive_enabled", u8::from(archived.is_on));
    if archived.is_on {
        lines.field("archive_until", archived.until_ms / 1000);
        lines.field("archive_last_base", archived.base_ms / 1000);
        lines.field("archive_waiting_bytes", archived.waiting_bytes);
        lines.field("archive_last_error", archived.errors.into_values().next().unwrap_or_default());
    }
}

fn stats(figures: &Figures<'_>, lines: &mut Lines) {
    let total = figures.total;
    lines.title("Stats");
    lines.field("total_connections_received", total.connections_received);
    // A forwarded command counts once in a cluster: at the node to which its client has sent it.
    let (commands, per_second) = match figures.node.is_in_cluster() {
        true => (total.client_commands(), total.client_ops_per_second),
        false => (total.commands, total.ops_per_second),
    };
    lines.field("total_commands_processed", commands);
    lines.field("instantaneous_ops_per_sec", per_second);
    lines.field("cluster_commands_processed", total.commands - commands);
    lines.field("total_net_input_bytes", total.input_bytes);
    lines.field("total_net_output_bytes", total.output_bytes);
    if let Some(written) = process::DiskWrites::now() {
        lines.field("total_disk_written_bytes", written.bytes);
        let amplification = written.amplification(total.input_bytes).unwrap_or(0.0);
        lines.field("write_amplification", format!("{amplification:.2}"));
    }
    let kilobytes = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    lines.field("instantaneous_input_kbps", kilobytes(total.input_bytes_per_second));
    lines.field("instantaneous_output_kbps", kilobytes(total.output_bytes_per_second));
    lines.field("rejected_connections", total.connections_rejected);
    let (full_syncs, partial_syncs) = figures.node.status().syncs();
    lines.field("sync_full", full_syncs);
    lines.field("sync_partial_ok", partial_syncs);
    lines.field("expired_keys", total.expired_keys);
    lines.field("expire_lag_ms", total.expire_lag_ms);
    lines.field("expired_subkeys", total.expired_fields);
    lines.field("evicted_keys", total.evicted_keys);
    lines.field("evicted_clients", total.evicted_clients);
    lines.field("is_bgsaving", if figures.node.saves.is_under_way() { "Yes" } else { "No" });
    lines.field("is_scaning_keyspace", if figures.counted.running { "Yes" } else { "No" });
    let compacts = total.sum(|shard| shard.files.running_compactions) > 0;
    lines.field("is_compact", if compacts { "Yes" } else { "No" });
    lines.field("compact_cron", "");
    lines.field("slow_logs_count", total.slow_logged);
    lines.field("keyspace_hits", total.keyspace_hits);
    lines.field("keyspace_misses", total.keyspace_misses);
    for (name, space) in [
        ("pubsub_channels", Space::Channels),
        ("pubsub_patterns", Space::Patterns),
        ("pubsubshard_channels", Space::ShardChannels),
    ] {
        lines.field(name, figures.node.audience.count(space));
    }
    lines.field("tracking_total_keys", total.tracked.keys);
    lines.field("tracking_total_items", total.tracked.readers);
    lines.field("tracking_total_prefixes", total.tracked.prefixes);
    lines.field("total_error_replies", total.errors.total());
    lines.field("total_reads_processed", total.receives);
    lines.field("total_writes_processed", total.sends);
    for (name, reason) in [
        ("acl_access_denied_auth", Reason::Login),
        ("acl_access_denied_cmd", Reason::Command),
        ("acl_access_denied_key", Reason::Key),
        ("acl_access_denied_channel", Reason::Channel),
    ] {
        lines.field(name, log::refused(reason));
    }
}

/// Log records since the last backup that has succeeded, or since the start. `saved`: the logs' ends in that backup, added
/// up.
fn unsaved(figures: &Figures<'_>, saved: Option<u64>) -> u64 {
    let before = saved.unwrap_or_else(|| figures.total.sum(|shard| shard.started_lsn));
    figures.total.sum(|shard| shard.written_lsn).saturating_sub(before)
}

fn cpu(_: &Figures<'_>, lines: &mut Lines) {
    lines.title("CPU");
    if let Some(time) = process::cpu_time() {
        lines.field("used_cpu_sys", format!("{:.6}", time.system));
        lines.field("used_cpu_user", format!("{:.6}", time.user));
        lines.field("used_cpu_sys_children", format!("{:.6}", time.system_children));
        lines.field("used_cpu_user_children", format!("{:.6}", time.user_children));
    }
}

fn hotkeys(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Hotkeys");
    if let Some(session) = &*figures.node.hot_keys.session() {
        lines.field("hotkeys-tracking-active", u8::from(session.recording.is_active()));
    }
}

fn modules(_: &Figures<'_>, lines: &mut Lines) {
    lines.title("Modules");
    for (name, _) in module::MODULES {
        let version = module::VERSION;
        lines.field(
            "module",
            format_args!("name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]"),
        );
    }
}

fn commandstats(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Commandstats");
    for (name, stat) in figures.commands.sorted() {
        let (calls, usec) = (stat.times.count(), stat.times.nanos() / 1000);
        let per_call = usec as f64 / calls.max(1) as f64;
        let (rejected, failed) = (stat.rejected, stat.failed);
        let text = format!(
            "calls={calls},usec={usec},usec_per_call={per_call:.2},rejected_calls={rejected},failed_calls={failed}"
        );
        lines.field(&format!("cmdstat_{name}"), text);
    }
}

/// A section of Pika's, which does not tell subcommands apart.
fn command_exec_count(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Command_Exec_Count");
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for (name, stat) in figures.commands.sorted() {
        *counts.entry(command_of(&name).to_ascii_uppercase()).or_default() += stat.times.count();
    }
    counts.iter().for_each(|(name, count)| lines.field(name, count));
}

fn latencystats(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Latencystats");
    for (name, stat) in figures.commands.sorted().into_iter().filter(|(_, stat)| stat.times.count() > 0) {
        let at = |quantile| stat.times.at_quantile(quantile) as f64;
        let text = format!("p50={:.3},p99={:.3},p99.9={:.3}", at(0.5), at(0.99), at(0.999));
        lines.field(&format!("latency_percentiles_usec_{name}"), text);
    }
}

fn errorstats(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Errorstats");
    for (kind, count) in figures.total.errors.kinds() {
        lines.field(&format!("errorstat_{}", kind.replace([':', '#'], "_")), format!("count={count}"));
    }
}

fn cluster(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Cluster");
    lines.field("cluster_enabled", u8::from(figures.is_cluster()));
}

/// Figures that only this server has: totals, then one line per core and per shard.
fn haypile(figures: &Figures<'_>, lines: &mut Lines) {
    let total = figures.total;
    lines.title("Haypile");
    lines.field("cores", figures.node.cores);
    lines.field("shards", figures.node.map.shards().count());
    lines.field("slots", figures.node.map.slots());
    lines.field("hops", total.hops);
    lines.field("connections_moved", total.connections_moved);
    lines.field("cold_reads", total.cold_reads);
    lines.field("long_commands", total.long_commands);
    lines.field("distributed_transactions", total.distributed_transactions);
    lines.field("distributed_retries", total.distributed_retries);
    lines.field("distributed_in_doubt", total.distributed_in_doubt);
    lines.field("non_atomic_writes", total.non_atomic_writes);
    lines.field("turns", total.turns);
    lines.field("turn_max_us", total.turn_max_us);
    let log = total.log();
    lines.field("log_bytes", log.bytes);
    lines.field("log_writes", log.writes);
    lines.field("log_syncs", log.syncs);
    lines.field("log_write_max_us", log.write_max_us);
    lines.field("frames", log.frames);
    lines.field("memtable_switches", log.memtable_switches);
    lines.field("memtable_bytes", total.sum(|shard| shard.files.memtable_bytes));
    lines.field("hot_cache_bytes", total.sum(|shard| shard.hot_cache_bytes));
    lines.field("garbage_waiting", total.sum(|shard| shard.garbage.waiting));
    lines.field("garbage_freed", total.sum(|shard| shard.garbage.freed));
    lines.field("garbage_left", total.sum(|shard| shard.garbage.left));
    lines.field("file_bytes", total.sum(|shard| shard.files.live_bytes));
    disk_bound_lines(figures, lines);
    lines.field("query_buffer_bytes", total.query_buffer_bytes);
    lines.field("output_buffer_bytes", total.output_buffer_bytes);
    core_lines(figures, lines);
    shard_lines(figures, lines);
}

fn core_lines(figures: &Figures<'_>, lines: &mut Lines) {
    for (number, core) in figures.cores.iter().enumerate() {
        lines.field(
            &format!("core{number}"),
            format!(
                "commands={},ops_per_second={},connections={},hops={},turns={},turn_max_us={},\
                 cold_reads={},long_commands={}",
                core.commands,
                core.ops_per_second,
                core.connections_now,
                core.hops,
                core.turns,
                core.turn_max_us,
                core.cold_reads,
                core.long_commands,
            ),
        );
    }
}

fn shard_lines(figures: &Figures<'_>, lines: &mut Lines) {
    let mut shards: Vec<_> = figures.total.shards.iter().collect();
    shards.sort_by_key(|shard| shard.shard);
    for shard in shards {
        let files = &shard.files;
        lines.field(
            &format!("shard{}", shard.shard),
            format!(
                "core={},keys={},written_lsn={},durable_lsn={},persisted_lsn={},log_bytes={},log_writes={},\
                 log_syncs={},log_write_max_us={},memtable_bytes={},memtable_switches={},hot_cache_bytes={},\
                 file_bytes={},level0_files={},pending_compaction_bytes={},paced_at={},gated={}",
                figures.node.map.owner(ShardId(shard.shard)).0,
                shard.keys,
                shard.written_lsn,
                shard.durable_lsn,
                shard.persisted_lsn,
                shard.log.bytes,
                shard.log.writes,
                shard.log.syncs,
                shard.log.write_max_us,
                files.memtable_bytes,
                shard.log.memtable_switches,
                shard.hot_cache_bytes,
                files.live_bytes,
                files.level0_files,
                files.pending_compaction_bytes,
                shard.paced_at.unwrap_or(0.0) as u64,
                shard.gated,
            ),
        );
    }
}

fn pikas_name(kind: Kind) -> &'static str {
    match kind {
        Kind::String => "Strings",
        Kind::Hash => "Hashes",
        Kind::List => "Lists",
        Kind::Set => "Sets",
        Kind::SortedSet => "Zsets",
        Kind::Stream => "Streams",
        Kind::Json => "Json",
        Kind::Bloom => "Bloom",
    }
}

/// Formats a time in UTC, with Howard Hinnant's `civil_from_days`.
fn date_and_time(epoch_s: u64) -> String {
    let (day, second) = (epoch_s / 86_400, epoch_s % 86_400);
    let shifted = day + 719_468;
    let (era, of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_calendar() {
        // From `date -u -d @N`.
        for (epoch_s, text) in [
            (0, "1970-01-01 00:00:00"),
            (951_782_400, "2000-02-29 00:00:00"),
            (1_700_000_060, "2023-11-14 22:14:20"),
            (4_107_542_399, "2100-02-28 23:59:59"),
            (4_107_542_400, "2100-03-01 00:00:00"),
        ] {
            assert_eq!(date_and_time(epoch_s), text);
        }
    }
}
