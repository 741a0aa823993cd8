//! A shard whose disk has failed, while the node goes on with its other disks. Nothing waits for such a shard, nothing
//! that its log may have lost is acknowledged, and no answer leaves out its keys without saying so.
//!
//! Commands reach it as before and are refused in `tasks.rs`. This file answers what was under way.

use super::commit_records::ParticipantRecordWork;
use super::context::Context;
use super::large_commits::CommitOf;
use super::local::{LocalShard, LocalShards};
use super::messages::{CoreRequest, Fetched, Message, MultiShardId, Step, StepDone};
use super::replication::failed::{DISK_FAILED, refusal, refuse_share};
use crate::routing::topology::SlotMap;
use crate::shard::latch::LatchTarget;
use haypile_base::error::ClientError;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::Lsn;

/// Why a request about many keys has failed.
pub const KEYS_MISSING: &str = "a disk has failed, and some of the keys are on it";

/// Whether the node answers for a slot of this shard, in one table or in any.
fn answers_for(map: &SlotMap, shard: ShardId, table: Option<TableId>) -> bool {
    let tables = match (table, map.assigned()) {
        (None, Some(assigned)) => assigned.tables().collect(),
        (table, _) => vec![table.unwrap_or(TableId(0))],
    };
    let slots = map.placement().slots_of(shard);
    tables.into_iter().any(|table| slots.iter().any(|slot| map.answers_for(table, *slot)))
}

/// Whether the answer to a request would have to come from a failed shard of this core.
pub(super) fn concerns(request: &CoreRequest, local: &LocalShards, own: &SlotMap) -> bool {
    let concerns = |shard: ShardId| match request {
        CoreRequest::Keys { table, map, .. }
        | CoreRequest::RandomKey { table, map, .. }
        | CoreRequest::DbSize { table, map } => answers_for(map, shard, Some(*table)),
        CoreRequest::Range(range) => answers_for(&range.map, shard, Some(range.table)),
        CoreRequest::Sweep(delete) => answers_for(own, shard, Some(delete.table)),
        CoreRequest::CountKeys => answers_for(own, shard, None),
        CoreRequest::Scan(scan) => scan.runs[0].shard == shard,
        CoreRequest::KeysWithTags { slot, .. }
        | CoreRequest::CountKeysInSlot { slot, .. }
        | CoreRequest::KeysInSlot { slot, .. } => is_on(own, shard, (*slot, *slot)),
        CoreRequest::SlotSizes { from, last, .. } => is_on(own, shard, (*from, *last)),
        _ => false,
    };
    local.shards().any(|shard| shard.has_failed() && concerns(shard.id))
}

fn is_on(map: &SlotMap, shard: ShardId, (from, last): (Slot, Slot)) -> bool {
    map.placement().slots_of(shard).iter().any(|slot| (from..=last).contains(slot))
}

/// The answer to `Step::Acquire`. A transaction on whole tables latches every shard, and may go on if the node has
/// given up this one's slots.
pub(super) fn acquired(
    txn_id: MultiShardId,
    shard: ShardId,
    names: Option<LatchTarget>,
    fetched: Option<Fetched>,
    context: &Context,
) -> StepDone {
    let needs_keys = match names {
        Some(LatchTarget::Table(table)) => answers_for(&context.map, shard, Some(table)),
        Some(LatchTarget::Shard) => answers_for(&context.map, shard, None),
        Some(LatchTarget::Keys(keys)) => !keys.is_empty(),
        _ => true,
    };
    match fetched.filter(|_| !needs_keys) {
        Some(fetched) => StepDone::Acquired { gather: txn_id, shard, fetched, after: Lsn::ZERO },
        None => failed(txn_id, shard),
    }
}

fn failed(txn_id: MultiShardId, shard: ShardId) -> StepDone {
    StepDone::Failed { gather: txn_id, shard, reply: ClientError::DISK_FAILED.into() }
}

/// Answers the transactions and the messages that wait for the shard's log. Returns the tasks whose large commits it
/// has dropped.
pub(super) fn answer_waiting(local: &mut LocalShard, context: &mut Context) -> Vec<usize> {
    let shard = local.shard.id;
    let (mut ended, mut tasks) = (Vec::new(), Vec::new());
    while let Some((_, unsent)) = local.upkeep.wholes.next_to_send(Lsn(u64::MAX)) {
        if !matches!(unsent.parts[..], [(.., ParticipantRecordWork::Replicated(_)), ..]) {
            ended.push(failed(unsent.gather, shard));
        }
        for (.., work) in &unsent.parts {
            if let ParticipantRecordWork::Replicated(share) = work {
                refuse_share(share, DISK_FAILED, context);
            }
        }
    }
    local.open_share.take().into_iter().for_each(|open| refuse_share(&open.share, DISK_FAILED, context));
    while !local.large_commits.is_empty() {
        let is_logged = local.shard.data.applied_before.take().is_some();
        match local.large_commits.end(&mut local.shard) {
            CommitOf::Task { id, .. } => tasks.push(id),
            CommitOf::Home { gather, .. } if ended.iter().any(|done| done.gather() == gather) => {}
            CommitOf::Home { gather, .. } if !is_logged => ended.push(failed(gather, shard)),
            CommitOf::Home { gather, .. } | CommitOf::Part { gather, .. } => {
                ended.push(StepDone::Lost { gather, shard });
            }
            CommitOf::Primary { from, .. } => {
                context.send(from.core, Message::Replicated { ticket: from.ticket, shard, what: refusal() });
            }
            CommitOf::Replicated { shares, .. } => {
                shares.iter().for_each(|share| refuse_share(share, DISK_FAILED, context));
            }
        }
    }
    for step in local.stalled_steps.drain(..) {
        match step {
            Step::Commit { gather, .. } | Step::CommitLarge { gather, .. } => {
                ended.push(failed(gather, shard))
            }
            Step::Part { gather, .. } | Step::PartLarge { gather, .. } => {
                ended.push(StepDone::Lost { gather, shard });
            }
            Step::PartReplicated { share, .. } => refuse_share(&share, DISK_FAILED, context),
            _ => unreachable!("only commits and parts are stalled"),
        }
    }
    local.async_commits.clear();
    local.send_held(context);
    context.outgoing.extend(local.held.take_all().map(|(to, message)| (to, as_error(message))));
    // A participant sends `Committed` in the turn in which it logs its record, without waiting for the log. This turn's
    // records may not have been written, so its confirmations are taken back.
    for (_, message) in &mut context.outgoing {
        if let Message::StepDone(StepDone::Committed { gather, shard: of }) = *message
            && of == shard
        {
            *message = Message::StepDone(StepDone::Lost { gather, shard });
        }
    }
    ended.into_iter().for_each(|done| context.send(done.gather().core, Message::StepDone(done)));
    tasks
}

/// What is sent in place of a message that has waited for the log.
fn as_error(message: Message) -> Message {
    match message {
        Message::Answers(mut answers) => {
            answers.iter_mut().for_each(|answer| answer.reply = ClientError::DISK_FAILED.into());
            Message::Answers(answers)
        }
        Message::StepDone(StepDone::Acquired { gather, shard, .. }) => {
            Message::StepDone(failed(gather, shard))
        }
        Message::StepDone(StepDone::Committed { gather, shard }) => {
            Message::StepDone(StepDone::Lost { gather, shard })
        }
        Message::Replicated { ticket, shard, .. } => Message::Replicated { ticket, shard, what: refusal() },
        _ => unreachable!("nothing else waits for a log"),
    }
}
