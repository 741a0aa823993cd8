//! A primary whose disk is full, or that keeps stalling or is overloaded, hands its slots to copies that can do better. The
//! rebalancing gives it others when it has recovered.

use super::membership::{change_members, is_nearly_caught_up, own_groups};
use super::{Cluster, damage, health, overload};
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::slot::set::{self, SlotSet};
use haypile_cluster::health::{Health, Impairment, stalls_more};
use haypile_cluster::layout::collector;
use haypile_cluster::map::{ChangedGroups, Map, ReplicaGroup};
use haypile_cluster::member::Heartbeat;
use haypile_cluster::overload::does_better;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A node that stalls may run only for a moment at a time, so it cannot wait long before it tries again.
const RETRY: Duration = Duration::from_millis(30);
/// Disks that fill at the same rate should all have said so by then, and a compaction may have made room.
const FULL_FOR: Duration = Duration::from_secs(3);
/// The node's own reserves of disk space have been released by then.
const UNWRITTEN_FOR: Duration = Duration::from_secs(2);
const ELECTION_WAIT: Duration = Duration::from_secs(10);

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
    let is_taking = || !cluster.taking.borrow().is_empty();
    if cluster.roles.assigned().own().is_empty() && !is_taking() {
        return Ok(());
    }
    let better = better_nodes(cluster, impairment).await;
    // Where writes need a majority, another primary helps only if that is left.
    let helps = |group: &ReplicaGroup, node: &str| {
        better.contains(node)
            && (cluster.is_async(group.table)
                || group.has_majority(|voter| better.contains(voter) || !group.has(voter)))
    };
    // Without room for its opening records, this node does not become the primary that the map names.
    if impairment == Impairment::FullDisk && has_successor(cluster, helps) && lasts(is_taking).await {
        await_election(cluster).await;
        return Ok(());
    }
    let ends: Vec<_> = match impairment {
        Impairment::FullDisk => {
            cluster.cores.all_states().await.map(|(shard, _, end)| (shard, end)).collect()
        }
        _ => Vec::new(),
    };
    let (epoch, mut changes) =
        (cluster.epoch(), vec![next_groups(cluster, helps).into_values().flatten().collect()]);
    damage::hold_back(cluster, &mut changes);
    let mut result = Ok(());
    if let Some(changed) = changes.pop() {
        let slots = set::shown_all(&set::of(changed.keys().copied()));
        result = change_members(cluster, epoch, changed).await;
        if result.is_ok() {
            tracing::warn!(slots, "this node {impairment}: other nodes have taken its slots");
            return result;
        }
    }
    // A hand-over waits in vain for records that cannot be sent, and so does each new link, without which no replica
    // counts as caught up. These records are not acknowledged, so an election may drop them.
    let is_unwritten = || ends.iter().any(|(shard, end)| cluster.cores.published_upto(*shard) < *end);
    if has_successor(cluster, helps) && lasts(is_unwritten).await {
        await_election(cluster).await;
    }
    result
}

/// Whether another node may lead any of the slots that the map gives to this one.
fn has_successor(cluster: &Cluster, may_lead: impl Fn(&ReplicaGroup, &str) -> bool) -> bool {
    let stored = cluster.stored.borrow();
    let mut own = stored.map.iter().flat_map(Map::groups).filter(|(group, _)| group.primary == cluster.id);
    own.any(|(group, _)| group.members.iter().any(|node| may_lead(group, node)))
}

/// Whether the log stays held up, as this condition shows.
async fn lasts(is_held_up: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while is_held_up() && began.elapsed() < UNWRITTEN_FOR {
        sleep(RETRY).await;
    }
    is_held_up()
}

/// Sends no heartbeats until there is a newer map, so that the leases of this node expire.
async fn await_election(cluster: &Cluster) {
    tracing::warn!("a full disk keeps the log from being written: the others are to elect new primaries");
    cluster.awaits_election.set(true);
    let (began, epoch) = (Instant::now(), cluster.epoch());
    while cluster.epoch() == epoch && began.elapsed() < ELECTION_WAIT {
        sleep(RETRY).await;
    }
    cluster.awaits_election.set(false);
    cluster.changed.send_replace(());
}

/// The nodes that do not suffer as this one does.
async fn better_nodes(cluster: &Rc<Cluster>, impairment: Impairment) -> BTreeSet<String> {
    let is_well = |said: &&Heartbeat| {
        said.report.as_ref().is_some_and(|report| report.impairment().is_none() && report.failed_slots == 0)
    };
    let well =
        cluster.member.borrow().heartbeats(boot_ms()).filter(is_well).map(|said| said.from.clone()).collect();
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
