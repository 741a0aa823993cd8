//! Only the primary loses power and restarts. Before it serves clients, it recovers from its replicas what
//! its own logs have lost. Checks that it then has everything that a surviving replica had acknowledged.

use super::World;
use crate::protocol::position::{Position, SlotName};
use crate::protocol::replica::{self, Replica};
use crate::protocol::status::Link;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::TableSlots;
use haypile_storage::binlog::Lsn;
use rand::RngExt;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Power {
    /// What replicas have acknowledged of records that the primary has lost: by replica, the position of a slot.
    owed: Vec<(usize, SlotName, Position)>,
    /// The replicas that have had everything since the last promotion. Others may have records of their own.
    pub(super) joined: BTreeSet<usize>,
    /// The replica that the primary is taking records from.
    pub(super) from: Option<usize>,
    /// The number of positions that were lost and recovered, and of replicas that could not supply what was
    /// lost.
    pub returned: u64,
    pub given_up: u64,
}

impl World {
    /// The primary is about to lose what its logs do not have on disk.
    pub(super) fn note_owed(&mut self) {
        let mut owed = Vec::new();
        for ((replica, shard), upto) in &self.acknowledged {
            let written = self.reign[usize::from(shard.0)].iter().filter(|(lsn, _)| lsn <= upto);
            let alive = self.nodes[*replica].up;
            let of = written.filter(|_| alive).flat_map(|(_, after)| after);
            let wanted = of.filter(|(slot, _)| self.is_wanted(*slot));
            owed.extend(wanted.map(|(slot, position)| (*replica, *slot, *position)));
        }
        self.power.owed = owed;
    }

    /// The replica is down, or the primary has replaced it with another.
    pub(super) fn forget_owed(&mut self, by: impl Fn(usize) -> bool) {
        self.power.owed.retain(|(replica, ..)| !by(*replica));
    }

    /// The primary has restarted, and no node is connected to it yet.
    pub(super) fn take_back(&mut self) {
        let head = self.head;
        let ends: Vec<Lsn> = self.nodes[head].shards.iter().map(|shard| shard.last).collect();
        for from in (0..self.nodes.len()).filter(|at| *at != head) {
            let is_there = self.nodes[from].up && !self.is_parted(head, from);
            if !is_there || !self.power.joined.contains(&from) {
                self.forget_owed(|replica| replica == from);
                continue;
            }
            self.do_tasks(from);
            let behind = self.behind(from);
            if !behind.is_empty() && !self.take_from(from, behind) {
                self.power.given_up += 1;
                self.forget_owed(|replica| replica == from);
            }
        }
        for (at, end) in ends.into_iter().enumerate() {
            let chance = self.rng.random();
            let shard = &mut self.nodes[head].shards[at];
            shard.begin_term(chance);
            let taken = shard.log.iter().filter(|entry| entry.logged.lsn > end);
            self.reign[at].extend(taken.map(|entry| (entry.logged.lsn, entry.after.clone())));
        }
        for (replica, slot, position) in std::mem::take(&mut self.power.owed) {
            let has = self.slot_position(head, slot);
            assert!(
                has.index >= position.index && has.term >= position.term,
                "{slot:?} is at {has:?} after a power failure; node {replica} had acknowledged {position:?}"
            );
            self.power.returned += 1;
        }
    }

    /// The shards do what they have been asked for.
    fn do_tasks(&mut self, at: usize) {
        while let Some(shard) = self.nodes[at].tasks.iter().position(|tasks| !tasks.is_empty()) {
            let task = self.nodes[at].tasks[shard].pop_front().expect("looked above");
            self.do_task(at, ShardId(shard as u16), task);
        }
    }

    /// The slots in which the primary has less than a replica.
    fn behind(&self, replica: usize) -> TableSlots {
        let mut behind = TableSlots::new();
        for at in self.nodes[replica].shards.iter().flat_map(|shard| shard.positions()) {
            if at.index > self.slot_position(self.head, (at.table, at.slot)).index {
                behind.entry(at.table).or_default().insert(at.slot);
            }
        }
        behind
    }

    fn slot_position(&self, node: usize, slot: SlotName) -> Position {
        let node = &self.nodes[node];
        node.shards[usize::from(node.placement.shard_of(slot.1).0)].get(slot).position()
    }

    /// Replicates these slots from a replica until nothing is missing. False if it cannot supply them.
    fn take_from(&mut self, from: usize, slots: TableSlots) -> bool {
        let (head, begun_ms) = (self.head, self.now_ms);
        let seed = self.rng.random();
        let node = &mut self.nodes[head];
        node.machine = Replica::new(replica::Settings { slots: Some(slots), ..node.settings(seed) });
        (node.primary_node, self.power.from) = (Some(from), Some(from));
        self.handle_event(head, replica::Event::Tick { now_ms: begun_ms });
        self.handle_event(head, replica::Event::Start);
        let done = loop {
            self.now_ms += 5;
            assert!(self.now_ms - begun_ms < 60_000, "it gets no further: {:?}", self.behind(from));
            self.handle_event(head, replica::Event::Tick { now_ms: self.now_ms });
            self.local(head);
            if self.chance(300) {
                self.sync(head);
                self.sync(from);
            }
            for id in
                self.links.iter().filter(|link| link.replica == head).map(|link| link.id).collect::<Vec<_>>()
            {
                self.carry(id);
            }
            if self.behind(from).is_empty() {
                break true;
            }
            let machine = &self.nodes[head].machine;
            if machine.link() == Link::Connect && machine.last_error().is_some() {
                break false;
            }
        };
        self.handle_event(head, replica::Event::Stop);
        self.finish_tasks(head);
        self.links.retain(|link| link.replica != head);
        let node = &mut self.nodes[head];
        node.forget_process(seed);
        node.shards.iter_mut().for_each(|shard| shard.staged.clear());
        (node.primary_node, self.power.from) = (None, None);
        done
    }
}
