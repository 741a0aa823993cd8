//! Simulates nodes that replicate from each other over a network that loses, delays and cuts connections,
//! driven by a seed.
//!
//! Checks that the same position of a slot means the same data on every node; that a promoted replica has
//! everything it has acknowledged; and that nothing is copied or dropped that could have been continued.

mod drivers;
mod dropped;
mod power;
mod transactions;

use super::model::{Content, Shard, SlotData, State};
use crate::protocol::decode::Decoder;
use crate::protocol::encode::Encoder;
use crate::protocol::history::Diverged;
use crate::protocol::incoming::Rewound;
use crate::protocol::position::{Position, Positions, SlotName};
use crate::protocol::primary::{self, Primary, Stage};
use crate::protocol::replica::{self, Replica};
use crate::protocol::status::Link as LinkState;
use crate::protocol::wire::{Identity, SlotCounts};
use bytes::Bytes;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::{ShardBatch, SlotPosition};
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{Operation, SlotRange, SlotWide};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Entry, Row};
use power::Power;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, VecDeque};
use transactions::Transactions;

pub const SLOTS: u16 = 6;
pub const TABLES: u32 = 2;
const TIMEOUT_MS: u64 = 3_000;

/// Parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// Clients are answered when writes are durable. Otherwise a power failure may lose answered writes.
    pub always: bool,
    /// Probabilities per step, in 1/1000.
    pub write: u32,
    pub sync: u32,
    pub roll: u32,
    pub purge: u32,
    pub cut: u32,
    pub part: u32,
    pub crash: u32,
    pub promote: u32,
    pub wide: u32,
    /// Whether an event with this probability happens in this step.
    pub pace: u32,
    pub window_bytes: u64,
    /// Longer records are not sent: their slots are copied.
    pub message_max_bytes: usize,
}

/// A question to all shards: how many have not answered, and the answers so far.
type Asked = (usize, Vec<SlotPosition>, Vec<(ShardId, Lsn)>);

/// Records of one shard, with the positions of the touched slots after each.
type Written = Vec<(Lsn, Vec<(SlotName, Position)>)>;

pub struct Node {
    id: [u8; 40],
    wanted: Option<TableSlots>,
    placement: Placement,
    pub shards: Vec<Shard>,
    up_at_ms: u64,
    pub up: bool,
    /// Its primary.
    pub primary_node: Option<usize>,
    machine: Replica,
    /// The connection that its state machine uses.
    link: Option<u64>,
    decoder: Decoder,
    encoder: Encoder,
    /// By local shard, the requests that it has not processed.
    tasks: Vec<VecDeque<Task>>,
    /// Answers to older questions are ignored.
    ticket: u64,
    /// Applied, and not reported until it is durable.
    unreplicable: Vec<(ShardId, replica::Event, Lsn, u64)>,
    asked: Option<Asked>,
}

enum Task {
    /// The current question.
    State(u64),
    Apply(ShardBatch),
    Copy(SlotName, Vec<Entry>),
    Adopt(Vec<SlotPosition>),
    KeepDropped(Vec<Diverged>, Vec<(ShardId, Lsn)>),
    Rewind(Vec<Rewound>),
}

/// A connection: bytes in transit in both directions, and the primary's state machine.
struct Link {
    id: u64,
    replica: usize,
    primary: usize,
    opened: bool,
    opens_at_ms: u64,
    /// The connection is cut: no more bytes arrive, and each end notices at some later time.
    cut: bool,
    /// The primary has closed the connection. Bytes in transit still arrive.
    closed: bool,
    to_primary: VecDeque<(u64, Bytes)>,
    to_replica: VecDeque<(u64, Bytes)>,
    server: Option<Server>,
    /// The replica is to make what it is sent now visible at once.
    together: bool,
}

struct Server {
    machine: Primary,
    encoder: Encoder,
    decoder: Decoder,
    questions: VecDeque<primary::Action>,
    copies: FxHashMap<ShardId, VecDeque<primary::Event>>,
    claims: Positions,
    wants: Vec<SlotName>,
}

pub struct World {
    rng: StdRng,
    /// The slots that are replicated. None: all.
    wanted: Option<TableSlots>,
    pub weather: Weather,
    now_ms: u64,
    pub nodes: Vec<Node>,
    pub head: usize,
    links: Vec<Link>,
    next_link: u64,
    parted: Vec<(usize, usize)>,
    counter: u64,
    /// Contents of each slot at each position.
    oracle: FxHashMap<(SlotName, u64, u64), u64>,
    /// Since the last promotion: what each replica has acknowledged, by shard of the primary.
    acknowledged: FxHashMap<(usize, ShardId), Lsn>,
    /// Since the last promotion: what was written, with the positions of the touched slots.
    reign: Vec<Written>,
    /// By node and shard: the snapshot of the last copy, and the replicas that were sent it.
    snapshots: FxHashMap<(usize, ShardId), (Shard, Vec<usize>)>,
    /// Number of copies from a snapshot that was older than the request.
    pub joined: u64,
    pub slots_copied: u64,
    pub records_sent: u64,
    pub runs_applied: u64,
    pub promotions: u64,
    pub crashes: u64,
    pub forgotten: u64,
    /// Number of records that were saved before they were dropped, and of slots whose dropped records were
    /// not all known.
    pub dropped: u64,
    pub incomplete: u64,
    /// Number of slots that were rewound, and of their keys.
    pub rewound: u64,
    pub keys: u64,
    /// For every position of a slot: the position before it, and the record that led there.
    written_behind: FxHashMap<(SlotName, Position), (Position, Touch)>,
    pub transactions: Transactions,
    pub power: Power,
}

impl World {
    pub fn new(seed: u64, weather: Weather, shards: &[u16]) -> World {
        World::of_slots(seed, weather, shards, None)
    }

    /// A world in which only these slots are replicated. Only they must be equal in the end.
    pub fn of_slots(seed: u64, weather: Weather, shards: &[u16], wanted: Option<TableSlots>) -> World {
        // The state machines check themselves after each event.
        haypile_base::knobs::set("").unwrap();
        let mut rng = StdRng::seed_from_u64(seed);
        let nodes: Vec<Node> = shards
            .iter()
            .enumerate()
            .map(|(at, count)| Node::new(at, *count, wanted.clone(), &mut rng))
            .collect();
        let mut world = World {
            rng,
            wanted,
            weather,
            now_ms: 1_000,
            nodes,
            head: 0,
            links: Vec::new(),
            next_link: 1,
            parted: Vec::new(),
            counter: 0,
            oracle: FxHashMap::default(),
            acknowledged: FxHashMap::default(),
            reign: Vec::new(),
            snapshots: FxHashMap::default(),
            joined: 0,
            slots_copied: 0,
            records_sent: 0,
            runs_applied: 0,
            promotions: 0,
            crashes: 0,
            forgotten: 0,
            dropped: 0,
            incomplete: 0,
            rewound: 0,
            keys: 0,
            written_behind: FxHashMap::default(),
            transactions: Transactions::default(),
            power: Power::default(),
        };
        world.begin_reign();
        for at in 1..world.nodes.len() {
            world.nodes[at].primary_node = Some(0);
            world.handle_event(at, replica::Event::Start);
        }
        world
    }

    fn chance(&mut self, of_1000: u32) -> bool {
        self.rng.random_range(0..1000) < of_1000
    }

    fn begin_reign(&mut self) {
        self.acknowledged.clear();
        self.power.joined.clear();
        self.forget_owed(|_| true);
        self.reign = vec![Vec::new(); self.nodes[self.head].shards.len()];
        self.transactions.begin_reign();
    }

    /// One step of time, in which random events happen.
    pub fn step(&mut self) {
        self.now_ms += self.rng.random_range(1..20);
        let weather = self.weather;
        for at in 0..self.nodes.len() {
            if !self.nodes[at].up && self.now_ms >= self.nodes[at].up_at_ms {
                self.start(at);
            }
        }
        if self.nodes[self.head].up && self.chance(weather.write) {
            self.write();
        }
        if self.chance(300) {
            self.land_one();
        }
        for at in 0..self.nodes.len() {
            if self.chance(weather.sync) {
                self.sync(at);
            }
            for shard in 0..self.nodes[at].shards.len() {
                if self.chance(weather.roll) {
                    self.nodes[at].shards[shard].roll();
                }
                if self.chance(weather.purge) {
                    self.nodes[at].shards[shard].purge();
                }
            }
        }
        if self.chance(weather.cut) && !self.links.is_empty() {
            let at = self.rng.random_range(0..self.links.len());
            self.links[at].cut = true;
        }
        if self.chance(weather.part) {
            self.part();
        }
        if self.chance(weather.crash) {
            self.crash();
        }
        if self.chance(weather.promote) {
            self.promote();
        }
        self.work();
    }

    /// Processes pending requests and messages, as fast as the network allows.
    fn work(&mut self) {
        for at in 0..self.nodes.len() {
            if self.nodes[at].up {
                self.handle_event(at, replica::Event::Tick { now_ms: self.now_ms });
                self.local(at);
            }
        }
        for id in self.links.iter().map(|link| link.id).collect::<Vec<_>>() {
            self.carry(id);
        }
        let nodes = &self.nodes;
        self.links
            .retain(|link| !link.cut || link.server.is_some() || nodes[link.replica].link == Some(link.id));
    }

    // Writes on the primary.

    fn write(&mut self) {
        self.counter += 1;
        let placement = self.nodes[self.head].placement.clone();
        let value = Bytes::from(self.counter.to_string());
        let mut works: BTreeMap<ShardId, Vec<Operation>> = BTreeMap::new();
        let on_tables = self.chance(self.weather.wide);
        if on_tables {
            let swap = self.chance(500);
            for shard in placement.shards() {
                let (first, last) = run(&placement, shard);
                let table = TableId(self.rng.random_range(0..TABLES));
                let wide = if swap {
                    SlotWide::SwapTables { a: TableId(0), b: TableId(1), slots: Vec::new() }
                } else {
                    SlotWide::Flush { table, slots: vec![SlotRange { first, last }] }
                };
                works.insert(shard, vec![Operation::SlotWide(wide)]);
            }
        }
        // A transaction may do both. Its record has the changes of whole tables first.
        if !on_tables || self.chance(500) {
            let keys = if self.chance(700) { 1 } else { self.rng.random_range(2..5) };
            for _ in 0..keys {
                let (table, slot) =
                    (TableId(self.rng.random_range(0..TABLES)), Slot(self.rng.random_range(0..SLOTS)));
                let name = Bytes::from(format!("k{}", self.rng.random_range(0..4)));
                let change =
                    if self.chance(150) { Change::Delete } else { Change::Put(Row::string(value.clone())) };
                let effect = Effect { table, slot, name: name.into(), change, existed: None };
                works.entry(placement.shard_of(slot)).or_default().push(Operation::Effect(effect));
            }
        }
        self.commit(works);
    }

    fn shard(&mut self, node: usize, shard: ShardId) -> &mut Shard {
        &mut self.nodes[node].shards[usize::from(shard.0)]
    }

    fn note_written(&mut self, shard: ShardId, before: &State) {
        let of = &self.nodes[self.head].shards[usize::from(shard.0)];
        let entry = of.log.last().unwrap();
        for ((slot, position), touch) in entry.after.iter().zip(&entry.logged.touches) {
            let behind = before.get(slot).map(SlotData::position).unwrap_or_default();
            self.written_behind.insert((*slot, *position), (behind, *touch));
            let print = of.get(*slot).print();
            let before = self.oracle.insert((*slot, position.term, position.index), print);
            assert!(
                before.is_none_or(|before| before == print),
                "a position was given twice: {slot:?} {position:?}"
            );
        }
        self.reign[usize::from(shard.0)].push((entry.logged.lsn, entry.after.clone()));
    }

    // Faults of the nodes.

    fn sync(&mut self, at: usize) {
        if !self.nodes[at].up {
            return;
        }
        if at == self.head {
            self.land_all();
        }
        let node = &mut self.nodes[at];
        for shard in &mut node.shards {
            shard.durable = shard.last;
        }
        let ends: Vec<(ShardId, Lsn)> = node.shards.iter().map(|shard| (shard.id, shard.durable)).collect();
        let replicable = std::mem::take(&mut node.unreplicable);
        for (_, event, _, ticket) in replicable {
            if ticket == self.nodes[at].ticket {
                self.handle_event(at, event);
            }
        }
        for (shard, own) in ends {
            self.handle_event(at, replica::Event::Durable { shard, own });
        }
    }

    fn part(&mut self) {
        if !self.parted.is_empty() && self.chance(500) {
            self.parted.clear();
        } else {
            let (a, b) =
                (self.rng.random_range(0..self.nodes.len()), self.rng.random_range(0..self.nodes.len()));
            self.parted.push((a, b));
        }
    }

    fn is_parted(&self, a: usize, b: usize) -> bool {
        self.parted.contains(&(a, b)) || self.parted.contains(&(b, a))
    }

    fn crash(&mut self) {
        let at = self.rng.random_range(0..self.nodes.len());
        if !self.nodes[at].up {
            return;
        }
        self.crashes += 1;
        if at == self.head {
            self.land_all();
        }
        self.transactions.tear(at);
        let kept = self.chance(500);
        if at != self.head {
            self.forget_owed(|replica| replica == at);
        } else if !kept {
            self.note_owed();
        }
        self.snapshots.retain(|(node, _), _| *node != at);
        for shard in 0..self.nodes[at].shards.len() {
            let chance = self.rng.random();
            self.nodes[at].shards[shard].restart(kept, chance);
        }
        if !kept && !self.weather.always {
            self.acknowledged.retain(|(replica, _), _| *replica != at);
        }
        if !kept && at == self.head {
            for (shard, written) in self.nodes[at].shards.iter().zip(&mut self.reign) {
                written.retain(|(lsn, _)| *lsn <= shard.last);
            }
            // LSNs are used again for other records.
            let lasts: Vec<Lsn> = self.nodes[at].shards.iter().map(|shard| shard.last).collect();
            self.transactions.forget_behind(&lasts);
            for ((_, shard), lsn) in &mut self.acknowledged {
                *lsn = (*lsn).min(lasts[usize::from(shard.0)]);
            }
        }
        let seed = self.rng.random();
        let node = &mut self.nodes[at];
        (node.up, node.up_at_ms) = (false, self.now_ms + 400);
        node.forget_process(seed);
        for link in &mut self.links {
            if link.primary == at {
                link.server = None;
            }
            if link.primary == at || link.replica == at {
                link.cut = true;
            }
        }
    }

    fn start(&mut self, at: usize) {
        self.nodes[at].up = true;
        if self.nodes[at].primary_node.is_some() {
            self.handle_event(at, replica::Event::Start);
        } else {
            self.take_back();
        }
    }

    /// Promotes another node, and makes all others its replicas.
    fn promote(&mut self) {
        let to = self.rng.random_range(0..self.nodes.len());
        if to == self.head || !self.nodes[to].up {
            return;
        }
        self.promotions += 1;
        self.check_offsets();
        self.land_all();
        self.finish_tasks(to);
        self.check_has(to, to);
        self.check_whole(to);
        self.head = to;
        for at in 0..self.nodes.len() {
            if self.nodes[at].up {
                self.handle_event(at, replica::Event::Stop);
            }
            self.nodes[at].primary_node = (at != to).then_some(to);
        }
        for link in &mut self.links {
            // Stops the primary's side of all links.
            (link.cut, link.server) = (true, None);
        }
        let node = &mut self.nodes[to];
        node.forget_tasks();
        for shard in &mut node.shards {
            shard.staged.clear();
            shard.begin_term(self.rng.random());
        }
        for at in (0..self.nodes.len()).filter(|at| *at != to) {
            if self.nodes[at].up {
                self.handle_event(at, replica::Event::Start);
            }
        }
        self.begin_reign();
    }

    /// Checks that of two replicas the one with the higher offset has all that the other one has acknowledged: a
    /// sentinel promotes it.
    fn check_offsets(&self) {
        let links = self.links.iter().filter(|link| link.server.is_some() && !link.cut);
        let offset = |at: usize| Some((at, self.nodes[at].machine.offset()?));
        let offsets: Vec<_> = links.filter_map(|link| offset(link.replica)).collect();
        for (ahead, more) in &offsets {
            offsets
                .iter()
                .filter(|(_, less)| more >= less)
                .for_each(|(behind, _)| self.check_has(*ahead, *behind));
        }
    }

    /// Checks that a node has everything that a replica has acknowledged.
    fn check_has(&self, at: usize, replica: usize) {
        for (shard, written) in self.reign.iter().enumerate() {
            let upto = self.acknowledged.get(&(replica, ShardId(shard as u16))).copied().unwrap_or(Lsn::ZERO);
            for (slot, position) in
                written.iter().filter(|(lsn, _)| *lsn <= upto).flat_map(|(_, after)| after)
            {
                if !self.is_wanted(*slot) {
                    continue;
                }
                let node = &self.nodes[at];
                let has = node.shards[usize::from(node.placement.shard_of(slot.1).0)].get(*slot).position();
                assert!(
                    has.index >= position.index && has.term >= position.term,
                    "node {replica} has acknowledged {upto:?} of shard {shard}, with {slot:?} at {position:?}; node {at} has {has:?}"
                );
            }
        }
    }

    fn is_wanted(&self, (table, slot): SlotName) -> bool {
        self.wanted.as_ref().is_none_or(|wanted| set::holds(wanted, table, slot))
    }

    /// Ends all faults and writes, and runs until all nodes are equal. Returns how long that took.
    pub fn calm_down(&mut self) -> u64 {
        let (quiet, begun_ms) = (Weather { pace: 900, sync: 300, ..self.weather }, self.now_ms);
        self.weather =
            Weather { write: 0, purge: 0, roll: 0, cut: 0, part: 0, crash: 0, promote: 0, ..quiet };
        self.parted.clear();
        while !self.is_settled() {
            assert!(self.now_ms - begun_ms < 60_000, "the nodes do not come together: {}", self.difference());
            // The comparison is expensive.
            (0..8).for_each(|_| self.step());
        }
        self.now_ms - begun_ms
    }

    fn is_settled(&self) -> bool {
        let linked = |node: &Node| node.primary_node.is_none() || node.machine.link() == LinkState::Connected;
        self.nodes.iter().all(|node| node.up && linked(node)) && self.difference().is_empty()
    }

    fn difference(&self) -> String {
        let content = |node: &Node| -> BTreeMap<SlotName, (Position, Content)> {
            let all = node.shards.iter().flat_map(|shard| shard.state.clone());
            let known = all.filter(|(slot, data)| data.index > 0 && self.is_wanted(*slot));
            known.map(|(slot, data)| (slot, (data.position(), data.content))).collect()
        };
        let head = content(&self.nodes[self.head]);
        let mut text = String::new();
        for (at, node) in self.nodes.iter().enumerate() {
            let own = content(node);
            if own != head {
                let slots = head.keys().chain(own.keys()).filter(|slot| head.get(slot) != own.get(slot));
                let first = slots.min().map(|slot| (slot, head.get(slot), own.get(slot)));
                text += &format!(
                    "node {at} ({:?}, {:?}) has {first:?}; ",
                    node.machine.link(),
                    node.machine.last_error()
                );
            }
        }
        text
    }

    /// Whether all replicas have acknowledged everything, according to the primary.
    pub fn all_acknowledged(&self) -> bool {
        let open = self.links.iter().filter(|link| !link.cut);
        let mut servers = open.filter_map(|link| link.server.as_ref());
        servers.all(|server| {
            let online = server.machine.stage() == Stage::Online;
            let shards = self.nodes[self.head].shards.iter();
            online
                && shards
                    .map(|shard| server.machine.lag(shard.id))
                    .all(|lag| lag.records == 0 && lag.bytes == 0)
        })
    }

    pub fn settle_acknowledgements(&mut self) {
        let begun_ms = self.now_ms;
        while !self.all_acknowledged() {
            assert!(self.now_ms - begun_ms < 20_000, "not everything is acknowledged");
            self.step();
        }
    }

    pub fn cut_all(&mut self) {
        self.links.iter_mut().for_each(|link| link.cut = true);
    }
}

/// First and last slot of a shard. Slots are spread evenly.
fn run(placement: &Placement, shard: ShardId) -> (Slot, Slot) {
    let slots = placement.slots_of(shard);
    (*slots.first().unwrap(), *slots.last().unwrap())
}

impl Node {
    fn new(at: usize, shards: u16, wanted: Option<TableSlots>, rng: &mut StdRng) -> Node {
        let placement = Placement::even(SLOTS, shards);
        let shard =
            |id| Shard::new(id, run(&placement, id), haypile_storage::binlog::next_term(0, rng.random()));
        let id = [b'0' + at as u8; 40];
        let settings = settings(id, &placement, &wanted, at as u64);
        Node {
            id,
            wanted,
            shards: placement.shards().map(shard).collect(),
            placement,
            up_at_ms: 0,
            up: true,
            primary_node: None,
            machine: Replica::new(settings),
            link: None,
            decoder: Decoder::new(1 << 20),
            encoder: Encoder::default(),
            tasks: (0..shards).map(|_| VecDeque::new()).collect(),
            ticket: 0,
            unreplicable: Vec::new(),
            asked: None,
        }
    }

    fn task(&mut self, shard: ShardId, task: Task) {
        self.tasks[usize::from(shard.0)].push_back(task);
    }

    fn forget_tasks(&mut self) {
        self.tasks.iter_mut().for_each(VecDeque::clear);
        self.unreplicable.clear();
        self.asked = None;
    }

    fn forget_process(&mut self, seed: u64) {
        self.forget_tasks();
        self.ticket += 1;
        self.link = None;
        self.machine = Replica::new(self.settings(seed));
    }

    fn settings(&self, seed: u64) -> replica::Settings {
        settings(self.id, &self.placement, &self.wanted, seed)
    }
}

fn settings(
    node: [u8; 40],
    placement: &Placement,
    wanted: &Option<TableSlots>,
    seed: u64,
) -> replica::Settings {
    let (placement, slot_counts) = (placement.clone(), SlotCounts::new());
    let own = Identity { placement, tables: TABLES, crc16: false, node, slot_counts };
    replica::Settings { own, slots: wanted.clone(), timeout_ms: TIMEOUT_MS, seed }
}
