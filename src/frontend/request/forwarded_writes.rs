//! In a cluster: which slots a connection has written through other nodes, and at which. WAIT asks those
//! nodes.

use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::SlotSet;
use haypile_base::slot::{Slot, TableId};
use std::sync::Arc;

/// The writes to one table at one node.
pub(crate) struct WritesAt {
    pub peer: Arc<Peer>,
    pub table: TableId,
    /// A bit for each slot.
    slots: Vec<u64>,
    /// The same for the slots that were written since the last satisfied WAIT.
    unconfirmed: Vec<u64>,
    /// A script or the like may have written any slot of which that node is the primary.
    pub any: bool,
    /// Such a write has come since the last satisfied WAIT.
    is_any_unconfirmed: bool,
    /// No write at all has come since then.
    is_confirmed: bool,
}

/// It has at most one entry for each node and table.
#[derive(Default)]
pub(crate) struct ForwardedWrites(pub Vec<WritesAt>);

impl ForwardedWrites {
    pub fn at(&mut self, peer: &Arc<Peer>, table: TableId) -> &mut WritesAt {
        let known = self.0.iter().position(|at| at.table == table && at.peer == *peer);
        let position = known.unwrap_or_else(|| {
            self.0.push(WritesAt {
                peer: peer.clone(),
                table,
                slots: Vec::new(),
                unconfirmed: Vec::new(),
                any: false,
                is_any_unconfirmed: false,
                is_confirmed: false,
            });
            self.0.len() - 1
        });
        self.0[position].is_confirmed = false;
        &mut self.0[position]
    }

    /// A WAIT was satisfied: the writes so far are safe, wherever their slots go.
    pub fn confirm(&mut self) {
        for at in &mut self.0 {
            at.unconfirmed.fill(0);
            (at.is_any_unconfirmed, at.is_confirmed) = (false, true);
        }
    }

    /// Forgets the slots that have left the node at which they were written, and the nodes at which none is
    /// left. Returns whether that concerns an unconfirmed write. `has_slots`: the node has slots of the table.
    pub fn forget_moved(
        &mut self,
        node_of: impl Fn(TableId, Slot) -> Arc<Peer>,
        has_slots: impl Fn(&Arc<Peer>, TableId) -> bool,
    ) -> bool {
        let mut has_moved = false;
        self.0.retain_mut(|at| {
            let (peer, table) = (at.peer.clone(), at.table);
            has_moved |= at.retain(|slot| node_of(table, slot) == peer);
            let stays = at.slots.iter().any(|bits| *bits != 0) || at.any && has_slots(&peer, table);
            has_moved |= !stays && !at.is_confirmed;
            stays
        });
        has_moved
    }

    /// Whether an unconfirmed write may have gone to any slot of a node and table that `is_meant` accepts.
    pub fn is_any_unconfirmed(&self, is_meant: impl Fn(&Arc<Peer>, TableId) -> bool) -> bool {
        self.0.iter().any(|at| at.is_any_unconfirmed && is_meant(&at.peer, at.table))
    }
}

impl WritesAt {
    pub fn note(&mut self, slot: Slot) {
        let word = usize::from(slot.0 / 64);
        if self.slots.len() <= word {
            self.slots.resize(word + 1, 0);
            self.unconfirmed.resize(word + 1, 0);
        }
        self.slots[word] |= 1 << (slot.0 % 64);
        self.unconfirmed[word] |= 1 << (slot.0 % 64);
    }

    pub fn note_any(&mut self) {
        (self.any, self.is_any_unconfirmed) = (true, true);
    }

    /// The slots that were noted.
    pub fn slots(&self) -> SlotSet {
        let set_in = |(word, bits): (usize, u64)| {
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| Slot((word * 64 + bit) as u16))
        };
        self.slots.iter().copied().enumerate().filter(|(_, bits)| *bits != 0).flat_map(set_in).collect()
    }

    /// Forgets the slots that `keeps` does not accept. Returns whether any of them was unconfirmed.
    fn retain(&mut self, keeps: impl Fn(Slot) -> bool) -> bool {
        let mut was_unconfirmed = false;
        for slot in self.slots().into_iter().filter(|slot| !keeps(*slot)) {
            let (word, bit) = (usize::from(slot.0 / 64), 1u64 << (slot.0 % 64));
            was_unconfirmed |= self.unconfirmed[word] & bit != 0;
            self.slots[word] &= !bit;
            self.unconfirmed[word] &= !bit;
        }
        was_unconfirmed
    }
}
