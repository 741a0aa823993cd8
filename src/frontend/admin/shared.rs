//! In a cluster, the commands that change scripts, functions or users go to the replication thread, which makes
//! the change on all nodes. So do the commands with which nodes reach each other and the registry.

use super::replication::replication_request;
use super::row;
use crate::request::{Answer, Ctx, FrontCommand};
use bytes::Bytes;
use haypile_base::config::shared::normalized;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::user_names::DEFAULT;
use haypile_commands::change::{Change, SharedRequest};
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, LOADING, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::ReplicationRequest;
use std::collections::BTreeMap;

const OF_NODES: u32 = ADMIN | NOSCRIPT | STALE | DANGEROUS | LOADING;

pub(super) const ONLY_NODES: ClientError =
    ClientError::fixed("NOPERM only nodes and users with all rights may send this request");

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "haypile-cluster", -2, OF_NODES, cluster_request).docs(
        "0.3.0",
        "O(N) where N is the number of slots",
        "Carries a request between the nodes of a cluster; sent by nodes only",
    ),
    row(Server, "haypile-registry", 2, OF_NODES, registry_request).docs(
        "0.3.0",
        "O(N) where N is the number of entries",
        "Carries a request to a node that keeps the cluster's registry; sent by nodes only",
    ),
    row(Server, "haypile-damage", -2, OF_NODES, damage_request).docs(
        "0.3.0",
        "O(N) where N is the size of the damaged slots",
        "Carries a request about damaged data; sent by nodes, haypile scrub and haypile salvage",
    ),
];

pub(super) fn is_in_cluster(ctx: &Ctx<'_>) -> bool {
    !ctx.node.config.cluster.is_empty()
}

fn request(ctx: &Ctx<'_>, request: SharedRequest) -> Answer {
    replication_request(ctx, ReplicationRequest::Shared(request))
}

pub(super) fn change(ctx: &Ctx<'_>, change: Change) -> Answer {
    request(ctx, SharedRequest::Change { by: ctx.session.id, author: ctx.session.author().into(), change })
}

/// Whether the client has all rights, or is the user as which nodes log in. Any other could give itself rights
/// by changing the shared users.
pub(super) fn may_be_node(ctx: &Ctx<'_>) -> bool {
    let (user, masteruser) = (&ctx.session.user, ctx.node.config.masteruser.as_bytes());
    user.is_free || user.name == if masteruser.is_empty() { DEFAULT } else { masteruser }
}

/// Heartbeats, elections and repairs must go on when clients have taken all of `maxmemory-clients`.
fn reserve_memory(ctx: &mut Ctx<'_>) {
    ctx.session.no_evict |= may_be_node(ctx);
}

/// `HAYPILE-CLUSTER request`, `HAYPILE-CLUSTER SHARED request` for one about the shared state,
/// `HAYPILE-CLUSTER BACKUP request payload`, or what `cluster_parameters` reads.
fn cluster_request(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    reserve_memory(ctx);
    let last = Bytes::copy_from_slice(args.get(args.len() - 1));
    let may_elect = may_be_node(ctx) || ctx.session.user.may_use_all_databases();
    match args.len() {
        // All but the request of `haypile cluster status` are about who serves the slots of all tables.
        2 if !may_elect && last != "\"Health\"" => Err(ONLY_NODES),
        2 => Ok(replication_request(ctx, ReplicationRequest::Cluster(last))),
        3 if args.is(1, "shared") && may_be_node(ctx) => Ok(request(ctx, SharedRequest::OfNode(last))),
        3 if args.is(1, "shared") => Err(ONLY_NODES),
        4 if args.is(1, "backup") && may_be_node(ctx) => {
            let words = Box::new([Bytes::copy_from_slice(args.get(2)), last]);
            Ok(replication_request(ctx, ReplicationRequest::Backup(words)))
        }
        4 if args.is(1, "backup") => Err(ONLY_NODES),
        4.. if args.is(1, "config") && may_be_node(ctx) => {
            Ok(change(ctx, Change::ClusterParameters(cluster_parameters(args)?)))
        }
        4.. if args.is(1, "config") => Err(ONLY_NODES),
        _ => Err(ClientError::SYNTAX),
    }
}

/// Reads `HAYPILE-CLUSTER CONFIG SET name value [name value ...]` or `HAYPILE-CLUSTER CONFIG UNSET key [key ...]`.
fn cluster_parameters(args: &Args<'_>) -> Result<BTreeMap<String, Option<String>>, ClientError> {
    let words: Vec<&str> =
        args.iter(3).map(str::from_utf8).collect::<Result<_, _>>().or(Err(ClientError::SYNTAX))?;
    if args.is(2, "unset") {
        return Ok(words.into_iter().map(|key| (key.to_owned(), None)).collect());
    }
    if !args.is(2, "set") || !words.len().is_multiple_of(2) {
        return Err(ClientError::SYNTAX);
    }
    let refused = |why: String| ClientError::new(format!("ERR {}", why.replace(['\r', '\n'], " ")));
    let mut all = BTreeMap::new();
    for [name, value] in words.as_chunks().0 {
        let (key, value) = normalized(name, value).map_err(refused)?;
        if all.insert(key.clone(), Some(value)).is_some() {
            return Err(refused(format!("{key} is given twice")));
        }
    }
    Ok(all)
}

/// `HAYPILE-REGISTRY request`.
fn registry_request(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    reserve_memory(ctx);
    let text = Bytes::copy_from_slice(args.get(1));
    Ok(match (may_be_node(ctx), ctx.session.user.may_use_all_databases()) {
        (true, _) => replication_request(ctx, ReplicationRequest::Registry(text)),
        (false, true) => request(ctx, SharedRequest::RestrictedRegistry(text)),
        (false, false) => request(ctx, SharedRequest::ReadRegistry(text)),
    })
}

/// `HAYPILE-DAMAGE subcommand [argument ...]`. Most subcommands reach the keys of all tables.
fn damage_request(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if !may_be_node(ctx) && !args.is(1, "status") && !args.is(1, "scrub") {
        return Err(ONLY_NODES);
    }
    reserve_memory(ctx);
    let words = (1..args.len()).map(|at| Bytes::copy_from_slice(args.get(at)));
    Ok(replication_request(ctx, ReplicationRequest::Damage(words.collect())))
}
