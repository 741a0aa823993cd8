//! Backpressure: a client's socket is not read while much of what it has sent cannot run yet.
//!
//! Some clients send all of a long pipeline before they read any reply. If the server stopped reading, both
//! sides would wait. So it goes on reading from them, up to a bound for all such clients of a core, and goes
//! on running their commands as long as the replies take less memory than the commands that are left.

use super::connection::{ConnIndex, Connections};
use haypile_base::limits;
use haypile_io::runtime::ring::SocketRing;

/// Stops or resumes reading from a client, after anything that may have changed the answer.
pub fn steer(connections: &mut Connections, ring: &mut SocketRing, index: ConnIndex) -> std::io::Result<()> {
    let connection = &connections[index];
    let (pending, input) = (&connection.pending, connection.input.len());
    let input_max = limits::INPUT_PAUSE_BYTES / if connection.paused { 2 } else { 1 };
    // Without being blocked, the connection holds the start of a large command: the rest of it must be read.
    let has_much = connection.blocked && input >= input_max;
    let output = pending.out.len();
    let awaits_reader = has_much && (output >= limits::OUTPUT_PAUSE_BYTES || pending.out.is_long());
    let ahead = connections.note_ahead(index, if awaits_reader { input.max(output) } else { 0 });
    let is_read = !has_much || awaits_reader && ahead < limits::AHEAD_MAX_BYTES;
    let connection = &mut connections[index];
    let was_full = connection.pending.is_full();
    let more = if awaits_reader && output < input { output } else { 0 };
    connection.pending.output_max = more + limits::OUTPUT_PAUSE_BYTES;
    let (id, socket, paused) = (connection.id, connection.socket, !is_read);
    let was_paused = std::mem::replace(&mut connection.paused, paused);
    if was_full && !connection.pending.is_full() {
        connections.retry(id);
    }
    match (was_paused, paused) {
        (false, true) => ring.pause_recv(socket),
        (true, false) => ring.resume_recv(socket),
        _ => Ok(()),
    }
}
