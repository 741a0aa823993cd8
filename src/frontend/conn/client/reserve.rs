//! In a cluster, connections beyond `maxclients` are kept for a moment, because they may be those of other nodes or of
//! an administrator. The first command of any other client gets the error that Redis sends at once.
//!
//! The oldest make room for new ones, so clients cannot use the reserve up.

use super::connection::{ConnIndex, Connections, Flow};
use crate::request::Run;
use haypile_base::error::ClientError;
use haypile_base::limits::{RESERVED_CONNECTIONS_MAX, RESERVED_IDLE_MS};
use haypile_base::metrics::CoreStats;
use haypile_base::resp::reply::Reply;

const TOO_MANY: ClientError = ClientError::fixed("ERR max number of clients reached");

/// What nodes send before their own commands, and what an administrator needs to make room.
const ALLOWED: [&str; 9] =
    ["acl", "auth", "client", "config", "hello", "info", "pkcluster", "quit", "shutdown"];

/// The descriptors from `fd_max` on that the reserve may take: a quarter of those that are set aside for files.
fn spare_descriptors(fd_max: u64) -> u64 {
    (fd_max / 12).min(1024)
}

fn is_short_of_descriptors(fd: i32, fd_max: u64) -> bool {
    u64::try_from(fd).is_ok_and(|fd| fd >= fd_max.saturating_add(spare_descriptors(fd_max) / 2))
}

/// Whether a connection that is one too many is kept. Closes an older one if necessary.
pub(crate) fn make_room(connections: &mut Connections, fd: i32, fd_max: u64, stats: &mut CoreStats) -> bool {
    if connections.is_full() {
        return false;
    }
    let mut reserve = std::mem::take(&mut connections.reserve);
    reserve.retain(|id| connections.by_id(*id).is_some_and(|at| connections[at].is_in_reserve));
    connections.reserve = reserve;
    if (connections.reserve.len() >= RESERVED_CONNECTIONS_MAX || is_short_of_descriptors(fd, fd_max))
        && let Some(oldest) = connections.reserve.pop_front().and_then(|id| connections.by_id(id))
    {
        refuse(connections, oldest, stats);
    }
    u64::try_from(fd).is_ok_and(|fd| fd < fd_max.saturating_add(spare_descriptors(fd_max)))
}

pub(crate) fn add(connections: &mut Connections, index: ConnIndex) {
    connections[index].is_in_reserve = true;
    connections.reserve.push_back(connections[index].id);
}

/// Handles a command of a connection in the reserve. `None`: it may run.
#[cold]
pub(crate) fn stopped(
    connections: &mut Connections,
    index: ConnIndex,
    run: Run,
    fd_max: u64,
    stats: &mut CoreStats,
) -> Option<Flow> {
    let name = run.spec().name;
    // Some links are opened for single clients of another node, and those must leave descriptors for heartbeats.
    let is_short =
        name == "haypile-forwarded" && is_short_of_descriptors(connections[index].session.fd, fd_max);
    if name.starts_with("haypile-") && !is_short {
        connections[index].is_in_reserve = false;
    } else if !ALLOWED.contains(&name) {
        refuse(connections, index, stats);
        return Some(Flow::Ends);
    }
    None
}

pub(crate) fn end_idle(connections: &mut Connections, monotonic_ms: u64, stats: &mut CoreStats) {
    let idle = connections.reserve.iter().filter_map(|id| connections.by_id(*id)).filter(|index| {
        let of = &connections[*index];
        of.is_in_reserve
            && of.pending.is_empty()
            && monotonic_ms >= of.session.last_command_ms + RESERVED_IDLE_MS
    });
    for index in idle.collect::<Vec<_>>() {
        refuse(connections, index, stats);
    }
}

fn refuse(connections: &mut Connections, index: ConnIndex, stats: &mut CoreStats) {
    let connection = &mut connections[index];
    if connection.closing {
        return;
    }
    stats.connections_rejected += 1;
    // A client that is in the middle of a TLS handshake could not read an error.
    if connection.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
        return connections.close_now(index);
    }
    connection.reply(Reply::Error(TOO_MANY));
    connections.close_gracefully(vec![index]);
}
