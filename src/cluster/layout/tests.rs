//! A simulation of a table with the layout `single`. Its replicas lag by different amounts in each slot while
//! nodes crash. Whenever the table has one primary, that node must have every acknowledged transaction.

use super::*;
use crate::election::{Vote, accept_loss, begin_with_data, choose};
use crate::map::{AddedTable, ChangedGroups, FIRST, UnknownFields};
use haypile_base::slot::Slot;
use haypile_base::term::TERM_CHANCE_BITS;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SLOTS: u16 = 6;

fn names(count: usize) -> Vec<(String, String)> {
    (0..count).map(|at| (char::from(b'a' + at as u8).to_string(), "boot".to_owned())).collect()
}

fn single(copies: usize, nodes: usize) -> Map {
    Map::first_of((SLOTS, Layout::Single), copies, &names(nodes), 0)
}

/// The epoch and the transaction of each record of a slot. A term's opening record has no transaction.
type Log = Vec<(u32, Option<usize>)>;

struct World {
    map: Map,
    /// By node, and then by slot.
    logs: BTreeMap<String, Vec<Log>>,
    down: BTreeSet<String>,
    /// The slots of each transaction.
    transactions: Vec<BTreeSet<usize>>,
    /// The transactions whose clients wait for a reply.
    pending: Vec<usize>,
    acknowledged: Vec<usize>,
    /// After a second crash, a transaction that was not acknowledged may survive in part.
    crashes: u32,
    splits: u32,
}

impl World {
    fn new(copies: usize) -> World {
        let empty = |(node, _)| (node, vec![Log::new(); usize::from(SLOTS)]);
        let (down, transactions, pending, acknowledged) = Default::default();
        let (map, logs) = (single(copies, copies), names(copies).into_iter().map(empty).collect());
        World { map, logs, down, transactions, pending, acknowledged, crashes: 0, splits: 0 }
    }

    fn primary(&self, slot: usize) -> String {
        self.map.group(FIRST, Slot(slot as u16)).primary.clone()
    }

    /// The node that serves clients.
    fn server(&self) -> Option<String> {
        Some(self.primary(0))
            .filter(|node| collector(&self.map, FIRST).is_none() && !self.down.contains(node))
    }

    fn find(&self, node: &str, slot: usize, transaction: usize) -> Option<usize> {
        self.logs[node][slot].iter().position(|(_, of)| *of == Some(transaction))
    }

    fn has(&self, node: &str, transaction: usize) -> bool {
        self.transactions[transaction].iter().all(|slot| self.find(node, *slot, transaction).is_some())
    }

    fn log(&mut self, node: &str, slot: usize) -> &mut Log {
        &mut self.logs.get_mut(node).unwrap()[slot]
    }

    fn write(&mut self, slots: BTreeSet<usize>) {
        let Some(server) = self.server() else { return };
        let transaction = self.transactions.len();
        for slot in &slots {
            let log = self.log(&server, *slot);
            log.push((log.last().map_or(1, |(epoch, _)| *epoch), Some(transaction)));
        }
        self.transactions.push(slots);
        self.pending.push(transaction);
    }

    /// A replica gets a slot's records, so that it has `count` of them or one more than before. Each transaction
    /// travels whole.
    fn replicate(&mut self, node: &str, slot: usize, count: Option<usize>) {
        let from = self.primary(slot);
        if self.down.contains(node) || self.down.contains(&from) {
            return;
        }
        let theirs = self.logs[&from][slot].clone();
        let same = self.logs[node][slot].iter().zip(&theirs).take_while(|(own, their)| own == their).count();
        let count = count.unwrap_or(same + 1).clamp(same, theirs.len());
        *self.log(node, slot) = theirs[..count].to_vec();
        for transaction in theirs[same..count].iter().filter_map(|(_, of)| *of) {
            for other in self.transactions[transaction].clone() {
                if let Some(at) = self.find(&from, other, transaction).filter(|_| self.primary(other) == from)
                {
                    self.replicate(node, other, Some(at + 1));
                }
            }
        }
    }

    fn catch_up(&mut self, node: &str) {
        (0..usize::from(SLOTS)).for_each(|slot| self.replicate(node, slot, Some(usize::MAX)));
    }

    fn acknowledge(&mut self) {
        let is_safe =
            |of: &usize| 2 * self.logs.keys().filter(|node| self.has(node, *of)).count() > self.logs.len();
        let (safe, pending): (Vec<usize>, Vec<usize>) = self.pending.iter().copied().partition(is_safe);
        self.acknowledged.extend(safe);
        self.pending = pending;
    }

    /// Writes a map with new primaries, which begin their terms.
    fn enter(&mut self, changed: &ChangedGroups) {
        self.map = self.map.with(self.map.epoch() + 1, changed);
        for ((_, slot), group) in changed {
            self.log(&group.primary, usize::from(slot.0)).push((group.epoch, None));
        }
    }

    fn elect(&mut self) {
        let lost = self.map.groups().filter(|(group, _)| self.down.contains(&group.primary));
        let open = set::of(lost.flat_map(|(_, slots)| slots.iter().map(|slot| (FIRST, *slot))));
        let newest = |log: &Log| (log.last().map_or(0, |(epoch, _)| u64::from(*epoch)), log.len() as u64);
        let up = self.logs.iter().filter(|(node, _)| !self.down.contains(*node));
        let votes = up.map(|(node, logs)| (node.clone(), vote(logs.iter().map(newest)))).collect();
        let chosen = choose(&self.map, &open, &votes, self.map.epoch() + 1, 0);
        self.enter(&chosen);
        self.splits += u32::from(!chosen.is_empty() && collector(&self.map, FIRST).is_some());
    }

    fn hand_over(&mut self, node: &str) {
        let mut changed = ChangedGroups::new();
        let up = self.logs.keys().filter(|node| !self.down.contains(*node)).map(String::as_str);
        let alive = Alive { nodes: up.collect(), leaving: BTreeSet::new() };
        let is_own = |group: &ReplicaGroup| group.primary == node && alive.nodes.contains(node);
        for (group, slots) in self.map.groups().filter(|(group, _)| is_own(group)) {
            let log = |node: &str, slot: &Slot| &self.logs[node][usize::from(slot.0)];
            let has_all = |other: &str| slots.iter().all(|slot| log(other, slot) == log(node, slot));
            let next =
                due(&self.map, group, &alive, has_all).filter(|_| group.has_majority(|of| has_all(of)));
            if let Some(next) = next.map(|next| ReplicaGroup { epoch: self.map.epoch() + 1, ..next }) {
                changed.extend(slots.iter().map(|slot| ((FIRST, *slot), next.clone())));
            }
        }
        self.enter(&changed);
    }

    fn check(&mut self) {
        let Some(server) = self.server() else { return };
        assert_eq!(self.map.groups().count(), 1, "what has one primary changes hands as one");
        assert!(self.acknowledged.iter().all(|of| self.has(&server, *of)), "an acknowledged write is lost");
        for (transaction, slots) in self.transactions.iter().enumerate().filter(|_| self.crashes <= 1) {
            let has_some = slots.iter().any(|slot| self.find(&server, *slot, transaction).is_some());
            assert_eq!(has_some, self.has(&server, transaction), "half of a transaction is served");
        }
    }

    fn step(&mut self, chance: &mut StdRng) {
        let node = self.logs.keys().nth(chance.random_range(0..self.logs.len())).unwrap().clone();
        let slots = 0..usize::from(SLOTS);
        match chance.random_range(0..100) {
            0..20 => self.write((0..2).map(|_| chance.random_range(slots.clone())).collect()),
            20..35 if collector(&self.map, FIRST).is_some() => self.catch_up(&node),
            20..62 => self.replicate(&node, chance.random_range(slots), None),
            62..72 => self.acknowledge(),
            72..78 => self.elect(),
            78..93 => self.hand_over(&node),
            93..97 if 2 * (self.down.len() + 1) < self.logs.len() => {
                self.crashes += u32::from(self.down.insert(node));
                self.pending.clear();
            }
            97.. => drop(self.down.remove(&node)),
            _ => {}
        }
        self.check();
    }

    /// All nodes come back, and nothing else goes wrong.
    fn recover(&mut self) {
        self.down.clear();
        let nodes: Vec<String> = self.logs.keys().cloned().collect();
        for node in &nodes {
            nodes.iter().for_each(|node| self.catch_up(node));
            self.hand_over(node);
        }
        assert!(self.server().is_some(), "the table stays split: {:?}", self.map);
        self.check();
    }
}

/// The vote of a node with these epochs and indexes in the slots of the first table.
fn vote(newest: impl IntoIterator<Item = (u64, u64)>) -> Vote {
    let positions = (0..).zip(newest).map(|(slot, (epoch, index))| (slot, epoch << TERM_CHANCE_BITS, index));
    Vote::new("boot".into(), false, [(FIRST, positions.collect())].into())
}

#[test]
fn the_one_primary_has_every_acknowledged_transaction() {
    let (mut acknowledged, mut splits) = (0, 0);
    for seed in 0..200 {
        let mut chance = StdRng::seed_from_u64(seed);
        let mut world = World::new([3, 5][seed as usize % 2]);
        let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (0..300).for_each(|_| world.step(&mut chance));
            world.recover();
        }));
        assert!(ran.is_ok(), "with seed {seed}");
        (acknowledged, splits) = (acknowledged + world.acknowledged.len(), splits + world.splits);
    }
    assert!(
        acknowledged >= 1_000 && splits >= 20,
        "too little happens: {acknowledged} writes, {splits} splits"
    );
}

fn votes(all: &[(&str, [u64; SLOTS as usize])]) -> BTreeMap<String, Vote> {
    all.iter().map(|(node, indexes)| ((*node).to_owned(), vote(indexes.map(|index| (1, index))))).collect()
}

fn primaries(map: &Map) -> String {
    set::each(&map.all()).map(|(table, slot)| &*map.group(table, slot).primary).collect()
}

/// Makes the changes that are due, as if every node caught up at once.
fn settled(mut map: Map, alive: &[&str]) -> Map {
    let alive = Alive { nodes: alive.iter().copied().collect(), leaving: BTreeSet::new() };
    for _ in 0..20 {
        let next = map.groups().find_map(|(group, slots)| Some((due(&map, group, &alive, |_| true)?, slots)));
        let Some((next, slots)) = next else { return map };
        map = map
            .with(map.epoch() + 1, &slots.iter().map(|slot| ((next.table, *slot), next.clone())).collect());
        let text = serde_json::to_string(&map).unwrap();
        assert_eq!(serde_json::from_str::<Map>(&text).unwrap(), map);
        assert!(map.groups().all(|(group, _)| group.voters().count() % 2 == 1), "{map:?}");
    }
    panic!("it does not end: {map:?}");
}

#[test]
fn an_election_splits_a_table_only_if_no_voter_has_everything() {
    let map = single(3, 3);
    let elected = |votes| map.with(2, &choose(&map, &map.all(), &votes, 2, 0));
    assert_eq!(primaries(&elected(votes(&[("b", [5; 6]), ("c", [5; 6])]))), "bbbbbb");
    assert_eq!(primaries(&elected(votes(&[("b", [5; 6]), ("c", [5, 5, 5, 6, 5, 5])]))), "cccccc");
    let split = elected(votes(&[("b", [6, 5, 5, 5, 5, 5]), ("c", [5, 5, 5, 6, 6, 5])]));
    assert_eq!(primaries(&split), "bccccc");
    assert_eq!(primaries(&settled(split.clone(), &["b"])), "bccccc", "c is silent");
    assert_eq!(primaries(&settled(split, &["b", "c"])), "cccccc");
}

#[test]
fn tables_begin_on_different_nodes_and_fail_over_to_different_ones() {
    let mut map = single(3, 3);
    for number in (1..6).map(TableId) {
        let (name, consistency, others) = (number.0.to_string(), "async".into(), UnknownFields::default());
        let added = AddedTable { number, name, copies: 3, consistency, password: None, others };
        map = map.with_table_of(1, added, (1, Layout::Single), &names(3), 0);
    }
    assert_eq!(primaries(&map), "aaaaaabcabc");
    let of_a = set::of(set::each(&map.all()).filter(|(table, slot)| map.group(*table, *slot).primary == "a"));
    let chosen = choose(&map, &of_a, &votes(&[("b", [5; 6]), ("c", [5; 6])]), 2, 0);
    assert_eq!(primaries(&map.with(2, &chosen)), "bbbbbbbccbc");
}

#[test]
fn after_a_loss_or_a_restore_one_node_collects_the_newest_copies() {
    let (map, left) = (single(5, 5), votes(&[("d", [6, 5, 5, 5, 5, 0]), ("e", [5, 5, 5, 6, 6, 1])]));
    let split = map.with(2, &accept_loss(&map, &left, false, (2, 0)));
    assert_eq!(primaries(&split), "deeeee");
    assert_eq!(primaries(&settled(split, &["d", "e"])), "eeeeee", "although there is no witness");
    let backups = votes(&[("a", [1, 1, 0, 0, 0, 0]), ("b", [0, 0, 1, 0, 0, 0]), ("c", [0, 0, 0, 1, 1, 1])]);
    let split = begin_with_data(&single(1, 3), &backups, 0);
    assert_eq!(primaries(&split), "aabccc");
    let whole = settled(split, &["a", "b", "c"]);
    assert_eq!(primaries(&whole), "cccccc");
}

#[test]
fn groups_that_differ_only_in_their_witness_become_one() {
    let map = Map::first(SLOTS, 2, &names(4), 0);
    let group = |slot: u16| {
        let (members, witness) =
            (vec!["a".into(), "b".into()], Some(["c", "d"][usize::from(slot % 2)].into()));
        ReplicaGroup { members, witness, primary: "a".into(), ..map.group(FIRST, Slot(0)).clone() }
    };
    let map = map.with(2, &(0..SLOTS).map(|slot| ((FIRST, Slot(slot)), group(slot))).collect());
    let alive = ["a", "b", "c", "d"];
    assert_eq!(settled(map.clone(), &alive), map, "a spread table may have both");
    let merging = map.with_layout(3, FIRST, Layout::Single);
    assert!(!merging.is_single(FIRST) && settled(merging, &alive).is_single(FIRST));
}

#[test]
fn clients_of_a_split_table_are_all_sent_one_way() {
    let [own, other, third] = [1, 2, 3].map(|port| Arc::new(Peer { host: "h".into(), port }));
    let seen = |first: Role, second: Role, single: &[TableId]| {
        let mut roles = Assignment::default();
        roles.add_table(FIRST, 2);
        roles.set(FIRST, &[Slot(0)].into(), &first);
        roles.set(FIRST, &[Slot(1)].into(), &second);
        roles_for_clients(&roles, &single.iter().copied().collect(), &own).map(|roles| roles.leaving())
    };
    let retried = Some(BTreeMap::from([(own.clone(), [(FIRST, set::all(2))].into())]));
    assert_eq!(seen(Role::Primary, Role::Follows(other.clone()), &[FIRST]), retried);
    assert_eq!(seen(Role::Primary, Role::Leaving(own.clone()), &[FIRST]), retried);
    assert_eq!(seen(Role::Moved(third), Role::Moved(other.clone()), &[FIRST]), retried);
    assert_eq!(seen(Role::Primary, Role::Follows(other.clone()), &[]), None);
    assert_eq!(seen(Role::Moved(other.clone()), Role::Follows(other), &[FIRST]), None);
    assert_eq!(seen(Role::Primary, Role::Primary, &[FIRST, TableId(1)]), None);
}
