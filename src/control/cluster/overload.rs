//! Compares a node whose commands wait long with the others: see `haypile_cluster::overload`. An overloaded node counts
//! as one that keeps stalling.

use super::manager::ask_all;
use super::{Cluster, health};
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::health::Health;
use haypile_cluster::member::Heartbeat;
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_frontend::admin::process;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_secs(1);
const ANSWER_WAIT: Duration = Duration::from_millis(500);
/// A core that gets this part of a CPU during so many checks is slow because of its own work.
const WORKING_SHARE: f64 = 0.5;
const SAMPLES: usize = 3;

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (mut led, mut samples) = (TableSlots::new(), VecDeque::new());
    loop {
        sleep(CHECK_EVERY).await;
        let own = cluster.roles.assigned().own();
        let has_gained = !set::without(&own, &led).is_empty();
        led = own;
        let stalls = |said: &Heartbeat| said.report.as_ref().is_some_and(|report| report.stalls);
        let another_stalls = cluster.member.borrow().heartbeats(boot_ms()).any(stalls);
        cluster.overload.borrow_mut().note_slots(has_gained, another_stalls, boot_ms());
        if !cluster.overload.borrow().is_slow() {
            samples.clear();
            continue;
        }
        samples.push_back((Instant::now(), cores_cpu_s()));
        if let Some((began, before)) = (samples.len() > SAMPLES).then(|| samples.pop_front()).flatten() {
            let used = cores_cpu_s().into_iter().filter_map(|(core, now)| Some(now - before.get(&core)?));
            compare(&cluster, used.fold(0.0, f64::max) >= WORKING_SHARE * began.elapsed().as_secs_f64())
                .await;
        }
    }
}

fn cores_cpu_s() -> BTreeMap<String, f64> {
    process::threads().into_iter().filter(|(name, _)| name.starts_with("core-")).collect()
}

async fn compare(cluster: &Rc<Cluster>, cores_work: bool) {
    let others: Vec<Health> = health_of(cluster, cluster.heard()).await.into_values().collect();
    let (own, now_ms) = (health::now(cluster), boot_ms());
    let mut overload = cluster.overload.borrow_mut();
    let was_on = overload.is_on(now_ms);
    overload.compare(&own, &others, cores_work, now_ms);
    if overload.is_on(now_ms) && !was_on {
        tracing::warn!(
            own.delay_ms,
            "this node is overloaded: commands wait far longer here than on the others"
        );
    }
}

/// The health of those of the nodes that answer soon.
pub async fn health_of(cluster: &Rc<Cluster>, nodes: BTreeSet<String>) -> BTreeMap<String, Health> {
    let health = |(node, answer)| match answer {
        ClusterResponse::Health(health) => Some((node, health)),
        _ => None,
    };
    ask_all(cluster, nodes, ClusterRequest::Health, ANSWER_WAIT)
        .await
        .into_iter()
        .filter_map(health)
        .collect()
}
