//! CLIENT TRACKING for the keys of other nodes: passes their invalidations on to the client, and tells it to forget
//! all values whenever one may be lost.
//!
//! `links/tracking.rs` has the links. A BCAST client has one to every primary; any other client has them to the nodes
//! that have run its commands.

use super::links::tracking::{News, TrackingLink};
use super::spread::items_of;
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_engine::routing::access::Elsewhere;
use haypile_engine::scheduler::messages::Tracking;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The keys that a push message invalidates. `None`: all, or the message is not understood.
fn invalidated(message: &Bytes) -> Option<Vec<Bytes>> {
    let names = message.slice_ref(message.strip_prefix(b">2\r\n$10\r\ninvalidate\r\n")?);
    let text = |item: Bytes| {
        let begins = item.iter().position(|byte| *byte == b'\n')? + 1;
        (begins + 2 <= item.len()).then(|| item.slice(begins..item.len() - 2))
    };
    items_of(&names)?.into_iter().map(text).collect()
}

fn refused(link: TrackingLink<'_>) -> Option<ClientError> {
    let why = match link.refusal? {
        "ERR syntax error" => "it has an earlier version",
        why => why,
    };
    Some(ClientError::new(format!("ERR {} cannot tell this node which keys change: {why}", link.peer)))
}

impl Core {
    /// Starts or ends tracking at other nodes, as the client's settings say now. Returns whether CLIENT TRACKING
    /// has to wait for them; `announce_tracking` is then called later.
    pub(crate) fn track_at_nodes(&mut self, index: ConnIndex, ticket: ReplyTicket) -> bool {
        let tracking = self.connections[index].session.tracking.as_ref();
        if tracking.is_none() {
            self.stop_tracking_at_nodes(ticket.conn());
            return false;
        }
        let is_broadcast = tracking.is_some_and(|tracking| tracking.prefixes.is_some());
        let forwards = self.slot_access(index).elsewhere == Elsewhere::Forward;
        if !is_broadcast || !forwards || self.node.config.cluster.is_empty() {
            return false;
        }
        let until_ms = self.owner.context.clock.monotonic_ms() + limits::REPORT_WAIT_MS;
        self.tracking_at_nodes.broadcasts.insert(ticket.conn());
        self.tracking_at_nodes.starting.insert(ticket.conn(), (ticket, until_ms));
        self.track_at_primaries(ticket.conn(), &self.other_primaries());
        self.finish_start(ticket.conn());
        true
    }

    /// The client has disconnected, or no longer tracks keys.
    pub(crate) fn stop_tracking_at_nodes(&mut self, conn: u64) {
        self.forwarding.stop_tracking(conn, self.watches.by_conn.get(&conn).and_then(|watch| watch.link));
        self.tracking_at_nodes.broadcasts.remove(&conn);
        if let Some((ticket, _)) = self.tracking_at_nodes.starting.remove(&conn) {
            // The client is gone, but its EXEC still has to run to its end.
            self.answer_ticket(ticket, Reply::Silent);
        }
    }

    fn other_primaries(&self) -> BTreeSet<Arc<Peer>> {
        let map = &self.node.map;
        let Some((own, assigned)) = map.own().zip(map.assigned()) else { return BTreeSet::new() };
        let mut primaries = BTreeSet::new();
        primaries.extend(assigned.iter().map(|(table, slot, _)| map.node_of(table, slot)));
        primaries.remove(own);
        primaries
    }

    fn track_at_primaries(&mut self, conn: u64, primaries: &BTreeSet<Arc<Peer>>) {
        let Core { connections, forwarding, node, post, .. } = self;
        let tracking =
            connections.by_id(conn).and_then(|index| connections[index].session.tracking.as_deref());
        if let Some(tracking) = tracking {
            primaries
                .iter()
                .for_each(|peer| forwarding.track_at(conn, peer, tracking, (&node.config, &mut *post)));
        }
    }

    /// Lets a CLIENT TRACKING with BCAST go on, if no node is left to wait for. It fails if one has refused.
    fn finish_start(&mut self, conn: u64) {
        let Some(&(ticket, until_ms)) = self.tracking_at_nodes.starting.get(&conn) else { return };
        let error = self.forwarding.tracking_links_of(conn).find_map(refused);
        let silent = self.node.status().silent;
        let is_done = |link: TrackingLink<'_>| link.is_confirmed || silent.contains(link.peer);
        let is_late = self.owner.context.clock.monotonic_ms() >= until_ms;
        if error.is_none() && !is_late && !self.forwarding.tracking_links_of(conn).all(is_done) {
            return;
        }
        self.tracking_at_nodes.starting.remove(&conn);
        if let Some(index) = self.connections.by_id(conn).filter(|_| error.is_some()) {
            self.connections[index].session.tracking = None;
            self.stop_tracking_at_nodes(conn);
        }
        self.announce_tracking(ticket, error.map_or(Reply::Ok, Reply::Error));
    }

    /// Passes on the invalidations that have come on a link. The replies that came with them have been taken, so
    /// none of these is overtaken.
    pub(crate) fn take_invalidations(&mut self, link: u64) {
        let Some((conn, News { invalidations, has_gap })) = self.forwarding.take_news(link) else { return };
        for message in &invalidations {
            match invalidated(message) {
                Some(names) => self.handle_tracking(Tracking::Changed { conn, names }),
                None => self.invalidate_all_of(conn),
            }
        }
        if self.tracking_at_nodes.starting.contains_key(&conn) {
            self.finish_start(conn);
        } else if has_gap {
            self.invalidate_all_of(conn);
        }
    }

    /// To be called before a lost link is forgotten: the other node no longer tracks what was read on it.
    pub(crate) fn tracking_lost(&mut self, link: u64) {
        let lost = self.forwarding.tracking_link(link).filter(|link| link.is_connected || link.is_broadcast);
        if let Some(conn) = lost.map(|link| link.conn) {
            self.invalidate_all_of(conn);
        }
    }

    /// Finds the clients whose invalidations may not arrive, and opens the links that BCAST clients lack.
    pub(crate) fn check_tracking(&mut self, monotonic_ms: u64) {
        if !self.owner.tracking.is_on() && self.tracking_at_nodes.broadcasts.is_empty()
            || monotonic_ms < self.tracking_at_nodes.check_at_ms
        {
            return;
        }
        self.tracking_at_nodes.check_at_ms = monotonic_ms + limits::TRACKING_LINK_CHECK_MS;
        let is_lapsed = self.assigning.is_lapsed();
        if !std::mem::replace(&mut self.tracking_at_nodes.was_lapsed, is_lapsed) && is_lapsed {
            // Other nodes may elect new primaries for this one's slots, and it would not hear of their writes.
            self.handle_tracking(Tracking::AllChanged);
        }
        if self.tracking_at_nodes.broadcasts.is_empty() && self.forwarding.tracking_links().next().is_none() {
            return;
        }
        // A node without slots changes nothing, and all clients were told when it lost them.
        let (silent, primaries) = (self.node.status().silent, self.other_primaries());
        let is_deaf = |link: &TrackingLink<'_>| {
            let is_untracked = link.is_broadcast && (link.refusal.is_some() || !link.is_confirmed);
            let is_starting = self.tracking_at_nodes.starting.contains_key(&link.conn);
            primaries.contains(link.peer) && !is_starting && (is_untracked || silent.contains(link.peer))
        };
        let deaf: BTreeSet<u64> =
            self.forwarding.tracking_links().filter(is_deaf).map(|link| link.conn).collect();
        deaf.into_iter().for_each(|conn| self.invalidate_all_of(conn));
        for conn in self.tracking_at_nodes.broadcasts.iter().copied().collect::<Vec<_>>() {
            self.finish_start(conn);
            self.track_at_primaries(conn, &primaries);
        }
    }
}
