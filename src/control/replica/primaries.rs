//! Which node is the primary of which slots by a cluster's map, for the links that follow them.
//!
//! A link knows only an address. Another member may have got that, and offer an older copy of the same slots: its follower
//! would take back what that copy lacks. Must not know the map.

use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Empty outside of a cluster, where a follower takes whoever has the address that it was told.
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
