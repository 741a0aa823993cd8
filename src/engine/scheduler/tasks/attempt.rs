//! One attempt to run a command within a turn, and what can be in its way.

use super::lazy_expiry;
use crate::scheduler::consistency::{LogWait, is_async_call};
use crate::scheduler::context::Context;
use crate::scheduler::local::LocalShard;
use crate::scheduler::maintenance::pacer;
use crate::shard::call::{Call, ClientId};
use crate::shard::latch::LatchTarget;
use crate::shard::ready_keys::Obstacle;
use crate::shard::state::{Admission, Halted, Ran, Room, Shard, WriteKind};
use haypile_base::buggify;
use haypile_base::clock::Moment;
use haypile_base::error::{ClientError, Stop};
use haypile_base::knobs::Knob;
use haypile_base::limits::{self, pacing::SMALL_REQUEST_BYTES};
use haypile_base::resp::reply::Reply;
use haypile_base::sometimes;
use haypile_commands::command::flag;
use haypile_storage::store::{FetchedValue, Wanted};

/// How an attempt to run a command ended.
pub(super) enum Attempt {
    /// The reply, and what it must wait for.
    Done(Reply, LogWait),
    /// The shard takes no writes at the moment.
    Stalled,
    /// Another command holds a latch on its keys.
    Latched,
    /// Clients that are blocked on its keys come first.
    Awaited(Box<Obstacle>),
    /// Memory does not have what it reads.
    Cold(Wanted),
    /// It is too long for a turn.
    TooLong,
    /// Too many replies are on their way.
    Postponed,
    /// Its reply is long, and clients have many such left to read.
    LacksMemory,
}

/// The client of a command.
#[derive(Clone, Copy)]
pub(super) struct Sender {
    pub client: ClientId,
    /// Clients that are blocked on the command's keys go first.
    pub yields: bool,
}

impl Sender {
    pub fn new(client: ClientId) -> Sender {
        Sender { client, yields: true }
    }
}

/// Runs a command in the turn, if nothing is in its way.
pub(super) fn attempt(
    call: &Call<'_>,
    sender: Sender,
    latched: bool,
    fetched: Option<&FetchedValue>,
    local: &mut LocalShard,
    context: &mut Context,
) -> Attempt {
    let began = context.recorders.core.is_on().then(Moment::now);
    let attempt = attempt_next(call, sender, latched, fetched, local, context);
    local.shard.end_batch();
    if let Some(began) = began {
        context.recorders.note_run(call, began.elapsed(), &mut local.shard, context.hash_of(call.table));
    }
    attempt
}

/// Like `attempt`, but may leave a write batch open.
pub(super) fn attempt_next(
    call: &Call<'_>,
    sender: Sender,
    latched: bool,
    fetched: Option<&FetchedValue>,
    local: &mut LocalShard,
    context: &mut Context,
) -> Attempt {
    if local.shard.has_failed() {
        return Attempt::Done(ClientError::DISK_FAILED.into(), LogWait::NONE);
    }
    if context.is_incomplete_for(call) {
        return Attempt::Done(ClientError::INCOMPLETE.into(), LogWait::NONE);
    }
    if let Some(obstacle) = obstacle(&local.shard, call, sender) {
        return Attempt::Awaited(Box::new(obstacle));
    }
    let write = call.writes();
    if write && !may_run(call, sender.client, latched, local) {
        sometimes!(WriteStalled);
        return Attempt::Stalled;
    }
    if !latched && !local.shard.latches.is_empty() && is_latched(&local.shard, call, write) {
        return Attempt::Latched;
    }
    if call.args.len() > limits::ARGS_PER_TURN_MAX || buggify!(RunOnPool) {
        return Attempt::TooLong;
    }
    if context.expire_limit.is_lazy() {
        lazy_expiry::delete_expired(call, &mut local.shard, context);
    }
    let scope = context.scope_of(call, Knob::StepsPerTurn.lower(limits::STEPS_PER_TURN_MAX));
    match local.charging(sender.client, |local| local.shard.run(call, scope, &mut context.stats, fetched)) {
        Ok(Ran { reply, .. })
            if context.clients_lack_memory
                && !write
                && reply.about_bytes() >= limits::REPLY_SHARE_MIN_BYTES =>
        {
            Attempt::LacksMemory
        }
        Ok(Ran { reply, lsn }) if local.shard.acknowledged().is_none() => {
            Attempt::Done(context.note_events(call.shard, reply, lsn), LogWait::Acknowledgeable(lsn))
        }
        Ok(Ran { reply, lsn }) => {
            let wait = LogWait::new(is_async_call(call, &local.shard, context), lsn, &mut local.shard);
            Attempt::Done(context.note_events(call.shard, reply, wait.of_events(&local.shard, context)), wait)
        }
        Err(Halted { stop: Stop::Cold, wanted }) => {
            context.stats.cold_reads += 1;
            Attempt::Cold(wanted.expect("a cold source says what it misses"))
        }
        // `LongReply` stops only handlers that were offered to send their reply in parts, which a turn never
        // does.
        Err(Halted { stop: Stop::Long | Stop::LongReply, .. }) => Attempt::TooLong,
        Err(Halted { stop, .. }) => Attempt::Done(failed(call, stop), LogWait::NONE),
    }
}

#[inline]
fn may_run(call: &Call<'_>, client: ClientId, latched: bool, local: &mut LocalShard) -> bool {
    let (shard, pacer) = (&local.shard, &mut local.upkeep.pacer);
    let admission = shard.admission(WriteKind::Command { deletes: !call.command.spec.has(flag::DENYOOM) });
    if admission == Admission::Refuse {
        // The command may write nothing, like SORT, or only delete, like a script. `Shard::run` refuses all else.
        return shard.admission(WriteKind::DELETION) != Admission::Wait;
    }
    let is_overdue = || call.key_names().iter().any(|key| local.overdue_keys.contains(key));
    if shard.holds_back(call) || !local.overdue_keys.is_empty() && !latched && is_overdue() {
        return false;
    }
    if admission == Admission::Accept {
        // Others wait for a command with latches, and for the room that deletions make.
        return !pacer.is_on() || latched || shard.room == Room::Awaited || pacer.admits(client);
    }
    shard.may_write(WriteKind::FromReserve)
        && call.args.len() < SMALL_REQUEST_BYTES
        && call.bytes() < SMALL_REQUEST_BYTES
        && pacer.admits_to_reserve(client, pacer::reserve_bytes(shard))
}

/// The reply to a command whose data could not be read.
pub(super) fn failed(call: &Call<'_>, stop: Stop) -> Reply {
    let why = match stop {
        Stop::Fault(why) => why,
        stop => format!("{stop:?}"),
    };
    Reply::Error(ClientError::reading_failed_in(call.shard, &why))
}

/// The blocked clients that must be served before this command. While no key is ready, this costs one check.
#[inline]
pub(super) fn obstacle(shard: &Shard, call: &Call<'_>, sender: Sender) -> Option<Obstacle> {
    if shard.data.waiters.ready.is_empty() || !sender.yields {
        None
    } else {
        obstacle_at_ready_keys(shard, call, sender.client)
    }
}

#[cold]
fn obstacle_at_ready_keys(shard: &Shard, call: &Call<'_>, client: ClientId) -> Option<Obstacle> {
    let waiters = &shard.data.waiters;
    let keys = call.command.spec.keys.of(&call.args).ok()?;
    keys.iter().find(|key| waiters.awaits(call.args.get(key.arg)))?;
    // The next command of a client that has been served may come before it is removed.
    let blocked = call.command.may_wait(&call.args).then_some(client);
    waiters.obstacle(&LatchTarget::Keys(call.key_names()), blocked)
}

fn is_latched(shard: &Shard, call: &Call<'_>, write: bool) -> bool {
    call.key_names().iter().any(|(table, name)| shard.latches.blocks(*table, name, write))
}
