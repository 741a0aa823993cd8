//! Keeps a core's turns short while some clients have much to do, so that the others hardly wait.
//!
//! A connection's commands run for one time slice (`dispatch.rs`), and the rest of them waits in its input buffer. Such
//! connections then take turns. Input that a turn has no time for stays in the receive buffers, and short requests pass
//! it.

use super::backpressure;
use super::connection::{ConnIndex, Connection, Starved};
use crate::conn::core::Core;
use haypile_base::clock::Moment;
use haypile_base::limits::pacing::{SLICE_STEP_NANOS, SMALL_REQUEST_BYTES};
use haypile_base::util::time_slice::TimeSlice;
use haypile_io::runtime::ring::{RingEvent, SocketId};
use rustc_hash::FxHashSet;
use std::collections::VecDeque;

/// Prepares for running a connection's commands. None if it has to wait.
#[inline]
pub(crate) fn begin_slice(core: &mut Core, index: ConnIndex) -> Option<TimeSlice> {
    backpressure::limit_output(&mut core.connections, index);
    core.note_client_memory();
    let connection = &mut core.connections[index];
    if core.owner.context.clock.monotonic_ms() < connection.paced_until_ms {
        connection.blocked = true;
        core.holding.limiter.retry_at(connection.paced_until_ms, connection.id);
        return None;
    }
    core.forwarding.is_for_busy_client = connection.is_busy();
    core.timing.start_clock();
    Some(TimeSlice::begin(core.timing.last_moment()))
}

/// Runs what a node whose connection has broken would have run already, had it not waited for others.
pub(crate) fn run_rest(core: &mut Core, index: ConnIndex) {
    let connection = &mut core.connections[index];
    let mut has_waited = std::mem::take(&mut connection.paced_until_ms) > 0;
    while core.connections[index].starved.take() == Some(Starved::OfTime) || std::mem::take(&mut has_waited) {
        core.resume(index);
    }
}

/// The events that a turn leaves to the next one: long inputs, and the later events of their sockets.
#[derive(Default)]
pub(crate) struct Deferred {
    pub events: VecDeque<RingEvent>,
    sockets: FxHashSet<SocketId>,
    /// The turn has no time for further long inputs.
    pub is_turn_over: bool,
}

impl Deferred {
    /// Returns the event if it is to be handled now.
    #[inline]
    pub fn offer(&mut self, event: RingEvent, core: &Core) -> Option<RingEvent> {
        match &event {
            RingEvent::Received { socket, data }
                if data.len() >= SMALL_REQUEST_BYTES
                    && (self.is_turn_over || has_enough_input(core, *socket)) =>
            {
                self.sockets.insert(*socket);
            }
            RingEvent::Received { socket, .. }
            | RingEvent::Sent { socket, .. }
            | RingEvent::Closed { socket, .. }
            | RingEvent::Detached { socket, .. }
                if self.sockets.contains(socket) => {}
            _ => return Some(event),
        }
        self.events.push_back(event);
        None
    }
}

/// Whether a client could be disconnected for its input buffer, which has grown only because it lets others pass.
fn has_enough_input(core: &Core, socket: SocketId) -> bool {
    let Some(index) = core.connections.by_socket(socket) else { return false };
    let Connection { starved, input, .. } = &core.connections[index];
    *starved == Some(Starved::OfTime)
        && (core.connections.memory.is_short()
            || input.len() as u64 > core.node.config.client_query_buffer_limit / 4)
}

/// Lets starved connections go on. Together they get as much time as the turn has taken since it `began`, so that many
/// short requests do not crowd them out. Returns whether there were any.
pub(crate) fn retry_starved(core: &mut Core, count: usize, began: Moment) -> bool {
    if count == 0 {
        return false;
    }
    let until_nanos = 2 * began.elapsed() + SLICE_STEP_NANOS;
    for _ in 0..count {
        if let Some(index) = core.connections.next_starved() {
            core.resume(index);
            core.connections.queue_output(index);
        }
        if began.elapsed() >= until_nanos {
            break;
        }
    }
    true
}
