//! Keeps deletions going when a majority needs this node, and its disk is full.
//!
//! A replica with a full disk takes no records, and keeps the rest of its log for deletions. A primary that has no majority
//! without it refuses all other writes. Only then may the replica use that space: see `Published::is_needed_though_full`.

use super::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::SlotSet;
use haypile_cluster::map::{Map, ReplicaGroup};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Within this time, the primaries hear of a full disk over their links.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (published, mut was_needed) = (&cluster.cores.published, false);
    loop {
        sleep(CHECK_EVERY).await;
        let is_needed = published.any_full() && is_needed(&cluster);
        published.set_needed_though_full(is_needed && was_needed);
        was_needed = is_needed;
    }
}

/// Whether this node is a replica of slots for whose writes too few other replicas have space.
fn is_needed(cluster: &Cluster) -> bool {
    let (stored, member) = (cluster.stored.borrow(), cluster.member.borrow());
    let needs = |(group, _): (&ReplicaGroup, &SlotSet)| {
        let others = member.heartbeats(boot_ms()).filter(|said| {
            let has_space = said.report.as_ref().is_none_or(|report| !report.disk_full);
            has_space && said.from != group.primary && group.has(&said.from)
        });
        !cluster.is_async(group.table)
            && group.primary != cluster.id
            && group.has(&cluster.id)
            && others.count() < group.members.len() / 2
    };
    stored.map.iter().flat_map(Map::groups).any(needs)
}
