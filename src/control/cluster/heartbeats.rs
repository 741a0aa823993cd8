//! Sends heartbeats to one other node, whose responses renew this node's lease.

use super::{Cluster, ask_on, to_its_end};
use haypile_base::clock::boot_ms;
use haypile_base::limits::clients::SHARE_EVERY;
use haypile_base::meter;
use haypile_cluster::entries::to_json;
use haypile_cluster::member::Heartbeat;
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_io::peer::PeerNode;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const EVERY: Duration = Duration::from_millis(500);
const HANG_CHECK_EVERY: Duration = Duration::from_secs(5);
/// How long the other node may take to respond.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Runs until the process ends, or the registry no longer lists the other node.
pub async fn run(cluster: Rc<Cluster>, to: String) {
    let (mut link, mut changed) = (None, cluster.changed.subscribe());
    while cluster.peers().contains_key(&to) {
        changed.mark_unchanged();
        if cluster.measured.hangs() {
            // Staying silent lets the others replace this node, as if it had died.
            tracing::warn!(
                to,
                "nothing is said to others: a core or the disk has done nothing for half a minute"
            );
            sleep(HANG_CHECK_EVERY).await;
            continue;
        }
        if cluster.awaits_election.get() {
            // The sender lives as long as the process.
            let _ = timeout(EVERY, changed.changed()).await;
            continue;
        }
        let was_kept = link.is_some();
        let answered = timeout(ANSWER_WAIT, send_heartbeat(&cluster, &to, &mut link)).await;
        if let Ok(Err(why)) = &answered {
            tracing::debug!(to, why, "no answer from a node of the cluster");
        }
        if matches!(answered, Ok(Ok(_))) {
            cluster.silent.borrow_mut().remove(&to);
        } else {
            link = None;
            cluster.silent.borrow_mut().insert(to.clone());
        }
        // A node that runs may have closed the connection, after CLIENT KILL.
        if was_kept && matches!(answered, Ok(Err(_))) {
            continue;
        }
        // For clients, a node that hangs is as bad as a dead one.
        let is_silent = !matches!(answered, Ok(Ok(false)));
        if let Some(peer) = cluster.peers().remove(&to) {
            cluster.cores.status.change(|status| {
                status.silent.retain(|other| *other != peer);
                status.silent.extend(is_silent.then_some(peer));
            });
        }
        cluster.show_view();
        // The sender lives as long as the process.
        let _ = timeout(EVERY, changed.changed()).await;
    }
    cluster.silent.borrow_mut().remove(&to);
}

/// Shares `client_limits` with the nodes whose heartbeats arrive. Runs until the process ends.
pub async fn share_limits(cluster: Rc<Cluster>) {
    loop {
        let since_ms = boot_ms();
        sleep(SHARE_EVERY).await;
        let (member, now_ms) = (cluster.member.borrow(), boot_ms());
        let others: Vec<_> = member.heartbeats(now_ms).map(|heartbeat| &heartbeat.uses).collect();
        cluster.uses.replace(meter::share(&others, now_ms - since_ms));
    }
}

/// Sends one heartbeat. Returns whether the other node reports that it hangs.
async fn send_heartbeat(
    cluster: &Rc<Cluster>,
    to: &str,
    link: &mut Option<PeerNode>,
) -> Result<bool, String> {
    if link.is_none() {
        let peer = cluster.peers().remove(to).ok_or("its address is not known")?;
        *link = Some(cluster.connect(to, &peer).await?);
    }
    let there = link.as_mut().expect("it has just been made");
    let (sent_ms, mut heartbeat) = (boot_ms(), cluster.heartbeat());
    heartbeat.copy_apart = cluster.copy_requests.borrow().get(to).cloned().unwrap_or_default();
    // Go by recent heartbeats only. Otherwise a node whose heartbeats do not arrive would be sent the same
    // map for ever.
    let is_behind = |said: &Heartbeat| said.from == to && (1..heartbeat.epoch).contains(&said.epoch);
    if cluster.member.borrow().heartbeats(sent_ms).any(is_behind) {
        heartbeat.map = cluster.stored.borrow().map.as_ref().map(to_json);
    }
    let ClusterResponse::Heard { yes, epoch, hangs } =
        ask_on(there, &ClusterRequest::Beat(Box::new(heartbeat))).await?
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
        // This way maps spread even while the registry is down.
        let cluster = cluster.clone();
        to_its_end(async move { cluster.learn(map).await }).await?;
    }
    Ok(hangs)
}
