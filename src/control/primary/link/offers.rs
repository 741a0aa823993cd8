//! Which slots a link offers, in sharding mode and in a cluster. A damaged slot cannot be copied, and each try would end
//! the link with all its other slots. So a replica that needs such a copy is told that the slot is missing, until that is
//! healed or salvaged. Other replicas keep it, since they may be the ones that can heal it.

use super::ReplicaLink;
use haypile_base::node_id::NodeId;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_replication::protocol::primary::Event;

impl ReplicaLink {
    pub(super) fn offer_slots(&mut self, to: Option<NodeId>) {
        let node = &self.context.cores.node;
        let Some((offers, assigned)) = self.context.offer.slots(to).zip(node.assigned()) else { return };
        // A primary that recovers its slots must not take this node for one without them.
        self.withheld = set::common(&self.uncopyable(to), &assigned.own());
        let (here, slot_counts) = (assigned.here(), node.identity().slot_counts);
        self.handle(Event::Assigned { here, offers: set::without(&offers, &self.withheld), slot_counts });
        self.noted_slots = false;
    }

    pub(super) fn offer_healed_slots(&mut self) {
        let to = self.machine.node();
        if !self.withheld.is_empty() && set::count(&set::without(&self.withheld, &self.uncopyable(to))) > 0 {
            self.offer_slots(to);
        }
    }

    pub(super) fn copy_failed(&mut self, shard: ShardId, why: String) {
        if let Some(node) = self.machine.node() {
            let slots = set::union(&self.uncopyable(Some(node)), &self.copies[&shard].with_data);
            self.context.replicas.uncopyable.borrow_mut().insert(node, slots);
            self.forget_healed();
        }
        self.wire.lingers = true;
        self.refuse(why);
    }

    fn uncopyable(&self, to: Option<NodeId>) -> TableSlots {
        self.forget_healed();
        to.and_then(|to| self.context.replicas.uncopyable.borrow().get(&to).cloned()).unwrap_or_default()
    }

    fn forget_healed(&self) {
        self.context.replicas.uncopyable.borrow_mut().retain(|_, slots| {
            *slots = set::common(slots, &self.context.cores.published.damage.lock().slots);
            set::count(slots) > 0
        });
    }
}
