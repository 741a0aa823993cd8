//! Counts connections, commands and errors apart for clients and for the links between nodes.

use super::connection::{Connection, Connections};
use crate::request::node::Node;
use crate::request::session::Session;
use haypile_base::error::ClientError;
use haypile_base::metrics::CoreStats;
use haypile_base::resp::reply::Reply;

/// Whether the connection links this node with another one, or with itself. Heartbeats and requests to the
/// registry arrive on connections that do not announce themselves, and carry nothing else.
pub fn is_between_nodes(session: &Session) -> bool {
    session.link.is_some()
        || session.is_forwarded
        || session.is_own
        || matches!(
            session.last_command[0],
            "haypile-cluster"
                | "haypile-damage"
                | "haypile-registry"
                | "haypile-follow"
                | "haypile-transaction"
        )
}

/// In a cluster, only the node of its client enters a forwarded command in the statistics by command, so that
/// those of all nodes add up.
#[inline]
pub fn is_counted_elsewhere(node: &Node, session: &Session) -> bool {
    session.is_forwarded && node.is_in_cluster()
}

/// Counts the commands that a link has brought since the last call. Doing that for each command would slow down
/// those of clients. It must be called before a connection leaves its core.
pub fn count_commands(connection: &mut Connection, stats: &mut CoreStats) {
    let before = std::mem::replace(&mut connection.counted_commands, connection.session.commands);
    if is_between_nodes(&connection.session) {
        stats.node_commands += connection.session.commands - before;
    }
}

/// Calls `count_commands` for all connections. Returns how many of them are links between nodes.
pub fn count_links(connections: &mut Connections, stats: &mut CoreStats) -> u64 {
    let links = connections.select(|of| is_between_nodes(&of.session));
    for &index in &links {
        count_commands(&mut connections[index], stats);
    }
    links.len() as u64
}

/// For a reset: no command so far is counted later, also on a connection that is yet to become a link.
pub fn forget_commands(connections: &mut Connections) {
    for index in connections.select(|_| true) {
        connections[index].counted_commands = connections[index].session.commands;
    }
}

/// Counts a reply; returns whether it is an error.
#[inline]
pub fn note_reply(reply: &Reply, session: &Session, stats: &mut CoreStats) -> bool {
    let Reply::Error(error) = reply else { return false };
    note_error(error, session, stats);
    true
}

#[cold]
pub fn note_error(error: &ClientError, session: &Session, stats: &mut CoreStats) {
    stats.errors.note(error);
    if !is_between_nodes(session) {
        stats.client_errors.note(error);
    }
}

/// Counts a reply that another node has encoded, if it is an error.
#[inline]
pub fn note_forwarded_reply(reply: &Reply, session: &Session, stats: &mut CoreStats) {
    if let Reply::Ready(encoded) = reply
        && let Some(text) = encoded.strip_prefix(b"-")
        && !is_between_nodes(session)
    {
        let text = String::from_utf8_lossy(text.trim_ascii_end()).into_owned();
        stats.client_errors.note(&ClientError::new(text));
    }
}

/// Answers a command that is refused before it runs. A transaction that it was to be part of fails.
pub(crate) fn refuse(connection: &mut Connection, error: ClientError, stats: &mut CoreStats) {
    note_error(&error, &connection.session, stats);
    if let Some(queue) = &mut connection.session.transaction.queue {
        queue.failed = true;
    }
    connection.reply(Reply::Error(error));
}
