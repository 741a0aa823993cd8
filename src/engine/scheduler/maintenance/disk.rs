//! Keeps a shard within its share of the disk, and does its part for the bounds of the node and of its tables.
//!
//! `disk_bound.rs` says what is above a bound. This file decides what the shard does about it, and each part has its
//! own file: the size of the log, the estimate of the data, eviction, and the compaction of all data.

pub mod compaction;
pub mod data_size;
pub mod eviction;
pub mod log_size;
pub mod measure;

use super::flush::Flusher;
use super::pacer;
use crate::scheduler::context::Context;
use crate::scheduler::disk_bound::DiskBound;
use crate::scheduler::disk_use::{Bounded, DataUse, Usage};
use crate::shard::key_uses::Counted;
use crate::shard::state::{Room, Shard};
use crate::shard::unflushed::Allowance;
use compaction::Compaction;
use data_size::{DataSizes, is_far_over};
use eviction::Eviction;
use haypile_base::config::EvictionPolicy;
use haypile_base::disk_budget::SHARD_OTHER_BYTES;
use haypile_base::error::Fault;
use haypile_storage::store::FlushSizes;
use log_size::LogSize;

/// A shard that waits for room gives RocksDB's own compactions this long before it compacts everything.
const COMPACT_AFTER_MS: u64 = 500;
/// The pause between flushes that are made only to learn the size of the data.
const FLUSH_EVERY_MS: u64 = 1000;
/// The files of a smaller memtable are mostly overhead.
const TYPICAL_MEMTABLE_MIN_BYTES: u64 = 256 << 10;
/// The clock of `KeyUses` follows the smallest bound, but must not wrap before the data of the largest is replaced.
const BOUNDS_RATIO_MAX: u64 = 32;

#[derive(Default)]
pub struct DiskSpace {
    log: LogSize,
    pub sizes: DataSizes,
    pub eviction: Eviction,
    pub compaction: Compaction,
    next_flush_ms: u64,
    /// How many bytes of the last memtable have made one byte of its files.
    memory_per_file_byte: u64,
    has_logged_wait: bool,
}

impl DiskSpace {
    /// The shard's use of the disk. None if nothing has a bound, or the files are not measured yet. A shard whose disk
    /// has failed reports zero, so that the other shards may use the whole bound.
    pub(crate) fn usage(&self, shard: &Shard, bound: &DiskBound) -> Option<Usage> {
        if shard.has_failed() {
            return Some(Usage::default());
        }
        let space = self.sizes.space()?;
        let data = self.sizes.iter().map(|(of, size)| {
            let evictable_bytes = if self.eviction.may_find(of, &bound.settings) { size.bytes() } else { 0 };
            let data = DataUse {
                file_bytes: size.file_bytes(),
                bytes: size.bytes(),
                evictable_bytes,
                guessed_bytes: size.guessed_bytes(),
                unflushed_bytes: of.map_or(0, |table| shard.data.bounded_tables.bytes(table)),
                ever_flushed_bytes: size.ever_flushed_bytes(),
            };
            (of, data)
        });
        let (hot, log) = (&shard.data.hot, &shard.log);
        let disk_bytes =
            space.all_bytes + log.file_bytes() + shard.flush_room.reserve_bytes() + SHARD_OTHER_BYTES;
        let memtable_bytes = hot.memtable_bytes() + if hot.is_frozen() { hot.older_bytes() } else { 0 };
        let coming_bytes = memtable_bytes as u64 + log.segment_bytes() + pacer::reserve_bytes(shard);
        let peak_bytes = disk_bytes + space.compaction_bytes + coming_bytes;
        Some(Usage { disk_bytes, peak_bytes, data: data.collect() })
    }

    /// Adapts the shard to its data and to the parameters. Called about ten times a second.
    pub(super) fn adapt(
        &mut self,
        shard: &mut Shard,
        flusher: &mut Flusher,
        context: &mut Context,
    ) -> Result<(), Fault> {
        let file_bytes =
            shard.data.store.file_bytes().map_err(|error| Fault::new("asking RocksDB how it is", error))?;
        let data_bytes = file_bytes + (shard.data.memtable_bytes() + shard.data.hot.older_bytes()) as u64;
        let bound = &context.disk;
        let budget = bound.settings.budget;
        if let Some(bytes) = context.published.disks.share_bytes(shard.id) {
            shard.flush_room.disk_share_bytes = bytes;
        }
        self.log.adapt(shard, data_bytes, bound, context.clock.monotonic_ms());
        flusher.retire_log(shard, context);
        if shard.flush_room.fit(data_bytes, budget.map_or(u64::MAX, |budget| budget.reserve_bytes)) {
            flusher.check_space();
        }
        flusher.limit_threshold(shard, budget.map(|budget| budget.flush_bytes));
        self.count_uses(shard, bound);
        shard.data.store.allow_blobs(!bound.has_bounds());
        self.sizes.follow_bounds(shard, file_bytes, context);
        if context.disk.has_bounds() {
            self.flush_if_useful(shard, flusher, context);
            self.compact_if_useful(shard, flusher, context);
        }
        self.log_long_wait(shard, flusher, context);
        Ok(())
    }

    fn log_long_wait(&mut self, shard: &Shard, flusher: &Flusher, context: &Context) {
        let awaited = context.disk.long_awaited(context.clock.monotonic_ms());
        let was_logged = std::mem::replace(&mut self.has_logged_wait, awaited.is_some());
        let Some((of, max_data_bytes)) = awaited.filter(|_| !was_logged) else { return };
        let DataUse { bytes, file_bytes, evictable_bytes, unflushed_bytes, .. } = context.disk.data(of);
        tracing::warn!(
            shard = shard.id.0,
            table = of.map(|table| table.0),
            max_data_bytes,
            data_bytes = bytes,
            file_bytes,
            evictable_bytes,
            unflushed_bytes,
            flush_waits_for = flusher.waits_for(),
            "there is no room for writes below a bound on the disk"
        );
    }

    /// Frequencies are counted without a bound too, since `redis-cli --hotkeys` asks for them.
    pub(crate) fn count_uses(&self, shard: &mut Shard, bound: &DiskBound) {
        let counted = eviction::counted(bound.settings.policy);
        match bound.has_bounds() {
            true => shard.data.count_uses(counted, self.round_bytes(bound)),
            false => shard.data.count_uses(counted.filter(|of| *of == Counted::Frequency), u64::MAX),
        }
    }

    /// How much passes through the shard's memtables while its part of a bound is filled once.
    fn round_bytes(&self, bound: &DiskBound) -> u64 {
        let limits = || bound.limits().map(|(_, limit)| limit);
        let limit = limits().min().max(limits().max().map(|most| most / BOUNDS_RATIO_MAX)).unwrap_or(0);
        (limit / u64::from(bound.settings.shards)).saturating_mul(self.memory_per_file_byte.max(1))
    }

    pub(crate) fn note_flushed(&mut self, shard: &Shard, flushed: &FlushSizes, context: &Context) {
        let memtable_bytes = (shard.data.hot.older_bytes() - shard.data.hot.name_tables().bytes()) as u64;
        if memtable_bytes >= TYPICAL_MEMTABLE_MIN_BYTES {
            self.memory_per_file_byte = memtable_bytes / flushed.file_bytes.max(1);
        }
        self.sizes.follow_generations(shard, context);
        self.sizes.note_flushed(flushed);
    }

    /// Tells the shard how much it may write to the tables that have a bound. Called when the node's usage is new.
    pub(crate) fn allow_writes(&self, shard: &mut Shard, context: &Context) {
        let allowances = context.disk.allowances(context.clock.monotonic_ms()).map(|(table, allowance)| {
            // What is written before the shard has measured the table would not be reported.
            let write_bytes = self.sizes.get(Some(table)).map_or(0, |_| allowance.write_bytes);
            (table, Allowance { write_bytes, ..allowance })
        });
        shard.data.bounded_tables.allow(allowances.collect());
    }

    /// Called at every tick, and when a flush or one of the jobs here has ended.
    pub(crate) fn advance(&mut self, shard: &mut Shard, flusher: &Flusher, context: &mut Context) {
        shard.room = context.disk.room(context.clock.monotonic_ms());
        if context.disk.has_bounds() {
            self.sizes.measure_if_due(shard, flusher, context);
            self.compaction.advance(shard, flusher, context);
        }
    }

    /// Has keys evicted for the shard's part of what is above a bound. Called when the node's usage is new.
    pub(crate) fn evict(&mut self, shard: &mut Shard, context: &mut Context) {
        let bound = &context.disk;
        let evicts = bound.settings.policy != EvictionPolicy::NoEviction && !context.published.is_read_only();
        let part = |(of, limit): (Bounded, u64)| {
            let (all, own) = (bound.data(of), self.sizes.get(of).filter(|_| evicts)?);
            if is_far_over(all.guessed_bytes, limit) {
                let share = own.file_bytes() as f64 / all.file_bytes as f64;
                self.sizes.doubt(of, (limit as f64 * share) as u64, shard.data.memtable_bytes() as u64);
                return None;
            }
            let own_bytes = own.bytes();
            let excess = all.bytes.checked_sub(limit).filter(|bytes| *bytes > 0 && own_bytes > 0)?;
            let share = own_bytes as f64 / all.evictable_bytes.max(own_bytes) as f64;
            Some((of, (excess as f64 * share).ceil() as u64))
        };
        self.eviction.want(bound.limits().filter_map(part).collect(), bound);
        self.eviction.advance(shard, &mut self.sizes, context);
    }

    /// Only a flush lets the log be retired, puts deletions where compaction finds them, and shows what the memtable
    /// takes on the disk.
    fn flush_if_useful(&mut self, shard: &Shard, flusher: &mut Flusher, context: &Context) {
        let (bound, monotonic_ms) = (&context.disk, context.clock.monotonic_ms());
        let is_useful = |(of, limit): (Bounded, u64)| {
            let unflushed_bytes = self.sizes.unflushed_bytes(of, shard) * u64::from(bound.settings.shards);
            let may_be_over = unflushed_bytes > (limit / 32).max(limit.saturating_sub(bound.data(of).bytes));
            // Writes also wait for unflushed data of slots that have gone to another primary since.
            let tables = &shard.data.bounded_tables;
            let holds_up_writes = of.is_some_and(|table| tables.waits(table) && tables.bytes(table) > 0);
            bound.is_refused(of) || may_be_over || holds_up_writes
        };
        let is_unflushed = shard.log.written() > flusher.persisted();
        let is_awaited = shard.room == Room::Awaited;
        // The log may be kept for commit records that the other shards have flushed since.
        let keeps_log = is_awaited && shard.log.closed_bytes_behind(flusher.recovery_from()) > 0;
        let is_due = monotonic_ms >= self.next_flush_ms
            && (shard.room == Room::Lacking || bound.has_yet_to_shrink() || bound.limits().any(is_useful));
        if flusher.is_idle() && (keeps_log || is_unflushed && (is_awaited || is_due)) {
            self.next_flush_ms = monotonic_ms + FLUSH_EVERY_MS;
            flusher.request();
        }
    }

    fn compact_if_useful(&mut self, shard: &Shard, flusher: &mut Flusher, context: &Context) {
        let (bound, monotonic_ms) = (&context.disk, context.clock.monotonic_ms());
        let must_shrink = bound.has_yet_to_shrink() && self.compaction.has_rested(monotonic_ms);
        let is_stuck = (must_shrink
            || bound.short_for_ms(monotonic_ms).is_some_and(|ms| ms >= COMPACT_AFTER_MS))
            && self.sizes.space().is_some_and(|space| !space.is_compacting);
        let is_useful = |(of, limit): &(Bounded, u64)| {
            let Some(size) = self.sizes.get(*of).filter(|size| size.is_settled()) else { return false };
            let is_over = bound.data(*of).file_bytes > *limit;
            size.needs_check()
                || of.is_none() && is_stuck && size.has_changed()
                || self.compaction.has_rested(monotonic_ms)
                    && (bound.is_refused(*of) && size.has_changed() || is_over && size.is_doubtful())
        };
        if let Some((of, _)) = bound.limits().find(is_useful) {
            self.compaction.begin(of, &mut self.sizes, shard, flusher, monotonic_ms);
        }
    }
}
