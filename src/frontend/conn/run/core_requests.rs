//! Responds to the requests that commands such as INFO, CLIENT LIST and CONFIG SET send to every core.

use crate::admin::config;
use crate::conn::client::connection::Connections;
use crate::conn::client::{counts, list};
use crate::conn::core::Core;
use crate::conn::distributed::events::recover;
use crate::conn::state::holding::{Holder, Holding, Pause};
use crate::conn::state::rights;
use crate::conn::stats::timing::Timing;
use crate::request::node::Node;
use haypile_base::config::Consistency;
use haypile_base::error::ClientError;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::metrics::{CoreReport, CoreStats};
use haypile_base::paging;
use haypile_base::slot::CoreId;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, Message};
use haypile_engine::scheduler::owner::Owner;

/// Responds to a request of the core or service thread `from`. Requests about keys go on to the shards.
pub(super) fn handle_request(core: &mut Core, from: CoreId, ticket: u64, request: CoreRequest) {
    use CoreRequest::*;
    use CoreResponse::{Clients, Done, Found, Killed};
    let (own, now_ms) = (core.node.core, core.owner.context.clock.monotonic_ms());
    let (mut response, is_blocked) = (Done, |conn| core.is_blocked(conn));
    match request {
        ClientList(filter) => response = Clients(list::lines(&core.connections, &filter, now_ms, is_blocked)),
        ActiveClients { count } => {
            response = Clients(list::active_lines(&core.connections, count, now_ms, is_blocked))
        }
        ClientKill { filter, by } => {
            let selected = list::selected(&core.connections, &filter, now_ms, is_blocked);
            response = Killed(list::kill(&mut core.connections, selected, by));
        }
        ClientUnblock { client, error } => response = Killed(u64::from(core.unblock(client, error))),
        ClientPause { until_ms, writes_only } => core.pause(pause(&core.owner, until_ms, writes_only)),
        HoldWrites(hold) => response = core.hold_writes(Holder::Failover, hold),
        HoldForBackup(hold) => response = core.hold_writes(Holder::Backup, hold),
        Held { by } => response = held(by, core.has_writes(by), &core.holding, &core.owner),
        Events => response = CoreResponse::Events(Box::new(core.owner.context.events.clone())),
        ResetEvents(events) => events.into_iter().for_each(|event| core.owner.context.events.reset(event)),
        ExpireUntil(until_ms) => return core.owner.context.limit_expiry(until_ms, (from, ticket)),
        WatchKeys { client, table, names, moves } => {
            response = CoreResponse::KeysWatched(core.watch_keys(client, table, &names, moves))
        }
        RecoverTransactions(slots) => return recover(&mut core.tasks, (from, ticket), slots),
        AbortTransaction(id) => response = core.distributed.sessions.abort(id),
        StopWatchingKeys(client) => core.owner.forget_watches(client),
        Watch(connection) => core.monitor.add(connection),
        TakeUsers { by } => take_users(core, by),
        Record(recording) => response = core.observer().join(recording),
        Configure => configure(core),
        SetParameters(parameters) => response = set_parameters(&core.node, &parameters),
        TakeParameters(values) => response = change_config(&core.node, || config::take(&core.node, &values)),
        TakeFirstTable(copies, consistency) => response = take_first_table(&core.node, copies, consistency),
        TableRates => response = CoreResponse::TableRates(core.node.table_rates()),
        PurgeLogs { before } => response = CoreResponse::Count(core.owner.purge_logs(before)),
        LogEnds => response = CoreResponse::LogEnds(core.owner.log_ends()),
        Stats => response = CoreResponse::Stats(Box::new(stats_now(core))),
        Report => response = report(stats_now(core), &core.timing, &core.owner),
        Slow { count } => response = CoreResponse::Slow(core.timing.slow.newest(count)),
        ResetSlow => core.timing.slow.clear(),
        CommandLog { log, count } => response = CoreResponse::Slow(core.timing.log(log).newest(count)),
        ResetCommandLog(log) => core.timing.log(log).clear(),
        ResetStats => reset_stats(&mut core.connections, &mut core.owner, &core.node, &mut core.timing),
        FindToTell(id) => response = Found(list::find_redirect_target(&mut core.connections, id, own)),
        Keys { .. }
        | KeysWithTags { .. }
        | Scan(_)
        | Range(_)
        | Sweep(_)
        | RandomKey { .. }
        | DbSize { .. }
        | CountKeys
        | CountKeysInSlot { .. }
        | KeysInSlot { .. }
        | SlotSizes { .. }
        | Keyspace
        | TableSizes
        | SlotBytes
        | KeyEstimates
        | Track { .. }
        | EndMove { .. }
        | TaggedKeys { .. } => return core.owner.request_about_keys((from, ticket), request),
        Replication(_) => unreachable!("it goes only to the replication thread"),
    }
    core.owner.context.respond((from, ticket), response);
}

fn set_parameters(node: &Node, parameters: &[(impl AsRef<[u8]>, impl AsRef<[u8]>)]) -> CoreResponse {
    let pairs: Vec<_> = parameters.iter().map(|(name, value)| (name.as_ref(), value.as_ref())).collect();
    change_config(node, || config::change(node, &pairs))
}

fn take_first_table(node: &Node, copies: u16, consistency: Consistency) -> CoreResponse {
    change_config(node, || {
        let mut newest = node.newest_config();
        *newest = newest.with_first_table(copies, consistency).into();
        Ok(())
    })
}

fn pause(owner: &Owner, until_ms: u64, writes_only: bool) -> Option<Pause> {
    (until_ms > 0).then(|| Pause { until_ms: owner.context.clock.monotonic_past(until_ms), writes_only })
}

fn report(stats: CoreStats, timing: &Timing, owner: &Owner) -> CoreResponse {
    let (commands, times) = (timing.commands.clone(), owner.times());
    CoreResponse::Report(Box::new(CoreReport { stats, commands, times }))
}

fn held(by: Option<u64>, has_writes: bool, holding: &Holding, owner: &Owner) -> CoreResponse {
    // A client that waits for its pause to take hold has nothing to wait for once that is over.
    let is_over = by.is_some() && !holding.is_paused();
    CoreResponse::Held { quiet: is_over || !has_writes, ends: owner.log_ends() }
}

fn reset_stats(connections: &mut Connections, owner: &mut Owner, node: &Node, timing: &mut Timing) {
    counts::forget_commands(connections);
    owner.reset_stats();
    node.non_atomic_writes.reset();
    timing.commands = CommandStats::default();
}

fn change_config(node: &Node, change: impl FnOnce() -> Result<(), ClientError>) -> CoreResponse {
    if node.core != CoreId(0) {
        return CoreResponse::Done;
    }
    match change() {
        Ok(()) => CoreResponse::Done,
        Err(error) => CoreResponse::Replication(error.into()),
    }
}

fn configure(core: &mut Core) {
    let config = core.node.newest_config().clone();
    for shard in core.owner.local.shards_mut() {
        shard.set_fsync(config.appendfsync);
    }
    core.owner.configure(&config);
    core.timing.configure(&config, core.owner.context.recorders.core.is_on());
    paging::with_conditions(|of| of.setting = config.sorted_set_pages);
    haypile_base::patching::with_conditions(|of| of.setting = config.binlog_patches);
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
    core.holding.limiter.reconfigure(&core.node.newest_config(), &mut core.connections);
    take_users(core, 0);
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
