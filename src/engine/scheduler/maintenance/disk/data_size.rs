//! Estimates how much data a shard has in its files: in all, and of each table that has a bound.
//!
//! The estimate is the size of the files, less what is deleted and still in them. Deletions add to the latter. Whenever
//! compaction shrinks the files, that is taken to be deleted data leaving. It may have been overwritten data or better
//! compression instead, so the estimate errs on the high side, but never above the files.
//!
//! The first estimate, after a start or for a new bound, can only guess what is deleted. If it is far above the bound,
//! the excess is taken to be deleted until a compaction of everything has shown the truth. No key is evicted for it.

use super::measure::{MeasureJob, Measured};
use crate::scheduler::context::Context;
use crate::scheduler::disk_use::Bounded;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::scheduler::maintenance::flush::Flusher;
use crate::shard::freed::Freed;
use crate::shard::state::{Room, Shard};
use haypile_base::config::EvictionPolicy;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::{FileSpace, FlushSizes, Generation, StoreError};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// How often tables and the rows' compression are measured, which costs more than the rest.
const THOROUGH_EVERY_MS: u64 = 1000;
/// While the files are smaller, their compression is measured each time. Those of a new store are many times as large as
/// their rows, so an earlier figure would make a few replaced rows count as all data.
const STEADY_COMPRESSION_MIN_BYTES: u64 = 64 << 20;

/// Whether a guess is too far above a limit to evict for it unchecked.
pub(super) fn is_far_over(guessed_bytes: u64, limit: u64) -> bool {
    guessed_bytes > limit + limit / 16
}

/// The size of one table on this shard, or of all together, in bytes.
#[derive(Clone, Debug, Default)]
pub struct DataSize {
    file_bytes: u64,
    deleted_bytes: u64,
    /// All that was ever added to `deleted_bytes`.
    ever_deleted_bytes: u64,
    ever_flushed_bytes: u64,
    /// What was flushed or deleted since a compaction of everything began. None if there has been none.
    changed_bytes: Option<u64>,
    /// What `ever_deleted_bytes` was when the last such compaction began, from its end until the files are measured.
    compacted_bytes: Option<u64>,
    /// How much of the estimate goes back to the first one, and may be deleted. 0 after such a compaction.
    guessed_bytes: u64,
    /// `DataSizes::doubt` has assumed that a part of the first estimate is deleted data, and the compaction that checks
    /// this has not begun.
    needs_check: bool,
}

impl DataSize {
    pub fn bytes(&self) -> u64 {
        self.file_bytes.saturating_sub(self.deleted_bytes)
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub fn guessed_bytes(&self) -> u64 {
        self.guessed_bytes.min(self.bytes())
    }

    pub(super) fn ever_flushed_bytes(&self) -> u64 {
        self.ever_flushed_bytes
    }

    pub fn needs_check(&self) -> bool {
        self.needs_check
    }

    /// Whether the result of the last compaction of everything is known.
    pub fn is_settled(&self) -> bool {
        self.compacted_bytes.is_none()
    }

    /// Whether a compaction of everything might free something.
    pub fn has_changed(&self) -> bool {
        self.changed_bytes.is_none_or(|bytes| bytes > self.file_bytes / 64)
    }

    /// Whether more is deleted than RocksDB's own compactions leave, or the data has been replaced so often that
    /// garbage may have gathered where they do not come.
    pub fn is_doubtful(&self) -> bool {
        self.deleted_bytes > self.file_bytes / 3
            || self.changed_bytes.unwrap_or(self.ever_deleted_bytes) > 4 * self.file_bytes
    }

    fn note_flushed(&mut self, bytes: u64) {
        self.file_bytes += bytes;
        self.ever_flushed_bytes += bytes;
        self.changed_bytes.iter_mut().for_each(|changed| *changed += bytes);
    }

    fn note_deleted(&mut self, bytes: u64) {
        self.deleted_bytes += bytes;
        self.ever_deleted_bytes += bytes;
        self.changed_bytes.iter_mut().for_each(|changed| *changed += bytes);
    }

    /// `is_after_compaction`: the measurement began after `compacted_bytes` was set. `hidden_bytes`: a guess at what
    /// the tombstones in the files hide.
    fn note_measured(&mut self, file_bytes: u64, hidden_bytes: u64, is_after_compaction: bool) {
        let freed_bytes = self.file_bytes.saturating_sub(file_bytes);
        (self.file_bytes, self.deleted_bytes) =
            (file_bytes, self.deleted_bytes.saturating_sub(freed_bytes).min(file_bytes));
        if let Some(before) = self.compacted_bytes.take_if(|_| is_after_compaction) {
            // Small errors make the estimate creep upwards, and while deletions go on, nothing else takes that back.
            self.deleted_bytes = self.deleted_bytes.max(hidden_bytes).min(self.ever_deleted_bytes - before);
            self.guessed_bytes = 0;
        }
    }
}

#[derive(Default)]
pub struct DataSizes {
    sizes: BTreeMap<Bounded, DataSize>,
    /// As last measured, with the flushes since then.
    space: Option<FileSpace>,
    compression: f64,
    /// The generations that count against the bound of a table.
    tables: FxHashMap<Generation, TableId>,
    /// For each of these tables, the number of the shard's slots whose primary this node is.
    primary_slots: BTreeMap<TableId, usize>,
    /// The number of compactions of everything that have ended.
    compactions: u64,
    /// The flush size that RocksDB's levels were last sized for.
    levels_for: Option<u64>,
    is_measuring: bool,
    is_stale: bool,
    next_thorough_ms: u64,
}

impl DataSizes {
    pub fn get(&self, of: Bounded) -> Option<&DataSize> {
        self.sizes.get(&of)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Bounded, &DataSize)> {
        self.sizes.iter().map(|(of, size)| (*of, size))
    }

    pub fn space(&self) -> Option<&FileSpace> {
        self.space.as_ref()
    }

    pub(super) fn compression(&self) -> f64 {
        self.compression
    }

    pub(super) fn generations(&self, table: TableId) -> impl Iterator<Item = Generation> {
        self.tables.iter().filter(move |(_, of)| **of == table).map(|(generation, _)| *generation)
    }

    pub(super) fn unflushed_bytes(&self, of: Bounded, shard: &Shard) -> u64 {
        of.map_or(0, |table| shard.data.hot.memtable_bytes_of(self.generations(table)) as u64)
    }

    /// Keeps an estimate for each bound, and drops those of removed bounds. `file_bytes` is the present size of the
    /// files.
    pub(super) fn follow_bounds(&mut self, shard: &mut Shard, file_bytes: u64, context: &mut Context) {
        let bounds = &context.disk.node.table_bounds;
        if !context.disk.has_bounds() {
            (self.space, shard.data.freed) = (None, None);
            self.sizes.clear();
            // RocksDB's levels get their usual sizes back.
            if self.levels_for.is_some() && !self.is_measuring {
                self.measure(shard, 0, context);
            }
            return;
        }
        self.sizes.retain(|of, _| of.is_none_or(|table| bounds.contains_key(&table)));
        self.follow_generations(shard, context);
        let before = std::mem::take(&mut self.primary_slots);
        for table in bounds.keys().copied() {
            let is_own = |slot: &Slot| *context.map.role(table, *slot) == Role::Primary;
            let all = (0..context.map.slots()).map(|slot| Slot(slot as u16));
            shard.data.bounded_tables.set_replicated(table, all.map(|slot| !is_own(&slot)));
            // Deleted bytes are not tracked by slot, so the estimate starts over when the number of slots changes.
            let slots = context.map.placement().slots_of(shard.id).iter().filter(|slot| is_own(slot)).count();
            self.primary_slots.insert(table, slots);
            if before.get(&table) != Some(&slots) {
                self.sizes.remove(&Some(table));
                self.next_thorough_ms = 0;
            }
        }
        let freed = shard.data.freed.get_or_insert_default();
        // Too high an estimate makes a cache evict a little early, but it would make any other node refuse writes.
        freed.guesses = context.disk.settings.policy == EvictionPolicy::NoEviction;
        self.is_stale |= !freed.is_empty()
            || context.clock.monotonic_ms() >= self.next_thorough_ms
            || self.space.is_none_or(|space| space.is_compacting || space.all_bytes != file_bytes);
    }

    /// Learns the generations of the tables. A slot gets one with its first write.
    pub(super) fn follow_generations(&mut self, shard: &Shard, context: &Context) {
        self.tables.clear();
        for table in context.disk.node.table_bounds.keys().copied() {
            let own = shard
                .data
                .slots
                .used(table)
                .filter(|(slot, _)| *context.map.role(table, *slot) == Role::Primary);
            self.tables.extend(own.map(|(_, state)| (state.incarnation, table)));
        }
    }

    /// Applies a change to the size of the node, and to that of the generation's table.
    fn change(&mut self, generation: Generation, change: impl Fn(&mut DataSize)) {
        let table = self.tables.get(&generation).copied();
        for of in std::iter::once(None).chain(table.map(Some)) {
            self.sizes.get_mut(&of).into_iter().for_each(&change);
        }
    }

    pub(super) fn note_deleted(&mut self, generation: Generation, bytes: u64) {
        self.change(generation, |size| size.note_deleted(bytes));
    }

    pub fn note_flushed(&mut self, flushed: &FlushSizes) {
        let Some(space) = &mut self.space else { return };
        space.all_bytes += flushed.file_bytes;
        space.compaction_bytes += flushed.file_bytes;
        let element_bytes = space.element_bytes;
        for (generation, sizes) in &flushed.generations {
            self.change(*generation, |size| {
                size.note_flushed(sizes.bytes);
                size.note_deleted(sizes.tombstone_bytes + sizes.deleted_elements * element_bytes);
            });
        }
        self.is_stale = true;
    }

    /// Takes what the first estimate has above `share_bytes` to be deleted, if that is much. Neither the next flush nor
    /// a compaction that makes a little more of the same data may look like growth, so a margin is taken too.
    pub(super) fn doubt(&mut self, of: Bounded, share_bytes: u64, memtable_bytes: u64) {
        let Some(size) =
            self.sizes.get_mut(&of).filter(|size| is_far_over(size.guessed_bytes(), share_bytes))
        else {
            return;
        };
        size.deleted_bytes += size.guessed_bytes() - share_bytes + share_bytes / 16 + memtable_bytes;
        (size.guessed_bytes, size.needs_check) = (share_bytes, true);
    }

    /// A compaction of everything begins. Returns a number for `end_compaction`.
    pub(super) fn begin_compaction(&mut self, of: Bounded) -> u64 {
        let size = self.sizes.get_mut(&of).expect("only what is measured is compacted");
        (size.changed_bytes, size.needs_check) = (Some(0), false);
        size.ever_deleted_bytes
    }

    /// What was deleted before the compaction began has left the files, whatever the estimate says.
    pub(super) fn end_compaction(&mut self, of: Bounded, begun: u64) {
        if let Some(size) = self.sizes.get_mut(&of) {
            size.compacted_bytes = Some(begun.min(size.ever_deleted_bytes));
        }
        (self.compactions, self.is_stale, self.next_thorough_ms) = (self.compactions + 1, true, 0);
    }

    pub(super) fn measure_if_due(&mut self, shard: &mut Shard, flusher: &Flusher, context: &mut Context) {
        // While writes wait for compactions, their ends must be noticed at once.
        self.is_stale |= shard.room == Room::Awaited && context.clock.monotonic_ms().is_multiple_of(4);
        if self.is_stale && !self.is_measuring && !flusher.is_ingesting() {
            self.measure(shard, flusher.ingestions(), context);
        }
    }

    fn measure(&mut self, shard: &mut Shard, ingestions: u64, context: &mut Context) {
        let monotonic_ms = context.clock.monotonic_ms();
        let is_thorough = monotonic_ms >= self.next_thorough_ms;
        if is_thorough {
            self.next_thorough_ms = monotonic_ms + THOROUGH_EVERY_MS;
        }
        let tables = context.disk.node.table_bounds.keys().filter(|_| is_thorough);
        (self.is_measuring, self.is_stale) = (true, false);
        self.levels_for = context.disk.settings.budget.map(|budget| budget.flush_bytes);
        let is_large = self.space.is_some_and(|space| space.live_bytes >= STEADY_COMPRESSION_MIN_BYTES);
        let job = MeasureJob {
            files: shard.data.store.files(),
            reader: shard.data.store.reader(),
            levels_for: self.levels_for,
            compression: (is_large && !is_thorough).then_some(self.compression),
            tables: tables.map(|table| (*table, self.generations(*table).collect())).collect(),
            freed: shard.data.freed.as_deref_mut().map(Freed::take).unwrap_or_default(),
        };
        let (shard, compactions) = (shard.id, self.compactions);
        context.jobs.read(false, move || JobResult::Upkeep {
            shard,
            event: MaintenanceEvent::Measured(job.run(ingestions, compactions).map(Box::new)),
        });
    }

    pub fn measured(&mut self, shard: &Shard, result: Result<Box<Measured>, StoreError>, flusher: &Flusher) {
        self.is_measuring = false;
        let measured = match result {
            Ok(measured) if shard.data.freed.is_some() => *measured,
            Ok(_) => return,
            Err(error) => return tracing::error!(shard = shard.id.0, %error, "measuring the files failed"),
        };
        let Measured { space, tables, .. } = measured;
        self.compression = measured.compression;
        measured.freed.into_iter().for_each(|(generation, bytes)| self.note_deleted(generation, bytes));
        self.sizes.get_mut(&None).into_iter().for_each(|size| size.note_deleted(measured.emptied_bytes));
        // It is not known whether the job has seen the files of a flush that has ended meanwhile.
        if measured.ingestions != flusher.ingestions() {
            self.is_stale = true;
            self.next_thorough_ms = if tables.is_empty() { self.next_thorough_ms } else { 0 };
            return;
        }
        self.space = Some(space);
        let tables = tables.into_iter().map(|(table, bytes)| (Some(table), bytes));
        for (of, file_bytes) in tables.chain([(None, space.live_bytes)]) {
            let hidden_bytes =
                (space.deleted_bytes as f64 * file_bytes as f64 / space.live_bytes.max(1) as f64) as u64;
            // A wrong guess must not hide much from the bound.
            let deleted_bytes = hidden_bytes.min(file_bytes / 6);
            let guessed_bytes = file_bytes - deleted_bytes;
            let first = DataSize { file_bytes, deleted_bytes, guessed_bytes, ..DataSize::default() };
            self.sizes.entry(of).or_insert(first).note_measured(
                file_bytes,
                hidden_bytes,
                measured.compactions == self.compactions,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_data_counts_neither_before_nor_after_it_leaves_the_files() {
        let mut size = DataSize::default();
        size.note_flushed(1000);
        size.note_deleted(300);
        assert_eq!(size.bytes(), 700);
        size.note_measured(900, 0, true);
        size.note_flushed(50);
        assert_eq!(size.bytes(), 750);
        size.note_measured(600, 0, true);
        assert_eq!(size.bytes(), 600, "compaction has found more than was known");
    }

    #[test]
    fn a_compaction_of_everything_corrects_an_estimate_that_was_too_low() {
        let mut sizes = DataSizes {
            sizes: [(None, DataSize { file_bytes: 1000, ..DataSize::default() })].into(),
            ..DataSizes::default()
        };
        sizes.note_deleted(Generation(1), 400);
        assert!(sizes.get(None).unwrap().is_doubtful());
        let begun = sizes.begin_compaction(None);
        sizes.note_deleted(Generation(1), 10);
        sizes.end_compaction(None, begun);
        let size = sizes.sizes.get_mut(&None).unwrap();
        size.note_measured(950, 0, false);
        assert_eq!(
            (size.bytes(), size.is_settled()),
            (590, false),
            "that measurement may lack the last step"
        );
        size.note_measured(900, 0, true);
        assert_eq!(
            (size.bytes(), size.is_settled(), size.is_doubtful(), size.has_changed()),
            (890, true, false, false)
        );
    }
}
