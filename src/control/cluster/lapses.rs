//! Gives up the slots of replica groups that no longer renew their lease, until they do again.
//!
//! The cores know only one lease, the shortest. So such slots are given up just before theirs ends, and the others are
//! served without a break.

use super::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::lease::LEASE_MS;
use haypile_cluster::map::Map;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The time that a change of roles may take. Three heartbeats have had no answer by then.
const AHEAD_MS: u64 = 300;
/// A lease with so much time left is being renewed.
const RENEWED_MS: u64 = LEASE_MS / 2;
/// While a lease has ended, or is about to.
const CHECK_EVERY_MS: u64 = 100;

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    loop {
        let now_ms = boot_ms();
        let leases = leases(&cluster);
        let left_ms = |until_ms: u64| until_ms.saturating_sub(now_ms);
        // If no lease is being renewed, this node is cut off or was suspended a moment ago, and it gives up nothing.
        if leases.iter().all(|(until_ms, _)| left_ms(*until_ms) > AHEAD_MS)
            || leases.iter().any(|(until_ms, _)| left_ms(*until_ms) >= RENEWED_MS)
        {
            give_up(&cluster, ending(&cluster)).await;
        }
        let first_ms = leases.iter().map(|(until_ms, _)| left_ms(*until_ms)).fold(LEASE_MS, u64::min);
        pause(first_ms.saturating_sub(AHEAD_MS).max(CHECK_EVERY_MS)).await;
    }
}

/// If this process has stood still, its heartbeats first get the time to renew the leases.
async fn pause(length_ms: u64) {
    let due_ms = boot_ms() + length_ms;
    sleep(Duration::from_millis(length_ms)).await;
    if boot_ms() > due_ms + AHEAD_MS {
        sleep(Duration::from_millis(AHEAD_MS)).await;
    }
}

async fn give_up(cluster: &Cluster, slots: TableSlots) {
    if cluster.lapsed.replace(slots.clone()) != slots
        && let Err(why) = cluster.align().await
    {
        tracing::warn!(why, "this node does not do yet what the cluster's map says");
    }
}

/// The end of the lease of each group that this node leads, with its slots.
fn leases(cluster: &Cluster) -> Vec<(u64, TableSlots)> {
    let (stored, lease) = (cluster.stored.borrow(), cluster.lease.borrow());
    let own = stored.map.iter().flat_map(Map::groups).filter(|(group, _)| group.primary == cluster.id);
    own.map(|(group, slots)| {
        (lease.until_ms(&cluster.id, group.voters()), [(group.table, slots.clone())].into())
    })
    .collect()
}

/// The slots whose lease has ended, or is about to.
pub fn ending(cluster: &Cluster) -> TableSlots {
    let now_ms = boot_ms();
    if !cluster.member.borrow().is_settled(now_ms) {
        return TableSlots::new();
    }
    let ends = leases(cluster).into_iter().filter(|(until_ms, _)| *until_ms <= now_ms + AHEAD_MS);
    ends.fold(TableSlots::new(), |all, (_, slots)| set::union(&all, &slots))
}
