//! Checks whether a follower fits this node, and reacts to changes of this node's slots.
//!
//! Must not know what a follower lacks of its slots.

use super::{Action, Primary};
use crate::protocol::handshake::Subscriber;
use crate::protocol::wire::{INCOMPLETE, Identity, SlotCounts, Subscribe};
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_engine::scheduler::messages::SlotPosition;

impl Primary {
    /// Why the follower is refused.
    pub(super) fn refusal(&self, subscribe: &Subscribe) -> Option<&'static str> {
        let why = match self.settings.peer {
            Subscriber::Node { .. } => self.refusal_of_node(subscribe),
            Subscriber::Capture(_) => self.refusal_of_capture(subscribe),
        };
        let outside = |at: &SlotPosition| at.slot.0 >= self.settings.own.placement.slots();
        let is_outside = || subscribe.positions.iter().any(outside);
        why.or_else(|| is_outside().then_some("the follower has slots that cannot exist"))
    }

    fn refusal_of_node(&self, subscribe: &Subscribe) -> Option<&'static str> {
        let Identity { placement, tables, crc16, node, .. } = &self.settings.own;
        if subscribe.node == *node {
            return Some("a node cannot follow itself");
        }
        // Slots are named by a primary that takes back what it has lost. It names none of which this node could have
        // anything else.
        if self.settings.is_incomplete && subscribe.slots.is_none() {
            return Some(INCOMPLETE);
        }
        if subscribe.slots_per_table != placement.slots() || subscribe.crc16 != *crc16 {
            return Some("the two nodes divide keys into slots differently");
        }
        match (&subscribe.slots, &self.settings.offers) {
            (None, Some(_)) => Some("the primary is in sharding mode: slots must be named"),
            (None, None) if subscribe.tables < *tables => Some("the follower has fewer databases"),
            _ => None,
        }
    }

    /// A capture stores nothing, so its number of tables and slots does not matter.
    fn refusal_of_capture(&self, subscribe: &Subscribe) -> Option<&'static str> {
        let Identity { placement, tables, .. } = &self.settings.own;
        // For a whole table a capture names every slot that any table could have.
        let can_be = |(table, slots): (&TableId, &SlotSet)| {
            table.0 < *tables && slots.first().is_some_and(|slot| slot.0 < placement.slots())
        };
        let none = subscribe.slots.as_ref().is_some_and(|slots| !slots.iter().any(can_be));
        none.then_some("it has no such database, or no such slot")
    }

    /// Limits slots to the tables that have the same number of slots on both nodes: otherwise the keys lie in
    /// different slots.
    pub(super) fn fitting(&self, slots: &TableSlots) -> TableSlots {
        let mut fitting = slots.clone();
        // A capture has no tables of its own.
        if let Subscriber::Node { .. } = self.settings.peer {
            let here = &self.settings.own.slot_counts;
            fitting.retain(|table, _| self.slot_counts.get(table) == here.get(table));
        }
        fitting
    }

    /// The slots of a link are fixed when it begins. So it must begin anew when one of them leaves this node,
    /// and when one that was missing arrives.
    pub(super) fn assigned(
        &mut self,
        here: &TableSlots,
        offers: TableSlots,
        slot_counts: SlotCounts,
        actions: &mut Vec<Action>,
    ) {
        let gone = self.slots.as_ref().is_some_and(|slots| !set::without(slots, here).is_empty());
        self.settings.own.slot_counts = slot_counts;
        let come = set::meet(&self.missing, &self.fitting(&offers));
        self.settings.offers = Some(offers);
        if gone {
            self.close("slots that it follows have left this node".into(), actions);
        } else if come {
            self.close("slots that it lacked have come to this node".into(), actions);
        }
    }
}
