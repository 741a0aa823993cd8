//! Keeps deletions going when a majority needs this node, and its disk is full.
//!
//! A replica with a full disk takes no records, and keeps the rest of its log for deletions. A primary that has no majority
//! without it refuses all other writes. Only then may the replica use that space: see `Published::needed_though_full`.
//!
//! The replica of an `async` table may lack far more than fits there. So DEL and UNLINK with keys on several nodes then
//! run without a distributed transaction.

use super::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::map::{Map, ReplicaGroup};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Within this time, the primaries hear of a full disk over their links.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (published, mut before) = (&cluster.cores.published, TableSlots::new());
    loop {
        sleep(CHECK_EVERY).await;
        let now = if published.any_full() { needed(&cluster) } else { TableSlots::new() };
        let lasting = set::of(set::each(&now).filter(|(table, slot)| set::holds(&before, *table, *slot)));
        published.needed_though_full.set(Arc::new(lasting));
        before = now;
        published.with_full_replicas.set(Arc::new(with_full_replicas(&cluster)));
    }
}

/// The other nodes that are heard, and whose disks are full or are not.
fn heard(cluster: &Cluster, is_full: bool) -> BTreeSet<String> {
    let member = cluster.member.borrow();
    let all = member.heartbeats(boot_ms());
    all.filter(|said| said.report.as_ref().is_some_and(|report| report.disk_full) == is_full)
        .map(|said| said.from.clone())
        .collect()
}

/// The slots of `async` tables that have too many replicas with full disks for a majority.
fn with_full_replicas(cluster: &Cluster) -> TableSlots {
    let mut full = heard(cluster, true);
    full.extend(cluster.cores.published.any_full().then(|| cluster.id.clone()));
    let is_short = |group: &ReplicaGroup| {
        let with_space = group.members.iter().filter(|node| **node != group.primary && !full.contains(*node));
        cluster.is_async(group.table) && with_space.count() < group.members.len() / 2
    };
    let (stored, mut all) = (cluster.stored.borrow(), TableSlots::new());
    let groups = stored.map.iter().filter(|_| !full.is_empty()).flat_map(Map::groups);
    groups
        .filter(|(group, _)| is_short(group))
        .for_each(|(group, slots)| set::add(&mut all, group.table, slots));
    all
}

/// The slots of which this node is a replica, and whose primaries need it and take only deletions.
fn needed(cluster: &Cluster) -> TableSlots {
    let stored = cluster.stored.borrow();
    let Some(map) = &stored.map else { return TableSlots::new() };
    let (full, with_space) = (heard(cluster, true), heard(cluster, false));
    let followed = || map.groups().filter(|(group, _)| group.primary != cluster.id && group.has(&cluster.id));
    let is_short = |group: &ReplicaGroup| {
        let others = with_space.iter().filter(|node| **node != group.primary && group.has(node));
        !cluster.is_async(group.table) && others.count() < group.members.len() / 2
    };
    let short: BTreeSet<_> =
        followed().filter(|(group, _)| is_short(group)).map(|(group, _)| &group.primary).collect();
    // One link carries all slots of a primary. If that is full too, it takes only deletions for the others as well.
    let is_needed = |group: &ReplicaGroup| {
        is_short(group) || short.contains(&group.primary) && full.contains(&group.primary)
    };
    let groups = followed().filter(|(group, _)| is_needed(group));
    set::of(groups.flat_map(|(group, slots)| slots.iter().map(|slot| (group.table, *slot))))
}
