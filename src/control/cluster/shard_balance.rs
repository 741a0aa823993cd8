//! Moves slots between the shards of this node until all cores lead equally many (`routing::balance` in the
//! engine).
//!
//! New nodes rarely need this, since their slots are striped. Nodes created by earlier versions do, and so do
//! those that were given more cores or shards. The cluster map does not change, and work that follows from
//! the map always has priority.

use super::Cluster;
use super::membership::is_nearly_caught_up;
use super::overview::slot_bytes;
use crate::slots::to_shard;
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::slot::set::SlotSet;
use haypile_base::slot::{ShardId, Slot};
use haypile_cluster::map::ReplicaGroup;
use haypile_engine::routing::balance::CoreBalance;
use haypile_replication::protocol::status::Link;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The map must have been unchanged for this long, because one change often follows another.
const QUIET: Duration = Duration::from_secs(5);
/// The longest delay after moves that have failed.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// About this much moves at a time. It takes twice its space meanwhile, and is copied in vain if the move is
/// cancelled.
const MOVE_MAX_BYTES: u64 = 256 << 20;

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (mut epoch, mut since) = (0, Instant::now());
    let (mut pause, mut has_begun) = (CHECK_EVERY, false);
    // The epoch at which there was nothing to do.
    let mut even_at = None;
    let mut moved_ms = 0;
    loop {
        sleep(pause).await;
        if epoch != cluster.epoch() {
            (epoch, since) = (cluster.epoch(), Instant::now());
        }
        // With several disks, their sizes decide how many slots each shard has.
        let has_disks = cluster.cores.published.disks.all().len() > 1;
        if has_disks || even_at == Some(epoch) || since.elapsed() < QUIET || !is_calm(&cluster) {
            continue;
        }
        // An archive needs a new base after each move. Without this wait it could restore no moment until all have ended.
        let archived = cluster.cores.node.archive.lock().clone();
        if archived.is_on && archived.until_ms < moved_ms {
            continue;
        }
        let requests = cluster.moves.changes.requests();
        let Some((slots, to, bytes)) = next_move(&cluster, has_begun).await else {
            (even_at, has_begun) = (Some(epoch), false);
            continue;
        };
        has_begun = true;
        let is_wanted_by_others = || cluster.moves.changes.requests() != requests;
        if is_wanted_by_others() || cluster.moves.progress.is_running() || !is_calm(&cluster) {
            continue;
        }
        let after_failure = (4 * pause).min(PAUSE_MAX);
        if cluster.disk.get().room <= 2 * bytes {
            tracing::warn!(bytes, "the cores of this node stay uneven: the disk has no space to move slots");
            pause = after_failure;
            continue;
        }
        let Some(change) = cluster.moves.changes.begin_if_free() else { continue };
        // The move logs its own outcome.
        let is_moved =
            to_shard::run_giving_way(&cluster.moves, &change, Some(&cluster.roles), &slots, to).await.is_ok();
        if is_moved {
            moved_ms = now_ms();
        }
        pause = if is_moved || is_wanted_by_others() { CHECK_EVERY } else { after_failure };
    }
}

/// Whether this node has applied the map, none of its slots is moving, and all live replicas keep up.
pub fn is_calm(cluster: &Cluster) -> bool {
    let (stored, member, now_ms) = (cluster.stored.borrow(), cluster.member.borrow(), boot_ms());
    let Some(map) = &stored.map else { return false };
    let replicas = cluster.moves.changes.replicas.nodes();
    let is_heard = |node: &&String| member.heartbeats(now_ms).any(|heartbeat| heartbeat.from == **node);
    let is_at_rest = |(group, slots): (&ReplicaGroup, &SlotSet)| {
        let mut others = group.members.iter().filter(|node| **node != cluster.id).filter(is_heard);
        // A replica that is behind would need a full sync of the slots that have moved.
        let keep_up = group.primary != cluster.id
            || others.all(|node| is_nearly_caught_up(&replicas, node, (group.table, slots)));
        let is_here = group.copies().any(|node| *node == cluster.id);
        !is_here || keep_up && group.heir.is_none() && group.joining().all(|node| !is_heard(&node))
    };
    map.groups().all(is_at_rest)
        && cluster.in_force.get() == map.epoch()
        && !cluster.cores.shared.is_leaving()
        && !cluster.cores.published.is_lease_over()
        && cluster.roles.assigned().leaving().is_empty()
        && cluster.roles.links().iter().all(|(_, of)| of.link == Link::Connected)
}

/// The next slots to move, their new shard, and about how many bytes they take. With `has_begun`, small
/// imbalances count, too.
async fn next_move(cluster: &Cluster, has_begun: bool) -> Option<(SlotSet, ShardId, u64)> {
    let (map, own) = (cluster.cores.node.map(), cluster.roles.assigned().own());
    let spread = Some(CoreBalance::new(&map, &own)).filter(|spread| has_begun || spread.is_uneven())?;
    let mut sizes: BTreeMap<Slot, u64> = BTreeMap::new();
    for (_, slot, _, bytes) in slot_bytes(cluster).await {
        *sizes.entry(slot).or_default() += bytes;
    }
    let mut bytes = 0;
    let fits = |slot: Slot| {
        let more = sizes.get(&slot).copied().unwrap_or(0);
        let fits = bytes == 0 || bytes + more <= MOVE_MAX_BYTES;
        bytes += if fits { more } else { 0 };
        fits
    };
    let (slots, to) = spread.next_move(&cluster.stored.borrow().placed_by_hand, fits)?;
    Some((slots, to, bytes))
}
