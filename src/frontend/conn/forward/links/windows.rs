//! Keeps the kernel from ending a link to a node that is there, but reads nothing for a while.
//!
//! `TCP_USER_TIMEOUT` is meant for a machine that is gone, but also runs while the other side's window is closed, as
//! during CLIENT PAUSE or a write stall. How long that may last is for `Forwarding::silent` to decide.

use super::Forwarding;
use crate::conn::client::connection::Connections;
use haypile_base::limits;
use haypile_io::runtime::ring::{SendQueue, SocketRing};

/// Must be called several times within `FORWARD_SILENCE`.
pub(crate) fn adjust_timeouts(forwarding: &mut Forwarding, connections: &Connections, ring: &SocketRing) {
    for link in forwarding.links.values_mut().filter(|link| link.is_sending) {
        let Some(index) = link.conn.and_then(|conn| connections.by_id(conn)) else { continue };
        let (socket, pending) = (connections[index].socket, &connections[index].pending);
        let has_more = ring.sending(socket) || !pending.is_empty() || !pending.out.is_empty();
        let adjusted = ring.send_queue(socket).and_then(|queue| {
            let timeout = (queue != SendQueue::WindowClosed).then_some(limits::FORWARD_SILENCE);
            ring.set_user_timeout(socket, timeout).map(|()| queue)
        });
        match adjusted {
            Ok(queue) => link.is_sending = has_more || queue != SendQueue::Empty,
            Err(error) => tracing::debug!(%error, peer = %link.peer, "the timeout of a link stays as it is"),
        }
    }
}
