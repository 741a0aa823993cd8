//! Gives up the slots of replica groups that no longer renew their lease, until they do again.
//!
//! The cores know only one lease, the shortest. So the slots of a group whose voters are silent are given up just before
//! theirs ends, and the others are served without a break.

use super::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::lease::LEASE_MS;
use haypile_cluster::map::ReplicaGroup;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The time that a change of roles may take.
const AHEAD_MS: u64 = 300;
/// Voters that answer, but late or without a grant, get this long after the end of the lease.
const GRACE_MS: u64 = 500;
const CHECK_EVERY_MS: u64 = 100;

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    loop {
        let (now_ms, ends) = (boot_ms(), lease_ends(&cluster));
        let first_ms = ends.iter().map(|end_ms| end_ms.saturating_sub(now_ms)).fold(LEASE_MS, u64::min);
        // If no lease is being renewed, this node is cut off or was suspended a moment ago, and it gives up nothing.
        if first_ms > AHEAD_MS || ends.iter().any(|end_ms| *end_ms > now_ms + AHEAD_MS) {
            give_up(&cluster, lapsed(&cluster)).await;
        }
        pause(first_ms.saturating_sub(AHEAD_MS).max(CHECK_EVERY_MS)).await;
    }
}

/// If this process has stood still, its heartbeats first get the time to renew the leases.
async fn pause(length_ms: u64) {
    let due_ms = boot_ms() + length_ms;
    sleep(Duration::from_millis(length_ms)).await;
    if boot_ms() > due_ms + AHEAD_MS {
        sleep(Duration::from_millis(GRACE_MS)).await;
    }
}

async fn give_up(cluster: &Cluster, slots: TableSlots) {
    if cluster.lapsed.replace(slots.clone()) != slots {
        cluster.align_or_warn().await;
    }
}

/// Of each group that this node leads.
fn lease_ends(cluster: &Cluster) -> Vec<u64> {
    let (stored, lease) = (cluster.stored.borrow(), cluster.lease.borrow());
    let own = stored.groups().filter(|(group, _)| group.primary == cluster.id);
    own.map(|(group, _)| lease.until_ms(&cluster.id, group.voters())).collect()
}

/// The slots whose lease has ended, or is bound to.
pub fn lapsed(cluster: &Cluster) -> TableSlots {
    let (now_ms, mut all) = (boot_ms(), TableSlots::new());
    if !cluster.member.borrow().is_settled(now_ms) {
        return all;
    }
    let (stored, lease, silent) = (cluster.stored.borrow(), cluster.lease.borrow(), cluster.silent.borrow());
    let has_lapsed = |group: &ReplicaGroup| {
        let end_ms = lease.until_ms(&cluster.id, group.voters());
        let is_answered = group.has_majority(|voter| !silent.contains(voter));
        if is_answered { end_ms.saturating_add(GRACE_MS) <= now_ms } else { end_ms <= now_ms + AHEAD_MS }
    };
    let groups = stored.groups();
    for (group, slots) in groups.filter(|(group, _)| group.primary == cluster.id && has_lapsed(group)) {
        set::add(&mut all, group.table, slots);
    }
    all
}
