//! A simulation of one slot. Its members hold elections, transfer leadership and are replaced, while messages
//! are delayed or lost, clocks drift, processes are killed and machines lose power. No acknowledged write may
//! be lost, and no two nodes may serve the slot at once.

use crate::election::{Vote, choose};
use crate::lease::Lease;
use crate::map::{FIRST as TABLE, Map, ReplicaGroup};
use crate::member::{Heartbeat, LEASE_GRANT_MS, Member, VoteRequest};
use crate::membership::{Alive, due};
use crate::roles::LocalNode;
use haypile_base::slot::Slot;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::term::TERM_CHANCE_BITS;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const SLOT: Slot = Slot(0);

/// Terms and values of a slot's records. 0 is that of an opening record.
type Log = Vec<(u64, u32)>;

struct Node {
    id: String,
    /// How often its machine was started.
    start: u32,
    /// Its clock's speed, per mille.
    speed: u64,
    map: Map,
    member: Member,
    lease: Lease,
    log: Log,
    lossy: bool,
    /// The epoch in which it became the primary, and its number of records including the opening one.
    group: Option<(u32, usize)>,
    acknowledged: BTreeMap<String, usize>,
}

enum Message {
    Beat(Box<Heartbeat>, u64),
    LeaseGrant { from: String, sent_ms: u64 },
    Call(usize),
    Vote(usize, String, Vote),
    Acknowledged { from: String, epoch: u32, records: usize },
}

/// An election, as its manager sees it.
struct Round {
    map: Map,
    epoch: u32,
    votes: BTreeMap<String, Vote>,
}

struct World {
    now_ms: u64,
    copies: usize,
    nodes: Vec<Node>,
    /// In the registry.
    map: Map,
    epochs: u32,
    messages: Vec<(usize, Message)>,
    rounds: Vec<Round>,
    /// The writes that were acknowledged to clients.
    answered: Log,
    written: u32,
}

impl World {
    fn new(copies: usize, count: usize) -> World {
        let nodes: Vec<_> = (0..count).map(|node| (node.to_string(), "0".to_owned())).collect();
        let map = Map::first(1, copies, &nodes, 0);
        let node = |(id, _): (String, String)| Node {
            id,
            start: 0,
            speed: 1000,
            map: map.clone(),
            member: Member::new(0, Vec::new()),
            lease: Lease::default(),
            log: Log::new(),
            lossy: false,
            group: None,
            acknowledged: BTreeMap::new(),
        };
        let mut world = World {
            now_ms: 2 * LEASE_GRANT_MS,
            copies,
            nodes: nodes.into_iter().map(node).collect(),
            epochs: map.epoch(),
            map,
            messages: Vec::new(),
            rounds: Vec::new(),
            answered: Log::new(),
            written: 0,
        };
        (0..count).for_each(|at| world.align(at));
        world
    }

    fn clock(&self, at: usize) -> u64 {
        self.now_ms * self.nodes[at].speed / 1000
    }

    fn at(&self, id: &str) -> usize {
        id.parse().expect("nodes have numbers here")
    }

    fn role(&self, at: usize) -> Role {
        let peer = |node: &Node| Arc::new(Peer { host: node.id.clone(), port: 1 });
        let node = &self.nodes[at];
        let others = self.nodes.iter().filter(|other| other.id != node.id);
        let peers = others.map(|other| (other.id.clone(), peer(other))).collect();
        let start = node.start.to_string();
        let standing = LocalNode {
            id: &node.id,
            start: &start,
            address: &peer(node),
            member: &node.member,
            peers: &peers,
            dropped: &TableSlots::new(),
        };
        let mut none = Assignment::default();
        none.add_table(TABLE, 1);
        standing.roles(&none, &node.map).role(TABLE, SLOT).clone()
    }

    /// Does what the node's map says.
    fn align(&mut self, at: usize) {
        let role = self.role(at);
        let (is_newest, node) = (self.nodes[at].map == self.map, &mut self.nodes[at]);
        let epoch = node.map.group(TABLE, SLOT).epoch;
        if role != Role::Primary {
            node.group = None;
        } else if node.group.is_none_or(|(of, _)| of != epoch) {
            let term = u64::from(epoch) << TERM_CHANCE_BITS;
            if node.log.last().is_none_or(|(last, _)| *last != term) {
                assert!(
                    !is_newest || node.log.starts_with(&self.answered),
                    "the new primary lacks an answered write"
                );
                node.log.push((term, 0));
            }
            let opening = node.log.iter().position(|(of, _)| *of == term).expect("it has one");
            node.group = Some((epoch, opening + 1));
            node.acknowledged.clear();
            node.lossy = false;
        }
    }

    fn learn(&mut self, at: usize) {
        self.nodes[at].map = self.map.clone();
        self.nodes[at].member.note_map(self.map.epoch());
        self.align(at);
    }

    fn may_answer(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        let until_ms = node.lease.until_ms(&node.id, node.map.group(TABLE, SLOT).voters());
        node.group.is_some() && self.clock(at) < until_ms
    }

    fn write(&mut self, at: usize) {
        if let Some((epoch, _)) = self.nodes[at].group {
            self.written += 1;
            self.nodes[at].log.push((u64::from(epoch) << TERM_CHANCE_BITS, self.written));
        }
    }

    fn heartbeat(&mut self, from: usize) {
        let sent_ms = self.clock(from);
        let node = &self.nodes[from];
        let (start, epoch) = (node.start.to_string(), node.map.epoch());
        let (from, open) = (node.id.clone(), node.member.given_up(&node.id));
        let heartbeat = Heartbeat { from, start, epoch, open, ..Heartbeat::default() };
        let others = (0..self.nodes.len()).filter(|to| to.to_string() != heartbeat.from);
        self.messages.extend(others.map(|to| (to, Message::Beat(Box::new(heartbeat.clone()), sent_ms))));
    }

    /// A replica receives some of the records that it lacks.
    fn replicate(&mut self, at: usize, most: usize) {
        let Role::Follows(peer) = self.role(at) else { return };
        let from = self.at(&peer.host);
        let Some((epoch, _)) = self.nodes[from].group else { return };
        let theirs = self.nodes[from].log.clone();
        let node = &mut self.nodes[at];
        let same = node.log.iter().zip(&theirs).take_while(|(own, their)| own == their).count();
        node.log = theirs[..theirs.len().min(same + most)].to_vec();
        node.lossy &= node.log.len() < theirs.len();
        let told = Message::Acknowledged { from: node.id.clone(), epoch, records: node.log.len() };
        self.messages.push((from, told));
    }

    /// Acknowledges to clients what a majority of the members has.
    fn answer(&mut self, at: usize) {
        let node = &self.nodes[at];
        let Some((_, opened)) = node.group else { return };
        let members = &node.map.group(TABLE, SLOT).members;
        let others = members.iter().filter(|other| **other != node.id);
        let mut have: Vec<usize> =
            others.map(|other| node.acknowledged.get(other).copied().unwrap_or(0)).collect();
        have.push(node.log.len());
        have.sort_unstable_by(|a, b| b.cmp(a));
        let have = have[(self.copies / 2).min(members.len() - 1)];
        if have < opened {
            return;
        }
        let told = &node.log[..have];
        if told.len() > self.answered.len() {
            assert!(told.starts_with(&self.answered), "an answer contradicts an earlier one");
            self.answered = told.to_vec();
        } else {
            assert!(self.answered.starts_with(told), "an answer contradicts an earlier one");
        }
    }

    fn begin_election(&mut self) -> usize {
        self.epochs += 1;
        self.rounds.push(Round { map: self.map.clone(), epoch: self.epochs, votes: BTreeMap::new() });
        self.rounds.len() - 1
    }

    fn call(&self, round: usize) -> VoteRequest {
        let map = &self.rounds[round].map;
        let group = map.group(TABLE, SLOT);
        let (against, start) = (group.primary.clone(), group.start.clone());
        VoteRequest { epoch: map.epoch(), against, start, slots: set::of([(TABLE, SLOT)]) }
    }

    /// Returns whether the node votes.
    fn vote(&mut self, at: usize, round: usize) -> bool {
        let (call, now_ms) = (self.call(round), self.clock(at));
        let node = &self.nodes[at];
        let serves = call.against == node.id && self.may_answer(at);
        if serves || node.member.may_vote(&call, node.map.epoch(), now_ms).is_err() {
            return false;
        }
        self.nodes[at].member.promise(call);
        self.align(at);
        let node = &self.nodes[at];
        let newest = node.log.last().map(|(term, _)| (SLOT.0, *term, node.log.len() as u64));
        let positions = [(TABLE, newest.into_iter().collect())].into();
        let vote = Vote::new(node.start.to_string(), node.lossy, positions);
        self.messages.push((0, Message::Vote(round, node.id.clone(), vote)));
        true
    }

    /// Writes the map if enough have voted, and if it is still the one that the election began with.
    fn decide(&mut self, round: usize) -> Option<usize> {
        let Round { map, epoch, votes } = &self.rounds[round];
        let chosen = choose(map, &map.all(), votes, *epoch, 0);
        let primary = chosen.get(&(TABLE, SLOT))?.primary.clone();
        if *map != self.map {
            return None;
        }
        self.map = map.with(*epoch, &chosen);
        Some(self.at(&primary))
    }

    /// A primary hands the slot to a member that has caught up.
    fn hand_over(&mut self, from: usize, to: usize) {
        let (node, next) = (&self.nodes[from], &self.nodes[to]);
        let is_member = self.map.group(TABLE, SLOT).has(&next.id);
        if node.group.is_none() || node.map != self.map || !is_member || next.log != node.log || next.lossy {
            return;
        }
        self.epochs += 1;
        let (primary, start, epoch) = (next.id.clone(), next.start.to_string(), self.epochs);
        let (against, own_boot_id) = (node.id.clone(), node.start.to_string());
        let call = VoteRequest {
            epoch: self.map.epoch(),
            against,
            start: own_boot_id,
            slots: set::of([(TABLE, SLOT)]),
        };
        // It first gives up the slot durably, because it may be killed before it learns that it is no longer
        // the primary.
        self.nodes[from].member.promise(call);
        self.align(from);
        let group = ReplicaGroup { primary, start, epoch, ..self.map.group(TABLE, SLOT).clone() };
        self.map = self.map.with(epoch, &BTreeMap::from([((TABLE, SLOT), group)]));
    }

    /// The map is to have another node in place of a member.
    fn replace(&mut self, member: usize, by: usize) {
        let group = self.map.group(TABLE, SLOT).clone();
        let mut next: BTreeSet<String> = group.members.iter().cloned().collect();
        let is_one = next.remove(&member.to_string());
        if is_one && next.insert(by.to_string()) {
            self.epochs += 1;
            // In place of the primary, the new one takes over.
            let target = (group.primary == member.to_string()).then(|| by.to_string());
            let group = ReplicaGroup { next: next.into_iter().collect(), heir: target, ..group };
            self.map = self.map.with(self.epochs, &BTreeMap::from([((TABLE, SLOT), group)]));
        }
    }

    /// A primary changes the members, if that is due. `alive` are the nodes that it hears. With `learns`, it
    /// survives until it knows the new map.
    fn change_members(&mut self, at: usize, alive: &BTreeSet<usize>, learns: bool) {
        let node = &self.nodes[at];
        let group = self.map.group(TABLE, SLOT);
        let has = |of: &str| self.nodes[self.at(of)].log == node.log;
        let alive: BTreeSet<&str> = alive.iter().chain([&at]).map(|of| &*self.nodes[*of].id).collect();
        let Some(next) = due(group, &Alive { nodes: alive, leaving: BTreeSet::new() }, has) else { return };
        let target = self.at(&next.primary);
        let is_safe = 2 * next.members.iter().filter(|of| has(of)).count() > next.members.len()
            && (target == at || !self.nodes[target].lossy);
        if node.group.is_none() || node.map != self.map || !is_safe {
            return;
        }
        self.epochs += 1;
        let (against, start) = (node.id.clone(), node.start.to_string());
        let call = VoteRequest {
            epoch: self.map.epoch(),
            against,
            start: start.clone(),
            slots: set::of([(TABLE, SLOT)]),
        };
        self.nodes[at].member.promise(call);
        let next = match target == at {
            true => ReplicaGroup { start, ..next },
            false => ReplicaGroup { start: self.nodes[target].start.to_string(), epoch: self.epochs, ..next },
        };
        self.map = self.map.with(self.epochs, &BTreeMap::from([((TABLE, SLOT), next)]));
        if learns { self.learn(at) } else { self.align(at) }
    }

    /// Releases members from their promises to elections that have failed.
    fn renew_map(&mut self) {
        self.epochs += 1;
        self.map = self.map.with(self.epochs, &BTreeMap::new());
    }

    fn deliver(&mut self, message: usize) {
        let (to, message) = self.messages.swap_remove(message);
        let now_ms = self.clock(to);
        let node = &mut self.nodes[to];
        match message {
            Message::Beat(heartbeat, sent_ms) => {
                if node.member.on_heartbeat(&heartbeat, node.map.epoch(), now_ms) {
                    let (back, from) = (heartbeat.from.parse().expect("a number"), node.id.clone());
                    self.messages.push((back, Message::LeaseGrant { from, sent_ms }));
                }
            }
            Message::LeaseGrant { from, sent_ms } => node.lease.renew(&from, sent_ms),
            Message::Call(round) => drop(self.vote(to, round)),
            Message::Vote(round, from, vote) => {
                self.rounds[round].votes.insert(from, vote);
                self.decide(round);
            }
            Message::Acknowledged { from, epoch, records } => {
                if node.group.is_some_and(|(of, _)| of == epoch) {
                    let known = node.acknowledged.entry(from).or_default();
                    *known = records.max(*known);
                }
            }
        }
    }

    /// The process is killed, and started again.
    fn kill(&mut self, at: usize) {
        let now_ms = self.clock(at);
        let node = &mut self.nodes[at];
        node.member = Member::new(now_ms, node.member.promises().to_vec());
        (node.lease, node.group) = (Lease::default(), None);
        self.align(at);
    }

    /// The machine loses its power, and the node its last records.
    fn lose_power(&mut self, at: usize, records: usize) {
        let node = &mut self.nodes[at];
        node.log.truncate(node.log.len().saturating_sub(records));
        (node.lossy, node.start) = (true, node.start + 1);
        self.kill(at);
    }

    fn deliver_all(&mut self) {
        while !self.messages.is_empty() {
            self.deliver(0);
        }
    }

    fn check(&self) {
        let answering: Vec<usize> = (0..self.nodes.len()).filter(|at| self.may_answer(*at)).collect();
        assert!(answering.len() <= 1, "{answering:?} answer at once");
        for at in answering {
            assert!(self.nodes[at].log.starts_with(&self.answered), "a read lacks an answered write");
        }
    }

    fn step(&mut self, chance: &mut StdRng) {
        let count = self.nodes.len();
        let at = chance.random_range(0..count);
        match chance.random_range(0..100) {
            0..12 => self.now_ms += chance.random_range(1..600),
            12..20 => self.heartbeat(at),
            20..52 if !self.messages.is_empty() => self.deliver(chance.random_range(0..self.messages.len())),
            52..54 if !self.messages.is_empty() => {
                self.messages.swap_remove(chance.random_range(0..self.messages.len()));
            }
            54..68 => self.replicate(at, chance.random_range(1..4)),
            68..76 => self.write(at),
            76..86 => self.answer(at),
            86..94 => self.learn(at),
            94 => {
                let round = self.begin_election();
                self.messages.extend((0..count).map(|to| (to, Message::Call(round))));
            }
            95 => match chance.random_range(0..4) {
                0 => self.hand_over(at, chance.random_range(0..count)),
                1 => self.replace(at, chance.random_range(0..count)),
                learns => {
                    let alive = (0..count).filter(|_| chance.random_range(0..4) > 0).collect();
                    (0..count).for_each(|at| self.change_members(at, &alive, learns == 2));
                }
            },
            96 => self.kill(at),
            97 => self.renew_map(),
            // What only one node has cannot survive that.
            98 if self.nodes.iter().filter(|node| node.lossy).count() < self.copies / 2
                && self.map.group(TABLE, SLOT).members != [at.to_string()] =>
            {
                self.lose_power(at, chance.random_range(0..3));
            }
            _ => {}
        }
        self.check();
    }
}

const RUNS: u64 = 500;

#[test]
fn no_order_of_events_loses_an_answered_write() {
    let (mut answered, mut epochs, mut replaced) = (0, 0, 0);
    for seed in 0..RUNS {
        let mut chance = StdRng::seed_from_u64(seed);
        let (copies, spare) = [(5, 1), (3, 0), (3, 1), (2, 1), (2, 2)][seed as usize % 5];
        let mut world = World::new(copies, copies + spare);
        let first = world.map.group(TABLE, SLOT).members.clone();
        world.nodes.iter_mut().for_each(|node| node.speed = chance.random_range(990..1010));
        let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (0..600).for_each(|_| world.step(&mut chance));
        }));
        assert!(ran.is_ok(), "with seed {seed}");
        answered += world.answered.iter().filter(|(_, value)| *value > 0).count();
        epochs += world.map.epoch();
        replaced += u32::from(world.map.group(TABLE, SLOT).members != first);
    }
    let (answered, epochs) = (answered as u64 / RUNS, u64::from(epochs) / RUNS);
    assert!(answered >= 3 && epochs >= 5, "too little happens: {answered} writes, {epochs} epochs");
    assert!(replaced >= 10, "members change in {replaced} runs");
}

/// Three nodes, of which the first is the primary and has written once. All lease grants have expired.
fn written() -> World {
    let mut world = World::new(3, 3);
    world.map = world.map.with(
        2,
        &BTreeMap::from([(
            (TABLE, SLOT),
            ReplicaGroup { primary: "0".into(), epoch: 2, ..world.map.group(TABLE, SLOT).clone() },
        )]),
    );
    world.epochs = 2;
    world.nodes.iter_mut().for_each(|node| node.log.clear());
    (0..3).for_each(|at| world.learn(at));
    world.write(0);
    world
}

/// If two nodes counted on from the same term, a record that only one node had could beat an acknowledged
/// one.
#[test]
fn terms_come_from_the_registry() {
    let mut world = written();
    let second = world.begin_election();
    assert!(world.vote(1, second) && world.vote(2, second));
    world.deliver_all();
    assert_eq!(world.map.group(TABLE, SLOT).primary, "1");
    let third = world.begin_election();
    assert!(world.vote(0, third));
    world.learn(1);
    world.learn(2);
    world.replicate(2, 9);
    world.deliver_all();
    world.answer(1);
    assert_eq!(world.answered.len(), 1, "the opening record of 1");
    assert!(world.vote(1, third));
    world.deliver_all();
    assert_eq!(world.map.group(TABLE, SLOT).primary, "1", "0 has more records, but older ones");
    (0..3).for_each(|at| world.learn(at));
}

/// A record that is on a majority can still be overwritten by a later term, unless a record of its primary's
/// own term is there too.
#[test]
fn older_records_count_only_with_the_opening_one() {
    let mut world = written();
    let second = world.begin_election();
    assert!(world.vote(1, second) && world.vote(2, second));
    world.deliver_all();
    let third = world.begin_election();
    assert!(world.vote(0, third) && world.vote(2, third));
    world.learn(1);
    world.write(1);
    world.deliver_all();
    assert_eq!(world.map.group(TABLE, SLOT).primary, "0");
    let fourth = world.begin_election();
    assert!(world.vote(1, fourth));
    world.learn(0);
    world.learn(2);
    world.replicate(2, 2);
    world.deliver_all();
    world.answer(0);
    assert!(world.answered.is_empty(), "two of three have the old records, but not the new one");
    assert!(world.vote(0, fourth));
    world.deliver_all();
    (0..3).for_each(|at| world.learn(at));
}

#[test]
fn a_lossy_voter_does_not_count() {
    let mut world = written();
    world.replicate(1, 9);
    world.deliver_all();
    world.answer(0);
    assert_eq!(world.answered.len(), 2);
    let second = world.begin_election();
    assert!(world.vote(2, second));
    world.lose_power(0, 1);
    world.now_ms += 2 * LEASE_GRANT_MS;
    assert!(world.vote(0, second));
    world.deliver_all();
    assert_eq!(world.map.epoch(), 2, "two have voted, and one of them has lost what it had confirmed");
    assert!(world.vote(1, second));
    world.deliver_all();
    assert_eq!(world.map.group(TABLE, SLOT).primary, "1");
    (0..3).for_each(|at| world.learn(at));
}

#[test]
fn a_rebooted_primary_does_not_resume_its_term() {
    let mut world = written();
    world.replicate(1, 9);
    world.deliver_all();
    world.answer(0);
    let second = world.begin_election();
    assert!(world.vote(0, second) && world.vote(2, second));
    world.deliver_all();
    assert_eq!(world.map.group(TABLE, SLOT).primary, "0");
    world.lose_power(0, 1);
    world.learn(0);
    assert_eq!(world.nodes[0].group, None, "it was chosen for what it had");
    let third = world.begin_election();
    world.now_ms += 2 * LEASE_GRANT_MS;
    assert!((0..3).all(|at| world.vote(at, third)));
    world.deliver_all();
    (0..3).for_each(|at| world.learn(at));
    assert!(world.nodes[1].group.is_some());
}

#[test]
fn a_slot_is_handed_over_only_to_a_member_that_has_caught_up() {
    let mut world = written();
    world.hand_over(0, 1);
    assert_eq!(world.map.group(TABLE, SLOT).primary, "0");
    world.replicate(1, 9);
    world.deliver_all();
    world.answer(0);
    world.hand_over(0, 1);
    assert_eq!(world.map.group(TABLE, SLOT).primary, "1");
    (0..3).for_each(|at| world.learn(at));
}

#[test]
fn a_node_that_lags_becomes_no_member() {
    let mut world = World::new(3, 4);
    let at = world.at(&world.map.group(TABLE, SLOT).primary);
    let (old, new) = ((at + 1) % 4, (at + 3) % 4);
    world.write(at);
    world.replace(old, new);
    (0..4).for_each(|at| world.learn(at));
    world.change_members(at, &BTreeSet::new(), true);
    assert!(world.map.group(TABLE, SLOT).has(&old.to_string()));
    world.replicate(new, 9);
    world.change_members(at, &BTreeSet::new(), true);
    let group = world.map.group(TABLE, SLOT);
    assert!(group.has(&new.to_string()) && !group.has(&old.to_string()));
    assert!(world.nodes[at].group.is_some(), "it goes on");
}
