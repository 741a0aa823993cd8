//! Checks each message to a replica against those before it. Only used under `HAYPILE_KNOBS`.

use crate::protocol::position::{Position, Positions};
use crate::protocol::wire::Message;
use haypile_base::invariant;
use haypile_base::slot::set::{self, TableSlots};
use haypile_storage::store::effects::{Origin, origin};

#[derive(Default)]
pub(super) struct Sent {
    /// Where the copies and records of this link bring the replica's slots.
    positions: Positions,
    /// The replica was told to hold records back.
    pub is_together: bool,
}

impl Sent {
    /// `wanted`: the replica's slots, or None for all.
    pub fn check(&mut self, message: &Message, wanted: Option<&TableSlots>) {
        let mut advance = |(table, slot), to: Position| {
            let from = self.positions.get((table, slot));
            let is_wanted = wanted.is_none_or(|wanted| set::holds(wanted, table, slot));
            invariant!(is_wanted, "{slot:?} of {table:?} is sent only to its replicas");
            invariant!(
                from.index == 0 || from.index < to.index,
                "{slot:?} of {table:?} is sent one history in order, not {to:?} after {from:?}"
            );
            self.positions.set((table, slot), to);
        };
        match message {
            Message::CopyBegin { slots, .. } => {
                for at in slots {
                    advance((at.table, at.slot), Position { index: at.index, term: at.term });
                }
            }
            Message::Record(record) => {
                invariant!(origin(&record.body) != Some(Origin::COPY), "a copy record stays on its node");
                for at in &record.touches {
                    advance((at.table, at.slot), Position { index: at.index, term: at.term });
                }
            }
            Message::Run(run) => {
                for slot in &run.slots {
                    let (first, last) = (slot.first, slot.last());
                    advance((first.table, first.slot), Position { index: first.index, term: first.term });
                    if slot.more > 0 {
                        advance((last.table, last.slot), Position { index: last.index, term: last.term });
                    }
                }
            }
            Message::Together { begin } => {
                invariant!(self.is_together != *begin, "groups of records begin and end in turn");
                self.is_together = *begin;
            }
            _ => {}
        }
    }
}
