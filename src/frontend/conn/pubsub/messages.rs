//! Publish and subscribe, as far as it concerns connections: changes their subscriptions, and passes messages
//! between cores and into replies.
//!
//! Messages stand between replies as soon as they arrive; they do not wait for commands under way. Only a client that
//! may be publishing gets its reply first, as in Redis.

use super::listeners::Listeners;
use super::reports::Reports;
use crate::conn::client::connection::{Connection, Connections};
use crate::conn::client::pending::{LogWait, Pending, ReplyOptions, ReplyTicket};
use crate::conn::post::Post;
use crate::request::node::Node;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::keyevent::{Classes, Note, Publication};
use haypile_base::limits;
use haypile_base::resp::encode;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId};
use haypile_commands::acl::User;
use haypile_commands::pubsub::audience::{Audience, Reach};
use haypile_commands::pubsub::publishing::{Batch, Delivered, Message, Publishing, QueuedMessage};
use haypile_commands::pubsub::subscriptions::Subscriptions;
use haypile_commands::pubsub::{Change, Encoded, Space};
use haypile_engine::scheduler::keyspace_events::{self, Notice};
use haypile_engine::scheduler::messages::{self, Answer};
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// The core that orders the messages which concern several cores.
const FIRST: CoreId = CoreId(0);

/// The command that is answered when a message has been delivered.
pub enum ReplyTarget {
    /// A PUBLISH, with the number of receivers.
    Publisher(ReplyTicket),
    /// A script or transaction that has sent it, with its own reply.
    Program(PublishingProgram),
}

/// A script or transaction whose reply waits until its messages have arrived.
pub struct PublishingProgram {
    pub answer: Answer,
    pub log_wait: Option<LogWait>,
    /// In a cluster: its messages, which the other nodes get after this node has delivered them.
    pub for_nodes: Vec<Publication>,
}

impl ReplyTarget {
    fn conn(&self) -> u64 {
        match self {
            ReplyTarget::Publisher(ticket) => ticket.conn(),
            ReplyTarget::Program(program) => program.answer.conn,
        }
    }
}

/// The subscribers of this core, and what it has published.
pub struct PubSub {
    core: CoreId,
    cores: u16,
    in_cluster: bool,
    audience: Arc<Audience>,
    subscriptions: Subscriptions,
    publishing: Publishing<ReplyTarget>,
    /// What clients have published in this turn, for replicas.
    relayed: Vec<Publication>,
    /// By connection id: how many of its replies wait until messages have arrived.
    under_way: FxHashMap<u64, usize>,
    /// Programs whose messages are on their way to other nodes, by number.
    at_nodes: FxHashMap<u64, PublishingProgram>,
    last_number: u64,
    /// In a cluster: the names whose number of subscribers has changed in this turn.
    unreported: Vec<(Space, Bytes)>,
    pub(crate) listeners: Listeners,
    pub(crate) reports: Reports,
}

/// The commands that can be answered, each with the number of receivers.
pub type Published = Vec<(ReplyTarget, u32)>;

impl PubSub {
    pub fn new(node: &Node) -> PubSub {
        PubSub {
            core: node.core,
            cores: node.cores,
            in_cluster: !node.config.cluster.is_empty(),
            audience: node.audience.clone(),
            subscriptions: Subscriptions::default(),
            publishing: Publishing::default(),
            relayed: Vec::new(),
            under_way: FxHashMap::default(),
            at_nodes: FxHashMap::default(),
            last_number: 0,
            unreported: Vec::new(),
            listeners: Listeners::new(node),
            reports: Reports::default(),
        }
    }

    /// Runs SUBSCRIBE, UNSUBSCRIBE or one of their variants. Returns a confirmation for each name.
    pub fn change(&mut self, connection: &mut Connection, mut change: Change) -> Reply {
        let Connection { id: conn, session, .. } = connection;
        let subscriptions = &mut self.subscriptions;
        let names = match std::mem::take(&mut change.names) {
            names if names.is_empty() => subscriptions.names_of(*conn, change.space),
            names => names,
        };
        if change.subscribe
            && session.subscriptions.total() + names.len() > limits::SUBSCRIPTIONS_PER_CONNECTION_MAX
        {
            return Reply::Error(ClientError::fixed("ERR too many subscriptions of one connection"));
        }
        let mut notices = Vec::new();
        let mut note = |name, subscriptions: &Subscriptions| {
            let notice = change.notice(name, subscriptions.counts(*conn).reported(change.space));
            encode::encode(&notice, session.protocol, &mut notices);
        };
        if names.is_empty() {
            note(None, subscriptions);
        }
        for name in names {
            if change.subscribe && subscriptions.add(*conn, change.space, &name) {
                self.audience.add(self.core, change.space, &name);
            } else if !change.subscribe && subscriptions.remove(*conn, change.space, &name) {
                self.audience.remove(self.core, change.space, &name);
            }
            self.unreported.extend(self.in_cluster.then(|| (change.space, name.clone())));
            note(Some(name), subscriptions);
        }
        session.subscriptions = subscriptions.counts(*conn);
        Reply::Ready(notices.into())
    }

    /// The connection has closed or sent RESET.
    pub fn end(&mut self, conn: u64) {
        for space in [Space::Channels, Space::Patterns, Space::ShardChannels] {
            for name in self.subscriptions.names_of(conn, space) {
                self.subscriptions.remove(conn, space, &name);
                self.audience.remove(self.core, space, &name);
                self.unreported.extend(self.in_cluster.then_some((space, name)));
            }
        }
    }

    /// Whether subscriptions have changed that the other nodes of a cluster have to know of.
    pub(crate) fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Whether a connection listens to something that this user may not hear.
    pub fn hears_forbidden(&self, conn: u64, user: &User) -> bool {
        let spaces = [(Space::Channels, false), (Space::Patterns, true), (Space::ShardChannels, false)];
        spaces.into_iter().any(|(space, is_pattern)| {
            let names = self.subscriptions.names_of(conn, space);
            names.iter().any(|name| !user.allows_channel(name, is_pattern))
        })
    }

    /// Whether the next message of this connection may be published. It may come right after other messages,
    /// but must not overtake commands: a subscriber may read at once what they have written.
    pub fn may_publish(&self, connection: &Connection) -> bool {
        let under_way = self.under_way.get(&connection.id).copied().unwrap_or(0);
        connection.pending.awaited() == under_way
    }

    /// The same for a script or transaction that might publish.
    pub fn may_begin_program(&self, connection: &Connection) -> bool {
        !self.in_cluster && self.audience.is_empty() || self.may_publish(connection)
    }

    /// Keeps a program until `take_program`; returns its number, which is never 0.
    pub fn keep_program(&mut self, program: PublishingProgram) -> u64 {
        self.last_number += 1;
        self.at_nodes.insert(self.last_number, program);
        self.last_number
    }

    pub fn take_program(&mut self, number: u64) -> Option<PublishingProgram> {
        self.at_nodes.remove(&number)
    }

    /// Queues a client's message for replicas, until `take_relayed`.
    pub fn relay(&mut self, message: &Publication) {
        if message.payload.len() <= limits::RELAYED_MESSAGE_MAX_BYTES {
            self.relayed.push(message.clone());
        }
    }

    pub fn take_relayed(&mut self) -> Vec<Publication> {
        std::mem::take(&mut self.relayed)
    }

    /// Delivers a client's message at once, if only this core has subscribers and no earlier message is
    /// queued. Returns the number of its receivers. `overtakes`: the client waits for no log, so the message
    /// may pass those that do. `notices`: the keyspace events of this turn so far.
    pub fn publish_now(
        &mut self,
        message: &Publication,
        overtakes: bool,
        notices: &[Notice],
        connections: &mut Connections,
    ) -> Option<u32> {
        let is_next = notices.is_empty() && self.publishing.is_next(overtakes);
        if is_next { self.publish_here(message, connections) } else { None }
    }

    fn publish_here(&mut self, message: &Publication, connections: &mut Connections) -> Option<u32> {
        match self.audience.reach(self.core, message) {
            Reach::Nobody => Some(0),
            Reach::Here if !self.publishing.is_under_way() => Some(self.deliver(message, connections)),
            Reach::Here | Reach::Elsewhere => None,
        }
    }

    /// Publishes a client's message at the end of the turn. `ticket` is answered with the number of its receivers.
    pub fn publish(
        &mut self,
        message: Publication,
        overtakes: bool,
        ticket: ReplyTicket,
        notices: &mut Vec<Notice>,
    ) {
        self.collect_notices(notices);
        self.collect_for_requester(message, ReplyTarget::Publisher(ticket), None, overtakes);
    }

    fn collect_for_requester(
        &mut self,
        message: Publication,
        target: ReplyTarget,
        wait: Option<(ShardId, Lsn)>,
        overtakes: bool,
    ) {
        *self.under_way.entry(target.conn()).or_default() += 1;
        self.publishing.enqueue(QueuedMessage { message, asker: Some(target), wait, overtakes });
    }

    /// Publishes the messages and events of a script or transaction at the end of the turn. It is answered
    /// when all have been delivered. Returns the answer if there is nothing to publish, or no subscriber.
    /// `overtakes`: its client waits for no log other than `log_wait`. `classes`: the events that are
    /// published.
    pub fn publish_notes(
        &mut self,
        answer: Answer,
        log_wait: Option<LogWait>,
        overtakes: bool,
        classes: Classes,
        notices: &mut Vec<Notice>,
    ) -> Option<Answer> {
        let Answer { conn, seq, reply: Reply::Noted(noted) } = answer else { return Some(answer) };
        let (reply, notes) = *noted;
        let answer = Answer { conn, seq, reply };
        let (mut messages, mut for_nodes) = (Vec::new(), Vec::new());
        self.collect_notices(notices);
        let wait = log_wait.map(|log_wait| (log_wait.shard, log_wait.lsn));
        for note in notes {
            match note {
                Note::Event(event) => {
                    let told = keyspace_events::messages(&event, classes);
                    messages.extend(told.inspect(|message| self.listeners.note_event(message, wait)));
                }
                Note::Message(message) => {
                    for_nodes.extend(self.in_cluster.then(|| message.clone()));
                    messages.push(message);
                }
            }
        }
        if for_nodes.is_empty() {
            messages.retain(|message| self.audience.reach(self.core, message) != Reach::Nobody);
        }
        let Some(last) = messages.pop() else { return Some(answer) };
        let overtakes = overtakes && wait.is_none();
        for message in messages {
            self.publishing.enqueue(QueuedMessage { message, asker: None, wait, overtakes });
        }
        self.collect_for_requester(
            last,
            ReplyTarget::Program(PublishingProgram { answer, log_wait, for_nodes }),
            wait,
            overtakes,
        );
        None
    }

    /// Whether messages are waiting for a log.
    pub fn holds_messages(&self) -> bool {
        !self.publishing.is_empty() || self.listeners.holds_events()
    }

    fn collect_notices(&mut self, notices: &mut Vec<Notice>) {
        for Notice { message, shard, lsn } in notices.drain(..) {
            let wait = (lsn > Lsn::ZERO).then_some((shard, lsn));
            self.listeners.note_event(&message, wait);
            self.publishing.enqueue(QueuedMessage { message, asker: None, wait, overtakes: false });
        }
    }

    /// Publishes the messages that were collected in this turn, after its commit.
    pub fn send_collected(
        &mut self,
        notices: &mut Vec<Notice>,
        acknowledgeable: impl Fn(ShardId) -> Lsn,
        connections: &mut Connections,
        post: &mut Post,
    ) -> Published {
        self.collect_notices(notices);
        if self.listeners.holds_events() {
            self.listeners.send_events(&acknowledgeable, post);
        }
        let (mut published, mut for_all) = (Published::new(), Vec::new());
        while let Some(next) = self.publishing.next(&acknowledgeable) {
            let here = if for_all.is_empty() { self.publish_here(&next.message, connections) } else { None };
            match here {
                Some(receivers) => {
                    next.asker.iter().for_each(|target| self.note_delivered(target.conn()));
                    published.extend(next.asker.map(|target| (target, receivers)));
                }
                None => for_all.push(next),
            }
        }
        if for_all.is_empty() {
            return published;
        }
        let batch = self.publishing.begin(self.core, for_all);
        match self.core {
            FIRST => published.extend(self.order(&batch, connections, post)),
            _ => post.send(FIRST, messages::Message::PubSub(Message::Order(batch))),
        }
        published
    }

    pub fn handle(&mut self, message: Message, connections: &mut Connections, post: &mut Post) -> Published {
        match message {
            Message::Order(batch) => self.order(&batch, connections, post),
            Message::Deliver(batch) => self.deliver_batch(&batch, None, connections, post),
            Message::Delivered(delivered) => self.delivered(delivered),
            Message::Events(events) => {
                self.listeners.deliver(&events, connections);
                Published::new()
            }
        }
    }

    /// Passes a batch on to all cores with subscribers.
    fn order(&mut self, batch: &Batch, connections: &mut Connections, post: &mut Post) -> Published {
        let mut cores = vec![false; usize::from(self.cores)];
        for message in batch.messages.iter() {
            self.audience.listening(message).for_each(|core| cores[usize::from(core.0)] = true);
        }
        cores[usize::from(FIRST.0)] = true;
        for core in (1..self.cores).filter(|core| cores[usize::from(*core)]) {
            post.send(CoreId(core), messages::Message::PubSub(Message::Deliver(batch.clone())));
        }
        let listening = cores.into_iter().filter(|listens| *listens).count();
        self.deliver_batch(batch, Some(listening), connections, post)
    }

    fn deliver_batch(
        &mut self,
        batch: &Batch,
        cores: Option<usize>,
        connections: &mut Connections,
        post: &mut Post,
    ) -> Published {
        let receivers = batch.messages.iter().map(|message| self.deliver(message, connections)).collect();
        let delivered = Delivered { number: batch.number, receivers, cores };
        if batch.from == self.core {
            return self.delivered(delivered);
        }
        post.send(batch.from, messages::Message::PubSub(Message::Delivered(delivered)));
        Published::new()
    }

    fn delivered(&mut self, delivered: Delivered) -> Published {
        let published = self.publishing.delivered(delivered);
        published.iter().for_each(|(target, _)| self.note_delivered(target.conn()));
        published
    }

    /// A message that could not be delivered at once has reached its receivers.
    fn note_delivered(&mut self, conn: u64) {
        if let Some(under_way) = self.under_way.get_mut(&conn) {
            *under_way -= 1;
            if *under_way == 0 {
                self.under_way.remove(&conn);
            }
        }
    }

    /// Sends a message to the subscribers of this core; returns how many they are.
    fn deliver(&mut self, message: &Publication, connections: &mut Connections) -> u32 {
        let mut receivers = 0;
        self.subscriptions.receivers(message, |pattern: Option<&Bytes>, conns| {
            receivers += conns.len() as u32;
            send_to(conns, Encoded::new(message, pattern), connections);
        });
        receivers
    }
}

/// Makes the subscribers those of the whole cluster. After each of these, `Reports::next_confirmed` may have replies.
impl PubSub {
    /// Tells the other nodes which subscriptions have changed in this turn.
    pub(crate) fn report(&mut self, node: &Node, connections: &mut Connections) {
        let names = std::mem::take(&mut self.unreported).into_iter();
        let changed: Vec<_> = names.map(|(space, name)| self.subscriptions.count_of(space, name)).collect();
        self.reports.send(&changed, node, connections);
    }

    pub(crate) fn follow_nodes(&mut self, monotonic_ms: u64, node: &Node, to: (&mut Connections, &mut Post)) {
        self.reports.follow_nodes(!self.subscriptions.is_empty(), monotonic_ms, node, to);
    }

    /// Takes another node's confirmations and keyspace events. An event goes to the subscribers of the pattern that it
    /// has matched there, or else to those of its channel.
    pub(crate) fn link_received(
        &mut self,
        link: u64,
        bytes: &[u8],
        monotonic_ms: u64,
        node: &Node,
        connections: &mut Connections,
    ) {
        let mut events = Vec::new();
        let received =
            self.reports.received(link, bytes, &mut events, (node, &self.subscriptions, connections));
        for (event, pattern) in &events {
            let conns = match pattern {
                Some(pattern) => self.subscriptions.of(Space::Patterns, pattern),
                None => self.subscriptions.of(Space::Channels, &event.channel),
            };
            send_to(conns, Encoded::new(event, pattern.as_ref()), connections);
        }
        if let Err(why) = received {
            self.reports.lost(link, &why, monotonic_ms + limits::REPORT_REFUSED_RETRY_MS, connections);
        }
    }
}

fn send_to(conns: &[u64], mut encoded: Encoded, connections: &mut Connections) {
    for conn in conns {
        let Some(index) = connections.by_id(*conn) else { continue };
        let connection = &mut connections[index];
        if connection.closing {
            continue;
        }
        let (protocol, pending) = (connection.session.protocol, &mut connection.pending);
        let message = encoded.in_protocol(protocol);
        if !pending.is_empty() && has_replies_first(pending) {
            pending.reply(ReplyOptions { protocol, silent: false }, Reply::Ready(message.clone()), None);
        } else {
            pending.interject_shared(message);
        }
        connections.queue_output(index);
    }
}

/// Whether a message has to stand behind the replies to the commands under way: one of these may have
/// published it or subscribed to it, or an earlier message may stand there.
fn has_replies_first(pending: &Pending) -> bool {
    let may_publish = |name| matches!(name, "publish" | "spublish" | "exec" | "eval" | "evalsha" | "fcall");
    let comes_first = |name: &'static str| may_publish(name) || name.ends_with("subscribe");
    let all_are_awaited = pending.is_next(pending.next_seq() - pending.awaited() as u64);
    !all_are_awaited || pending.unanswered().any(comes_first)
}
