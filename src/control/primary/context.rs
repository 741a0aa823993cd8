//! What the links to replicas share, whether these are haypile nodes, change captures or Redis servers.

use super::replicas::Replicas;
use crate::common::cores::Cores;
use crate::common::relay::Relay;
use crate::common::workers::Workers;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::TableSlots;
use std::rc::Rc;

pub struct PrimaryContext {
    pub cores: Rc<Cores>,
    pub relay: Rc<Relay>,
    pub replicas: Rc<Replicas>,
    pub workers: Workers,
    pub offer: Box<dyn Offer>,
}

/// Which data this node can pass on. That depends on its own links, since it may be a replica itself.
pub trait Offer {
    /// The slots that a replica may have from here. None outside sharding mode.
    fn slots(&self, to: Option<NodeId>) -> Option<TableSlots>;

    /// Whether a replica may not have some of these slots until a full sync has ended. None: the entire node.
    fn withholds(&self, from: NodeId, slots: Option<&TableSlots>) -> bool;

    /// Whether the entire node is a replica that has not heard from its primary that it has all slots.
    fn may_lack_copies(&self) -> bool;
}
