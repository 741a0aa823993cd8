//! Internal: collects what one read of a log has for one replica. Small records are joined into runs, and those that the
//! replica does not need are left out.
//!
//! This is all that a primary does for most records. It needs nothing of the state machine, so any thread can do it.

use super::log_contents::LogRecord;
use super::position::SlotName;
use haypile_base::limits::REPLICA_SHARE_MIN_BYTES;
use haypile_base::limits::cores::REPLICA_RUN_BYTES;
use haypile_base::slot::ShardId;
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::replication::run::{Run, RunBuilder};
use haypile_storage::binlog::{Lsn, Touch, Txn};
use haypile_storage::store::effects::{Origin, Outline, origin, outline};
use rustc_hash::FxHashSet;
use std::sync::Arc;

/// The approximate size of a record on the wire, without touches and body; and of a touch.
const RECORD_BYTES: usize = 32;
const TOUCH_BYTES: usize = 20;
/// About the most that the three numbers of a record take in a run.
const RUN_RECORD_BYTES: usize = 8;

/// The slots whose records one stream sends.
#[derive(Clone)]
pub(super) struct Wanted {
    pub shard: ShardId,
    /// After a slot has moved, the logs of two shards hold records of it. They are sent from the log of the shard on which
    /// it lies now.
    pub placement: Arc<Placement>,
    /// The replica's slots. None: all.
    pub slots: Option<Arc<FxHashSet<SlotName>>>,
}

impl Wanted {
    pub fn has(&self, &Touch { table, slot, .. }: &Touch) -> bool {
        self.slots.as_ref().is_none_or(|slots| slots.contains(&(table, slot)))
            && self.placement.shard_of(slot) == self.shard
    }
}

/// What was read from a log, and is not sent yet.
#[derive(Debug)]
pub enum Unsent {
    Record(LogRecord),
    Run(Run),
}

impl Unsent {
    /// Of the first record.
    pub(super) fn lsn(&self) -> Lsn {
        match self {
            Unsent::Record(record) => record.lsn,
            Unsent::Run(run) => run.first,
        }
    }

    pub(super) fn txn(&self) -> Option<&Txn> {
        match self {
            Unsent::Record(record) => record.txn.as_ref(),
            Unsent::Run(_) => None,
        }
    }

    pub(super) fn touches_any(&self, is_one: impl Fn(&Touch) -> bool) -> bool {
        match self {
            Unsent::Record(record) => record.touches.iter().any(is_one),
            Unsent::Run(run) => run.slots.iter().any(|slot| is_one(&slot.first)),
        }
    }

    /// How much of the window it takes.
    pub fn size_bytes(&self) -> u64 {
        match self {
            Unsent::Record(record) => window_bytes(record.touches.len(), &record.body),
            Unsent::Run(run) => window_bytes(run.slots.len(), &run.records),
        }
    }
}

pub(super) fn window_bytes(touches: usize, body: &[u8]) -> u64 {
    (RECORD_BYTES + touches * TOUCH_BYTES + body.len()) as u64
}

/// The answer to one `Action::Read`.
#[derive(Debug)]
pub struct Read {
    pub shard: ShardId,
    pub unsent: Vec<Unsent>,
    /// All records up to this LSN were read.
    pub upto: Lsn,
}

pub struct Collector {
    /// None while the stream must see each record.
    wanted: Option<Wanted>,
    /// How far the log was published when the read began.
    published: Lsn,
    unsent: Vec<Unsent>,
    run: Option<RunBuilder>,
}

impl Collector {
    pub(super) fn new(wanted: Option<Wanted>, published: Lsn) -> Collector {
        Collector { wanted, published, unsent: Vec::new(), run: None }
    }

    /// Takes the next record of the log. `owned` makes a copy of it, and is called if the record must stay by itself.
    pub fn push(
        &mut self,
        (lsn, touches, txn): (Lsn, &[Touch], Option<&Txn>),
        body: &[u8],
        owned: impl FnOnce() -> LogRecord,
    ) {
        if let (Some(wanted), None) = (&self.wanted, txn) {
            if !touches.iter().any(|touch| wanted.has(touch)) {
                return;
            }
            if let ([touch], Some(operations)) = (touches, operations_for_run(body)) {
                return self.push_to_run(wanted.shard, (lsn, *touch), operations, body);
            }
        }
        self.end_run();
        self.unsent.push(Unsent::Record(owned()));
    }

    fn push_to_run(&mut self, shard: ShardId, (lsn, touch): (Lsn, Touch), operations: usize, body: &[u8]) {
        let bytes = RUN_RECORD_BYTES + body.len();
        let open = self.run.as_mut().filter(|run| run.size_bytes() + bytes <= REPLICA_RUN_BYTES);
        if open.is_some_and(|run| run.push(lsn, touch, operations, body)) {
            return;
        }
        self.end_run();
        let expected = (self.published.0.saturating_sub(lsn.0) + 1).saturating_mul(bytes as u64);
        let capacity_bytes = expected.min(REPLICA_RUN_BYTES as u64) as usize;
        let run = self.run.insert(RunBuilder::new(shard, lsn, capacity_bytes));
        assert!(run.push(lsn, touch, operations, body), "any record can begin a run");
    }

    fn end_run(&mut self) {
        self.unsent.extend(self.run.take().map(|run| Unsent::Run(run.finish())));
    }

    pub fn finish(mut self) -> Vec<Unsent> {
        self.end_run();
        self.unsent
    }
}

/// The number of operations, if the body may be part of a run. The state machines must see all others.
fn operations_for_run(body: &[u8]) -> Option<usize> {
    let is_special = matches!(origin(body)?, Origin::COPY | Origin::UNPREPARED | Origin::LARGE_VALUE);
    if is_special || body.len() >= REPLICA_SHARE_MIN_BYTES {
        return None;
    }
    let Outline { operations, slot_wide, .. } = outline(body).ok()?;
    (operations > 0 && !slot_wide).then_some(operations)
}
