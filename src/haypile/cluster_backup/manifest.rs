//! A manifest: where each slot's data is in a location, and which moments can be restored from that.

use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_cluster::backups::{SavedTable, Settings};
use haypile_cluster::map::all_as_text;
use haypile_replication::protocol::position::{Position, SlotName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub const PIECE_BYTES: u64 = 8 << 20;
/// The low bits of a run's number are random, so that a writer that has lost its lock overwrites nothing.
const RANDOM_BITS: u32 = 24;
/// Slots get new bases when their records are longer than all bases and than this. A request counts as some bytes too.
const RECORDS_MIN_BYTES: u64 = 64 << 20;
const REQUEST_BYTES: u64 = 256 << 10;
const LOGS_MAX: usize = 10_000;

/// Some blocks of a *run*, which is what one writer has written in one go. A run is stored in pieces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub run: u64,
    pub from: u64,
    pub bytes: u64,
}

/// A run, and a number within it.
pub type Piece = (u64, u64);

impl Extent {
    /// Its pieces, each with the size that it must have at least.
    pub fn pieces(self) -> impl Iterator<Item = (Piece, u64)> {
        let end = self.from + self.bytes;
        let numbers = (self.from / PIECE_BYTES..end.div_ceil(PIECE_BYTES)).filter(move |_| self.bytes > 0);
        numbers.map(move |number| ((self.run, number), PIECE_BYTES.min(end - number * PIECE_BYTES)))
    }
}

/// The entries of a slot at one position.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Base {
    pub at: Position,
    /// Oldest first. Each has what differs from those before it.
    pub layers: Vec<Extent>,
    /// The records of distributed transactions, which a restore needs before all other entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transactions: Option<Extent>,
    /// The later records are in this run and later ones. Earlier runs may have records of another history.
    pub logs_from: u64,
}

impl Base {
    pub fn extents(&self) -> impl Iterator<Item = Extent> {
        self.layers.iter().copied().chain(self.transactions)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedSlot {
    pub base: Base,
    /// How far the records reach. None: they cannot be continued, and the slot needs a new base.
    pub end: Option<Position>,
    /// It replaces `base` when the records have reached it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Base>,
}

/// Where a node's logs ended at a cut.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LogEnds {
    pub boot_id: String,
    /// By shard.
    pub ends: Vec<u64>,
    /// Its slots, by the term of their last record.
    pub terms: BTreeMap<u64, Slots>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slots(#[serde(with = "all_as_text")] pub TableSlots);

/// Moments of which only some tables can be restored. They stand apart, so that earlier versions do not take them for whole.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Partial {
    /// Ascending.
    pub moments: Vec<u64>,
    pub lacking: Slots,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// Those with all tables. Ascending, in milliseconds since 1970.
    pub moments: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
    /// The last moment that has each table, here or in an earlier manifest.
    #[serde(default)]
    pub last_with: BTreeMap<TableId, u64>,
    /// The tables that are left out on purpose.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skipped: BTreeSet<TableId>,
    /// The time of the last cut, which need not be a moment.
    pub cut_ms: u64,
    pub settings: Extent,
    pub tables: BTreeMap<TableId, Vec<SavedSlot>>,
    /// The records of all slots, oldest first.
    pub logs: Vec<Extent>,
    /// The logs from this run on were added together with the moments.
    pub first_run: u64,
    /// All earlier runs have lower numbers.
    pub next_run: u64,
    /// By the id of the node.
    pub nodes: BTreeMap<String, LogEnds>,
}

/// Such as "the tables cache, 0".
pub fn named(settings: &Settings, tables: &BTreeSet<TableId>) -> String {
    let names: Vec<_> = settings
        .tables
        .iter()
        .filter(|table| tables.contains(&table.number))
        .map(SavedTable::shown)
        .collect();
    format!("the table{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

impl Manifest {
    pub fn last_moment(&self) -> u64 {
        self.all_moments().pop().unwrap_or(0)
    }

    /// Ascending.
    pub fn all_moments(&self) -> Vec<u64> {
        let mut all = self.moments.clone();
        all.extend(self.partial.iter().flat_map(|partial| &partial.moments));
        all.sort_unstable();
        all
    }

    pub fn lacking_at(&self, moment_ms: u64) -> TableSlots {
        let partial = self.partial.as_ref().filter(|partial| partial.moments.contains(&moment_ms));
        partial.map(|partial| partial.lacking.0.clone()).unwrap_or_default()
    }

    /// The tables that a moment lacks, although it should have them.
    pub fn failed_at(&self, moment_ms: u64) -> BTreeSet<TableId> {
        self.lacking_at(moment_ms).into_keys().filter(|table| !self.skipped.contains(table)).collect()
    }

    /// Brings `last_with` up to its own moments.
    pub fn note_moments(&mut self) {
        let partial = self.partial.as_ref();
        for table in self.tables.keys() {
            let has = partial.filter(|partial| !partial.lacking.0.contains_key(table));
            let last_ms = self.moments.last().max(has.and_then(|partial| partial.moments.last()));
            self.last_with.extend(last_ms.map(|last_ms| (*table, *last_ms)));
        }
    }

    pub fn continue_after(&mut self, run: u64) {
        self.next_run = self.next_run.max(run.saturating_add(1));
    }

    pub fn begin_run(&mut self) -> u64 {
        self.next_run += 1 << RANDOM_BITS;
        self.next_run - fastrand::u64(1..=1 << RANDOM_BITS)
    }

    /// In the order of `Settings::slots`.
    pub fn slots(&self) -> impl Iterator<Item = (SlotName, &SavedSlot)> {
        self.tables
            .iter()
            .flat_map(|(table, slots)| (0..).zip(slots).map(|(slot, of)| ((*table, Slot(slot)), of)))
    }

    pub fn slots_mut(&mut self) -> impl Iterator<Item = &mut SavedSlot> {
        self.tables.values_mut().flatten()
    }

    pub fn slot(&self, (table, slot): SlotName) -> Option<&SavedSlot> {
        self.tables.get(&table)?.get(usize::from(slot.0))
    }

    pub fn slot_mut(&mut self, (table, slot): SlotName) -> &mut SavedSlot {
        &mut self.tables.get_mut(&table).expect("only its own slots are changed")[usize::from(slot.0)]
    }

    pub fn extents(&self) -> impl Iterator<Item = Extent> {
        let bases = self.slots().flat_map(|(_, slot)| [&slot.base].into_iter().chain(&slot.next));
        bases.flat_map(Base::extents).chain(self.logs.iter().copied()).chain([self.settings])
    }

    /// Gives it the tables of these settings. The slots of new ones have this `end`.
    pub fn set_tables(&mut self, settings: &Settings, end: Option<Position>) {
        let mut before = std::mem::take(&mut self.tables);
        for table in &settings.tables {
            let known = before.remove(&table.number).filter(|slots| slots.len() == usize::from(table.slots));
            let new = || vec![SavedSlot { end, ..SavedSlot::default() }; table.slots.into()];
            let slots = match table.is_skipped {
                true => vec![SavedSlot::default(); table.slots.into()],
                false => known.unwrap_or_else(new),
            };
            self.tables.insert(table.number, slots);
        }
        self.skipped =
            settings.tables.iter().filter(|table| table.is_skipped).map(|table| table.number).collect();
        self.last_with.retain(|table, _| self.tables.contains_key(table));
    }

    /// Drops what only moments before the last cut need.
    pub fn trim(&mut self) {
        let (next_run, mut needed_from) = (self.next_run, self.next_run);
        for slot in self.slots_mut() {
            let Some(end) = slot.end else { continue };
            // Of another term, it may have records that were lost.
            if let Some(next) =
                slot.next.take_if(|next| !next.at.is_after(end)).filter(|next| next.at.term == end.term)
            {
                slot.base = next;
            }
            if slot.base.at == end {
                slot.base.logs_from = next_run;
            }
            needed_from = needed_from.min(slot.base.logs_from);
        }
        self.logs.retain(|log| log.run >= needed_from);
    }

    /// If a restore would have to read too many records: the slots that need the older half of them.
    pub fn outdated(&self) -> Vec<SlotName> {
        let bases: u64 =
            self.slots().flat_map(|(_, slot)| slot.base.extents()).map(|extent| extent.bytes).sum();
        let records: u64 = self.logs.iter().map(|log| log.bytes + REQUEST_BYTES).sum();
        if records <= bases.max(RECORDS_MIN_BYTES) && self.logs.len() <= LOGS_MAX {
            return Vec::new();
        }
        let middle = self.logs[self.logs.len() / 2].run;
        let old = self
            .slots()
            .filter(|(_, slot)| slot.end.is_some() && slot.base.logs_from <= middle && slot.next.is_none());
        old.map(|(name, _)| name).collect()
    }

    /// Returns the outdated slots that can get a new base. Those that are `missing` lose their end instead, since they
    /// would keep all records since their node has failed.
    pub(super) fn bound_logs(&mut self, missing: &TableSlots) -> Vec<SlotName> {
        set::each(missing).for_each(|name| self.slot_mut(name).next = None);
        let mut outdated = self.outdated();
        for name in outdated.extract_if(.., |(table, slot)| set::holds(missing, *table, *slot)) {
            self.slot_mut(name).end = None;
        }
        outdated
    }

    /// Forgets the extents that are lost, so that the slots that need them are read anew. Returns how many these are.
    pub fn forget(&mut self, mut is_lost: impl FnMut(Extent) -> bool) -> usize {
        let (last_lost, mut count) = (self.logs.iter().rfind(|log| is_lost(**log)).map(|log| log.run), 0);
        if is_lost(self.settings) {
            self.settings = Extent::default();
        }
        for slot in self.slots_mut() {
            slot.next.take_if(|next| next.extents().any(&mut is_lost));
            if slot.base.extents().any(&mut is_lost) {
                (*slot, count) = (SavedSlot::default(), count + 1);
            } else if slot.end.is_some() && last_lost >= Some(slot.base.logs_from) {
                (slot.end, count) = (None, count + 1);
            }
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVED: SlotName = (TableId(0), Slot(0));
    const MISSING: SlotName = (TableId(1), Slot(0));
    const END: Position = Position { index: 5, term: 1 };

    /// Both slots need its only log.
    fn with_log(bytes: u64) -> Manifest {
        let slots = || vec![SavedSlot { end: Some(END), ..SavedSlot::default() }];
        Manifest {
            tables: [(SERVED.0, slots()), (MISSING.0, slots())].into(),
            logs: vec![Extent { run: 1, from: 0, bytes }],
            next_run: 2,
            ..Manifest::default()
        }
    }

    #[test]
    fn a_missing_slot_keeps_the_logs_only_while_they_are_short() {
        let (mut short, missing) = (with_log(1), set::of([MISSING]));
        assert!(short.bound_logs(&missing).is_empty());
        assert_eq!(short.slot_mut(MISSING).end, Some(END));

        let mut long = with_log(RECORDS_MIN_BYTES);
        // Its records will not reach this base while its node is down.
        long.slot_mut(MISSING).next = Some(Base { at: Position { index: 6, ..END }, ..Base::default() });
        assert_eq!(long.bound_logs(&missing), [SERVED]);
        long.slot_mut(SERVED).next = Some(Base { at: END, ..Base::default() });
        long.trim();
        assert!(long.logs.is_empty());
    }
}
