//! The outbox of a core: what it sends to the other cores, to the service threads and to itself. It leaves at
//! the end of the turn.

use super::lane::{LaneMessage, Moving};
use super::nodes::links::{Links, Purpose};
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, ShardId};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::waiting::{BlockedUpdate, Waiting};
use haypile_engine::scheduler::messages::{Answer, Call, Calls, ClientId, Message, Tracking};
use haypile_io::runtime::lanes::Lanes;
use std::collections::VecDeque;
use std::sync::Arc;

pub struct Post {
    core: CoreId,
    cores: u16,
    outgoing: Vec<(CoreId, Message)>,
    /// Messages of this core to itself.
    own: VecDeque<Message>,
    /// Commands for other cores, by core; collected while the bytes of one connection are parsed.
    calls: Vec<Option<Calls>>,
    /// Connections on their way to other cores.
    departing: Vec<(CoreId, Box<Moving>)>,
    /// Whether the lane to each core is full.
    congested: Vec<bool>,
    /// By core: invalidations for its clients were dropped because its lane was full.
    missed_invalidations: Vec<bool>,
    pub(crate) links: Links,
}

impl Post {
    pub fn new(core: CoreId, cores: u16) -> Post {
        Post {
            core,
            cores,
            outgoing: Vec::new(),
            own: VecDeque::new(),
            calls: (0..cores).map(|_| None).collect(),
            departing: Vec::new(),
            links: Links::default(),
            congested: vec![false; usize::from(cores)],
            missed_invalidations: vec![false; usize::from(cores)],
        }
    }

    pub fn send(&mut self, to: CoreId, message: Message) {
        self.outgoing.push((to, message));
    }

    /// Sends a message to every core, this one included.
    pub fn send_all(&mut self, message: impl Fn() -> Message) {
        self.outgoing.extend((0..self.cores).map(|core| (CoreId(core), message())));
    }

    /// Sends a command of a connection to the core that owns its shard, once `send_calls` is called.
    pub fn call(&mut self, to: CoreId, client: ClientId, call: &Call<'_>, seq: u64) {
        self.calls[usize::from(to.0)].get_or_insert_with(|| Calls::new(client)).push(call, seq);
    }

    /// Sends the commands collected for other cores, one message per core.
    pub fn send_calls(&mut self) {
        for (core, calls) in self.calls.iter_mut().enumerate() {
            if let Some(calls) = calls.take() {
                self.outgoing.push((CoreId(core as u16), Message::Calls(calls)));
            }
        }
    }

    pub fn send_connection(&mut self, to: CoreId, moving: Moving) {
        self.departing.push((to, Box::new(moving)));
    }

    /// Makes the replication thread connect a link of this core to another node.
    pub fn connect(&mut self, link: u64, peer: Arc<Peer>) {
        // The replication thread's lane comes after those of the cores and the admin port.
        self.send(CoreId(self.cores + 1), Message::Connect { core: self.core, link, peer });
    }

    pub(crate) fn open_link(&mut self, purpose: Purpose, peer: &Arc<Peer>) -> u64 {
        let link = self.links.add(purpose);
        self.connect(link, peer.clone());
        link
    }

    /// Tells a shard about the blocked command of a connection.
    pub(crate) fn tell_shard(&mut self, map: &SlotMap, shard: ShardId, conn: u64, news: BlockedUpdate) {
        let client = ClientId { core: self.core, conn };
        self.send(map.owner(shard), Message::Waiting(Waiting::Tell { client, shard, news }));
    }

    /// Whether the lane to this core is full: then no command is to start that needs it.
    pub fn is_congested(&self, to: CoreId) -> bool {
        self.congested[usize::from(to.0)]
    }

    pub fn is_any_congested(&self) -> bool {
        self.congested.contains(&true)
    }

    /// The next message of this core to itself.
    pub fn next_own(&mut self) -> Option<Message> {
        self.own.pop_front()
    }

    pub fn has_own(&self) -> bool {
        !self.own.is_empty()
    }

    /// Puts everything into the lanes, with the messages of this core's shards behind it. Answers to one core share a
    /// message.
    pub fn hand_over(&mut self, of_shards: &mut Vec<(CoreId, Message)>, lanes: &mut Lanes<LaneMessage>) {
        self.outgoing.append(of_shards);
        let mut answers: Vec<Vec<Answer>> = Vec::new();
        for (to, message) in self.outgoing.drain(..) {
            match message {
                message if to == self.core => self.own.push_back(message),
                // That core's clients are told that all keys have changed, once the lane has capacity again.
                Message::Tracking(Tracking::Changed { .. } | Tracking::Replicated { .. })
                    if self.congested[usize::from(to.0)] =>
                {
                    self.missed_invalidations[usize::from(to.0)] = true;
                }
                Message::Answers(mut more) => {
                    answers.resize_with(answers.len().max(usize::from(to.0) + 1), Vec::new);
                    answers[usize::from(to.0)].append(&mut more);
                }
                message => lanes.send(usize::from(to.0), LaneMessage::Message(message)),
            }
        }
        for (to, answers) in answers.into_iter().enumerate().filter(|(_, answers)| !answers.is_empty()) {
            lanes.send(to, LaneMessage::Message(Message::Answers(answers)));
        }
        for (to, moving) in self.departing.drain(..) {
            lanes.send(usize::from(to.0), LaneMessage::Connection(moving));
        }
    }

    pub fn note_congestion(&mut self, lanes: &Lanes<LaneMessage>) {
        for (to, congested) in self.congested.iter_mut().enumerate() {
            *congested = lanes.congested(to);
            if !*congested && std::mem::take(&mut self.missed_invalidations[to]) {
                self.outgoing.push((CoreId(to as u16), Message::Tracking(Tracking::AllChanged)));
            }
        }
    }
}
