//! What must hold between a map or a replica group and the next one.

use crate::map::{Map, ReplicaGroup};
use haypile_base::invariant;
use haypile_base::slot::{Slot, TableId, set};
use std::collections::BTreeMap;

/// For looking up many slots, because `Map::group` looks through the groups of all tables.
pub(crate) fn groups_by_slot(map: &Map) -> BTreeMap<(TableId, Slot), &ReplicaGroup> {
    map.groups()
        .flat_map(|(group, slots)| slots.iter().map(move |slot| ((group.table, *slot), group)))
        .collect()
}

/// `next` is about to replace `map` in the registry.
pub(crate) fn check_next_map(map: &Map, next: &Map) {
    for table in map.tables().filter(|table| next.has_table(*table)) {
        invariant!(map.slots_in(table) == next.slots_in(table), "{table:?} keeps its number of slots");
    }
    let groups = groups_by_slot(next);
    let (confirmed, levels) = (set::without(map.unconfirmed(), next.unconfirmed()), next.levels());
    for (table, slot) in set::each(&confirmed).filter(|(table, _)| levels.get(table) > Some(&0)) {
        let (group, copies) = (groups[&(table, slot)], usize::from(next.copies(table, 0)));
        invariant!(group.members.len() >= copies, "a slot is `majority` only with all copies: {group:?}");
    }
    for (old, slots) in map.groups() {
        for new in slots.iter().filter_map(|slot| groups.get(&(old.table, *slot))) {
            let is_new_term = new.epoch == next.epoch();
            assert!(new.epoch >= old.epoch, "a slot's term never falls: {old:?} to {new:?}");
            assert!(new.primary == old.primary || is_new_term, "a term has one primary: {old:?} to {new:?}");
            let is_alone = old.members.len() == 1 || new.members.len() == 1;
            invariant!(
                new.start == old.start || is_new_term || is_alone,
                "a primary that has rebooted needs an election: {old:?} to {new:?}"
            );
            let is_odd = |group: &ReplicaGroup| group.voters().count() % 2 == 1;
            invariant!(is_odd(new) || !is_odd(old), "the number of voters stays odd: {old:?} to {new:?}");
        }
    }
}

/// The primary of `old` finds the change to `new` due.
pub(crate) fn check_next_group(old: &ReplicaGroup, new: &ReplicaGroup) {
    invariant!(new != old, "slots are not paused again and again for no change: {old:?}");
    invariant!(new.has(&new.primary), "the next primary is a member: {old:?} to {new:?}");
    invariant!(new.witness.iter().all(|node| !new.has(node)), "no node votes twice: {old:?} to {new:?}");
    invariant!(
        new.members.iter().all(|member| old.copies().any(|node| node == member)),
        "a node copies slots before it becomes their member: {old:?} to {new:?}"
    );
}
