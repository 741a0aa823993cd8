//! Responds to the requests that commands such as INFO, CLIENT LIST and CONFIG SET send to every core.

use super::client::{counts, list};
use super::core::Core;
use super::state::holding::{Holder, Pause};
use super::{distributed, rights};
use crate::admin::config;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::metrics::latency::Event;
use haypile_base::metrics::slow::CommandLog;
use haypile_base::metrics::{CoreReport, CoreStats};
use haypile_base::paging;
use haypile_base::slot::CoreId;
use haypile_commands::change::Parameters;
use haypile_engine::scheduler::messages::{ClientFilter, CoreRequest, CoreResponse, Message};

/// Responds to a request of the core or service thread `from`. Requests about keys go on to the shards.
pub(super) fn handle_request(core: &mut Core, from: CoreId, ticket: u64, request: CoreRequest) {
    let monotonic_ms = core.owner.context.clock.monotonic_ms();
    let response = match request {
        CoreRequest::ClientList(filter) => {
            let is_blocked = |conn| core.is_blocked(conn);
            CoreResponse::Clients(list::lines(&core.connections, &filter, monotonic_ms, is_blocked))
        }
        CoreRequest::ActiveClients { count } => {
            let is_blocked = |conn| core.is_blocked(conn);
            CoreResponse::Clients(list::active_lines(&core.connections, count, monotonic_ms, is_blocked))
        }
        CoreRequest::ClientKill { filter, by } => kill(core, &filter, by, monotonic_ms),
        CoreRequest::ClientUnblock { client, error } => {
            CoreResponse::Killed(u64::from(core.unblock(client, error)))
        }
        CoreRequest::ClientPause { until_ms, writes_only } => {
            let until_ms = (until_ms > 0).then(|| core.owner.context.clock.monotonic_past(until_ms));
            core.pause(until_ms.map(|until_ms| Pause { until_ms, writes_only }));
            CoreResponse::Done
        }
        CoreRequest::HoldWrites(hold) => core.hold_writes(Holder::Failover, hold),
        CoreRequest::HoldForBackup(hold) => core.hold_writes(Holder::Backup, hold),
        CoreRequest::Held { by } => {
            // A client that waits for its pause to take hold has nothing to wait for once that is over.
            let is_over = by.is_some() && !core.holding.is_paused();
            CoreResponse::Held { quiet: is_over || !core.has_writes(by), ends: core.owner.log_ends() }
        }
        CoreRequest::Events => CoreResponse::Events(Box::new(core.owner.context.events.clone())),
        CoreRequest::ResetEvents(events) => reset_events(core, events),
        CoreRequest::ExpireUntil(until_ms) => {
            return core.owner.context.limit_expiry(until_ms, (from, ticket));
        }
        CoreRequest::WatchKeys { client, table, names, moves } => {
            CoreResponse::KeysWatched(core.watch_keys(client, table, &names, moves))
        }
        CoreRequest::RecoverTransactions(slots) => {
            return distributed::events::recover(core, (from, ticket), slots);
        }
        CoreRequest::AbortTransaction(id) => distributed::events::abort(core, id),
        CoreRequest::StopWatchingKeys(client) => {
            core.owner.forget_watches(client);
            CoreResponse::Done
        }
        CoreRequest::Watch(connection) => {
            core.monitor.add(connection);
            CoreResponse::Done
        }
        CoreRequest::TakeUsers { by } => {
            take_users(core, by);
            CoreResponse::Done
        }
        CoreRequest::Configure => configure(core),
        CoreRequest::SetParameters(parameters) => set_parameters(core, &parameters),
        CoreRequest::TableRates => CoreResponse::TableRates(core.node.table_rates()),
        CoreRequest::PurgeLogs { before } => CoreResponse::Count(core.owner.purge_logs(before)),
        CoreRequest::LogEnds => CoreResponse::LogEnds(core.owner.log_ends()),
        CoreRequest::Stats => CoreResponse::Stats(Box::new(stats_now(core))),
        CoreRequest::Report => CoreResponse::Report(Box::new(report_now(core))),
        CoreRequest::Slow { count } => CoreResponse::Slow(core.timing.slow.newest(count)),
        CoreRequest::ResetSlow => reset_log(core, CommandLog::Slow),
        CoreRequest::CommandLog { log, count } => CoreResponse::Slow(core.timing.log(log).newest(count)),
        CoreRequest::ResetCommandLog(log) => reset_log(core, log),
        CoreRequest::ResetStats => reset_stats(core),
        CoreRequest::FindToTell(id) => {
            CoreResponse::Found(list::find_redirect_target(&mut core.connections, id, core.node.core))
        }
        about_keys => return core.owner.request_about_keys((from, ticket), about_keys),
    };
    core.owner.context.respond((from, ticket), response);
}

fn kill(core: &mut Core, filter: &ClientFilter, by: u64, monotonic_ms: u64) -> CoreResponse {
    let selected = list::selected(&core.connections, filter, monotonic_ms, |conn| core.is_blocked(conn));
    CoreResponse::Killed(list::kill(&mut core.connections, selected, by))
}

fn reset_log(core: &mut Core, log: CommandLog) -> CoreResponse {
    core.timing.log(log).clear();
    CoreResponse::Done
}

fn report_now(core: &mut Core) -> CoreReport {
    CoreReport { stats: stats_now(core), commands: core.timing.commands.clone(), times: core.owner.times() }
}

fn reset_events(core: &mut Core, events: Vec<Event>) -> CoreResponse {
    events.into_iter().for_each(|event| core.owner.context.events.reset(event));
    CoreResponse::Done
}

fn reset_stats(core: &mut Core) -> CoreResponse {
    counts::forget_commands(&mut core.connections);
    core.owner.reset_stats();
    core.node.non_atomic_writes.reset();
    core.timing.commands = CommandStats::default();
    CoreResponse::Done
}

fn set_parameters(core: &Core, parameters: &Parameters) -> CoreResponse {
    if core.node.core != CoreId(0) {
        return CoreResponse::Done;
    }
    let pairs: Vec<_> = parameters.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    match config::change(&core.node, &pairs) {
        Ok(()) => CoreResponse::Done,
        Err(error) => CoreResponse::Replication(error.into()),
    }
}

fn configure(core: &mut Core) -> CoreResponse {
    let config = core.node.newest_config().clone();
    for shard in core.owner.local.shards_mut() {
        shard.set_fsync(config.appendfsync);
    }
    core.owner.context.disk.configure(&config);
    paging::with_conditions(|of| of.setting = config.sorted_set_pages);
    core.connections.memory.set_max_bytes(config.maxmemory_clients.bytes(config.memory_budget));
    core.owner.context.events.threshold_ms = config.latency_monitor_threshold_ms;
    core.owner.context.setting.reply_max_elements = config.reply_max_elements;
    core.owner.context.setting.reply_max_bytes = config.reply_max_bytes;
    core.owner.context.setting.consensus_level = config.consensus_level;
    core.owner.context.setting.notify = config.notify_keyspace_events.noted();
    core.owner.tracking.set_keys_max(config.tracking_table_max_keys as usize, &mut core.owner.context);
    let value_max = core.owner.context.setting.value_max_bytes;
    core.limits.bulk_max_bytes = config.proto_max_bulk_len.min(value_max);
    if core.node.core == CoreId(0) {
        if config.loglevel != core.node.config.loglevel {
            let log_level = core.shared.log_level.reload(config.loglevel.filter());
            log_level.expect("lines are logged until the process ends");
        }
        core.post.send(core.node.replication_lane(), Message::Configured(config.clone()));
    }
    core.node.config = config;
    take_users(core, 0);
    CoreResponse::Done
}

/// Gives all connections the rights that their users have now.
fn take_users(core: &mut Core, by: u64) {
    for index in rights::take_users(&mut core.connections, &core.pubsub, by) {
        core.end_forbidden_wait(index);
    }
}

fn stats_now(core: &mut Core) -> CoreStats {
    let node_connections = counts::count_links(&mut core.connections, &mut core.owner.context.stats);
    let mut stats = CoreStats { node_connections, ..core.owner.context.stats.clone() };
    list::add_buffers(&core.connections, &mut stats);
    stats.expire_lag_ms = core.owner.local.expire_lag_ms();
    stats.blocked_clients = core.blocked_count() as u64;
    (stats.blocking_keys, stats.blocking_keys_on_nokey) = core.owner.local.blocking_keys();
    stats.slow_logged = core.timing.slow.len() as u64;
    stats.tracked = core.owner.tracking.stats(core.node.core);
    stats.shards = core.owner.local.stats();
    core.owner.local.count_replica_keys(&core.node.map, &mut stats.shards);
    core.distributed.fill_stats(&mut stats, &core.owner.context);
    stats.non_atomic_writes = core.node.non_atomic_writes.count();
    core.node.fill_rates(&mut stats);
    stats.client_ops_per_second = core.node.client_rate(core.owner.context.clock.monotonic_ms(), &stats);
    stats
}
