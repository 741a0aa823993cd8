//! A primary whose full disk keeps its log from being written can neither serve its slots nor hand them over. It stops its
//! heartbeats, so that the others elect new primaries.
//!
//! This is a task of its own, because any task that changes roles may be the one that waits for the log.

use super::membership::{is_far_behind, is_nearly_caught_up};
use super::step_down::{CHECK_EVERY, FULL_FOR, RETRY, helps, well_nodes};
use super::{Cluster, damage};
use haypile_base::slot::set::SlotSet;
use haypile_cluster::map::ReplicaGroup;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The node's own reserves of disk space have been released by then.
const UNWRITTEN_FOR: Duration = Duration::from_secs(2);
const ELECTION_WAIT: Duration = Duration::from_secs(10);

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let mut full_since = None;
    loop {
        sleep(CHECK_EVERY).await;
        full_since = cluster.cores.published.any_full().then(|| full_since.unwrap_or_else(Instant::now));
        if full_since.is_some_and(|since| since.elapsed() >= FULL_FOR) && needs_election(&cluster).await {
            await_election(&cluster).await;
        }
    }
}

async fn needs_election(cluster: &Cluster) -> bool {
    // Without room for its opening records, this node does not become the primary that the map names.
    if lasts(|| !cluster.taking.borrow().is_empty()).await {
        return has_successor(cluster, |_, _| true);
    }
    // A hand-over waits in vain for records that cannot be sent. They are not acknowledged, so an election may drop them.
    let ends: Vec<_> = cluster.cores.all_states().await.map(|(shard, _, end)| (shard, end)).collect();
    if !lasts(|| ends.iter().any(|(shard, end)| cluster.cores.published_upto(*shard) < *end)).await {
        return false;
    }
    // A new link waits for those records too, so a replica may lack nothing and yet never count as caught up. But what
    // a working link has yet to deliver would be lost.
    let replicas = cluster.moves.changes.replicas.nodes();
    let is_any_catching_up = replicas.iter().any(|of| of.is_alive() && is_far_behind(of));
    has_successor(cluster, |(group, slots), node| {
        let is_copied =
            || replicas.iter().any(|of| !of.has_copies && of.node.is_some_and(|id| id == *node.as_bytes()));
        let is_near = is_nearly_caught_up(&replicas, node, (group.table, slots));
        damage::count_on(cluster, node, group.table, slots) < slots.len()
            && (is_near || !is_any_catching_up && !is_copied())
    })
}

/// Whether the others can elect a better primary for any of the slots that the map gives to this node, which does not vote.
fn has_successor(cluster: &Cluster, is_fit: impl Fn((&ReplicaGroup, &SlotSet), &str) -> bool) -> bool {
    let (stored, heard, well) = (cluster.stored.borrow(), cluster.heard(), well_nodes(cluster));
    let mut own = stored.groups().filter(|(group, _)| group.primary == cluster.id);
    own.any(|(group, slots)| {
        group.has_majority(|voter| heard.contains(voter.as_str()))
            && group
                .members
                .iter()
                .any(|node| helps(cluster, &well, group, node) && is_fit((group, slots), node))
    })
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
