//! Connects automatic rebalancing (`haypile_cluster::balance`) to the registry. Every node announces its
//! setting, its starts and its shutdown there, and the cluster leader takes the steps.

use super::{All, Cluster, health};
use crate::common::blocking::blocking;
use haypile_base::clock::now_ms;
use haypile_base::config::Rebalance;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::balance::{ANNOUNCEMENTS, Announcement, BALANCE, Balancer, Delays, Due};
use haypile_cluster::change::EventLog;
use haypile_cluster::entries::{EVENTS, REPORTS, to_json};
use haypile_cluster::inventory::Inventory;
use haypile_cluster::map::Map;
use haypile_cluster::orders::pin;
use haypile_cluster::plan::Plan;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a node that shuts down waits for the cluster leader to cancel the leader transfers to it.
const CANCEL_WAIT: Duration = Duration::from_millis(1_500);
const CANCEL_POLL_EVERY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub struct Balancing {
    is_stopping: Cell<bool>,
    /// What was last due, with the number and the newest revision of the registry's entries at that time.
    due: Cell<Option<((usize, u64), Due)>>,
}

/// Writes this node's announcement, unless the registry has it.
pub async fn announce(cluster: &Cluster, found: &All) -> Result<(), String> {
    let rebalance = match cluster.cores.config().cluster_rebalance {
        Rebalance::Auto => None,
        setting => Some(setting == Rebalance::Yes),
    };
    let (stopping, impaired) = (cluster.balancing.is_stopping.get(), health::impairment(cluster).is_some());
    let own = Announcement { rebalance, process: cluster.process, stopping, impaired };
    let (key, text) = (format!("{ANNOUNCEMENTS}{}", cluster.id), to_json(&own));
    if found.get(&key).is_some_and(|there| there.value == text.as_bytes()) {
        return Ok(());
    }
    cluster.registry.swap(&[], &[(&*key, &*text)], None).await.map(drop).map_err(|error| error.to_string())
}

/// Keeps the rebalancing from giving slots to this node, which is about to hand over its own and exit.
///
/// # Errors
/// The registry does not answer.
pub async fn announce_shutdown(cluster: &Cluster) -> Result<(), String> {
    let found = cluster.registry.read().await.map_err(|error| error.to_string())?;
    let balancer = Inventory::read(&found).and_then(|known| Balancer::read(&found, &known));
    // A leader that cannot parse these entries moves nothing either.
    if !balancer.is_ok_and(|balancer| balancer.is_on()) {
        return Ok(());
    }
    cluster.balancing.is_stopping.set(true);
    announce(cluster, &found).await?;
    let is_target = || {
        let stored = cluster.stored.borrow();
        stored.groups().any(|(group, _)| group.heir.as_ref() == Some(&cluster.id))
    };
    let cancelled = async {
        while is_target() {
            sleep(CANCEL_POLL_EVERY).await;
        }
    };
    // The transfers may be an operator's, which the leader does not cancel.
    let _ = timeout(CANCEL_WAIT, cancelled).await;
    Ok(())
}

/// Keeps the rebalancing from undoing a PKCLUSTER MIGRATESLOT. The paused clients do not wait for this.
pub fn pin_soon(cluster: &Rc<Cluster>, slots: TableSlots, to: String) {
    let cluster = cluster.clone();
    tokio::task::spawn_local(async move {
        if let Err(why) = pin(&*cluster.registry, &slots, &to).await {
            let slots = set::shown_all(&slots);
            tracing::warn!(slots, why, "automatic rebalancing may move these slots again");
        }
    });
}

/// Takes one step, on the cluster leader. `requested` is the plan without rebalancing, or None if nothing may
/// move. Returns the planner's input if rebalancing is under way, and otherwise adds to `lines` what it waits
/// for.
pub async fn step(
    cluster: &Cluster,
    found: &All,
    (map, known): (&Map, &Inventory),
    requested: Option<&Plan>,
    lines: &mut Vec<String>,
) -> Result<Option<Inventory>, String> {
    let config = cluster.cores.config();
    let delays = Delays {
        primaries_ms: 1_000 * u64::from(config.cluster_rebalance_return_seconds),
        copies_ms: 1_000 * u64::from(config.cluster_rebalance_join_seconds),
    };
    let mut balancer = Balancer::read(found, known)?;
    let before = balancer.history.clone();
    balancer.observe(map, known, now_ms(), delays);
    let due =
        if balancer.is_on() { due(cluster, found, map, known, &balancer).await? } else { Due::default() };
    let progress = balancer.step((map, known), requested, due, (now_ms(), delays));
    lines.extend(progress.waits);
    if balancer.history != before {
        let (noted, history) = (EventLog::read(found), to_json(&balancer.history));
        let events = progress.event.and_then(|what| cluster.event(what)).map(|event| noted.with(&[event]));
        let (mut unchanged, mut entries) = (vec![(BALANCE, balancer.revision)], vec![(BALANCE, &*history)]);
        if let Some(events) = &events {
            unchanged.push((EVENTS, noted.revision()));
            entries.push((EVENTS, &**events));
        }
        if !cluster.registry.swap(&unchanged, &entries, None).await.map_err(|error| error.to_string())? {
            // An operator may just have cancelled it.
            return Ok(None);
        }
    }
    Ok(balancer.running(known))
}

/// What rebalancing would move. The planner runs only if the registry has changed since the last call.
async fn due(
    cluster: &Cluster,
    found: &All,
    map: &Map,
    known: &Inventory,
    balancer: &Balancer,
) -> Result<Due, String> {
    let revisions =
        found.iter().filter(|(key, _)| !key.starts_with(REPORTS)).map(|(_, there)| there.revision);
    let version = (revisions.clone().count(), revisions.max().unwrap_or(0));
    if let Some((_, due)) = cluster.balancing.due.get().filter(|(last, _)| *last == version) {
        return Ok(due);
    }
    let (map, known, balancer) = (map.clone(), known.clone(), balancer.clone());
    let due = blocking(move || Ok(balancer.due(&map, &known))).await?;
    cluster.balancing.due.set(Some((version, due)));
    Ok(due)
}
