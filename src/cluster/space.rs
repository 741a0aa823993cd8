//! How much room nodes have, and how much their slots take: each node writes that to the registry now and then, so that
//! whoever plans knows it.
//!
//! Pure. Must not know how it is measured.

use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// So many slots are named that take much more than others of their table.
const HEAVY_MAX: usize = 64;

/// Others are not worth it.
const HEAVY_MIN_BYTES: u64 = 1 << 20;

/// What a node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// Bytes that it may take of others.
    pub room: u64,
    /// Bytes a second at which it copies, or has last copied. 0: that is not known.
    pub rate: u64,
    /// By table: what a slot takes.
    each: BTreeMap<TableId, u64>,
    /// Slots that take more than twice as much.
    heavy: Vec<(TableId, u16, u64)>,
}

impl Space {
    /// `sizes`: of the slots that have any data. `counts`: the number of all slots here, by table.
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

/// With the first four binary digits: what changes little need not be written again.
fn rounded(number: u64) -> u64 {
    let rest = (u64::BITS - number.leading_zeros()).saturating_sub(4);
    number >> rest << rest
}

/// What slots take, as far as nodes have said.
///
/// All but the heavy ones count as much, wherever they are: nodes measure the same slot differently, and if that counted, a slot
/// would weigh something else as soon as it has moved, and would move back.
#[derive(Clone, Debug, Default)]
pub struct Sizes {
    usual: BTreeMap<TableId, u64>,
    heavy: BTreeMap<(TableId, Slot), u64>,
}

impl Sizes {
    pub fn new(spaces: &BTreeMap<String, Space>) -> Sizes {
        let mut heavy = BTreeMap::new();
        // Whoever has just got a slot may not have said yet what it takes.
        for (table, slot, bytes) in spaces.values().flat_map(|space| &space.heavy) {
            let most: &mut u64 = heavy.entry((*table, Slot(*slot))).or_default();
            *most = (*most).max(*bytes);
        }
        let mut said: BTreeMap<TableId, Vec<u64>> = BTreeMap::new();
        for (table, bytes) in spaces.values().flat_map(|space| &space.each).filter(|(_, bytes)| **bytes > 0) {
            said.entry(*table).or_default().push(*bytes);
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
}
