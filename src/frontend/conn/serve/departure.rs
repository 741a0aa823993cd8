//! What becomes of the commands of a client that has left: one that has closed its side, or whose connection has broken.
//!
//! There is one rule, that of Redis. All that has arrived runs, until a command waits for somebody else. That command and
//! those behind it are dropped.

use super::Serving;
use crate::conn::client::connection::{ConnIndex, Connection, Starved, WaitsFor};
use crate::conn::core::Core;
use haypile_base::limits::HALF_CLOSE_WITHIN_MS;
use haypile_base::resp::reply::Reply;
use std::io;

/// How long the commands of a broken connection may make no progress. A failover takes less.
const BROKEN_IDLE_MAX_MS: u64 = 10_000;

impl Serving {
    fn waits_for(&self, index: ConnIndex) -> WaitsFor {
        let Core { connections, holding, waits, execs, owner, .. } = &self.core;
        let connection = &connections[index];
        let conn = connection.id;
        let is_paused = holding.is_paused() && holding.is_held(conn);
        if is_paused || waits.has_blocked(conn) || holding.limiter.holds(conn, &connection.session) {
            WaitsFor::Others
        } else if connection.may_wait_forever() {
            let is_late = connection.waits_for == WaitsFor::Others
                || owner.context.clock.monotonic_ms()
                    >= connection.session.last_command_ms + HALF_CLOSE_WITHIN_MS;
            if is_late { WaitsFor::Others } else { WaitsFor::Server }
        } else if connection.blocked || execs.any_of(conn) {
            WaitsFor::Server
        } else {
            WaitsFor::Nothing
        }
    }

    /// Notes what a connection waits for. If its client has left, begins to close it when the rule says so.
    pub(super) fn close_if_over(&mut self, index: ConnIndex) {
        let connection = &self.core.connections[index];
        if !(connection.blocked || connection.ended || connection.closing) {
            self.core.connections[index].waits_for = WaitsFor::Nothing;
            return;
        }
        let (conn, waits_for) = (connection.id, self.waits_for(index));
        let is_over = if connection.ended && !connection.leaving {
            // Only the other node knows whether a command blocks there, so it learns of the departure and applies the rule.
            let link = connection.blocking_link();
            link.map_or(waits_for != WaitsFor::Server, |link| {
                !self.core.forwarding.half_close(link, conn, &mut self.core.connections)
            })
        } else {
            // No event tells of the end of a socket that is not read. If the poll is interrupted, it is repeated within a
            // second.
            waits_for == WaitsFor::Others
                && connection.paused
                && self.ring.has_peer_closed(connection.socket).unwrap_or(false)
        };
        let connection = &mut self.core.connections[index];
        connection.waits_for = waits_for;
        connection.closing |= is_over;
        if connection.closing && !self.core.waits.is_empty() {
            // Without a reply, as in Redis: nil would mean to the client that its time was over.
            self.core.end_wait(conn, Some(Reply::Silent));
        }
    }

    /// The peer sends no more, but may still read.
    pub(super) fn half_closed(&mut self, index: ConnIndex) {
        let Core { connections, spreads, owner, .. } = &mut self.core;
        let connection = &mut connections[index];
        connection.ended = true;
        // But no more commands run of a Redis that this node no longer replicates from.
        connection.closing |= connection.session.is_primary;
        // TCP does not tell whether the client still reads. One that does closes its side right after its last command.
        let is_late =
            owner.context.clock.monotonic_ms() >= connection.session.last_command_ms + HALF_CLOSE_WITHIN_MS;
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

    /// The connection has broken, as it does when a client closes it without reading its replies.
    pub(super) fn broken(&mut self, index: ConnIndex) -> io::Result<()> {
        let (is_over, core) = (self.waits_for(index) == WaitsFor::Others, &mut self.core);
        let connection = &mut core.connections[index];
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
            return self.close(index);
        }
        let may_write = connection.blocked
            || core.execs.any_of(connection.id)
            || connection.pending.unanswered().any(|name| core.commands.may_write(name, 0));
        if is_over || connection.leaving || !may_write {
            return self.close(index);
        }
        (connection.is_broken, connection.sending_bytes) = (true, 0);
        self.ring.close(connection.socket)?;
        self.half_closed(index);
        Ok(())
    }
}

/// Whether a broken connection can be removed. It counts towards `maxclients`, so it does not stay for replies that wait
/// for replicas.
pub(super) fn is_spent(connection: &Connection, monotonic_ms: u64) -> bool {
    connection.closing && connection.pending.is_empty()
        || monotonic_ms >= connection.session.last_command_ms + BROKEN_IDLE_MAX_MS
}
