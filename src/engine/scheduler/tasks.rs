//! Runs commands on one shard, in the order of their connections. Most run at once. The others become tasks, and wait
//! here for a latch, for blocked clients, for the shard to accept writes or for data from the disk; or they run on the
//! pool because they are too long for a turn.
//!
//! A connection is only a `ClientId` here.

mod attempt;
pub mod cold_reads;
pub mod command_order;
mod hops;
mod invariants;
mod lazy_expiry;
pub(super) mod pending_reads;
pub mod pool_run;
pub mod postponed;
mod task;
mod wait_times;

use super::consistency::{LogWait, is_async_call};
use super::context::Context;
use super::jobs::JobResult;
use super::large_commits::{CommitOf, LargeCommit};
use super::local::{LocalIndex, LocalShard, LocalShards};
use super::maintenance::pacer::Sizes;
use super::messages::{Answer, Message, MultiShardId};
use crate::shard::call::{Call, ClientId, OwnedCall};
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::latch::{LatchHolder, LatchRequest, LatchTarget};
use crate::shard::ready_keys::Obstacle;
use crate::shard::snapshot::ReaderGuard;
use crate::shard::state::{Shard, WriteKind};
use attempt::{Attempt, Sender, attempt, attempt_next, failed, obstacle};
use cold_reads::{ColdReadResult, ReadTogether};
use command_order::CommandOrder;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::metrics::slow::Cause;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId};
use haypile_base::sometimes;
use haypile_base::util::time_slice::TimeSlice;
use haypile_commands::command::execute::Executed;
use haypile_commands::command::flag;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{FetchedValue, StoreError};
use pending_reads::{Brought, PendingReads, Waiter};
use pool_run::{Outcome, PoolRun};
use postponed::Postponed;
use slab::Slab;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use task::{Length, Task, WaitsFor};
use wait_times::LongWaits;

/// Whether the node has become a replica since this command arrived. A client's write would then be lost, or would
/// exist only here.
fn comes_too_late(write: bool, was_replica: bool, context: &Context) -> bool {
    write && !was_replica && context.published.is_replica()
}

/// A reply that may leave when its shard's log is acknowledgeable up to `lsn`.
pub struct Finished {
    pub answer: Answer,
    pub shard: ShardId,
    pub lsn: Lsn,
}

/// The commands of one core's shards.
#[derive(Default)]
pub struct Tasks {
    order: CommandOrder,
    tasks: Slab<Task>,
    /// Tasks that have what they waited for.
    ready: VecDeque<usize>,
    /// The clients that have used up a time slice, each with `Task::was_replica` for its queued commands.
    preempted: VecDeque<(ClientId, bool)>,
    pub postponed: Postponed,
    pub long_waits: LongWaits,
    pub(super) reads: PendingReads,
    /// What was read for multi-shard transactions.
    pub(super) read_for_transactions: Vec<(MultiShardId, ShardId, Result<Brought, StoreError>)>,
    /// The same for the bases of patches.
    pub(super) read_for_patches: Vec<(ShardId, usize, Option<Brought>)>,
    /// Replies that are sent while they are made.
    long_replies: Arc<AtomicUsize>,
    /// Replies for connections of this core.
    finished: Vec<Finished>,
    /// Replies to commands that the core has run by itself.
    finished_own: Vec<Finished>,
}

impl Tasks {
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.preempted.is_empty()
    }

    /// Too many commands wait here: connections of this core should stop reading.
    pub fn is_full(&self) -> bool {
        self.tasks.len() - self.postponed.count() >= Knob::TasksPerCore.lower(limits::TASKS_PER_CORE_MAX)
    }

    /// Whether a waiting command matches. A command that runs on the pool has no arguments here.
    pub fn any(&self, matches: impl Fn(&OwnedCall) -> bool) -> bool {
        self.tasks.iter().any(|(_, task)| matches(&task.call)) || self.order.any_queued(matches)
    }

    /// Whether a write of this connection would have to wait for an earlier command.
    pub fn must_queue(&self, client: ClientId) -> bool {
        self.order.must_queue(client, true)
    }

    /// The replies for connections of this core that have come since the last call.
    pub fn take_finished(&mut self) -> Vec<Finished> {
        std::mem::take(&mut self.finished)
    }

    /// The replies to commands that the core has run by itself.
    pub fn take_finished_own(&mut self) -> Vec<Finished> {
        std::mem::take(&mut self.finished_own)
    }

    /// Runs a command. Returns the reply and the LSN it must wait for, or None if the command has to wait: its reply
    /// comes with this `seq`, as `Finished` or in a message.
    pub fn run(
        &mut self,
        client: ClientId,
        seq: u64,
        call: &Call<'_>,
        local: &mut LocalShards,
        context: &mut Context,
    ) -> Option<(Reply, Lsn)> {
        let write = call.writes();
        if self.order.must_queue(client, write) {
            self.order.queue(client, seq, call.to_owned());
            return None;
        }
        match attempt_next(call, Sender::new(client), false, None, local.of_mut(call.shard), context) {
            Attempt::Done(reply, LogWait::Acknowledgeable(lsn)) => Some((reply, lsn)),
            Attempt::Done(reply, wait) => {
                let of = local.of_mut(call.shard);
                if let Some(lsn) = wait.after_turn(&of.shard, context) {
                    return Some((reply, lsn));
                }
                self.deliver(client.core, Answer { conn: client.conn, seq, reply }, wait, of, context);
                None
            }
            waiting => {
                let (of, was_replica) = (local.of_mut(call.shard), context.published.is_replica());
                of.shard.end_batch();
                self.order.begin(client, write);
                self.park((client, seq), call.to_owned(), was_replica, waiting, of, context);
                None
            }
        }
    }

    /// Makes a client's next commands wait for a later turn. They queue as behind a write, which keeps them in order.
    fn preempt(&mut self, client: ClientId, was_replica: bool) {
        self.order.begin(client, true);
        self.preempted.push_back((client, was_replica));
    }

    /// Delivers a reply to the sender of the command: a client on some core, or this core itself.
    #[inline]
    fn deliver(
        &mut self,
        to: CoreId,
        answer: Answer,
        wait: LogWait,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        self.postponed.note_reply(to, answer.reply.about_bytes());
        let finished = Finished { answer, shard: local.shard.id, lsn: wait.lsn() };
        let waiters = &mut local.shard.data.waiters;
        if !waiters.ready.is_empty() && !matches!(finished.answer.reply, Reply::Blocked(_) | Reply::Error(_))
        {
            // If it was blocked, its keys need not stay ready until its core has the reply.
            waiters.served(ClientId { core: to, conn: finished.answer.conn });
        }
        if ClientId::is_own(finished.answer.conn) {
            self.finished_own.push(finished);
        } else if to == context.setting.core && matches!(wait, LogWait::Acknowledgeable(_)) {
            self.finished.push(finished);
        } else if finished.lsn == Lsn::ZERO {
            context.send_answer(to, finished.answer);
        } else {
            let message = Message::Answers(vec![finished.answer]);
            local.send_after((to, message), wait, context);
        }
    }

    /// Keeps a command that could not run as a task. `was_replica` says whether this node was a replica when the
    /// command arrived.
    fn park(
        &mut self,
        (client, seq): (ClientId, u64),
        call: OwnedCall,
        was_replica: bool,
        why: Attempt,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        let is_async = is_async_call(&call.call(), &local.shard, context);
        let task = Task::new((client, seq), call, was_replica, is_async);
        let id = self.tasks.insert(task);
        self.wait(id, why, local, context);
    }

    fn wait(&mut self, id: usize, mut why: Attempt, local: &mut LocalShard, context: &mut Context) {
        let task = &mut self.tasks[id];
        let is_last_round = task.cold_rounds == Knob::ColdRounds.lower(limits::COLD_ROUNDS_MAX);
        let needs_pool = matches!(why, Attempt::TooLong) || matches!(why, Attempt::Cold(_)) && is_last_round;
        if needs_pool && task.needs_reserve(&local.shard) {
            (task.length, why) = (task.length.max(Length::Long), Attempt::Stalled);
        }
        let (waits_for, cause) = WaitsFor::after(&why);
        task.times.begin(cause, context);
        task.waits_for = waits_for;
        match why {
            Attempt::Done(..) => unreachable!("a finished command does not wait"),
            Attempt::Stalled => {
                local.stalled_writes.push_back(id);
                if task.is_overdue(context) {
                    local.overdue_keys.extend(task.call.call().key_names());
                }
            }
            Attempt::Awaited(obstacle) => {
                task.yielded += u8::from(matches!(*obstacle, Obstacle::Ready(_)));
                local.shard.data.waiters.ready.wait(LatchHolder::Task(id), *obstacle);
                self.release(id, &mut local.shard);
            }
            Attempt::Latched if task.passed => self.latch(id, &mut local.shard),
            Attempt::Latched => {
                task.passed = true;
                let names = task.call.call().key_names();
                if !local.shard.latches.pass_later(LatchHolder::Task(id), &names, task.write) {
                    self.ready.push_back(id);
                }
            }
            Attempt::Cold(_) if is_last_round => {
                sometimes!(ColdRoundsUsedUp);
                self.run_on_pool(id, &mut local.shard, context);
            }
            Attempt::Postponed => self.postponed.push(id, task.client, false),
            Attempt::Cold(_) if !self.postponed.may_read(self.reads.of_tasks()) => {
                task.waits_for = WaitsFor::Replies;
                self.postponed.push(id, task.client, task.brought.is_some());
            }
            Attempt::Cold(wanted) => {
                task.cold_rounds += 1;
                self.reads.begin(Waiter::Task(id), wanted, task.brought.take(), &local.shard.data, context);
            }
            Attempt::TooLong if task.length == Length::InWindow => {
                self.run_on_pool(id, &mut local.shard, context)
            }
            Attempt::TooLong => {
                // Those in the window may need its latches.
                (task.length, task.brought) = (Length::Long, None);
                self.postponed.long.push(id, context.clock.monotonic_ms());
                self.release(id, &mut local.shard);
            }
            Attempt::LacksMemory => {
                (task.has_awaited_memory, task.brought) = (true, None);
                self.postponed.push_for_memory(id, context.clock.monotonic_ms());
            }
        }
    }

    /// Hands the pool what the turn has missed in memory, unless the disk ring has it.
    pub fn read_missed(&mut self, context: &mut Context) {
        for read in self.reads.on_pool.take_jobs() {
            context.jobs.run(false, move || JobResult::ColdRead(read.run()));
        }
    }

    /// The pool has read what some tasks missed.
    pub fn have_read(&mut self, read: ReadTogether, local: &mut LocalShards, context: &mut Context) {
        for found in self.reads.on_pool.found(read) {
            self.cold_read(found, local, context);
        }
    }

    /// Takes the result of a cold read, and retries its task if that waits for no other.
    pub fn cold_read(&mut self, found: ColdReadResult, local: &mut LocalShards, context: &mut Context) {
        match self.reads.end(found, context) {
            None => {}
            Some((Waiter::Transaction(id, shard), result)) => {
                self.read_for_transactions.push((id, shard, result))
            }
            Some((Waiter::Base(shard, key), result)) => self.read_for_patches.push((shard, key, result.ok())),
            Some((Waiter::Expiry(shard), result)) => {
                let local = local.of_mut(shard);
                if !local.shard.has_failed() {
                    local.upkeep.expiry.have_read(&mut local.shard, result, context);
                }
            }
            Some((Waiter::Task(id), Ok(brought))) => {
                invariant!(matches!(self.tasks[id].waits_for, WaitsFor::Disk), "a read wakes its own task");
                self.tasks[id].brought = Some(brought);
                self.retry(id, None, local, context);
            }
            Some((Waiter::Task(id), Err(error))) => {
                let error = ClientError::reading_failed_in(self.tasks[id].call.shard, &error);
                self.finish(id, Reply::Error(error), Lsn::ZERO, local, context);
            }
        }
    }

    /// Runs a command on the pool, over the state of this moment. One that writes keeps its keys latched to its end; one
    /// that reads has waited for them, so that it never sees half of a commit applied in pieces.
    fn run_on_pool(&mut self, id: usize, shard: &mut Shard, context: &mut Context) {
        let task = &mut self.tasks[id];
        task.brought = None;
        task.times.begin(if task.latched { Cause::LongCommand } else { Cause::Keys }, context);
        if !task.latched {
            task.waits_for = WaitsFor::LatchesForPool;
            return self.latch(id, shard);
        }
        context.stats.long_commands += 1;
        let call = task.call.take();
        let scope = context.scope_of(&call.call(), u32::MAX);
        let has_capacity = self.long_replies.load(Ordering::Relaxed) < limits::LONG_REPLIES_PER_CORE_MAX;
        let long_reply = (has_capacity && call.command.spec.has(flag::LONG_REPLY))
            .then(|| ReaderGuard::begin(&self.long_replies));
        let read_upto = match call.command.spec.keys.go_beyond(&call.call().args) {
            true if shard.data.reads_wait => shard.log.written_or_pending(),
            true => Lsn::ZERO,
            false => {
                let keys = call.call().key_names();
                shard.data.note_reads(&keys, |table| context.hash_of(table));
                shard.data.awaited(&keys, |table| context.hash_of(table))
            }
        };
        task.waits_for = WaitsFor::Pool { _reading: context.readers.begin(), read_upto };
        if context.recorders.core.is_on() && call.spans.len() <= limits::ARGS_PER_TURN_MAX {
            context.recorders.note_run(&call.call(), 0, shard, scope.hash);
        }
        let meter = context.recorders.meter_of_job(&call.call());
        let unprepared = context.unprepared(&call.call(), task.was_replica);
        let run = PoolRun::new(shard, call, scope, long_reply).with(meter, unprepared);
        if !task.write {
            self.release(id, shard);
        }
        let long = self.tasks[id].length != Length::Short;
        context.jobs.read(long, move || JobResult::Ran { task: id, outcome: Box::new(run.run()) });
    }

    /// Makes the replies of commands that now run on the pool wait for this shard's log up to `upto`, since they may
    /// have read all of it.
    pub fn hold_readers(&mut self, shard: ShardId, upto: Lsn) {
        for (_, task) in self.tasks.iter_mut().filter(|(_, task)| task.call.shard == shard) {
            if let WaitsFor::Pool { read_upto, .. } = &mut task.waits_for {
                *read_upto = upto.max(*read_upto);
            }
        }
    }

    fn release(&mut self, id: usize, shard: &mut Shard) {
        self.tasks[id].latched = false;
        self.look_again(shard.latches.release(&LatchHolder::Task(id)));
    }

    fn latch(&mut self, id: usize, shard: &mut Shard) {
        let exclusive = self.tasks[id].write;
        let names = LatchTarget::Keys(self.tasks[id].call.call().key_names());
        if shard.latches.acquire(LatchRequest { owner: LatchHolder::Task(id), names, exclusive }, true) {
            self.latched(id);
        }
    }

    /// A task has its latches now. It goes on in `run_ready`, not here: a queue of waiting commands must not become
    /// a recursion as deep as the queue is long.
    pub fn latched(&mut self, id: usize) {
        self.tasks[id].latched = true;
        self.ready.push_back(id);
    }

    /// Retries short commands that had met a latch.
    pub fn look_again(&mut self, passing: Vec<LatchHolder>) {
        for passing in passing {
            let LatchHolder::Task(id) = passing else {
                unreachable!("commands on several shards take latches")
            };
            self.ready.push_back(id);
        }
    }

    /// Ends these tasks' wait for latches. Those of clients fail; the core's own retry.
    pub fn turn_away(
        &mut self,
        waiting: Vec<LatchHolder>,
        error: &ClientError,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        for holder in waiting {
            let LatchHolder::Task(id) = holder else {
                unreachable!("`MultiShardSteps` handles transactions")
            };
            match ClientId::is_own(self.tasks[id].client.conn) {
                true => self.ready.push_back(id),
                false => self.finish(id, error.clone().into(), Lsn::ZERO, local, context),
            }
        }
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Runs the tasks that have what they waited for.
    pub fn run_ready(&mut self, local: &mut LocalShards, context: &mut Context) {
        loop {
            if self.postponed.long.waiting() > 0 {
                self.start_long(local, context);
            }
            let Some(id) = self.ready.pop_front() else { return };
            let task = &self.tasks[id];
            invariant!(
                matches!(task.waits_for, WaitsFor::Latches | WaitsFor::LatchesForPool),
                "latches wake only the tasks that wait for them"
            );
            let shard = &mut local.of_mut(task.call.shard).shard;
            if matches!(task.waits_for, WaitsFor::LatchesForPool)
                && obstacle(shard, &task.call.call(), task.sender()).is_none()
                && !context.is_incomplete_for(&task.call.call())
            {
                self.run_on_pool(id, shard, context);
            } else {
                self.retry(id, None, local, context);
            }
        }
    }

    /// Gives one preempted client its next time slice, and retries postponed tasks as far as there is room for their
    /// replies.
    pub fn resume_postponed(&mut self, local: &mut LocalShards, context: &mut Context) {
        if let Some((client, was_replica)) = self.preempted.pop_front() {
            let _writer = CurrentWriter::is(client);
            self.order.end(client, true);
            self.run_queued(client, was_replica, None, local, context);
        }
        for at in 0..self.postponed.count() {
            let Some(id) = self.postponed.pop(self.reads.of_tasks(), at == 0, context) else { break };
            if !self.drop_if_gone(id, local, context) {
                self.retry(id, None, local, context);
            }
        }
        self.postponed.forget_gone();
    }

    /// Sends long commands to the pool as far as there is room for their replies.
    fn start_long(&mut self, local: &mut LocalShards, context: &mut Context) {
        let now_ms = context.clock.monotonic_ms();
        while !self.postponed.is_full()
            && let Some(id) = self.postponed.long.next(context.memory_wait_ms, now_ms)
        {
            if self.drop_if_gone(id, local, context) {
                self.postponed.long.end(None, now_ms);
            } else {
                self.tasks[id].length = Length::InWindow;
                self.run_on_pool(id, &mut local.of_mut(self.tasks[id].call.shard).shard, context);
            }
        }
    }

    fn drop_if_gone(&mut self, id: usize, local: &mut LocalShards, context: &mut Context) -> bool {
        let is_gone = !self.tasks[id].write && self.postponed.is_gone(self.tasks[id].client);
        if is_gone {
            let reply = ClientError::new("ERR the client has disconnected").into();
            self.finish(id, reply, Lsn::ZERO, local, context);
        }
        is_gone
    }

    /// Whether the core must not sleep, because postponed tasks may go on at any moment.
    pub fn awaits_cores(&self) -> bool {
        !self.preempted.is_empty() || self.postponed.awaits_cores(self.reads.of_tasks())
    }

    /// Retries the writes that a shard did not take, in the order they came.
    pub fn retry_stalled(&mut self, at: LocalIndex, local: &mut LocalShards, context: &mut Context) {
        local[at].overdue_keys.clear();
        for _ in 0..local[at].stalled_writes.len() {
            let id = local[at].stalled_writes.pop_front().expect("each is tried once");
            match self.tasks[id].stays_stalled(&local[at].shard) {
                true => self.wait(id, Attempt::Stalled, &mut local[at], context),
                false => self.retry(id, None, local, context),
            }
        }
    }

    pub fn retry(
        &mut self,
        id: usize,
        fetched: Option<FetchedValue>,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        let Task { client, latched, write, was_replica, .. } = self.tasks[id];
        let _writer = CurrentWriter::is(client);
        if comes_too_late(write, was_replica, context) {
            return self.finish(id, ClientError::READONLY.into(), Lsn::ZERO, local, context);
        }
        if self.postponed.is_full() && !write && !latched && self.tasks[id].brought.is_none() {
            self.tasks[id].waits_for = WaitsFor::Replies;
            return self.postponed.push(id, client, false);
        }
        // The call is taken out while it runs: nothing it does can touch its own task.
        let call = self.tasks[id].call.take();
        let of = local.of_mut(call.shard);
        let task = &self.tasks[id];
        let fetched = fetched.as_ref().or_else(|| task.brought.as_ref()?.if_current(&of.shard.data));
        let lacks_memory = context.clients_lack_memory;
        context.clients_lack_memory &= !task.has_awaited_memory && !latched;
        let attempted = attempt(&call.call(), task.sender(), latched, fetched, of, context);
        context.clients_lack_memory = lacks_memory;
        match attempted {
            Attempt::Done(reply, wait) => self.finish(id, reply, wait.lsn(), local, context),
            waiting => {
                self.tasks[id].call = call;
                self.wait(id, waiting, of, context);
            }
        }
    }

    /// Answers a task's command, and runs those of the same connection that were queued behind it.
    pub fn finish(
        &mut self,
        id: usize,
        reply: Reply,
        lsn: Lsn,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        let Task { client, seq, call, write, was_replica, is_async, latched, length, times, .. } =
            self.tasks.remove(id);
        let cause = self.long_waits.cause(times, context);
        self.long_waits.report(client, seq, cause, context);
        if length == Length::InWindow {
            self.postponed.long.end(Some(reply.about_bytes()), context.clock.monotonic_ms());
        }
        let _writer = CurrentWriter::is(client);
        let shard = call.shard;
        let of = local.of_mut(shard);
        let wait = LogWait::new(is_async, lsn, &mut of.shard);
        let reply = context.note_events(shard, reply, wait.of_events(&of.shard, context));
        if latched {
            self.look_again(of.shard.latches.release(&LatchHolder::Task(id)));
        }
        let answer = Answer { conn: client.conn, seq, reply };
        self.deliver(client.core, answer, wait, of, context);
        self.order.end(client, write);
        self.run_queued(client, was_replica, cause.and(Some(Cause::EarlierCommand)), local, context);
    }

    /// Runs a client's queued commands for one time slice. `cause` is what the slow log is to say of their wait.
    fn run_queued(
        &mut self,
        client: ClientId,
        was_replica: bool,
        cause: Option<Cause>,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        let mut slice = TimeSlice::default();
        while let Some((seq, call)) = self.order.next(client) {
            self.long_waits.report(client, seq, cause, context);
            let (shard, write) = (call.shard, call.call().writes());
            let of = local.of_mut(shard);
            let attempted = match comes_too_late(write, was_replica, context) {
                true => Attempt::Done(ClientError::READONLY.into(), LogWait::NONE),
                false if self.postponed.is_full() => Attempt::Postponed,
                false => attempt(&call.call(), Sender::new(client), false, None, of, context),
            };
            match attempted {
                Attempt::Done(reply, wait) => {
                    self.order.end(client, write);
                    let answer = Answer { conn: client.conn, seq, reply };
                    self.deliver(client.core, answer, wait, of, context);
                }
                waiting => self.park((client, seq), call, was_replica, waiting, of, context),
            }
            if slice.poll() {
                return self.preempt(client, was_replica);
            }
        }
    }

    /// A command has run on the pool: what it writes joins this turn.
    pub fn ran_on_pool(
        &mut self,
        id: usize,
        outcome: Outcome,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        let task = &mut self.tasks[id];
        let _writer = CurrentWriter::is(task.client);
        let WaitsFor::Pool { read_upto, .. } = task.waits_for else {
            unreachable!("nothing else wakes a task that is on the pool")
        };
        task.waits_for = WaitsFor::Commit;
        let Outcome { call, done, large } = refuse_long_reply(outcome, context.setting.reply_max_bytes);
        context.stats.note_look_ups(done.look_ups);
        let of = local.of_mut(call.shard);
        let (deletes, origin) = (!call.command.spec.has(flag::DENYOOM), call.command.origin());
        let reply = done.reply.map_err(|stop| failed(&call.call(), stop));
        task.call = call;
        let late = comes_too_late(task.write, task.was_replica, context);
        let (reply, lsn) = match (reply, large) {
            _ if of.shard.has_failed() => (ClientError::DISK_FAILED.into(), Lsn::ZERO),
            _ if late => (ClientError::READONLY.into(), Lsn::ZERO),
            (Ok(reply), Some(mut work)) => {
                work.deletes |= deletes;
                work.adds &= !deletes;
                of.upkeep.pacer.charge(task.client, Sizes::of_record(work.body.len()));
                return of.large_commits.push(LargeCommit::new(work, CommitOf::Task { id, reply }));
            }
            (Ok(reply), None) if done.effects.is_empty() => (reply, read_upto),
            (Ok(_), None) if of.shard.refuses(&done.effects, deletes) => {
                (Reply::Error(ClientError::DISK_FULL), Lsn::ZERO)
            }
            (Ok(reply), None) => {
                let deletes = deletes || done.effects.iter().all(|effect| effect.change.deletes());
                if !of.shard.may_write(WriteKind::Command { deletes })
                    || of.shard.holds_back(&task.call.call())
                {
                    // The keys stay latched; the command runs again when the shard takes writes.
                    task.times.begin(Cause::WriteStall, context);
                    (task.waits_for, task.length) = (WaitsFor::Shard, task.length.max(Length::Long));
                    return of.stalled_writes.push_back(id);
                }
                let join = |of: &mut LocalShard| of.shard.join(&done.effects, origin, context.clock.now_ms());
                (reply, of.charging(task.client, join))
            }
            (Err(reply), _) => (reply, Lsn::ZERO),
        };
        self.finish(id, reply, lsn, local, context);
    }
}

/// Turns a reply of more than `max` bytes into an error, and drops what its command would have written. 0: no bound.
fn refuse_long_reply(outcome: Outcome, max: u64) -> Outcome {
    match &outcome.done.reply {
        Ok(reply) if max > 0 && reply.about_bytes() as u64 > max => {
            let why = format!("ERR the reply would be longer than reply-max-bytes allows ({max})");
            let reply = Ok(Reply::Error(ClientError::new(why)));
            let done = Executed { reply, effects: Vec::new(), ..outcome.done };
            Outcome { done, large: None, ..outcome }
        }
        _ => outcome,
    }
}
