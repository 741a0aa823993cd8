//! Corrects a shard's numbers of keys on the pool: checks the guesses of `shard/key_counts.rs`, and counts the rows of
//! slots.
//!
//! One job runs at a time, so no error is corrected twice.

use crate::scheduler::context::Context;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::shard::key_counts::{Check, Doubt};
use crate::shard::slot_count::{Corrected, SlotCount};
use crate::shard::state::Shard;
use haypile_base::slot::ShardId;
use haypile_storage::store::StoreError;

const CHECK_EVERY_MS: u64 = 1000;
/// Counting takes at most a tenth of the time.
const REST_PER_WORK: u64 = 9;
const REST_AFTER_ERROR_MS: u64 = 600_000;

#[derive(Default)]
pub(crate) struct Recount {
    is_running: bool,
    /// When the count that is under way began.
    begun_ms: Option<u64>,
    next_check_ms: u64,
    next_count_ms: u64,
    /// After an error nothing is read until then.
    retry_ms: u64,
}

impl Recount {
    /// Starts the next job, if one is due.
    pub(super) fn advance(&mut self, shard: &mut Shard, context: &mut Context) {
        let (now_ms, data) = (context.clock.monotonic_ms(), &mut shard.data);
        if shard.is_relocating || now_ms < self.retry_ms {
            // Drop the pending check, because its snapshot would keep the store's files open.
            data.key_counts.frozen = None;
            return;
        }
        if self.is_running {
            return;
        }
        let mut check = data.key_counts.frozen.take();
        if check.is_none() && now_ms >= self.next_check_ms {
            self.next_check_ms = now_ms + CHECK_EVERY_MS;
            check = data.key_counts.take_check(&data.store);
        }
        if check.is_some() {
            self.start(shard.id, check, None, context);
        } else if now_ms >= self.next_count_ms && data.key_counts.doubt.get() != Doubt::None {
            self.next_count_ms = now_ms + CHECK_EVERY_MS;
            let Some(count) = SlotCount::begin(data, context.readers.begin()) else {
                return data.key_counts.doubt.set(Doubt::None);
            };
            self.begun_ms = Some(now_ms);
            self.start(shard.id, None, Some(count), context);
        }
    }

    pub(crate) fn corrected(
        &mut self,
        shard: &mut Shard,
        result: Result<Corrected, StoreError>,
        context: &mut Context,
    ) {
        let now_ms = context.clock.monotonic_ms();
        self.is_running = false;
        match result {
            Ok(Corrected { corrections, rest }) => {
                corrections.into_iter().for_each(|correction| correction.apply(&mut shard.data.slots));
                if let Some(count) =
                    rest.filter(|count| !shard.is_relocating && count.is_current(&shard.data.slots))
                {
                    return self.start(shard.id, shard.data.key_counts.frozen.take(), Some(count), context);
                }
            }
            Err(error) => {
                tracing::warn!(shard = shard.id.0, %error, "the number of keys could not be checked");
                self.retry_ms = now_ms + REST_AFTER_ERROR_MS;
            }
        }
        if let Some(begun_ms) = self.begun_ms.take() {
            self.next_count_ms = now_ms + (now_ms - begun_ms) * REST_PER_WORK;
        }
    }

    fn start(
        &mut self,
        shard: ShardId,
        check: Option<Check>,
        count: Option<Box<SlotCount>>,
        context: &mut Context,
    ) {
        self.is_running = true;
        let job = move || {
            let mut done = count.map(SlotCount::go_on).transpose()?.unwrap_or_default();
            done.corrections.extend(check.map(Check::run).transpose()?.into_iter().flatten());
            Ok(done)
        };
        context
            .jobs
            .read(false, move || JobResult::Upkeep { shard, event: MaintenanceEvent::Corrected(job()) });
    }
}
