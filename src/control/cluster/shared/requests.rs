//! Answers the requests about the shared state: those of this node's cores, of other nodes, and of tools.

use super::edit::{self, error};
use super::{apply, blocking, first_use, parameters, peers, sync, users};
use crate::cluster::Cluster;
use haypile_base::error::ClientError;
use haypile_base::limits::{SHARED_NODE_WAIT, SHARED_SCRIPTS_MAX_BYTES};
use haypile_base::resp::reply::Reply;
use haypile_cluster::entries::{from_json, to_json};
use haypile_cluster::registry::{only_reads, reaches_keys};
use haypile_cluster::shared::messages::{Request, Response};
use haypile_cluster::shared::state::{self, Head, Values, decode, encode};
use haypile_commands::change::SharedRequest;
use haypile_commands::program::registry;
use haypile_commands::script::Sha;
use std::rc::Rc;
use std::sync::Arc;
use tokio::time::Instant;

const ONLY_NODES: ClientError =
    ClientError::fixed("NOPERM only nodes and users with all rights may send this request to the registry");
const ALL_DATABASES: ClientError =
    ClientError::fixed("NOPERM only users who may use all databases may change the cluster");

pub async fn answer(cluster: &Rc<Cluster>, request: SharedRequest) -> Reply {
    let reply = match request {
        SharedRequest::Change { by, author, change } => edit::run(cluster, change, by, *author).await,
        SharedRequest::FindScripts(hashes) => {
            cluster.shared.await_first_poll().await;
            peers::find_scripts(cluster, hashes).await;
            Ok(Reply::Ok)
        }
        SharedRequest::AddTable(table) => first_use::add_table(cluster, table).await.map(|()| Reply::Ok),
        SharedRequest::FindTable(table) => first_use::find_table(cluster, table).await.map(|()| Reply::Ok),
        SharedRequest::OfNode(request) => {
            answer_node(cluster, &request).await.map(|response| Reply::bulk(to_json(&response)))
        }
        SharedRequest::ReadRegistry(request) if !only_reads(&request) => Err(ALL_DATABASES),
        SharedRequest::RestrictedRegistry(request) | SharedRequest::ReadRegistry(request)
            if reaches_keys(&request, state::is_key) =>
        {
            Err(ONLY_NODES)
        }
        SharedRequest::RestrictedRegistry(request) | SharedRequest::ReadRegistry(request) => {
            let response = cluster.registry.answer(request.to_vec()).await;
            response.map(Reply::bulk).map_err(|why| error(why.to_string()))
        }
    };
    reply.unwrap_or_else(Reply::Error)
}

async fn answer_node(cluster: &Rc<Cluster>, request: &[u8]) -> Result<Response, ClientError> {
    Ok(match from_json("the request", request).map_err(error)? {
        Request::Take { cluster: id, .. } if id.is_empty() || id != cluster.stored.borrow().cluster => {
            return Err(error("it is not in this cluster"));
        }
        Request::Take { head, values, .. } => take(cluster, &head, &values).await.map_err(error)?,
        Request::MayLogIn(text) => {
            let config = cluster.cores.config();
            blocking(move || users::check_login(&decode(&text)?, &config)).await.map_err(error)?;
            Response::Done
        }
        Request::MayConfigure(new) => parameters::check(cluster, &cluster.shared.state(), &new, &[])
            .map(|()| Response::Done)
            .map_err(error)?,
        Request::MayUnset(keys) => parameters::check(cluster, &cluster.shared.state(), &[].into(), &keys)
            .map_or_else(Response::Conflict, |()| Response::Done),
        Request::Scripts { series, .. } if series != cluster.shared.in_force.borrow().scripts.series => {
            Response::Scripts(Vec::new())
        }
        Request::Scripts { hashes, .. } => Response::Scripts(scripts(&hashes)),
        Request::RestoreUsers(text) => {
            edit::restore_users(cluster, &decode(&text).map_err(error)?).await.map(|()| Response::Done)?
        }
        Request::RestoreFunctions(dump) => {
            let dump = dump.as_deref().map(decode).transpose().map_err(error)?;
            edit::restore_functions(cluster, dump.map(Into::into)).await.map(|()| Response::Done)?
        }
        Request::Users => Response::Users(users::lines()),
        Request::ShareUsers { lines, .. } if lines != users::lines() => {
            return Err(error("its users have changed meanwhile"));
        }
        Request::ShareUsers { with_password, .. } => match edit::share_users(cluster, with_password).await? {
            true => Response::Done,
            false => return Err(error("the nodes share their users already")),
        },
    })
}

async fn take(cluster: &Rc<Cluster>, head: &Head, values: &Values) -> Result<Response, String> {
    let (shared, own) = (&cluster.shared, cluster.shared.state());
    let has_new_functions = head.functions != own.head.functions;
    let state = match head.replaces(&own.head).then(|| own.with(head, values)) {
        Some(Ok(state)) => Arc::new(state),
        Some(Err(keys)) => return Ok(Response::Lacks(keys)),
        None => own,
    };
    apply::adopt(cluster, state).await.result(has_new_functions)?;
    if shared.must_merge(&shared.state().head) && !shared.has_too_many_functions.get() {
        // The cluster's functions are in force here only when they include this node's.
        let _writing = shared.writing.lock().await;
        sync::newest(cluster, Instant::now() + SHARED_NODE_WAIT).await?;
    }
    Ok(Response::Done)
}

/// The texts of those scripts that this node has, as many as fit a response.
fn scripts(hashes: &[String]) -> Vec<String> {
    let mut bytes = 0;
    let known = hashes.iter().filter_map(|hash| registry::script(&Sha::parse(hash.as_bytes())?));
    let fitting = known.take_while(|script| {
        bytes += script.text.len();
        bytes <= SHARED_SCRIPTS_MAX_BYTES
    });
    fitting.map(|script| encode(&script.text)).collect()
}
