//! The planner: decides which nodes get copies in place of lost or drained ones, and which copies and
//! primaries move at an operator's request.
//!
//! Pure. Its result is the desired state (`ReplicaGroup::next` and `ReplicaGroup::heir`). That depends only
//! on the map and the inventory, so a new cluster leader carries on where the last one stopped.

use crate::inventory::Inventory;
use crate::layout::collector;
use crate::map::{ChangedGroups, Map, ReplicaGroup};
use crate::placement::{NodeLoads, NodeState, SlotPlan, Unit};
use haypile_base::config::Layout;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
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
    let (mut plan, mut rows) = (Plan::default(), Vec::new());
    // Where the parts of a table go depends on the load that the other tables make.
    let (in_parts, others): (Vec<TableId>, Vec<TableId>) =
        map.tables().partition(|table| is_in_parts(map, *table));
    for table in others.into_iter().chain(in_parts) {
        let mut of_table = first_rows(map, table, &loads, inventory, &pins);
        if is_in_parts(map, table) && of_table.iter().any(|row| !row.is_stuck) {
            let pin = pin_of(&pins, &of_table[0]).and_then(|to| loads.find(to));
            // Another primary for some of its groups would keep clients waiting.
            if !loads.unite(&mut of_table, pin, map.is_single(table)) {
                plan.kept_out.insert(table, set::all(map.slots_in(table)));
            }
        }
        for row in &of_table {
            loads.count_table(row);
            row.members.iter().for_each(|at| loads.count(*at, row, !row.office.has(loads.id(*at))));
        }
        rows.append(&mut of_table);
    }
    invariant!(
        rows.iter().map(|row| row.slots().len()).sum::<usize>() == set::count(&map.all()),
        "each slot is planned once"
    );
    plan.lacking = fill(&mut loads, &mut rows);
    for row in rows.iter_mut().filter(|row| !row.is_stuck && row.unit != Unit::Part) {
        if let Some(to) = pin_of(&pins, row) {
            if !pin(&mut loads, row, to) {
                set::add(&mut plan.kept_out, row.office.table, &row.slots());
            }
            row.is_fixed = true;
        }
    }
    if inventory.wishes.even {
        loads.spread_tables(&mut rows);
        loads.spread(&mut rows);
    }
    choose_primaries(&mut loads, &mut rows);
    if inventory.wishes.even {
        // Primaries may also change for slots whose copies are still moving.
        for row in rows.iter_mut().filter(|row| row.unit != Unit::Part) {
            row.is_fixed = row.is_stuck || pin_of(&pins, row).is_some();
        }
        loads.spread_primaries(&mut rows);
    }
    (plan.copies, plan.primaries) = steps(&loads, &rows);
    plan.changed = begin(&loads, &rows);
    if knobs::are_on() {
        check(map, inventory, &plan.changed);
    }
    plan
}

fn check(map: &Map, inventory: &Inventory, changed: &ChangedGroups) {
    let running = |id: &String| inventory.nodes.get(id).filter(|node| node.state == NodeState::There);
    for ((table, slot), new) in changed {
        let (old, copies) = (map.group(*table, *slot), usize::from(map.copies(*table, inventory.copies)));
        invariant!(
            *old == ReplicaGroup { next: old.next.clone(), heir: old.heir.clone(), ..new.clone() },
            "only a primary or an election changes voters and terms: {old:?} to {new:?}"
        );
        invariant!(new != old, "the planner does not write the same map again and again: {old:?}");
        invariant!(running(&old.primary).is_some(), "slots move only from a running primary: {new:?}");
        invariant!(
            new.heir.iter().all(|to| *to != new.primary && new.copies().any(|node| node == to)),
            "a leader transfer goes to another copy: {new:?}"
        );
        invariant!(
            new.next.is_empty()
                || new.next == old.next
                || (copies.min(old.members.len())..=copies).contains(&new.next.len()),
            "a change leads towards {copies} copies: {new:?}"
        );
        for id in new.joining().filter(|id| !old.next.contains(id)) {
            invariant!(running(id).is_some_and(|node| !node.leaves), "{id} takes copies: {new:?}");
        }
    }
    for (table, slots) in set::of(changed.keys().copied()) {
        invariant!(
            !map.is_single(table)
                || is_in_parts(map, table)
                || slots.len() == usize::from(map.slots_in(table)),
            "{table:?} has the layout single, and moves as a whole"
        );
    }
}

type Pins<'r> = BTreeMap<(TableId, Slot), &'r str>;

/// The primary that an operator wants for a row. A request for some slots of a table with the layout `single`
/// is from before it had that layout, and moves all of them.
fn pin_of<'r>(pins: &Pins<'r>, row: &SlotPlan) -> Option<&'r str> {
    let table = row.office.table;
    match row.unit {
        Unit::Slot => pins.get(&row.name()).copied(),
        _ => pins.range((table, Slot(0))..=(table, Slot(u16::MAX))).next().map(|(_, to)| *to),
    }
}

/// Whether a table has the layout `single`, and several replica groups.
fn is_in_parts(map: &Map, table: TableId) -> bool {
    map.layout(table) == Layout::Single && map.groups_of(table).count() > 1
}

/// The initial plans for all slots of a table.
fn first_rows<'m>(
    map: &'m Map,
    table: TableId,
    loads: &NodeLoads,
    inventory: &Inventory,
    pins: &Pins,
) -> Vec<SlotPlan<'m>> {
    let copies = usize::from(map.copies(table, inventory.copies));
    // The primaries of a split table bring it together themselves.
    let (is_split, mut rows) = (collector(map, table).is_some(), Vec::new());
    for (group, slots) in map.groups_of(table) {
        let (unit, count) = match map.layout(table) {
            Layout::Spread => (Unit::Slot, slots.len()),
            Layout::Single if is_in_parts(map, table) => (Unit::Part, slots.len()),
            Layout::Single => (Unit::Table(slots), 1),
        };
        let row = |slot: &Slot| slot_plan(loads, inventory, (group, *slot, unit), (copies, is_split), pins);
        rows.extend(slots.iter().take(count).map(row));
    }
    rows
}

/// A quick check whether there can be anything to plan.
fn is_needed(map: &Map, inventory: &Inventory) -> bool {
    let is_sound = |node: &String| {
        inventory.nodes.get(node).is_some_and(|node| node.state != NodeState::Gone && !node.leaves)
    };
    inventory.wishes.even
        || !inventory.wishes.moves.is_empty()
        || map.tables().any(|table| is_in_parts(map, table))
        || map.groups().any(|(group, _)| {
            group.members.len() != usize::from(map.copies(group.table, inventory.copies))
                || !(group.next.is_empty() && group.heir.is_none())
                || !group.members.iter().all(is_sound)
        })
}

/// The initial plan for a slot, before any new node is chosen.
fn slot_plan<'m>(
    loads: &NodeLoads,
    inventory: &Inventory,
    (group, slot, unit): (&'m ReplicaGroup, Slot, Unit<'m>),
    (copies, is_split): (usize, bool),
    pins: &Pins,
) -> SlotPlan<'m> {
    let at = |id: &String| loads.find(id).expect("all nodes of the map have an index");
    let (now, next): (Vec<usize>, Vec<usize>) =
        (group.members.iter().map(at).collect(), group.next.iter().map(at).collect());
    let primary = at(&group.primary);
    // Without a primary there is nothing to copy from.
    let is_stuck = is_split || !loads.is(primary, NodeState::There);
    let is_fixed = is_stuck || !group.next.is_empty() || unit == Unit::Part;
    let size = |slot: &Slot| inventory.sizes.of(group.table, *slot);
    let bytes = if let Unit::Table(slots) = unit { slots.iter().map(size).sum() } else { size(&slot) };
    let target = group.heir.as_ref().map(at).filter(|target| inventory.wishes.even && loads.takes(*target));
    let (primary, members) = (target.unwrap_or(primary), Vec::new());
    let row = SlotPlan { office: group, slot, bytes, copies, members, primary, is_stuck, is_fixed, unit };
    // Copies that have begun go on, if they are still needed.
    let is_wanted = inventory.wishes.even
        || pin_of(pins, &row).is_some()
        || now.len() < copies
        || now.iter().any(|node| loads.is_bad(*node));
    let begun = if is_wanted { next.clone() } else { Vec::new() };
    let mut members: Vec<usize> = Vec::new();
    for node in [begun, now.clone()].into_iter().flat_map(|nodes| without_surplus(loads, &row, nodes)) {
        if members.len() < copies && !members.contains(&node) && !loads.is_bad(node) {
            members.push(node);
        }
    }
    if is_stuck {
        members = if next.is_empty() { now } else { next };
    }
    SlotPlan { members, ..row }
}

/// Of more nodes than a slot should have copies, those that stay: the primary, and then nodes that answer, on other
/// machines and in other racks. Among equals, those after the primary stay, as in a new table, so that all lose alike.
fn without_surplus(loads: &NodeLoads, row: &SlotPlan, mut nodes: Vec<usize>) -> Vec<usize> {
    if nodes.len() <= row.copies {
        return nodes;
    }
    for kept in 0..row.copies {
        let (staying, open) = nodes.split_at_mut(kept);
        open.sort_by_key(|at| {
            let conflicts = loads.conflicts(staying.iter().copied(), *at);
            (
                loads.is_bad(*at),
                *at != row.primary,
                !loads.takes(*at),
                conflicts,
                at.wrapping_sub(row.primary),
            )
        });
    }
    nodes.truncate(row.copies);
    nodes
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
            set::add(&mut lacking, row.office.table, &row.slots());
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
    loads.set_primary(row, to);
    true
}

/// Finds new primaries for the slots whose primary must give them up.
fn choose_primaries(loads: &mut NodeLoads, rows: &mut [SlotPlan]) {
    let (stay, open): (Vec<&mut SlotPlan>, Vec<&mut SlotPlan>) = rows
        .iter_mut()
        .filter(|row| row.unit != Unit::Part)
        .partition(|row| row.is_stuck || row.members.contains(&row.primary) && loads.takes(row.primary));
    stay.iter().filter(|row| row.unit == Unit::Slot).for_each(|row| loads.count_primary(row.primary));
    let mut last = None;
    for row in open {
        let target = row.office.heir.as_ref().and_then(|target| loads.find(target));
        let target = target.filter(|target| row.members.contains(target) && loads.takes(*target));
        if let Some(next) = target.or_else(|| loads.best_primary(row, last)) {
            loads.set_primary(row, next);
            last = Some(next);
        }
        if row.unit == Unit::Slot {
            loads.count_primary(row.primary);
        }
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
            set::add(&mut step.slots, row.office.table, &row.slots());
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
        invariant!(next.is_sorted_by(|a, b| a < b), "no node is planned to have two copies: {next:?}");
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
            let next = ReplicaGroup { next, heir: target, ..group.clone() };
            changed.extend(row.slots().into_iter().map(|slot| ((group.table, slot), next.clone())));
        }
    }
    changed
}

#[cfg(test)]
mod tests;
