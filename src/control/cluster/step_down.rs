//! A primary whose disk is full, or that keeps stalling or is overloaded, hands its slots to copies that can do better. The
//! rebalancing gives it others when it has recovered.

use super::membership::{change_members, is_nearly_caught_up, own_groups};
use super::{Cluster, damage, health, overload};
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::slot::set::{self, SlotSet};
use haypile_cluster::health::{Health, Impairment, stalls_more};
use haypile_cluster::layout::collector;
use haypile_cluster::map::{ChangedGroups, ReplicaGroup};
use haypile_cluster::member::Heartbeat;
use haypile_cluster::overload::does_better;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

pub const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A node that stalls may run only for a moment at a time, so it cannot wait long before it tries again.
pub const RETRY: Duration = Duration::from_millis(30);
/// Disks that fill at the same rate should all have said so by then, and a compaction may have made room.
pub const FULL_FOR: Duration = Duration::from_secs(3);

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (mut full_since, mut last_error) = (None, None);
    loop {
        let impairment = health::impairment(&cluster);
        let is_full = impairment == Some(Impairment::FullDisk);
        full_since = is_full.then(|| full_since.unwrap_or_else(Instant::now));
        let is_due = |_: &Impairment| full_since.is_none_or(|since| since.elapsed() >= FULL_FOR);
        let Some(impairment) = impairment.filter(is_due) else {
            sleep(CHECK_EVERY).await;
            continue;
        };
        let (began, error) = (Instant::now(), hand_over(&cluster, impairment).await.err());
        if let Some(why) = error.as_ref().filter(|_| error != last_error) {
            tracing::info!(why, "this node {impairment}, and has not handed its slots over yet");
        }
        last_error = error;
        // Clients may have been paused during the attempt, and must get most of the time.
        let pause = (4 * began.elapsed()).clamp(RETRY, CHECK_EVERY);
        sleep(if is_full { CHECK_EVERY } else { pause }).await;
    }
}

async fn hand_over(cluster: &Rc<Cluster>, impairment: Impairment) -> Result<(), String> {
    if cluster.roles.assigned().own().is_empty() {
        return Ok(());
    }
    let better = better_nodes(cluster, impairment).await;
    let next = next_groups(cluster, |group, node| helps(cluster, &better, group, node));
    let (epoch, mut changes) = (cluster.epoch(), vec![next.into_values().flatten().collect()]);
    damage::hold_back(cluster, &mut changes);
    let Some(changed) = changes.pop() else { return Ok(()) };
    let slots = set::shown_all(&set::of(changed.keys().copied()));
    change_members(cluster, epoch, changed).await?;
    tracing::warn!(slots, "this node {impairment}: other nodes have taken its slots");
    Ok(())
}

/// Where writes need a majority, another primary helps only if that is left.
pub fn helps(cluster: &Cluster, better: &BTreeSet<String>, group: &ReplicaGroup, node: &str) -> bool {
    better.contains(node)
        && (cluster.is_async(group.table)
            || group.has_majority(|voter| better.contains(voter) || !group.has(voter)))
}

/// The other nodes that are heard, and report no trouble.
pub fn well_nodes(cluster: &Cluster) -> BTreeSet<String> {
    let is_well = |said: &&Heartbeat| {
        said.report.as_ref().is_some_and(|report| report.impairment().is_none() && report.failed_slots == 0)
    };
    cluster.member.borrow().heartbeats(boot_ms()).filter(is_well).map(|said| said.from.clone()).collect()
}

/// The nodes that do not suffer as this one does.
async fn better_nodes(cluster: &Rc<Cluster>, impairment: Impairment) -> BTreeSet<String> {
    let well = well_nodes(cluster);
    if impairment == Impairment::FullDisk {
        return well;
    }
    // The last heartbeats of a node that stalls too may be several stalls old.
    let (answers, own) = (overload::health_of(cluster, well).await, health::now(cluster));
    let is_better =
        |(_, its): &(String, Health)| stalls_more(own.stalled_ms, its.stalled_ms) || does_better(its, &own);
    answers.into_iter().filter(is_better).map(|(node, _)| node).collect()
}

/// The new replica groups of this node's slots, by their new primary. Each group gets the member that has
/// nearly caught up, has the least damage and leads the fewest slots. The groups of a table with the layout `single`
/// stay together, and go to the member that leads the fewest such tables.
pub fn next_groups(
    cluster: &Cluster,
    may_lead: impl Fn(&ReplicaGroup, &str) -> bool,
) -> BTreeMap<String, ChangedGroups> {
    let (stored, member) = (cluster.stored.borrow(), cluster.member.borrow());
    let Some(map) = &stored.map else { return BTreeMap::new() };
    let replicas = cluster.moves.changes.replicas.nodes();
    let boot_ids: BTreeMap<&str, &str> =
        member.heartbeats(boot_ms()).map(|heartbeat| (&*heartbeat.from, &*heartbeat.start)).collect();
    // By node and by whether tables are counted, or the slots of spread tables.
    let mut leads: BTreeMap<(&str, bool), usize> = BTreeMap::new();
    for (group, slots) in map.groups().filter(|(group, _)| !map.is_single(group.table)) {
        *leads.entry((&group.primary, false)).or_default() += slots.len();
    }
    leads.extend(boot_ids.keys().map(|node| ((*node, true), map.tables_led_by(node))));
    let (leaving, mut all) = (cluster.leaving.borrow(), BTreeMap::<String, ChangedGroups>::new());
    let groups = own_groups(cluster, map);
    for together in groups.chunk_by(|(a, _), (b, _)| a.table == b.table && map.is_single(a.table)) {
        let (table, count) = (together[0].0.table, together[0].1.len());
        let may = |node: &&&str| {
            let has = |(group, slots): &(&ReplicaGroup, &SlotSet)| {
                group.has(node)
                    && may_lead(group, node)
                    && is_nearly_caught_up(&replicas, node, (table, slots))
            };
            together.iter().all(has)
        };
        let (is_single, collector) = (map.is_single(table), collector(map, table).map(String::as_str));
        // A node that is impaired or being drained would have to pass the slots on again.
        let rank = |node: &&&str| {
            let leads = leads.get(&(**node, is_single)).copied().unwrap_or(0);
            let damaged: usize =
                together.iter().map(|(_, slots)| damage::count_on(cluster, node, table, slots)).sum();
            let report = member.last_heartbeat(node).and_then(|(said, _)| said.report.as_ref());
            let is_impaired = report.is_some_and(|report| report.impairment().is_some());
            (Some(**node) != collector, damaged, is_impaired, leaving.contains(**node), leads)
        };
        let Some(next) = boot_ids.keys().filter(may).min_by_key(rank).copied() else { continue };
        *leads.entry((next, is_single)).or_default() += if is_single { 1 } else { count };
        let changed = all.entry(next.to_owned()).or_default();
        for (group, slots) in together {
            let (primary, start, since_ms) = (next.to_owned(), boot_ids[next].to_owned(), now_ms());
            let next = ReplicaGroup { primary, start, since_ms, ..(*group).clone() };
            changed.extend(slots.iter().map(|slot| ((table, *slot), next.clone())));
        }
    }
    all
}
