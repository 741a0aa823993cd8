//! The end of a turn: replies that may leave are sent to their connections.

use super::{Serving, departure};
use crate::conn::client::connection::{ConnIndex, WaitsFor};
use crate::conn::client::pending::{LogWait, Out};
use crate::conn::client::{backpressure, encrypted, limiter};
use crate::conn::core::Core;
use haypile_base::error::ClientError;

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
        departure::close_if_over(core, ring, index);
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
        if connection.is_broken && departure::is_spent(connection, monotonic_ms) {
            return Ok(true);
        }
        // The ring may have ended a send whose event is still deferred.
        if connection.sending_bytes > 0 || !connection.is_broken && ring.sending(connection.socket) {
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
        let done = connection.pending.is_empty() || connection.may_wait_forever();
        let ends = connection.closing && done && connection.pending.out.is_empty();
        if connection.blocked && was_full && !connection.pending.is_full() {
            core.connections.retry(conn);
        }
        core.connections.await_output(index, log_wait, is_long);
        self.send(index, bytes, ends)
    }

    /// Returns whether the connection is to be closed now. `ends`: it is, once these bytes are sent.
    #[inline]
    fn send(&mut self, index: ConnIndex, bytes: Vec<u8>, ends: bool) -> std::io::Result<bool> {
        let Serving { ring, core, .. } = self;
        let (connection, context) = (&mut core.connections[index], &mut core.owner.context);
        context.stats.output_bytes += bytes.len() as u64;
        let half_closes = connection.is_half_closing
            && connection.pending.out.is_empty()
            && connection.tls.as_ref().is_none_or(|tls| !tls.is_handshaking());
        let Ok(bytes) = encrypted::encrypt(connection, bytes, ends || half_closes) else { return Ok(true) };
        if bytes.is_empty() {
            connection.is_half_closing &= !half_closes;
            return Ok(ends || half_closes && ring.half_close(connection.socket).is_err());
        }
        connection.waits_for = WaitsFor::Nothing;
        connection.session.last_command_ms = context.clock.monotonic_ms();
        if connection.is_broken {
            core.connections.queue_output(index);
            return Ok(false);
        }
        context.stats.sends += 1;
        if connection.session.limited.is_some() {
            limiter::charge_replies(connection, bytes.len());
        }
        connection.sending_bytes = bytes.capacity();
        ring.send(connection.socket, bytes)?;
        Ok(false)
    }

    /// Sends an error in place of a reply that waits for a failed log. The replies behind it are encoded already and
    /// cannot be told apart, so the connection is closed.
    #[cold]
    fn break_off(&mut self, index: ConnIndex) -> std::io::Result<bool> {
        let connection = &mut self.core.connections[index];
        if connection.is_broken {
            return Ok(true);
        }
        connection.closing = true;
        connection.pending.out = Out::broken();
        let error = format!("-{}\r\n", ClientError::DISK_FAILED.0).into_bytes();
        let Ok(bytes) = encrypted::encrypt(connection, error, true) else { return Ok(true) };
        self.ring.send(connection.socket, bytes)?;
        Ok(false)
    }
}
