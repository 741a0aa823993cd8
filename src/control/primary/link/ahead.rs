//! In a cluster, only the primary of a slot may make a copy drop newer records. A node that has an old map, perhaps with an
//! older copy of its directory, may be taken for the primary of slots that it believes to replicate.

use crate::common::cores::Cores;
use haypile_base::slot::set;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_replication::protocol::position::SlotName;
use std::collections::BTreeMap;

pub(super) const IS_AHEAD: &str = "it has newer records of slots of which this node is not the primary";

/// The slots that this node does not lead, and in which the subscriber may be ahead, with its term and index.
#[derive(Default)]
pub(super) struct Ahead(BTreeMap<SlotName, (u64, u64)>);

impl Ahead {
    pub fn new(cores: &Cores, claimed: &[SlotPosition]) -> Ahead {
        let assigned = cores.node.assigned().filter(|_| !cores.config().cluster.is_empty());
        let Some(own) = assigned.map(|assigned| assigned.own()) else { return Ahead::default() };
        let others = claimed.iter().filter(|at| at.index > 0 && !set::holds(&own, at.table, at.slot));
        Ahead(others.map(|at| ((at.table, at.slot), (at.term, at.index))).collect())
    }

    /// Takes the positions of one of this node's shards.
    pub fn note_own(&mut self, positions: &[SlotPosition]) {
        for at in positions {
            let slot = (at.table, at.slot);
            if self.0.get(&slot).is_some_and(|claimed| *claimed <= (at.term, at.index)) {
                self.0.remove(&slot);
            }
        }
    }

    pub fn has_any(&self, slots: &[SlotName]) -> bool {
        slots.iter().any(|slot| self.0.contains_key(slot))
    }
}
