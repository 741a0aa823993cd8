//! Finds out whether this node can serve: see `haypile_cluster::health`.

use super::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set;
use haypile_cluster::health::{Health, Impairment};
use haypile_engine::shard::state::AcceptedWrites;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const CHECK_EVERY_MS: u64 = 200;

/// Notes the stalls of this process. Runs until it ends.
pub async fn run(cluster: Rc<Cluster>) {
    loop {
        let due_ms = boot_ms() + CHECK_EVERY_MS;
        sleep(Duration::from_millis(CHECK_EVERY_MS)).await;
        let now_ms = boot_ms();
        cluster.stalls.borrow_mut().note(now_ms.saturating_sub(due_ms), now_ms);
    }
}

pub fn stalls(cluster: &Cluster) -> bool {
    cluster.stalls.borrow().are_frequent(boot_ms())
}

pub fn impairment(cluster: &Cluster) -> Option<Impairment> {
    let full = cluster.cores.published.any_full().then_some(Impairment::FullDisk);
    full.or_else(|| stalls(cluster).then_some(Impairment::Stalls))
}

pub fn now(cluster: &Cluster) -> Health {
    let (cores, placed) = (&cluster.cores, cluster.cores.node.map());
    let lacks_quorum = cores.published.lacks_quorum(cores.consensus_level());
    let own = cores.without_failed(cluster.roles.assigned().own());
    let writable = set::each(&own).filter(|(table, slot)| {
        (!lacks_quorum || cluster.is_async(*table))
            && cores.published.accepted_writes(placed.shard_of(*slot)) == AcceptedWrites::Everything
    });
    let has_lease = !cores.published.is_lease_over();
    let (writable, stalled_ms) =
        (set::of(writable.filter(|_| has_lease)), cluster.stalls.borrow().total_ms());
    Health { writable, impairment: impairment(cluster), stalled_ms }
}
