//! The links on which a core reports its subscribers to the other nodes of a cluster, and receives the keyspace
//! events that they subscribe to. `pubsub/listeners.rs` is the other end.
//!
//! A core opens these links when it gets its first subscriber. A new link reports all names, and from then on those
//! whose number of subscribers has changed. SUBSCRIBE and UNSUBSCRIBE are answered when all nodes that answer have
//! confirmed the change, so what the client does next meets the new subscriptions at any node.

use crate::conn::client::connection::Connections;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::links::{GARBLED, Purpose, login};
use crate::conn::post::Post;
use crate::request::node::Node;
use bytes::Bytes;
use dial::decode::{Decoder, Reply as Decoded};
use dial::refusal::Refusal;
use haypile_base::keyevent::Publication;
use haypile_base::limits;
use haypile_base::resp::encode;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_commands::pubsub::other_nodes::Subscribers;
use haypile_commands::pubsub::subscriptions::Subscriptions;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::sync::Arc;

/// With three arguments for each name, a report never counts as a large command because of their number.
const NAMES_PER_COMMAND: usize = limits::ARGS_PER_TURN_MAX / 4;

/// What a reply on a link confirms.
#[derive(Clone, Copy)]
enum Sent {
    /// The login, or a part of a report that is not the last.
    Part,
    /// The other node takes reports.
    Greeting,
    /// All changes up to this number.
    Report(u64),
}

struct Link {
    peer: Arc<Peer>,
    /// `None` until the link is connected.
    conn: Option<u64>,
    /// The other node has answered the greeting.
    is_accepted: bool,
    sent: VecDeque<Sent>,
    confirmed: u64,
    decoder: Decoder,
}

/// The reply to SUBSCRIBE or one of its variants, until other nodes have confirmed the change with this number.
struct Unconfirmed {
    change: u64,
    until_ms: u64,
    ticket: ReplyTicket,
    reply: Reply,
}

/// A keyspace event of another node, and the pattern that it has matched there.
pub(crate) type Event = (Publication, Option<Bytes>);

#[derive(Default)]
pub(crate) struct Reports {
    links: FxHashMap<u64, Link>,
    /// The nodes that have accepted no link since the last was lost, and when the next may be opened.
    lost: FxHashMap<Arc<Peer>, u64>,
    /// The nodes that do not answer. Nobody waits for them.
    silent: Vec<Arc<Peer>>,
    /// The number of the last change that was reported.
    changes: u64,
    unconfirmed: VecDeque<Unconfirmed>,
    /// When the list of nodes is read next, by the monotonic clock.
    check_at_ms: u64,
}

impl Link {
    fn send(&mut self, sent: Sent, command: &Bytes, connections: &mut Connections) {
        if connections.send_on_link(self.conn, command) {
            self.sent.push_back(sent);
        }
    }

    fn report(&mut self, change: u64, commands: &[Bytes], connections: &mut Connections) {
        for (at, command) in commands.iter().enumerate() {
            let sent = if at + 1 == commands.len() { Sent::Report(change) } else { Sent::Part };
            self.send(sent, command, connections);
        }
    }
}

/// HAYPILE-SUBSCRIBERS with these names.
fn command(node: &Node, names: &[Subscribers]) -> Bytes {
    let own = node.map.own().map(ToString::to_string).unwrap_or_default();
    let mut encoded = Vec::new();
    encode::array_header(2 + 3 * names.len(), &mut encoded);
    encode::bulk(b"HAYPILE-SUBSCRIBERS", &mut encoded);
    encode::bulk(own.as_bytes(), &mut encoded);
    for Subscribers { space, name, count } in names {
        for word in [Subscribers::word_for(*space).as_bytes(), name, count.to_string().as_bytes()] {
            encode::bulk(word, &mut encoded);
        }
    }
    encoded.into()
}

/// The commands that report these names: at least one, so that there is something to confirm.
fn commands(node: &Node, names: &[Subscribers]) -> Vec<Bytes> {
    match names {
        [] => vec![command(node, names)],
        _ => names.chunks(NAMES_PER_COMMAND).map(|names| command(node, names)).collect(),
    }
}

fn event(words: Vec<Decoded>) -> Option<Event> {
    let mut words = words.into_iter().skip(1).rev().map(|word| match word {
        Decoded::Text(text) => Some(Bytes::from(text)),
        _ => None,
    });
    let (payload, channel) = (words.next()??, words.next()??);
    Some((Publication { sharded: false, channel, payload }, words.next().flatten()))
}

impl Reports {
    /// Keeps a reply until the changes of this turn are confirmed.
    pub fn hold(&mut self, ticket: ReplyTicket, reply: Reply, monotonic_ms: u64) {
        let (change, until_ms) = (self.changes + 1, monotonic_ms + limits::REPORT_WAIT_MS);
        self.unconfirmed.push_back(Unconfirmed { change, until_ms, ticket, reply });
    }

    /// Takes the next reply that has no node left to wait for, or has waited long enough.
    pub fn next_confirmed(&mut self, monotonic_ms: u64) -> Option<(ReplyTicket, Reply)> {
        let first = self.unconfirmed.front()?;
        let is_done = |link: &Link| link.confirmed >= first.change || self.silent.contains(&link.peer);
        let is_confirmed = first.change <= self.changes && self.links.values().all(is_done);
        if !is_confirmed && monotonic_ms < first.until_ms {
            return None;
        }
        self.unconfirmed.pop_front().map(|first| (first.ticket, first.reply))
    }

    /// Reports the changes of this turn.
    pub fn send(&mut self, changed: &[Subscribers], node: &Node, connections: &mut Connections) {
        self.changes += 1;
        let commands = commands(node, changed);
        for link in self.links.values_mut().filter(|link| link.is_accepted) {
            match link.sent.len() < limits::FORWARDED_PER_LINK_MAX {
                true => link.report(self.changes, &commands, connections),
                // The next link reports all names anew.
                false => connections.close_link(link.conn),
            }
        }
    }

    /// Whether it is time for `follow_nodes`.
    pub fn is_due(&self, monotonic_ms: u64) -> bool {
        self.changes > 0 && monotonic_ms >= self.check_at_ms
    }

    /// Closes the links to nodes that have left the cluster and, if this core has subscribers, opens those that are
    /// missing.
    pub fn follow_nodes(
        &mut self,
        has_subscribers: bool,
        monotonic_ms: u64,
        node: &Node,
        (connections, post): (&mut Connections, &mut Post),
    ) {
        self.check_at_ms = monotonic_ms + limits::REPORT_RETRY_MS;
        let Some(own) = node.map.own() else { return };
        let status = node.status();
        self.silent = status.silent;
        self.lost.retain(|peer, _| status.nodes.contains(peer));
        let gone = self.links.extract_if(|_, link| !status.nodes.contains(&link.peer));
        gone.for_each(|(_, link)| connections.close_link(link.conn));
        for peer in status.nodes.into_iter().filter(|peer| has_subscribers && peer != own) {
            let is_early = self.lost.get(&peer).is_some_and(|at_ms| monotonic_ms < *at_ms);
            if is_early || self.links.values().any(|link| link.peer == peer) {
                continue;
            }
            let number = post.open_link(Purpose::Subscribers, &peer);
            let (sent, decoder) = (VecDeque::new(), Decoder::new(u32::MAX as usize));
            let link = Link { peer, conn: None, is_accepted: false, sent, confirmed: 0, decoder };
            self.links.insert(number, link);
        }
    }

    /// Greets the other node on a link that is connected now. Returns false if the link is no longer needed.
    pub fn connected(&mut self, number: u64, conn: u64, node: &Node, connections: &mut Connections) -> bool {
        let Some(link) = self.links.get_mut(&number) else { return false };
        link.conn = Some(conn);
        if let Some(login) = login(&node.config) {
            link.send(Sent::Part, &login, connections);
        }
        link.send(Sent::Greeting, &command(node, &[]), connections);
        true
    }

    /// Takes what another node has sent, and adds the events in it to `events`.
    ///
    /// # Errors
    /// Why the link can be used no more.
    pub fn received(
        &mut self,
        number: u64,
        mut bytes: &[u8],
        events: &mut Vec<Event>,
        (node, subscriptions, connections): (&Node, &Subscriptions, &mut Connections),
    ) -> Result<(), String> {
        let Some(link) = self.links.get_mut(&number) else { return Ok(()) };
        while let Some(reply) = link.decoder.feed(&mut bytes).map_err(|_| GARBLED)? {
            match reply {
                Decoded::Array(words) => events.push(event(words).ok_or(GARBLED)?),
                Decoded::Error(why) if Refusal::of(&why) == Refusal::UnknownCommand => {
                    return Err("it has an earlier version".into());
                }
                Decoded::Error(why) => return Err(why),
                // The other node probes the connection.
                Decoded::Int(_) | Decoded::Nil => {}
                Decoded::Text(_) => match link.sent.pop_front().ok_or(GARBLED)? {
                    Sent::Part => {}
                    Sent::Report(change) => link.confirmed = change,
                    Sent::Greeting => {
                        link.is_accepted = true;
                        self.lost.remove(&link.peer);
                        link.report(self.changes, &commands(node, &subscriptions.all()), connections);
                    }
                },
            }
        }
        Ok(())
    }

    /// Forgets a link that has broken, or could not be made. The next is not opened before `retry_at_ms`.
    pub fn lost(&mut self, number: u64, why: &str, retry_at_ms: u64, connections: &mut Connections) {
        let Some(link) = self.links.remove(&number) else { return };
        connections.close_link(link.conn);
        let peer = link.peer;
        if self.lost.insert(peer.clone(), retry_at_ms).is_none() {
            tracing::warn!(%peer, why, "another node neither counts this one's subscribers nor sends them events");
        }
    }
}
