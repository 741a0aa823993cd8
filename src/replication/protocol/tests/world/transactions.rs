//! Multi-shard transactions, whose records are logged one after the other, in any order that a real node
//! allows. Checks that a promoted node has all of a transaction or nothing.

use super::{Task, World};
use crate::protocol::position::{Position, SlotName};
use crate::protocol::wire::Record;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{Lsn, Participant, Txn};
use haypile_storage::store::effects::Operation;
use rand::RngExt;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::{BTreeMap, VecDeque};

/// Identifies a transaction by the shard and LSN of its commit record.
type Place = (ShardId, Lsn);

#[derive(Default)]
pub struct Transactions {
    /// Participant records that have not reached their shards.
    late: VecDeque<(ShardId, Txn, Vec<Operation>)>,
    /// Since the last promotion: the slots that each transaction has touched, with their positions.
    all: BTreeMap<Place, Vec<(SlotName, Position)>>,
    /// Number of participant records of each transaction, and the transaction of each. Needed because logs are
    /// truncated.
    participants: FxHashMap<Place, usize>,
    parts: FxHashMap<Place, Place>,
    /// By replica: transactions of which it may have only some records.
    torn: FxHashSet<(usize, Place)>,
    pub count: u64,
    /// Number of transactions that were sent in pieces although the replica could not have had any part
    /// before.
    pub in_pieces: u64,
    /// How often a replica had to make several transactions visible at once.
    pub together: u64,
    /// Number of transactions that were checked when a node was promoted.
    pub checked: u64,
}

impl Transactions {
    pub fn begin_reign(&mut self) {
        self.all.clear();
        self.participants.clear();
        self.parts.clear();
        self.torn.clear();
    }

    /// The replica has copied slots, or was stopped while its shards were applying a record.
    pub fn tear(&mut self, replica: usize) {
        self.torn.extend(self.all.keys().map(|place| (replica, *place)));
    }

    /// The transaction is sent to the replica in pieces.
    fn tear_one(&mut self, replica: usize, place: Place) {
        self.in_pieces += u64::from(self.torn.insert((replica, place)));
    }

    /// The primary has lost all records behind these ends of its logs.
    pub fn forget_behind(&mut self, ends: &[Lsn]) {
        let is_there = |(shard, lsn): &Place| *lsn <= ends[usize::from(shard.0)];
        self.all.retain(|place, _| is_there(place));
        self.participants.retain(|place, _| is_there(place));
        self.parts.retain(|place, _| is_there(place));
    }
}

fn same_key(a: &Operation, b: &Operation) -> bool {
    match (a, b) {
        (Operation::Effect(a), Operation::Effect(b)) => {
            (a.table, a.slot, &a.name) == (b.table, b.slot, &b.name)
        }
        _ => true,
    }
}

impl World {
    pub(super) fn commit(&mut self, mut works: BTreeMap<ShardId, Vec<Operation>>) {
        let late = self.transactions.late.iter().flat_map(|(.., operations)| operations);
        let latched =
            late.clone().any(|of| works.values().flatten().any(|operation| same_key(of, operation)));
        if latched {
            self.land_all();
        }
        let (number, skip, now) =
            (self.counter, self.rng.random_range(0..8u64).saturating_sub(5), self.now_ms);
        let Some((home, own)) = works.pop_first() else { return };
        let others: Vec<Operation> = works.values().flatten().cloned().collect();
        let part = |shard: &ShardId| {
            let after = self.nodes[self.head].shards[usize::from(shard.0)].last;
            Participant { shard: *shard, number, after }
        };
        let participants: Vec<Participant> = works.keys().map(part).collect();
        let whole = (!participants.is_empty()).then_some(Txn::Whole { participants });
        let parts = works.len();
        let before = self.shard(self.head, home).state.clone();
        let home_lsn = self.shard(self.head, home).write(&own, &others, whole, skip, now);
        self.note_written(home, &before);
        if parts > 0 {
            self.transactions.count += 1;
            self.transactions.participants.insert((home, home_lsn), parts);
            self.note_made((home, home_lsn), home);
        }
        for (shard, own) in works {
            let txn = Txn::Part { home, home_lsn, number };
            self.transactions.late.push_back((shard, txn, own));
        }
        if !self.chance(500) {
            self.land_all();
        }
    }

    /// Notes that a record is sent to a replica.
    pub(super) fn note_sent(&mut self, replica: usize, record: &Record) {
        let place = (record.stream, record.lsn);
        if let Some(whole) = self.transactions.parts.get(&place).copied() {
            // It was sent before, or did not concern this replica.
            return self.transactions.tear_one(replica, whole);
        }
        let Some(participants) = self.transactions.participants.get(&place) else { return };
        let is_sent = |(table, slot): SlotName| {
            record.touches.iter().any(|touch| (touch.table, touch.slot) == (table, slot))
        };
        let mut made = self.transactions.all.get(&place).into_iter().flatten();
        // Slots that have diverged are sent no records until all diverged slots are known.
        let lacks_some = made.any(|(slot, _)| !is_sent(*slot) && self.is_wanted(*slot));
        if lacks_some && record.parts.len() < *participants {
            self.transactions.tear_one(replica, place);
        } else if lacks_some {
            self.transactions.torn.insert((replica, place));
        }
    }

    fn note_made(&mut self, place: Place, shard: ShardId) {
        let after = &self.nodes[self.head].shards[usize::from(shard.0)].log.last().unwrap().after;
        self.transactions.all.entry(place).or_default().extend(after);
    }

    /// Participant records from the same coordinator arrive at a shard in order, and all others in any order.
    pub(super) fn land_one(&mut self) {
        let late = &self.transactions.late;
        if late.is_empty() {
            return;
        }
        let chosen = self.rng.random_range(0..late.len());
        let way = |(shard, txn, _): &(ShardId, Txn, Vec<Operation>)| match txn {
            Txn::Part { home, .. } => (*shard, *home),
            Txn::Whole { .. } => unreachable!("commit records do not travel"),
        };
        let at = late.iter().position(|of| way(of) == way(&late[chosen])).unwrap();
        self.land(at);
    }

    pub(super) fn land_all(&mut self) {
        while !self.transactions.late.is_empty() {
            self.land(0);
        }
    }

    fn land(&mut self, at: usize) {
        let (shard, txn, own) = self.transactions.late.remove(at).unwrap();
        let Txn::Part { home, home_lsn, .. } = txn else { unreachable!("commit records do not travel") };
        let now = self.now_ms;
        let before = self.shard(self.head, shard).state.clone();
        let lsn = self.shard(self.head, shard).write(&own, &[], Some(txn), 0, now);
        self.transactions.parts.insert((shard, lsn), (home, home_lsn));
        self.note_written(shard, &before);
        self.note_made((home, home_lsn), shard);
    }

    /// Shards process all earlier requests before they begin a new term.
    pub(super) fn finish_tasks(&mut self, at: usize) {
        for shard in 0..self.nodes[at].shards.len() {
            while let Some(task) = self.nodes[at].tasks[shard].pop_front() {
                if !matches!(task, Task::State(_) | Task::KeepDropped(..)) {
                    self.do_task(at, ShardId(shard as u16), task);
                }
            }
        }
    }

    /// Checks that a node has all records of a transaction, or none.
    pub(super) fn check_whole(&mut self, at: usize) {
        let positions = self.nodes[at].shards.iter().flat_map(|shard| shard.positions());
        let histories = positions.flat_map(|of| {
            let slot = (of.table, of.slot);
            let history = self.history(slot, Position { index: of.index, term: of.term });
            history.into_iter().map(move |(position, _)| (slot, position))
        });
        let has: FxHashSet<(SlotName, Position)> = histories.collect();
        let mut checked = 0;
        for (place, after) in &self.transactions.all {
            let mut wanted = after.iter().filter(|(slot, _)| self.is_wanted(*slot));
            if self.transactions.torn.contains(&(at, *place)) {
                continue;
            }
            let whole = wanted.next().is_some_and(|first| has.contains(first));
            assert!(wanted.all(|of| has.contains(of) == whole), "node {at} has half of {place:?}: {after:?}");
            checked += 1;
        }
        self.transactions.checked += checked;
    }
}
