//! Changes the members or the primary of the groups that this node leads, during a short pause.
//! `haypile_cluster::membership` decides what is due.
//!
//! Any failure before the new map is written leaves the old members in place.

use super::hand_over::commit;
use super::{Cluster, damage, health};
use crate::primary::attached::AttachedReplica;
use crate::slots::change::Change;
use crate::slots::moves::ClusterControl;
use crate::slots::steps::MoveFailure;
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::util::progress::size;
use haypile_cluster::change::{MapRevision, next_epoch};
use haypile_cluster::health::{Impairment, stalls_more};
use haypile_cluster::layout::{collector, due};
use haypile_cluster::map::{ChangedGroups, Map, ReplicaGroup};
use haypile_cluster::member::Heartbeat;
use haypile_cluster::membership::{Alive, with_witness_apart};
use haypile_cluster::messages::ClusterRequest;
use haypile_engine::routing::topology::Pause;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};
use haypile_storage::binlog::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const EVERY: Duration = Duration::from_millis(500);
/// The interval while slots of this node are moving to other nodes.
const EVERY_MOVING: Duration = Duration::from_millis(50);
/// A node that lacks more records has not caught up yet.
const BEHIND_MAX: u64 = 10_000;
/// The replication lag to aim for before a pause, because clients wait while the last records are sent.
const LAG_GOAL: Duration = Duration::from_millis(20);
/// How long to wait for the lag to get that low. With distant nodes it never does.
const LAG_GOAL_WAIT: Duration = Duration::from_millis(500);
/// Shorter than `FORWARD_WAIT_MS`, after which the paused clients would get errors.
const STALLING_HOLD_WAIT: Duration = Duration::from_secs(3);

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let mut pause = EVERY_MOVING;
    loop {
        rest(&cluster, pause).await;
        let (began, mut has_failed) = (Instant::now(), false);
        let mut hindrances = waiting(&cluster);
        let epoch = cluster.epoch();
        let mut changes = all_due(&cluster);
        let held = damage::hold_back(&cluster, &mut changes);
        if !held.is_empty() {
            hindrances.push(format!(
                "slots {} do not move until their damaged copies are healed",
                set::shown_all(&held)
            ));
        }
        for changed in changes {
            let slots = set::shown_all(&set::of(changed.keys().copied()));
            match change_members(&cluster, epoch, changed).await {
                Ok(()) => {
                    tracing::info!(slots, "slots have other members, or another primary");
                    // The new map may have changed what else is due.
                    break;
                }
                Err(why) => {
                    tracing::info!(slots, why, "slots keep their members for now");
                    hindrances.push(format!("slots {slots} wait for their new nodes: {why}"));
                    has_failed = true;
                }
            }
        }
        *cluster.hindrances.borrow_mut() = hindrances;
        pause = if has_failed { pause_after(pause, began.elapsed()) } else { EVERY_MOVING };
    }
}

/// Waits until it is time to look for changes again. `pause` is that time while slots are moving.
async fn rest(cluster: &Cluster, pause: Duration) {
    if is_giving(cluster) || leads_split_table(cluster) {
        return sleep(pause).await;
    }
    // The clients of a split table have already waited for an election.
    let mut changed = cluster.changed.subscribe();
    let is_split = async { while changed.changed().await.is_ok() && !leads_split_table(cluster) {} };
    let _ = timeout(EVERY, is_split).await;
}

/// Whether this node is one of several primaries of a table with the layout `single`.
fn leads_split_table(cluster: &Cluster) -> bool {
    cluster.stored.borrow().map.as_ref().is_some_and(|map| {
        map.groups().any(|(group, _)| group.primary == cluster.id && collector(map, group.table).is_some())
    })
}

/// Whether slots of this node are moving to other nodes.
fn is_giving(cluster: &Cluster) -> bool {
    let gives = |(group, _): (&ReplicaGroup, &SlotSet)| {
        group.primary == cluster.id && (group.heir.is_some() || !group.next.is_empty())
    };
    cluster.stored.borrow().groups().any(gives)
}

/// The delay after a failed change. Often the only cause was a concurrent change of the map. But clients may
/// have been paused for as long as the attempt `took`, and they must get most of the time.
fn pause_after(before: Duration, took: Duration) -> Duration {
    (2 * before).max(10 * took).min(EVERY)
}

/// A node with a full or failed disk accepts no records. It must leave the group, or an election hours later could choose
/// its old data. One that stalls would hand back what it gets, and hold up the writes of two copies.
pub fn takes_records(cluster: &Cluster, said: &Heartbeat) -> bool {
    let stalled_ms = cluster.stalls.borrow().total_ms();
    said.report.as_ref().is_none_or(|of| {
        let is_slower = of.is_overloaded || of.stalls && stalls_more(of.stalled_ms, stalled_ms);
        !of.disk_full && of.failed_slots == 0 && !is_slower
    })
}

/// The changes that are due for the groups that this node leads. Groups that get the same members form one
/// change, and so do all groups that keep their members.
fn all_due(cluster: &Cluster) -> Vec<ChangedGroups> {
    let (stored, member, boot_ms) = (cluster.stored.borrow(), cluster.member.borrow(), boot_ms());
    let Some(map) = &stored.map else { return Vec::new() };
    let replicas = cluster.moves.changes.replicas.nodes();
    let takes = |said: &&Heartbeat| takes_records(cluster, said);
    let (leaving, boot_ids) = (cluster.leaving.borrow(), member.heartbeats(boot_ms).filter(takes));
    let boot_ids: BTreeMap<&str, &str> =
        boot_ids.map(|heartbeat| (&*heartbeat.from, &*heartbeat.start)).collect();
    let nodes = boot_ids.keys().copied().chain([&*cluster.id]).collect();
    let alive = Alive { nodes, leaving: leaving.iter().map(String::as_str).collect() };
    let mut all: BTreeMap<Vec<String>, ChangedGroups> = BTreeMap::new();
    // Until this node has heard from all others, it may take one for silent. That delays a split table's
    // handover at worst.
    let may_decide =
        |group: &ReplicaGroup| member.is_settled(boot_ms) || collector(map, group.table).is_some();
    for (group, slots) in own_groups(cluster, map).into_iter().filter(|(group, _)| may_decide(group)) {
        let has_arrived = |node: &str| is_nearly_caught_up(&replicas, node, (group.table, slots));
        // Whatever its disk, a witness that is heard shows that this node is not the one that is cut off.
        let witness = member
            .heartbeats(boot_ms)
            .map(|said| &*said.from)
            .find(|node| group.witness.as_deref() == Some(node));
        let heard =
            Alive { nodes: alive.nodes.iter().copied().chain(witness).collect(), leaving: BTreeSet::new() };
        let alone = due(map, group, &heard, has_arrived).filter(|next| next.members == [&*cluster.id]);
        let confirmed = || may_confirm(map, (group, slots), has_arrived).then(|| group.clone());
        let apart = |of: &ReplicaGroup| {
            with_witness_apart(of, &alive, &cluster.places.borrow())
                .filter(|_| collector(map, of.table).is_none())
        };
        // A better witness alone is not worth a pause that would wait for a member.
        let is_ready =
            |node: &String| *node == cluster.id || alive.nodes.contains(&**node) && has_arrived(node);
        let improved =
            || apart(group).filter(|_| group.next.is_empty() && group.members.iter().all(is_ready));
        let next = alone.or_else(|| due(map, group, &alive, has_arrived));
        let Some(mut next) = next.or_else(confirmed).or_else(improved) else { continue };
        if next.witness != group.witness {
            next = apart(&next).unwrap_or(next);
        }
        if let Some(start) = boot_ids.get(&*next.primary) {
            (next.start, next.since_ms) = ((*start).to_owned(), now_ms());
        }
        let members = if next.members == group.members { Vec::new() } else { next.members.clone() };
        let changed = all.entry(members).or_default();
        changed.extend(slots.iter().map(|slot| ((group.table, *slot), next.clone())));
    }
    // Transactions on all slots may wait for a lost copy, and would hold up the pauses of the other changes.
    let alone = all.remove(std::slice::from_ref(&cluster.id));
    alone.into_iter().chain(all.into_values()).collect()
}

/// The groups that this node serves as their primary, sorted by table.
pub fn own_groups<'m>(cluster: &Cluster, map: &'m Map) -> Vec<(&'m ReplicaGroup, &'m SlotSet)> {
    let own = cluster.roles.assigned().own();
    let is_own = |(group, slots): &(&ReplicaGroup, &SlotSet)| {
        group.primary == cluster.id && own.get(&group.table).is_some_and(|own| slots.is_subset(own))
    };
    map.groups().filter(is_own).collect()
}

/// Whether slots that are becoming `majority` are ready for the pause that confirms them. It is that of a change to the
/// same members.
fn may_confirm(
    map: &Map,
    (group, slots): (&ReplicaGroup, &SlotSet),
    has_arrived: impl Fn(&str) -> bool,
) -> bool {
    let having = group.members.iter().filter(|node| **node == group.primary || has_arrived(node));
    map.unconfirmed().get(&group.table).is_some_and(|open| !open.is_disjoint(slots))
        && group.members.len() >= usize::from(map.copies(group.table, 0))
        && 2 * having.count() > group.members.len()
}

/// Whether a node lacks only the last records of these slots.
pub fn is_nearly_caught_up(
    replicas: &[AttachedReplica],
    node: &str,
    (table, slots): (TableId, &SlotSet),
) -> bool {
    let is_close = |of: &&AttachedReplica| is_link_of(of, node) && !is_far_behind(of);
    let links: Vec<&AttachedReplica> = replicas.iter().filter(is_close).collect();
    slots.iter().all(|slot| links.iter().any(|of| of.has(table, *slot)))
}

pub fn is_far_behind(replica: &AttachedReplica) -> bool {
    replica.facts.behind > BEHIND_MAX
}

/// Whether this is a live link of the node. A link from before its restart may still be listed.
fn is_link_of(replica: &AttachedReplica, node: &str) -> bool {
    replica.node.is_some_and(|id| id == *node.as_bytes()) && replica.is_alive()
}

/// `epoch` is that of the map from which the change was derived.
pub async fn change_members(cluster: &Rc<Cluster>, epoch: u32, changed: ChangedGroups) -> Result<(), String> {
    if changed.values().all(|next| next.members == [&*cluster.id]) {
        return continue_alone(cluster, epoch, changed).await;
    }
    // Do most of the syncing before the pause. Also try the registry and the disk now, so that a failure does
    // not keep clients waiting.
    sync_transfer_targets(cluster, &changed).await?;
    if !are_unserved(&map_of(cluster, epoch)?, &changed) {
        cluster.registry.read().await.map_err(|error| error.to_string())?;
        cluster.persist().await?;
    }
    let change = cluster.moves.changes.begin().await.ok_or("other slots are changing hands")?;
    let changed = change_groups(cluster, &change, epoch, changed).await;
    drop(change);
    cluster.align().await?;
    changed
}

/// Makes this node the only member. That needs no pause and no promise: this node has every record, and until it
/// knows the new map, it keeps to the stricter rules of the old one. Nor may it pause, since transactions keep
/// their latches while they wait for the very copy that is being removed.
async fn continue_alone(cluster: &Cluster, epoch: u32, mut changed: ChangedGroups) -> Result<(), String> {
    let map = map_of(cluster, epoch)?;
    changed.values_mut().for_each(|next| next.start.clone_from(&cluster.boot_id));
    invariant!(
        changed.keys().all(|(table, slot)| map.group(*table, *slot).primary == cluster.id),
        "only the primary has every record, and may go on alone"
    );
    cluster.change_map(&map, &changed).await
}

/// Gives slots of this node other members or another primary, while commands on them are paused.
pub async fn change_groups(
    cluster: &Rc<Cluster>,
    change: &Change,
    epoch: u32,
    changed: ChangedGroups,
) -> Result<(), String> {
    let gives = changed.values().any(|next| next.primary != cluster.id);
    await_low_lag(cluster, epoch, &changed).await?;
    // Do this before the pause, since it takes several disk writes.
    let next = next_epoch(&*cluster.registry, &map_of(cluster, epoch)?).await?;
    let changed = match change.pause(Pause::ToNode(set::of(changed.keys().copied()))).await {
        true => replace_members(cluster, epoch, next, changed).await,
        false => Err("commands on these slots take too long to end".to_owned().into()),
    };
    invariant!(changed.is_err() || cluster.epoch() > epoch, "a node knows the map that it wrote");
    let mut assigned = Ok(());
    if gives && !matches!(changed, Err(MoveFailure::Before(_))) {
        // Change the roles while the slots are still paused. Clients then simply wait, instead of being told
        // that the outcome of their writes is unknown.
        assigned = cluster.roles.assign(change, ClusterControl::roles(&**cluster), &TableSlots::new()).await;
    }
    // If it is unknown who owns the slots, or the roles cannot be written, this node serves no clients, and
    // then gives up the slots until that is resolved.
    cluster.end_hand_over();
    change.resume().await;
    assigned?;
    changed.map_err(|(MoveFailure::Before(why) | MoveFailure::Unknown(why))| why)
}

/// Whether these slots are all of split tables. Their clients are waiting already, so anything that would keep
/// the pause short only makes them wait longer.
fn are_unserved(map: &Map, changed: &ChangedGroups) -> bool {
    let tables: BTreeSet<TableId> = changed.keys().map(|(table, _)| *table).collect();
    tables.into_iter().all(|table| collector(map, table).is_some())
}

/// The map with this epoch. Fails if there is a newer one.
fn map_of(cluster: &Cluster, epoch: u32) -> Result<Map, String> {
    let map = cluster.stored.borrow().map.clone().filter(|map| map.epoch() == epoch);
    map.ok_or_else(|| "the map has changed".to_owned())
}

/// How long the last records may take to reach the other nodes. With `appendfsync always` they leave only after a sync, so
/// a primary with a slow disk could never hand over in the usual time. Its clients wait for those syncs anyway.
fn hold_wait(cluster: &Cluster) -> Duration {
    if health::stalls(cluster) { STALLING_HOLD_WAIT } else { limits::SLOT_HOLD_WAIT }
}

/// Waits until new records reach the other nodes quickly. It measures time, because a few records may be
/// large.
pub async fn await_low_lag(cluster: &Cluster, epoch: u32, changed: &ChangedGroups) -> Result<(), String> {
    let (map, began) = (map_of(cluster, epoch)?, Instant::now());
    loop {
        let sent = Instant::now();
        let all_have = timeout(hold_wait(cluster) / 2, have_everything(cluster, &map, changed)).await;
        all_have.map_err(|_| "the other copies lack too much yet")?;
        if sent.elapsed() <= LAG_GOAL || began.elapsed() >= LAG_GOAL_WAIT || are_unserved(&map, changed) {
            return Ok(());
        }
    }
}

/// Makes the next primaries sync their logs, for slots of which this node drops its copy.
async fn sync_transfer_targets(cluster: &Rc<Cluster>, changed: &ChangedGroups) -> Result<(), String> {
    let gone = changed.values().filter(|next| !next.has(&cluster.id));
    let targets: BTreeSet<&String> = gone.map(|next| &next.primary).collect();
    for target in targets {
        let synced = timeout(limits::SLOT_HAND_OVER_WAIT, cluster.ask(target, &ClusterRequest::Sync)).await;
        synced.map_err(|_| "the disk of the next primary takes too long")??;
    }
    Ok(())
}

async fn replace_members(
    cluster: &Rc<Cluster>,
    epoch: u32,
    next: (u32, MapRevision),
    mut changed: ChangedGroups,
) -> Result<(), MoveFailure> {
    let map = map_of(cluster, epoch)?;
    let stay = changed.values_mut().filter(|next| next.primary == cluster.id);
    stay.for_each(|next| next.start.clone_from(&cluster.boot_id));
    let all_have = timeout(hold_wait(cluster), have_everything(cluster, &map, &changed)).await;
    all_have.map_err(|_| "the last records take too long to get there".to_owned())?;
    sync_transfer_targets(cluster, &changed).await?;
    let slots = set::of(changed.keys().copied());
    commit(cluster, &map, next, changed, &slots).await
}

/// Waits until the new members, the next primary and a majority of the next members have all records. If the
/// primary changes, pending writes must also have all the acknowledgements that they need, because no node
/// collects those afterwards. If the primary stays, that is not required: the writes may be waiting for the
/// very copy that is being removed.
async fn have_everything(cluster: &Cluster, map: &Map, changed: &ChangedGroups) {
    let ends = cluster.cores.ends_of(cluster.cores.shards_of(changed.keys().map(|(_, slot)| slot))).await;
    loop {
        let mut replicas = cluster.moves.changes.replicas.nodes();
        replicas.retain(|of| ends.iter().all(|(shard, upto)| of.applied[usize::from(shard.0)] >= *upto));
        let is_enough = |((table, slot), next): (&(TableId, Slot), &ReplicaGroup)| {
            let has = |node: &String| {
                *node == cluster.id || replicas.iter().any(|of| is_link_of(of, node) && of.has(*table, *slot))
            };
            let is_new = |node: &String| !map.group(*table, *slot).has(node);
            let having = next.members.iter().filter(|node| has(node)).count();
            2 * having > next.members.len()
                && has(&next.primary)
                && next.members.iter().all(|node| !is_new(node) || has(node))
        };
        let is_safe = |(shard, upto): &(ShardId, Lsn)| {
            let level = cluster.cores.consensus_level();
            cluster.cores.published.acknowledged(*shard, level).is_none_or(|safe| safe >= *upto)
        };
        let stays = changed.values().all(|next| next.primary == cluster.id);
        if changed.iter().all(is_enough) && (stays || ends.iter().all(is_safe)) {
            return;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Describes for operators the leader transfers that are waiting for their target.
fn waiting(cluster: &Cluster) -> Vec<String> {
    let (stored, replicas) = (cluster.stored.borrow(), cluster.moves.changes.replicas.nodes());
    let own = stored.groups().filter(|(group, _)| group.primary == cluster.id);
    let member = cluster.member.borrow();
    let impairment = |node: &String| {
        member.heartbeats(boot_ms()).find(|heartbeat| heartbeat.from == *node)?.report.as_ref()?.impairment()
    };
    let mut late: BTreeMap<&String, TableSlots> = BTreeMap::new();
    for (group, slots) in own {
        let of_split = stored.map.as_ref().and_then(|map| collector(map, group.table));
        let target = of_split.or(group.heir.as_ref().filter(|target| group.has(target)));
        let target = target.filter(|target| **target != cluster.id);
        if let Some(target) = target.filter(|target| {
            impairment(target).is_some() || !is_nearly_caught_up(&replicas, target, (group.table, slots))
        }) {
            set::add(late.entry(target).or_default(), group.table, slots);
        }
    }
    let line = |(target, slots): (&String, TableSlots)| {
        let what = match impairment(target) {
            Some(Impairment::FullDisk) => "has space again: its disk is full",
            Some(Impairment::Stalls) => "no longer stalls",
            None => "has caught up",
        };
        let (slots, target) = (set::shown_all(&slots), stored.nodes.get(target).unwrap_or(target));
        format!("slots {slots} wait until {target}, their next primary, {what}")
    };
    late.into_iter().map(line).collect()
}

/// Describes for operators what this node is copying in order to become a member.
pub fn shown(cluster: &Cluster) -> Vec<String> {
    let copying = cluster.roles.copying();
    let sizes = cluster.sizes.borrow();
    // Estimates how many bytes a link has yet to copy.
    let left = |(_, slots, facts): &(Arc<Peer>, TableSlots, PrimaryLinkStatus)| {
        let all: u64 = set::each(slots).map(|(table, slot)| sizes.of(table, slot)).sum();
        let part = facts.slots_to_copy.saturating_sub(facts.slots_copied);
        let left = u128::from(all) * u128::from(part) / u128::from(facts.slots_to_copy.max(1));
        if facts.link == Link::Connected { 0 } else { left as u64 }
    };
    let rate = cluster.copy_rate.borrow_mut().note(copying.iter().map(left).sum(), boot_ms());
    let line = |of: (Arc<Peer>, TableSlots, PrimaryLinkStatus)| {
        let missing = left(&of);
        let (peer, slots, facts) = of;
        let slots = set::shown_all(&slots);
        let how = match (&facts.last_error, facts.link) {
            (Some(why), Link::Connect | Link::Connecting | Link::Blocked) => format!("it waits: {why}"),
            (_, Link::Connected) => "everything is there".to_owned(),
            _ => {
                let speed =
                    if rate > 0 { format!(", {} a second", size(rate as f64)) } else { String::new() };
                let (there, all) = (facts.slots_copied, facts.slots_to_copy);
                format!("{there} of {all} slots are there, {} are missing{speed}", size(missing as f64))
            }
        };
        format!("{} copies slots {slots} from {peer}: {how}", cluster.address())
    };
    let is_joining =
        cluster.stored.borrow().map.as_ref().is_some_and(|map| !map.joined_by(&cluster.id).is_empty());
    if is_joining { copying.into_iter().map(line).collect() } else { Vec::new() }
}
