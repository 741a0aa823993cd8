//! Chooses among the shared links to a node.
//!
//! The replies on a link come in order. So tables whose replies wait for replicas have links of their own, where they
//! hold up no reply of another table.

use super::{Forwarding, Link};
use crate::conn::post::Post;
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_engine::scheduler::published::Published;
use std::sync::Arc;

/// The shared links to one node: those for async tables, and those for all others.
#[derive(Default)]
pub(super) struct SharedLinks([Pool; 2]);

#[derive(Default)]
struct Pool {
    links: Vec<u64>,
    /// The link on which this turn's commands leave.
    current: Option<u64>,
}

impl SharedLinks {
    pub(super) fn end_turn(&mut self) {
        self.0.iter_mut().for_each(|pool| pool.current = None);
    }

    pub(super) fn remove(&mut self, number: u64) {
        for pool in &mut self.0 {
            pool.links.retain(|link| *link != number);
            pool.current.take_if(|link| *link == number);
        }
    }
}

impl Forwarding {
    pub fn new(published: Arc<Published>) -> Forwarding {
        Forwarding { published: Some(published), ..Forwarding::default() }
    }

    /// The index of a table's pool in `SharedLinks`.
    fn pool_of(&self, table: TableId, config: &Config) -> usize {
        usize::from(self.published.as_ref().is_some_and(|of| !of.is_async(table, config.consensus_level)))
    }

    /// Whether commands in this table must wait before they go to this node.
    pub fn is_full(&self, peer: &Arc<Peer>, table: TableId, config: &Config) -> bool {
        let Some(node) = self.nodes.get(peer) else { return false };
        let pool = &node.shared.0[self.pool_of(table, config)];
        if pool.current.is_some() {
            // This was checked when the first command of this turn was forwarded.
            return false;
        }
        let owes = |link: &u64| self.links[link].owes;
        pool.links.len() >= limits::FORWARD_LINKS_MAX
            && pool.links.iter().map(owes).min() >= Some(limits::FORWARDED_PER_LINK_MAX)
    }

    /// The link for this turn's commands in a table.
    pub(super) fn choose_shared(
        &mut self,
        peer: &Arc<Peer>,
        table: TableId,
        config: &Config,
        post: &mut Post,
    ) -> u64 {
        let at = self.pool_of(table, config);
        let pool = &mut self.nodes.entry(peer.clone()).or_default().shared.0[at];
        if let Some(link) = pool.current {
            return link;
        }
        let link = match pool.links.iter().map(|link| (self.links[link].owes, *link)).min() {
            Some((owes, link)) if owes == 0 || pool.links.len() >= limits::FORWARD_LINKS_MAX => link,
            _ => {
                self.last += 1;
                self.links.insert(self.last, Link::new(peer.clone(), false, config));
                post.connect(self.last, peer.clone());
                pool.links.push(self.last);
                self.last
            }
        };
        *pool.current.insert(link)
    }
}
