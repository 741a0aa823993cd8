//! A core's view of the bounds on the disk: by how much the node or a table is above its bound, whether commands that
//! add data are refused, and whether writes must wait for room. What a shard does about it is in `maintenance/disk.rs`.
//!
//! There are two limits. The *data*, without what is deleted, may take its part of the bound; beyond it, keys are
//! evicted or writes refused. And everything on the disk, with what the next compactions will write, must fit the bound
//! itself; until it does, writes wait. The first is an estimate, and the second holds however wrong that is. A
//! table has no files of its own, so its second limit is a ceiling on the estimate (`table_ceiling.rs`).

use super::disk_use::{Bounded, DataUse, NodeUsage};
use super::table_ceiling::TableCeiling;
use crate::shard::state::Room;
use crate::shard::unflushed::Allowance;
use haypile_base::config::{Config, EvictionPolicy};
use haypile_base::disk_budget::DiskBudget;
use haypile_base::full_tables::FullTables;
use haypile_base::slot::TableId;
use std::collections::BTreeMap;

/// Writes that have waited so long for room are refused: as on a full disk, or for a table as at its bound.
const ROOM_WAIT_MS: u64 = 30_000;
/// A node that is already above a new bound may grow by 1/N of its size, so that it can take writes while it shrinks.
const OVER_SLACK_PARTS: u64 = 16;
/// Data that exceeds its limit by more than 1/N is far above it: see `FullTables::far_over`.
const FAR_OVER_PARTS: u64 = 20;
/// Writes are slowed while less than 1/N of the bound is left.
const SLOW_PARTS: f64 = 25.0;
/// With smaller flushes, the compactions that writes wait for are so short that writes need not be slowed before.
const SLOW_FLUSH_MIN_BYTES: u64 = 16 << 20;

/// The parameters that concern disk space.
#[derive(Clone, Copy, Debug)]
pub struct DiskSettings {
    pub budget: Option<DiskBudget>,
    pub policy: EvictionPolicy,
    pub samples: usize,
    pub shards: u16,
    pub segment_max_bytes: u64,
    pub retention_bytes: u64,
    pub has_default_retention: bool,
    pub has_archive: bool,
    /// Internal: the parameter of that name.
    #[doc(hidden)]
    pub archive_backlog_bytes: u64,
}

impl DiskSettings {
    pub fn of(config: &Config, shards: u16) -> DiskSettings {
        DiskSettings {
            budget: DiskBudget::of(config.max_disk_bytes, shards),
            policy: config.maxmemory_policy,
            samples: config.maxmemory_samples.clamp(1, 64) as usize,
            shards,
            segment_max_bytes: config.binlog_segment_bytes,
            retention_bytes: config.binlog_retention_bytes,
            has_default_retention: config.has_default_retention(),
            has_archive: !config.archive.is_empty(),
            archive_backlog_bytes: config.archive_backlog_bytes,
        }
    }
}

pub struct DiskBound {
    pub(crate) settings: DiskSettings,
    pub(crate) node: NodeUsage,
    /// What the node may take at its peak. It is above the bound only while the node has not yet shrunk to a new one.
    ceiling_bytes: Option<u64>,
    /// Since when the peak has been at the ceiling.
    short_since_ms: Option<u64>,
    table_ceilings: BTreeMap<TableId, TableCeiling>,
    tables: u32,
    /// Allocated when it is first needed.
    flags: Option<&'static FullTables>,
    /// The tables to which commands may not add data now. None while nothing is refused.
    pub full: Option<&'static FullTables>,
    /// What is above its bound, and whether it is far above.
    refused: Vec<(Bounded, bool)>,
    /// The tables whose writes need replicas with full disks. They count as far above a bound.
    with_full_replicas: Vec<TableId>,
}

impl DiskBound {
    pub(crate) fn new(settings: DiskSettings, tables: u32) -> DiskBound {
        let (node, refused) = Default::default();
        DiskBound {
            settings,
            node,
            ceiling_bytes: None,
            short_since_ms: None,
            table_ceilings: BTreeMap::new(),
            tables,
            flags: None,
            full: None,
            refused,
            with_full_replicas: Vec::new(),
        }
    }

    pub fn configure(&mut self, config: &Config) {
        let settings = DiskSettings::of(config, self.settings.shards);
        if settings.budget != self.settings.budget {
            (self.ceiling_bytes, self.short_since_ms) = (None, None);
            // The next command must not be refused for the old bound.
            let tables = self.limits().filter(|(of, _)| of.is_some() && self.is_refused(*of));
            self.refuse(&tables.collect::<Vec<_>>());
        }
        self.settings = settings;
    }

    pub(crate) fn has_bounds(&self) -> bool {
        self.settings.budget.is_some() || !self.node.table_bounds.is_empty()
    }

    /// What has a bound, the tables first, with the most data that each may have.
    pub(crate) fn limits(&self) -> impl Iterator<Item = (Bounded, u64)> {
        let tables = self.node.table_bounds.iter().map(|(table, bytes)| (Some(*table), *bytes));
        tables.chain(self.settings.budget.map(|budget| (None, budget.data_bytes)))
    }

    pub(crate) fn data(&self, of: Bounded) -> DataUse {
        self.node.usage.as_ref().and_then(|usage| usage.data.get(&of)).copied().unwrap_or_default()
    }

    /// Whether commands that add data to this table are refused.
    pub fn is_full(&self, table: TableId) -> bool {
        self.full.is_some_and(|full| full.has(table))
    }

    pub(crate) fn is_refused(&self, of: Bounded) -> bool {
        self.refused.iter().any(|(refused, _)| *refused == of)
    }

    /// Internal: whether one command's writes to these tables are too large ever to fit. Nothing is evicted for such a command.
    #[doc(hidden)]
    pub fn is_too_large(&self, bytes: u64, mut tables: impl Iterator<Item = TableId>) -> bool {
        let bounds = &self.node.table_bounds;
        self.settings.budget.is_some_and(|budget| bytes > budget.write_bytes)
            || !bounds.is_empty() && tables.any(|table| bounds.get(&table).is_some_and(|most| bytes > *most))
    }

    /// Internal: whether writes to this table wait for room.
    #[doc(hidden)]
    pub fn awaits_room(&self, table: TableId, monotonic_ms: u64) -> bool {
        [None, Some(table)].into_iter().any(|of| self.waited_ms(of, monotonic_ms).is_some())
    }

    /// Whether the data fits a new bound, but the directory does not yet. No write has to wait for that, so nothing
    /// else would free what eviction has left in the files.
    pub(crate) fn has_yet_to_shrink(&self) -> bool {
        let (Some(budget), Some(usage)) = (self.settings.budget, &self.node.usage) else { return false };
        self.ceiling_bytes > Some(budget.max_bytes)
            && usage.disk_bytes > budget.max_bytes
            && self.limits().all(|(of, limit)| self.data(of).bytes <= limit)
    }

    /// For how long the node has had no room.
    pub(crate) fn short_for_ms(&self, monotonic_ms: u64) -> Option<u64> {
        self.short_since_ms.map(|since| monotonic_ms - since)
    }

    /// A bound at which writes have waited for a third of the time after which they are refused.
    pub(crate) fn long_awaited(&self, monotonic_ms: u64) -> Option<(Bounded, u64)> {
        self.limits().find(|(of, _)| self.waited_ms(*of, monotonic_ms) >= Some(ROOM_WAIT_MS / 3))
    }

    /// For how long writes have waited for room below a bound.
    pub(crate) fn waited_ms(&self, of: Bounded, monotonic_ms: u64) -> Option<u64> {
        match of {
            Some(table) => self.table_ceilings.get(&table)?.reached_for_ms(monotonic_ms),
            None => self.short_for_ms(monotonic_ms),
        }
    }

    pub(crate) fn room(&self, monotonic_ms: u64) -> Room {
        match self.short_for_ms(monotonic_ms) {
            None => Room::Enough,
            Some(..ROOM_WAIT_MS) => Room::Awaited,
            Some(_) => Room::Lacking,
        }
    }

    /// What each shard may write to each table that has a bound. Writes that are refused anyway need not wait.
    pub(crate) fn allowances(&self, monotonic_ms: u64) -> impl Iterator<Item = (TableId, Allowance)> {
        let far_over = self.full.and_then(|full| full.far_over);
        self.table_ceilings.iter().map(move |(&table, ceiling)| {
            let mut allowance = ceiling.allowance(self.settings.shards);
            if far_over.is_some_and(|far_over| far_over.has(table)) || self.lacks_room(table, monotonic_ms) {
                allowance.write_bytes = u64::MAX;
            }
            (table, allowance)
        })
    }

    fn lacks_room(&self, table: TableId, monotonic_ms: u64) -> bool {
        self.waited_ms(Some(table), monotonic_ms) >= Some(ROOM_WAIT_MS)
    }

    /// How close the node is to its ceiling, from 0 to 1. Writes may be slowed from 0.5 on, and wait at 1.
    pub(crate) fn backlog(&self) -> f64 {
        let (Some(ceiling_bytes), Some(usage)) = (self.ceiling_bytes, &self.node.usage) else { return 0.0 };
        let left = 1.0 - usage.peak_bytes as f64 / ceiling_bytes as f64;
        (1.0 - left * SLOW_PARTS / 2.0).clamp(0.0, 1.0)
    }

    /// Each shard's part of the room that is left, if writes are to be slowed for it.
    pub(crate) fn scarce_bytes(&self) -> Option<u64> {
        let left_bytes = self.ceiling_bytes?.saturating_sub(self.node.usage.as_ref()?.peak_bytes);
        let slows = self.settings.budget?.flush_bytes >= SLOW_FLUSH_MIN_BYTES && self.backlog() >= 0.5;
        slows.then(|| left_bytes / u64::from(self.settings.shards))
    }

    /// Takes the latest reports of all shards. A replica refuses nothing: its primary decides.
    pub(crate) fn update(&mut self, node: NodeUsage, is_replica: bool, monotonic_ms: u64) {
        self.node = node;
        if let (Some(budget), Some(usage)) = (self.settings.budget, &self.node.usage) {
            let (peak, with_slack) =
                (usage.peak_bytes, usage.peak_bytes + usage.peak_bytes / OVER_SLACK_PARTS);
            let before = self.ceiling_bytes.unwrap_or(if peak >= budget.max_bytes { with_slack } else { 0 });
            let ceiling = *self.ceiling_bytes.insert(before.min(with_slack).max(budget.max_bytes));
            self.short_since_ms = (peak >= ceiling).then(|| self.short_since_ms.unwrap_or(monotonic_ms));
        }
        self.table_ceilings.retain(|table, _| self.node.table_bounds.contains_key(table));
        for (&table, &limit) in &self.node.table_bounds {
            let data = self.data(Some(table));
            let ceiling = self.table_ceilings.entry(table).or_insert_with(|| TableCeiling::new(limit));
            ceiling.update(limit, data, monotonic_ms);
        }
        let refuses = |(of, limit): &(Bounded, u64)| {
            let data = self.data(*of);
            let lacks_room = of.is_some_and(|table| self.lacks_room(table, monotonic_ms));
            !is_replica && (data.bytes > *limit && data.evictable_bytes == 0 || lacks_room)
        };
        let refused: Vec<(Bounded, u64)> = self.limits().filter(refuses).collect();
        self.refuse(&refused);
    }

    fn refuse(&mut self, refused: &[(Bounded, u64)]) {
        let before = self.all_full();
        let is_far_over = |of, limit: u64| self.data(of).bytes > limit + limit / FAR_OVER_PARTS;
        self.refused = refused.iter().map(|(of, limit)| (*of, is_far_over(*of, *limit))).collect();
        self.set_flags(&before);
    }

    /// Internal: sets the tables for which `has_full_replicas` holds. `is_meant`: None for no table.
    #[doc(hidden)]
    pub fn note_full_replicas(&mut self, is_meant: Option<impl Fn(&TableId) -> bool>) {
        let tables =
            is_meant.map_or(Vec::new(), |is_meant| (0..self.tables).map(TableId).filter(is_meant).collect());
        if tables != self.with_full_replicas {
            let before = self.all_full();
            self.with_full_replicas = tables;
            self.set_flags(&before);
        }
    }

    /// Internal: whether a table takes only deletions, because its majority needs replicas whose disks are full.
    #[doc(hidden)]
    pub fn has_full_replicas(&self, table: TableId) -> bool {
        self.with_full_replicas.contains(&table)
    }

    fn all_full(&self) -> BTreeMap<Bounded, bool> {
        let of_replicas = self.with_full_replicas.iter().map(|table| (Some(*table), true));
        self.refused.iter().copied().chain(of_replicas).collect()
    }

    fn set_flags(&mut self, before: &BTreeMap<Bounded, bool>) {
        let now = self.all_full();
        if now.is_empty() && before.is_empty() {
            return;
        }
        let flags = *self.flags.get_or_insert_with(|| FullTables::leak(self.tables));
        for of in before.keys().chain(now.keys()) {
            flags.set(*of, now.contains_key(of));
            flags.far_over.into_iter().for_each(|far_over| far_over.set(*of, now.get(of) == Some(&true)));
        }
        self.full = (!now.is_empty()).then_some(flags);
    }
}

#[cfg(test)]
mod tests {
    use super::super::disk_use::Usage;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn bounded() -> DiskBound {
        DiskBound::new(DiskSettings::of(&Config { max_disk_bytes: 1000 * MIB, ..Config::default() }, 1), 4)
    }

    fn using(peak_mib: u64, data: &[(Bounded, u64, u64)]) -> NodeUsage {
        let of = |&(of, mib, evictable_mib): &(Bounded, u64, u64)| {
            (
                of,
                DataUse {
                    file_bytes: mib * MIB,
                    bytes: mib * MIB,
                    evictable_bytes: evictable_mib * MIB,
                    ..DataUse::default()
                },
            )
        };
        let usage = Usage { disk_bytes: 0, peak_bytes: peak_mib * MIB, data: data.iter().map(of).collect() };
        NodeUsage { usage: Some(usage), table_bounds: [(TableId(2), 100 * MIB)].into() }
    }

    #[test]
    fn writes_wait_at_the_bound_and_a_node_above_it_may_only_shrink() {
        let mut bound = bounded();
        for (peak_mib, now_ms, room) in [
            (2000, 0, Room::Enough),
            (2100, 0, Room::Enough),
            (1500, 0, Room::Enough),
            (1600, 0, Room::Awaited),
            (900, 0, Room::Enough),
            (999, 0, Room::Enough),
            (1000, 5, Room::Awaited),
            (1000, 5 + ROOM_WAIT_MS, Room::Lacking),
            (999, 5 + ROOM_WAIT_MS, Room::Enough),
        ] {
            bound.update(using(peak_mib, &[]), false, now_ms);
            assert_eq!(bound.room(now_ms), room, "{peak_mib} MiB");
        }
    }

    #[test]
    fn a_long_wait_for_room_names_its_bound() {
        let (mut bound, table) = (bounded(), Some(TableId(2)));
        let mut awaited = |peak_mib, table_mib, now_ms| {
            bound.update(using(peak_mib, &[(table, table_mib, table_mib)]), false, now_ms);
            bound.long_awaited(now_ms).map(|(of, _)| of)
        };
        assert_eq!([awaited(0, 100, 0), awaited(0, 110, 0), awaited(0, 115, 0)], [None; 3]);
        assert_eq!([awaited(0, 115, 9_999), awaited(0, 115, 10_000)], [None, Some(table)]);
        assert_eq!([awaited(1000, 100, 10_000), awaited(1000, 100, 20_000)], [None, Some(None)]);
    }

    #[test]
    fn only_what_is_over_its_limit_and_cannot_evict_is_refused() {
        let (mut bound, table) = (bounded(), Some(TableId(2)));
        let mut refused = |data: &[(Bounded, u64, u64)], is_replica| {
            bound.update(using(0, data), is_replica, 0);
            let has = |full: Option<&FullTables>, table| full.is_some_and(|full| full.has(TableId(table)));
            [has(bound.full, 0), has(bound.full, 2), has(bound.full.and_then(|full| full.far_over), 2)]
        };
        assert_eq!(refused(&[(None, 600, 0), (table, 101, 0)], false), [false, true, false]);
        assert_eq!(refused(&[(None, 600, 0), (table, 106, 0)], false), [false, true, true]);
        assert_eq!(refused(&[(None, 660, 0), (table, 50, 0)], false), [true, true, false]);
        assert_eq!(refused(&[(None, 690, 1), (table, 106, 1)], false), [false; 3]);
        assert_eq!(refused(&[(None, 900, 0)], true), [false; 3]);
    }
}
