//! A node of a cluster whose disk has failed. It gives up the slots on that disk, so that an election finds their newest
//! copies, and goes on with the rest. Then it places those slots on its other disks, and copies them again.
//!
//! It may have lost records that it had acknowledged. So until it has caught up, it votes like a node that has rebooted.

use super::Cluster;
use crate::common::cores::Cores;
use crate::slots::to_shard;
use haypile_base::invariant;
use haypile_base::slot::assignment::{Assignment, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_engine::routing::spread::DiskSpread;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Stands between a boot id and what is said of failures.
const SEPARATOR: char = '+';

/// The boot id as the cluster knows it: a start after a disk's failure counts as a reboot.
pub fn boot_id(of_machine: String, cores: &Cores) -> String {
    match cores.published.disks.last_failure().count {
        0 => of_machine,
        count => format!("{of_machine}{SEPARATOR}{count}"),
    }
}

/// Whether a disk has failed since the node was last caught up. Even `appendfsync always` does not help then.
pub fn has_lost_records(cluster: &Cluster) -> bool {
    let failures = |boot_id: &str| boot_id.split_once(SEPARATOR).map(|(_, failures)| failures.to_owned());
    failures(&cluster.stored.borrow().whole) != failures(&cluster.boot_id)
        || !cluster.cores.failed_slots().is_empty()
}

/// Must precede discarding copies on purpose, while their links are ended. The node then votes as after a disk's failure.
pub async fn note_lost_records(cluster: &Cluster) -> Result<(), String> {
    cluster.stored.borrow_mut().whole = format!("{SEPARATOR}failed");
    cluster.persist().await
}

/// The slots that this node leads and that other members must take over: those on a failed disk, and with them all of a
/// table that has one primary.
fn to_give_up(cluster: &Cluster) -> TableSlots {
    let (failed, stored, mut all) =
        (cluster.cores.failed_slots(), cluster.stored.borrow(), TableSlots::new());
    let Some(map) = stored.map.as_ref().filter(|_| !failed.is_empty()) else { return all };
    let led = || map.groups().filter(|(group, _)| group.primary == cluster.id && group.members.len() > 1);
    for (group, slots) in led() {
        let is_hit = || led().any(|(of, slots)| of.table == group.table && !slots.is_disjoint(&failed));
        let slots = if map.is_single(group.table) && is_hit() { slots.clone() } else { slots & &failed };
        if !slots.is_empty() {
            set::add(&mut all, group.table, &slots);
        }
    }
    all
}

/// Changes roles so that this node neither serves nor replicates slots on a failed disk, unless it has their only copy.
pub fn restrict(cluster: &Cluster, next: &mut Assignment) {
    if cluster.cores.published.disks.failed_count() == 0 {
        return;
    }
    next.set_all(&set::common(&next.own(), &to_give_up(cluster)), &Role::Leaving(cluster.address()));
    for (primary, slots) in next.replicated() {
        next.set_all(
            &set::without(&slots, &cluster.cores.without_failed(slots.clone())),
            &Role::Leaving(primary),
        );
    }
}

/// The slots that this node has stopped serving, and for which its heartbeats ask for an election.
pub fn given_up(cluster: &Cluster) -> TableSlots {
    set::common(&cluster.unserved.borrow(), &to_give_up(cluster))
}

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    cluster.cores.disk_failure().await;
    let mut last_error = None;
    loop {
        let error = if cluster.cores.failed_slots().is_empty() { None } else { step(&cluster).await.err() };
        if let Some(why) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!(why, "the slots of a failed disk are not copied to the other disks yet");
        }
        last_error = error;
        sleep(CHECK_EVERY).await;
    }
}

async fn step(cluster: &Cluster) -> Result<(), String> {
    let cores = &cluster.cores;
    cluster.stored.borrow_mut().whole = format!("{SEPARATOR}failed");
    cluster.align().await?;
    // No roles are changing while this is held, so the cores have those that are in force.
    let Some(change) = cluster.moves.changes.begin_if_free() else { return Ok(()) };
    let own = cluster.roles.assigned().own();
    let unserved = set::without(&to_give_up(cluster), &own);
    if cluster.unserved.replace(unserved.clone()) != unserved {
        cluster.changed.send_replace(());
    }
    let slots = led_by_others(cluster, &own);
    if slots.is_empty() {
        return Ok(());
    }
    let here = cluster.roles.assigned().here();
    let copied = set::each(&here).filter(|(_, slot)| slots.contains(slot));
    let bytes: u64 = copied.map(|(table, slot)| cluster.sizes.borrow().of(table, slot)).sum();
    if bytes > cluster.disk.get().room {
        return Err("they have no space for them".into());
    }
    let (map, disks) = (cores.node.map(), cores.published.disks.all());
    let next = DiskSpread::new(&map, &disks).deal(&slots).ok_or("none of them takes data")?;
    // The slots must begin empty, and recovery completes transactions according to where slots lie.
    to_shard::tidy(cores).await;
    cores.sync_logs().await;
    cluster.persist().await?;
    invariant!(
        cluster.stored.borrow().whole != cluster.boot_id,
        "a node whose copies begin empty does not vote as complete"
    );
    change.place(next).await?;
    tracing::info!(slots = set::shown(&slots), "slots of a failed disk are copied to the other disks");
    drop(change);
    cluster.align().await
}

/// The slots on failed disks of which this node is the primary in no table. `own`: those that it serves.
fn led_by_others(cluster: &Cluster, own: &TableSlots) -> SlotSet {
    let (mut slots, stored) = (cluster.cores.failed_slots(), cluster.stored.borrow());
    let led = stored.groups().filter(|(group, _)| group.primary == cluster.id);
    for kept in led.map(|(_, slots)| slots).chain(own.values()) {
        slots.retain(|slot| !kept.contains(slot));
    }
    slots
}
