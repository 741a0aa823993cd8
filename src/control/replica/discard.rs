//! What a node discards before it follows another one.

use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::SlotPosition;

/// Data of this node that is discarded before it begins to follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discard {
    Nothing,
    Table(TableId),
    Slots(TableSlots),
    All,
}

impl Discard {
    /// `followed`: the slots that are followed. None: all.
    pub fn hits(&self, at: &SlotPosition, followed: Option<&TableSlots>) -> bool {
        let among = |slots: &TableSlots| set::holds(slots, at.table, at.slot);
        followed.is_none_or(among)
            && match self {
                Discard::Nothing => false,
                Discard::Table(table) => at.table == *table,
                Discard::Slots(slots) => among(slots),
                Discard::All => true,
            }
    }
}
