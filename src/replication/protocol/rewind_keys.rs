//! Finds the keys in which two histories of a slot may differ: those that either node has changed after the
//! fork. A rewind fetches only these keys instead of the whole slot.
//!
//! The search gives up if there are too many. It does not know where records are stored, or the values of
//! keys.

use super::history::DroppedTails;
use super::openings::{Openings, is_opening};
use super::position::{Position, Positions, SlotName};
use bytes::Bytes;
use haypile_base::knobs::Knob;
use haypile_base::limits::{REWIND_KEYS_MAX, REWIND_NAMES_MAX_BYTES};
use haypile_storage::binlog::Touch;
use haypile_storage::store::NAME_MAX_BYTES;
use haypile_storage::store::effects::{BodyReader, Operation};
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A slot that a replica can bring to the primary's state by replacing only the keys that differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewind {
    pub slot: SlotName,
    /// The last common record; index 0 if the slot was empty then.
    pub fork: Position,
    /// The keys that the replica has changed after the fork, ascending.
    pub keys: Vec<Bytes>,
}

impl Rewind {
    /// Internal: for the slots that have only missed changes of their primary. Their data may be the primary's already.
    #[doc(hidden)]
    pub fn to_later_terms(tails: &DroppedTails) -> impl Iterator<Item = Rewind> + '_ {
        tails.at_end_of_term().map(|(slot, fork)| Rewind { slot, fork, keys: Vec::new() })
    }
}

/// The keys that records have changed, by slot. None if there are too many, or if the whole slot was changed.
pub struct ChangedKeys {
    slots: FxHashMap<SlotName, Option<BTreeSet<Bytes>>>,
    /// How many more keys, and bytes of key names, may be held.
    keys_left: usize,
    bytes_left: usize,
}

impl ChangedKeys {
    pub fn of(slots: impl Iterator<Item = SlotName>) -> ChangedKeys {
        let slots = slots.map(|slot| (slot, Some(BTreeSet::new()))).collect();
        ChangedKeys {
            slots,
            keys_left: Knob::RewindKeys.lower(REWIND_KEYS_MAX),
            bytes_left: REWIND_NAMES_MAX_BYTES,
        }
    }

    /// Adds the keys that a record has changed in the slots of these touches.
    pub fn note(&mut self, touches: &[Touch], body: &Bytes) {
        let counts = |touch: &Touch| matches!(self.slots.get(&(touch.table, touch.slot)), Some(Some(_)));
        if is_opening(body) || !touches.iter().any(counts) {
            return;
        }
        let operations = BodyReader::new(body.clone()).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut effects = Vec::new();
        for operation in operations.into_iter().flatten() {
            match operation {
                Operation::Effect(effect) | Operation::Patch(effect) => effects.push(effect),
                Operation::SlotWide(_) => {
                    return touches.iter().for_each(|touch| self.give_up((touch.table, touch.slot)));
                }
            }
        }
        if effects.is_empty() {
            // The body is damaged, or does not say what was changed.
            return touches.iter().for_each(|touch| self.give_up((touch.table, touch.slot)));
        }
        for effect in effects {
            let slot = (effect.table, effect.slot);
            if touches.iter().any(|touch| (touch.table, touch.slot) == slot) {
                self.add(slot, &effect.name);
            }
        }
    }

    pub fn add(&mut self, slot: SlotName, name: &[u8]) {
        let Some(Some(keys)) = self.slots.get_mut(&slot) else { return };
        if keys.contains(name) {
            return;
        }
        if self.keys_left == 0 || self.bytes_left < name.len() {
            return self.give_up(slot);
        }
        (self.keys_left, self.bytes_left) = (self.keys_left - 1, self.bytes_left - name.len());
        // Copied, so that it does not keep the memory of the whole record.
        keys.insert(Bytes::copy_from_slice(name));
    }

    pub fn give_up(&mut self, slot: SlotName) {
        if let Some(keys) = self.slots.get_mut(&slot)
            && let Some(keys) = keys.take()
        {
            self.keys_left += keys.len();
            self.bytes_left += keys.iter().map(Bytes::len).sum::<usize>();
        }
    }

    /// The changed keys of a slot, ascending.
    pub fn take(&mut self, slot: SlotName) -> Option<Vec<Bytes>> {
        Some(self.slots.remove(&slot)??.into_iter().collect())
    }
}

/// Finds the keys in which a replica's slots may differ from this node's, by reading this node's log.
pub struct DifferingKeys {
    /// The fork, and whether it has been passed.
    forks: FxHashMap<SlotName, (Position, bool)>,
    keys: ChangedKeys,
    openings: Arc<Openings>,
    /// This node's positions at the end of the log.
    own: Positions,
}

impl DifferingKeys {
    pub fn new(rewinds: Vec<Rewind>) -> DifferingKeys {
        let forks = rewinds.iter().map(|rewind| (rewind.slot, (rewind.fork, false))).collect();
        let mut keys = ChangedKeys::of(rewinds.iter().map(|rewind| rewind.slot));
        for Rewind { slot, keys: names, .. } in &rewinds {
            names.iter().for_each(|name| match name.len() {
                // No valid key has such a long name.
                len if len > NAME_MAX_BYTES => keys.give_up(*slot),
                _ => keys.add(*slot, name),
            });
        }
        DifferingKeys { forks, keys, openings: Arc::default(), own: Positions::default() }
    }

    /// Internal: lets it find forks that have left the log. `own`: this node's positions after the last record.
    #[doc(hidden)]
    pub fn with_openings(self, openings: Arc<Openings>, own: Positions) -> DifferingKeys {
        DifferingKeys { openings, own, ..self }
    }

    /// The next record of the log. `copied`: the record says that slots were copied from another node.
    pub fn note_record(&mut self, touches: &[Touch], body: &[u8], copied: bool) {
        let mut behind: Vec<Touch> = Vec::new();
        for touch in touches {
            let slot = (touch.table, touch.slot);
            let Some((fork, seen)) = self.forks.get_mut(&slot) else { continue };
            // If the slot was empty at the fork, all of its records are behind it.
            *seen |= fork.index == 0 && touch.index == 1;
            *seen =
                *seen || !copied && self.openings.has_same_data(slot, *fork, self.openings.previous(touch));
            if (touch.index, touch.term) == (fork.index, fork.term) {
                *seen = true;
            } else if *seen && copied {
                self.keys.give_up(slot);
            } else if *seen {
                behind.push(*touch);
            }
        }
        if !behind.is_empty() {
            self.keys.note(&behind, &Bytes::copy_from_slice(body));
        }
    }

    /// Records are missing here.
    pub fn note_gap(&mut self) {
        for (slot, _) in self.forks.extract_if(|_, (_, seen)| *seen) {
            self.keys.give_up(slot);
        }
    }

    /// The differing keys, by slot. A slot is missing if they are not known.
    pub fn find(mut self) -> FxHashMap<SlotName, Vec<Bytes>> {
        let is_known = |(slot, (fork, seen)): &(&SlotName, &(Position, bool))| {
            *seen || fork.index > 0 && self.openings.has_same_data(**slot, *fork, self.own.get(**slot))
        };
        let slots: Vec<SlotName> = self.forks.iter().filter(is_known).map(|(slot, _)| *slot).collect();
        slots.into_iter().filter_map(|slot| Some((slot, self.keys.take(slot)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use haypile_storage::store::Row;
    use haypile_storage::store::effects::{BodyWriter, Origin, SlotWide};
    use haypile_storage::store::tx::{Change, Effect};

    const SLOTS: [SlotName; 2] = [(TableId(0), Slot(1)), (TableId(0), Slot(2))];

    fn body(keys: &[(usize, &str)]) -> Vec<u8> {
        let effect = |(slot, name): &(usize, &str)| Effect {
            table: SLOTS[*slot].0,
            slot: SLOTS[*slot].1,
            name: haypile_base::value::Blob::copied(name.as_bytes()),
            change: Change::Put(Row::string(Bytes::from_static(b"v"))),
            existed: None,
        };
        let effects: Vec<Effect> = keys.iter().map(effect).collect();
        let mut body = Vec::new();
        BodyWriter::new(&mut body, Origin::STRING).effects(&effects);
        body
    }

    fn touch(slot: usize, index: u64) -> Touch {
        Touch { table: SLOTS[slot].0, slot: SLOTS[slot].1, index, term: 1 << 50 }
    }

    fn rewinding(fork: u64, keys: &[&'static str]) -> DifferingKeys {
        let fork = Position { index: fork, term: 1 << 50 };
        let keys: Vec<Bytes> = keys.iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
        DifferingKeys::new(SLOTS.map(|slot| Rewind { slot, fork, keys: keys.clone() }).into())
    }

    fn found(branches: DifferingKeys, slot: usize) -> Option<Vec<Bytes>> {
        branches.find().remove(&SLOTS[slot])
    }

    #[test]
    fn what_either_has_changed_behind_the_fork_may_differ() {
        let mut branches = rewinding(2, &["theirs"]);
        branches.note_record(&[touch(0, 1)], &body(&[(0, "before")]), false);
        branches.note_record(&[touch(0, 2)], &body(&[(0, "the fork's own")]), false);
        branches.note_record(
            &[touch(0, 3), touch(1, 1)],
            &body(&[(0, "ours"), (1, "of another slot")]),
            false,
        );
        branches.note_record(&[touch(0, 4)], &body(&[(0, "ours"), (0, "theirs")]), false);
        let mut found = branches.find();
        assert_eq!(found.remove(&SLOTS[0]), Some(vec!["ours".into(), "theirs".into()]));
        assert!(found.is_empty(), "its fork is not in this log");
    }

    #[test]
    fn a_slot_that_was_empty_may_differ_in_all_that_was_written_since() {
        let mut branches = rewinding(0, &["theirs"]);
        branches.note_record(&[touch(0, 1)], &body(&[(0, "first")]), false);
        branches.note_record(&[touch(0, 2), touch(1, 7)], &body(&[(0, "second")]), false);
        let mut found = branches.find();
        assert_eq!(found.remove(&SLOTS[0]), Some(vec!["first".into(), "second".into(), "theirs".into()]));
        assert!(found.is_empty(), "the log begins with its seventh record");
    }

    #[test]
    fn what_falls_on_the_whole_slot_leaves_no_keys() {
        let wide = SlotWide::Flush { table: TableId(0), slots: Vec::new() };
        let mut flush = Vec::new();
        BodyWriter::new(&mut flush, Origin::SERVER).slot_wide(&wide);
        for (what, copied) in [(flush, false), (body(&[(0, "k")]), true), (vec![9, 9, 9], false)] {
            let mut branches = rewinding(2, &[]);
            branches.note_record(&[touch(0, 2)], &body(&[(0, "k")]), false);
            branches.note_record(&[touch(0, 3)], &what, copied);
            assert_eq!(found(branches, 0), None);
        }
        let mut branches = rewinding(2, &[]);
        branches.note_record(&[touch(0, 2)], &body(&[(0, "k")]), false);
        branches.note_gap();
        assert_eq!(found(branches, 0), None, "records are missing");
    }

    #[test]
    fn too_many_keys_are_none_and_leave_capacity_for_other_slots() {
        let mut keys = ChangedKeys::of(SLOTS.into_iter());
        (0..=REWIND_KEYS_MAX).for_each(|n| keys.add(SLOTS[0], n.to_string().as_bytes()));
        keys.add(SLOTS[1], b"one");
        assert_eq!(keys.take(SLOTS[0]), None);
        assert_eq!(keys.take(SLOTS[1]), Some(vec!["one".into()]));
    }
}
