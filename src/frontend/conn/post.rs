//! The outbox of a core: what it sends to the other cores, to the service threads and to itself. It leaves at
//! the end of the turn.

use super::lane::{LaneMessage, Moving};
use super::links::{Links, Purpose};
use haypile_base::limits::cores::CALLS_MAX_BYTES;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, ShardId, SlotHash};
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
    /// By core: the commands for it since the last other message to it.
    calls: Vec<Option<Calls>>,
    /// The cores that may have such commands.
    called: Vec<CoreId>,
    /// By core, during `hand_over`: the answers for it; and the cores that have some.
    answers: Vec<Vec<Answer>>,
    answered: Vec<CoreId>,
    /// Connections on their way to other cores.
    departing: Vec<(CoreId, Box<Moving>)>,
    /// Whether the lane to each core is full.
    congested: Vec<bool>,
    is_any_congested: bool,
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
            called: Vec::new(),
            answers: (0..cores).map(|_| Vec::new()).collect(),
            answered: Vec::new(),
            departing: Vec::new(),
            links: Links::default(),
            congested: vec![false; usize::from(cores)],
            is_any_congested: false,
            missed_invalidations: vec![false; usize::from(cores)],
        }
    }

    #[inline]
    pub fn send(&mut self, to: CoreId, message: Message) {
        self.end_calls(to);
        self.outgoing.push((to, message));
    }

    /// Sends a message to every core, this one included.
    pub fn send_all(&mut self, message: impl Fn() -> Message) {
        (0..self.cores).for_each(|core| self.send(CoreId(core), message()));
    }

    /// Sends a command of a connection to the core that owns its shard. The commands of all connections share a message.
    /// `hash` is that of the command's table.
    #[inline]
    pub fn call(&mut self, to: CoreId, (client, seq): (ClientId, u64), call: &Call<'_>, hash: SlotHash) {
        let calls = self.calls[usize::from(to.0)].get_or_insert_with(|| {
            self.called.push(to);
            Calls::with_room(client, call)
        });
        calls.push_of((client.conn, seq), call, Some(hash));
        if calls.bytes_held() >= CALLS_MAX_BYTES {
            self.end_calls(to);
        }
    }

    /// Other messages must not overtake the commands.
    #[inline]
    fn end_calls(&mut self, to: CoreId) {
        if let Some(calls) = self.calls.get_mut(usize::from(to.0)).filter(|calls| calls.is_some()) {
            self.outgoing.extend(calls.take().map(|calls| (to, Message::Calls(calls))));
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
        self.is_any_congested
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
        let mut outgoing = std::mem::take(&mut self.outgoing);
        outgoing.drain(..).for_each(|(to, message)| self.put(to, message, lanes));
        self.outgoing = outgoing;
        for to in self.called.drain(..).map(|to| usize::from(to.0)) {
            if let Some(calls) = self.calls[to].take() {
                lanes.send(to, LaneMessage::Message(Message::Calls(calls)));
            }
        }
        of_shards.drain(..).for_each(|(to, message)| self.put(to, message, lanes));
        for to in self.answered.drain(..).map(|to| usize::from(to.0)) {
            lanes.send(to, LaneMessage::Message(Message::Answers(std::mem::take(&mut self.answers[to]))));
        }
        for (to, moving) in self.departing.drain(..) {
            lanes.send(usize::from(to.0), LaneMessage::Connection(moving));
        }
    }

    #[inline(always)]
    fn put(&mut self, to: CoreId, message: Message, lanes: &mut Lanes<LaneMessage>) {
        let at = usize::from(to.0);
        match message {
            message if to == self.core => self.own.push_back(message),
            // That core's clients are told that all keys have changed, once the lane has capacity again.
            Message::Tracking(Tracking::Changed { .. } | Tracking::Replicated { .. })
                if self.congested[at] =>
            {
                self.missed_invalidations[at] = true;
            }
            Message::Answers(first) if self.answers[at].is_empty() => {
                self.answered.push(to);
                self.answers[at] = first;
            }
            Message::Answers(mut more) => self.answers[at].append(&mut more),
            message => lanes.send(at, LaneMessage::Message(message)),
        }
    }

    pub fn note_congestion(&mut self, lanes: &Lanes<LaneMessage>) {
        if !self.is_any_congested && !lanes.any_congested() {
            return;
        }
        for (to, congested) in self.congested.iter_mut().enumerate() {
            *congested = lanes.congested(to);
            if !*congested && std::mem::take(&mut self.missed_invalidations[to]) {
                self.outgoing.push((CoreId(to as u16), Message::Tracking(Tracking::AllChanged)));
            }
        }
        self.is_any_congested = self.congested.contains(&true);
    }
}
