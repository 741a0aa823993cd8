//! What the tables with a bound on the disk have in a shard's memtables, and how much more they may add.
//!
//! Only a flush shows what data takes on the disk: it may compress, or replace older data. So unflushed data never makes
//! a table refuse writes. They wait for the flush instead, if the data could take the table too far above its bound.

use haypile_base::slot::{Slot, TableId};
use rustc_hash::FxHashMap;

#[derive(Default)]
pub(crate) struct Unflushed {
    tables: FxHashMap<TableId, OfTable>,
    /// Some table has used up its allowance.
    has_waiting: bool,
    /// The most that a table which wants a flush has in the current memtable.
    wanted_bytes: u64,
}

/// What a shard may do with a table until it next hears of the other shards, in bytes of its memtable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowance {
    pub write_bytes: u64,
    /// The memtable is flushed when the table has so much in it.
    pub flush_bytes: u64,
}

#[derive(Default)]
struct OfTable {
    /// In the current memtable, and in the frozen one.
    bytes: [u64; 2],
    allowance: Allowance,
    /// By slot: whether it counts against the share of another node.
    is_replicated: Vec<bool>,
}

impl Unflushed {
    /// Names the tables that have a bound now.
    pub fn allow(&mut self, allowances: FxHashMap<TableId, Allowance>) {
        self.tables.retain(|table, _| allowances.contains_key(table));
        for (table, allowance) in allowances {
            self.tables.entry(table).or_default().allowance = allowance;
        }
        self.has_waiting = self.tables.values().any(OfTable::waits);
        self.wanted_bytes = self.tables.values().map(OfTable::wanted_bytes).max().unwrap_or(0);
    }

    pub fn set_replicated(&mut self, table: TableId, slots: impl Iterator<Item = bool>) {
        if let Some(of) = self.tables.get_mut(&table) {
            of.is_replicated = slots.collect();
        }
    }

    /// Notes that a write to this slot has changed the size of the memtable.
    pub fn note(&mut self, table: TableId, slot: Slot, growth_bytes: i64) {
        let is_own = |of: &&mut OfTable| of.is_replicated.get(usize::from(slot.0)) != Some(&true);
        let Some(of) = self.tables.get_mut(&table).filter(is_own) else { return };
        of.bytes[0] = of.bytes[0].saturating_add_signed(growth_bytes);
        of.allowance.write_bytes = of.allowance.write_bytes.saturating_sub(growth_bytes.max(0) as u64);
        self.has_waiting |= of.waits();
        self.wanted_bytes = self.wanted_bytes.max(of.wanted_bytes());
    }

    pub fn bytes(&self, table: TableId) -> u64 {
        self.tables.get(&table).map_or(0, |of| of.bytes.iter().sum())
    }

    #[inline]
    pub fn has_waiting(&self) -> bool {
        self.has_waiting
    }

    /// Whether writes that add data to this table must wait.
    pub fn waits(&self, table: TableId) -> bool {
        self.tables.get(&table).is_some_and(OfTable::waits)
    }

    /// A table with a small part of the memtable waits for the flush that comes once a second near a bound. Otherwise it
    /// would make other tables pay for its small bound with a flush of their writes every few milliseconds.
    #[inline]
    pub fn wants_flush(&self, memtable_bytes: usize) -> bool {
        const PARTS: u64 = 8;
        self.wanted_bytes * PARTS > memtable_bytes as u64
    }

    pub fn freeze(&mut self) {
        self.tables.values_mut().for_each(|of| of.bytes = [0, of.bytes[0]]);
        self.wanted_bytes = 0;
    }

    pub fn note_flushed(&mut self) {
        self.tables.values_mut().for_each(|of| of.bytes[1] = 0);
    }
}

impl OfTable {
    fn waits(&self) -> bool {
        self.allowance.write_bytes == 0
    }

    fn wanted_bytes(&self) -> u64 {
        if self.bytes[0] > self.allowance.flush_bytes { self.bytes[0] } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_the_memtable_flushed_at_once_only_if_much_of_it_is_its_own() {
        let (mut unflushed, table) = (Unflushed::default(), TableId(1));
        unflushed.allow([(table, Allowance { write_bytes: 200, flush_bytes: 100 })].into_iter().collect());
        unflushed.note(table, Slot(0), 100);
        assert!(!unflushed.wants_flush(100) && !unflushed.waits(table));
        unflushed.note(table, Slot(0), 100);
        assert!(unflushed.wants_flush(600) && !unflushed.wants_flush(100_000) && unflushed.waits(table));
    }
}
