//! Chooses slots to move between the shards of a node, so that in each table every core is the primary of equally many.
//!
//! This module only plans: the caller decides when to move them.

use super::placement::Placement;
use super::topology::SlotMap;
use haypile_base::slot::set::{SlotSet, TableSlots};
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The least difference between two cores that starts a move, in percent of each core's share.
const DIFFERENCE_MIN: usize = 5;

/// The slots of one table of which this node is the primary, and how many of them each core has.
#[derive(Clone)]
struct Table<'s> {
    own: &'s SlotSet,
    counts: BTreeMap<CoreId, usize>,
    /// The width of a stripe in a placement of only as many slots as this table has.
    stripe: u16,
}

impl Table<'_> {
    fn difference(&self) -> usize {
        self.counts.values().max().zip(self.counts.values().min()).map_or(0, |(most, least)| most - least)
    }
}

/// How the slots of which a node is the primary lie on its cores.
pub struct CoreBalance<'s> {
    map: &'s SlotMap,
    tables: Vec<Table<'s>>,
}

impl<'s> CoreBalance<'s> {
    pub fn new(map: &'s SlotMap, own: &'s TableSlots) -> CoreBalance<'s> {
        let table = |(id, own): (&TableId, &'s SlotSet)| {
            let mut counts: BTreeMap<CoreId, usize> = map.owners().iter().map(|core| (*core, 0)).collect();
            own.iter().for_each(|slot| *counts.entry(map.owner(map.shard_of(*slot))).or_default() += 1);
            let slots = map.assigned().and_then(|assigned| assigned.slots(*id));
            Table { own, counts, stripe: Placement::stripe(slots.unwrap_or(map.placement().slots())) }
        };
        let mut tables: Vec<Table> = own.iter().map(table).collect();
        tables.sort_by_key(|table| Reverse(table.difference()));
        CoreBalance { map, tables }
    }

    /// Whether it is worth moving data. In a striped placement, each range of slots may differ by a stripe.
    pub fn is_uneven(&self) -> bool {
        let least = |table: &Table| table.own.len() * DIFFERENCE_MIN / 100 / table.counts.len();
        self.tables.iter().any(|table| table.difference() > usize::from(2 * table.stripe).max(least(table)))
    }

    /// Slots of one shard, and the shard that is to get them. None: no move makes it more even. `fixed`: slots that stay.
    /// `fits`: whether one more slot may join those of this move.
    pub fn next_move(
        &self,
        fixed: &SlotSet,
        mut fits: impl FnMut(Slot) -> bool,
    ) -> Option<(SlotSet, ShardId)> {
        let (map, placement) = (self.map, self.map.placement());
        let striped = Placement::striped(placement.slots(), map.owners());
        for (at, table) in self.tables.iter().enumerate() {
            let (to, _) = table.counts.iter().min_by_key(|(_, count)| **count)?;
            let mut by_shard: BTreeMap<ShardId, Vec<Slot>> = BTreeMap::new();
            for slot in table.own.difference(fixed) {
                by_shard.entry(placement.shard_of(*slot)).or_default().push(*slot);
            }
            let mut by_shard: Vec<_> = by_shard.into_iter().collect();
            by_shard.sort_by_key(|(shard, slots)| Reverse((table.counts[&map.owner(*shard)], slots.len())));
            for (from, mut slots) in by_shard {
                // First those that a new node would have there: then parts of this range are even, too.
                slots.sort_by_key(|slot| map.owner(striped.shard_of(*slot)) != *to);
                let slots = self.helpful(at, slots, (map.owner(from), *to));
                let slots: SlotSet = slots.into_iter().take_while(|slot| fits(*slot)).collect();
                if !slots.is_empty() {
                    let shards = map.shards().filter(|shard| map.owner(*shard) == *to);
                    let has = |shard: &ShardId| {
                        table.own.iter().filter(|slot| map.shard_of(**slot) == *shard).count()
                    };
                    return Some((slots, shards.min_by_key(has)?));
                }
            }
        }
        None
    }

    /// Those of the slots that bring both cores closer to their share of the table `at`. A slot moves in all tables together.
    /// Each one lowers the sum of the squares of all counts, so the moves come to an end.
    fn helpful(&self, at: usize, mut slots: Vec<Slot>, (from, to): (CoreId, CoreId)) -> Vec<Slot> {
        let mut tables = self.tables.clone();
        let (all, cores) = (tables[at].own.len(), tables[at].counts.len());
        slots.retain(|slot| {
            let is_due =
                tables[at].counts[&from] > all / cores && tables[at].counts[&to] < all.div_ceil(cores);
            let gain = |table: &Table| table.counts[&from] as i64 - table.counts[&to] as i64 - 1;
            let helps =
                is_due && tables.iter().filter(|table| table.own.contains(slot)).map(gain).sum::<i64>() > 0;
            for table in tables.iter_mut().filter(|table| helps && table.own.contains(slot)) {
                table.counts.entry(from).and_modify(|count| *count -= 1);
                table.counts.entry(to).and_modify(|count| *count += 1);
            }
            helps
        });
        slots
    }
}
