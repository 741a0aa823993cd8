//! CLIENT TRACKING for the keys of other nodes: starts and ends it, and finds the clients that must forget all values
//! because an invalidation may be lost. `run/link_events.rs` passes the invalidations on.
//!
//! `links/tracking.rs` has the links. A BCAST client has one to every primary; any other client has them to the nodes
//! that have run its commands.

use super::cluster::ClusterState;
use super::forwarder::{Forwarder, Outcome};
use super::links::Forwarding;
use super::links::tracking::TrackingLink;
use super::spread::{items_of, text};
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::pubsub::tracking::TrackingAtNodes;
use crate::request::node::Node;
use bytes::Bytes;
use dial::refusal::Refusal;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_engine::routing::access::Elsewhere;
use haypile_engine::routing::topology::SlotMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The keys that a push message invalidates. `None`: all, or the message is not understood.
pub(crate) fn invalidated(message: &Bytes) -> Option<Vec<Bytes>> {
    let names = message.slice_ref(message.strip_prefix(b">2\r\n$10\r\ninvalidate\r\n")?);
    items_of(&names)?.into_iter().map(text).collect()
}

fn refused(link: TrackingLink<'_>) -> Option<ClientError> {
    let why = link.refusal?;
    let why = if Refusal::of(why) == Refusal::Syntax { "it has an earlier version" } else { why };
    Some(ClientError::new(format!("ERR {} cannot tell this node which keys change: {why}", link.peer)))
}

/// Starts tracking at other nodes for a client with BCAST. CLIENT TRACKING may have to wait for them.
pub(crate) fn track_at_nodes(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    ticket: ReplyTicket,
) -> Outcome {
    let routing = forwarder.routing(index);
    let is_broadcast = routing.session.tracking.as_ref().is_some_and(|tracking| tracking.prefixes.is_some());
    if !is_broadcast
        || routing.slot_access().elsewhere != Elsewhere::Forward
        || forwarder.node.config.cluster.is_empty()
    {
        return Outcome::Track(ticket, Reply::Ok);
    }
    let until_ms = forwarder.context.clock.monotonic_ms() + limits::REPORT_WAIT_MS;
    forwarder.cluster.tracking.broadcasts.insert(ticket.conn());
    forwarder.cluster.tracking.starting.insert(ticket.conn(), (ticket, until_ms));
    track_at_primaries(forwarder, ticket.conn(), &other_primaries(&forwarder.node.map));
    finish_start(forwarder, ticket.conn())
}

/// The client has disconnected, or no longer tracks keys. Returns the ticket of its CLIENT TRACKING, if that waits.
pub(crate) fn stop_tracking_at_nodes(
    forwarding: &mut Forwarding,
    cluster: &mut ClusterState,
    conn: u64,
) -> Option<ReplyTicket> {
    forwarding.stop_tracking(conn, cluster.watches.by_conn.get(&conn).and_then(|watch| watch.link));
    cluster.tracking.broadcasts.remove(&conn);
    Some(cluster.tracking.starting.remove(&conn)?.0)
}

pub(crate) fn other_primaries(map: &SlotMap) -> BTreeSet<Arc<Peer>> {
    let Some((own, assigned)) = map.own().zip(map.assigned()) else { return BTreeSet::new() };
    let mut primaries = BTreeSet::new();
    primaries.extend(assigned.iter().map(|(table, slot, _)| map.node_of(table, slot)));
    primaries.remove(own);
    primaries
}

pub(crate) fn track_at_primaries(forwarder: &mut Forwarder<'_>, conn: u64, primaries: &BTreeSet<Arc<Peer>>) {
    let Forwarder { connections, forwarding, node, post, .. } = forwarder;
    let tracking = connections.by_id(conn).and_then(|index| connections[index].session.tracking.as_deref());
    if let Some(tracking) = tracking {
        for peer in primaries {
            forwarding.track_at(conn, peer, tracking, (&node.config, post));
        }
    }
}

/// Lets a CLIENT TRACKING with BCAST go on, if no node is left to wait for. It fails if one has refused.
pub(crate) fn finish_start(forwarder: &mut Forwarder<'_>, conn: u64) -> Outcome {
    let Some(&(ticket, until_ms)) = forwarder.cluster.tracking.starting.get(&conn) else {
        return Outcome::UnderWay;
    };
    let error = forwarder.forwarding.tracking_links_of(conn).find_map(refused);
    let silent = forwarder.node.status().silent;
    let is_done = |link: TrackingLink<'_>| link.is_confirmed || silent.contains(link.peer);
    let is_late = forwarder.context.clock.monotonic_ms() >= until_ms;
    if error.is_none() && !is_late && !forwarder.forwarding.tracking_links_of(conn).all(is_done) {
        return Outcome::UnderWay;
    }
    forwarder.cluster.tracking.starting.remove(&conn);
    if let Some(index) = forwarder.connections.by_id(conn).filter(|_| error.is_some()) {
        forwarder.connections[index].session.tracking = None;
        stop_tracking_at_nodes(forwarder.forwarding, forwarder.cluster, conn);
    }
    Outcome::Track(ticket, error.map_or(Reply::Ok, Reply::Error))
}

/// The clients whose invalidations may not arrive. A node without slots changes nothing, and all clients were told when it
/// lost them.
pub(crate) fn deaf_clients(
    forwarding: &Forwarding,
    at_nodes: &TrackingAtNodes,
    node: &Node,
    primaries: &BTreeSet<Arc<Peer>>,
) -> BTreeSet<u64> {
    let silent = node.status().silent;
    let is_deaf = |link: &TrackingLink<'_>| {
        let is_untracked = link.is_broadcast && (link.refusal.is_some() || !link.is_confirmed);
        let is_starting = at_nodes.starting.contains_key(&link.conn);
        primaries.contains(link.peer) && !is_starting && (is_untracked || silent.contains(link.peer))
    };
    forwarding.tracking_links().filter(is_deaf).map(|link| link.conn).collect()
}
