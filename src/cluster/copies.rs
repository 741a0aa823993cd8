//! Finds out from the map which slots have their copies on the same nodes.

use crate::map::{Map, ReplicaGroup};
use haypile_base::slot::copies::SlotCopies;
use std::collections::BTreeMap;

/// `None` if all slots of each primary have the same replicas, as in a new cluster.
pub fn slot_copies(map: &Map) -> Option<SlotCopies> {
    let (mut copies, mut numbers, mut by_primary) = (SlotCopies::default(), BTreeMap::new(), BTreeMap::new());
    let mut is_needed = false;
    for (group, slots) in map.groups() {
        // The next members count from when they are planned, since they get records from then on. A group
        // with a single copy has no failover.
        let ReplicaGroup { members, next, primary, .. } = group;
        let next = if next.is_empty() || members.len() == 1 && next.len() == 1 { members } else { next };
        let unused = numbers.len() as u32;
        let number = *numbers.entry((members, next)).or_insert(unused);
        is_needed |= *by_primary.entry(primary).or_insert(number) != number;
        copies.set(group.table, slots, number);
    }
    is_needed.then_some(copies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::FIRST;
    use haypile_base::slot::Slot;

    /// Four slots on each node, with slot 1 changed.
    fn changed(nodes: &str, copies: usize, change: impl Fn(&mut ReplicaGroup)) -> Option<SlotCopies> {
        let nodes: Vec<_> = nodes.chars().map(|id| (id.to_string(), id.to_string())).collect();
        let map = Map::first(4 * nodes.len() as u16, copies, &nodes, 0);
        let mut group = map.group(FIRST, Slot(1)).clone();
        change(&mut group);
        slot_copies(&map.with(2, &[((FIRST, Slot(1)), group)].into()))
    }

    #[test]
    fn slots_of_one_primary_differ_by_their_members_and_their_next_members() {
        let differ = |copies: &SlotCopies, slots: [u16; 2]| {
            copies.differ(slots.into_iter().map(|at| (FIRST, Slot(at))))
        };
        assert_eq!(changed("abcd", 3, |_| {}), None);
        assert_eq!(changed("abc", 3, |group| group.primary = "b".into()), None);
        assert_eq!(changed("abc", 1, |group| group.next = vec!["b".into()]), None);
        let elected = changed("abcd", 3, |group| group.primary = "b".into()).unwrap();
        assert!(differ(&elected, [1, 4]) && !differ(&elected, [4, 5]));
        let moving =
            changed("abcd", 3, |group| group.next = ["a", "b", "d"].map(String::from).into()).unwrap();
        assert!(differ(&moving, [0, 1]) && !differ(&moving, [0, 2]));
    }
}
