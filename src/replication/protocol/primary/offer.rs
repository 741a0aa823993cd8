//! Checks whether a subscriber is compatible with this node, and which of its slots are.
//!
//! Must not know what a replica lacks of its slots.

use super::Settings;
use crate::protocol::handshake::Subscriber;
use crate::protocol::wire::{INCOMPLETE, Identity, SlotCounts, Subscribe};
use haypile_base::slot::TableId;
use haypile_base::slot::set::{SlotSet, TableSlots};
use haypile_engine::scheduler::messages::SlotPosition;

/// Why the replica is refused.
pub(super) fn refusal(settings: &Settings, subscribe: &Subscribe) -> Option<&'static str> {
    let why = match settings.peer {
        Subscriber::Node { .. } => refusal_of_node(settings, subscribe),
        Subscriber::Capture(_) => refusal_of_capture(settings, subscribe),
    };
    let outside = |at: &SlotPosition| at.slot.0 >= settings.own.placement.slots();
    let is_outside = || subscribe.positions.iter().any(outside);
    why.or_else(|| is_outside().then_some("the follower has slots that cannot exist"))
}

fn refusal_of_node(settings: &Settings, subscribe: &Subscribe) -> Option<&'static str> {
    let Identity { placement, tables, crc16, node, .. } = &settings.own;
    if subscribe.node == *node {
        return Some("a node cannot follow itself");
    }
    // A subscriber that names slots here is a primary that is recovering lost records from its replicas.
    // It names only slots in which this node cannot have anything else.
    if settings.is_incomplete && subscribe.slots.is_none() {
        return Some(INCOMPLETE);
    }
    if subscribe.slots_per_table != placement.slots() || subscribe.crc16 != *crc16 {
        return Some("the two nodes divide keys into slots differently");
    }
    match (&subscribe.slots, &settings.offers) {
        (None, Some(_)) => Some("the primary is in sharding mode: slots must be named"),
        (None, None) if subscribe.tables < *tables => Some("the follower has fewer databases"),
        _ => None,
    }
}

/// A capture stores nothing, so its number of tables and slots does not matter.
fn refusal_of_capture(settings: &Settings, subscribe: &Subscribe) -> Option<&'static str> {
    let Identity { placement, tables, .. } = &settings.own;
    // For a whole table a capture names every slot that any table could have.
    let can_be = |(table, slots): (&TableId, &SlotSet)| {
        table.0 < *tables && slots.first().is_some_and(|slot| slot.0 < placement.slots())
    };
    let none = subscribe.slots.as_ref().is_some_and(|slots| !slots.iter().any(can_be));
    none.then_some("it has no such database, or no such slot")
}

/// Limits slots to the tables that have the same number of slots on both nodes: otherwise the keys lie in
/// different slots. `slot_counts`: those of the replica.
pub(super) fn fitting(settings: &Settings, slot_counts: &SlotCounts, slots: &TableSlots) -> TableSlots {
    let mut fitting = slots.clone();
    // A capture has no tables of its own.
    if let Subscriber::Node { .. } = settings.peer {
        let here = &settings.own.slot_counts;
        fitting.retain(|table, _| slot_counts.get(table) == here.get(table));
    }
    fitting
}
