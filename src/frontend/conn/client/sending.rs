//! The end of a turn: replies that may leave are sent to their connections.

use super::connection::ConnIndex;
use super::pending::{LogWait, Out};
use super::{backpressure, encrypted, limited};
use crate::conn::core::Core;
use crate::conn::serve::Serving;
use haypile_base::error::ClientError;
use haypile_base::limits::HALF_CLOSE_WITHIN_MS;
use haypile_base::resp::reply::Reply;
use haypile_io::runtime::ring::SocketRing;

/// Begins to close a connection whose client has left, and ends its wait.
fn close_if_gone(core: &mut Core, ring: &SocketRing, index: ConnIndex) {
    let connection = &core.connections[index];
    let (conn, ended) = (connection.id, connection.ended && !connection.leaving);
    // As in Redis, once a client has closed its side, nothing runs behind a blocking command, and nothing
    // that a pause holds back.
    let is_paused = core.holding.is_paused() && core.holding.is_held(conn);
    let is_over = || !connection.blocked && !core.execs.any_of(conn);
    if ended && (is_over() || connection.may_wait_forever() || is_paused || core.sleeps(conn)) {
        core.connections[index].closing = true;
    }
    let waits_long =
        core.connections[index].blocked && (is_paused || core.sleeps(conn) || is_reply_late(core, index));
    let connection = &mut core.connections[index];
    connection.waits_long = waits_long;
    if waits_long && connection.paused {
        // If the poll is interrupted, it is repeated within a second.
        connection.closing |= ring.has_peer_closed(connection.socket).unwrap_or(false);
    }
    if connection.closing && !core.waits.is_empty() {
        // Without a reply, as in Redis: nil would mean to the client that its time was over.
        core.end_wait(conn, Some(Reply::Silent));
    }
}

/// WAIT and a blocking command at another node are often answered at once. Only time tells that they block.
fn is_reply_late(core: &Core, index: ConnIndex) -> bool {
    let (connection, monotonic_ms) = (&core.connections[index], core.owner.context.clock.monotonic_ms());
    let has_waited =
        connection.waits_long || monotonic_ms >= connection.session.last_command_ms + HALF_CLOSE_WITHIN_MS;
    has_waited && connection.may_wait_forever()
}

impl Serving {
    /// Sends the replies that may leave, closes connections that are done, and resumes reading from clients
    /// that have caught up.
    pub fn send_replies(&mut self) -> std::io::Result<()> {
        let Core { connections, owner, .. } = &mut self.core;
        let monotonic_ms = owner.context.clock.monotonic_ms();
        self.memory_waits.advance(connections, &mut self.ring, monotonic_ms)?;
        owner.context.stats.evicted_clients += std::mem::take(&mut connections.memory.evicted);
        for (shard, lsn) in std::mem::take(&mut owner.unlogged) {
            connections.hold_replies(LogWait { shard, lsn });
        }
        connections.queue_awaited_output(|shard| owner.shard(shard).decided(monotonic_ms));
        let sendable = connections.take_sendable();
        let mut done = Vec::new();
        for &index in &sendable {
            if self.send_to(index)? {
                done.push(index);
            }
        }
        self.core.connections.give_back(sendable);
        done.into_iter().try_for_each(|index| self.close(index))
    }

    /// Sends the replies of one connection that may leave. Returns whether the connection is to be closed.
    fn send_to(&mut self, index: ConnIndex) -> std::io::Result<bool> {
        let Serving { ring, core, .. } = self;
        let Some(connection) = core.connections.begin_output(index) else { return Ok(false) };
        if connection.closing_now {
            return Ok(true);
        }
        let conn = connection.id;
        close_if_gone(core, ring, index);
        backpressure::steer(&mut core.connections, ring, index, core.node.config.client_query_buffer_limit)?;
        let connection = &mut core.connections[index];
        let owner = &core.owner;
        let monotonic_ms = owner.context.clock.monotonic_ms();
        let limits = &core.node.config.client_output_buffer_limit;
        // As in Redis, the limit for replicas applies to MONITOR.
        let limit = match &connection.session {
            session if session.monitoring => &limits.replica,
            session if session.subscriptions.any() => &limits.pubsub,
            _ => &limits.normal,
        };
        // The output of a link to another node consists of clients' commands, so the limit does not apply.
        if connection.session.link.is_none() && connection.over_output_limit(limit, monotonic_ms) {
            let client = &connection.session.addr;
            tracing::warn!(client = *client, "output buffer over its limit: connection closed");
            return Ok(true);
        }
        // The ring may have ended a send whose event is still deferred.
        if connection.sending_bytes > 0 || ring.sending(connection.socket) {
            return Ok(false);
        }
        let was_full = connection.pending.is_full();
        for (words, bytes) in connection.pending.out.advance() {
            core.logger(index).long_reply(bytes, words);
        }
        let (connection, owner) = (&mut core.connections[index], &core.owner);
        let out = &mut connection.pending.out;
        if out.is_broken() {
            return Ok(true);
        }
        let acknowledgeable = |shard| owner.shard(shard).acknowledgeable(monotonic_ms);
        let bytes = out.take(acknowledgeable, &mut connection.spare);
        let (log_wait, is_long) = (out.log_wait(), out.is_long());
        if bytes.is_empty() && log_wait.is_some_and(|wait| owner.shard(wait.shard).has_failed()) {
            return self.break_off(index);
        }
        let socket = connection.socket;
        let done = connection.pending.is_empty() || connection.may_wait_forever();
        let ends = connection.closing && done && connection.pending.out.is_empty();
        if connection.blocked && was_full && !connection.pending.is_full() {
            core.connections.retry(conn);
        }
        core.connections.await_output(index, log_wait, is_long);
        core.owner.context.stats.output_bytes += bytes.len() as u64;
        let Ok(bytes) = encrypted::encrypt(&mut core.connections[index], bytes, ends) else {
            return Ok(true);
        };
        if bytes.is_empty() {
            return Ok(ends);
        }
        core.owner.context.stats.sends += 1;
        let connection = &mut core.connections[index];
        if connection.session.limited.is_some() {
            limited::charge_replies(connection, bytes.len());
        }
        connection.waits_long = false;
        (connection.sending_bytes, connection.session.last_command_ms) = (bytes.capacity(), monotonic_ms);
        ring.send(socket, bytes)?;
        Ok(false)
    }

    /// Sends an error in place of a reply that waits for a failed log. The replies behind it are encoded already and
    /// cannot be told apart, so the connection is closed.
    #[cold]
    fn break_off(&mut self, index: ConnIndex) -> std::io::Result<bool> {
        let connection = &mut self.core.connections[index];
        connection.closing = true;
        connection.pending.out = Out::broken();
        let error = format!("-{}\r\n", ClientError::DISK_FAILED.0).into_bytes();
        let Ok(bytes) = encrypted::encrypt(connection, error, true) else { return Ok(true) };
        self.ring.send(connection.socket, bytes)?;
        Ok(false)
    }
}
