//! Logs the writes of multi-shard transactions on one shard, in order of arrival.
//!
//! "A command on several shards" in the crate's documentation explains the records. Participant records come from the
//! coordinator shard's core through one queue, and so in the order of its log.

use super::commit_records::{CommitRecord, ParticipantRecordWork};
use super::consistency::{is_async_encoded, is_async_work};
use super::context::Context;
use super::large_commits::{CommitOf, LargeCommit};
use super::local::{LocalShard, OpenShare};
use super::maintenance::pacer::Sizes;
use super::messages::{ClientId, Message, MultiShardId, ParticipantWork, Step, StepDone};
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::encoded::{Encoded, ShardWork};
use crate::shard::latch::LatchHolder;
use crate::shard::state::{AcceptedWrites, Room, Shard, WriteKind};
use haypile_base::config::Fsync;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{Lsn, Txn};
use haypile_storage::store::effects::{Operation, SlotWide};
use haypile_storage::store::transaction_records::is_record;
use std::collections::VecDeque;
use std::iter::once;

/// Logs a commit or a participant record, or queues it until the shard accepts it.
pub fn take(step: Step, local: &mut LocalShard, context: &mut Context) {
    // Until the next tick, other transactions could use up the space that is kept for deletions.
    if local.shard.log_full() {
        context.published.set_space(&local.shard);
    }
    if is_refused(&step, local, context) {
        refuse(step, ClientError::DISK_FULL, context);
    } else if context.published.disks.failed_count() > 0 && has_failed_participant(&step, context) {
        refuse(step, ClientError::DISK_FAILED, context);
    } else if !may_write(local, &step)
        || !local.stalled_steps.iter().all(|stalled| awaits_room(local, stalled) || is_paused(local, stalled))
    {
        sometimes!(CommitStalled);
        local.stalled_steps.push_back(step);
    } else {
        write(step, local, context);
    }
}

/// Logs the stalled steps that the shard accepts now, and refuses the commits for which the disk has no space.
pub fn resume(local: &mut LocalShard, context: &mut Context) {
    if context.published.any_full() {
        let steps = std::mem::take(&mut local.stalled_steps);
        let (refused, stalled) = steps.into_iter().partition(|step| is_refused(step, local, context));
        local.stalled_steps = stalled;
        VecDeque::into_iter(refused).for_each(|step| refuse(step, ClientError::DISK_FULL, context));
    }
    while let Some(at) = local.stalled_steps.iter().position(|step| !is_paused(local, step))
        && may_write(local, &local.stalled_steps[at])
    {
        let step = local.stalled_steps.remove(at).expect("it was found");
        write(step, local, context);
    }
}

/// Reports that a participant record is logged at `lsn`. Usually no sync is needed, since recovery can rebuild the
/// record from the commit record. With several disks, `appendfsync always` does wait for one: the coordinator shard
/// keeps no commit records for a participant whose disk has failed.
pub fn participant_done(txn_id: MultiShardId, lsn: Lsn, local: &mut LocalShard, context: &mut Context) {
    let committed = StepDone::Committed { gather: txn_id, shard: local.shard.id };
    if local.shard.fsync() == Fsync::Always && context.published.disks.are_listed() {
        local.send_when_replicable((txn_id.core, Message::StepDone(committed)), lsn, context);
    } else {
        done(txn_id, committed, context);
    }
}

/// Reports to the core that drives the transaction.
pub fn done(txn_id: MultiShardId, done: StepDone, context: &mut Context) {
    context.send(txn_id.core, Message::StepDone(done));
}

/// Reports that the transaction has failed on this shard.
pub(super) fn fail(txn_id: MultiShardId, shard: ShardId, why: ClientError, context: &mut Context) {
    done(txn_id, StepDone::Failed { gather: txn_id, shard, reply: why.into() }, context);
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
            let refuses = |ParticipantWork { shard, work, .. }: &ParticipantWork<Encoded>| {
                there(*shard, work.adds_little())
                    || !work.deletes && context.published.takes_only_deletions(*shard)
            };
            here.refuses(work.adds_little()) || parts.iter().any(refuses)
        }
        _ => false,
    }
}

fn has_failed_participant(step: &Step, context: &Context) -> bool {
    let disks = &context.published.disks;
    match step {
        Step::Commit { parts, .. } => parts.iter().any(|part| disks.has_failed(part.shard)),
        Step::CommitLarge { parts, .. } => parts.iter().any(|part| disks.has_failed(part.shard)),
        _ => false,
    }
}

/// Refuses pending commits because the node has become a replica. A client's write that is not completely logged yet
/// would be lost, or would exist only here.
pub fn refuse_late(local: &mut LocalShard, context: &mut Context) {
    let is_commit = |step: &Step| matches!(step, Step::Commit { .. } | Step::CommitLarge { .. });
    let (late, stalled) = std::mem::take(&mut local.stalled_steps).into_iter().partition(is_commit);
    local.stalled_steps = stalled;
    VecDeque::into_iter(late).for_each(|step| refuse(step, ClientError::READONLY, context));
    local.large_commits.refuse_late();
}

fn refuse(step: Step, why: ClientError, context: &mut Context) {
    let (Step::Commit { gather: txn_id, shard, .. } | Step::CommitLarge { gather: txn_id, shard, .. }) = step
    else {
        unreachable!("only commits are refused")
    };
    fail(txn_id, shard, why, context);
    reaper::free(step);
}

/// Whether a shard accepts this step now. The participant records of one coordinator shard are logged in the order of
/// their numbers.
fn may_write(local: &LocalShard, step: &Step) -> bool {
    let shard = &local.shard;
    if let Step::Commit { work, .. } | Step::Part { work, .. } = step
        && shard.data.applied_before.is_some()
        && work.operations.iter().any(is_swap)
    {
        // A flush would include the swap, but claim to end before the large record that is being applied. Recovery
        // would then swap again.
        return false;
    }
    match step {
        // The step stalls, and `failure::answer_waiting` answers it at the end of the turn.
        _ if shard.has_failed() => false,
        Step::Part { .. } | Step::PartLarge { .. } | Step::PartReplicated { .. }
            if local.open_share.is_some() =>
        {
            false
        }
        Step::Part { .. } | Step::PartReplicated { .. }
            if local.large_commits.holds_back_participant_records() =>
        {
            false
        }
        Step::Part { .. } => shard.may_write(WriteKind::Participant),
        Step::PartReplicated { .. } => shard.may_write(WriteKind::Share),
        Step::Commit { work, parts, .. } => {
            let deletes_here = work.deletes();
            let deletes = deletes_here && parts.iter().all(|part| part.work.deletes());
            shard.may_write(WriteKind::Commit { deletes_here, deletes }) && !is_held_back(local, step)
        }
        // A large commit waits for room while it is logged.
        Step::PartLarge { .. } => shard.may_write(WriteKind::CommittedPiece { deletes: true }),
        _ => shard.may_write(WriteKind::Piece { deletes: true }) && !shard.is_paused,
    }
}

/// Whether this is a commit that waits while writes are paused for a cluster's backup (`Replicate::Pause`). Participant
/// records overtake it, because the backup waits for them.
fn is_paused(local: &LocalShard, step: &Step) -> bool {
    local.shard.is_paused && matches!(step, Step::Commit { .. } | Step::CommitLarge { .. })
}

/// Whether a commit waits for room within a bound on the disk. Other steps may pass it, since it has latched its keys.
fn awaits_room(local: &LocalShard, step: &Step) -> bool {
    matches!(step, Step::Commit { .. }) && local.shard.room == Room::Awaited || is_held_back(local, step)
}

/// Whether a commit adds to a table that is at its ceiling.
fn is_held_back(local: &LocalShard, step: &Step) -> bool {
    let (Step::Commit { work, parts, .. }, tables) = (step, &local.shard.data.bounded_tables) else {
        return false;
    };
    let works = once(work).chain(parts.iter().map(|part| &part.work));
    tables.has_waiting() && works.flat_map(ShardWork::growing_tables).any(|table| tables.waits(table))
}

fn is_swap(operation: &Operation) -> bool {
    matches!(operation, Operation::SlotWide(SlotWide::SwapTables { .. }))
}

/// Notes a commit whose reply need not wait for replicas.
fn note_if_async(step: &Step, local: &mut LocalShard, context: &Context) {
    let shard = &local.shard;
    let (txn_id, is_async) = match step {
        _ if shard.acknowledged().is_none() => return,
        Step::Commit { gather: txn_id, work, parts, .. } => {
            (txn_id, is_async_work(once(work).chain(parts.iter().map(|part| &part.work)), shard, context))
        }
        Step::CommitLarge { gather: txn_id, work, parts, .. } => {
            (txn_id, is_async_encoded(once(work).chain(parts.iter().map(|part| &part.work)), shard, context))
        }
        _ => return,
    };
    if is_async {
        local.async_commits.insert(*txn_id);
    }
}

/// Logs a step, and charges its bytes to the client in the pacer. The step itself is never delayed for that, because it
/// holds latches; the client's next commands are.
fn write(step: Step, local: &mut LocalShard, context: &mut Context) {
    let client = match &step {
        Step::Commit { gather: txn_id, .. } | Step::Part { gather: txn_id, .. } => txn_id.client(),
        Step::CommitLarge { gather: txn_id, work, .. } | Step::PartLarge { gather: txn_id, work, .. } => {
            local.upkeep.pacer.charge(txn_id.client(), Sizes::of_record(work.body.len()));
            txn_id.client()
        }
        _ => return log(step, local, context),
    };
    local.charging(client, |local| log(step, local, context));
    // What commits while room is awaited makes room.
    if let Some(ms) = local.upkeep.pacer.wait_ms(client).filter(|_| local.shard.room != Room::Awaited) {
        let until_ms = context.clock.monotonic_ms() + ms;
        context.send(client.core, Message::Paced { conn: client.conn, until_ms });
    }
}

/// Asserts what must hold when a step is logged.
#[cold]
fn check_step(step: &Step, shard: &Shard) {
    if let Step::Commit { parts, .. } = step {
        let shards = once(shard.id).chain(parts.iter().map(|part| part.shard));
        assert!(
            shards.is_sorted_by(|one, next| one < next),
            "the lowest shard coordinates, and each logs once"
        );
    }
    let (txn_id, operations) = match step {
        Step::Commit { gather, work, .. } | Step::Part { gather, work, .. } => {
            (*gather, &work.operations[..])
        }
        Step::CommitLarge { gather, .. } | Step::PartLarge { gather, .. } => (*gather, &[][..]),
        _ => return,
    };
    // A distributed transaction has another id for each step.
    if ClientId::is_distributed(txn_id.conn) {
        return;
    }
    assert!(shard.latches.are_held_by(&LatchHolder::Gather(txn_id), true), "{txn_id:?} writes under latches");
    for operation in operations {
        if let Operation::Effect(effect) = operation
            && !is_record(&effect.name)
        {
            let name = effect.name.to_bytes();
            assert!(
                shard.latches.blocks(effect.table, &name, false),
                "{name:?} is latched while it is written"
            );
        }
    }
}

fn log(step: Step, local: &mut LocalShard, context: &mut Context) {
    if knobs::are_on() {
        check_step(&step, &local.shard);
    }
    note_if_async(&step, local, context);
    let (now_ms, monotonic_ms) = (context.clock.now_ms(), context.clock.monotonic_ms());
    let LocalShard { shard: written, upkeep: maintenance, large_commits, .. } = local;
    let _writer = match &step {
        Step::Commit { gather: txn_id, .. } | Step::Part { gather: txn_id, .. } => {
            Some(CurrentWriter::is(txn_id.client()))
        }
        _ => None,
    };
    match step {
        Step::Commit { gather: txn_id, work, parts, .. } => {
            if parts.is_empty() {
                let lsn = written.join_work(&work, &[], None, now_ms);
                return local.send_committed(txn_id, lsn, context);
            }
            log_commit_record(txn_id, &work, parts, local, context);
        }
        Step::Part { gather: txn_id, home: coordinator, home_lsn: commit_lsn, number, work, .. } => {
            let txn = Txn::Part { home: coordinator, home_lsn: commit_lsn, number };
            let lsn = written.join_work(&work, &[], Some(txn), now_ms);
            written.data.note_new_participant_record(coordinator, number);
            written.stable.depends(lsn, coordinator, commit_lsn, monotonic_ms);
            maintenance.sealing.note_participant_record(monotonic_ms);
            participant_done(txn_id, lsn, local, context);
        }
        Step::CommitLarge { gather: txn_id, work, parts, .. } => {
            large_commits.push(LargeCommit::new(work, CommitOf::Home { gather: txn_id, parts }));
        }
        Step::PartLarge { gather: txn_id, home: coordinator, home_lsn: commit_lsn, number, work, .. } => {
            large_commits.push(LargeCommit::new(
                work,
                CommitOf::Part { gather: txn_id, home: coordinator, home_lsn: commit_lsn, number },
            ));
        }
        Step::PartReplicated { home: coordinator, home_lsn: commit_lsn, number, share } => {
            let lsn = written.log_bound_of_share((coordinator, commit_lsn), number - 1, now_ms);
            written.stable.depends(lsn, coordinator, commit_lsn, monotonic_ms);
            sometimes!(ShareOpen);
            local.open_share = Some(OpenShare { share, coordinator, commit_lsn, number, refused: None });
        }
        _ => unreachable!("only commits and parts write"),
    }
}

/// Logs the commit record. Its participant records are sent once it is written.
fn log_commit_record(
    txn_id: MultiShardId,
    own: &ShardWork,
    parts: Vec<ParticipantWork<ShardWork>>,
    local: &mut LocalShard,
    context: &Context,
) {
    let LocalShard { shard, upkeep: maintenance, .. } = local;
    let participants = maintenance.wholes.participants(&parts);
    let works: Vec<&ShardWork> = parts.iter().map(|part| &part.work).collect();
    let txn = Txn::Whole { participants: participants.clone() };
    let lsn = shard.join_work(own, &works, Some(txn), context.clock.now_ms());
    for part in &participants {
        shard.stable.depends(lsn, part.shard, part.after, context.clock.monotonic_ms());
    }
    maintenance.wholes.open(lsn, &participants);
    let numbers = participants.iter().map(|part| part.number);
    let parts = numbers
        .zip(parts)
        .map(|(number, part)| (part.shard, number, ParticipantRecordWork::Small(part.work)));
    maintenance
        .wholes
        .send_later(lsn, CommitRecord { gather: txn_id, parts: parts.collect(), applied: true });
}

/// Sends the participant records of commit records that are written: usually at the end of their turn, later if the
/// disk had no space. Under `appendfsync always`, a participant record must not exist before its commit record is
/// stable.
pub fn send_ready_participant_records(local: &mut LocalShard, context: &mut Context) {
    let shard = &local.shard;
    let ready = match shard.fsync() {
        Fsync::Always => shard.stable.upto(),
        Fsync::Everysec | Fsync::No => shard.log.written(),
    };
    while let Some((lsn, record)) = local.upkeep.wholes.next_to_send(ready) {
        send_participant_records(lsn, record, local, context);
    }
}

fn send_participant_records(
    commit_lsn: Lsn,
    record: CommitRecord,
    local: &mut LocalShard,
    context: &mut Context,
) {
    let (coordinator, txn_id) = (local.shard.id, record.gather);
    sometimes!(CommitRecordAlone);
    invariant!(commit_lsn <= local.shard.log.written(), "no participant record precedes its commit record");
    for (shard, number, work) in record.parts {
        let step = match work {
            ParticipantRecordWork::Small(work) => {
                Step::Part { gather: txn_id, shard, home: coordinator, home_lsn: commit_lsn, number, work }
            }
            ParticipantRecordWork::Large(work) => Step::PartLarge {
                gather: txn_id,
                shard,
                home: coordinator,
                home_lsn: commit_lsn,
                number,
                work,
            },
            ParticipantRecordWork::Replicated(share) => {
                Step::PartReplicated { home: coordinator, home_lsn: commit_lsn, number, share }
            }
        };
        context.send(context.owner_of(shard), Message::Step(step));
    }
    if record.applied {
        // The commit record decides the transaction, so the reply waits for its LSN.
        local.send_committed(txn_id, commit_lsn, context);
    }
}
