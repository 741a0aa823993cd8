//! The planner: decides which nodes get copies in place of lost or drained ones, and which copies and
//! primaries move at an operator's request.
//!
//! Pure. Its result is the desired state (`ReplicaGroup::next` and `ReplicaGroup::heir`). That depends only
//! on the map and the inventory, so a new cluster leader carries on where the last one stopped.

use crate::inventory::Inventory;
use crate::map::{ChangedGroups, Map, ReplicaGroup};
use crate::placement::{NodeLoads, NodeState, SlotPlan};
use haypile_base::slot::Slot;
use haypile_base::slot::set::{self, TableSlots};
use std::collections::BTreeMap;

/// A node takes part in at most this many transfers at a time. A transfer is a pair of nodes, with any number
/// of slots.
const COPIES_MAX: usize = 4;
/// A transfer copies about this much before its slots change their members.
const AT_ONCE_BYTES: u64 = 4 << 30;

/// Slots whose copy or primary moves from one node to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub from: String,
    pub to: String,
    pub slots: TableSlots,
    /// How much must be copied.
    pub bytes: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The groups for which a change begins now, or is cancelled because it is no longer needed.
    pub changed: ChangedGroups,
    /// Slots that need more copies than there are nodes with space for them.
    pub lacking: TableSlots,
    /// Slots that cannot move to the requested node, because it has no space or is absent.
    pub kept_out: TableSlots,
    /// All copies and changes of the primary that are due, also those that are under way.
    pub copies: Vec<Step>,
    pub primaries: Vec<Step>,
}

impl Plan {
    /// The number of slot copies to make, and their size in bytes.
    pub fn size(&self) -> (usize, u64) {
        let sizes = self.copies.iter().map(|step| (set::count(&step.slots), step.bytes));
        sizes.fold((0, 0), |(slots, bytes), (more, size)| (slots + more, bytes + size))
    }
}

pub fn plan(map: &Map, inventory: &Inventory) -> Plan {
    if !is_needed(map, inventory) {
        return Plan::default();
    }
    let mut loads = NodeLoads::new(map, &inventory.nodes);
    let pins = inventory.wishes.pins();
    let mut rows = Vec::new();
    for (group, slots) in map.groups() {
        let copies = usize::from(map.copies(group.table, inventory.copies));
        let row = |slot: &Slot| {
            slot_plan(&loads, inventory, (group, *slot), copies, pins.get(&(group.table, *slot)))
        };
        rows.extend(slots.iter().map(row));
    }
    for row in &rows {
        for at in &row.members {
            loads.count(*at, row, !row.office.has(loads.id(*at)));
        }
    }
    let mut plan = Plan { lacking: fill(&mut loads, &mut rows), ..Plan::default() };
    for row in rows.iter_mut().filter(|row| !row.is_stuck) {
        if let Some(to) = pins.get(&row.name()) {
            if !pin(&mut loads, row, to) {
                plan.kept_out.entry(row.office.table).or_default().insert(row.slot);
            }
            row.is_fixed = true;
        }
    }
    if inventory.wishes.even {
        loads.spread(&mut rows);
    }
    choose_primaries(&mut loads, &mut rows);
    if inventory.wishes.even {
        // Primaries may also change for slots whose copies are still moving.
        rows.iter_mut().for_each(|row| row.is_fixed = row.is_stuck || pins.contains_key(&row.name()));
        loads.spread_primaries(&mut rows);
    }
    (plan.copies, plan.primaries) = steps(&loads, &rows);
    plan.changed = begin(&loads, &rows);
    plan
}

/// A quick check whether there can be anything to plan.
fn is_needed(map: &Map, inventory: &Inventory) -> bool {
    let is_sound = |node: &String| {
        inventory.nodes.get(node).is_some_and(|node| node.state != NodeState::Gone && !node.leaves)
    };
    inventory.wishes.even
        || !inventory.wishes.moves.is_empty()
        || map.groups().any(|(group, _)| {
            group.members.len() < usize::from(map.copies(group.table, inventory.copies))
                || !(group.next.is_empty() && group.heir.is_none())
                || !group.members.iter().all(is_sound)
        })
}

/// The initial plan for a slot, before any new node is chosen.
fn slot_plan<'m>(
    loads: &NodeLoads,
    inventory: &Inventory,
    (group, slot): (&'m ReplicaGroup, Slot),
    copies: usize,
    pin: Option<&&str>,
) -> SlotPlan<'m> {
    let at = |id: &String| loads.find(id).expect("all nodes of the map have an index");
    let (now, next): (Vec<usize>, Vec<usize>) =
        (group.members.iter().map(at).collect(), group.next.iter().map(at).collect());
    let primary = at(&group.primary);
    // Without a primary there is nothing to copy from.
    let is_stuck = !loads.is(primary, NodeState::There);
    // Copies that have begun go on, if they are still needed.
    let is_wanted = inventory.wishes.even
        || pin.is_some()
        || now.len() < copies
        || now.iter().any(|node| loads.is_bad(*node));
    let begun = if is_wanted { next.clone() } else { Vec::new() };
    let mut members: Vec<usize> = Vec::new();
    for node in begun.into_iter().chain(now.iter().copied()) {
        if members.len() < copies && !members.contains(&node) && !loads.is_bad(node) {
            members.push(node);
        }
    }
    if is_stuck {
        members = if next.is_empty() { now } else { next };
    }
    let target = group.heir.as_ref().map(at).filter(|target| inventory.wishes.even && loads.takes(*target));
    let is_fixed = is_stuck || !group.next.is_empty();
    let bytes = inventory.sizes.of(group.table, slot);
    SlotPlan {
        office: group,
        slot,
        bytes,
        copies,
        members,
        primary: target.unwrap_or(primary),
        is_stuck,
        is_fixed,
    }
}

/// Finds nodes for the missing copies. Returns the slots for which there are too few nodes.
fn fill(loads: &mut NodeLoads, rows: &mut [SlotPlan]) -> TableSlots {
    let (mut lacking, mut last) = (TableSlots::new(), None);
    for row in rows.iter_mut().filter(|row| !row.is_stuck && row.members.len() < row.copies) {
        while row.members.len() < row.copies
            && let Some(node) = loads.best(row, last)
        {
            loads.count(node, row, true);
            row.members.push(node);
            last = Some(node);
        }
        let missing = row.copies - row.members.len();
        if missing > 0 {
            set::add(&mut lacking, row.office.table, &[row.slot].into());
            // A member that is being drained, or may come back some day, is better than no copy.
            let others = row.office.members.iter().filter_map(|id| loads.find(id));
            let mut others: Vec<usize> = others.filter(|node| !row.members.contains(node)).collect();
            others.sort_by_key(|node| loads.is(*node, NodeState::Gone));
            row.members.extend(others.into_iter().take(missing));
            row.is_fixed = true;
        }
    }
    lacking
}

/// Makes a node the primary of a slot. Returns false if that node cannot have a copy.
fn pin(loads: &mut NodeLoads, row: &mut SlotPlan, to: &str) -> bool {
    let Some(to) = loads.find(to).filter(|to| loads.takes(*to)) else { return false };
    if !row.members.contains(&to) {
        // It replaces a member on its machine or in its rack if there is one, and otherwise the primary.
        let conflicts = |from: &usize| {
            (loads.conflicts(row.members.iter().copied().filter(|at| at != from), to), *from != row.primary)
        };
        let Some(from) = row.members.iter().copied().min_by_key(conflicts) else { return false };
        if !loads.has_space(to, row) {
            return false;
        }
        loads.exchange(row, from, to);
    }
    row.primary = to;
    true
}

/// Finds new primaries for the slots whose primary must give them up.
fn choose_primaries(loads: &mut NodeLoads, rows: &mut [SlotPlan]) {
    let (stay, open): (Vec<&mut SlotPlan>, Vec<&mut SlotPlan>) = rows
        .iter_mut()
        .partition(|row| row.is_stuck || row.members.contains(&row.primary) && loads.takes(row.primary));
    stay.iter().for_each(|row| loads.count_primary(row.primary));
    let mut last = None;
    for row in open {
        let target = row.office.heir.as_ref().and_then(|target| loads.find(target));
        let target = target.filter(|target| row.members.contains(target) && loads.takes(*target));
        if let Some(next) = target.or_else(|| loads.best_primary(row, last)) {
            row.primary = next;
            last = Some(next);
        }
        loads.count_primary(row.primary);
    }
}

/// The copies and the leader transfers that are due, grouped by pairs of nodes.
fn steps(loads: &NodeLoads, rows: &[SlotPlan]) -> (Vec<Step>, Vec<Step>) {
    let (mut copies, mut primaries) = (BTreeMap::new(), BTreeMap::new());
    let add =
        |steps: &mut BTreeMap<(String, String), Step>, from: &str, to: &str, row: &SlotPlan, bytes: u64| {
            let step = steps.entry((from.to_owned(), to.to_owned())).or_default();
            (step.from, step.to) = (from.to_owned(), to.to_owned());
            step.bytes += bytes;
            set::add(&mut step.slots, row.office.table, &[row.slot].into());
        };
    for row in rows.iter().filter(|row| !row.is_stuck) {
        let members: Vec<&str> = row.members.iter().map(|at| loads.id(*at)).collect();
        let mut left = row.office.members.iter().filter(|node| !members.contains(&node.as_str()));
        for to in members.iter().filter(|node| !row.office.has(node)) {
            // An empty `from` means that the slot lacks a copy, so no member is replaced.
            let from = left.next().map_or("", String::as_str);
            add(&mut copies, from, to, row, row.bytes);
        }
        let primary = loads.id(row.primary);
        if primary != row.office.primary {
            add(&mut primaries, &row.office.primary, primary, row, 0);
        }
    }
    (copies.into_values().collect(), primaries.into_values().collect())
}

/// The transfers under way, each from a primary to a new node. Those that this plan begins have their size.
#[derive(Default)]
struct Copying<'m>(BTreeMap<(&'m str, &'m str), Option<u64>>);

impl<'m> Copying<'m> {
    /// Begins to copy a slot, unless the nodes involved are busy.
    fn begin(&mut self, row: &SlotPlan<'m>, new: &[&'m str]) -> bool {
        let primary = row.office.primary.as_str();
        let busy = |node: &str| self.0.keys().filter(|(from, to)| *from == node || *to == node).count();
        let more = new.iter().filter(|to| !self.0.contains_key(&(primary, **to))).count();
        // A slot that has lost most of its copies gets all of them at once.
        let may_send = more == 0 || busy(primary) == 0 || busy(primary) + more <= COPIES_MAX;
        let may = |to: &&str| match self.0.get(&(primary, *to)) {
            // Adding slots would restart the transfer that is under way.
            Some(None) => false,
            Some(Some(bytes)) => *bytes < AT_ONCE_BYTES,
            None => may_send && busy(to) < COPIES_MAX,
        };
        if !new.iter().all(may) {
            return false;
        }
        for to in new {
            let begun = self.0.entry((primary, *to)).or_insert(Some(0));
            *begun = begun.map(|bytes| bytes + row.bytes);
        }
        true
    }
}

/// The new replica groups. Changes that are no longer needed are cancelled, those under way go on, and new
/// ones begin up to the limits.
fn begin<'m>(loads: &NodeLoads<'m>, rows: &[SlotPlan<'m>]) -> ChangedGroups {
    let wanted = |row: &SlotPlan<'m>| {
        let mut next: Vec<&'m str> = row.members.iter().map(|at| loads.id(*at)).collect();
        next.sort_unstable();
        if next.iter().eq(row.office.members.iter()) { Vec::new() } else { next }
    };
    let goes_on = |row: &SlotPlan<'m>, next: &[&str]| next.iter().eq(row.office.next.iter());
    let mut copying = Copying::default();
    let mut copies_are_due = false;
    for row in rows.iter().filter(|row| !row.is_stuck) {
        let next = wanted(row);
        copies_are_due |= !next.is_empty();
        if goes_on(row, &next) {
            let joining = row.office.joining().map(|to| ((row.office.primary.as_str(), to.as_str()), None));
            copying.0.extend(joining);
        }
    }
    let mut changed = ChangedGroups::new();
    for row in rows.iter().filter(|row| !row.is_stuck) {
        let (group, primary) = (row.office, loads.id(row.primary));
        let is_member = group.has(primary);
        let must_change = !loads.takes(loads.find(&group.primary).unwrap_or(row.primary))
            || !row.members.iter().any(|at| loads.id(*at) == group.primary)
            || row.is_fixed;
        // Primaries are spread when the copies are where they are to be.
        let target = (primary != group.primary && (must_change || !copies_are_due)).then_some(primary);
        let next = wanted(row);
        let new: Vec<&'m str> = next.iter().copied().filter(|node| !group.has(node)).collect();
        // If the next primary is already a member, it takes over first, so that the new nodes copy from it.
        let may_begin = || !(target.is_some() && is_member);
        let next = match goes_on(row, &next) || next.is_empty() {
            true => next,
            false if may_begin() && copying.begin(row, &new) => next,
            false => Vec::new(),
        };
        // The only copy may get lost, too. So a node that was away and is due to rejoin must not drop its
        // data.
        let is_alone = group.members.len() == 1 && row.copies > 1;
        let next = match next.is_empty() && is_alone {
            true => group.next.iter().map(String::as_str).collect(),
            false => next,
        };
        let target = target.filter(|target| is_member || next.contains(target)).map(str::to_owned);
        let next: Vec<String> = next.into_iter().map(str::to_owned).collect();
        if next != group.next || target != group.heir {
            changed.insert((group.table, row.slot), ReplicaGroup { next, heir: target, ..group.clone() });
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::FIRST;
    use crate::placement::Node;
    use crate::requests::PlacementRequests;
    use crate::space::{Sizes, Space};
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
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
        let spaces: BTreeMap<_, _> =
            nodes.iter().map(|(node, _)| ((*node).to_owned(), space.clone())).collect();
        let nodes = nodes.iter().map(|(node, state)| ((*node).to_owned(), state.clone())).collect();
        let (entries, sizes) = (BTreeMap::new(), Sizes::new(&spaces));
        Inventory {
            copies: 3,
            entries,
            nodes,
            spaces,
            sizes,
            wishes: PlacementRequests::default(),
            revision: 0,
        }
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
        let group = ReplicaGroup {
            next: ["a", "b", "d"].map(str::to_owned).into(),
            ..map.group(FIRST, Slot(0)).clone()
        };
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
            let plan =
                plan(&map, &Inventory { copies: 2, ..inventory(&nodes, PlacementRequests::default()) });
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
                .flat_map(|(group, slots)| {
                    slots.iter().map(move |slot| ((group.table, *slot), arrives(group)))
                })
                .collect();
            map = map.with(map.epoch() + 1, &all);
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
            let inventory =
                Inventory { copies: 3, entries, nodes, spaces, sizes, wishes: requests, revision: 0 };
            let names: Vec<_> = (0..3).map(|at| (name(at), "boot".to_owned())).collect();
            let map = Map::first(60, 3, &names, 0);
            let before = loads(&map, &inventory);
            let (end, rounds) = done(map, &inventory);
            let after = loads(&end, &inventory);
            assert!(after.values().max() <= before.values().max(), "seed {seed}: {before:?} {after:?}");
            for (group, _) in end.groups() {
                let racks: BTreeSet<&String> =
                    group.members.iter().map(|id| &inventory.nodes[id].rack).collect();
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
}
