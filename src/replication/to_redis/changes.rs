//! Groups the effects of a log record by key.

use super::recorded::Recorded;
use super::source::reading;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_base::value::Blob;
use haypile_commands::types::value::Stored;
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::{Change, Effect, KeyRef, OwnChanges, Sub, Tx};
use rustc_hash::FxHashMap;

/// With more keys than this in a record, a hash map finds a key's changes instead of a linear search.
const FEW_KEYS: usize = 8;

/// A key with its table and slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OwnedKey {
    pub table: TableId,
    pub slot: Slot,
    pub name: Blob,
}

/// Whether a Redis has a version of a value already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    Known,
    /// This record has begun it.
    New,
    Unsure,
}

/// The changes of one key in a record.
pub struct Changes {
    pub key: OwnedKey,
    /// None: it is as it was.
    pub row: Option<Option<Row>>,
    /// Whether the key had a row before, if the record says so.
    pub existed: Option<bool>,
    pub elements: Vec<(Version, Sub, Option<Bytes>)>,
}

impl OwnedKey {
    pub fn to_ref(&self) -> KeyRef<'_> {
        KeyRef { table: self.table, slot: self.slot, name: &self.name }
    }
}

/// The effects of each key together, in the order in which the keys come first.
pub fn by_key(effects: Vec<Effect>) -> Vec<Changes> {
    let mut all: Vec<Changes> = Vec::new();
    let mut places: FxHashMap<(TableId, Blob), usize> = FxHashMap::default();
    for Effect { table, slot, name, change, existed } in effects {
        let is_it = |changes: &Changes| changes.key.table == table && changes.key.name == name;
        let found = match all.last() {
            Some(last) if is_it(last) => Some(all.len() - 1),
            _ if all.len() <= FEW_KEYS => all.iter().position(is_it),
            _ => {
                if places.len() < all.len() {
                    let new = all.iter().enumerate().skip(places.len());
                    places.extend(new.map(|(at, of)| ((of.key.table, of.key.name.clone()), at)));
                }
                places.get(&(table, name.clone())).copied()
            }
        };
        let at = found.unwrap_or_else(|| {
            let key = OwnedKey { table, slot, name };
            all.push(Changes { key, row: None, existed: None, elements: Vec::new() });
            all.len() - 1
        });
        let changes = &mut all[at];
        match change {
            Change::Put(row) => changes.row = Some(Some(row)),
            Change::Delete => changes.row = Some(None),
            Change::Element { version, sub, value } => changes.elements.push((version, sub, value)),
        }
        changes.existed = changes.existed.or(existed);
    }
    all
}

/// The elements that a record has written of a key's version.
pub struct OfVersion<'c> {
    pub version: Version,
    all: Vec<(&'c Sub, Option<&'c Bytes>)>,
}

impl<'c> OfVersion<'c> {
    pub fn new(changes: &'c Changes, version: Version) -> OfVersion<'c> {
        let of_it = changes.elements.iter().filter(|(of, ..)| *of == version);
        OfVersion { version, all: of_it.map(|(_, sub, value)| (sub, value.as_ref())).collect() }
    }

    /// Those with this tag.
    pub fn tagged(&self, tag: u8) -> impl Iterator<Item = (&'c [u8], Option<&'c Bytes>)> + '_ {
        self.iter().filter(move |(sub, _)| sub.first() == Some(&tag))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'c [u8], Option<&'c Bytes>)> + '_ {
        self.all.iter().map(|(sub, value)| (&sub[..], *value))
    }

    /// Decodes a stored value. `Stop::Cold` if the record lacks some of its pieces.
    pub fn read(&self, key: &OwnedKey, stored: &Bytes) -> Result<Bytes, Stop> {
        let decoded = Stored::decode(stored)?;
        if let Some(value) = decoded.inline() {
            return Ok(stored.slice_ref(value));
        }
        let there = self.all.iter().filter_map(|(sub, value)| Some(((*sub).clone(), (*value)?.clone())));
        let (mut source, mut changes) =
            (Recorded { row: None, elements: there.collect() }, OwnChanges::default());
        let scope = reading(key.table, SlotHash::Crc16, 0);
        decoded.read(&mut Tx::new(scope, &mut source, &mut changes), key.to_ref(), Some(self.version))
    }
}
