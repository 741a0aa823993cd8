//! `/readyz?cluster`: whether a node that has started has taken its place in its cluster, so that clients can use it
//! and the next node can be restarted.

use haypile_base::slot::set;
use haypile_cluster::map::Map;
use haypile_cluster::overview::{Overview, SeenNode};
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, SlotCounts};

/// Once the node has caught up, it stays ready. Otherwise the failure of one primary would make all its replicas
/// unready too, and a load balancer would be left without any node.
#[derive(Default)]
pub struct ClusterReadiness {
    has_caught_up: bool,
}

impl ClusterReadiness {
    /// The error says what the node waits for.
    pub fn check(&mut self, overview: Option<&Overview>, slots: Option<&SlotCounts>) -> Result<(), String> {
        if !self.has_caught_up {
            caught_up(overview, slots)?;
            self.has_caught_up = true;
        }
        Ok(())
    }
}

fn caught_up(overview: Option<&Overview>, slots: Option<&SlotCounts>) -> Result<(), String> {
    let (overview, slots) = overview.zip(slots).ok_or("looking for the cluster")?;
    // The map on this node's disk may be out of date, but the lease and the links below then tell.
    let map = overview.map.as_ref().ok_or_else(|| match &overview.read_error {
        Some(why) => format!("looking for the cluster: {why}"),
        None => "the cluster has not formed yet".to_owned(),
    })?;
    let own = overview.nodes.iter().find(|node| node.id == overview.own);
    let report = own.and_then(|node| node.report.as_ref()).ok_or("joining the cluster")?;
    let is_behind = |link: &&PrimaryLinkStatus| link.link != Link::Connected || !link.caught_up;
    if let Some(link) = slots.links.iter().map(|(link, _)| link).find(is_behind) {
        return Err(format!("catching up with {}:{}", link.host, link.port));
    }
    let (has, wanted) = (report.serves + report.copies, wanted_slots(map, &overview.nodes, &overview.own)?);
    let is_in_place = report.epoch == map.epoch() && has >= wanted;
    is_in_place.ok_or_else(|| format!("{has} of this node's {wanted} slots are in use"))
}

/// The number of slots that the node `own` has or is joining. That is not known yet while the map has another
/// member at its address: the node has then lost its data directory, and came back with a new id and no slots.
fn wanted_slots(map: &Map, nodes: &[SeenNode], own: &str) -> Result<u64, String> {
    let address = nodes.iter().find(|node| node.id == own).map(|node| &node.address);
    let mut earlier = nodes.iter().filter(|node| node.id != own && Some(&node.address) == address);
    if earlier.any(|node| !map.copied_by(&node.id).is_empty()) {
        return Err("replacing the copies of an earlier node at this address".to_owned());
    }
    Ok((set::count(&map.copied_by(own)) + set::count(&map.joined_by(own))) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use haypile_cluster::map::ReplicaGroup;

    #[test]
    fn a_node_that_has_lost_its_volume_waits_for_its_copies() {
        let seen = |(id, address): (&str, &str)| SeenNode {
            id: id.to_owned(),
            address: address.to_owned(),
            heard_ms: None,
            report: None,
        };
        let nodes = [("a", "h:1"), ("b", "h:1"), ("c", "h:2")].map(seen);
        let map = Map::first(4, 1, &[("a".to_owned(), "boot".to_owned())], 0);
        assert!(wanted_slots(&map, &nodes, "b").is_err(), "a had its address");
        assert_eq!(wanted_slots(&map, &nodes, "c"), Ok(0));
        let group = ReplicaGroup { next: vec!["c".to_owned()], ..map.group(TableId(0), Slot(0)).clone() };
        let map = map.with(2, &[((TableId(0), Slot(0)), group)].into());
        assert_eq!(wanted_slots(&map, &nodes, "c"), Ok(1), "it is joining");
    }
}
