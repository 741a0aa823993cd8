//! The store's system rows, which describe what its files hold. They are ingested atomically with the rows of
//! a memtable.

use super::key::{Generation, Key, row_key, system};
use super::slots::{SlotCounts, SlotEntry};
use super::transaction_records::has_stored_marker;
use super::{DIRECTORY_FORMAT, WITH_MARKERS, WITH_OPERANDS, WITH_PAGES, operand};
use haypile_base::paging;
use haypile_base::slot::ShardId;
use std::collections::BTreeMap;

/// System rows to be stored, by key.
#[derive(Clone, Debug, Default)]
pub struct SystemRows(BTreeMap<Key, Vec<u8>>);

impl SystemRows {
    /// Records that after this flush, the files hold all rows up to the LSN `persisted` and the slot table up
    /// to `slots`.
    pub fn new(persisted: u64, slots: u64) -> SystemRows {
        let mut rows = SystemRows::default();
        rows.put(&system::PERSISTED_LSN, &persisted.to_be_bytes());
        rows.put(&system::SLOTS_LSN, &slots.to_be_bytes());
        let with = u32::from(paging::has_stored()) * WITH_PAGES
            + u32::from(has_stored_marker()) * WITH_MARKERS
            + u32::from(operand::has_stored()) * WITH_OPERANDS;
        if with > 0 {
            rows.put(&system::FORMAT, &(DIRECTORY_FORMAT + with).to_be_bytes());
        }
        rows
    }

    /// The system rows of an empty store.
    pub(super) fn first() -> SystemRows {
        let mut rows = SystemRows::default();
        rows.put(&system::FORMAT, &DIRECTORY_FORMAT.to_be_bytes());
        rows.put(&system::SLOTS_LSN, &0u64.to_be_bytes());
        rows
    }

    pub fn slot(&mut self, entry: &SlotEntry) {
        self.put(&system::slot_name(entry.table, entry.slot), &entry.encode());
    }

    pub fn slot_counts(&mut self, entry: &SlotEntry, counts: SlotCounts) {
        self.put(&system::slot_counts_name(entry.table, entry.slot), &counts.encode(entry));
    }

    /// The next free generation.
    pub fn next_generation(&mut self, next: Generation) {
        self.put(&system::NEXT_GENERATION, &next.0.to_be_bytes());
    }

    /// The number of the last participant record from this coordinator shard that is applied here.
    pub fn participant_record_applied(&mut self, coordinator: ShardId, number: u64) {
        self.put(&system::participant_name(coordinator), &number.to_be_bytes());
    }

    /// The LSN of the oldest commit record that a participant may still need; 0 if there is none.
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
