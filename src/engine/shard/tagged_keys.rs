//! Records the keys with a hash tag that are written in a slot while its keys move to another node one by one. Keys
//! with the same tag must move together, and the migration has already looked up all the others. Keys that a command
//! waits for are recorded too.

use bytes::Bytes;
use haypile_base::limits;
use haypile_base::slot::{Slot, TableId, tag_of};
use rustc_hash::{FxHashMap, FxHashSet};
use std::cell::RefCell;

#[derive(Default)]
pub struct TaggedKeys(RefCell<FxHashMap<TableId, Noted>>);

struct Noted {
    slot: Slot,
    names: FxHashSet<Bytes>,
}

impl TaggedKeys {
    /// The keys recorded since the last call. From now on, keys of this slot and of no other slot of the table are
    /// recorded. None if they were not being recorded, or if there were too many.
    pub fn take(&self, table: TableId, slot: Slot) -> Option<Vec<Bytes>> {
        let before = self.0.borrow_mut().insert(table, Noted { slot, names: FxHashSet::default() });
        before.filter(|noted| noted.slot == slot).map(|noted| noted.names.into_iter().collect())
    }

    /// Notes that a key was written.
    pub fn note(&self, table: TableId, slot: Slot, name: &[u8]) {
        if !self.0.borrow().is_empty() && tag_of(name).is_some() {
            self.want(table, slot, name);
        }
    }

    /// Notes that a command waits until this key has moved.
    pub fn want(&self, table: TableId, slot: Slot, name: &[u8]) {
        let mut all = self.0.borrow_mut();
        let Some(noted) = all.get_mut(&table).filter(|noted| noted.slot == slot) else { return };
        noted.names.insert(Bytes::copy_from_slice(name));
        if noted.names.len() > limits::KEYS_IN_SLOT_MAX {
            all.remove(&table);
        }
    }

    /// Notes that the contents of a table were replaced.
    pub fn replaced(&self, table: TableId) {
        self.0.borrow_mut().remove(&table);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_tags_are_noted_in_the_slot_that_moves() {
        let (tagged, table, slot) = (TaggedKeys::default(), TableId(0), Slot(5));
        tagged.note(table, slot, b"{t}0");
        assert_eq!(tagged.take(table, slot), None, "earlier writes are unknown");
        for (slot, name) in [(5, "{t}1"), (5, "{t}1"), (5, "plain"), (6, "{u}1")] {
            tagged.note(table, Slot(slot), name.as_bytes());
        }
        assert_eq!(tagged.take(table, slot), Some(vec![Bytes::from_static(b"{t}1")]));
        assert_eq!(tagged.take(table, slot), Some(vec![]));
        (0..=limits::KEYS_IN_SLOT_MAX)
            .for_each(|at| tagged.note(table, slot, format!("{{t}}{at}").as_bytes()));
        assert_eq!(tagged.take(table, slot), None, "there were too many");
        tagged.replaced(table);
        assert_eq!(tagged.take(table, slot), None);
    }
}
