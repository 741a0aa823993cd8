//! `GET /api/clients`: the clients of this node, or of all nodes of its cluster.
//!
//! Names and addresses are not for everybody who reaches the admin port, so this needs a login (`login.rs`), unless
//! the request comes from this machine and CLIENT LIST needs none either.

use super::Cores;
use super::login::{self, LoginThrottle, Refused, refused};
use haypile_base::limits;
use haypile_cluster::clients::{Client, NodeClients, most_active};
use haypile_cluster::overview::SharedOverview;
use haypile_commands::acl::users;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use hyper::StatusCode;
use hyper::header::HeaderMap;
use serde_json::{Value, json};
use tokio::time::timeout;

/// Checks that the sender may see the clients. `is_local`: the request has come to a loopback address.
pub fn admit(door: &LoginThrottle, headers: &HeaderMap, is_local: bool) -> Result<(), Refused> {
    login::check_origin(headers)?;
    let users = users::now();
    let is_open = is_local && !users.must_log_in() && users.default_user().is_free;
    if is_open { Ok(()) } else { door.log_in(headers).map(drop) }
}

/// The clients of a node that is in no cluster.
pub fn of_node(cores: &mut Cores, address: &str) -> Value {
    let lines = |response| match response {
        CoreResponse::Clients(lines) => lines,
        _ => unreachable!("a core answers with the variant its question calls for"),
    };
    let responses = cores.ask(&CoreRequest::ActiveClients { count: limits::CONSOLE_CLIENTS_MAX });
    let clients = responses.map(|all| most_active(&all.into_iter().map(lines).collect::<String>()));
    json(vec![NodeClients { address: address.to_owned(), clients }])
}

pub async fn of_cluster(overview: &SharedOverview) -> Result<Value, Refused> {
    // Another request may be ahead of this one.
    match timeout(2 * limits::CONSOLE_CLIENTS_WAIT, overview.clients()).await {
        Ok(Some(nodes)) => Ok(json(nodes)),
        Ok(None) | Err(_) => refused(StatusCode::SERVICE_UNAVAILABLE, "this node cannot ask the others now"),
    }
}

fn json(mut nodes: Vec<NodeClients>) -> Value {
    nodes.sort_by(|a, b| a.address.cmp(&b.address));
    let node = |NodeClients { address, clients }: &NodeClients| {
        let listed: &[Client] = clients.as_deref().unwrap_or_default();
        json!({"address": address, "clients": listed, "error": clients.as_ref().err().map(|why| why.trim_end())})
    };
    json!({"most": limits::CONSOLE_CLIENTS_MAX, "nodes": nodes.iter().map(node).collect::<Vec<_>>()})
}
