//! CLIENT TRACKING for the keys of other nodes: starts and ends it, and finds the clients that must forget all values
//! because an invalidation may be lost. `run/link_events.rs` passes the invalidations on.
//!
//! `links/tracking.rs` has the links. A BCAST client has one to every primary; any other client has them to the nodes
//! that have run its commands.

use super::forwarder::{Forwarder, Outcome};
use super::links::tracking::TrackingLink;
use super::spread::{items_of, text};
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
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

impl Forwarder<'_> {
    /// Starts tracking at other nodes for a client with BCAST. CLIENT TRACKING may have to wait for them.
    pub fn track_at_nodes(&mut self, index: ConnIndex, ticket: ReplyTicket) -> Outcome {
        let routing = self.routing(index);
        let is_broadcast =
            routing.session.tracking.as_ref().is_some_and(|tracking| tracking.prefixes.is_some());
        if !is_broadcast
            || routing.slot_access().elsewhere != Elsewhere::Forward
            || self.node.config.cluster.is_empty()
        {
            return Outcome::Track(ticket, Reply::Ok);
        }
        let until_ms = self.context.clock.monotonic_ms() + limits::REPORT_WAIT_MS;
        self.cluster.tracking.broadcasts.insert(ticket.conn());
        self.cluster.tracking.starting.insert(ticket.conn(), (ticket, until_ms));
        self.track_at_primaries(ticket.conn(), &other_primaries(&self.node.map));
        self.finish_tracking_start(ticket.conn())
    }

    /// The client has disconnected, or no longer tracks keys. Returns the ticket of its CLIENT TRACKING, if that waits.
    pub fn stop_tracking_at_nodes(&mut self, conn: u64) -> Option<ReplyTicket> {
        let kept = self.cluster.watches.by_conn.get(&conn).and_then(|watch| watch.link);
        self.forwarding.stop_tracking(conn, kept);
        self.cluster.tracking.broadcasts.remove(&conn);
        Some(self.cluster.tracking.starting.remove(&conn)?.0)
    }

    pub fn track_at_primaries(&mut self, conn: u64, primaries: &BTreeSet<Arc<Peer>>) {
        let Forwarder { connections, forwarding, node, post, .. } = self;
        let tracking =
            connections.by_id(conn).and_then(|index| connections[index].session.tracking.as_deref());
        if let Some(tracking) = tracking {
            for peer in primaries {
                forwarding.track_at(conn, peer, tracking, (&node.config, post));
            }
        }
    }

    /// Lets a CLIENT TRACKING with BCAST go on, if no node is left to wait for. It fails if one has refused.
    pub fn finish_tracking_start(&mut self, conn: u64) -> Outcome {
        let Some(&(ticket, until_ms)) = self.cluster.tracking.starting.get(&conn) else {
            return Outcome::UnderWay;
        };
        let error = self.forwarding.tracking_links_of(conn).find_map(refused);
        let silent = self.node.status().silent;
        let is_done = |link: TrackingLink<'_>| link.is_confirmed || silent.contains(link.peer);
        let is_late = self.context.clock.monotonic_ms() >= until_ms;
        if error.is_none() && !is_late && !self.forwarding.tracking_links_of(conn).all(is_done) {
            return Outcome::UnderWay;
        }
        self.cluster.tracking.starting.remove(&conn);
        if let Some(index) = self.connections.by_id(conn).filter(|_| error.is_some()) {
            self.connections[index].session.tracking = None;
            self.stop_tracking_at_nodes(conn);
        }
        Outcome::Track(ticket, error.map_or(Reply::Ok, Reply::Error))
    }

    /// The clients whose invalidations may not arrive. A node without slots changes nothing, and all clients were told
    /// when it lost them.
    pub fn deaf_clients(&self, primaries: &BTreeSet<Arc<Peer>>) -> BTreeSet<u64> {
        let silent = self.node.status().silent;
        let is_deaf = |link: &TrackingLink<'_>| {
            let is_untracked = link.is_broadcast && (link.refusal.is_some() || !link.is_confirmed);
            let is_starting = self.cluster.tracking.starting.contains_key(&link.conn);
            primaries.contains(link.peer) && !is_starting && (is_untracked || silent.contains(link.peer))
        };
        self.forwarding.tracking_links().filter(is_deaf).map(|link| link.conn).collect()
    }
}

pub(crate) fn other_primaries(map: &SlotMap) -> BTreeSet<Arc<Peer>> {
    let Some((own, assigned)) = map.own().zip(map.assigned()) else { return BTreeSet::new() };
    let mut primaries = BTreeSet::new();
    primaries.extend(assigned.iter().map(|(table, slot, _)| map.node_of(table, slot)));
    primaries.remove(own);
    primaries
}
