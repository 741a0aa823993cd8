//! In a cluster, connections beyond `maxclients` are kept for a moment, because they may be those of other nodes or of
//! an administrator. The first command of any other client gets the error that Redis sends at once.
//!
//! The oldest make room for new ones, so clients cannot use the reserve up.

use super::connection::{ConnIndex, Flow};
use crate::conn::core::Core;
use crate::request::Run;
use haypile_base::error::ClientError;
use haypile_base::limits::{RESERVED_CONNECTIONS_MAX, RESERVED_IDLE_MS};
use haypile_base::resp::reply::Reply;

const TOO_MANY: ClientError = ClientError::fixed("ERR max number of clients reached");

/// What nodes send before their own commands, and what an administrator needs to make room.
const ALLOWED: [&str; 9] =
    ["acl", "auth", "client", "config", "hello", "info", "pkcluster", "quit", "shutdown"];

/// The descriptors from `fd_max` on that the reserve may take: a quarter of those that are set aside for files.
fn spare_descriptors(core: &Core) -> u64 {
    (core.shared.fd_max / 12).min(1024)
}

fn is_short_of_descriptors(core: &Core, fd: i32) -> bool {
    u64::try_from(fd).is_ok_and(|fd| fd >= core.shared.fd_max.saturating_add(spare_descriptors(core) / 2))
}

/// Whether a connection that is one too many is kept. Closes an older one if necessary.
pub(crate) fn make_room(core: &mut Core, fd: i32) -> bool {
    if !core.node.is_in_cluster() || core.connections.is_full() {
        return false;
    }
    let connections = &core.connections;
    core.reserve.retain(|id| connections.by_id(*id).is_some_and(|at| connections[at].is_in_reserve));
    if (core.reserve.len() >= RESERVED_CONNECTIONS_MAX || is_short_of_descriptors(core, fd))
        && let Some(oldest) = core.reserve.pop_front().and_then(|id| core.connections.by_id(id))
    {
        refuse(core, oldest);
    }
    u64::try_from(fd).is_ok_and(|fd| fd < core.shared.fd_max.saturating_add(spare_descriptors(core)))
}

pub(crate) fn add(core: &mut Core, index: ConnIndex) {
    core.connections[index].is_in_reserve = true;
    core.reserve.push_back(core.connections[index].id);
}

/// Handles a command of a connection in the reserve. `None`: it may run.
#[cold]
pub(crate) fn stopped(core: &mut Core, index: ConnIndex, run: Run) -> Option<Flow> {
    let name = run.spec().name;
    // Some links are opened for single clients of another node, and those must leave descriptors for heartbeats.
    let is_short =
        name == "haypile-forwarded" && is_short_of_descriptors(core, core.connections[index].session.fd);
    if name.starts_with("haypile-") && !is_short {
        core.connections[index].is_in_reserve = false;
    } else if !ALLOWED.contains(&name) {
        refuse(core, index);
        return Some(Flow::Ends);
    }
    None
}

pub(crate) fn end_idle(core: &mut Core, monotonic_ms: u64) {
    let idle = core.reserve.iter().filter_map(|id| core.connections.by_id(*id)).filter(|index| {
        let of = &core.connections[*index];
        of.is_in_reserve
            && of.pending.is_empty()
            && monotonic_ms >= of.session.last_command_ms + RESERVED_IDLE_MS
    });
    for index in idle.collect::<Vec<_>>() {
        refuse(core, index);
    }
}

fn refuse(core: &mut Core, index: ConnIndex) {
    let connection = &mut core.connections[index];
    if connection.closing {
        return;
    }
    core.owner.context.stats.connections_rejected += 1;
    // A client that is in the middle of a TLS handshake could not read an error.
    if connection.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
        return core.connections.close_now(index);
    }
    connection.reply(Reply::Error(TOO_MANY));
    core.connections.close_gracefully(vec![index]);
}
