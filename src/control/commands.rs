//! Runs the commands of clients that the cores pass to the replication thread, such as REPLICAOF, FAILOVER,
//! WAIT, SAVE and PKCLUSTER.

use crate::backup;
use crate::cluster::overview::top;
use crate::cluster::{Cluster, answer_shared};
use crate::codis;
use crate::damage::{self, Comparer};
use crate::hub::Hub;
use crate::migrate;
use crate::primary::waits::Wait;
use crate::redis::from_redis::{self, OWN_DATA};
use crate::replica::discard::Discard;
use crate::replica::links::LinkTo;
use crate::slots::pkcluster;
use bytes::Bytes;
use haypile_base::clock::steady_after;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, TableId};
use haypile_commands::change::SharedRequest;
use haypile_engine::scheduler::messages::{
    ClientFilter, CoreRequest, CoreResponse, FailoverPlan, Message, ReplicationRequest,
};
use std::rc::Rc;
use std::sync::Arc;

const NO_CLUSTER: ClientError = ClientError::fixed("ERR this node is in no cluster");

pub fn run(hub: &Rc<Hub>, comparer: &Rc<Comparer>, from: CoreId, ticket: u64, ask: ReplicationRequest) {
    if let Err(refused) = admit(hub, &ask) {
        return hub.cores.respond(from, ticket, CoreResponse::Replication(Reply::Error(refused)));
    }
    let reply = match ask {
        ReplicationRequest::Follow { client, host, port, force } => {
            return later(hub, from, ticket, |hub| follow(hub, (from, client), (host, port), force));
        }
        ReplicationRequest::FollowNobody | ReplicationRequest::FollowNobodyByForce => {
            let force = ask == ReplicationRequest::FollowNobodyByForce;
            let run = move |hub: Rc<Hub>| async move { answer(hub.upstream.promote(force).await) };
            return later(hub, from, ticket, run);
        }
        ReplicationRequest::Slots(ask) => {
            let run = |hub: Rc<Hub>| async move { pkcluster::run(&hub.orders, ask).await };
            return later(hub, from, ticket, run);
        }
        ReplicationRequest::Cluster(request) => {
            return later(hub, from, ticket, |hub| ask_cluster(hub, request));
        }
        ReplicationRequest::Registry(request) => {
            return later(hub, from, ticket, |hub| ask_registry(hub, request));
        }
        ReplicationRequest::Backup(request) => {
            return later(hub, from, ticket, |hub| ask_backups(hub, *request));
        }
        ReplicationRequest::Damage(args) => {
            return later(hub, from, ticket, |hub| damage::answer(hub, comparer.clone(), args));
        }
        ReplicationRequest::Shared(request) => {
            return later(hub, from, ticket, |hub| ask_shared(hub, request));
        }
        ReplicationRequest::Codis { table, ask } => {
            let run = move |hub: Rc<Hub>| async move { codis::run(&hub.codis, table, ask).await };
            return later(hub, from, ticket, run);
        }
        ReplicationRequest::Migrate(plan) => {
            return later(hub, from, ticket, |hub| async move { migrate::run(&hub.cores, &plan).await });
        }
        ReplicationRequest::TopOfNode { duration_ms } => return record(hub, from, ticket, None, duration_ms),
        ReplicationRequest::TopOfCluster { duration_ms } => {
            return record(hub, from, ticket, hub.cluster.clone(), duration_ms);
        }
        ReplicationRequest::ClearHistory => {
            hub.upstream.clear_history();
            Reply::Ok
        }
        ReplicationRequest::CopyTable(table) => answer(copy_table(hub, table)),
        ReplicationRequest::Failover(plan) => return later(hub, from, ticket, |hub| fail_over(hub, plan)),
        ReplicationRequest::AbortFailover => {
            return later(hub, from, ticket, |hub| async move { answer(hub.failover.abort().await) });
        }
        ReplicationRequest::TakeOver { from: primary, to } => {
            let run = |hub: Rc<Hub>| async move { answer(hub.failover.take_over(&primary, &to).await) };
            return later(hub, from, ticket, run);
        }
        ReplicationRequest::Wait { client, upto, slots, durable, replicas, timeout_ms } => {
            let until_ms = if timeout_ms == 0 { u64::MAX } else { steady_after(timeout_ms) };
            let wait = Wait { client, from, ticket, upto, slots, durable, replicas, until_ms };
            return hub.replicas.wait(wait);
        }
        ReplicationRequest::Save { wait } => return later(hub, from, ticket, |hub| backup::run(hub, wait)),
        ReplicationRequest::EndFollowers => Reply::count(hub.replicas.end_links()),
        ReplicationRequest::StopWaiting { client, error } => {
            hub.replicas.stop_waiting(client, error);
            Reply::Ok
        }
    };
    hub.cores.respond(from, ticket, CoreResponse::Replication(reply));
}

async fn follow(
    hub: Rc<Hub>,
    (from, client): (CoreId, u64),
    (host, port): (String, u16),
    force: bool,
) -> Reply {
    if !force && would_replace_own_data(&hub, &host, port).await {
        end_connection(&hub, from, client);
        return Reply::Error(ClientError::new(format!("ERR {OWN_DATA}")));
    }
    replicate_from(&hub, host, port, force).await
}

/// Requests that change roles take turns.
fn admit(hub: &Hub, ask: &ReplicationRequest) -> Result<(), ClientError> {
    let changes = matches!(
        ask,
        ReplicationRequest::Follow { .. }
            | ReplicationRequest::FollowNobody
            | ReplicationRequest::FollowNobodyByForce
            | ReplicationRequest::CopyTable(_)
    );
    let takes_turns = changes || matches!(ask, ReplicationRequest::TakeOver { .. });
    if takes_turns { is_free(hub, changes) } else { Ok(()) }
}

async fn fail_over(hub: Rc<Hub>, plan: FailoverPlan) -> Reply {
    if let Err(refused) = is_free(&hub, false) {
        return Reply::Error(refused);
    }
    answer(hub.failover.begin(plan).await)
}

/// The client's core makes the reply, since it knows which keys the client may read.
fn record(hub: &Hub, from: CoreId, ticket: u64, cluster: Option<Rc<Cluster>>, duration_ms: u64) {
    let cores = hub.cores.clone();
    tokio::task::spawn_local(async move {
        let rankings = match cluster {
            Some(cluster) => Ok(top::of_cluster(&cluster, duration_ms).await),
            None => top::own(&cores, duration_ms).await,
        };
        cores.respond(
            from,
            ticket,
            rankings.map(Box::new).map_or_else(CoreResponse::Failed, CoreResponse::Rankings),
        );
    });
}

async fn ask_cluster(hub: Rc<Hub>, request: Bytes) -> Reply {
    let Some(cluster) = &hub.cluster else { return Reply::Error(NO_CLUSTER) };
    cluster.answer(&request).await
}

async fn ask_backups(hub: Rc<Hub>, [request, payload]: [Bytes; 2]) -> Reply {
    let Some(backups) = &hub.cluster_backups else { return Reply::Error(NO_CLUSTER) };
    backups.answer(&request, payload).await
}

async fn ask_shared(hub: Rc<Hub>, request: SharedRequest) -> Reply {
    let Some(cluster) = &hub.cluster else { return Reply::Error(NO_CLUSTER) };
    answer_shared(cluster, request).await
}

async fn ask_registry(hub: Rc<Hub>, request: Bytes) -> Reply {
    let Some((registry, _)) = &hub.cores.node.cluster else { return Reply::Error(NO_CLUSTER) };
    match registry.answer(request.to_vec()).await {
        Ok(reply) => Reply::bulk(reply),
        Err(why) => {
            Reply::Error(ClientError::new(format!("ERR {}", why.to_string().replace(['\r', '\n'], " "))))
        }
    }
}

/// Checks that nothing is under way that rules out a change of roles. `changes` says that this node is to get
/// another primary.
fn is_free(hub: &Hub, changes: bool) -> Result<(), ClientError> {
    if hub.moves.are_between_shards() {
        return Err(ClientError::fixed("ERR slots are moving between the shards of this node, retry later"));
    }
    if changes && hub.failover.is_under_way() {
        return Err(ClientError::fixed("ERR REPLICAOF not allowed while failing over."));
    }
    Ok(())
}

/// A Redis would replace all data here, so data that did not come from one needs `force`. A sentinel that
/// knew this node as a replica may send REPLICAOF long after the clients have moved here.
async fn would_replace_own_data(hub: &Hub, host: &str, port: u16) -> bool {
    let (cores, config) = (&hub.cores, hub.cores.config());
    let refused = !hub.upstream.is_replica_of(host, port)
        && from_redis::has_own_data(cores, from_redis::is_at(&config, host, port)).await;
    if refused {
        tracing::warn!(host, port, "refused to replicate from a Redis: {OWN_DATA}");
    }
    refused
}

/// Closes a client's connection once its command is answered. The commands that a sentinel sends after
/// REPLICAOF must not run, because they would rewrite the configuration and disconnect all clients.
fn end_connection(hub: &Hub, core: CoreId, client: u64) {
    let filter = Arc::new(ClientFilter { ids: vec![client], ..ClientFilter::default() });
    let ask = CoreRequest::ClientKill { filter, by: client };
    hub.cores.send(core, Message::Ask { from: hub.cores.lane(), ticket: hub.cores.next_ticket(), ask });
}

async fn replicate_from(hub: &Rc<Hub>, host: String, port: u16, force: bool) -> Reply {
    // Something may have begun meanwhile.
    if let Err(refused) = is_free(hub, true) {
        return Reply::Error(refused);
    }
    let is_new = hub.upstream.replicate_from_named(host, port, force);
    match hub.upstream.store_role().await {
        Err(error) => Reply::Error(error),
        Ok(()) if is_new => Reply::Ok,
        Ok(()) => Reply::Simple("OK Already connected to specified master"),
    }
}

/// Runs a command in a task of its own, which answers the client.
fn later<F>(hub: &Rc<Hub>, from: CoreId, ticket: u64, run: impl FnOnce(Rc<Hub>) -> F)
where
    F: Future<Output = Reply> + 'static,
{
    let (reply, hub) = (run(hub.clone()), hub.clone());
    tokio::task::spawn_local(async move {
        let reply = reply.await;
        hub.cores.respond(from, ticket, CoreResponse::Replication(reply));
    });
}

fn answer(done: Result<(), ClientError>) -> Reply {
    done.map_or_else(Reply::Error, |()| Reply::Ok)
}

fn copy_table(hub: &Rc<Hub>, table: TableId) -> Result<(), ClientError> {
    let link = hub.upstream.link_status().ok_or(ClientError::fixed("ERR Not currently a slave"))?;
    if link.is_redis {
        return Err(ClientError::fixed("ERR a Redis is copied as a whole: use SLAVEOF host port force"));
    }
    let to = LinkTo::node(link.host, link.port, false);
    hub.upstream.replicate_from(to, Discard::Table(table));
    Ok(())
}
