//! The connections on which other nodes of a cluster report their subscribers, and get the keyspace events that
//! these subscribe to.
//!
//! Only the node that has run a command has its events, and it sends each once on every such connection that
//! wants it. The receiver passes it to its own subscribers, and to nobody else. Messages of clients do not
//! travel this way: PUBLISH itself goes to all nodes. `pubsub/reports.rs` is the other end.

use crate::conn::client::connection::{Connection, Connections};
use crate::conn::post::Post;
use crate::request::Reported;
use crate::request::node::Node;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::limits;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, ShardId};
use haypile_commands::pubsub::audience::Audience;
use haypile_commands::pubsub::other_nodes::Subscribers;
use haypile_commands::pubsub::publishing::{Message, Publishing, QueuedMessage};
use haypile_commands::pubsub::subscriptions::Subscriptions;
use haypile_commands::pubsub::{Encoded, Space};
use haypile_engine::scheduler::messages;
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// Is sent from time to time and means nothing. If the other machine has restarted, sending it ends the connection.
const PROBE: &[u8] = b":0\r\n";

struct Listener {
    client: u64,
    node: Peer,
    is_silent: bool,
}

pub(crate) struct Listeners {
    core: CoreId,
    audience: Arc<Audience>,
    /// By connection id.
    all: FxHashMap<u64, Listener>,
    /// The channels and patterns of other nodes' subscribers that may match a keyspace event.
    subscriptions: Subscriptions,
    /// This core's events, until their writes are acknowledgeable.
    events: Publishing<()>,
    /// When the connections are checked next, by the monotonic clock.
    check_at_ms: u64,
}

/// Whether a subscription may match the channel of a keyspace event.
fn may_match_events(space: Space, name: &[u8]) -> bool {
    let wildcard = name.iter().position(|byte| b"*?[\\".contains(byte)).filter(|_| space == Space::Patterns);
    let may_match = |prefix: &[u8]| {
        name.starts_with(prefix) || wildcard.is_some_and(|at| prefix.starts_with(&name[..at]))
    };
    space != Space::ShardChannels && (may_match(b"__keyspace@") || may_match(b"__keyevent@"))
}

impl Listeners {
    pub fn new(node: &Node) -> Listeners {
        Listeners {
            core: node.core,
            audience: node.audience.clone(),
            all: FxHashMap::default(),
            subscriptions: Subscriptions::default(),
            events: Publishing::default(),
            check_at_ms: 0,
        }
    }

    /// Takes a report of another node, and returns the reply to it.
    pub fn take_report(&mut self, connection: &Connection, Reported { node, changed }: Reported) -> Reply {
        let (conn, client) = (connection.id, connection.session.id);
        self.all.entry(conn).or_insert(Listener { client, node, is_silent: false });
        if self.audience.other_nodes().update(client, &changed) > limits::REPORTED_NAMES_MAX {
            self.forget(conn);
            return ClientError::fixed("ERR too many subscriptions of one connection").into();
        }
        for Subscribers { space, name, count } in changed {
            if count == 0 {
                self.subscriptions.remove(conn, space, &name);
            } else if may_match_events(space, &name) {
                self.subscriptions.add(conn, space, &name);
            }
        }
        self.audience.other_nodes().set_wants_events(self.core, !self.subscriptions.is_empty());
        Reply::Ok
    }

    /// The connection has closed.
    pub fn forget(&mut self, conn: u64) {
        let Some(listener) = self.all.remove(&conn) else { return };
        for space in [Space::Channels, Space::Patterns] {
            for name in self.subscriptions.names_of(conn, space) {
                self.subscriptions.remove(conn, space, &name);
            }
        }
        self.audience.other_nodes().forget(listener.client);
        self.audience.other_nodes().set_wants_events(self.core, !self.subscriptions.is_empty());
    }

    /// Keeps an event of this core for other nodes, if any of them wants events. `wait`: the record that it
    /// depends on.
    pub fn note_event(&mut self, event: &Publication, wait: Option<(ShardId, Lsn)>) {
        if self.audience.other_nodes().cores_for_events().next().is_some() {
            self.events.enqueue(QueuedMessage {
                message: event.clone(),
                asker: None,
                wait,
                overtakes: false,
            });
        }
    }

    pub fn holds_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Passes the events whose writes are acknowledgeable to the cores that have connections for them.
    pub fn send_events(&mut self, acknowledgeable: impl Fn(ShardId) -> Lsn, post: &mut Post) {
        let ready: Vec<Publication> =
            std::iter::from_fn(|| Some(self.events.next(&acknowledgeable)?.message)).collect();
        if ready.is_empty() {
            return;
        }
        let ready: Arc<[Publication]> = ready.into();
        for core in self.audience.other_nodes().cores_for_events() {
            post.send(core, messages::Message::PubSub(Message::Events(ready.clone())));
        }
    }

    /// Sends events to the nodes that want them, as to any subscriber.
    pub fn deliver(&self, events: &[Publication], connections: &mut Connections) {
        for event in events {
            self.subscriptions.receivers(event, |pattern, conns| {
                let mut encoded = Encoded::new(event, pattern);
                for conn in conns {
                    let open = connections.by_id(*conn).filter(|index| !connections[*index].closing);
                    let Some(index) = open else { continue };
                    if connections[index].pending.unsent_bytes() > limits::EVENTS_UNSENT_MAX_BYTES {
                        let node = &self.all[conn].node;
                        tracing::warn!(%node, "another node reads keyspace events too slowly, and misses some");
                        connections.close_now(index);
                        continue;
                    }
                    connections[index].pending.interject_shared(encoded.in_protocol(Protocol::Resp2));
                    connections.queue_output(index);
                }
            });
        }
    }

    /// Leaves out the subscribers of nodes that do not answer, and finds connections whose other end is gone.
    pub fn tick(&mut self, monotonic_ms: u64, node: &Node, connections: &mut Connections) {
        if self.all.is_empty() || monotonic_ms < self.check_at_ms {
            return;
        }
        self.check_at_ms = monotonic_ms + limits::REPORT_PROBE_MS;
        let silent = node.status().silent;
        for (conn, listener) in &mut self.all {
            let is_silent = silent.iter().any(|peer| **peer == listener.node);
            if std::mem::replace(&mut listener.is_silent, is_silent) != is_silent {
                self.audience.other_nodes().set_silent(listener.client, is_silent);
            }
            if let Some(index) = connections.by_id(*conn).filter(|at| connections[*at].pending.out.is_empty())
            {
                connections[index].pending.interject_short(PROBE);
                connections.queue_output(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_may_match_an_event_ask_for_events() {
        for pattern in ["*", "__key*__:*", "__keyspace@0__:user:*", "_?key*", "[_]_*", "\\__keyevent@0__:del"]
        {
            assert!(may_match_events(Space::Patterns, pattern.as_bytes()), "{pattern}");
        }
        for pattern in ["socket.io#/#*", "__key", "__keyx*", ""] {
            assert!(!may_match_events(Space::Patterns, pattern.as_bytes()), "{pattern}");
        }
        assert!(may_match_events(Space::Channels, b"__keyevent@0__:expired"));
        assert!(!may_match_events(Space::Channels, b"*"));
        assert!(!may_match_events(Space::ShardChannels, b"__keyevent@0__:expired"));
    }
}
