//! `/readyz?cluster`: whether a node that has started has taken its place in its cluster, so that clients can use it
//! and the next node can be restarted.

use haypile_base::slot::set;
use haypile_cluster::overview::Overview;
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
    let (has, wanted) = (report.serves + report.copies, set::count(&map.copied_by(&overview.own)) as u64);
    match report.epoch == map.epoch() && has >= wanted {
        true => Ok(()),
        false => Err(format!("{has} of this node's {wanted} slots are in use")),
    }
}
