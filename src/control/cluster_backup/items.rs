//! The items in which slots travel to and from the backup of a cluster, and in which it stores them.
//! `src/haypile/cluster_backup/FORMAT.md` has their layout.

use bytes::{Buf, Bytes};
use haypile_base::slot::{Slot, TableId};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::varint;

/// Whether an entry is an element, and its key. A slot's entries are sorted by this.
pub type EntryKey = (bool, Bytes);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An entry of the last slot. None: it has been removed.
    Entry(EntryKey, Option<Bytes>),
    Slot(SlotName, Position),
    Record(Record),
    /// The slot has come to this position by a copy, which the log does not have.
    Copied(SlotName, Position),
    /// Records of the log are missing here.
    Gap,
    /// Internal: the entries of the last slot end early, because its data is damaged. Earlier versions cannot decode this,
    /// and so do not take that slot for whole.
    #[doc(hidden)]
    Damaged,
}

/// What a record of a log does to one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub slot: SlotName,
    pub at: Position,
    /// By the clock of the node whose log it was read from.
    pub time_ms: u64,
    /// The time of the first cut that includes it. A node sends 0.
    pub cut_ms: u64,
    pub body: Bytes,
}

const ELEMENT: u8 = 1;
const REMOVED: u8 = 2;
const SLOT: u8 = 4;
const RECORD: u8 = 5;
const COPIED: u8 = 6;
const GAP: u8 = 7;
const DAMAGED: u8 = 8;

pub fn put_entry(out: &mut Vec<u8>, element: bool, key: &[u8], value: Option<&[u8]>) {
    out.push(if element { ELEMENT } else { 0 } | if value.is_none() { REMOVED } else { 0 });
    [key].into_iter().chain(value).for_each(|text| put_text(out, text));
}

fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    varint::put(out, text.len() as u64);
    out.extend_from_slice(text);
}

fn put_slot(out: &mut Vec<u8>, tag: u8, (table, slot): SlotName, at: Position) {
    out.push(tag);
    [table.0.into(), slot.0.into(), at.index, at.term]
        .into_iter()
        .for_each(|number| varint::put(out, number));
}

pub(super) fn of_positions(positions: Vec<SlotPosition>) -> Vec<u8> {
    let mut out = Vec::new();
    for SlotPosition { table, slot, index, term } in positions {
        put_slot(&mut out, SLOT, (table, slot), Position { index, term });
    }
    out
}

impl Item {
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            Item::Entry((element, key), value) => put_entry(out, *element, key, value.as_deref()),
            Item::Slot(slot, at) => put_slot(out, SLOT, *slot, *at),
            Item::Copied(slot, at) => put_slot(out, COPIED, *slot, *at),
            Item::Gap => out.push(GAP),
            Item::Damaged => out.push(DAMAGED),
            Item::Record(Record { slot, at, time_ms, cut_ms, body }) => {
                put_slot(out, RECORD, *slot, *at);
                varint::put(out, *time_ms);
                varint::put(out, *cut_ms);
                put_text(out, body);
            }
        }
    }
}

/// Decodes items, which share the memory of these bytes. Nothing follows an error.
#[derive(Default)]
pub struct Items(pub Bytes);

impl Items {
    fn number<T: TryFrom<u64>>(&mut self) -> Option<T> {
        varint::take(&mut self.0).ok()?.try_into().ok()
    }

    fn text(&mut self) -> Option<Bytes> {
        let len = self.number().filter(|len| *len <= self.0.len())?;
        Some(self.0.split_to(len))
    }

    fn item(&mut self, tag: u8) -> Option<Item> {
        if tag <= ELEMENT | REMOVED {
            let key = (tag & ELEMENT != 0, self.text()?);
            return Some(Item::Entry(key, if tag & REMOVED == 0 { Some(self.text()?) } else { None }));
        }
        if tag == GAP || tag == DAMAGED {
            return Some(if tag == GAP { Item::Gap } else { Item::Damaged });
        }
        let slot = (TableId(self.number()?), Slot(self.number()?));
        let at = Position { index: self.number()?, term: self.number()? };
        Some(match tag {
            SLOT => Item::Slot(slot, at),
            COPIED => Item::Copied(slot, at),
            RECORD => Item::Record(Record {
                slot,
                at,
                time_ms: self.number()?,
                cut_ms: self.number()?,
                body: self.text()?,
            }),
            _ => return None,
        })
    }
}

impl Iterator for Items {
    type Item = Result<Item, String>;

    fn next(&mut self) -> Option<Result<Item, String>> {
        let tag = self.0.try_get_u8().ok()?;
        Some(self.item(tag).ok_or_else(|| {
            self.0.clear();
            format!("an item of the kind {tag} cannot be read")
        }))
    }
}
