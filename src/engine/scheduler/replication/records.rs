//! Logs the records of this node's primary, and makes them visible.

use super::bases::Resolved;
use super::space::{may_append, may_take};
use super::{Appended, ShardReplication, answer};
use crate::scheduler::context::Context;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::scheduler::large_commits::LargeCommit;
use crate::scheduler::local::LocalShard;
use crate::scheduler::messages::{LinkId, Replicate, Replicated, ShardBatch};
use crate::shard::call::ClientId;
use crate::shard::encoded::size_bytes;
use crate::shard::state::Shard;
use haypile_base::slot::ShardId;
use haypile_base::{invariant, sometimes};
use haypile_storage::store::effects::{BodyReader, Operation, has_patches};
use std::collections::VecDeque;

impl ShardReplication {
    /// Logs records and makes them visible while the turn's budget and the log allow. Returns those that are left.
    pub(super) fn append(
        &mut self,
        from: LinkId,
        mut batches: VecDeque<ShardBatch>,
        budget: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        let primary = ClientId { core: context.setting.core, conn: ClientId::PRIMARY };
        while *budget > 0
            && local.large_commits.is_empty()
            && batches.front().is_some_and(|batch| may_take(&local.shard, batch, context))
            && local.upkeep.pacer.admits(primary)
        {
            let logged = match self.resolve_next(&batches, &mut local.shard, context) {
                Ok(Resolved::Waits) => break,
                Ok(Resolved::Partly(operations) | Resolved::Unreadable(operations)) => {
                    self.bases.give_up();
                    self.answer_appended(local, context);
                    self.ask_for_copy(local.shard.id, from, &operations, context);
                    return None;
                }
                resolved => resolved.and_then(|resolved| {
                    let batch = batches.pop_front().expect("it is the one that was resolved");
                    local.charging(primary, |local| {
                        self.log_batch(from, (batch, resolved), false, budget, local, context)
                    })
                }),
            };
            if let Err(why) = logged {
                self.answer_appended(local, context);
                self.refuse(local.shard.id, from, why, context);
                return None;
            }
        }
        (!batches.is_empty()).then_some(Replicate::Append(batches))
    }

    /// Logs a record that replaces its slots' history and makes it visible. Gives it back if the shard takes no
    /// writes.
    pub(super) fn rewind(
        &mut self,
        from: LinkId,
        batch: ShardBatch,
        budget: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        if !may_append(&local.shard) {
            return Some(Replicate::Rewind(batch));
        }
        invariant!(local.shard.data.has_flushed(&batch.touches), "a slot is flushed before it is rewound");
        sometimes!(RewindInFlush, !local.upkeep.sealing.is_idle());
        // The answers of earlier records go first: one answer must not stand for records of two histories.
        self.answer_appended(local, context);
        match self.log_batch(from, (batch, Resolved::Plain), false, budget, local, context) {
            Ok(()) => self.answer_appended(local, context),
            Err(why) => self.refuse(local.shard.id, from, why, context),
        }
        None
    }

    /// Checks that the first batch is the shard's next, and applies its patches.
    pub(super) fn resolve_next(
        &mut self,
        batches: &VecDeque<ShardBatch>,
        shard: &mut Shard,
        context: &mut Context,
    ) -> Result<Resolved, String> {
        batches.front().map_or(Ok(()), |batch| continues(shard, batch))?;
        let queued = self.queue.iter().filter_map(|(_, what)| match what {
            Replicate::Append(batches) => Some(batches),
            _ => None,
        });
        self.bases
            .resolve(batches.iter().chain(queued.flatten()), shard, context)
            .map_err(|error| error.to_string())
    }

    /// Has the link copy the slot of a patch that cannot be applied, and drops the link's later requests.
    pub(super) fn ask_for_copy(
        &mut self,
        shard: ShardId,
        from: LinkId,
        operations: &[Operation],
        context: &mut Context,
    ) {
        let Some(Operation::Patch(patch)) = operations.iter().find(|of| matches!(of, Operation::Patch(_)))
        else {
            unreachable!("a record that is resolved in part has a patch left")
        };
        tracing::warn!(
            table = patch.table.0,
            slot = patch.slot.0,
            "the value that a patch of the primary changes is not here"
        );
        self.refused.push(from.ticket);
        answer(shard, from, Replicated::LacksBase(patch.table, patch.slot), context);
    }

    /// Logs a record with the positions that the primary gave it, and makes it visible.
    pub(super) fn log_batch(
        &mut self,
        from: LinkId,
        (batch, resolved): (ShardBatch, Resolved),
        is_committed: bool,
        budget: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Result<(), String> {
        let (stream, lsn) = (batch.stream, batch.lsn);
        self.bases.ahead.note_logged();
        *budget = budget.saturating_sub(batch.body.len() + 1);
        if batch.is_large() && !has_patches(&batch.body) {
            let (shard, body) = (local.shard.id, batch.body.clone());
            let read = move || BodyReader::new(body)?.try_for_each(|operation| operation.map(drop));
            context
                .jobs
                .run(true, move || JobResult::Upkeep { shard, event: MaintenanceEvent::PrimaryRead(read()) });
            local.large_commits.push(LargeCommit::of_record(batch, from, is_committed));
            return Ok(());
        }
        let operations = match resolved {
            Resolved::All(operations) | Resolved::Partly(operations) => {
                let bytes =
                    |of: &Operation| if let Operation::Effect(effect) = of { size_bytes(effect) } else { 0 };
                *budget = budget.saturating_sub(operations.iter().map(bytes).sum());
                operations
            }
            Resolved::Unreadable(_) | Resolved::Waits => unreachable!("such a record is not logged"),
            Resolved::Plain => {
                local.shard.decode_replicated(&batch.body).map_err(|error| error.to_string())?
            }
        };
        let own =
            local.shard.join_replicated(&batch.touches, &batch.body, &operations, context.clock.now_ms());
        self.appended.retain(|of| (of.from, of.stream) != (from, stream));
        self.appended.push(Appended { from, stream, lsn, own });
        Ok(())
    }

    /// Answers for all records that this turn has logged.
    pub(super) fn answer_appended(&mut self, local: &mut LocalShard, context: &mut Context) {
        for appended in std::mem::take(&mut self.appended) {
            appended.answer(local, context);
        }
    }
}

/// Whether a record continues the history of each of its slots.
fn continues(shard: &Shard, batch: &ShardBatch) -> Result<(), String> {
    for touch in &batch.touches {
        let next = shard.data.slots.get(touch.table, touch.slot).next_index;
        if !shard.data.slots.is_continued_by(touch, &batch.body) {
            return Err(format!(
                "record {} of slot {} of table {} has come where {next} is the next",
                touch.index, touch.slot.0, touch.table.0
            ));
        }
        invariant!(touch.term >= shard.data.slots.get(touch.table, touch.slot).term, "terms never fall");
    }
    Ok(())
}
