//! The values that a memtable's patches have replaced, as the files have them once all older memtables are flushed. A
//! flush compares them with the new values, so it need not read the files to write merge operands.

use super::heap;
use crate::store::key::{Family, Key};
use foldhash::fast::RandomState;
use hashbrown::HashMap;

/// A table is about half full.
const ENTRY_BYTES: usize = 2 * size_of::<(Key, Box<[u8]>)>();

/// Those of one generation, by physical key.
#[derive(Clone, Default)]
pub(in crate::store) struct Bases {
    rows: HashMap<Key, Box<[u8]>, RandomState>,
    elements: HashMap<Key, Box<[u8]>, RandomState>,
    pub(super) bytes: usize,
}

impl Bases {
    /// Returns the memory that it takes. It is copied, since it may be part of a larger buffer.
    pub(super) fn keep(&mut self, family: Family, key: Key, base: &[u8]) -> usize {
        let (all, mut bytes) = (if family == Family::Row { &mut self.rows } else { &mut self.elements }, 0);
        all.entry(key).or_insert_with_key(|key| {
            bytes = ENTRY_BYTES + heap::spilled(key) + heap::allocated(base.len());
            base.into()
        });
        self.bytes += bytes;
        bytes
    }

    pub fn get(&self, family: Family, key: &Key) -> Option<&[u8]> {
        if family == Family::Row { &self.rows } else { &self.elements }.get(key).map(|base| &base[..])
    }
}
