//! The hidden rows in which a slot of a standby keeps what it has of its source. The store's FORMAT.md has their layout.

use bytes::Bytes;
use haypile_base::slot::{Slot, TableId};
use haypile_control::cluster_backup::items::{Item, Items, put_entry};
use haypile_replication::protocol::position::Position;
use haypile_storage::store::row::Row;
use haypile_storage::store::varint;
use std::collections::{BTreeMap, BTreeSet};

/// The ids in the names of the head, and of the first rows of the other kinds.
pub const HEAD: u64 = 0;
pub const HELD: u64 = 1 << 62;
pub const STAGED: u64 = 1 << 63;

const FORMAT: u64 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The source's position that the slot's keys have reached.
    pub at: Position,
    pub staged: Option<Staged>,
}

/// The records of a round that are not all applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Staged {
    pub round: u64,
    /// Where they bring the slot.
    pub to: Position,
    pub rows: u64,
    /// Without compression.
    pub bytes: u64,
    /// How many records.
    pub applied: u64,
}

impl Head {
    pub fn at(at: Position) -> Head {
        Head { at, staged: None }
    }

    pub fn encode(self) -> Vec<u8> {
        let staged = self.staged.map(|of| [of.round, of.to.index, of.to.term, of.rows, of.bytes, of.applied]);
        let mut out = Vec::new();
        let numbers = [FORMAT, self.at.index, self.at.term].into_iter().chain(staged.into_iter().flatten());
        numbers.for_each(|number| varint::put(&mut out, number));
        out
    }

    pub fn decode(mut value: &[u8]) -> Option<Head> {
        let mut numbers = Vec::new();
        while !value.is_empty() {
            numbers.push(varint::take(&mut value).ok()?);
        }
        let [FORMAT, index, term, ref rest @ ..] = numbers[..] else { return None };
        let staged = match *rest {
            [] => None,
            [round, index, term, rows, bytes, applied] => {
                Some(Staged { round, to: Position { index, term }, rows, bytes, applied })
            }
            _ => return None,
        };
        Some(Head { at: Position { index, term }, staged })
    }
}

/// What the next records of a slot depend on, beside its keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Held {
    /// The rows of the source's prepare records that are not decided yet, by their names.
    pub prepared: BTreeMap<Bytes, Row>,
    /// Keys that a former source has written after the fork. Records leave them alone until they are fetched, and then up
    /// to the position at which that was.
    pub differing: BTreeSet<Bytes>,
    pub fetched_at: Option<Position>,
}

impl Held {
    pub fn must_fetch(&self) -> bool {
        !self.differing.is_empty() && self.fetched_at.is_none()
    }

    /// Whether the record at this position must not change this key.
    pub fn skips(&self, key: &[u8], at: Position) -> bool {
        self.differing.contains(key) && self.fetched_at.is_none_or(|fetched| at.index <= fetched.index)
    }

    pub fn encode(&self) -> Vec<u8> {
        let (mut out, mut value) = (Vec::new(), Vec::new());
        for (name, row) in &self.prepared {
            value.clear();
            row.encode_into(&mut value);
            put_entry(&mut out, false, name, Some(&value));
        }
        self.differing.iter().for_each(|key| put_entry(&mut out, false, key, None));
        self.fetched_at.iter().for_each(|at| Item::Slot((TableId(0), Slot(0)), *at).put(&mut out));
        out
    }

    pub fn decode(value: Bytes) -> Option<Held> {
        let mut held = Held::default();
        for item in Items(value) {
            match item.ok()? {
                Item::Entry((false, name), Some(row)) => {
                    drop(held.prepared.insert(name, Row::decode(&row).ok()?))
                }
                Item::Entry((false, key), None) => drop(held.differing.insert(key)),
                Item::Slot(_, at) => held.fetched_at = Some(at),
                _ => return None,
            }
        }
        Some(held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Position = Position { index: 5, term: 300 };

    #[test]
    fn the_format_of_a_head_never_changes() {
        let staged = Staged { round: 7, to: Position { index: 9, ..AT }, rows: 2, bytes: 100, applied: 1 };
        let head = Head { at: AT, staged: Some(staged) };
        assert_eq!(head.encode(), [1, 5, 172, 2, 7, 9, 172, 2, 2, 100, 1]);
        assert_eq!(Head::decode(&head.encode()), Some(head));
        assert_eq!(Head::decode(&[1, 5, 172, 2]), Some(Head::at(AT)));
        assert_eq!([Head::decode(&[2, 5, 1]), Head::decode(&[1, 5, 1, 7])], [None, None]);
    }

    #[test]
    fn a_key_that_differs_is_left_alone_up_to_where_it_was_fetched() {
        let prepared = [("name".into(), Row::string(vec![7_u8]))].into();
        let mut held = Held { prepared, differing: ["key".into()].into(), fetched_at: None };
        let skipped = |held: &Held| [5, 6].map(|index| held.skips(b"key", Position { index, ..AT }));
        assert_eq!(
            (held.must_fetch(), skipped(&held), held.skips(b"other", AT)),
            (true, [true, true], false)
        );
        held.fetched_at = Some(AT);
        assert_eq!((held.must_fetch(), skipped(&held)), (false, [true, false]));
        assert_eq!(Held::decode(held.encode().into()), Some(held));
    }
}
