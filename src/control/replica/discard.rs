//! Which data a node discards before it becomes a replica.

use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::SlotPosition;

/// Data of this node that is discarded before it begins to replicate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discard {
    Nothing,
    Table(TableId),
    Slots(TableSlots),
    All,
}

impl Discard {
    /// Whether this slot is discarded. `replicated` are the slots of the link, and None means all.
    pub fn hits(&self, at: &SlotPosition, replicated: Option<&TableSlots>) -> bool {
        let among = |slots: &TableSlots| set::holds(slots, at.table, at.slot);
        replicated.is_none_or(among)
            && match self {
                Discard::Nothing => false,
                Discard::Table(table) => at.table == *table,
                Discard::Slots(slots) => among(slots),
                Discard::All => true,
            }
    }
}
