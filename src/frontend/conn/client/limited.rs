//! Applies `client_limits` to the commands of a core. A command that has to wait stays in its connection's input.

use super::connection::{Connection, Connections, Flow};
use super::counts::refuse;
use super::limiter::{Decision, Limiter};
use crate::request::Run;
use haypile_base::clock::Clock;
use haypile_base::config::Config;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::resp::args::Args;
use haypile_commands::command::flag;
use haypile_engine::scheduler::owner::Owner;

const SENTINELS_CHANNEL: &[u8] = b"__sentinel__:hello";

/// Only commands on data count. So nodes can always reach each other, and an administrator can log in and lift a limit.
fn counts(run: Run, args: &Args<'_>) -> bool {
    let spec = run.spec();
    // Other nodes send these as ordinary clients. A sentinel's PING would wait behind its greeting, and it would fail over.
    let is_of_node = match spec.name {
        "slotsrestore" | "slotsrestore-async" => true,
        "publish" => args.len() == 3 && args.get(1) == SENTINELS_CHANNEL,
        "subscribe" => args.len() == 2 && args.get(1) == SENTINELS_CHANNEL,
        _ => false,
    };
    let is_on_data = matches!(run, Run::Keys(_))
        || spec.has(flag::WRITE | flag::READONLY | flag::RUNS_SCRIPT | flag::PUBSUB);
    is_on_data && !is_of_node && !spec.has(flag::ADMIN) && !spec.name.ends_with("unsubscribe")
}

#[cold]
pub(crate) fn decide(
    limiter: &mut Limiter,
    connection: &mut Connection,
    run: Run,
    args: &Args<'_>,
    clock: &Clock,
) -> Decision {
    if !counts(run, args) {
        return Decision::Run;
    }
    limiter.decide(connection.id, &mut connection.session, args, clock.monotonic_ms())
}

/// Handles a command that is over a limit. `None`: it may run.
#[cold]
pub(crate) fn stopped(
    limiter: &mut Limiter,
    connection: &mut Connection,
    (run, args): (Run, &Args<'_>),
    (owner, stats): (&mut Owner, &mut CommandStats),
) -> Option<Flow> {
    match decide(limiter, connection, run, args, &owner.context.clock) {
        Decision::Run => None,
        Decision::Wait => Some(Flow::Blocked),
        Decision::Refuse => {
            let (error, closes) = connection.session.limited.as_mut()?.refusal.take()?;
            owner.end_batches();
            refuse(connection, error, &mut owner.context.stats);
            stats.rejected(run.spec().called(args));
            Some(if closes { Flow::Ends } else { Flow::Next })
        }
    }
}

/// Charges the bytes of replies to the connection's limits. Refusals, replies to commands that do not count, and the
/// output of subscribers and MONITOR are free: delaying commands would not slow them, so the debt could grow for ever.
#[cold]
pub(crate) fn charge_replies(Connection { session, pending, .. }: &mut Connection, bytes: usize) {
    let Some(limited) = session.limited.as_mut().filter(|limited| limited.awaits_reply) else { return };
    limited.awaits_reply =
        !pending.is_empty() || !pending.out.is_empty() || session.transaction.is_admitted();
    if !session.monitoring && !session.subscriptions.any() {
        limited.accounts.iter().flatten().for_each(|account| account.charge_replies(bytes as u64));
    }
}

pub(crate) fn retry_due(limiter: &mut Limiter, connections: &mut Connections, monotonic_ms: u64) {
    while let Some(conn) = limiter.next_due(monotonic_ms) {
        connections.retry(conn);
    }
}

pub(crate) fn configure(limiter: &mut Limiter, connections: &mut Connections, config: &Config) {
    let was_on = limiter.is_on;
    limiter.configure(config);
    if was_on && !limiter.is_on {
        for index in connections.select(|_| true) {
            connections[index].session.limited = None;
        }
    }
}
