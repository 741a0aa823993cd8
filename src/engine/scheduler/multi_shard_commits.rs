//! Writes what commands on several shards do to one shard: commits and parts, in the order in which they came.
//!
//! The commit point is the *whole*: one frame in the log of the home, the lowest writing shard. Only after it do the
//! other shards get their parts. These come from the home's core over one lane, and so in the order of the home's log.

use super::commit_records::{CommitRecord, ParticipantRecordWork};
use super::context::Context;
use super::large_commits::{CommitOf, LargeCommit};
use super::local::LocalShard;
use super::messages::{Message, MultiShardId, ParticipantWork, Step, StepDone};
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::encoded::ShardWork;
use crate::shard::state::AcceptedWrites;
use haypile_base::config::Fsync;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{Lsn, Participant, Txn};
use haypile_storage::store::effects::{Operation, SlotWide};
use std::collections::VecDeque;

/// Writes a commit or part, or keeps it until the shard takes it.
pub fn take(step: Step, local: &mut LocalShard, context: &mut Context) {
    if is_refused(&step, local, context) {
        refuse(step, ClientError::DISK_FULL, context);
    } else if !local.stalled_steps.is_empty() || !may_write(local, &step) {
        local.stalled_steps.push_back(step);
    } else {
        write(step, local, context);
    }
}

/// Writes the stalled commits and parts that the shard takes now, and refuses those for which there is no room.
pub fn resume(local: &mut LocalShard, context: &mut Context) {
    if context.published.any_full() {
        let steps = std::mem::take(&mut local.stalled_steps);
        let (refused, kept) = steps.into_iter().partition(|step| is_refused(step, local, context));
        local.stalled_steps = kept;
        VecDeque::into_iter(refused).for_each(|step| refuse(step, ClientError::DISK_FULL, context));
    }
    while let Some(step) = local.stalled_steps.front()
        && may_write(local, step)
    {
        let step = local.stalled_steps.pop_front().expect("it has a front");
        write(step, local, context);
    }
}

/// Tells the coordinator.
pub fn done(gather: MultiShardId, done: StepDone, context: &mut Context) {
    context.send(gather.core, Message::StepDone(done));
}

/// Whether this is a commit that needs a shard whose disk is full. What is committed already is never refused.
fn is_refused(step: &Step, local: &LocalShard, context: &Context) -> bool {
    let here = local.shard.accepted_writes();
    if here == AcceptedWrites::Everything && !context.published.any_full() {
        return false;
    }
    let there = |shard, deletes| context.published.accepted_writes(shard).refuses(deletes);
    match step {
        Step::Commit { work, parts, .. } => {
            here.refuses(work.deletes()) || parts.iter().any(|part| there(part.shard, part.work.deletes()))
        }
        Step::CommitLarge { work, parts, .. } => {
            here.refuses(work.deletes) || parts.iter().any(|part| there(part.shard, part.work.deletes))
        }
        _ => false,
    }
}

/// The node has begun to follow another one. What clients have ordered before that and has not been logged whole would be
/// lost, or be here alone.
pub fn refuse_late(local: &mut LocalShard, context: &mut Context) {
    let is_commit = |step: &Step| matches!(step, Step::Commit { .. } | Step::CommitLarge { .. });
    let (late, kept) = std::mem::take(&mut local.stalled_steps).into_iter().partition(is_commit);
    local.stalled_steps = kept;
    VecDeque::into_iter(late).for_each(|step| refuse(step, ClientError::READONLY, context));
    local.large_commits.refuse_late();
}

fn refuse(step: Step, why: ClientError, context: &mut Context) {
    let (Step::Commit { gather, shard, .. } | Step::CommitLarge { gather, shard, .. }) = step else {
        unreachable!("only commits are refused")
    };
    let reply = Reply::Error(why);
    done(gather, StepDone::Failed { gather, shard, reply }, context);
    reaper::free(step);
}

/// Whether a shard takes this commit or part now. Parts of one home are logged in the order of their numbers. A
/// commit waits for room in the log. A part belongs to a command that is committed, so it waits for as long as it
/// takes; but not until RocksDB's disk has room, if the log has.
fn may_write(local: &LocalShard, step: &Step) -> bool {
    let shard = &local.shard;
    if let Step::Commit { work, .. } | Step::Part { work, .. } = step
        && shard.data.applied_before.is_some()
        && work.operations.iter().any(is_swap)
    {
        // Files would have it, and say that they end before the record that is being applied. A start would do it once more.
        return false;
    }
    match step {
        Step::Commit { .. } => shard.admits_writes(),
        Step::Part { .. } => {
            (shard.accepts_writes() || shard.lacks_flush_space())
                && shard.log_admits()
                && !local.large_commits.holds_back_participant_records()
        }
        Step::PartLarge { .. } => shard.accepts_writes() || shard.lacks_flush_space(),
        _ => shard.accepts_writes(),
    }
}

fn is_swap(operation: &Operation) -> bool {
    matches!(operation, Operation::SlotWide(SlotWide::SwapTables { .. }))
}

fn write(step: Step, local: &mut LocalShard, context: &mut Context) {
    let (now_ms, monotonic_ms) = (context.clock.now_ms(), context.clock.monotonic_ms());
    let LocalShard { shard: written, upkeep, large_commits, .. } = local;
    let _writer = match &step {
        Step::Commit { gather, .. } | Step::Part { gather, .. } => Some(CurrentWriter::is(gather.client())),
        _ => None,
    };
    match step {
        Step::Commit { gather, shard, work, parts } => {
            if parts.is_empty() {
                let lsn = written.join_work(&work, &[], None, now_ms);
                let done = Message::StepDone(StepDone::Committed { gather, shard });
                return local.send_when_acknowledgeable((gather.core, done), lsn, context);
            }
            log_commit_record(gather, &work, parts, local, context);
        }
        Step::Part { gather, shard, home, home_lsn, number, work } => {
            let txn = Txn::Part { home, home_lsn, number };
            let lsn = written.join_work(&work, &[], Some(txn), now_ms);
            written.data.note_participant_record(home, number);
            written.stable.depends(lsn, home, home_lsn, monotonic_ms);
            upkeep.sealing.note_participant_record(monotonic_ms);
            done(gather, StepDone::Committed { gather, shard }, context);
        }
        Step::CommitLarge { gather, work, parts, .. } => {
            large_commits.push(LargeCommit::new(work, CommitOf::Home { gather, parts }));
        }
        Step::PartLarge { gather, home, home_lsn, number, work, .. } => {
            large_commits.push(LargeCommit::new(work, CommitOf::Part { gather, home, home_lsn, number }));
        }
        _ => unreachable!("only commits and parts write"),
    }
}

/// Logs the whole. Its parts leave when the log has it.
fn log_commit_record(
    gather: MultiShardId,
    own: &ShardWork,
    parts: Vec<ParticipantWork<ShardWork>>,
    local: &mut LocalShard,
    context: &Context,
) {
    let LocalShard { shard, upkeep, .. } = local;
    let number = |part: &ParticipantWork<ShardWork>| {
        let ParticipantWork { shard, after, .. } = *part;
        Participant { shard, number: upkeep.wholes.number(shard), after }
    };
    let participants: Vec<_> = parts.iter().map(number).collect();
    let works: Vec<&ShardWork> = parts.iter().map(|part| &part.work).collect();
    let txn = Txn::Whole { participants: participants.clone() };
    let lsn = shard.join_work(own, &works, Some(txn), context.clock.now_ms());
    for part in &participants {
        shard.stable.depends(lsn, part.shard, part.after, context.clock.monotonic_ms());
    }
    upkeep.wholes.open(lsn, &participants);
    let numbers = participants.iter().map(|part| part.number);
    let parts = numbers
        .zip(parts)
        .map(|(number, part)| (part.shard, number, ParticipantRecordWork::Small(part.work)));
    upkeep.wholes.send_later(lsn, CommitRecord { gather, parts: parts.collect(), applied: true });
}

/// Sends the parts of wholes that the log has: usually at the end of their turn, later if the disk had no room for
/// them. Under `appendfsync always` parts must not exist before their whole is stable.
pub fn send_ready_participant_records(local: &mut LocalShard, context: &mut Context) {
    let shard = &local.shard;
    let ready = match shard.fsync() {
        Fsync::Always => shard.stable.upto(),
        Fsync::Everysec | Fsync::No => shard.log.written(),
    };
    while let Some((lsn, whole)) = local.upkeep.wholes.next_to_send(ready) {
        send_participant_records(lsn, whole, local, context);
    }
}

fn send_participant_records(
    home_lsn: Lsn,
    whole: CommitRecord,
    local: &mut LocalShard,
    context: &mut Context,
) {
    let (home, gather) = (local.shard.id, whole.gather);
    for (shard, number, work) in whole.parts {
        let step = match work {
            ParticipantRecordWork::Small(work) => Step::Part { gather, shard, home, home_lsn, number, work },
            ParticipantRecordWork::Large(work) => {
                Step::PartLarge { gather, shard, home, home_lsn, number, work }
            }
        };
        context.send(context.owner_of(shard), Message::Step(step));
    }
    if whole.applied {
        // The whole decides over the command, so its LSN is the one that the reply waits for.
        let done = Message::StepDone(StepDone::Committed { gather, shard: home });
        local.send_when_acknowledgeable((gather.core, done), home_lsn, context);
    }
}
