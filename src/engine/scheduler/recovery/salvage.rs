//! Decides which records of a damaged log stay, and tells what is lost with the others.
//!
//! A record builds on the earlier ones of its slots. So each slot keeps its records up to the first that is missing: it
//! is then as it once was, and at a position from which another copy can complete it.

use bytes::Bytes;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::salvage::{self, Found};
use haypile_storage::binlog::{LogError, LogOptions, Lsn, Record, Touch, Txn};
use haypile_storage::store::StoreHead;
use haypile_storage::store::effects::{BodyReader, Operation, SlotWide};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeSet;

/// Which of the records that can be read stay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Only the records before the first damage. For a node that gets the rest from other copies.
    BeforeDamage,
    /// Also the records after the damage, in slots that have lost none.
    IntactSlots,
}

/// What becomes of the records that RocksDB's files lack.
#[derive(Default)]
pub struct Outcome {
    pub kept: u64,
    /// Records that are readable, but are dropped because they follow unreadable ones.
    pub dropped: u64,
    /// In how many places records cannot be read.
    pub gaps: u64,
    /// The keys that dropped records have written.
    pub keys: BTreeSet<(TableId, Bytes)>,
    /// The slots in which any key may have lost writes. None: all slots of the shard.
    pub slots: Option<TableSlots>,
    /// The coordinator shard and the number of each participant record that stays.
    participant_records: FxHashSet<(ShardId, u64)>,
    /// Of the last record that the files have or that can be read.
    last: Lsn,
    /// Another shard has its part of a transaction that this one lacks.
    lacks_transactions: bool,
}

/// Calls `keep` with each record that stays.
pub fn sift(
    (log, head): (&LogOptions, &StoreHead),
    rule: Keep,
    mut keep: impl FnMut(&Record<'_>) -> Result<(), LogError>,
) -> Result<Outcome, LogError> {
    let positions = head.slots.iter().map(|of| ((of.table, of.slot), (of.next_index, of.term))).collect();
    let mut sieve = Sieve { positions, lost_touches: Some(0), ..Sieve::default() };
    sieve.outcome.last = Lsn(head.persisted_lsn);
    salvage::read(log, Lsn(head.complete_lsn), &mut |found| match found {
        Found::Record(record) if sieve.stays(&record, rule)? => keep(&record),
        Found::Record(_) => Ok(()),
        Found::Gap { touches } => {
            sieve.outcome.gaps += 1;
            sieve.lost_touches = sieve.lost_touches.zip(touches).map(|(sum, more)| sum + usize::from(more));
            Ok(())
        }
    })?;
    let Sieve { outcome, lost_touches, with_gap, .. } = sieve;
    let are_all_known = outcome.gaps == 0 || lost_touches == Some(set::count(&with_gap));
    Ok(Outcome { slots: are_all_known.then_some(with_gap), ..outcome })
}

#[derive(Default)]
struct Sieve {
    outcome: Outcome,
    /// The next index and the last term of each slot.
    positions: FxHashMap<(TableId, Slot), (u64, u64)>,
    /// The slots that take no more records.
    ended: FxHashSet<(TableId, Slot)>,
    /// The slots whose indexes show that a record is missing. No other slot lacks one if they are as many as the
    /// touches of the missing records.
    with_gap: TableSlots,
    lost_touches: Option<usize>,
}

impl Sieve {
    fn stays(&mut self, record: &Record<'_>, rule: Keep) -> Result<bool, LogError> {
        let operations = operations(record)?;
        self.outcome.last = self.outcome.last.max(record.lsn);
        let is_adopt =
            |operation: &Operation| matches!(operation, Operation::SlotWide(SlotWide::Adopt { .. }));
        // A slot that has moved here builds on nothing.
        let replaces_slots = !operations.is_empty() && operations.iter().all(is_adopt);
        let mut continues = true;
        for Touch { table, slot, index, term } in record.touches.iter().copied() {
            let (next, last_term) =
                self.positions.insert((table, slot), (index + 1, term)).unwrap_or((1, term));
            if replaces_slots {
                self.ended.remove(&(table, slot));
            } else if self.outcome.gaps > 0 {
                if index != next {
                    self.with_gap.entry(table).or_default().insert(slot);
                }
                // Before a record of another primary, a missing one may have rewound the slot.
                let is_same_history = term == last_term || term == record.term;
                continues &= index == next && is_same_history && !self.ended.contains(&(table, slot));
            }
        }
        let stays = self.outcome.gaps == 0 || continues && rule == Keep::IntactSlots;
        // A swap of tables lets indexes jump, and no operation on slots names its keys.
        let hides_losses = |operation: &Operation| match operation {
            Operation::SlotWide(wide) => !stays || matches!(wide, SlotWide::SwapTables { .. }),
            Operation::Effect(_) | Operation::Patch(_) => false,
        };
        self.lost_touches.take_if(|_| operations.iter().any(hides_losses));
        if stays {
            self.outcome.kept += 1;
            if let Some(Txn::Part { home, number, .. }) = record.txn {
                self.outcome.participant_records.insert((*home, *number));
            }
        } else {
            self.outcome.dropped += 1;
            self.ended.extend(record.touches.iter().map(|touch| (touch.table, touch.slot)));
            self.outcome.note_keys(&operations, |_| rule == Keep::IntactSlots);
        }
        Ok(stays)
    }
}

fn operations(record: &Record<'_>) -> Result<Vec<Operation>, LogError> {
    let read = BodyReader::new(Bytes::copy_from_slice(record.body)).and_then(Iterator::collect);
    read.map_err(|error| LogError::Replay(record.lsn, Box::new(error)))
}

impl Outcome {
    pub fn loses_nothing(&self) -> bool {
        self.gaps == 0 && self.keys.is_empty() && self.slots.is_some() && !self.lacks_transactions
    }

    fn note_keys(&mut self, operations: &[Operation], is_meant: impl Fn(Slot) -> bool) {
        for operation in operations {
            match operation {
                Operation::Effect(effect) | Operation::Patch(effect) if is_meant(effect.slot) => {
                    self.keys.insert((effect.table, Bytes::copy_from_slice(&effect.name)));
                }
                Operation::Effect(_) | Operation::Patch(_) => {}
                Operation::SlotWide(_) => self.slots = None,
            }
        }
    }

    /// Adds the transactions in the log of another shard, the `coordinator`, that this shard lacks. Recovery does not
    /// complete them here, since they may build on what is lost. Nor does it undo them there, since the new log of this
    /// shard begins behind them.
    pub fn note_transactions(
        &mut self,
        (shard, head): (ShardId, &StoreHead),
        coordinator: &LogOptions,
        is_here: impl Fn(Slot) -> bool,
    ) -> Result<(), LogError> {
        let flushed = head.parts_applied.iter().find(|(of, _)| *of == coordinator.shard).map_or(0, |of| of.1);
        salvage::read(coordinator, Lsn::ZERO, &mut |found| {
            let Found::Record(record) = &found else { return Ok(()) };
            match record.txn {
                Some(Txn::Whole { participants }) => {
                    let own = participants.iter().find(|of| of.shard == shard && of.number > flushed);
                    if own.is_some_and(|own| {
                        !self.participant_records.contains(&(coordinator.shard, own.number))
                    }) {
                        self.lacks_transactions = true;
                        self.note_keys(&operations(record)?, &is_here);
                    }
                }
                // Only the commit record had the keys.
                Some(Txn::Part { home, home_lsn, .. }) if *home == shard && *home_lsn > self.last => {
                    (self.lacks_transactions, self.slots) = (true, None);
                }
                _ => {}
            }
            Ok(())
        })
    }
}
