//! The primary of each slot according to the cluster map, so that links can check whom they have reached.
//!
//! A link knows only an address. Another member may have taken that address, and offer an older copy of the
//! same slots. A replica would then drop the records which that copy lacks.

use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Empty outside a cluster, where a replica accepts any node at the address that it was given.
#[derive(Clone, Default)]
pub struct Primaries(Rc<RefCell<BTreeMap<NodeId, TableSlots>>>);

impl Primaries {
    pub fn set(&self, slots_by_node: BTreeMap<NodeId, TableSlots>) {
        *self.0.borrow_mut() = slots_by_node;
    }

    /// Whether some of these slots have another primary than this node.
    pub fn rule_out(&self, node: &NodeId, slots: &TableSlots) -> bool {
        self.0.borrow().iter().any(|(primary, of)| primary != node && set::meet(of, slots))
    }
}
