//! Tests of the planner.

use super::*;
use crate::map::{AddedTable, FIRST, UnknownFields};
use crate::placement::Node;
use crate::requests::PlacementRequests;
use crate::space::{Sizes, Space};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

const SLOTS: u16 = 9;

/// A node that is alive, with its machine and its free space.
fn there(machine: &str, room: u64) -> Node {
    let (state, rack) = (NodeState::There, String::new());
    Node { state, leaves: false, machine: machine.into(), rack, weight: 100, room }
}

fn with(state: NodeState) -> Node {
    Node { state, ..there("", 0) }
}

/// Slots of 100 bytes.
fn inventory(nodes: &[(&str, Node)], requests: PlacementRequests) -> Inventory {
    let sizes: Vec<_> = (0..SLOTS).map(|slot| (FIRST, Slot(slot), 100)).collect();
    let space = Space::new(0, 0, &sizes, &[(FIRST, usize::from(SLOTS))].into());
    let spaces: BTreeMap<_, _> = nodes.iter().map(|(node, _)| ((*node).to_owned(), space.clone())).collect();
    let nodes = nodes.iter().map(|(node, state)| ((*node).to_owned(), state.clone())).collect();
    let (entries, sizes) = (BTreeMap::new(), Sizes::new(&spaces));
    Inventory { copies: 3, entries, nodes, spaces, sizes, wishes: PlacementRequests::default(), revision: 0 }
        .with(requests)
}

fn first(names: &[&str]) -> Map {
    let names: Vec<_> = names.iter().map(|node| ((*node).to_owned(), "boot".to_owned())).collect();
    Map::first(SLOTS, 3, &names, 0)
}

/// The next members and the transfer target of each slot that changes, grouped into ranges.
fn changed(plan: &Plan) -> Vec<String> {
    let told = |group: &ReplicaGroup| match &group.heir {
        Some(target) => format!("{} {target}", group.next.concat()),
        None => group.next.concat(),
    };
    let mut next: Vec<String> = plan.changed.values().map(told).collect();
    next.dedup();
    next
}

fn planned(map: &Map, nodes: &[(&str, Node)]) -> (Vec<String>, usize) {
    let plan = plan(map, &inventory(nodes, PlacementRequests::default()));
    (changed(&plan), set::count(&plan.lacking))
}

#[test]
fn a_gone_node_is_replaced_by_one_with_space_and_little_load() {
    let (map, b) = (first(&["a", "b", "c"]), ("b", there("2", 9_999)));
    let (a, c) = (("a", there("1", 9_999)), ("c", with(NodeState::Gone)));
    let with_more =
        |more: &[(&str, Node)]| planned(&map, &[&[a.clone(), b.clone(), c.clone()], more].concat());
    // The slots of c have no primary until there is an election.
    assert_eq!(with_more(&[("d", there("4", 9_999))]), (vec!["abd".into()], 0));
    let one_near = [("d", there("1", 9_999)), ("e", there("5", 9_999))];
    assert_eq!(with_more(&one_near).0, ["abe"], "d is on a's machine");
    let full = [("d", there("4", 96)), ("e", there("5", 400))];
    assert_eq!(with_more(&full), (vec!["abe".into()], 2), "e has space for four");
    assert_eq!(with_more(&[("d", with(NodeState::Silent))]), (vec![], 6), "no node takes them");
    let silent = [a.clone(), b.clone(), ("c", with(NodeState::Silent)), ("d", there("4", 9_999))];
    assert_eq!(planned(&map, &silent), (vec![], 0), "it may come back");
}

#[test]
fn what_has_begun_goes_on_until_it_is_not_needed() {
    let map = first(&["a", "b", "c"]);
    let group =
        ReplicaGroup { next: ["a", "b", "d"].map(str::to_owned).into(), ..map.group(FIRST, Slot(0)).clone() };
    let map = map.with(2, &[((FIRST, Slot(0)), group)].into());
    let nodes = |c: Node, d: Node| {
        let all = [
            ("a", there("1", 9_999)),
            ("b", with(NodeState::Silent)),
            ("c", c),
            ("d", d),
            ("e", there("5", 9_999)),
        ];
        planned(&map, &all).0
    };
    let gone = || with(NodeState::Gone);
    assert_eq!(nodes(gone(), there("4", 0)), ["abe"], "the other slots of a: the first one has its node");
    assert_eq!(nodes(gone(), gone()), ["abe"]);
    assert_eq!(nodes(there("3", 0), there("4", 0)), [""], "it has come back");
}

#[test]
fn after_a_loss_there_are_as_many_copies_again() {
    let map = first(&["a", "b", "c"]);
    let alone = ReplicaGroup { members: vec!["a".into()], ..map.group(FIRST, Slot(0)).clone() };
    let map = map.with(2, &(0..SLOTS).map(|slot| ((FIRST, Slot(slot)), alone.clone())).collect());
    let one = [("a", there("1", 9_999)), ("d", there("4", 9_999))];
    assert_eq!(planned(&map, &one), (vec!["ad".into()], 9));
    let two = [("a", there("1", 9_999)), ("d", there("4", 9_999)), ("e", there("5", 9_999))];
    assert_eq!(planned(&map, &two), (vec!["ade".into()], 0));
}

#[test]
fn the_second_of_two_copies_is_kept_until_another_is_made() {
    let map = first(&["a", "b", "c"]);
    // b has been away for long, and c has begun to copy some slots.
    let alone = |next: &[&str]| {
        let next = next.iter().map(|node| (*node).to_owned()).collect();
        let (members, primary) = (vec!["a".to_owned()], "a".to_owned());
        ReplicaGroup { members, next, primary, ..map.group(FIRST, Slot(0)).clone() }
    };
    let planned = |begun: u16, room: u64| {
        let next = |slot: u16| if slot < begun { alone(&["a", "c"]) } else { alone(&["a", "b"]) };
        let map = map.with(2, &(0..SLOTS).map(|slot| ((FIRST, Slot(slot)), next(slot))).collect());
        let nodes = [("a", there("1", 9_999)), ("b", with(NodeState::Gone)), ("c", there("3", room))];
        let plan = plan(&map, &Inventory { copies: 2, ..inventory(&nodes, PlacementRequests::default()) });
        (changed(&plan), set::count(&plan.lacking))
    };
    assert_eq!(planned(0, 9_999), (vec!["ac".into()], 0));
    assert_eq!(planned(0, 0), (vec![], 9), "there is no other node");
    assert_eq!(planned(1, 9_999), (vec![], 0), "c has enough to do");
}

/// Applies plans, and the nodes' reactions to them, until nothing is due. Returns the last map and the
/// number of rounds.
fn done(mut map: Map, inventory: &Inventory) -> (Map, u32) {
    for round in 0..1_000 {
        let plan = plan(&map, inventory);
        if plan.changed.is_empty() && plan.copies.is_empty() && plan.primaries.is_empty() {
            return (map, round);
        }
        map = map.with(map.epoch() + 1, &plan.changed);
        let mut pairs: Vec<(&String, &String)> =
            map.groups().flat_map(|(group, _)| group.joining().map(|to| (&group.primary, to))).collect();
        pairs.sort();
        pairs.dedup();
        for node in inventory.nodes.keys() {
            let busy = pairs.iter().filter(|(from, to)| [*from, *to].contains(&node)).count();
            assert!(busy <= COPIES_MAX, "{node} takes part in {busy} copies");
        }
        let arrives = |group: &ReplicaGroup| {
            let primary = group.heir.as_ref().unwrap_or(&group.primary).clone();
            // Like `membership::due`: the primary changes first, if the target is a member.
            let is_alone = group.next.is_empty() || group.heir.is_some() && group.has(&primary);
            let (members, next) = match is_alone {
                true => (group.members.clone(), group.next.clone()),
                false => (group.next.clone(), Vec::new()),
            };
            ReplicaGroup { members, next, primary, heir: None, ..group.clone() }
        };
        let all: ChangedGroups = map
            .groups()
            .flat_map(|(group, slots)| slots.iter().map(move |slot| ((group.table, *slot), arrives(group))))
            .collect();
        map = map.with(map.epoch() + 1, &all);
        assert!(map.tables().all(|table| collector(&map, table).is_none()), "a table is split: {map:?}");
    }
    panic!("it does not end: {:?}", plan(&map, inventory));
}

#[test]
fn a_drained_node_gives_its_primaries_away_and_then_its_copies() {
    let (map, room) = (first(&["a", "b", "c"]), 1 << 30);
    let nodes = ["a", "b", "c", "d"].map(|node| (node, there(node, room)));
    let drained = PlacementRequests { drained: ["a".to_owned()].into(), ..PlacementRequests::default() };
    let begins = plan(&map, &inventory(&nodes, drained.clone()));
    assert_eq!(changed(&begins), [" b", " c", "bcd"], "those of a, and those of b and c");
    assert_eq!((begins.size().0, begins.lacking.len()), (9, 0));
    let (end, _) = done(map.clone(), &inventory(&nodes, drained.clone()));
    assert!(end.copied_by("a").is_empty() && set::count(&end.copied_by("d")) == 9);
    let begun = map.with(2, &begins.changed);
    assert_eq!(
        changed(&plan(&begun, &inventory(&nodes, PlacementRequests::default()))),
        [""],
        "it is cancelled"
    );
    let full = plan(&map, &inventory(&nodes[..3], drained));
    assert_eq!(set::count(&full.lacking), 9, "there is no other node");
    assert!(full.copies.is_empty());
}

#[test]
fn slots_move_where_they_are_wanted_also_with_one_copy() {
    let nodes = ["a", "b", "c", "d"].map(|node| (node, there(node, 1 << 30)));
    let mut requests = PlacementRequests::default();
    requests.move_to(set::of([(FIRST, Slot(0)), (FIRST, Slot(4))]), "d".into());
    let (end, _) = done(first(&["a", "b", "c"]), &inventory(&nodes, requests.clone()));
    for (slot, members) in [(0, "bcd"), (4, "acd"), (5, "abc")] {
        let group = end.group(FIRST, Slot(slot));
        assert_eq!((group.members.concat(), group.primary == "d"), (members.into(), slot != 5));
    }
    let names: Vec<_> = ["a", "b"].map(|node| (node.to_owned(), "boot".to_owned())).into();
    let single = Inventory { copies: 1, ..inventory(&nodes, requests.clone()) };
    let (end, _) = done(Map::first(SLOTS, 1, &names, 0), &single);
    assert_eq!(end.group(FIRST, Slot(0)).members, ["d"]);
    let mut full = nodes.clone();
    full[3].1.room = 50;
    let full = plan(&first(&["a", "b", "c"]), &inventory(&full, requests));
    assert_eq!((full.changed.len(), set::count(&full.kept_out)), (0, 2));
}

#[test]
fn only_a_node_that_joins_gets_copies_and_it_gets_its_share() {
    let nodes = ["a", "b", "c", "d"].map(|node| (node, there(node, 1 << 30)));
    let sizes: Vec<_> = (0..12).map(|slot| (FIRST, Slot(slot), 1 << 20)).collect();
    let space = Space::new(0, 0, &sizes, &[(FIRST, 12)].into());
    let sizes = Sizes::new(&nodes.iter().map(|(node, _)| ((*node).to_owned(), space.clone())).collect());
    let requests = PlacementRequests { even: true, ..PlacementRequests::default() };
    let names: Vec<_> = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned())).into();
    let inventory = Inventory { copies: 1, sizes, ..inventory(&nodes, requests) };
    let plan = plan(&Map::first(12, 1, &names, 0), &inventory);
    let copies: Vec<_> = plan
        .copies
        .iter()
        .map(|step| (step.from.as_str(), step.to.as_str(), set::count(&step.slots)))
        .collect();
    assert_eq!(copies, [("a", "d", 1), ("b", "d", 1), ("c", "d", 1)]);
}

/// Each node's load divided by its weight, in the order of their names.
fn loads(map: &Map, inventory: &Inventory) -> BTreeMap<String, u64> {
    let mut loads: BTreeMap<String, u64> = inventory.nodes.keys().map(|node| (node.clone(), 0)).collect();
    for (group, slots) in map.groups() {
        for member in &group.members {
            let bytes = slots.iter().map(|slot| inventory.sizes.of(group.table, *slot));
            *loads.entry(member.clone()).or_default() += bytes.sum::<u64>();
        }
    }
    loads.iter_mut().for_each(|(node, load)| *load /= u64::from(inventory.nodes[node].weight));
    loads
}

#[test]
fn uneven_slots_are_spread_and_no_rack_has_two_copies() {
    for seed in 0..40 {
        let mut chance = StdRng::seed_from_u64(seed);
        let count = chance.random_range(4..10);
        let name = |at: usize| char::from(b'a' + at as u8).to_string();
        let node = |at: usize| Node {
            rack: (at % 3).to_string(),
            weight: 100 * (1 + at as u32 / 6),
            // One has a full disk.
            room: if at == 3 && count > 4 { 0 } else { 1 << 50 },
            ..there(&name(at), 0)
        };
        let nodes: BTreeMap<String, Node> = (0..count).map(|at| (name(at), node(at))).collect();
        let size = |_| match chance.random_range(0..10) {
            0 => 3 << 30,
            _ => chance.random_range(100 << 20..200 << 20),
        };
        let sizes: Vec<u64> = (0..60).map(size).collect();
        let sizes: Vec<_> = (0..).zip(sizes).map(|(slot, bytes)| (FIRST, Slot(slot), bytes)).collect();
        let space = Space::new(0, 0, &sizes, &[(FIRST, 60)].into());
        let sizes = Sizes::new(&nodes.keys().map(|node| (node.clone(), space.clone())).collect());
        let requests = PlacementRequests { even: true, ..PlacementRequests::default() };
        let (entries, spaces) = (BTreeMap::new(), BTreeMap::new());
        let inventory = Inventory { copies: 3, entries, nodes, spaces, sizes, wishes: requests, revision: 0 };
        let names: Vec<_> = (0..3).map(|at| (name(at), "boot".to_owned())).collect();
        let map = Map::first(60, 3, &names, 0);
        let before = loads(&map, &inventory);
        let (end, rounds) = done(map, &inventory);
        let after = loads(&end, &inventory);
        assert!(after.values().max() <= before.values().max(), "seed {seed}: {before:?} {after:?}");
        for (group, _) in end.groups() {
            let racks: BTreeSet<&String> = group.members.iter().map(|id| &inventory.nodes[id].rack).collect();
            assert_eq!((racks.len(), group.members.len()), (3, 3), "seed {seed}");
        }
        let mean = after.values().sum::<u64>() / count as u64;
        for rack in 0..3 {
            let of_rack = (rack..count).step_by(3).filter(|at| inventory.nodes[&name(*at)].room > 0);
            let of_rack: Vec<u64> = of_rack.map(|at| after[&name(at)]).collect();
            let (most, least) = (of_rack.iter().max().unwrap(), of_rack.iter().min().unwrap());
            // The heaviest slots cannot be divided.
            assert!(most - least <= (mean / 10).max((6 << 30) / 100), "seed {seed}: {after:?}");
        }
        assert!(count == 4 || after[&name(3)] == 0, "it has no space");
        assert!(rounds < 100 && done(end, &inventory).1 == 0, "seed {seed}: {rounds} rounds");
    }
}

/// A spread table, and `count` tables with the layout `single`, all on the nodes a, b and c.
fn with_single_tables(count: u32) -> Map {
    let names = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
    (1..=count).map(TableId).fold(first(&["a", "b", "c"]), |map, number| {
        let (name, consistency, others) = (number.0.to_string(), "async".into(), UnknownFields::default());
        let added = AddedTable { number, name, copies: 3, consistency, password: None, others };
        map.with_table_of(1, added, (SLOTS, Layout::Single), &names, 0)
    })
}

#[test]
fn single_tables_move_whole_and_are_spread_by_their_number() {
    let (map, all) = (with_single_tables(4), ["a", "b", "c", "d"]);
    let nodes = all.map(|node| (node, there(node, 1 << 30)));
    let after = |map: &Map, requests| {
        let (end, _) = done(map.clone(), &inventory(&nodes, requests));
        assert!((1..=4).all(|table| end.groups_of(TableId(table)).count() == 1), "{end:?}");
        end
    };
    let even = PlacementRequests { even: true, ..PlacementRequests::default() };
    let spread = after(&map, even.clone());
    assert_eq!(all.map(|node| spread.tables_led_by(node)), [1; 4]);
    assert_eq!(done(spread.clone(), &inventory(&nodes, even.clone())).1, 0, "it stays so");
    let (one, _) = done(with_single_tables(1), &inventory(&nodes[..3], even));
    assert_eq!(one, with_single_tables(1), "a leads its share of the spread table, too");
    let drained =
        after(&map, PlacementRequests { drained: ["a".to_owned()].into(), ..PlacementRequests::default() });
    assert!(drained.copied_by("a").is_empty());
    assert_eq!(all.map(|node| drained.tables_led_by(node)), [0, 2, 2, 0]);
    let mut early = PlacementRequests::default();
    early.move_to(set::of([(TableId(2), Slot(4))]), "d".into());
    assert_eq!(after(&map, early).tables_led_by("d"), 1);
}

#[test]
fn a_lost_copy_of_a_single_table_is_made_on_one_node_that_has_space_for_all_of_it() {
    let map = first(&["a", "b", "c"]);
    let group = map.group(FIRST, Slot(0)).clone();
    let map = map.with(2, &(0..SLOTS).map(|slot| ((FIRST, Slot(slot)), group.clone())).collect());
    let map = map.with_layout(3, FIRST, Layout::Single);
    let nodes = |room| {
        let (a, b, c) = (there("1", 9_999), there("2", 9_999), with(NodeState::Gone));
        [("a", a), ("b", b), ("c", c), ("d", there("4", 500)), ("e", there("5", room))]
    };
    assert_eq!(planned(&map, &nodes(9_999)), (vec!["abe".into()], 0));
    assert_eq!(planned(&map, &nodes(500)), (vec![], 9));
}

#[test]
fn a_spread_table_becomes_single_on_any_number_of_nodes() {
    let all = ["a", "b", "c", "d", "e", "f", "g"];
    for (count, copies) in (3..=all.len()).flat_map(|count| [(count, 1), (count, 3)]) {
        let names: Vec<_> = all[..count].iter().map(|node| ((*node).to_owned(), "boot".to_owned())).collect();
        let nodes: Vec<_> = all[..count].iter().map(|node| (*node, there(node, 1 << 30))).collect();
        let inventory = Inventory { copies, ..inventory(&nodes, PlacementRequests::default()) };
        let map = Map::first(SLOTS, usize::from(copies), &names, 0).with_layout(2, FIRST, Layout::Single);
        let planned = plan(&map, &inventory);
        assert!(!map.is_single(FIRST) && (planned.copies.is_empty() == (count == usize::from(copies))));
        let (end, _) = done(map, &inventory);
        assert!(end.is_single(FIRST), "{end:?}");
        let group = end.group(FIRST, Slot(0));
        assert_eq!(group.members.len(), usize::from(copies));
        assert!(
            planned.primaries.iter().all(|step| step.to == group.primary),
            "the plan has changed: {end:?}"
        );
        assert!(planned.copies.iter().all(|step| group.has(&step.to)), "the plan has changed: {end:?}");
    }
}
