//! The store's own rows, which say what its files hold: they come into use together with the files.

use super::DIRECTORY_FORMAT;
use super::key::{Generation, Key, row_key, system};
use super::slots::SlotEntry;
use haypile_base::slot::ShardId;
use std::collections::BTreeMap;

/// Own rows to be stored, by key.
#[derive(Clone, Debug, Default)]
pub struct SystemRows(BTreeMap<Key, Vec<u8>>);

impl SystemRows {
    /// With these files, the files have all rows up to one LSN, and the slot table up to another.
    pub fn new(persisted: u64, slots: u64) -> SystemRows {
        let mut rows = SystemRows::default();
        rows.put(&system::PERSISTED_LSN, &persisted.to_be_bytes());
        rows.put(&system::SLOTS_LSN, &slots.to_be_bytes());
        rows
    }

    /// Those of an empty store.
    pub(super) fn first() -> SystemRows {
        let mut rows = SystemRows::default();
        rows.put(&system::FORMAT, &DIRECTORY_FORMAT.to_be_bytes());
        rows.put(&system::SLOTS_LSN, &0u64.to_be_bytes());
        rows
    }

    pub fn slot(&mut self, entry: &SlotEntry) {
        self.put(&system::slot_name(entry.table, entry.slot), &entry.encode());
    }

    /// The next free incarnation.
    pub fn next_generation(&mut self, next: Generation) {
        self.put(&system::NEXT_GENERATION, &next.0.to_be_bytes());
    }

    /// The number of the last transaction part from this home shard that is applied here.
    pub fn participant_record_applied(&mut self, home: ShardId, number: u64) {
        self.put(&system::participant_name(home), &number.to_be_bytes());
    }

    /// The LSN of the oldest whole that a participant may still lack; 0 if there is none.
    pub fn commit_record_floor(&mut self, lsn: u64) {
        self.put(&system::COMMIT_RECORD_FLOOR, &lsn.to_be_bytes());
    }

    /// In the order of their keys, which come before those of all other rows.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Key, &Vec<u8>)> {
        self.0.iter()
    }

    fn put(&mut self, name: &[u8], value: &[u8]) {
        self.0.insert(row_key(Generation::SYSTEM, name), value.to_vec());
    }
}
