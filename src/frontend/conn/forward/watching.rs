//! WATCH in a cluster: the primary of the keys watches them.
//!
//! If that is another node, WATCH is forwarded on a link that the client keeps until its transaction ends,
//! and EXEC follows on the same link. The watches end with that link, so nothing that relies on them is ever
//! sent on another one, except in a distributed transaction, which checks that the link is still there. Keys of further
//! nodes are watched by `distributed/watching.rs`.

use super::forwarder::{Forwarder, Outcome};
use super::judge::may_distribute;
use super::watches::{Abort, Watch, Watches, lost};
use super::work::{EncodedCommands, Forwarded, ForwardedWork, Takes};
use crate::conn::client::connection::{ConnIndex, Connections};
use crate::request::transaction::changed_mark;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_commands::command::{Spec, flag};
use haypile_commands::program::block::{Mark, WatchedKey};
use haypile_engine::routing::access::{Elsewhere, Verdict, apart_in};
use haypile_engine::scheduler::context::Context;
use std::sync::Arc;

fn too_many_links() -> ClientError {
    let most = limits::FORWARD_WATCH_LINKS_MAX;
    ClientError::new(format!("ERR at most {most} clients of one core can watch keys of other nodes"))
}

/// Starts a WATCH. `None`: this node runs it.
pub(crate) fn watch_at_primary(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    spec: &Spec,
    args: &Args<'_>,
) -> Option<Outcome> {
    let (access, connection) = (forwarder.routing(index).slot_access(), &forwarder.connections[index]);
    let (conn, table) = (connection.id, connection.session.table);
    if access.elsewhere == Elsewhere::Refuse || connection.session.transaction.queue.is_some() {
        return None;
    }
    if !connection.pending.is_empty() || forwarder.node.map.pause().is_some() {
        return Some(Outcome::Blocked);
    }
    // WATCH waits like a write while the primary takes none. Otherwise its client would repeat the
    // transaction without a pause.
    let forwards = access.elsewhere == Elsewhere::Forward;
    let flags = if forwards || !access.readonly { spec.flags | flag::WRITE } else { spec.flags };
    let verdict =
        forwarder.routing(index).judge().verdict(&forwarder.node.map, table, &Spec { flags, ..*spec }, args);
    let apart = apart_in(&forwarder.node.map);
    let (is_apart, is_here) = match verdict {
        Verdict::Distribute => (true, false),
        Verdict::Refuse(error) if error != apart => {
            forwarder.refuse(index, error, spec.called(args));
            return Some(Outcome::UnderWay);
        }
        Verdict::Refuse(_) => (true, true),
        Verdict::Forward(_) => (false, false),
        Verdict::Serve | Verdict::Wait => {
            (false, !(forwards && forwarder.assigning.lacks_slots(&forwarder.node.map, table)))
        }
    };
    let primary = primary_of(forwarder.context, table, args.get(1));
    let is_first = !forwarder.cluster.watches.by_conn.contains_key(&conn);
    let distributes = forwards && may_distribute(forwarder.node, &forwarder.connections[index].session);
    let watch = forwarder.cluster.watches.by_conn.entry(conn).or_insert_with(|| Watch::at(primary.clone()));
    if is_apart || watch.primary != primary || !watch.sessions.is_empty() {
        if distributes && watch.abort.is_none() {
            return Some(watch_at_nodes(forwarder, index, args));
        }
        watch.abort.get_or_insert(Abort::Error(apart));
    }
    // If EXEC is to run nothing, it does not matter which node watches the keys.
    match (watch.link, watch.abort.is_some()) {
        (_, true) => None,
        (Some(link), _) => {
            let peer = forwarder.forwarding.peer_of(link)?.clone();
            Some(forward_watch(forwarder, index, args, &peer, Takes::Watched))
        }
        (None, _) if is_here => None,
        (None, _) if !is_first => {
            forwarder.cluster.watches.abort(conn, Abort::Moved);
            None
        }
        (None, _) if !forwarder.cluster.watches.has_room_for_link() => {
            if distributes {
                // Sessions share one link, but make EXEC a distributed transaction.
                return Some(watch_at_nodes(forwarder, index, args));
            }
            forwarder.cluster.watches.abort(conn, Abort::Error(too_many_links()));
            forwarder.connections[index].session.transaction.watches = true;
            forwarder.refuse(index, too_many_links(), spec.called(args));
            Some(Outcome::UnderWay)
        }
        (None, _) => Some(forward_watch(forwarder, index, args, &primary, Takes::Watch)),
    }
}

pub(crate) fn primary_of(context: &Context, table: TableId, name: &[u8]) -> Arc<Peer> {
    context.map.node_of(table, context.hash_of(table).slot_of(name))
}

fn watch_at_nodes(forwarder: &mut Forwarder<'_>, index: ConnIndex, args: &Args<'_>) -> Outcome {
    let session = &mut forwarder.connections[index].session;
    let (table, names) = (session.table, session.transaction.not_watched(session.table, args));
    session.transaction.watches = true;
    let ticket = forwarder.wait_for_nodes(index, ["watch", ""], args);
    Outcome::Watch(ticket, names.into_iter().map(|name| (table, name)).collect())
}

fn forward_watch(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    args: &Args<'_>,
    peer: &Arc<Peer>,
    takes: Takes,
) -> Outcome {
    let session = &mut forwarder.connections[index].session;
    let (table, transaction) = (session.table, &mut session.transaction);
    // The keys are noted now, because they help to decide which node runs EXEC. They count as changed until the
    // other node has sent their real marks.
    let mark = changed_mark();
    let names = transaction.not_watched(table, args);
    transaction.watched.extend(names.into_iter().map(|name| WatchedKey { table, name, mark }));
    transaction.watches = true;
    let ticket = forwarder.wait_for_nodes(index, ["watch", ""], args);
    let slot = Some(forwarder.context.hash_of(table).slot_of(args.get(1)));
    let commands = EncodedCommands { slot, ..EncodedCommands::of(table, args.iter(0).collect(), peer) };
    forwarder.forward_for_ticket(ticket, ForwardedWork::Commands(commands), peer, takes);
    Outcome::UnderWay
}

/// Takes the final reply to a forwarded WATCH, and returns that for the client. After an error EXEC runs nothing,
/// because its client may have sent it without looking at that reply.
pub(super) fn watch_answered(forwarder: &mut Forwarder<'_>, forwarded: &Forwarded, reply: Reply) -> Reply {
    let conn = forwarded.ticket.conn();
    let Some(index) = forwarder.connections.by_id(conn) else { return reply };
    let reply = match reply {
        Reply::Ready(bytes) if bytes.starts_with(b"$") => {
            // The marks of the keys that this WATCH has added.
            let marks = memchr::memchr(b'\n', &bytes)
                .map_or(&[][..], |end| &bytes[end + 1..])
                .as_chunks::<{ Mark::BYTES }>()
                .0
                .iter();
            let watched = forwarder.connections[index].session.transaction.watched.iter_mut().rev();
            watched.zip(marks.rev()).for_each(|(key, mark)| key.mark = Mark::from_bytes(mark));
            Reply::Ok
        }
        reply => reply,
    };
    let error = match &reply {
        Reply::Error(error) => Some(error.clone()),
        Reply::Ready(bytes) => bytes
            .strip_prefix(b"-")
            .map(|text| ClientError::new(String::from_utf8_lossy(text.trim_ascii_end()).into_owned())),
        _ => None,
    };
    if forwarded.takes == Takes::Watch {
        // The WATCH may have been retried at a new primary. It begins only there, so earlier moves do not abort EXEC.
        let first = forwarder.connections[index].session.transaction.watched.first();
        let primary = first.map(|key| primary_of(forwarder.context, key.table, &key.name));
        if let Some((watch, primary)) = forwarder.cluster.watches.by_conn.get_mut(&conn).zip(primary) {
            (watch.primary, watch.abort) = (primary, None);
        }
    }
    error.into_iter().for_each(|error| forwarder.cluster.watches.abort(conn, Abort::Error(error)));
    reply
}

/// The reply to a WATCH or EXEC that relies on earlier watches, and has not run. `is_lost`: the link is
/// lost; otherwise the other node does not serve the keys.
pub(super) fn watches_are_gone(watches: &mut Watches, forwarded: &Forwarded, is_lost: bool) -> Reply {
    match &forwarded.work {
        ForwardedWork::Block(commands, _) if is_lost => lost(&commands.peer).into(),
        ForwardedWork::Block(..) => Reply::NilArray,
        _ if is_lost => Reply::Ok,
        _ => {
            watches.abort(forwarded.ticket.conn(), Abort::Moved);
            Reply::Ok
        }
    }
}

/// After the map has changed: notes the watched keys that have another primary, even if they come back
/// before EXEC.
pub(crate) fn recheck_watches(watches: &mut Watches, connections: &Connections, context: &Context) {
    let has_moved = |(conn, watch): (&u64, &Watch)| {
        let keys = &connections[connections.by_id(*conn)?].session.transaction.watched;
        let was = |key: &WatchedKey| {
            watch.other_primaries.get(&(key.table, key.name.clone())).unwrap_or(&watch.primary)
        };
        keys.iter().any(|key| primary_of(context, key.table, &key.name) != *was(key)).then_some(*conn)
    };
    let moved: Vec<u64> = watches.by_conn.iter().filter_map(has_moved).collect();
    moved.into_iter().for_each(|conn| watches.abort(conn, Abort::Moved));
}
