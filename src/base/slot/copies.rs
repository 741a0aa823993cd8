//! Which slots of a cluster have their copies on the same nodes.
//!
//! A replica gets only its own slots of a record. So one record is atomic in a failover only if all its slots have the
//! same replicas. Other writes need a two-phase commit, even if they have one primary.

use crate::slot::set::SlotSet;
use crate::slot::{Slot, TableId};
use std::collections::BTreeMap;

/// By table and slot: a number for the set of nodes that have a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotCopies(BTreeMap<TableId, Vec<u32>>);

impl SlotCopies {
    pub fn set(&mut self, table: TableId, slots: &SlotSet, nodes: u32) {
        let all = self.0.entry(table).or_default();
        for at in slots.iter().map(|slot| usize::from(slot.0)) {
            all.resize(all.len().max(at + 1), 0);
            all[at] = nodes;
        }
    }

    /// Whether some of these slots are on other nodes than the rest. Unknown slots do not count.
    pub fn differ(&self, slots: impl Iterator<Item = (TableId, Slot)>) -> bool {
        let mut nodes = slots.filter_map(|(table, slot)| self.0.get(&table)?.get(usize::from(slot.0)));
        nodes.next().is_some_and(|first| nodes.any(|other| other != first))
    }
}
