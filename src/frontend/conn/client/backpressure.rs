//! Backpressure: a client's socket is not read while much of what it has sent cannot run yet, or while the buffers of
//! all clients leave no memory for more of it.
//!
//! Some clients send all of a long pipeline before they read any reply. If the server stopped reading, both
//! sides would wait. So it goes on reading from them, up to a bound for all such clients of a core, and goes
//! on running their commands as long as the replies take less memory than the commands that are left.
//!
//! A client that gives up waiting must not have its commands run later, but the end of its connection arrives behind all
//! that it has sent. So the server also goes on reading from a waiting client, while memory is plentiful.
//!
//! A long command is read only once the memory for all of it is granted. Otherwise many partly read commands would fill
//! the memory, and none could be completed. If the clients that hold the memory make no progress, a waiting client gets
//! its grant anyway, and `maxmemory-clients` then disconnects those that hold the most.

use super::connection::{ConnIndex, Connection, Connections, WaitsFor};
use super::memory::WAIT_MAX_MS;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_io::runtime::heap;
use haypile_io::runtime::ring::SocketRing;
use std::io;
use std::time::Duration;

/// The input and the output that each client may have without a grant, and while memory is short.
const FREE_BYTES: usize = 16 << 10;
/// The most that is read from a client that waits long.
const WAITING_INPUT_MAX_BYTES: usize = 16 << 20;
/// If no client that holds memory makes progress for this long, a waiting client gets its grant anyway.
const STALLED_MS: u64 = 100;
/// A client that alone holds more than the limit is disconnected when it has been idle for this long.
const SPARED_IDLE: Duration = Duration::from_secs(10);
/// Sockets are read slowly for this long after memory was short.
const SLOW_MS: u64 = 1000;

/// Stops or resumes reading from a client, after anything that may have changed the answer.
pub fn steer(
    connections: &mut Connections,
    ring: &mut SocketRing,
    index: ConnIndex,
    query_buffer_limit: u64,
) -> io::Result<()> {
    let connection = &connections[index];
    let (pending, input) = (&connection.pending, connection.input.len());
    // A client whose grant exceeds its input is sending a long pipeline, and needs the usual limits to make progress.
    let is_short =
        connections.memory.is_short() && connection.is_evictable() && connection.input.granted <= input;
    let (input_max, output_max) = if is_short {
        (FREE_BYTES, FREE_BYTES)
    } else {
        (
            Knob::InputPauseBytes.lower(limits::INPUT_PAUSE_BYTES),
            Knob::OutputPauseBytes.lower(limits::OUTPUT_PAUSE_BYTES),
        )
    };
    // Without being blocked, the connection holds the start of a large command: the rest of it must be read.
    let has_much = connection.blocked && input >= input_max / if connection.paused { 2 } else { 1 };
    let output = pending.out.len();
    let awaits_reader = has_much && (output >= output_max || pending.out.is_long());
    let needs_grant = input > 0 && (awaits_reader || !connection.blocked);
    let reads_on = connection.waits_for == WaitsFor::Others
        && input < WAITING_INPUT_MAX_BYTES.min(query_buffer_limit as usize / 4)
        && connection.is_evictable()
        && connections.memory.is_plentiful();
    let ahead = connections.note_ahead(index, if awaits_reader { input.max(output) } else { 0 });
    let may_be_read = !has_much || reads_on || awaits_reader && ahead < limits::AHEAD_MAX_BYTES;
    let lacks_memory = may_be_read && needs_grant && !grant(connections, index);
    let connection = &mut connections[index];
    let was_full = connection.pending.is_full();
    let more = if awaits_reader && output < input { output } else { 0 };
    connection.pending.output_max = more + output_max;
    let (id, socket, paused) = (connection.id, connection.socket, !may_be_read || lacks_memory);
    let was_paused = std::mem::replace(&mut connection.paused, paused);
    if lacks_memory && !std::mem::replace(&mut connection.awaits_memory, true) {
        connections.awaiting_memory.push(id);
    }
    if was_full && !connections[index].pending.is_full() {
        connections.retry(id);
    }
    match (was_paused, paused) {
        (false, true) => ring.pause_recv(socket),
        (true, false) => ring.resume_recv(socket),
        _ => Ok(()),
    }
}

/// Called before a connection's commands run: memory may have become short since it was last steered.
#[inline]
pub fn limit_output(connections: &mut Connections, index: ConnIndex) {
    let is_limited = |of: &Connection| of.is_evictable() && of.input.granted == 0 && of.ahead_bytes == 0;
    if connections.memory.is_short() && is_limited(&connections[index]) {
        connections[index].pending.output_max = FREE_BYTES;
    }
}

/// The size that a connection's input must be allowed to reach next, if it is not allowed to yet.
fn needed_bytes(connection: &Connection) -> Option<usize> {
    let (input, granted) = (connection.input.len(), connection.input.granted);
    let known = connection.parser.wanted_bytes().unwrap_or(0).max(input + 1);
    // The length of later arguments is unknown, so the grant is at least 1.5 times the input.
    (known > granted.max(FREE_BYTES) && connection.is_evictable()).then(|| known.max(input + input / 2))
}

/// Whether more of a connection's input may be read. Grants it the memory for that if there is some.
pub fn grant(connections: &mut Connections, index: ConnIndex) -> bool {
    let connection = &connections[index];
    let Some(bytes) = needed_bytes(connection) else { return true };
    let held_bytes = connection.input.held_bytes();
    let has_room = connections.memory.has_room(connection.held_bytes(), bytes.saturating_sub(held_bytes));
    if has_room {
        grant_anyway(connections, index, bytes);
    }
    has_room
}

fn grant_anyway(connections: &mut Connections, index: ConnIndex, bytes: usize) {
    let now_ms = connections.memory.now_ms;
    let Connection { input, session, .. } = &mut connections[index];
    // The client must not look stalled for the time in which the server did not read from it.
    (input.granted, session.last_command_ms) = (bytes, session.last_command_ms.max(now_ms));
    connections.memory.note_progress();
    connections.queue_output(index);
}

/// The state of a core's waits for memory.
#[derive(Default)]
pub struct MemoryWaits {
    /// When memory was last short.
    short_ms: Option<u64>,
    /// The id of the first connection in the queue for memory, and since when it has been the first.
    first: Option<(u64, u64)>,
    next_check_ms: u64,
}

impl MemoryWaits {
    /// Called in every turn, before replies are sent.
    #[inline]
    pub fn advance(
        &mut self,
        connections: &mut Connections,
        ring: &mut SocketRing,
        now_ms: u64,
    ) -> io::Result<()> {
        let is_new_ms = std::mem::replace(&mut connections.memory.now_ms, now_ms) != now_ms;
        let is_calm = self.short_ms.is_none()
            && connections.awaiting_memory.is_empty()
            && !connections.memory.is_short();
        if is_calm || !is_new_ms && self.short_ms.is_some() {
            Ok(())
        } else {
            self.while_short(connections, ring, now_ms)
        }
    }

    #[cold]
    fn while_short(
        &mut self,
        connections: &mut Connections,
        ring: &mut SocketRing,
        now_ms: u64,
    ) -> io::Result<()> {
        if connections.memory.is_short() || !connections.awaiting_memory.is_empty() {
            self.short_ms = Some(now_ms);
        }
        self.short_ms = self.short_ms.filter(|short_ms| now_ms < short_ms + SLOW_MS);
        ring.receive_slowly(self.short_ms.is_some())?;
        if now_ms >= self.next_check_ms {
            self.next_check_ms = now_ms + STALLED_MS / 2;
            check_holders(connections, ring);
        }
        if self.short_ms.is_none() {
            connections.memory.set_stalled_bytes(0);
        }
        for id in std::mem::take(&mut connections.awaiting_memory) {
            let Some(index) = connections.by_id(id) else { continue };
            if connections[index].closing || grant(connections, index) {
                connections[index].awaits_memory = false;
                connections.queue_output(index);
            } else {
                connections.awaiting_memory.push(id);
            }
        }
        let first = connections.awaiting_memory.first().copied();
        self.first = self.first.filter(|(id, _)| Some(*id) == first).or(first.map(|id| (id, now_ms)));
        let waiting = connections.awaiting_memory.iter().filter_map(|id| {
            let index = connections.by_id(*id)?;
            Some((index, needed_bytes(&connections[index])?))
        });
        let next = match self.first {
            Some((_, since_ms)) if now_ms >= since_ms + WAIT_MAX_MS => waiting.take(1).next(),
            // Choose the client that seems nearest to the end of its command.
            _ if connections.memory.ms_since_progress() >= STALLED_MS => waiting
                .filter(|(index, bytes)| {
                    !connections
                        .memory
                        .is_too_early_for(bytes.saturating_sub(connections[*index].input.held_bytes()))
                })
                .min_by_key(|(index, bytes)| *bytes as i64 - 2 * connections[*index].input.len() as i64),
            _ => None,
        };
        next.into_iter().for_each(|(index, bytes)| grant_anyway(connections, index, bytes));
        Ok(())
    }
}

/// Trims buffers, and disconnects clients if the node is above the limit or the spared client is idle. A client with a
/// grant whose command waits for the server counts as making progress, since the delay is not its fault.
fn check_holders(connections: &mut Connections, ring: &mut SocketRing) {
    connections.trim_buffers();
    connections.evict_if_above();
    connections.count_stalled();
    // Buffers come and go quickly now, and the allocator would keep the freed ones for a second.
    heap::purge();
    let is_next = |of: &Connection| {
        of.input.granted > 0 && of.blocked && of.pending.is_empty() && of.sending_bytes == 0
    };
    if connections.iter().any(|(_, connection)| is_next(connection)) {
        connections.memory.note_progress();
    }
    let Some(index) = connections.memory.spared().and_then(|id| connections.by_id(id)) else { return };
    let spared = &connections[index];
    let unheard =
        Duration::from_millis(connections.memory.now_ms.saturating_sub(spared.session.last_command_ms));
    let is_idle = unheard > SPARED_IDLE
        && match spared.sending_bytes {
            0 => {
                !spared.blocked
                    && !spared.awaits_memory
                    && spared.pending.is_empty()
                    && spared.pending.out.is_empty()
            }
            _ => ring.last_sent(spared.socket).is_ok_and(|ago| ago > SPARED_IDLE),
        };
    if is_idle {
        connections.evict(index);
    }
}
