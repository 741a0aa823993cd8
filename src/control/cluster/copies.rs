//! Where the other copies of this node's slots are, and how many of them a write needs.

use super::Cluster;
use crate::primary::replicas::ClusterCopies;
use haypile_base::config::Consistency;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::copies::slot_copies;
use haypile_cluster::map::{FIRST, Map};
use haypile_engine::scheduler::messages::CoreRequest;
use std::collections::{BTreeMap, BTreeSet};

/// The other nodes that have a copy of one of these slots, or are getting one.
pub fn other_copies(cluster: &Cluster, slots: &TableSlots) -> BTreeSet<Peer> {
    let (stored, peers) = (cluster.stored.borrow(), cluster.peers());
    let groups = stored.groups();
    let groups = groups.filter(|(group, has)| slots.get(&group.table).is_some_and(|of| !of.is_disjoint(has)));
    let others = groups.flat_map(|(group, _)| group.copies()).filter(|node| **node != cluster.id);
    others.filter_map(|node| Some(Peer::clone(peers.get(node)?))).collect()
}

/// Tells the links which nodes are primaries, the quorum whose acknowledgements count for `consensus-level`,
/// and the cores which slots have the same replicas.
pub(super) fn count(cluster: &Cluster) {
    let stored = cluster.stored.borrow();
    let (mut copies, mut primaries) = (ClusterCopies::default(), BTreeMap::<NodeId, TableSlots>::new());
    for (group, slots) in stored.groups() {
        if let Ok(node) = group.primary.as_bytes().try_into() {
            set::add(primaries.entry(node).or_default(), group.table, slots);
        }
        for member in group.members.iter().filter(|member| **member != cluster.id) {
            if let Ok(node) = member.as_bytes().try_into() {
                set::add(copies.nodes.entry(node).or_default(), group.table, slots);
            }
        }
    }
    copies.levels = stored.map.as_ref().map(Map::levels).unwrap_or_default();
    cluster.cores.status.slot_copies().set(stored.map.as_ref().and_then(slot_copies));
    drop(stored);
    let level = copies.levels.values().copied().max().unwrap_or(0);
    cluster.cores.published.set_tables_level(level as u32);
    let others = primaries.iter().filter(|(node, _)| node[..] != *cluster.id.as_bytes());
    let others = others.fold(TableSlots::new(), |all, (_, slots)| set::union(&all, slots));
    cluster.moves.changes.replicas.set_copies(copies, &others);
    cluster.roles.primaries.set(primaries);
}

/// Replaces the configured copies and consistency of the first table, once the map has its own. `count` does not
/// depend on it, so a delay only makes writes wait for more replicas than they need.
pub(super) async fn follow_first_table(cluster: &Cluster) {
    let of_map = |map: &Map| {
        let (copies, word) = map.settings(FIRST)?;
        Some((
            copies,
            if word == Consistency::Majority.word() { Consistency::Majority } else { Consistency::Async },
        ))
    };
    let Some((copies, consistency)) = cluster.stored.borrow().map.as_ref().and_then(of_map) else { return };
    let config = cluster.cores.config();
    if config.with_first_table(copies, consistency) != *config {
        cluster.cores.ask_cores(CoreRequest::TakeFirstTable(copies, consistency)).await;
        cluster.cores.ask_cores(CoreRequest::Configure).await;
    }
}
