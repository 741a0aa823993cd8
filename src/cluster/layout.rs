//! Tables with the layout `single`, all of whose slots have one primary. Pure.
//!
//! Such a table normally has one replica group, so every change of its members or its primary covers all
//! slots. But after a crash, different voters may have the newest records of different slots. The election
//! then *splits* the table: each slot goes to a voter with its newest record, as in any table. No node serves
//! a split table. Its other primaries hand their slots to the one that has the most, and the map merges the
//! groups again. All of that follows from the map alone, so it goes on after any further crash.

use crate::entries::Entry;
use crate::invariants::check_next_group;
use crate::map::{Map, ReplicaGroup};
use crate::membership::{self, Alive};
use haypile_base::config::Layout;
use haypile_base::invariant;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The layout of a new cluster's first table.
///
/// # Errors
/// The nodes do not agree. The text names two of them.
pub fn of_first_table<'e>(nodes: impl Iterator<Item = &'e Entry>) -> Result<Layout, String> {
    let is_single = |entry: &&Entry| entry.layout.as_deref() == Some(Layout::Single.word());
    let (single, spread): (Vec<&Entry>, Vec<&Entry>) = nodes.partition(is_single);
    let Some(single) = single.first() else { return Ok(Layout::Spread) };
    let Some(other) = spread.first() else { return Ok(Layout::Single) };
    let has =
        if other.is_earlier_version() { "an earlier version, which knows no layouts" } else { "spread" };
    Err(format!(
        "{} has cluster_layout single, and {} has {has}: the cluster begins when they agree",
        single.address, other.address
    ))
}

/// The layout of a table, as operators see it.
pub(crate) fn shown(map: &Map, table: TableId) -> &'static str {
    match map.layout(table) {
        Layout::Single if !map.is_single(table) => "becoming single",
        layout => layout.word(),
    }
}

/// Checks that these slots may get another primary without the rest of their table.
///
/// # Errors
/// They are a part of a table with the layout `single`.
pub fn may_move(map: &Map, table: TableId, slots: &SlotSet) -> Result<(), String> {
    let count = map.slots_in(table);
    if map.layout(table) == Layout::Spread || slots.len() == usize::from(count) {
        return Ok(());
    }
    let (table, all) = (table.0, set::shown(&set::all(count)));
    Err(format!("table {table} has the layout single, so its slots move only together: name {all}"))
}

/// The node that is to get all slots of a split table. None if the table is not split.
///
/// It is the primary with the most slots, which stays true while it gets more.
pub fn collector(map: &Map, table: TableId) -> Option<&String> {
    let mut led: BTreeMap<&String, usize> = BTreeMap::new();
    for (group, slots) in map.groups_of(table).filter(|_| map.is_single(table)) {
        *led.entry(&group.primary).or_default() += slots.len();
    }
    let most = led.iter().min_by_key(|(_, count)| Reverse(**count));
    most.filter(|_| led.len() > 1).map(|(node, _)| *node)
}

/// Like `membership::due`, and also the changes that give a table with the layout `single` one replica group.
pub fn due(
    map: &Map,
    group: &ReplicaGroup,
    alive: &Alive,
    has_arrived: impl Fn(&str) -> bool,
) -> Option<ReplicaGroup> {
    let next = match collector(map, group.table) {
        Some(to) if *to == group.primary || !alive.nodes.contains(&**to) => None,
        Some(to) => step_towards(group, to, has_arrived(to)),
        None => membership::due(group, alive, has_arrived).or_else(|| with_common_witness(map, group, alive)),
    };
    next.inspect(|next| check_next_group(group, next))
}

/// The next step in making the node `to` the primary of a group.
fn step_towards(group: &ReplicaGroup, to: &String, has_arrived: bool) -> Option<ReplicaGroup> {
    let sorted = |nodes: BTreeSet<&String>| nodes.into_iter().cloned().collect();
    if group.copies().all(|node| node != to) {
        return Some(ReplicaGroup { next: sorted(group.copies().chain([to]).collect()), ..group.clone() });
    }
    let mut next = ReplicaGroup { primary: to.clone(), heir: None, ..group.clone() };
    if !group.has(to) {
        // It takes the primary's place, so the number of voters stays odd. The primary keeps its data if it is
        // among the next members.
        next.members =
            sorted(group.members.iter().filter(|node| **node != group.primary).chain([to]).collect());
        if group.witness.as_ref() == Some(to) {
            next.witness = Some(group.primary.clone());
        }
    }
    has_arrived.then_some(next)
}

/// The group with the witness of its table's first slot, if nothing else keeps the two groups apart.
fn with_common_witness(map: &Map, group: &ReplicaGroup, alive: &Alive) -> Option<ReplicaGroup> {
    let (first, _) = map.groups_of(group.table).min_by_key(|(_, slots)| slots.first())?;
    let is_due = map.layout(group.table) == Layout::Single
        && (&first.primary, &first.members) == (&group.primary, &group.members)
        && first.witness != group.witness
        // Otherwise that witness is about to be replaced.
        && membership::due(first, alive, |_| false).is_none()
        && first.witness.as_ref().is_some_and(|witness| alive.nodes.contains(&**witness));
    is_due.then(|| ReplicaGroup { witness: first.witness.clone(), ..group.clone() })
}

/// The roles by which a node treats clients, if they differ from its `roles` in replication. Where the slots
/// of one of the `single` tables would send commands different ways, all of them are undecided, so commands
/// are retried here until the table has one primary. `own` is the node's address.
pub fn roles_for_clients(
    roles: &Assignment,
    single: &BTreeSet<TableId>,
    own: &Arc<Peer>,
) -> Option<Assignment> {
    let mut changed: Option<Assignment> = None;
    for table in single {
        let all = set::all(roles.slots(*table).unwrap_or(0));
        let mut ways = all.iter().map(|slot| match roles.role(*table, *slot) {
            Role::Primary => None,
            Role::Absent => Some(own),
            Role::Follows(peer) | Role::Moved(peer) | Role::Leaving(peer) => Some(peer),
        });
        if ways.next().is_some_and(|first| ways.any(|way| way != first)) {
            changed.get_or_insert_with(|| roles.clone()).set(*table, &all, &Role::Leaving(own.clone()));
        }
    }
    changed
}

/// The tables that clients cannot always use, although each slot has a primary.
#[derive(Default, PartialEq, Eq)]
pub struct RestrictedTables {
    single: BTreeSet<TableId>,
    pub restoring: BTreeSet<TableId>,
}

impl RestrictedTables {
    pub fn of(map: &Map) -> RestrictedTables {
        RestrictedTables {
            single: map.tables().filter(|table| map.is_single(*table)).collect(),
            restoring: map
                .tables()
                .filter(|table| map.restore_of(*table).is_some() || map.is_copying(*table))
                .collect(),
        }
    }

    /// Like `roles_for_clients`. The slots of a table that is being restored are undecided too.
    pub fn roles_for_clients(&self, roles: &Assignment, own: &Arc<Peer>) -> Option<Assignment> {
        let mut changed = roles_for_clients(roles, &self.single, own);
        for (table, slots) in self.restoring.iter().filter_map(|table| Some((*table, roles.slots(*table)?))) {
            changed.get_or_insert_with(|| roles.clone()).set(
                table,
                &set::all(slots),
                &Role::Leaving(own.clone()),
            );
        }
        let served = || changed.as_ref().unwrap_or(roles).own();
        invariant!(
            served().iter().all(|(table, slots)| !self.single.contains(table)
                || roles.slots(*table) == Some(slots.len() as u16)),
            "no node serves a part of a table with the layout single"
        );
        invariant!(
            served().keys().all(|table| !self.restoring.contains(table)),
            "no node serves a table that is being restored"
        );
        changed
    }
}

#[cfg(test)]
mod tests;
