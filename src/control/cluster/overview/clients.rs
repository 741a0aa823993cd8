//! Collects the clients of all nodes, when the console asks for them.

use crate::cluster::Cluster;
use haypile_base::clock::boot_ms;
use haypile_base::limits;
use haypile_cluster::clients::{Client, NodeClients, most_active};
use haypile_cluster::member::LEASE_GRANT_MS;
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use std::rc::Rc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The clients of this node.
pub async fn own(cluster: &Cluster) -> Vec<Client> {
    let lines = |response| match response {
        CoreResponse::Clients(lines) => lines,
        _ => unreachable!("cores answer what they are asked"),
    };
    let request = CoreRequest::ActiveClients { count: limits::CONSOLE_CLIENTS_MAX };
    most_active(&cluster.cores.ask_cores(request).await.into_iter().map(lines).collect::<String>())
}

/// Answers the admin port, until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let mut requests = cluster.cores.node.overview.clients_requests();
    while let Some(request) = requests.recv().await {
        if request.is_closed() {
            continue;
        }
        let (nodes, mut asked) = (cluster.stored.borrow().nodes.clone(), JoinSet::new());
        for (id, address) in nodes {
            let cluster = cluster.clone();
            asked.spawn_local(async move { NodeClients { address, clients: of_node(&cluster, &id).await } });
        }
        // The browser may have gone meanwhile.
        let _ = request.send(asked.join_all().await);
    }
}

async fn of_node(cluster: &Rc<Cluster>, id: &str) -> Result<Vec<Client>, String> {
    if id == cluster.id {
        // No timeout: a request to the cores must not be abandoned.
        return Ok(own(cluster).await);
    }
    match cluster.member.borrow().last_heartbeat(id).filter(|(_, at_ms)| boot_ms() < at_ms + LEASE_GRANT_MS) {
        None => return Err("it is silent".into()),
        Some((heartbeat, _)) if heartbeat.report.as_ref().is_some_and(|report| report.usage.is_none()) => {
            return Err("it has an earlier version, which does not report its clients".into());
        }
        Some(_) => {}
    }
    match timeout(limits::CONSOLE_CLIENTS_WAIT, cluster.ask(id, &ClusterRequest::Clients)).await {
        Ok(Ok(ClusterResponse::Clients(clients))) => Ok(clients),
        Ok(Ok(_)) => Err("it answers something else".into()),
        Ok(Err(why)) => Err(why),
        Err(_) => Err("it does not answer".into()),
    }
}
