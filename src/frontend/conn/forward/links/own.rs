//! What links do for one client beyond a single command: they keep its state at the other node, and end its
//! blocking command there.
//!
//! A client's *own link* is a dedicated link that no other client gets until it is released.

use super::{Forwarded, Forwarding, Sent};
use crate::conn::client::connection::Connections;
use crate::conn::post::Post;
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::slot::assignment::Peer;
use std::sync::Arc;

impl Forwarding {
    /// As `pass`, on the client's own link to that node. The client gets one if it has none.
    pub(crate) fn pass_on_own(
        &mut self,
        forwarded: Forwarded,
        peer: &Arc<Peer>,
        config: &Config,
        post: &mut Post,
    ) -> u64 {
        let number = self.own_link(forwarded.ticket.conn(), peer, config, post);
        self.open(number).put(forwarded);
        number
    }

    pub(super) fn own_link(&mut self, conn: u64, peer: &Arc<Peer>, config: &Config, post: &mut Post) -> u64 {
        let known = self.own_links(conn).find(|link| self.links[link].peer == *peer);
        let number = known.unwrap_or_else(|| self.choose_dedicated(peer, config, post));
        self.own.insert((conn, number));
        self.open(number).owner = Some(conn);
        number
    }

    pub(super) fn own_links(&self, conn: u64) -> impl Iterator<Item = u64> {
        self.own.range((conn, 0)..=(conn, u64::MAX)).map(|(_, link)| *link)
    }

    /// The node at the other end of a link, unless the link is lost.
    pub(crate) fn peer_of(&self, link: u64) -> Option<&Arc<Peer>> {
        self.links.get(&link).map(|link| &link.peer)
    }

    /// Ends the watches on a client's own links. Other clients get the links when that is confirmed, unless the
    /// client tracks keys on them.
    pub(crate) fn release(&mut self, conn: u64) {
        for number in self.own_links(conn).collect::<Vec<_>>() {
            let link = self.open(number);
            link.send_setting(Sent::Setting, &[b"UNWATCH"]);
            if link.tracking.is_none() {
                link.owner = None;
                self.own.remove(&(conn, number));
            }
        }
    }

    /// Closes the own links of a client that has disconnected.
    pub(crate) fn close_own(&mut self, conn: u64, connections: &mut Connections) {
        for number in self.own_links(conn).collect::<Vec<_>>() {
            self.end(number, connections);
        }
    }

    /// Tells the other node that the client of a blocking command has left. That node answers the command if it can, and
    /// otherwise closes the link. Returns false if the link no longer carries the command.
    pub(crate) fn half_close(&mut self, number: u64, conn: u64, connections: &mut Connections) -> bool {
        let Some(link) = self.links.get_mut(&number).filter(|link| link.is_dedicated_to(conn)) else {
            return false;
        };
        if !link.is_half_closed {
            (link.is_half_closed, link.is_spent) = (true, true);
            self.open(number);
            self.send(connections);
        }
        true
    }

    /// Closes the dedicated links that no client has needed for a while.
    pub(crate) fn close_idle(&mut self, monotonic_ms: u64, connections: &mut Connections) {
        let is_idle = |(_, since_ms): &mut (u64, Option<u64>)| {
            monotonic_ms >= *since_ms.get_or_insert(monotonic_ms) + limits::FORWARD_SPARE_IDLE_MS
        };
        let idle: Vec<_> =
            self.nodes.values_mut().flat_map(|node| node.spare.extract_if(.., is_idle)).collect();
        idle.into_iter().for_each(|(number, _)| self.end(number, connections));
    }

    /// Sends CLIENT UNBLOCK for the command on a dedicated link. Returns false if the link is still being set
    /// up.
    pub(crate) fn unblock(
        &mut self,
        number: u64,
        with_error: bool,
        config: &Config,
        post: &mut Post,
    ) -> bool {
        let Some(link) = self.links.get_mut(&number) else { return false };
        let Some(id) = link.client_id else { return false };
        // The command may end before CLIENT UNBLOCK arrives. The link is not reused, so that the command of another
        // client cannot be unblocked in its place.
        link.is_spent = true;
        let peer = link.peer.clone();
        let other = self.choose_dedicated(&peer, config, post);
        let how: &[u8] = if with_error { b"ERROR" } else { b"TIMEOUT" };
        self.open(other)
            .send_setting(Sent::Setting, &[b"CLIENT", b"UNBLOCK", id.to_string().as_bytes(), how]);
        true
    }
}
