//! CLIENT TRACKING on the cores of the clients: sends invalidations to the clients that cache values.
//!
//! An invalidation stands behind the replies to all commands that the client has sent before, since one of
//! these may still bring the old value. Only a command that is blocked is not waited for.

use crate::conn::client::connection::{ConnIndex, Connection, Connections};
use crate::conn::client::pending::{ReplyOptions, ReplyTicket};
use crate::conn::post::Post;
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::CoreId;
use haypile_engine::scheduler::messages::{ClientId, Message, Tracking};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::{BTreeMap, BTreeSet};

/// What clients that do not understand RESP3 are subscribed to.
const CHANNEL: &str = "__redis__:invalidate";

/// The keys whose cached values are stale; `None`: all.
type Names = Option<Vec<Bytes>>;

#[derive(Default)]
pub struct Invalidations {
    /// Connections whose clients read so slowly that single keys are no longer invalidated. Once they have
    /// caught up, all keys are.
    behind: FxHashSet<u64>,
}

/// What a core keeps to track the keys of other nodes, besides the links.
#[derive(Default)]
pub(crate) struct TrackingAtNodes {
    /// In a cluster: the connections with BCAST, which need a link to every primary.
    pub broadcasts: FxHashSet<u64>,
    /// Those whose CLIENT TRACKING waits for these links, and until when, by the monotonic clock.
    pub starting: FxHashMap<u64, (ReplyTicket, u64)>,
    /// When the links are checked next, and whether this node's lease had expired at the last check.
    pub check_at_ms: u64,
    pub was_lapsed: bool,
}

/// The protocol of a connection's invalidations. Another node gets push messages on a link in RESP2, too.
fn protocol_of(connection: &Connection) -> Protocol {
    if connection.session.is_forwarded { Protocol::Resp3 } else { connection.session.protocol }
}

/// The parts of a core that delivering an invalidation needs.
pub struct Delivery<'c> {
    pub core: CoreId,
    pub connections: &'c mut Connections,
    pub post: &'c mut Post,
    /// Whether a connection's command is blocked. If it brings a value later, its keys are tracked anew.
    pub waits: &'c dyn Fn(&Connection) -> bool,
}

impl Invalidations {
    pub fn handle(&mut self, message: Tracking, around: &mut Delivery<'_>) {
        match message {
            Tracking::Reads { .. } | Tracking::WritesFirst { .. } => {
                unreachable!("these go to the owners of keys")
            }
            Tracking::Changed { conn, names } => {
                let Some(index) = around.connections.by_id(conn) else { return };
                let tracking = around.connections[index].session.tracking.as_ref();
                let messages = match tracking.and_then(|tracking| tracking.prefixes.as_ref()) {
                    Some(prefixes) => by_prefix(prefixes, names),
                    // As in Redis, each key gets a message: redis-py fails if one message has two keys of one
                    // command.
                    None => names.into_iter().map(|name| vec![name]).collect(),
                };
                messages.into_iter().for_each(|names| self.changed(index, Some(names), around));
            }
            Tracking::Replicated { conn, names } => {
                // After READONLY, a client may have read the old value here since the primary told it.
                let connections = &around.connections;
                if connections.by_id(conn).is_some_and(|index| connections[index].session.readonly) {
                    self.handle(Tracking::Changed { conn, names }, around);
                }
            }
            Tracking::AllChanged => {
                let all = around.connections.select(|of| of.session.tracking.is_some());
                all.into_iter().for_each(|index| self.changed(index, None, around));
            }
            Tracking::Redirected { of, conn, names } => match around.connections.by_id(conn) {
                Some(index) => self.send(index, names, around),
                None => around.post.send(of.core, Message::Tracking(Tracking::Unreachable { conn: of.conn })),
            },
            Tracking::Unreachable { conn } => redirect_broken(conn, around.connections),
        }
    }

    pub(crate) fn changed(&mut self, index: ConnIndex, names: Names, around: &mut Delivery<'_>) {
        let connection = &mut around.connections[index];
        // The invalidation overtakes a blocked command, which may still bring a value.
        let is_last = names.is_none() && !(around.waits)(connection);
        let (of, protocol) = (ClientId { core: around.core, conn: connection.id }, protocol_of(connection));
        let Some(tracking) = &mut connection.session.tracking else { return };
        // Several cores may invalidate all keys for one command, and once is enough. But a BCAST client may
        // read through other connections, so it is unknown whether it has cached anything since.
        let had_nothing = names.is_none() && std::mem::replace(&mut tracking.has_nothing, is_last);
        if had_nothing && tracking.prefixes.is_none() {
            return;
        }
        match tracking.redirect {
            Some(to) => {
                let message = Tracking::Redirected { of, conn: to.client.conn, names };
                around.post.send(to.client.core, Message::Tracking(message));
            }
            None if protocol == Protocol::Resp3 => self.send(index, names, around),
            // As in Redis, a RESP2 client without REDIRECT gets no invalidations.
            None => {}
        }
    }

    fn send(&mut self, index: ConnIndex, names: Names, around: &mut Delivery<'_>) {
        let connection = &mut around.connections[index];
        if connection.closing {
            return;
        }
        if connection.pending.unsent_bytes() >= limits::OUTPUT_PAUSE_BYTES {
            self.behind.insert(connection.id);
            return;
        }
        let names =
            names.map_or(Reply::Nil, |names| Reply::Array(names.into_iter().map(Reply::bulk).collect()));
        let words = match protocol_of(connection) {
            Protocol::Resp3 => vec![Reply::text("invalidate"), names],
            Protocol::Resp2 if connection.session.subscriptions.any() => {
                vec![Reply::text("message"), Reply::text(CHANNEL), names]
            }
            Protocol::Resp2 => return,
        };
        let waits = (around.waits)(connection);
        push(index, words, waits, around.connections);
    }

    /// Invalidates all keys for the clients that have caught up.
    pub fn tick(&mut self, around: &mut Delivery<'_>) {
        let connections = &around.connections;
        let is_behind = |conn: &u64| {
            let unsent = |index: ConnIndex| connections[index].pending.unsent_bytes();
            connections.by_id(*conn).is_some_and(|index| unsent(index) >= limits::OUTPUT_PAUSE_BYTES)
        };
        let (behind, caught_up): (FxHashSet<u64>, _) = self.behind.drain().partition(is_behind);
        self.behind = behind;
        for conn in caught_up {
            if let Some(index) = around.connections.by_id(conn) {
                self.send(index, None, around);
            }
        }
    }

    pub fn any_behind(&self) -> bool {
        !self.behind.is_empty()
    }
}

/// The keys of each message for a client with BCAST: as in Redis, one for each of its prefixes.
fn by_prefix(prefixes: &BTreeSet<Bytes>, names: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let mut messages: BTreeMap<&Bytes, Vec<Bytes>> = BTreeMap::new();
    for name in names {
        for prefix in prefixes.iter().filter(|prefix| name.starts_with(prefix)) {
            messages.entry(prefix).or_default().push(name.clone());
        }
    }
    messages.into_values().collect()
}

/// Tells a client that the connection to which it redirects invalidations is gone.
fn redirect_broken(conn: u64, connections: &mut Connections) {
    let Some(index) = connections.by_id(conn) else { return };
    let session = &mut connections[index].session;
    let Some(redirect) = session.tracking.as_mut().and_then(|tracking| tracking.redirect.as_mut()) else {
        return;
    };
    redirect.broken = true;
    let id = redirect.id as i64;
    let is_resp3 = session.protocol == Protocol::Resp3;
    if is_resp3 && connections[index].pending.unsent_bytes() < limits::OUTPUT_PAUSE_BYTES {
        push(index, vec![Reply::text("tracking-redir-broken"), Reply::Int(id)], false, connections);
    }
}

/// Sends a push message. `at_once`: it does not wait for the commands under way.
fn push(index: ConnIndex, words: Vec<Reply>, at_once: bool, connections: &mut Connections) {
    let connection = &mut connections[index];
    let protocol = protocol_of(connection);
    let mut encoded = Vec::new();
    encode::encode(&Reply::Push(words), protocol, &mut encoded);
    let message = Reply::Ready(encoded.into());
    match at_once {
        true => connection.pending.interject(message),
        false => connection.pending.reply(ReplyOptions { protocol, silent: false }, message, None),
    }
    connections.queue_output(index);
}
