//! The set of a large command's keys on one shard, used as its latch. It is built on the pool.
//!
//! A latch on a million keys costs the core one pointer, and every other command one lookup in the set. The names stay
//! in the command's bytes.

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use haypile_base::resp::args::Span;
use haypile_base::slot::TableId;
use haypile_io::runtime::reaper;
use std::fmt;
use std::hash::BuildHasher;

pub struct KeySet {
    table: TableId,
    bytes: Bytes,
    names: HashTable<Span>,
    state: RandomState,
}

impl KeySet {
    /// `names` says where the names stand in `bytes`; all belong to one table. Takes time in proportion to their
    /// number, so it is meant for the pool.
    pub fn new(table: TableId, bytes: Bytes, names: impl ExactSizeIterator<Item = Span>) -> KeySet {
        let state = RandomState::default();
        let mut found = HashTable::with_capacity(names.len());
        let hash = |span: &Span| state.hash_one(name(&bytes, span));
        for span in names {
            let of = hash(&span);
            if found.find(of, |other| name(&bytes, other) == name(&bytes, &span)).is_none() {
                found.insert_unique(of, span, hash);
            }
        }
        KeySet { table, bytes, names: found, state }
    }

    pub fn table(&self) -> TableId {
        self.table
    }

    /// In an order that differs from set to set.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (TableId, &[u8])> {
        self.names.iter().map(|span| (self.table, name(&self.bytes, span)))
    }

    pub fn holds(&self, table: TableId, wanted: &[u8]) -> bool {
        let hash = self.state.hash_one(wanted);
        table == self.table && self.names.find(hash, |span| name(&self.bytes, span) == wanted).is_some()
    }
}

fn name<'b>(bytes: &'b [u8], span: &Span) -> &'b [u8] {
    &bytes[span.start as usize..][..span.len as usize]
}

impl Drop for KeySet {
    fn drop(&mut self) {
        if self.bytes.len() + self.names.capacity() * size_of::<Span>() >= reaper::WORTH_BYTES {
            reaper::free((std::mem::take(&mut self.bytes), std::mem::take(&mut self.names)));
        }
    }
}

impl fmt::Debug for KeySet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} keys of {:?}", self.names.len(), self.table)
    }
}

/// Sets are compared by identity.
impl PartialEq for KeySet {
    fn eq(&self, other: &KeySet) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for KeySet {}
