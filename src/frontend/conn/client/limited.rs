//! Applies `client_limits` to the commands of a core. A command that has to wait stays in its connection's input.

use super::connection::{ConnIndex, Connection, Flow};
use super::limiter::Decision;
use crate::conn::core::Core;
use crate::request::Run;
use haypile_base::resp::args::Args;
use haypile_commands::command::{KeyCommand, flag};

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
fn decide(core: &mut Core, index: ConnIndex, run: Run, args: &Args<'_>) -> Decision {
    if !counts(run, args) {
        return Decision::Run;
    }
    let (connection, monotonic_ms) = (&mut core.connections[index], core.owner.context.clock.monotonic_ms());
    core.holding.limiter.decide(connection.id, &mut connection.session, args, monotonic_ms)
}

/// Handles a command that is over a limit. `None`: it may run.
#[cold]
pub(crate) fn stopped(core: &mut Core, index: ConnIndex, run: Run, args: &Args<'_>) -> Option<Flow> {
    match decide(core, index, run, args) {
        Decision::Run => None,
        Decision::Wait => Some(Flow::Blocked),
        Decision::Refuse => {
            let (error, closes) = core.connections[index].session.limited.as_mut()?.refusal.take()?;
            core.owner.end_batches();
            core.refuse(index, error, Some(run.spec().called(args)));
            Some(if closes { Flow::Ends } else { Flow::Next })
        }
    }
}

/// Whether a large command may run. If not, `stopped` refuses it.
pub(crate) fn admits_large(
    core: &mut Core,
    index: ConnIndex,
    command: &'static KeyCommand,
    args: &Args<'_>,
) -> Result<bool, Flow> {
    match decide(core, index, Run::Keys(command), args) {
        Decision::Run => Ok(true),
        Decision::Wait => Err(Flow::Blocked),
        Decision::Refuse => Ok(false),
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

pub(crate) fn retry_due(core: &mut Core) {
    while let Some(conn) = core.holding.limiter.next_due(core.owner.context.clock.monotonic_ms()) {
        core.connections.retry(conn);
    }
}

pub(crate) fn configure(core: &mut Core) {
    let was_on = core.holding.limiter.is_on;
    core.holding.limiter.configure(&core.node.newest_config());
    if was_on && !core.holding.limiter.is_on {
        for index in core.connections.select(|_| true) {
            core.connections[index].session.limited = None;
        }
    }
}
