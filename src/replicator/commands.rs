//! Commands of clients that the replication thread executes: REPLICAOF, FAILOVER, WAIT and PKCLUSTER.

use super::codis;
use super::followers::waits::Wait;
use super::forget::Forget;
use super::hub::Hub;
use super::link::LinkTo;
use super::redis::{self, OWN_DATA};
use super::save;
use crate::clock::steady_after;
use crate::error::ClientError;
use crate::resp::reply::Reply;
use crate::shard::mesh::{Ask, ClientFilter, Message, ReplicationAsk, Tell};
use crate::slot::{CoreId, TableId};
use std::rc::Rc;
use std::sync::Arc;

pub fn run(hub: &Rc<Hub>, from: CoreId, ticket: u64, ask: ReplicationAsk) {
    let changes = matches!(
        ask,
        ReplicationAsk::Follow { .. } | ReplicationAsk::FollowNobody | ReplicationAsk::CopyTable(_)
    );
    let takes_turns = changes || matches!(ask, ReplicationAsk::Failover(_) | ReplicationAsk::TakeOver { .. });
    if takes_turns && let Err(refused) = is_free(hub, changes) {
        return hub.cores.tell(from, ticket, Tell::Replication(Reply::Error(refused)));
    }
    let reply = match ask {
        ReplicationAsk::Follow { client, host, port, force } => {
            let run = move |hub: Rc<Hub>| async move {
                if !force && would_replace_own_data(&hub, &host, port).await {
                    end_connection(&hub, from, client);
                    return Reply::Error(ClientError::new(format!("ERR {OWN_DATA}")));
                }
                follow(&hub, host, port, force)
            };
            return later(hub, from, ticket, run);
        }
        ReplicationAsk::FollowNobody => {
            let run = |hub: Rc<Hub>| async move {
                hub.upstream.follow_nobody().await;
                Reply::Ok
            };
            return later(hub, from, ticket, run);
        }
        ReplicationAsk::Slots(ask) => {
            let run = |hub: Rc<Hub>| async move { super::pkcluster::run(&hub, ask).await };
            return later(hub, from, ticket, run);
        }
        ReplicationAsk::Cluster(question) => {
            return later(hub, from, ticket, |hub| async move { ask_cluster(&hub, &question).await });
        }
        ReplicationAsk::Registry(question) => {
            return later(hub, from, ticket, |hub| async move { ask_registry(&hub, &question).await });
        }
        ReplicationAsk::Codis { table, ask } => {
            let run = move |hub: Rc<Hub>| async move { codis::run(&hub, table, ask).await };
            return later(hub, from, ticket, run);
        }
        ReplicationAsk::ClearHistory => {
            hub.upstream.clear_history();
            Reply::Ok
        }
        ReplicationAsk::CopyTable(table) => answer(copy_table(hub, table)),
        ReplicationAsk::Failover(plan) => answer(hub.failover.begin(plan)),
        ReplicationAsk::AbortFailover => answer(hub.failover.abort()),
        ReplicationAsk::TakeOver { from: primary, to } => {
            let run = |hub: Rc<Hub>| async move { answer(hub.failover.take_over(&primary, &to).await) };
            return later(hub, from, ticket, run);
        }
        ReplicationAsk::Wait { client, upto, slots, durable, replicas, timeout_ms } => {
            let until_ms = if timeout_ms == 0 { u64::MAX } else { steady_after(timeout_ms) };
            let wait = Wait { client, from, ticket, upto, slots, durable, replicas, until_ms };
            return hub.followers.wait(wait);
        }
        ReplicationAsk::Save { wait } => {
            let run = move |hub: Rc<Hub>| save::run(hub, wait);
            return later(hub, from, ticket, run);
        }
        ReplicationAsk::EndFollowers => Reply::count(hub.followers.end_links()),
        ReplicationAsk::StopWaiting { client, error } => {
            hub.followers.stop_waiting(client, error);
            Reply::Ok
        }
    };
    hub.cores.tell(from, ticket, Tell::Replication(reply));
}

async fn ask_cluster(hub: &Hub, question: &[u8]) -> Reply {
    match &hub.cluster {
        Some(cluster) => cluster.answer(question).await,
        None => Reply::Error(ClientError::fixed("ERR this node is in no cluster")),
    }
}

async fn ask_registry(hub: &Hub, question: &[u8]) -> Reply {
    let Some((registry, _)) = &hub.cores.node.cluster else {
        return Reply::Error(ClientError::fixed("ERR this node is in no cluster"));
    };
    match registry.answer(question.to_vec()).await {
        Ok(told) => Reply::bulk(told),
        Err(why) => {
            Reply::Error(ClientError::new(format!("ERR {}", why.to_string().replace(['\r', '\n'], " "))))
        }
    }
}

/// Whether nothing is under way that excludes a change of roles. `changes`: this node is to follow somebody else.
fn is_free(hub: &Hub, changes: bool) -> Result<(), ClientError> {
    if hub.moves.are_between_shards() {
        return Err(ClientError::fixed("ERR slots are moving between the shards of this node, retry later"));
    }
    if changes && hub.failover.is_under_way() {
        return Err(ClientError::fixed("ERR REPLICAOF not allowed while failing over."));
    }
    Ok(())
}

/// A Redis would replace everything that is here, so data that did not come from one needs `force`: a sentinel that knew
/// this node as a replica asks for the same, long after the clients have moved here.
async fn would_replace_own_data(hub: &Hub, host: &str, port: u16) -> bool {
    let (cores, config) = (&hub.cores, hub.cores.config());
    let refused = !hub.upstream.follows(host, port)
        && redis::has_own_data(cores, redis::is_at(&config, host, port)).await;
    if refused {
        tracing::warn!(host, port, "refused to follow a Redis: {OWN_DATA}");
    }
    refused
}

/// Closes the connection of a client once its command is answered. What a sentinel sends behind a REPLICAOF belongs to
/// it: it would write the configuration and disconnect all clients.
fn end_connection(hub: &Hub, core: CoreId, client: u64) {
    let filter = Arc::new(ClientFilter { ids: vec![client], ..ClientFilter::default() });
    let ask = Ask::ClientKill { filter, by: client };
    hub.cores.send(core, Message::Ask { from: hub.cores.lane(), ticket: hub.cores.next_ticket(), ask });
}

fn follow(hub: &Rc<Hub>, host: String, port: u16, force: bool) -> Reply {
    // Something may have begun meanwhile.
    if let Err(refused) = is_free(hub, true) {
        return Reply::Error(refused);
    }
    match hub.upstream.follow_named(host, port, force) {
        true => Reply::Ok,
        false => Reply::Simple("OK Already connected to specified master"),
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
        hub.cores.tell(from, ticket, Tell::Replication(reply));
    });
}

fn answer(done: Result<(), ClientError>) -> Reply {
    done.map_or_else(Reply::Error, |()| Reply::Ok)
}

fn copy_table(hub: &Rc<Hub>, table: TableId) -> Result<(), ClientError> {
    let following = hub.upstream.following().ok_or(ClientError::fixed("ERR Not currently a slave"))?;
    if following.is_redis {
        return Err(ClientError::fixed("ERR a Redis is copied as a whole: use SLAVEOF host port force"));
    }
    let to = LinkTo::node(following.host, following.port, false);
    hub.upstream.follow(to, Forget::Table(table));
    Ok(())
}
