//! Hands this node's slots to their replicas before it shuts down, so that no election is needed.
//!
//! Slots that no replica can take over in time stay as they are.

use super::membership::{await_low_lag, change_groups, own_groups};
use super::step_down::next_groups;
use super::{Cluster, PEER_WAIT, balancing};
use haypile_base::slot::set;
use haypile_cluster::map::ChangedGroups;
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The longest time that a shutdown waits for other nodes to take the slots and to learn the new map.
const WAIT: Duration = Duration::from_secs(5);
/// The delay between two attempts, which is enough for another node's new map to arrive.
const RETRY: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(20);

/// Returns when this node may stop.
pub async fn run(cluster: Rc<Cluster>) {
    // A task of its own runs on after the timeout, because a change of roles must not stop halfway.
    let given = tokio::task::spawn_local(async move {
        if let Err(error) = balancing::announce_shutdown(&cluster).await {
            // Without the registry no slot can be handed over, and pausing clients would be pointless.
            return tracing::warn!(%error, "stopping without giving slots away: no answer from the registry");
        }
        // First try one change for all slots, so that no replica has to restart its link in between. Then try
        // one target at a time, so that a slow one does not hold back the rest.
        let mut together = true;
        while let Err(why) = give(&cluster, together).await {
            tracing::warn!(why, "this node stops, and has not given all its slots away yet");
            together = false;
            sleep(RETRY).await;
        }
        await_others(&cluster).await;
    });
    if timeout(WAIT, given).await.is_err() {
        tracing::warn!("stopping without waiting longer for others to take this node's slots");
    }
}

/// Hands slots to every node that can take some now. With `together`, it does so in one change.
async fn give(cluster: &Rc<Cluster>, together: bool) -> Result<(), String> {
    cluster.moves.progress.cancel();
    let change = cluster.moves.changes.begin().await.ok_or("other slots are changing hands")?;
    let mut late = BTreeMap::<String, String>::new();
    loop {
        let (epoch, mut next) = (cluster.epoch(), next_groups(cluster, |_, node| !late.contains_key(node)));
        if together {
            // Leave out any target that would hold back the others.
            let known = late.len();
            for (to, changed) in &next {
                if let Err(why) = await_low_lag(cluster, epoch, changed).await {
                    late.insert(to.clone(), why);
                }
            }
            if late.len() > known {
                continue;
            }
        } else {
            // A single target holds back no other, so the check in `change_groups` is enough.
            next = next.pop_first().into_iter().collect();
        }
        let to: Vec<_> = next.keys().cloned().collect();
        let changed: ChangedGroups = next.into_values().flatten().collect();
        if changed.is_empty() {
            break;
        }
        let slots = set::shown_all(&set::of(changed.keys().copied()));
        match change_groups(cluster, &change, epoch, changed).await {
            Ok(()) => {
                let to: Vec<_> = to.iter().map(|to| cluster.address_of(to)).collect();
                tracing::info!(slots, to = to.join(", "), "other nodes have taken slots of this one");
            }
            Err(why) if together => return Err(why),
            Err(why) => late.extend(to.into_iter().map(|to| (to, why.clone()))),
        }
    }
    for replica in remaining_replicas(cluster) {
        late.entry(replica).or_insert_with(|| "it is reconnecting, or has not caught up".into());
    }
    let line = |(to, why): (&String, &String)| format!("{}: {why}", cluster.address_of(to));
    let late: Vec<_> = late.iter().map(line).collect();
    if late.is_empty() { Ok(()) } else { Err(late.join("; ")) }
}

/// The nodes that answer heartbeats, and are replicas of slots that this node still has.
fn remaining_replicas(cluster: &Cluster) -> Vec<String> {
    let stored = cluster.stored.borrow();
    let groups = stored.map.as_ref().map_or_else(Vec::new, |map| own_groups(cluster, map));
    let mut peers = cluster.peers();
    peers.retain(|node, peer| {
        groups.iter().any(|(group, _)| group.has(node))
            && !cluster.cores.status.is_silent(&peer.host, peer.port)
    });
    peers.into_keys().collect()
}

/// Waits until the other nodes have applied the new map. Until then they forward commands to this node, and may have no
/// link to a new primary, so that its majority depends on this node.
async fn await_others(cluster: &Rc<Cluster>) {
    let (epoch, mut behind) = (cluster.epoch(), VecDeque::from_iter(cluster.heard()));
    // In turns, since the heartbeat brings the map, and a slow node must not keep it from the others.
    while let Some(node) = behind.pop_front() {
        let beat = ClusterRequest::Beat(Box::new(cluster.heartbeat()));
        // The node may have died a moment ago.
        let answer = timeout(PEER_WAIT, cluster.ask(&node, &beat)).await;
        if matches!(answer, Ok(Ok(ClusterResponse::Heard { epoch: known, .. })) if known < epoch) {
            behind.push_back(node);
            sleep(PAUSE).await;
        }
    }
}
