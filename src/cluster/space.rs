//! The free space of nodes and the sizes of their slots. Each node writes these to the registry now and then,
//! for the planner. Pure.

use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// At most this many unusually large slots are listed individually.
const HEAVY_MAX: usize = 64;

/// Smaller slots are not worth listing.
const HEAVY_MIN_BYTES: u64 = 1 << 20;
/// The planner sums the sizes that other nodes report, so it takes no slot for larger than this.
const SLOT_MAX_BYTES: u64 = 1 << 42;

/// What a node reports about its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// The free bytes that are available for more copies.
    pub room: u64,
    /// The rate at which it copies or last copied, in bytes a second. 0 if unknown.
    pub rate: u64,
    /// The size of a typical slot, by table.
    each: BTreeMap<TableId, u64>,
    /// Slots that take more than twice the mean.
    heavy: Vec<(TableId, u16, u64)>,
}

impl Space {
    /// `sizes` lists the slots that have data. `counts` is the number of all slots on this node, by table.
    pub fn new(
        room: u64,
        rate: u64,
        sizes: &[(TableId, Slot, u64)],
        counts: &BTreeMap<TableId, usize>,
    ) -> Space {
        let mut heavy: Vec<(TableId, u16, u64)> = Vec::new();
        let mut each = BTreeMap::new();
        for (table, count) in counts {
            let of_table = || sizes.iter().filter(|(of, ..)| of == table);
            let all: u64 = of_table().map(|(.., bytes)| bytes).sum();
            let mean = all / (*count).max(1) as u64;
            let before = heavy.len();
            heavy.extend(
                of_table()
                    .filter(|(.., bytes)| *bytes > HEAVY_MIN_BYTES.max(2 * mean))
                    .map(|(of, slot, bytes)| (*of, slot.0, *bytes)),
            );
            let named: u64 = heavy[before..].iter().map(|(.., bytes)| bytes).sum();
            let others = count.saturating_sub(heavy.len() - before).max(1);
            each.insert(*table, rounded((all - named) / others as u64));
        }
        heavy.sort_by_key(|(.., bytes)| std::cmp::Reverse(*bytes));
        heavy.truncate(HEAVY_MAX);
        heavy.iter_mut().for_each(|(.., bytes)| *bytes = rounded(*bytes));
        heavy.sort_unstable();
        Space { room: rounded(room), rate: rounded(rate), each, heavy }
    }
}

/// Keeps the four most significant bits, so that small changes do not cause a write to the registry.
fn rounded(number: u64) -> u64 {
    let rest = (u64::BITS - number.leading_zeros()).saturating_sub(4);
    number >> rest << rest
}

/// The sizes of slots, combined from the reports of all nodes.
///
/// All slots of a table count the same, except for the heavy ones. Nodes measure the same slot differently;
/// if the planner used their own figures, a slot's size would change when it moves, and the slot could move
/// back.
#[derive(Clone, Debug, Default)]
pub struct Sizes {
    usual: BTreeMap<TableId, u64>,
    heavy: BTreeMap<(TableId, Slot), u64>,
}

impl Sizes {
    pub fn new(spaces: &BTreeMap<String, Space>) -> Sizes {
        let mut heavy = BTreeMap::new();
        // A node that has just received a slot may not have reported its size yet.
        for (table, slot, bytes) in spaces.values().flat_map(|space| &space.heavy) {
            let most: &mut u64 = heavy.entry((*table, Slot(*slot))).or_default();
            *most = (*most).max(*bytes).min(SLOT_MAX_BYTES);
        }
        let mut said: BTreeMap<TableId, Vec<u64>> = BTreeMap::new();
        for (table, bytes) in spaces.values().flat_map(|space| &space.each).filter(|(_, bytes)| **bytes > 0) {
            said.entry(*table).or_default().push(SLOT_MAX_BYTES.min(*bytes));
        }
        let mean = |said: Vec<u64>| said.iter().sum::<u64>() / said.len() as u64;
        Sizes { usual: said.into_iter().map(|(table, said)| (table, mean(said))).collect(), heavy }
    }

    pub fn of(&self, table: TableId, slot: Slot) -> u64 {
        let usual = || self.usual.get(&table).copied().unwrap_or(0);
        self.heavy.get(&(table, slot)).copied().unwrap_or_else(usual)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_heavy_slots_are_named_and_the_others_share() {
        let table = TableId(0);
        let mut sizes: Vec<_> = (0..10).map(|slot| (table, Slot(slot), 1_000_000)).collect();
        sizes[3].2 = 50_000_000;
        let space = Space::new(1 << 40, 0, &sizes, &[(table, 12)].into());
        assert_eq!(space.heavy, [(table, 3, 46_137_344)]);
        let said = serde_json::to_string(&space).expect("it is plain");
        assert_eq!(serde_json::from_str::<Space>(&said).expect("it has just been written"), space);
        let b = Space { each: [(table, 1_000_000)].into(), ..Space::default() };
        let sizes = Sizes::new(&[("a".to_owned(), space), ("b".to_owned(), b)].into());
        let expected = [46_137_344, (786_432 + 1_000_000) / 2];
        assert_eq!([3, 4].map(|slot| sizes.of(table, Slot(slot))), expected, "two are empty at a");
    }

    #[test]
    fn huge_sizes_are_lowered() {
        let (each, heavy) = ([(TableId(0), u64::MAX)].into(), vec![(TableId(0), 3, u64::MAX)]);
        let space = Space { each, heavy, ..Space::default() };
        let sizes = Sizes::new(&[("a".to_owned(), space.clone()), ("b".to_owned(), space)].into());
        assert_eq!([0, 3].map(|slot| sizes.of(TableId(0), Slot(slot))), [SLOT_MAX_BYTES; 2]);
    }
}
