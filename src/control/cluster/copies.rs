//! Where the other copies of this node's slots are.

use super::Cluster;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::TableSlots;
use haypile_cluster::map::Map;
use std::collections::BTreeSet;

/// The other nodes that have a copy of one of these slots, or are getting one.
pub fn other_copies(cluster: &Cluster, slots: &TableSlots) -> BTreeSet<Peer> {
    let (stored, peers) = (cluster.stored.borrow(), cluster.peers());
    let groups = stored.map.iter().flat_map(Map::groups);
    let groups = groups.filter(|(group, has)| slots.get(&group.table).is_some_and(|of| !of.is_disjoint(has)));
    let others = groups.flat_map(|(group, _)| group.copies()).filter(|node| **node != cluster.id);
    others.filter_map(|node| Some(Peer::clone(peers.get(node)?))).collect()
}
