//! The links on which a core forwards commands to other nodes and receives their replies.
//!
//! A link is a connection to another node, which takes this core for one of its clients. What a core forwards
//! within one turn leaves together, on the shared link that owes the fewest replies. So a slow command delays
//! only the commands that left with it. A command that may take long gets a dedicated link. This file does
//! not know which node has which slot.

mod own;
mod shared;
pub(crate) mod tracking;
pub(crate) mod windows;

use self::tracking::LinkTracking;
use super::batch::{BatchCommand, EncodedReplies, ForwardBatch};
use super::work::{Forwarded, ForwardedWork, Takes};
use crate::conn::client::connection::Connections;
use crate::conn::links::{GARBLED, Purpose, login};
use crate::conn::post::Post;
use bytes::{Bytes, BytesMut};
use dial::decode::{NoReply, ReplyEnds};
use dial::refusal::{Refusal, redirection};
use haypile_base::clock::Moment;
use haypile_base::config::Config;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_base::{invariant, limits};
use haypile_engine::scheduler::messages::OwnedCall;
use haypile_engine::scheduler::published::Published;
use rustc_hash::FxHashMap;
use shared::{Class, SharedLinks};
use smallvec::SmallVec;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// What was sent to another node for clients.
pub enum Passed {
    One(Forwarded),
    Batch(ForwardBatch),
}

const FENCE: &[&[u8]] = &[b"HAYPILE-FORWARDED", b"ORDERED"];
const IDS: &[&[u8]] = &[b"HAYPILE-FORWARDED", b"IDS"];
const SLOTS: &[&[u8]] = &[b"HAYPILE-FORWARDED", b"SLOTS"];
const MARKS: &[&[u8]] = &[b"HAYPILE-FORWARDED", b"MARKS"];
const RETRIES: &[&[u8]] = &[b"HAYPILE-FORWARDED", b"RETRIES"];

/// What the next replies of a link answer.
enum Sent {
    /// Without the right password, nothing else works.
    Password,
    Setting,
    ClientId,
    Tracking,
    /// A fence: from here on, the other node no longer refuses commands just because it has refused earlier
    /// ones.
    Fence,
    /// Part of a transaction.
    Queued,
    Passed(Passed),
}

struct Link {
    peer: Arc<Peer>,
    /// `None` until the link is connected.
    conn: Option<u64>,
    /// The link carries one command at a time, and is closed if that command's client disconnects.
    is_dedicated: bool,
    /// The connection id of the client for which the link is reserved: see `links/own.rs`.
    owner: Option<u64>,
    /// Of a dedicated link: its id among the clients of the other node.
    client_id: Option<i64>,
    /// The link is closed when it is no longer in use.
    is_spent: bool,
    /// Its client has left, so this side is closed behind the command: see `serve/departure.rs`.
    is_half_closed: bool,
    /// Several commands may be under way, and fences keep their order.
    is_ordered: bool,
    /// Set if the link's owner tracks keys on it.
    tracking: Option<Box<LinkTracking>>,
    small: Vec<u8>,
    /// Buffers that are sent before `small`.
    ready: Vec<Reply>,
    sent: VecDeque<Sent>,
    /// How many commands of clients are in `sent`.
    owes: usize,
    /// The link has something to send, and further commands of this turn can join it.
    is_open: bool,
    /// The other machine may not have acknowledged all bytes yet: see `links/windows.rs`.
    is_sending: bool,
    received: BytesMut,
    ends: ReplyEnds,
    /// The other node's first error for a command inside a transaction.
    refusal: Option<Bytes>,
    table: TableId,
    protocol: Protocol,
    /// A fence is under way.
    is_fencing: bool,
    /// Since when nothing has come although the other node owes replies, by the monotonic clock.
    silent_since_ms: Option<u64>,
}

/// The links to one node.
#[derive(Default)]
struct NodeLinks {
    shared: SharedLinks,
    /// Dedicated links that are not in use, each with the time of the first tick that found it so.
    spare: Vec<(u64, Option<u64>)>,
    /// A link was lost, and no link has brought a reply since.
    is_lost: bool,
    /// Since when a health probe has gone unanswered, by the monotonic clock.
    probed_ms: Option<u64>,
}

/// Replies that have arrived, and why the link can be used no more.
#[derive(Default)]
pub struct Received {
    pub answered: Vec<(Passed, EncodedReplies)>,
    pub broken: Option<String>,
}

/// What is left of a link.
pub struct LostLink {
    pub peer: Arc<Peer>,
    pub unanswered: Vec<Passed>,
    /// The other node may have received the unanswered commands.
    pub was_connected: bool,
    /// This is the first lost link since that node last answered. Only the first is logged.
    pub is_first: bool,
}

/// The links of a core.
#[derive(Default)]
pub struct Forwarding {
    links: FxHashMap<u64, Link>,
    nodes: FxHashMap<Arc<Peer>, NodeLinks>,
    /// The own links of clients: the connection, and the link.
    own: BTreeSet<(u64, u64)>,
    /// Links with something to send.
    written: Vec<u64>,
    /// When the next health probes are sent, by the monotonic clock.
    probes_at_ms: u64,
    /// Says which tables are async. Without it, all are.
    published: Option<Arc<Published>>,
    /// The client whose commands are being started is a busy one, so they take separate links: see `links/shared.rs`.
    pub(crate) is_for_busy_client: bool,
}

impl Link {
    fn new(peer: Arc<Peer>, is_dedicated: bool, config: &Config) -> Link {
        let mut link = Link {
            peer,
            conn: None,
            is_dedicated,
            owner: None,
            client_id: None,
            is_spent: false,
            is_half_closed: false,
            is_ordered: !is_dedicated,
            tracking: None,
            small: Vec::new(),
            ready: Vec::new(),
            sent: VecDeque::new(),
            owes: 0,
            is_open: false,
            is_sending: false,
            received: BytesMut::new(),
            ends: ReplyEnds::default(),
            refusal: None,
            table: TableId(0),
            protocol: Protocol::Resp2,
            is_fencing: false,
            silent_since_ms: None,
        };
        if let Some(login) = login(config) {
            link.small.extend_from_slice(&login);
            link.sent.push_back(Sent::Password);
        }
        link.send_setting(Sent::Setting, &[b"HAYPILE-FORWARDED"]);
        // A node of an earlier version refuses these settings. It then answers in no certain order while its
        // lease is expired or a slot comes back, and reports neither the ids from which XREAD continues nor the
        // slots for which it has answered.
        let settings = if is_dedicated { &[RETRIES, IDS, SLOTS, MARKS][..] } else { &[RETRIES, FENCE] };
        settings.iter().for_each(|setting| link.send_setting(Sent::Setting, setting));
        if is_dedicated {
            link.send_setting(Sent::ClientId, &[b"CLIENT", b"ID"]);
        }
        link
    }

    fn is_dedicated_to(&self, conn: u64) -> bool {
        let is_its = |sent: &Sent| matches!(sent, Sent::Passed(Passed::One(of)) if of.ticket.conn() == conn);
        self.is_dedicated && self.sent.iter().any(is_its)
    }

    fn send_setting(&mut self, sent: Sent, words: &[&[u8]]) {
        encode::command(words.iter().copied(), &mut self.small);
        self.sent.push_back(sent);
    }

    fn set(&mut self, table: TableId, protocol: Protocol) {
        if std::mem::replace(&mut self.table, table) != table {
            self.send_setting(Sent::Setting, &[b"SELECT", table.0.to_string().as_bytes()]);
        }
        if std::mem::replace(&mut self.protocol, protocol) != protocol {
            let version: &[u8] = if protocol == Protocol::Resp3 { b"3" } else { b"2" };
            self.send_setting(Sent::Setting, &[b"HELLO", version]);
        }
    }

    /// Adds a command to those of the same client that leave with it.
    fn join(&mut self, plain: &BatchCommand<'_>, began: Moment, monotonic_ms: u64) {
        self.set(plain.table, plain.protocol);
        self.small.extend_from_slice(plain.bytes);
        self.owes += 1;
        if std::mem::replace(&mut self.is_open, true)
            && let Some(Sent::Passed(Passed::Batch(batch))) = self.sent.back_mut()
            && batch.conn == plain.ticket.conn()
        {
            return batch.add(plain);
        }
        let mut batch = ForwardBatch::new(plain, began, monotonic_ms);
        batch.add(plain);
        self.sent.push_back(Sent::Passed(Passed::Batch(batch)));
    }

    fn put(&mut self, forwarded: Forwarded) {
        self.set(forwarded.work.table(), forwarded.protocol);
        match &forwarded.work {
            ForwardedWork::Call(call) if call.bytes.len() >= limits::REPLY_SHARE_MIN_BYTES => {
                // A command is encoded like a reply that is an array of strings. That way long arguments are
                // not copied.
                let words = call.spans.iter().map(|span| {
                    Reply::bulk(call.bytes.slice(span.start as usize..(span.start + span.len) as usize))
                });
                self.ready.push(Reply::Ready(std::mem::take(&mut self.small).into()));
                self.ready.push(Reply::Array(words.collect()));
            }
            ForwardedWork::Call(call) => encode::command(call.call().args.iter(0), &mut self.small),
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => {
                self.small.extend_from_slice(&commands.encoded);
                self.sent.extend((1..commands.count).map(|_| Sent::Queued));
            }
        }
        self.owes += 1;
        self.is_open = true;
        self.sent.push_back(Sent::Passed(Passed::One(forwarded)));
    }

    /// Takes the complete replies that have arrived, at most `most` of them.
    fn replies(&mut self, most: usize) -> Result<EncodedReplies, NoReply> {
        let (mut ends, mut end) = (SmallVec::new(), 0);
        while ends.len() < most {
            match self.ends.next(&self.received[end..]) {
                Ok(Some(length)) => end += length,
                Err(error) if ends.is_empty() => return Err(error),
                Ok(None) | Err(_) => break,
            }
            ends.push(end);
        }
        let bytes = if end > 0 { self.received.split_to(end).freeze() } else { Bytes::new() };
        Ok(EncodedReplies { bytes, ends })
    }

    /// Whether the other node says that it has the slot itself, but cannot serve it at the moment.
    fn comes_back(&self, reply: &[u8]) -> bool {
        let is_there = Refusal::of_encoded(reply) == Some(Refusal::AwaitsFence)
            || moved_to(reply).is_some_and(|to| to == self.peer);
        self.is_ordered && !self.is_fencing && is_there
    }

    fn receive(&mut self, bytes: &[u8]) -> Received {
        let mut received = Received::default();
        self.silent_since_ms = None;
        self.received.extend_from_slice(bytes);
        loop {
            let most = match self.sent.front() {
                Some(Sent::Passed(Passed::Batch(batch))) => batch.count(),
                _ => 1,
            };
            let replies = match self.replies(most) {
                Ok(replies) if replies.ends.is_empty() => return received,
                Ok(push) if self.is_dedicated && push.bytes.starts_with(b">") => {
                    self.invalidation_received(push.bytes);
                    continue;
                }
                replies => replies.ok(),
            };
            // The command that waits for the reply stays in `sent`, and is answered when the link is given
            // up.
            let next = replies.and_then(|replies| Some((self.sent.pop_front()?, replies)));
            let Some((sent, replies)) = next else {
                received.broken = Some(GARBLED.into());
                return received;
            };
            match sent {
                Sent::Password if replies.bytes.starts_with(b"-") => {
                    let text = String::from_utf8_lossy(replies.bytes.trim_ascii_end()).into_owned();
                    received.broken = Some(format!("masterauth: {text}"));
                    return received;
                }
                Sent::Queued if replies.bytes.starts_with(b"-") => {
                    self.refusal.get_or_insert(replies.bytes);
                }
                Sent::ClientId => self.client_id = parse_i64(replies.bytes[1..].trim_ascii_end()),
                Sent::Password | Sent::Setting | Sent::Queued => {}
                Sent::Tracking => self.tracking_confirmed(&replies.bytes),
                Sent::Fence => self.is_fencing = false,
                Sent::Passed(mut passed) => {
                    self.owes -= replies.ends.len();
                    self.tracking_answered();
                    if let Passed::Batch(batch) = &mut passed
                        && let Some(rest) = batch.split(replies.ends.len())
                    {
                        self.sent.push_front(Sent::Passed(Passed::Batch(rest)));
                    }
                    if replies.ranges().any(|range| self.comes_back(&replies.bytes[range])) {
                        // The other node refuses all later commands until the fence, so their retries keep their order.
                        self.is_fencing = true;
                        self.send_setting(Sent::Fence, FENCE);
                    }
                    let bytes = with_refusal(replies.bytes, self.refusal.take());
                    received.answered.push((passed, EncodedReplies { bytes, ..replies }));
                }
            }
        }
    }
}

impl Forwarding {
    pub fn new(published: Arc<Published>) -> Forwarding {
        Forwarding { published: Some(published), ..Forwarding::default() }
    }

    fn class(&self, table: TableId, config: &Config) -> Class {
        let is_async = self.published.as_ref().is_none_or(|of| of.is_async(table, config.consensus_level));
        Class { is_async, is_busy: self.is_for_busy_client }
    }

    /// Whether commands in this table must wait before they go to this node.
    pub fn is_full(&self, peer: &Arc<Peer>, table: TableId, config: &Config) -> bool {
        let Some(node) = self.nodes.get(peer) else { return false };
        node.shared.is_full(self.class(table, config), |link| self.links[&link].owes)
    }

    /// Sends a command to another node at the end of the turn, and returns the link. `before`: the link on
    /// which that node has an earlier command of the same client, which must not be overtaken.
    pub fn pass(
        &mut self,
        forwarded: Forwarded,
        peer: &Arc<Peer>,
        before: Option<u64>,
        config: &Config,
        post: &mut Post,
    ) -> u64 {
        let number = match before.filter(|link| self.is_shared(*link)) {
            Some(link) => link,
            None if forwarded.takes != Takes::Little => self.choose_dedicated(peer, config, post),
            None => self.choose_shared(peer, forwarded.work.table(), config, post),
        };
        self.open(number).put(forwarded);
        number
    }

    /// As `pass`, for a command that leaves in a batch with others of the same client. `began`: when the
    /// command started.
    pub fn join(
        &mut self,
        plain: &BatchCommand<'_>,
        peer: &Arc<Peer>,
        before: Option<u64>,
        (began, monotonic_ms): (Moment, u64),
        (config, post): (&Config, &mut Post),
    ) -> u64 {
        let number = match before.filter(|link| self.is_shared(*link)) {
            Some(link) => link,
            None => self.choose_shared(peer, plain.table, config, post),
        };
        self.open(number).join(plain, began, monotonic_ms);
        number
    }

    fn is_shared(&self, link: u64) -> bool {
        self.links.get(&link).is_some_and(|link| !link.is_dedicated)
    }

    /// A link that is to send something at the end of the turn.
    fn open(&mut self, number: u64) -> &mut Link {
        let link = self.links.get_mut(&number).expect("it has just been chosen");
        if !link.is_open {
            self.written.push(number);
        }
        link
    }

    fn choose_shared(&mut self, peer: &Arc<Peer>, table: TableId, config: &Config, post: &mut Post) -> u64 {
        let class = self.class(table, config);
        let shared = &mut self.nodes.entry(peer.clone()).or_default().shared;
        let mut opened = None;
        let open = || *opened.insert(post.open_link(Purpose::Commands, peer));
        let link = shared.choose(class, open, |link| self.links[&link].owes);
        if opened.is_some() {
            self.links.insert(link, Link::new(peer.clone(), false, config));
        }
        link
    }

    fn choose_dedicated(&mut self, peer: &Arc<Peer>, config: &Config, post: &mut Post) -> u64 {
        let spare = self.nodes.entry(peer.clone()).or_default().spare.pop().map(|(link, _)| link);
        spare.unwrap_or_else(|| {
            let link = post.open_link(Purpose::Commands, peer);
            self.links.insert(link, Link::new(peer.clone(), true, config));
            link
        })
    }

    /// Gives this turn's commands to the links' connections.
    pub fn send(&mut self, connections: &mut Connections) {
        for number in std::mem::take(&mut self.written) {
            let Some(link) = self.links.get_mut(&number) else { continue };
            (link.is_open, link.is_sending) = (false, true);
            if let Some(node) = self.nodes.get_mut(&link.peer) {
                node.shared.end_turn();
            }
            let Some(index) = link.conn.and_then(|conn| connections.by_id(conn)) else { continue };
            connections[index].is_half_closing = link.is_half_closed;
            let pending = &mut connections[index].pending;
            link.ready.drain(..).for_each(|part| pending.interject(part));
            pending.interject_short(&link.small);
            link.small.clear();
            link.small.shrink_to(limits::INPUT_KEEP_BYTES);
            connections.queue_output(index);
        }
    }

    /// Notes that a link is connected. Returns false if the link is no longer needed.
    pub fn connected(&mut self, number: u64, conn: u64) -> bool {
        self.written.push(number);
        self.links.get_mut(&number).map(|link| link.conn = Some(conn)).is_some()
    }

    /// Takes what another node has sent. `connections` serves to close links that are no longer needed.
    pub fn received(&mut self, number: u64, bytes: &[u8], connections: &mut Connections) -> Received {
        let Some(link) = self.links.get_mut(&number) else { return Received::default() };
        let was_busy = !link.sent.is_empty();
        let received = link.receive(bytes);
        if link.is_fencing {
            self.written.push(number);
            // What a client sends behind the fence would pass its commands that are still to be refused.
            connections.await_forwarded();
        }
        let node = self.nodes.entry(link.peer.clone()).or_default();
        node.probed_ms = None;
        if received.broken.is_some() {
            connections.close_link(link.conn);
            return received;
        }
        node.is_lost &= received.answered.is_empty();
        let is_free = link.owner.is_none() || link.is_half_closed;
        if link.is_dedicated && was_busy && link.sent.is_empty() && is_free {
            match node.spare.len() < limits::FORWARD_SPARE_LINKS_MAX && !link.is_spent {
                true => node.spare.push((number, None)),
                false => self.end(number, connections),
            }
        }
        received
    }

    /// The command that another node runs for this client on a dedicated link.
    pub fn dedicated_call(&self, number: u64, conn: u64) -> Option<&OwnedCall> {
        self.links.get(&number)?.sent.iter().find_map(|sent| match sent {
            Sent::Passed(Passed::One(Forwarded { ticket, work: ForwardedWork::Call(call), .. })) => {
                (ticket.conn() == conn).then_some(call)
            }
            _ => None,
        })
    }

    /// Closes the dedicated link of a client that has disconnected, which cancels its command on the other
    /// node. The command may have been answered already, and the link may serve another client by now.
    pub fn abandon(&mut self, number: u64, conn: u64, connections: &mut Connections) {
        if self.links.get(&number).is_some_and(|link| link.is_dedicated_to(conn)) {
            self.end(number, connections);
        }
    }

    fn remove(&mut self, number: u64) -> Option<Link> {
        let link = self.links.remove(&number)?;
        if let Some(owner) = link.owner {
            self.own.remove(&(owner, number));
        }
        Some(link)
    }

    fn end(&mut self, number: u64, connections: &mut Connections) {
        connections.close_link(self.remove(number).and_then(|link| link.conn));
    }

    /// Forgets a link that has broken, or could not be made.
    pub fn lost(&mut self, number: u64) -> Option<LostLink> {
        let Link { peer, sent, conn, is_half_closed, .. } = self.remove(number)?;
        let node = self.nodes.entry(peer.clone()).or_default();
        node.shared.remove(number);
        node.spare.retain(|(link, _)| *link != number);
        let is_first = !is_half_closed && !std::mem::replace(&mut node.is_lost, true);
        let unanswered = sent.into_iter().filter_map(|sent| match sent {
            Sent::Passed(passed) => Some(passed),
            _ => None,
        });
        Some(LostLink { unanswered: unanswered.collect(), was_connected: conn.is_some(), peer, is_first })
    }

    pub(crate) fn check(&self) {
        for (number, link) in &self.links {
            let commands = link.sent.iter().map(|sent| match sent {
                Sent::Passed(Passed::Batch(batch)) => batch.count(),
                sent => usize::from(matches!(sent, Sent::Passed(_))),
            });
            invariant!(link.owes == commands.sum::<usize>(), "link {number} owes a reply for each command");
            let fences = link.sent.iter().filter(|sent| matches!(sent, Sent::Fence)).count();
            invariant!(fences == usize::from(link.is_fencing), "link {number} knows of its {fences} fences");
            let is_sent = link.small.is_empty() && link.ready.is_empty();
            invariant!(
                is_sent || link.conn.is_none() || self.written.contains(number),
                "link {number} will send what it has"
            );
        }
        for (conn, number) in &self.own {
            invariant!(
                self.links[number].owner == Some(*conn),
                "link {number} is the own link of one client"
            );
        }
        for (number, _) in self.nodes.values().flat_map(|node| &node.spare) {
            let Link { sent, owner, tracking, .. } = &self.links[number];
            invariant!(
                sent.is_empty() && owner.is_none() && tracking.is_none(),
                "spare link {number} keeps nothing of its last client"
            );
        }
    }

    /// Sends a health probe to the nodes with busy dedicated links, since the commands on these may take any
    /// time.
    pub fn probe_health(&mut self, monotonic_ms: u64, config: &Config, post: &mut Post) {
        if monotonic_ms < self.probes_at_ms {
            return;
        }
        self.probes_at_ms = monotonic_ms + limits::FORWARD_SILENCE.as_millis() as u64;
        let busy = self.links.values().filter(|link| link.is_dedicated && link.owes > 0);
        let peers: BTreeSet<Arc<Peer>> = busy.map(|link| link.peer.clone()).collect();
        let others = self.nodes.iter_mut().filter(|(peer, _)| !peers.contains(*peer));
        others.for_each(|(_, node)| node.probed_ms = None);
        for peer in peers {
            // CLIENT PAUSE holds back the commands on a shared link, but neither this probe nor the setup of
            // a new link.
            let link = self.choose_dedicated(&peer, config, post);
            self.open(link).send_setting(Sent::Setting, &[b"CLIENT", b"ID"]);
            self.nodes.entry(peer).or_default().probed_ms.get_or_insert(monotonic_ms);
        }
    }

    /// The links whose node has been silent for too long, with their connections. `is_there`: the node answers
    /// heartbeats.
    pub fn silent(
        &mut self,
        monotonic_ms: u64,
        has_no_slots: impl Fn(&Peer) -> bool,
        is_there: impl Fn(&Peer) -> bool,
    ) -> Vec<(u64, Option<u64>)> {
        let (mut silent, nodes) = (Vec::new(), &self.nodes);
        let patience_ms = limits::FORWARD_PATIENCE.as_millis() as u64;
        let hangs =
            |node: &NodeLinks| node.probed_ms.is_some_and(|at_ms| monotonic_ms >= at_ms + patience_ms);
        let is_there = |peer: &Peer| is_there(peer) && !nodes.get(peer).is_some_and(hangs);
        for (number, link) in &mut self.links {
            // A single command may take long, or block for ever, on a healthy node.
            let may_last = link.is_dedicated && is_there(&link.peer) && !has_no_slots(&link.peer);
            if link.sent.is_empty() || may_last {
                link.silent_since_ms = None;
                continue;
            }
            let for_ms = monotonic_ms - *link.silent_since_ms.get_or_insert(monotonic_ms);
            let wait = || match (is_there(&link.peer), has_no_slots(&link.peer)) {
                (true, false) => limits::FORWARD_PATIENCE,
                // A node that answers may have got its first slots in a map that has not reached this core.
                (true, true) | (false, false) => limits::FORWARD_SILENCE,
                (false, true) => Duration::ZERO,
            };
            if for_ms >= limits::FORWARD_REPLACED_MS && Duration::from_millis(for_ms) >= wait() {
                silent.push((*number, link.conn));
            }
        }
        silent
    }
}

/// The reply to an EXEC, with the error for a command that the other node has refused to queue. The client
/// was told that the command is queued, so it learns the reason only now.
fn with_refusal(reply: Bytes, refusal: Option<Bytes>) -> Bytes {
    match refusal.filter(|_| Refusal::of_encoded(&reply) == Some(Refusal::Aborted)) {
        Some(refusal) if is_not_served(&refusal) => refusal,
        Some(refusal) => {
            let why = refusal.strip_prefix(b"-ERR ").unwrap_or(&refusal[1..]);
            [b"-EXECABORT Transaction discarded because of: ", why].concat().into()
        }
        None => reply,
    }
}

/// Whether a node answers that it has not run a command, because it does not serve the slot.
pub(super) fn is_not_served(reply: &[u8]) -> bool {
    Refusal::of_encoded(reply).is_some_and(Refusal::is_not_served)
}

/// The node that a MOVED error names.
pub fn moved_to(reply: &[u8]) -> Option<Arc<Peer>> {
    Refusal::of_encoded(reply).filter(|refusal| *refusal == Refusal::Moved)?;
    Peer::parse(redirection(std::str::from_utf8(&reply[1..]).ok()?)?).map(Arc::new)
}

#[cfg(test)]
mod tests;
