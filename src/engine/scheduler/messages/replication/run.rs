//! Internal: a run of small records of one log. It travels to a replica as one message, and only the core that applies it
//! decodes the records.
//!
//! Each record changes keys of one slot, and belongs to no multi-shard transaction. It is encoded as three numbers in LEB128
//! and its body. The numbers are its LSN less that of the run's first record, the place of its slot in `Run::slots`, and
//! the length of the body.

use super::{ShardBatch, is_large};
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{BodyError, Outline, outline};
use haypile_storage::store::varint;
use rustc_hash::FxHashMap;
use smallvec::smallvec;
use std::collections::VecDeque;

const MISMATCH: BodyError = BodyError("a run has other records than it says");

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The primary's shard, and the LSNs of the first and the last record in its log.
    pub stream: ShardId,
    pub first: Lsn,
    pub last: Lsn,
    pub slots: Vec<RunSlot>,
    /// No record has more operations, or a longer body.
    pub operations_max: usize,
    pub body_max_bytes: usize,
    pub records: Bytes,
}

/// The records of one slot in a run. They are of one term, and their indexes follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunSlot {
    pub first: Touch,
    pub more: u64,
}

impl RunSlot {
    pub fn last(&self) -> Touch {
        Touch { index: self.first.index + self.more, ..self.first }
    }
}

impl Run {
    /// Whether a record may be so large that its keys must be latched.
    pub fn has_large(&self) -> bool {
        is_large(self.operations_max, self.body_max_bytes)
    }

    /// Decodes the records. Each body is copied, so that a value which stays in memory does not keep the whole run.
    ///
    /// # Errors
    /// The records are not those that the other fields describe.
    pub fn batches(&self) -> Result<VecDeque<ShardBatch>, BodyError> {
        let mut next: Vec<Touch> = self.slots.iter().map(|slot| slot.first).collect();
        let (mut batches, mut rest) = (VecDeque::<ShardBatch>::new(), &self.records[..]);
        while !rest.is_empty() {
            let mut number = || varint::take(&mut rest).ok().and_then(|number| usize::try_from(number).ok());
            let (Some(offset), Some(slot), Some(len)) = (number(), number(), number()) else {
                return Err(MISMATCH);
            };
            let (touch, body) = next.get_mut(slot).zip(rest.split_off(..len)).ok_or(MISMATCH)?;
            let lsn = self.first.0.saturating_add(offset as u64);
            let is_in_order = batches.back().map_or(offset == 0, |before| before.lsn < lsn);
            let Outline { operations, elements, slot_wide } = outline(body)?;
            let is_within = (1..=self.operations_max).contains(&operations) && len <= self.body_max_bytes;
            if !is_in_order || !is_within || slot_wide {
                return Err(MISMATCH);
            }
            let (stream, touches, body) = (self.stream, smallvec![*touch], Bytes::copy_from_slice(body));
            batches.push_back(ShardBatch { stream, lsn, touches, body, operations, elements, shared: false });
            touch.index += 1;
        }
        let has_all = self.slots.iter().zip(&next).all(|(slot, next)| next.index == slot.last().index + 1);
        let ends_right = batches.back().is_some_and(|last| last.lsn == self.last.0);
        if has_all && ends_right { Ok(batches) } else { Err(MISMATCH) }
    }
}

pub struct RunBuilder {
    /// Without its records.
    run: Run,
    records: Vec<u8>,
    places: FxHashMap<(TableId, Slot), usize>,
}

impl RunBuilder {
    /// The record at `first` must be pushed next. About `capacity_bytes` are expected.
    pub fn new(stream: ShardId, first: Lsn, capacity_bytes: usize) -> RunBuilder {
        let (slots, records) = (Vec::new(), Bytes::new());
        let run = Run { stream, first, last: first, slots, operations_max: 0, body_max_bytes: 0, records };
        RunBuilder { run, records: Vec::with_capacity(capacity_bytes), places: FxHashMap::default() }
    }

    pub fn size_bytes(&self) -> usize {
        self.records.len()
    }

    /// Appends a record whose body has so many operations, none of them on a whole slot. False if it does not continue
    /// the run's records of its slot.
    #[must_use]
    pub fn push(&mut self, lsn: Lsn, touch: Touch, operations: usize, body: &[u8]) -> bool {
        let run = &mut self.run;
        invariant!(self.records.is_empty() == (lsn == run.first), "a run begins with {:?}", run.first);
        let place = *self.places.entry((touch.table, touch.slot)).or_insert(run.slots.len());
        match run.slots.get_mut(place) {
            None => run.slots.push(RunSlot { first: touch, more: 0 }),
            Some(slot) if (slot.first.term, slot.last().index + 1) == (touch.term, touch.index) => {
                slot.more += 1;
            }
            Some(_) => return false,
        }
        run.last = lsn;
        run.operations_max = run.operations_max.max(operations);
        run.body_max_bytes = run.body_max_bytes.max(body.len());
        varint::put(&mut self.records, lsn.0 - run.first.0);
        varint::put(&mut self.records, place as u64);
        varint::put(&mut self.records, body.len() as u64);
        self.records.extend_from_slice(body);
        true
    }

    pub fn finish(mut self) -> Run {
        // A window counts only the bytes that are used.
        if self.records.len() < self.records.capacity() / 2 {
            self.records.shrink_to_fit();
        }
        Run { records: self.records.into(), ..self.run }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::util::damage::damaged;
    use haypile_storage::store::Row;
    use haypile_storage::store::effects::{BodyWriter, Origin};
    use haypile_storage::store::tx::{Change, Effect};

    fn batch(lsn: u64, slot: u16, index: u64) -> ShardBatch {
        let (table, slot, mut body) = (TableId(0), Slot(slot), Vec::new());
        let change = Change::Put(Row::string(Bytes::from(lsn.to_string())));
        let effect = Effect { table, slot, name: "name".into(), change, existed: None };
        BodyWriter::new(&mut body, Origin::STRING).effect(&effect);
        let (stream, touches, body) =
            (ShardId(3), smallvec![Touch { table, slot, index, term: 9 }], body.into());
        ShardBatch { stream, lsn, touches, body, operations: 1, elements: false, shared: false }
    }

    fn batches() -> [ShardBatch; 3] {
        [batch(7, 1, 40), batch(8, 2, 1), batch(300, 1, 41)]
    }

    fn builder() -> RunBuilder {
        let mut builder = RunBuilder::new(ShardId(3), Lsn(7), 0);
        for of in batches() {
            assert!(builder.push(Lsn(of.lsn), of.touches[0], 1, &of.body));
        }
        builder
    }

    #[test]
    fn records_come_back_with_their_positions_and_memory_of_their_own() {
        let decoded = builder().finish().batches().unwrap();
        assert_eq!(decoded, batches());
        assert!(decoded.iter().all(|batch| batch.body.is_unique()));
    }

    #[test]
    fn a_record_of_another_term_or_behind_a_gap_is_not_taken() {
        let (mut builder, next) = (builder(), batch(301, 1, 42));
        for touch in [Touch { term: 10, ..next.touches[0] }, Touch { index: 43, ..next.touches[0] }] {
            assert!(!builder.push(Lsn(301), touch, 1, &next.body));
        }
        assert_eq!(builder.finish().batches().unwrap(), batches());
    }

    #[test]
    fn a_run_whose_summary_is_wrong_is_refused() {
        let changes: [fn(&mut Run); 7] = [
            |run| run.last = Lsn(301),
            |run| run.slots[0].more = 0,
            |run| run.slots[1].more = 1,
            |run| run.slots.truncate(1),
            |run| run.operations_max = 0,
            |run| run.body_max_bytes -= 1,
            |run| run.records.clear(),
        ];
        for (at, change) in changes.iter().enumerate() {
            let mut run = builder().finish();
            change(&mut run);
            assert_eq!(run.batches(), Err(MISMATCH), "change {at}");
        }
    }

    #[test]
    fn damaged_records_have_the_positions_of_the_summary_or_are_refused() {
        let run = builder().finish();
        damaged(&[run.records.to_vec()], |records| {
            if let Ok(decoded) = (Run { records: Bytes::copy_from_slice(records), ..run.clone() }).batches() {
                let mut touches: Vec<_> = decoded.iter().map(|of| of.touches[0]).collect();
                touches.sort_by_key(|touch| touch.index);
                assert_eq!(touches, [1, 0, 2].map(|at| batches()[at].touches[0]));
            }
        });
    }
}
