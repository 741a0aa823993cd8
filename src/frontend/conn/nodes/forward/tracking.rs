//! CLIENT TRACKING for the keys of other nodes: passes their invalidations on to the client, and tells it to forget
//! all values whenever one may be lost.
//!
//! `links/tracking.rs` has the links. A BCAST client has one to every primary; any other client has them to the nodes
//! that have run its commands.

use super::links::tracking::{News, TrackingLink};
use super::spread::{items_of, text};
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_engine::routing::access::Elsewhere;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::Tracking;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The keys that a push message invalidates. `None`: all, or the message is not understood.
fn invalidated(message: &Bytes) -> Option<Vec<Bytes>> {
    let names = message.slice_ref(message.strip_prefix(b">2\r\n$10\r\ninvalidate\r\n")?);
    items_of(&names)?.into_iter().map(text).collect()
}

fn refused(link: TrackingLink<'_>) -> Option<ClientError> {
    let why = match link.refusal? {
        "ERR syntax error" => "it has an earlier version",
        why => why,
    };
    Some(ClientError::new(format!("ERR {} cannot tell this node which keys change: {why}", link.peer)))
}

/// Starts or ends tracking at other nodes, as the client's settings say now. Returns whether CLIENT TRACKING
/// has to wait for them; `announce_tracking` is then called later.
pub(crate) fn track_at_nodes(core: &mut Core, index: ConnIndex, ticket: ReplyTicket) -> bool {
    let tracking = core.connections[index].session.tracking.as_ref();
    if tracking.is_none() {
        stop_tracking_at_nodes(core, ticket.conn());
        return false;
    }
    let is_broadcast = tracking.is_some_and(|tracking| tracking.prefixes.is_some());
    let forwards = core.slot_access(index).elsewhere == Elsewhere::Forward;
    if !is_broadcast || !forwards || core.node.config.cluster.is_empty() {
        return false;
    }
    let until_ms = core.owner.context.clock.monotonic_ms() + limits::REPORT_WAIT_MS;
    core.cluster.tracking.broadcasts.insert(ticket.conn());
    core.cluster.tracking.starting.insert(ticket.conn(), (ticket, until_ms));
    track_at_primaries(core, ticket.conn(), &other_primaries(&core.node.map));
    finish_start(core, ticket.conn());
    true
}

/// The client has disconnected, or no longer tracks keys.
pub(crate) fn stop_tracking_at_nodes(core: &mut Core, conn: u64) {
    core.forwarding.stop_tracking(conn, core.cluster.watches.by_conn.get(&conn).and_then(|watch| watch.link));
    core.cluster.tracking.broadcasts.remove(&conn);
    if let Some((ticket, _)) = core.cluster.tracking.starting.remove(&conn) {
        // The client is gone, but its EXEC still has to run to its end.
        core.answer_ticket(ticket, Reply::Silent);
    }
}

fn other_primaries(map: &SlotMap) -> BTreeSet<Arc<Peer>> {
    let Some((own, assigned)) = map.own().zip(map.assigned()) else { return BTreeSet::new() };
    let mut primaries = BTreeSet::new();
    primaries.extend(assigned.iter().map(|(table, slot, _)| map.node_of(table, slot)));
    primaries.remove(own);
    primaries
}

fn track_at_primaries(core: &mut Core, conn: u64, primaries: &BTreeSet<Arc<Peer>>) {
    let Core { connections, forwarding, node, post, .. } = core;
    let tracking = connections.by_id(conn).and_then(|index| connections[index].session.tracking.as_deref());
    if let Some(tracking) = tracking {
        primaries
            .iter()
            .for_each(|peer| forwarding.track_at(conn, peer, tracking, (&node.config, &mut *post)));
    }
}

/// Lets a CLIENT TRACKING with BCAST go on, if no node is left to wait for. It fails if one has refused.
fn finish_start(core: &mut Core, conn: u64) {
    let Some(&(ticket, until_ms)) = core.cluster.tracking.starting.get(&conn) else { return };
    let error = core.forwarding.tracking_links_of(conn).find_map(refused);
    let silent = core.node.status().silent;
    let is_done = |link: TrackingLink<'_>| link.is_confirmed || silent.contains(link.peer);
    let is_late = core.owner.context.clock.monotonic_ms() >= until_ms;
    if error.is_none() && !is_late && !core.forwarding.tracking_links_of(conn).all(is_done) {
        return;
    }
    core.cluster.tracking.starting.remove(&conn);
    if let Some(index) = core.connections.by_id(conn).filter(|_| error.is_some()) {
        core.connections[index].session.tracking = None;
        stop_tracking_at_nodes(core, conn);
    }
    core.announce_tracking(ticket, error.map_or(Reply::Ok, Reply::Error));
}

/// Passes on the invalidations that have come on a link. The replies that came with them have been taken, so
/// none of these is overtaken.
pub(crate) fn take_invalidations(core: &mut Core, link: u64) {
    let Some((conn, News { invalidations, has_gap })) = core.forwarding.take_news(link) else { return };
    for message in &invalidations {
        match invalidated(message) {
            Some(names) => core.handle_tracking(Tracking::Changed { conn, names }),
            None => core.invalidate_all_of(conn),
        }
    }
    if core.cluster.tracking.starting.contains_key(&conn) {
        finish_start(core, conn);
    } else if has_gap {
        core.invalidate_all_of(conn);
    }
}

/// To be called before a lost link is forgotten: the other node no longer tracks what was read on it.
pub(crate) fn tracking_lost(core: &mut Core, link: u64) {
    let lost = core.forwarding.tracking_link(link).filter(|link| link.is_connected || link.is_broadcast);
    if let Some(conn) = lost.map(|link| link.conn) {
        core.invalidate_all_of(conn);
    }
}

/// Finds the clients whose invalidations may not arrive, and opens the links that BCAST clients lack.
pub(crate) fn check_tracking(core: &mut Core, monotonic_ms: u64) {
    if !core.owner.tracking.is_on() && core.cluster.tracking.broadcasts.is_empty()
        || monotonic_ms < core.cluster.tracking.check_at_ms
    {
        return;
    }
    core.cluster.tracking.check_at_ms = monotonic_ms + limits::TRACKING_LINK_CHECK_MS;
    let is_lapsed = core.assigning.is_lapsed();
    if !std::mem::replace(&mut core.cluster.tracking.was_lapsed, is_lapsed) && is_lapsed {
        // Other nodes may elect new primaries for this one's slots, and it would not hear of their writes.
        core.handle_tracking(Tracking::AllChanged);
    }
    if core.cluster.tracking.broadcasts.is_empty() && core.forwarding.tracking_links().next().is_none() {
        return;
    }
    // A node without slots changes nothing, and all clients were told when it lost them.
    let (silent, primaries) = (core.node.status().silent, other_primaries(&core.node.map));
    let is_deaf = |link: &TrackingLink<'_>| {
        let is_untracked = link.is_broadcast && (link.refusal.is_some() || !link.is_confirmed);
        let is_starting = core.cluster.tracking.starting.contains_key(&link.conn);
        primaries.contains(link.peer) && !is_starting && (is_untracked || silent.contains(link.peer))
    };
    let deaf: BTreeSet<u64> =
        core.forwarding.tracking_links().filter(is_deaf).map(|link| link.conn).collect();
    deaf.into_iter().for_each(|conn| core.invalidate_all_of(conn));
    for conn in core.cluster.tracking.broadcasts.iter().copied().collect::<Vec<_>>() {
        finish_start(core, conn);
        track_at_primaries(core, conn, &primaries);
    }
}
