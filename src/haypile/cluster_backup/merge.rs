//! Merges sorted layers of a slot's entries, as RocksDB merges its levels.

use bytes::Bytes;
use haypile_control::cluster_backup::items::{EntryKey, Item};
use std::cmp::Reverse;
use std::collections::BTreeMap;

pub type Layer<'l> = Box<dyn Iterator<Item = Result<Item, String>> + 'l>;

pub struct Merged<'l> {
    layers: Vec<Layer<'l>>,
    /// The next entry of each layer. Of equal keys, that of the newest comes first.
    heads: BTreeMap<(EntryKey, Reverse<usize>), Option<Bytes>>,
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
            Some(Item::Entry(key, value)) if self.last.as_ref() < Some(&key) => {
                self.heads.insert((key, Reverse(layer)), value);
            }
            Some(_) => return Err("the entries of a slot are out of order".into()),
        }
        Ok(())
    }

    pub fn next_entry(&mut self) -> Result<Option<(EntryKey, Bytes)>, String> {
        while let Some(((key, Reverse(layer)), value)) = self.heads.pop_first() {
            let is_newest = self.last.replace(key.clone()).as_ref() != Some(&key);
            self.advance(layer)?;
            if let Some(value) = value.filter(|_| is_newest) {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}
