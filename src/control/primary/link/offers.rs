//! Which slots a link offers, in sharding mode and in a cluster. A damaged slot cannot be copied, and each try would end
//! the link with all its other slots. So a replica that needs such a copy is told that the slot is missing, until that is
//! healed or salvaged. Other replicas keep it, since they may be the ones that can heal it.
//!
//! A replica of the entire node cannot do without a slot. It is refused before its full sync begins, and so keeps its data.

use super::{ReplicaLink, TaskResult};
use crate::common::blocking::blocking;
use crate::common::snapshot::snapshot;
use crate::full_sync::reader::can_send_by_keys;
use haypile_base::node_id::NodeId;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::Replicate;
use haypile_replication::protocol::history::History;
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::primary::{Action, Event};
use haypile_replication::protocol::rewind_keys::{DifferingKeys, Rewind};
use haypile_replication::protocol::wire::Message;

pub(super) const DAMAGED: &str = "a full sync would need a slot that is damaged there: run `haypile salvage` on the \
                                  primary, unless another copy can heal it";

impl ReplicaLink {
    pub(super) fn offer_slots(&mut self, to: Option<NodeId>) {
        let node = &self.context.cores.node;
        let Some((offers, assigned)) = self.context.offer.slots(to).zip(node.assigned()) else { return };
        self.forget_healed();
        // A primary that recovers its slots must not take this node for one without them.
        self.withheld = set::common(&self.uncopyable(to), &assigned.own());
        let (here, slot_counts) = (assigned.here(), node.identity().slot_counts);
        self.handle(Event::Assigned { here, offers: set::without(&offers, &self.withheld), slot_counts });
        self.noted_slots = false;
    }

    pub(super) fn offer_healed_slots(&mut self) {
        if self.withheld.is_empty() {
            return;
        }
        self.forget_healed();
        let to = self.machine.node();
        if set::count(&set::without(&self.withheld, &self.uncopyable(to))) > 0 {
            self.offer_slots(to);
        }
    }

    /// Whether a slot is damaged, and the replica cannot do without it.
    fn is_damaged_and_needed(&self, (table, slot): SlotName) -> bool {
        self.machine.slots().is_none()
            && !self.attached.is_capture
            && set::holds(&self.context.cores.published.damage.lock().slots, table, slot)
    }

    /// A replica that has diverged may need only some keys of a damaged slot, and can then heal it. That is tried out
    /// first: no shard begins its copy until all have told their state.
    pub(super) fn ask_state(&self, shard: ShardId) {
        let (cores, log) = (self.context.cores.clone(), self.context.cores.node.log_dir(shard));
        let map = cores.node.map();
        let rewinds = || self.machine.rewinds().filter(|rewind| map.shard_of(rewind.slot.1) == shard);
        let damaged: Vec<SlotName> =
            rewinds().map(|rewind| rewind.slot).filter(|slot| self.is_damaged_and_needed(*slot)).collect();
        if damaged.is_empty() {
            return cores.ask(self.ticket, shard, Replicate::State);
        }
        let rewinds: Vec<Rewind> = rewinds().cloned().collect();
        let tried = async move {
            let snapshot = snapshot(&cores, shard).await?;
            let own = snapshot.positions.iter().copied().collect();
            let rewinds = DifferingKeys::new(rewinds).with_openings(cores.openings.get(), own);
            let read = move || can_send_by_keys(&snapshot, rewinds, &log, &damaged);
            blocking(move || read().then_some(()).ok_or_else(|| DAMAGED.into())).await
        };
        self.spawn(async move { TaskResult::TriedRewinds(shard, tried.await) });
    }

    /// Whether this action would begin a full sync of the entire node that cannot end.
    pub(super) fn would_copy_damage(&self, action: &Action) -> bool {
        let is_damaged = |slot: &SlotName| self.is_damaged_and_needed(*slot);
        let is_behind = |slot: &SlotName, history: &History| {
            let has = self.machine.claimed(*slot);
            has.is_some_and(|has| {
                history.ends.iter().any(|end| end.term == has.term && end.index > has.index)
            })
        };
        match action {
            Action::Send(Message::Forget { slots }) => {
                slots.iter().any(|(slot, history)| is_damaged(slot) && is_behind(slot, history))
            }
            Action::Copy { slots, rewinds, .. } => {
                slots.iter().any(|slot| is_damaged(slot) && rewinds.iter().all(|of| of.slot != *slot))
            }
            _ => false,
        }
    }

    pub(super) fn copy_failed(&mut self, shard: ShardId, why: String) {
        if let Some(node) = self.machine.node() {
            let mut uncopyable = self.context.replicas.uncopyable.borrow_mut();
            let slots = uncopyable.entry(node).or_default();
            *slots = set::union(slots, &self.copies[&shard].with_data);
        }
        self.forget_healed();
        self.wire.lingers = true;
        self.refuse(why);
    }

    fn uncopyable(&self, to: Option<NodeId>) -> TableSlots {
        to.and_then(|to| self.context.replicas.uncopyable.borrow().get(&to).cloned()).unwrap_or_default()
    }

    fn forget_healed(&self) {
        self.context.replicas.uncopyable.borrow_mut().retain(|_, slots| {
            *slots = set::common(slots, &self.context.cores.published.damage.lock().slots);
            set::count(slots) > 0
        });
    }
}
