//! WATCH of keys on several nodes. Each primary notes the changes of its keys for as long as a session lasts, and the
//! transaction compares them under its latches.

use super::coordinator::Retries;
use super::scope;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::forward::watches::{Abort, Watch};
use crate::conn::forward::watching::primary_of;
use crate::conn::scope::{now_ms, until, with_core};
use crate::conn::transactions::links::Remote;
use crate::conn::transactions::messages::{Answer, Failure, GARBLED, Key, Request, too_large};
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::{ATTEMPT_MS, BYTES_MAX, KEYS_MAX};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_commands::program::block::{Mark, WatchedKey};
use haypile_engine::scheduler::context::Context;
use std::sync::Arc;

/// The keys that one node watches.
struct Watched {
    peer: Arc<Peer>,
    remote: Remote,
    keys: Vec<(Key, Mark)>,
}

/// Runs a WATCH whose reply has been reserved, and whose client has an entry in `ClusterState::watches`.
pub(crate) async fn watch(ticket: ReplyTicket, keys: Vec<Key>) -> Reply {
    let conn = ticket.conn();
    let before = with_core(|Core { connections, .. }| {
        connections.by_id(conn).map_or(0, |index| connections[index].session.transaction.watched.len())
    });
    let bytes: usize = keys.iter().map(|(_, name)| name.len()).sum();
    let fits = before + keys.len() <= KEYS_MAX && bytes <= BYTES_MAX;
    let watched = if fits { watch_at_primaries(ticket, keys).await } else { Err(too_large()) };
    with_core(|Core { cluster, connections, owner, .. }| match watched {
        Ok(watched) => {
            if let Some((index, watch)) = connections.by_id(conn).zip(cluster.watches.by_conn.get_mut(&conn))
            {
                let keys = &mut connections[index].session.transaction.watched;
                watched.into_iter().for_each(|watched| keep(watched, watch, keys, &owner.context));
            }
            Reply::Ok
        }
        Err(error) => {
            // The client may send EXEC without looking at this reply.
            cluster.watches.abort(conn, Abort::Error(error.clone()));
            error.into()
        }
    })
}

async fn watch_at_primaries(ticket: ReplyTicket, keys: Vec<Key>) -> Result<Vec<Watched>, ClientError> {
    let mut retries = Retries::default();
    loop {
        match until(now_ms() + ATTEMPT_MS, try_watch(keys.clone())).await.unwrap_or(Err(Failure::Lost)) {
            Ok(watched) => return Ok(watched),
            Err(failure) => retries.after(ticket, failure).await?,
        }
    }
}

async fn try_watch(keys: Vec<Key>) -> Result<Vec<Watched>, Failure> {
    let (id, by_node) = (scope::new_id(), scope::by_node(&scope::map(), keys));
    let remotes: Vec<Remote> = by_node.keys().map(|peer| scope::open(peer, id)).collect();
    by_node
        .values()
        .zip(&remotes)
        .for_each(|(keys, remote)| remote.send(Request::Watch { keys: keys.clone() }));
    let mut all = Vec::new();
    for ((peer, keys), remote) in by_node.into_iter().zip(remotes) {
        match remote.receive().await? {
            Answer::Marks { marks } if marks.len() == keys.len() => {
                all.push(Watched { peer, remote, keys: keys.into_iter().zip(marks).collect() });
            }
            _ => return Err(GARBLED.into()),
        }
    }
    Ok(all)
}

fn keep(
    Watched { peer, remote, keys }: Watched,
    watch: &mut Watch,
    all: &mut Vec<WatchedKey>,
    context: &Context,
) {
    watch.sessions.push(remote);
    for ((table, name), mark) in keys {
        // The map may have changed since the node was asked.
        if primary_of(context, table, &name) != peer {
            watch.abort.get_or_insert(Abort::Moved);
        }
        watch.other_primaries.insert((table, name.clone()), peer.clone());
        all.push(WatchedKey { table, name, mark });
    }
}
