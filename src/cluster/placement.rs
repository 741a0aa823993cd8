//! Chooses nodes for copies and primaries, by their load, their free space, and which of them share a machine
//! or a rack. Pure.

use crate::map::{Map, ReplicaGroup};
use haypile_base::invariant;
use haypile_base::slot::set::SlotSet;
use haypile_base::slot::{Slot, TableId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The cost of an empty slot, so that slots without data are spread by their number.
const SLOT_BYTES: u64 = 64 << 10;
/// Nothing moves between two nodes whose loads differ by less than this percentage of a fair share.
const DIFFERENCE_MIN: u64 = 5;
/// Neighbouring slots go to the same node as long as the imbalance stays below a fair share divided by this.
const TOGETHER: u64 = 16;
/// A slot gets at most this many new nodes at a time, unless it has lost its copies.
const NEW_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    There,
    /// It sends no heartbeats, but may come back.
    Silent,
    /// It is to be replaced.
    Gone,
}

/// What is known of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub state: NodeState,
    /// It is being drained.
    pub leaves: bool,
    /// The boot id of its machine. Nodes with the same boot id share a machine.
    pub machine: String,
    /// Empty if the rack is unknown.
    pub rack: String,
    /// Its share of all copies, compared with other nodes. Not 0.
    pub weight: u32,
    /// The free bytes that are available for more copies.
    pub room: u64,
}

static UNKNOWN: Node = Node {
    state: NodeState::Gone,
    leaves: false,
    machine: String::new(),
    rack: String::new(),
    weight: 1,
    room: 0,
};

/// What a `SlotPlan` stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit<'m> {
    /// A slot of a spread table.
    Slot,
    /// All slots of a table with the layout `single`, which have one replica group.
    Table(&'m SlotSet),
    /// A slot of such a table that has several groups. Only `NodeLoads::unite` places it.
    Part,
}

/// A slot, or slots that move together, and the nodes that the plan assigns it to.
pub struct SlotPlan<'m> {
    /// The slot's current replica group.
    pub office: &'m ReplicaGroup,
    pub slot: Slot,
    pub bytes: u64,
    /// How many copies it should have.
    pub copies: usize,
    /// The planned members, as indexes into `NodeLoads`. The primary need not be among them yet.
    pub members: Vec<usize>,
    pub primary: usize,
    /// Nothing can be done for the slot now, because its primary is absent.
    pub is_stuck: bool,
    /// Rebalancing must not move it: it is pinned, or is already moving.
    pub is_fixed: bool,
    pub(crate) unit: Unit<'m>,
}

impl SlotPlan<'_> {
    pub fn name(&self) -> (TableId, Slot) {
        (self.office.table, self.slot)
    }

    pub(crate) fn slots(&self) -> SlotSet {
        if let Unit::Table(slots) = self.unit { slots.clone() } else { [self.slot].into() }
    }

    fn is_table(&self) -> bool {
        matches!(self.unit, Unit::Table(_))
    }

    fn cost(&self) -> u64 {
        let count = if let Unit::Table(slots) = self.unit { slots.len() } else { 1 };
        self.bytes + SLOT_BYTES * count as u64
    }
}

/// A node, and the load that the plan gives it.
struct NodeLoad<'p> {
    id: &'p str,
    node: &'p Node,
    cost: u64,
    free_bytes: u64,
    /// The number of slots of spread tables of which it is to be the primary.
    leads: u64,
    /// The number of tables with the layout `single` of which it is to be the primary. These are counted apart:
    /// an idle one would otherwise drive all other primaries off its node.
    tables: u64,
}

/// All nodes, in the order of their ids.
pub struct NodeLoads<'p>(Vec<NodeLoad<'p>>);

impl<'p> NodeLoads<'p> {
    pub fn new(map: &'p Map, nodes: &'p BTreeMap<String, Node>) -> NodeLoads<'p> {
        let named =
            map.groups().flat_map(|(group, _)| group.copies().chain([&group.primary]).chain(&group.heir));
        let ids: BTreeSet<&String> = nodes.keys().chain(named).collect();
        let load = |id: &'p String| {
            let node = nodes.get(id).unwrap_or(&UNKNOWN);
            NodeLoad { id, node, cost: 0, free_bytes: node.room, leads: 0, tables: 0 }
        };
        NodeLoads(ids.into_iter().map(load).collect())
    }

    /// The index of a node that the map or the registry names.
    pub fn find(&self, id: &str) -> Option<usize> {
        self.0.binary_search_by_key(&id, |load| load.id).ok()
    }

    pub fn id(&self, at: usize) -> &'p str {
        self.0[at].id
    }

    pub fn is(&self, at: usize, state: NodeState) -> bool {
        self.0[at].node.state == state
    }

    /// Whether a node must give up its copies.
    pub fn is_bad(&self, at: usize) -> bool {
        self.is(at, NodeState::Gone) || self.0[at].node.leaves
    }

    /// Whether a node may get copies, and be a primary.
    pub fn takes(&self, at: usize) -> bool {
        self.is(at, NodeState::There) && !self.0[at].node.leaves
    }

    pub fn has_space(&self, at: usize, row: &SlotPlan) -> bool {
        self.0[at].free_bytes > row.bytes
    }

    /// Adds a copy to a node's load. `is_new` means that the copy has yet to be made, and needs free space.
    pub fn count(&mut self, at: usize, row: &SlotPlan, is_new: bool) {
        let load = &mut self.0[at];
        load.cost += row.cost();
        load.free_bytes = load.free_bytes.saturating_sub(if is_new { row.bytes } else { 0 });
    }

    pub fn count_primary(&mut self, at: usize) {
        self.0[at].leads += 1;
    }

    /// Counts the primary of a row that stands for a table. From then on only `set_primary` may change it.
    pub(crate) fn count_table(&mut self, row: &SlotPlan) {
        self.0[row.primary].tables += u64::from(row.is_table());
    }

    pub(crate) fn set_primary(&mut self, row: &mut SlotPlan, to: usize) {
        invariant!(self.takes(to) && row.members.contains(&to), "{} can be the primary", self.id(to));
        invariant!(!row.is_table() || self.0[row.primary].tables > 0, "a table's primary was counted");
        self.0[row.primary].tables -= u64::from(row.is_table());
        row.primary = to;
        self.count_table(row);
    }

    /// Replaces the member `from` of a slot by the node `to`.
    pub fn exchange(&mut self, row: &mut SlotPlan, from: usize, to: usize) {
        invariant!(
            row.members.contains(&from) && !row.members.contains(&to),
            "an exchange of {from} for {to} keeps the number of copies: {:?}",
            row.members
        );
        invariant!(self.has_space(to, row), "{} has space for {} bytes", self.id(to), row.bytes);
        self.0[from].cost = self.0[from].cost.saturating_sub(row.cost());
        self.count(to, row, true);
        row.members.retain(|member| *member != from);
        row.members.push(to);
    }

    /// Whether another copy of a slot may move.
    fn may_move(&self, row: &SlotPlan) -> bool {
        let new = row.members.iter().filter(|at| !row.office.has(self.id(**at))).count();
        !row.is_fixed && new < NEW_MAX
    }

    /// How many of `members` share a machine with the node `at`, and how many share a rack.
    pub fn conflicts(&self, members: impl Iterator<Item = usize>, at: usize) -> (usize, usize) {
        let own = self.0[at].node;
        members.filter(|member| *member != at).fold((0, 0), |(machines, racks), member| {
            let node = self.0[member].node;
            let is_near = !own.rack.is_empty() && node.rack == own.rack;
            (machines + usize::from(node.machine == own.machine), racks + usize::from(is_near))
        })
    }

    /// The least loaded node that has space for the slot, if possible on another machine and in another rack
    /// than its members. `last` is the node that got the previous slot.
    pub fn best(&self, row: &SlotPlan, last: Option<usize>) -> Option<usize> {
        let may = |at: &usize| self.takes(*at) && !row.members.contains(at) && self.has_space(*at, row);
        let conflicts = |at: usize| self.conflicts(row.members.iter().copied(), at);
        let best = (0..self.0.len()).filter(may).min_by_key(|at| (conflicts(*at), self.filled(*at)))?;
        let slack = self.mean(|load| load.cost) / TOGETHER;
        let is_as_good =
            |at: &usize| conflicts(*at) == conflicts(best) && self.filled(*at) <= self.filled(best) + slack;
        Some(last.filter(may).filter(is_as_good).unwrap_or(best))
    }

    /// The member that should become the primary: the one that leads the fewest slots, if possible one that
    /// already has a copy. `last` is the node that got the previous slot.
    pub fn best_primary(&self, row: &SlotPlan, last: Option<usize>) -> Option<usize> {
        let is_new = |at: usize| !row.office.has(self.id(at));
        let may = |at: &usize| self.takes(*at) && row.members.contains(at);
        if row.is_table() {
            return row
                .members
                .iter()
                .copied()
                .filter(may)
                .min_by_key(|at| (is_new(*at), self.tables(*at, 1)));
        }
        let best = row.members.iter().copied().filter(may).min_by_key(|at| (is_new(*at), self.leads(*at)))?;
        let slack = self.mean(|load| load.leads) / TOGETHER;
        let is_as_good =
            |at: &usize| is_new(*at) == is_new(best) && self.leads(*at) <= self.leads(best) + slack;
        Some(last.filter(may).filter(is_as_good).unwrap_or(best))
    }

    /// A node's load, divided by its weight.
    fn filled(&self, at: usize) -> u64 {
        by_weight(self.0[at].cost, self.0[at].node)
    }

    fn leads(&self, at: usize) -> u64 {
        by_weight(self.0[at].leads, self.0[at].node)
    }

    /// A node's tables and `more`, divided by its weight.
    fn tables(&self, at: usize, more: u64) -> u64 {
        // The factor keeps the rounding from making small counts equal.
        by_weight((self.0[at].tables + more) << 20, self.0[at].node)
    }

    /// The weighted mean of `what` over all nodes that accept copies.
    fn mean(&self, what: impl Fn(&NodeLoad) -> u64) -> u64 {
        let taking = (0..self.0.len()).filter(|at| self.takes(*at)).map(|at| &self.0[at]);
        let (all, weights) = taking.fold((0, 0), |(all, weights), load| {
            (all + u128::from(what(load)), weights + u128::from(load.node.weight))
        });
        (all * u128::from(UNIT) / weights.max(1)) as u64
    }

    /// Moves copies until no node has much more than another. Fixed slots stay.
    pub fn spread(&mut self, rows: &mut [SlotPlan]) {
        for row in rows.iter_mut() {
            self.separate(row);
        }
        while self.pairs(|load| load.cost).into_iter().any(|(from, to)| {
            let amounts = self.surplus(from, to, |load| load.cost);
            amounts.into_iter().any(|most| self.shift(rows, from, to, most))
        }) {}
    }

    /// Moves apart copies that share a machine or a rack, if there is a better node.
    fn separate(&mut self, row: &mut SlotPlan) {
        for from in row.members.clone() {
            let now = self.conflicts(row.members.iter().copied(), from);
            let others = || row.members.iter().copied().filter(|member| *member != from);
            let may = |at: &usize| self.takes(*at) && !row.members.contains(at) && self.has_space(*at, row);
            let best = (0..self.0.len())
                .filter(may)
                .map(|at| (self.conflicts(others(), at), self.filled(at), at))
                .min()
                .filter(|(conflicts, ..)| *conflicts < now);
            if let Some((.., to)) = best.filter(|_| self.may_move(row)) {
                self.exchange(row, from, to);
            }
        }
    }

    /// Pairs of nodes of which the first has much more than the second, the greatest difference first.
    fn pairs(&self, what: impl Fn(&NodeLoad) -> u64) -> Vec<(usize, usize)> {
        let has = |at: usize| by_weight(what(&self.0[at]), self.0[at].node);
        let taking: Vec<usize> = (0..self.0.len()).filter(|at| self.takes(*at)).collect();
        let least = self.mean(&what) * DIFFERENCE_MIN / 100;
        let of = |from: &usize| {
            let from = *from;
            taking.iter().map(move |to| (from, *to))
        };
        let mut pairs: Vec<_> =
            taking.iter().flat_map(of).filter(|(from, to)| has(*from) > has(*to) + least).collect();
        pairs.sort_by_key(|(from, to)| Reverse(has(*from) - has(*to)));
        pairs
    }

    /// Two limits for how much `from` may give to `to`. The first stops when either node reaches its fair
    /// share. The second, for when no slot fits the first, stops when both have the same weighted load.
    fn surplus(&self, from: usize, to: usize, what: impl Fn(&NodeLoad) -> u64) -> [u64; 2] {
        let mean = u128::from(self.mean(&what));
        let of = |at: usize| {
            let (has, weight) = (u128::from(what(&self.0[at])), u128::from(self.0[at].node.weight));
            (has, weight, mean * weight / u128::from(UNIT))
        };
        let ((has, weight, share), (lacks, other, its_share)) = (of(from), of(to));
        let until_fair = has.saturating_sub(share).min(its_share.saturating_sub(lacks));
        let until_equal = (has * other).saturating_sub(lacks * weight) / (weight + other);
        [until_fair as u64, until_equal as u64]
    }

    /// Moves copies from one node to another. Returns false if none may move.
    fn shift(&mut self, rows: &mut [SlotPlan], from: usize, to: usize, mut rest: u64) -> bool {
        let mut has_moved = false;
        // Try slots of other primaries first, since moving those needs no leader transfer.
        for is_led in [false, true] {
            for row in rows.iter_mut().filter(|row| !row.is_fixed && (row.primary == from) == is_led) {
                // `spread_tables` has chosen the primary of a table.
                let may = !(is_led && row.is_table())
                    && row.cost() <= rest
                    && row.members.contains(&from)
                    && !row.members.contains(&to)
                    && self.has_space(to, row);
                let others = || row.members.iter().copied().filter(|member| *member != from);
                if may && self.conflicts(others(), to) <= self.conflicts(others(), from) && self.may_move(row)
                {
                    rest -= row.cost();
                    self.exchange(row, from, to);
                    has_moved = true;
                }
            }
        }
        has_moved
    }

    /// Changes who is primary among the members, until no node leads many more slots than another.
    pub fn spread_primaries(&mut self, rows: &mut [SlotPlan]) {
        while self.pairs(|load| load.leads).into_iter().any(|(from, to)| {
            let amounts = self.surplus(from, to, |load| load.leads);
            amounts.into_iter().any(|most| self.shift_primaries(rows, from, to, most))
        }) {}
    }

    fn shift_primaries(&mut self, rows: &mut [SlotPlan], from: usize, to: usize, most: u64) -> bool {
        let movable = rows.iter_mut().filter(|row| !row.is_fixed && row.unit == Unit::Slot);
        let may = movable.filter(|row| row.primary == from && row.members.contains(&to));
        let mut moved = 0;
        for row in may.take(most as usize) {
            row.primary = to;
            moved += 1;
        }
        invariant!(self.0[from].leads >= moved, "the slots that {} leads were counted", self.id(from));
        self.0[from].leads -= moved;
        self.0[to].leads += moved;
        moved > 0
    }
}

/// Tables with the layout `single`.
impl NodeLoads<'_> {
    /// Gives tables other primaries, until no node leads two more than another. A node that has no copy of a
    /// table gets the one of its primary.
    pub(crate) fn spread_tables(&mut self, rows: &mut [SlotPlan]) {
        let mut rows: Vec<&mut SlotPlan> =
            rows.iter_mut().filter(|row| row.is_table() && !row.is_fixed).collect();
        loop {
            let all = (0..rows.len()).flat_map(|row| (0..self.0.len()).map(move |to| (row, to)));
            let best =
                all.filter(|(row, to)| self.may_lead_instead(rows[*row], *to)).min_by_key(|(row, to)| {
                    let row = &*rows[*row];
                    (
                        self.tables(*to, 1),
                        Reverse(self.tables(row.primary, 0)),
                        !row.members.contains(to),
                        row.bytes,
                    )
                });
            let Some((row, to)) = best else { return };
            let (from, row) = (rows[row].primary, &mut *rows[row]);
            if !row.members.contains(&to) {
                self.exchange(row, from, to);
            }
            self.set_primary(row, to);
        }
    }

    /// Whether the node `to` can be the primary of a table, and tables would be spread more evenly then.
    fn may_lead_instead(&self, row: &SlotPlan, to: usize) -> bool {
        let from = row.primary;
        let conflicts = |at| self.conflicts(row.members.iter().copied().filter(|member| *member != from), at);
        let may_copy = || {
            row.members.contains(&from)
                && self.has_space(to, row)
                && self.may_move(row)
                && conflicts(to) <= conflicts(from)
        };
        self.takes(from)
            && self.takes(to)
            && self.tables(to, 1) < self.tables(from, 0)
            && (row.members.contains(&to) || may_copy())
    }

    /// Plans the same primary and members for all slots of a table, so that little has to be copied. `pin` is
    /// the primary that an operator wants. Returns false if no node can be the primary.
    ///
    /// What has moved already counts in favour of a node, so the choice stays the same from plan to plan.
    pub(crate) fn unite(&mut self, rows: &mut [SlotPlan], pin: Option<usize>, keeps_primary: bool) -> bool {
        // For each node: the slots that it leads, those that it has, and the bytes that it lacks.
        let share = |at: usize| {
            let id = self.id(at);
            let leads =
                rows.iter().filter(|row| row.office.heir.as_ref().unwrap_or(&row.office.primary) == id);
            let lacks = || rows.iter().filter(|row| row.office.copies().all(|node| node != id));
            (leads.count(), rows.len() - lacks().count(), lacks().map(|row| row.bytes).sum::<u64>())
        };
        let shares: Vec<(usize, usize, u64)> = (0..self.0.len()).map(share).collect();
        let has_all = |at: usize| shares[at].1 == rows.len();
        let may = |at: &usize| self.takes(*at) && (has_all(*at) || self.0[*at].free_bytes > shares[*at].2);
        let rank = |at: &usize| {
            let (leads, has, _) = shares[*at];
            (Some(*at) != pin, leads < rows.len(), has == 0, self.tables(*at, 1), Reverse((leads, has)))
        };
        let primary = match keeps_primary {
            true => self.find(&rows[0].office.primary),
            false => (0..self.0.len()).filter(may).min_by_key(rank),
        };
        let Some(primary) = primary else { return false };
        let mut members = vec![primary];
        while members.len() < rows[0].copies {
            // A silent node keeps what it has, since it may come back.
            let is_free =
                |at: &usize| !members.contains(at) && (may(at) || has_all(*at) && !self.is_bad(*at));
            let rank = |at: &usize| {
                (self.conflicts(members.iter().copied(), *at), Reverse(shares[*at].1), self.filled(*at))
            };
            let Some(next) = (0..self.0.len()).filter(is_free).min_by_key(rank) else { break };
            members.push(next);
        }
        self.0[primary].tables += 1;
        for row in rows.iter_mut().filter(|row| !row.is_stuck) {
            (row.members, row.primary) = (members.clone(), primary);
        }
        true
    }
}

const UNIT: u64 = 100;

fn by_weight(amount: u64, node: &Node) -> u64 {
    (u128::from(amount) * u128::from(UNIT) / u128::from(node.weight.max(1))) as u64
}
