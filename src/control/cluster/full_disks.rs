//! Keeps deletions going when a majority needs this node, and its disk is full.
//!
//! A replica with a full disk takes no records, and keeps the rest of its log for deletions. A primary that has no majority
//! without it refuses all other writes. Only then may the replica use that space: see `Published::needed_though_full`.

use super::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::map::ReplicaGroup;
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
    }
}

/// The slots of which this node is a replica, and whose primaries need it and take only deletions.
fn needed(cluster: &Cluster) -> TableSlots {
    let (stored, member) = (cluster.stored.borrow(), cluster.member.borrow());
    let Some(map) = &stored.map else { return TableSlots::new() };
    let heard = |is_full: bool| -> BTreeSet<&String> {
        let all = member.heartbeats(boot_ms());
        all.filter(|said| said.report.as_ref().is_some_and(|report| report.disk_full) == is_full)
            .map(|said| &said.from)
            .collect()
    };
    let (full, with_space) = (heard(true), heard(false));
    let followed = || map.groups().filter(|(group, _)| group.primary != cluster.id && group.has(&cluster.id));
    let is_short = |group: &ReplicaGroup| {
        let others = with_space.iter().filter(|node| ***node != group.primary && group.has(node));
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
