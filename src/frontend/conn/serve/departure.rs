//! What becomes of the commands of a client that has left: one that has closed its side, or whose connection has broken.
//!
//! There is one rule, that of Redis. All that has arrived runs, until a command waits for somebody else. That command and
//! those behind it are dropped.

use crate::conn::client::connection::{ConnIndex, Connection, Connections, Starved, WaitsFor};
use crate::conn::core::Core;
use crate::conn::forward::spread::Spreads;
use crate::conn::state::execs::Execs;
use crate::conn::state::holding::Holding;
use crate::conn::state::waits::Waits;
use haypile_base::limits::HALF_CLOSE_WITHIN_MS;
use haypile_base::resp::reply::Reply;
use haypile_io::runtime::ring::SocketRing;
use std::io;

/// How long the commands of a broken connection may make no progress. A failover takes less.
const BROKEN_IDLE_MAX_MS: u64 = 10_000;

fn waits_for(
    connection: &Connection,
    holding: &Holding,
    waits: &Waits,
    execs: &Execs,
    now_ms: u64,
) -> WaitsFor {
    let conn = connection.id;
    let is_paused = holding.is_paused() && holding.is_held(conn);
    if is_paused || waits.has_blocked(conn) || holding.limiter.holds(conn, &connection.session) {
        WaitsFor::Others
    } else if connection.may_wait_forever() {
        let is_late = connection.waits_for == WaitsFor::Others
            || now_ms >= connection.session.last_command_ms + HALF_CLOSE_WITHIN_MS;
        if is_late { WaitsFor::Others } else { WaitsFor::Server }
    } else if connection.blocked || execs.any_of(conn) {
        WaitsFor::Server
    } else {
        WaitsFor::Nothing
    }
}

/// Notes what a connection waits for. If its client has left, begins to close it when the rule says so.
pub(super) fn close_if_over(core: &mut Core, ring: &SocketRing, index: ConnIndex) {
    let connection = &core.connections[index];
    if !(connection.blocked || connection.ended || connection.closing) {
        core.connections[index].waits_for = WaitsFor::Nothing;
        return;
    }
    let (conn, now_ms) = (connection.id, core.owner.context.clock.monotonic_ms());
    let waits_for = waits_for(connection, &core.holding, &core.waits, &core.execs, now_ms);
    let is_over = if connection.ended && !connection.leaving {
        // Only the other node knows whether a command blocks there, so it learns of the departure and applies the rule.
        let link = connection.blocking_link();
        link.map_or(waits_for != WaitsFor::Server, |link| {
            !core.forwarding.half_close(link, conn, &mut core.connections)
        })
    } else {
        // No event tells of the end of a socket that is not read. If the poll is interrupted, it is repeated within a
        // second.
        waits_for == WaitsFor::Others
            && connection.paused
            && ring.has_peer_closed(connection.socket).unwrap_or(false)
    };
    let connection = &mut core.connections[index];
    connection.waits_for = waits_for;
    connection.closing |= is_over;
    if connection.closing && !core.waits.is_empty() {
        // Without a reply, as in Redis: nil would mean to the client that its time was over.
        core.end_wait(conn, Some(Reply::Silent));
    }
}

/// The peer sends no more, but may still read.
pub(crate) fn half_closed(
    connections: &mut Connections,
    index: ConnIndex,
    spreads: &Spreads,
    monotonic_ms: u64,
) {
    let connection = &mut connections[index];
    connection.ended = true;
    // But no more commands run of a Redis that this node no longer replicates from.
    connection.closing |= connection.session.is_primary;
    // TCP does not tell whether the client still reads. One that does closes its side right after its last command.
    let is_late = monotonic_ms >= connection.session.last_command_ms + HALF_CLOSE_WITHIN_MS;
    if is_late || connection.is_broken || connection.session.is_forwarded {
        connection.session.awaits_keys = None;
        // Other nodes end their search when the client's links close. But no command behind KEYS may be dropped.
        if !connection.blocked
            && connection.pending.runs(|name| name == "keys")
            && spreads.has_any_of(connection.id)
        {
            connections.close_now(index);
        }
    }
    connections.queue_output(index);
}

/// The connection has broken, as it does when a client closes it without reading its replies. Returns whether it is to be
/// removed now.
pub(crate) fn broken(core: &mut Core, ring: &mut SocketRing, index: ConnIndex) -> io::Result<bool> {
    let Core { connections, commands, execs, holding, waits, spreads, owner, .. } = core;
    let (connection, now_ms) = (&mut connections[index], owner.context.clock.monotonic_ms());
    let is_over = waits_for(connection, holding, waits, execs, now_ms) == WaitsFor::Others;
    let session = &connection.session;
    // A node tells its clients that their commands may have run, and goes on. So these must not run much later.
    if session.is_forwarded || session.is_primary || session.is_own || session.link.is_some() {
        // Only what would have run already, had it not waited for others.
        let mut has_waited = std::mem::take(&mut connection.paced_until_ms) > 0;
        while core.connections[index].starved.take() == Some(Starved::OfTime)
            || std::mem::take(&mut has_waited)
        {
            core.resume(index);
        }
        return Ok(true);
    }
    let may_write = connection.blocked
        || execs.any_of(connection.id)
        || connection.pending.unanswered().any(|name| commands.may_write(name, 0));
    if is_over || connection.leaving || !may_write {
        return Ok(true);
    }
    (connection.is_broken, connection.sending_bytes) = (true, 0);
    ring.close(connection.socket)?;
    half_closed(connections, index, spreads, now_ms);
    Ok(false)
}

/// Whether a broken connection can be removed. It counts towards `maxclients`, so it does not stay for replies that wait
/// for replicas.
pub(super) fn is_spent(connection: &Connection, monotonic_ms: u64) -> bool {
    connection.closing && connection.pending.is_empty()
        || monotonic_ms >= connection.session.last_command_ms + BROKEN_IDLE_MAX_MS
}
