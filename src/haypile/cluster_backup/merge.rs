//! Merges sorted layers of a slot's entries, as RocksDB merges its levels.

use bytes::Bytes;
use haypile_control::cluster_backup::items::{EntryKey, Item};
use haypile_storage::store::patch;
use std::collections::BTreeMap;

/// Sorted by key. Only patches may repeat one.
pub type Layer<'l> = Box<dyn Iterator<Item = Result<(EntryKey, Value), String>> + 'l>;

const OUT_OF_ORDER: &str = "the entries of a slot are out of order";

/// What a layer has of an entry.
#[derive(Clone)]
pub enum Value {
    Whole(Bytes),
    Deleted,
    /// For the value in the layers below, oldest first.
    Patches(Vec<Bytes>),
}

impl Value {
    /// This change after an earlier one.
    pub fn after(self, earlier: Value, (is_element, _): &EntryKey) -> Result<Value, String> {
        let Value::Patches(patches) = self else { return Ok(self) };
        let patched = match earlier {
            Value::Whole(base) => {
                patches.iter().try_fold(base, |base, next| patch::apply_to_entry(*is_element, &base, next))
            }
            Value::Deleted => None,
            Value::Patches(mut all) => {
                all.extend(patches);
                return Ok(Value::Patches(all));
            }
        };
        patched
            .map(Value::Whole)
            .ok_or_else(|| "a record patches a value that the backup does not have".into())
    }
}

/// A layer of a base.
pub fn stored_layer<'l>(items: impl Iterator<Item = Result<Item, String>> + 'l) -> Layer<'l> {
    Box::new(items.map(|item| match item? {
        Item::Entry(key, value) => Ok((key, value.map_or(Value::Deleted, Value::Whole))),
        _ => Err(OUT_OF_ORDER.into()),
    }))
}

pub struct Merged<'l> {
    layers: Vec<Layer<'l>>,
    /// The next entry of each layer. Of equal keys, that of the oldest comes first.
    heads: BTreeMap<(EntryKey, usize), Value>,
    last: Option<EntryKey>,
}

impl<'l> Merged<'l> {
    /// `layers` begin with the oldest.
    pub fn new(layers: Vec<Layer<'l>>) -> Result<Merged<'l>, String> {
        let mut merged = Merged { layers, heads: BTreeMap::new(), last: None };
        (0..merged.layers.len()).try_for_each(|layer| merged.advance(layer))?;
        Ok(merged)
    }

    fn advance(&mut self, layer: usize) -> Result<(), String> {
        match self.layers[layer].next().transpose()? {
            None => {}
            Some((key, value))
                if self.last.as_ref() < Some(&key)
                    || self.last.as_ref() == Some(&key) && matches!(value, Value::Patches(_)) =>
            {
                self.heads.insert((key, layer), value);
            }
            Some(_) => return Err(OUT_OF_ORDER.into()),
        }
        Ok(())
    }

    pub fn next_entry(&mut self) -> Result<Option<(EntryKey, Bytes)>, String> {
        let mut below = Value::Deleted;
        while let Some(((key, layer), value)) = self.heads.pop_first() {
            self.last = Some(key.clone());
            self.advance(layer)?;
            let is_newest = self.heads.first_key_value().is_none_or(|((next, _), _)| *next != key);
            match value.after(std::mem::replace(&mut below, Value::Deleted), &key)? {
                Value::Whole(value) if is_newest => return Ok(Some((key, value))),
                value => below = value,
            }
        }
        Ok(None)
    }
}
