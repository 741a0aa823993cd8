//! Works out what some ranges of a shard hold now: reads them from a base, and applies the log as recovery would. All of
//! this blocks.

use super::logs::adopts_files;
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::slot::{Slot, TableId};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::recovery::{is_touched, share_of};
use haypile_engine::shard::slot_table::exchanged;
use haypile_storage::binlog::{Lsn, Reader, RealDisk, Record, Txn};
use haypile_storage::store::effects::{Adopted, BodyReader, Operation, SlotWide};
use haypile_storage::store::row::LOG_ONLY_TAG;
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{ElementKey, Entry, EntryRange, Generation, Inspected, RangeCopy, patch};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// What an entry counts for beside its bytes.
const ENTRY_BYTES: usize = 128;

/// A wanted range. It is followed in its slot of every table, since tables may be swapped.
struct Part {
    table: TableId,
    slot: Slot,
    range: EntryRange,
    tables: BTreeMap<TableId, Content>,
}

#[derive(Default)]
struct Content {
    /// None if neither the base nor the log names it.
    generation: Option<Generation>,
    /// The slot's data has come from another node or shard since the base.
    is_unknown: bool,
    entries: BTreeMap<Bytes, Bytes>,
}

pub struct Ranges {
    base: Inspected,
    /// The last LSN at the moment of the base.
    base_end: Lsn,
    log: PathBuf,
    applied: Lsn,
    /// In the order of their slots. To bound the memory, they are cut from the end.
    parts: Vec<Part>,
    bytes: usize,
    /// The index and the term of each slot's last record.
    positions: BTreeMap<(TableId, Slot), (u64, u64)>,
}

fn weight(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ENTRY_BYTES
}

impl Ranges {
    /// `dir` has the shard's store as of the base, and its log from there on.
    pub(super) fn read(
        dir: &Path,
        base_end: Lsn,
        mut wanted: Vec<(TableId, Slot, EntryRange)>,
    ) -> Result<Ranges, Error> {
        let base = Inspected::open(&dir.join("db"))?;
        let mut head = base.head(0)?;
        wanted.sort_by_key(|(_, slot, _)| *slot);
        head.slots.sort_by_key(|entry| entry.slot);
        let part = |(table, slot, range)| Part { table, slot, range, tables: BTreeMap::new() };
        let (parts, log, applied) =
            (wanted.into_iter().map(part).collect(), dir.join("log"), Lsn(head.complete_lsn));
        let mut ranges = Ranges { base, base_end, log, applied, parts, bytes: 0, positions: BTreeMap::new() };
        for entry in head.slots {
            let (incarnation, index, term) =
                (entry.incarnation, entry.next_index.saturating_sub(1), entry.term);
            ranges.adopt(
                entry.table,
                entry.slot,
                Adopted { incarnation, index, term, keys_estimate: 0 },
                Lsn::ZERO,
            )?;
        }
        Ok(ranges)
    }

    /// Applies the records up to this LSN, unless `stops` says so.
    pub fn advance(&mut self, upto: Lsn, stops: &dyn Fn() -> bool) -> Result<(), String> {
        self.replay(upto, stops)
            .map_err(|why| format!("its log cannot be followed behind LSN {}: {why}", self.applied.0))
    }

    fn replay(&mut self, upto: Lsn, stops: &dyn Fn() -> bool) -> Result<(), Error> {
        if upto <= self.applied {
            return Ok(());
        }
        let mut reader = Reader::open(Arc::new(RealDisk), &self.log, self.applied.next())?;
        while let Some(record) = reader.next(upto)? {
            if stops() {
                return Err("it was stopped".into());
            }
            self.apply(&record)?;
            self.applied = record.lsn;
        }
        Ok(())
    }

    /// The beginning of what was wanted, as far as it is known.
    pub fn copies(&self) -> Vec<(SlotPosition, RangeCopy)> {
        let copy = |Part { table, slot, range, tables }: &Part| {
            let ((index, term), content) = (*self.positions.get(&(*table, *slot))?, tables.get(table));
            let entries = content.into_iter().flat_map(|content| content.entries.clone());
            let entries = entries.map(|(key, value)| Entry { element: range.element, key, value }).collect();
            let at = SlotPosition { table: *table, slot: *slot, index, term };
            content
                .is_none_or(|content| !content.is_unknown)
                .then(|| (at, RangeCopy { range: range.clone(), entries }))
        };
        self.parts.iter().filter(|part| part.has(&part.range.from)).filter_map(copy).collect()
    }

    fn parts_of(&self, slot: Slot) -> Range<usize> {
        self.parts.partition_point(|part| part.slot < slot)
            ..self.parts.partition_point(|part| part.slot <= slot)
    }

    fn apply(&mut self, record: &Record<'_>) -> Result<(), Error> {
        self.positions.extend(record.touches.iter().map(|of| ((of.table, of.slot), (of.index, of.term))));
        if record.lsn > self.base_end && adopts_files(record.body) {
            // Also a rewind: it uses versions again, and deletes only those of their elements that compaction has left.
            for touch in record.touches {
                for at in self.parts_of(touch.slot) {
                    self.parts[at].tables.entry(touch.table).or_default().is_unknown = true;
                }
            }
        }
        let body = Bytes::copy_from_slice(record.body);
        if let Some(Txn::Whole { .. }) = record.txn {
            let own = share_of(body, &|operation| is_touched(record.touches, operation))?;
            return own.operations.into_iter().try_for_each(|operation| self.apply_one(operation, record));
        }
        BodyReader::new(body)?.try_for_each(|operation| self.apply_one(operation?, record))
    }

    fn apply_one(&mut self, operation: Operation, record: &Record<'_>) -> Result<(), Error> {
        match operation {
            Operation::Effect(effect) => self.change(&effect, false),
            Operation::Patch(effect) => self.change(&effect, true),
            Operation::SlotWide(SlotWide::Flush { table, slots }) => {
                for part in self.parts.iter_mut().filter(|part| slots.iter().any(|of| of.holds(part.slot))) {
                    self.bytes -= part.empty(table);
                }
            }
            Operation::SlotWide(SlotWide::SwapTables { a, b, slots }) => {
                exchanged(record.touches, a, b, &slots).for_each(|slot| self.swap([a, b], slot));
            }
            Operation::SlotWide(SlotWide::Adopt { table, slot, adopted }) => {
                self.adopt(table, slot, adopted, record.lsn)?
            }
        }
        Ok(())
    }

    fn change(&mut self, effect: &Effect, is_patch: bool) {
        let parts = self.parts_of(effect.slot);
        let (element, key, value) = match &effect.change {
            _ if parts.is_empty() => return,
            Change::Element { sub, .. } if sub.first() == Some(&LOG_ONLY_TAG) => return,
            Change::Element { version, sub, value } => {
                let key = ElementKey::new(Generation::FIRST, &effect.name, *version, sub);
                (true, key.sub(size_of::<Generation>()).to_vec(), value.clone())
            }
            Change::Put(row) => {
                let mut value = Vec::new();
                row.encode_into(&mut value);
                (false, effect.name.to_vec(), Some(value.into()))
            }
            Change::Delete => (false, effect.name.to_vec(), None),
        };
        for part in
            self.parts[parts].iter_mut().filter(|part| part.range.element == element && part.has(&key))
        {
            if !is_patch {
                part.set(effect.table, &key, value.as_deref(), &mut self.bytes);
            } else if let Some((base, patch)) =
                part.tables.get(&effect.table).and_then(|of| of.entries.get(&key[..])).zip(value.as_ref())
                && let Some(patched) = patch::apply_to_entry(element, base, patch)
            {
                part.set(effect.table, &key, Some(&patched), &mut self.bytes);
            }
        }
        cut(&mut self.parts, &mut self.bytes);
    }

    fn swap(&mut self, [a, b]: [TableId; 2], slot: Slot) {
        let [of_a, of_b] = [a, b].map(|table| self.positions[&(table, slot)]);
        let index = of_a.0.max(of_b.0);
        self.positions.extend([((a, slot), (index, of_a.1)), ((b, slot), (index, of_b.1))]);
        let parts = self.parts_of(slot);
        for part in &mut self.parts[parts] {
            let moved = [(a, b), (b, a)].map(|(from, to)| Some((to, part.tables.remove(&from)?)));
            part.tables.extend(moved.into_iter().flatten());
        }
    }

    fn adopt(&mut self, table: TableId, slot: Slot, adopted: Adopted, lsn: Lsn) -> Result<(), Error> {
        self.positions.insert((table, slot), (adopted.index, adopted.term));
        let (generation, is_unknown) = (adopted.incarnation, lsn > self.base_end);
        for at in self.parts_of(slot) {
            let Some(part) = self.parts.get_mut(at) else { break };
            // Only its position has changed.
            if part.tables.get(&table).is_some_and(|content| content.generation == Some(generation)) {
                continue;
            }
            self.bytes -= part.empty(table);
            if generation == Generation::SYSTEM {
                continue;
            }
            part.tables.insert(
                table,
                Content { generation: Some(generation), is_unknown, entries: BTreeMap::new() },
            );
            if !is_unknown {
                let range = part.range.clone();
                self.base.entries(generation, &range, &mut |key, value| {
                    let Some(part) = self.parts.get_mut(at).filter(|part| part.has(key)) else {
                        return false;
                    };
                    part.set(table, key, Some(value), &mut self.bytes);
                    cut(&mut self.parts, &mut self.bytes);
                    true
                })?;
            }
        }
        Ok(())
    }
}

impl Part {
    fn has(&self, key: &[u8]) -> bool {
        &self.range.from[..] <= key && self.range.to.as_ref().is_none_or(|to| key < &to[..])
    }

    /// `bytes`: of all parts.
    fn set(&mut self, table: TableId, key: &[u8], value: Option<&[u8]>, bytes: &mut usize) {
        let entries = &mut self.tables.entry(table).or_default().entries;
        *bytes -= entries.remove(key).map_or(0, |old| weight(key, &old));
        if let Some(value) = value {
            *bytes += weight(key, value);
            entries.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        }
    }

    /// Returns the bytes that this frees.
    fn empty(&mut self, table: TableId) -> usize {
        let gone = self.tables.remove(&table).unwrap_or_default();
        gone.entries.iter().map(|(key, value)| weight(key, value)).sum()
    }
}

/// Gives up the highest keys until the others fit.
fn cut(parts: &mut Vec<Part>, bytes: &mut usize) {
    while *bytes > limits::ARCHIVE_HEAL_BYTES {
        let last = parts.last_mut().expect("the bytes are those of the parts");
        let Some(key) = last.tables.values().filter_map(|of| of.entries.keys().next_back()).max().cloned()
        else {
            parts.pop();
            continue;
        };
        let gone = last.tables.values_mut().filter_map(|of| of.entries.remove(&key));
        *bytes -= gone.map(|value| weight(&key, &value)).sum::<usize>();
        last.range.to = Some(key.to_vec());
    }
}
