//! Keeps a core's turns short while some clients have much to do, so that the others hardly wait.
//!
//! A connection's commands run for one time slice (`dispatch.rs`), and the rest of them waits in its input buffer. Such
//! connections then take turns. Input that a turn has no time for stays in the receive buffers, and short requests pass
//! it.

use crate::conn::client::backpressure;
use crate::conn::client::connection::{ConnIndex, Connection, Connections, Starved};
use crate::conn::core::Core;
use haypile_base::clock::Moment;
use haypile_base::config::Config;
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
    pub fn offer(
        &mut self,
        event: RingEvent,
        connections: &Connections,
        config: &Config,
    ) -> Option<RingEvent> {
        match &event {
            RingEvent::Received { socket, data }
                if data.len() >= SMALL_REQUEST_BYTES
                    && (self.is_turn_over || has_enough_input(connections, *socket, config)) =>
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
fn has_enough_input(connections: &Connections, socket: SocketId, config: &Config) -> bool {
    let Some(index) = connections.by_socket(socket) else { return false };
    let Connection { starved, input, .. } = &connections[index];
    *starved == Some(Starved::OfTime)
        && (connections.memory.is_short() || input.len() as u64 > config.client_query_buffer_limit / 4)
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
