//! Tells another node again and again that this one is there, and so keeps this node's lease.
//!
//! Must not know what depends on the lease.

use super::{Cluster, ask_on, to_its_end};
use haypile_base::clock::boot_ms;
use haypile_cluster::cli::{ClusterRequest, ClusterResponse, to_json};
use haypile_cluster::member::Heartbeat;
use haypile_io::peer::PeerNode;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const EVERY: Duration = Duration::from_millis(500);
const HANG_CHECK_EVERY: Duration = Duration::from_secs(5);
/// So long another node may take to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Runs until the process ends, or the registry does not have the node any more.
pub async fn run(cluster: Rc<Cluster>, to: String) {
    let (mut link, mut news) = (None, cluster.changed.subscribe());
    while cluster.peers().contains_key(&to) {
        news.mark_unchanged();
        if cluster.measured.hangs() {
            // Others take its place, as if it were gone. What it says of them is of no use to anybody.
            tracing::warn!(
                to,
                "nothing is said to others: a core or the disk has done nothing for half a minute"
            );
            sleep(HANG_CHECK_EVERY).await;
            continue;
        }
        let answered = timeout(ANSWER_WAIT, send_heartbeat(&cluster, &to, &mut link)).await;
        if let Ok(Err(why)) = &answered {
            tracing::debug!(to, why, "no answer from a node of the cluster");
        }
        if !matches!(answered, Ok(Ok(_))) {
            link = None;
        }
        // Clients wait in vain for one that hangs, too.
        let is_silent = !matches!(answered, Ok(Ok(false)));
        if let Some(peer) = cluster.peers().remove(&to) {
            cluster.cores.status.change(|status| {
                status.silent.retain(|other| *other != peer);
                status.silent.extend(is_silent.then_some(peer));
            });
        }
        // Whoever sends the news lives as long as the process.
        let _ = timeout(EVERY, news.changed()).await;
    }
}

/// Returns whether the other node says that it hangs.
async fn send_heartbeat(
    cluster: &Rc<Cluster>,
    to: &str,
    link: &mut Option<PeerNode>,
) -> Result<bool, String> {
    if link.is_none() {
        let peer = cluster.peers().remove(to).ok_or("nobody knows where it is")?;
        *link = Some(cluster.connect(to, &peer).await?);
    }
    let there = link.as_mut().expect("it has just been made");
    let (sent_ms, mut beat) = (boot_ms(), cluster.heartbeat());
    // By what it has said lately: one that is not heard here would be sent the same map again and again.
    let is_behind = |said: &Heartbeat| said.from == to && (1..beat.epoch).contains(&said.epoch);
    if cluster.member.borrow().heartbeats(sent_ms).any(is_behind) {
        beat.map = cluster.stored.borrow().map.as_ref().map(to_json);
    }
    let ClusterResponse::Heard { yes, epoch, hangs } =
        ask_on(there, &ClusterRequest::Beat(Box::new(beat))).await?
    else {
        return Err("it answers something else".into());
    };
    if yes {
        cluster.lease.borrow_mut().renew(to, sent_ms);
        cluster.renew();
    }
    if epoch > cluster.epoch()
        && let ClusterResponse::Map(Some(map)) = ask_on(there, &ClusterRequest::Map).await?
    {
        // Also without the registry.
        let cluster = cluster.clone();
        to_its_end(async move { cluster.learn(map).await }).await?;
    }
    Ok(hangs)
}
