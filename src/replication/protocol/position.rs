//! Positions of slots: index and term of the last record.
//!
//! Must not know where records are stored, or which node has them.

use haypile_base::slot::{Slot, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_engine::scheduler::messages::SlotPosition;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

/// Identifies a slot of a node.
pub type SlotName = (TableId, Slot);

/// Lower terms were given before replication existed: two nodes may have used the same term for different
/// records.
const TERM_FIRST: u64 = 1 << TERM_CHANCE_BITS;

/// The last record of a slot. After SWAPDB the index is the higher one of the two slots, so that both
/// continue behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// 0: the slot has no record.
    pub index: u64,
    pub term: u64,
}

impl Position {
    /// Whether this is more up to date than the other, as Raft compares logs.
    pub fn is_after(self, other: Position) -> bool {
        (self.term, self.index) > (other.term, other.index)
    }

    /// Whether two nodes at these positions have the same data.
    pub fn is_same(self, other: Position) -> bool {
        self == other && (self.index == 0 || self.is_unique())
    }

    /// Whether only one node can have written records of this term.
    pub fn is_unique(self) -> bool {
        self.term >= TERM_FIRST
    }
}

/// Positions of many slots. A slot that is not listed has no record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Positions(FxHashMap<SlotName, Position>);

impl Positions {
    pub fn get(&self, slot: SlotName) -> Position {
        self.0.get(&slot).copied().unwrap_or_default()
    }

    pub fn set(&mut self, slot: SlotName, position: Position) {
        if position.index == 0 {
            self.0.remove(&slot);
        } else {
            self.0.insert(slot, position);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = SlotPosition> + '_ {
        self.0.iter().map(|(slot, position)| slot_position(*slot, *position))
    }
}

impl FromIterator<SlotPosition> for Positions {
    fn from_iter<I: IntoIterator<Item = SlotPosition>>(all: I) -> Positions {
        let mut positions = Positions::default();
        for at in all {
            positions.set((at.table, at.slot), Position { index: at.index, term: at.term });
        }
        positions
    }
}

pub fn slot_position((table, slot): SlotName, Position { index, term }: Position) -> SlotPosition {
    SlotPosition { table, slot, index, term }
}
