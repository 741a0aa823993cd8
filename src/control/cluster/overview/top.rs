//! Records the busiest keys and clients of this node or of all nodes, for HAYPILE-TOP and the console.

use crate::cluster::Cluster;
use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use dial::refusal::Refusal;
use haypile_base::limits::hot_keys::{CONSOLE_RECORDING_MS, NODE_WAIT};
use haypile_base::metrics::ranking::Rankings;
use haypile_base::metrics::recording::{Recording, Subject};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub async fn own(cores: &Cores, duration_ms: u64) -> Result<Rankings, String> {
    let recording = Recording::begin(Subject::Top, Some(duration_ms));
    for response in cores.ask_cores(CoreRequest::Record(recording.clone())).await {
        if let CoreResponse::Failed(why) = response {
            return Err(why);
        }
    }
    sleep(Duration::from_millis(duration_ms)).await;
    // With many cores this takes too long for the thread that sends the heartbeats.
    blocking(move || Ok(recording.rankings())).await
}

pub async fn of_cluster(cluster: &Rc<Cluster>, duration_ms: u64) -> Rankings {
    let (mut nodes, mut asked) = (cluster.stored.borrow().nodes.clone(), JoinSet::new());
    nodes.entry(cluster.id.clone()).or_insert_with(|| cluster.address().to_string());
    for (id, address) in nodes {
        let cluster = cluster.clone();
        asked.spawn_local(async move { (address, of_node(&cluster, &id, duration_ms).await) });
    }
    let (mut lists, mut missing) = (Vec::new(), BTreeMap::new());
    for (address, answer) in asked.join_all().await {
        match answer {
            Ok(rankings) => lists.extend(rankings.lists),
            Err(why) => missing.extend([(address, why)]),
        }
    }
    Rankings { missing, ..Rankings::sum(lists) }
}

async fn of_node(cluster: &Cluster, id: &str, duration_ms: u64) -> Result<Rankings, String> {
    if id == cluster.id {
        return own(&cluster.cores, duration_ms).await;
    }
    if !cluster.hears(id) {
        return Err("it is silent".into());
    }
    let ask = async {
        let mut there = cluster.connect(id, &*cluster.peer(id).await?).await?;
        match there.ask(&["HAYPILE-TOP", "NODE", &duration_ms.to_string()]).await {
            Ok(Ok(json)) => serde_json::from_str(&json).map_err(|error| format!("its answer: {error}")),
            Ok(Err(why)) if Refusal::of(&why) == Refusal::UnknownCommand => {
                Err("it has an earlier version".into())
            }
            Ok(Err(why)) => Err(why),
            Err(error) => Err(error.to_string()),
        }
    };
    timeout(Duration::from_millis(duration_ms) + NODE_WAIT, ask).await.map_err(|_| "it does not answer")?
}

/// Answers the admin port, until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let mut requests = cluster.cores.node.overview.top_requests();
    while let Some(first) = requests.recv().await {
        let rankings = of_cluster(&cluster, CONSOLE_RECORDING_MS).await;
        for request in [first].into_iter().chain(std::iter::from_fn(|| requests.try_recv().ok())) {
            // The browser may have gone meanwhile.
            let _ = request.send(rankings.clone());
        }
    }
}
