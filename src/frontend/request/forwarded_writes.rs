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
    /// A script or the like may have written any slot of which that node is the primary.
    pub any: bool,
}

/// It has at most one entry for each node and table.
#[derive(Default)]
pub(crate) struct ForwardedWrites(pub Vec<WritesAt>);

impl ForwardedWrites {
    pub fn at(&mut self, peer: &Arc<Peer>, table: TableId) -> &mut WritesAt {
        let known = self.0.iter().position(|at| at.table == table && at.peer == *peer);
        let position = known.unwrap_or_else(|| {
            self.0.push(WritesAt { peer: peer.clone(), table, slots: Vec::new(), any: false });
            self.0.len() - 1
        });
        &mut self.0[position]
    }
}

impl WritesAt {
    pub fn note(&mut self, slot: Slot) {
        let word = usize::from(slot.0 / 64);
        if self.slots.len() <= word {
            self.slots.resize(word + 1, 0);
        }
        self.slots[word] |= 1 << (slot.0 % 64);
    }

    /// The slots that were noted.
    pub fn slots(&self) -> SlotSet {
        let set_in = |(word, bits): (usize, u64)| {
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| Slot((word * 64 + bit) as u16))
        };
        self.slots.iter().copied().enumerate().filter(|(_, bits)| *bits != 0).flat_map(set_in).collect()
    }

    /// Forgets the slots that `keeps` does not accept. Returns whether there were any.
    pub fn retain(&mut self, keeps: impl Fn(Slot) -> bool) -> bool {
        let gone: Vec<Slot> = self.slots().into_iter().filter(|slot| !keeps(*slot)).collect();
        gone.iter().for_each(|slot| self.slots[usize::from(slot.0 / 64)] &= !(1 << (slot.0 % 64)));
        !gone.is_empty()
    }
}
