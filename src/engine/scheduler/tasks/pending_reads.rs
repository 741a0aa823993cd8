//! The cold reads that tasks, multi-shard transactions, expiry and a replica's patches wait for. All that one of them has
//! missed is read at the same time, and handed back together.

use super::cold_reads::{ColdReadResult, ColdReads, TaskRead};
use crate::scheduler::context::Context;
use crate::scheduler::messages::MultiShardId;
use crate::shard::data::Data;
use crate::shard::hot::Flushes;
use haypile_base::metrics::latency::Event;
use haypile_base::slot::ShardId;
use haypile_base::util::yielding;
use haypile_storage::store::{FetchedValue, StoreError, Wanted};
use slab::Slab;
use std::time::Instant;

/// Who has missed something.
#[derive(Clone, Copy)]
pub(crate) enum Waiter {
    Task(usize),
    Transaction(MultiShardId, ShardId),
    Expiry(ShardId),
    /// With its key in the shard's `ReadAhead`.
    Base(ShardId, usize),
}

/// What was read from the files for a command.
pub(crate) struct Brought {
    value: FetchedValue,
    /// When its first read began.
    since: Flushes,
}

impl Brought {
    /// For a caller that can tell a stale value.
    pub fn unchecked(&self) -> &FetchedValue {
        &self.value
    }

    /// None once a flush has begun or ended, because a write that the files lacked may then leave memory.
    pub fn if_current(&self, data: &Data) -> Option<&FetchedValue> {
        (self.since == data.hot.flushes()).then_some(&self.value)
    }
}

struct Pending {
    waiter: Waiter,
    /// The number of its reads that have not ended.
    left: usize,
    result: Result<Brought, StoreError>,
    began: Instant,
}

#[derive(Default)]
pub(crate) struct PendingReads {
    all: Slab<Pending>,
    /// The reads of tasks that have not ended.
    of_tasks: usize,
    pub on_pool: ColdReads,
}

impl PendingReads {
    pub fn of_tasks(&self) -> usize {
        self.of_tasks
    }

    /// `before` is what earlier reads have brought for the same command.
    pub fn begin(
        &mut self,
        waiter: Waiter,
        mut wanted: Wanted,
        before: Option<Brought>,
        data: &Data,
        context: &mut Context,
    ) {
        let before = before.filter(|before| before.if_current(data).is_some());
        let mut brought =
            before.unwrap_or_else(|| Brought { value: FetchedValue::default(), since: data.hot.flushes() });
        brought.value.take_absent(&mut wanted);
        let (id, mut left) = (self.all.vacant_key(), 0);
        for wanted in wanted.split() {
            let read = TaskRead { task: id, read: data.store.cold_read(wanted) };
            match context.jobs.disk_ring() {
                Some(ring) => ring.push(read),
                None => self.on_pool.push(read),
            }
            left += 1;
        }
        assert!(left > 0, "a miss wants something");
        self.of_tasks += if matches!(waiter, Waiter::Task(_)) { left } else { 0 };
        self.all.insert(Pending { waiter, left, result: Ok(brought), began: Instant::now() });
    }

    /// Takes the result of one read. Returns all that was read for its waiter if it was the last.
    pub fn end(
        &mut self,
        ColdReadResult { task: id, result }: ColdReadResult,
        context: &mut Context,
    ) -> Option<(Waiter, Result<Brought, StoreError>)> {
        let pending = &mut self.all[id];
        match (&mut pending.result, result) {
            (Ok(brought), Ok(fetched)) => brought.value.merge(fetched.unwrap_or_default()),
            (Ok(_), Err(error)) => pending.result = Err(error),
            // The first error is the answer.
            (Err(_), _) => {}
        }
        pending.left -= 1;
        self.of_tasks -= usize::from(matches!(pending.waiter, Waiter::Task(_)));
        if pending.left > 0 {
            return None;
        }
        let Pending { waiter, result, began, .. } = self.all.remove(id);
        if !matches!(waiter, Waiter::Expiry(_) | Waiter::Base(..)) {
            let waited = began.elapsed();
            yielding::note_disk_read(began);
            context.times.cold_waits.note(waited);
            context.events.note(Event::ColdRead, waited.as_nanos() as u64, context.clock.now_ms());
        }
        Some((waiter, result))
    }
}
