//! Runs commands on one shard, in the order of their connections. Most run at once. The others become tasks, and wait
//! here for a latch, for blocked clients, for the shard to accept writes or for data from the disk; or they run on the
//! pool because they are too long for a turn.
//!
//! A connection is only a `ClientId` here.

mod attempt;
pub mod cold_reads;
pub mod command_order;
mod lazy_expiry;
pub(super) mod pending_reads;
pub mod pool_run;
pub mod postponed;

use super::consistency::{LogWait, is_async_call};
use super::context::Context;
use super::jobs::JobResult;
use super::large_commits::{CommitOf, LargeCommit};
use super::local::{LocalIndex, LocalShard, LocalShards};
use super::messages::{Answer, Calls, Message, MultiShardId};
use crate::shard::call::{Call, ClientId, OwnedCall};
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::latch::{LatchHolder, LatchRequest, LatchTarget};
use crate::shard::ready_keys::Obstacle;
use crate::shard::snapshot::ReaderGuard;
use crate::shard::state::Shard;
use attempt::{Attempt, attempt, attempt_next, failed, obstacle};
use cold_reads::{ColdReadResult, ReadTogether};
use command_order::CommandOrder;
use haypile_base::error::ClientError;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId};
use haypile_base::sometimes;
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

/// A command that waits.
struct Task {
    client: ClientId,
    seq: u64,
    call: OwnedCall,
    write: bool,
    /// Whether this node was a replica when the command arrived.
    was_replica: bool,
    /// Its reply need not wait for replicas, although those of other tables do.
    is_async: bool,
    /// The last record that the reply depends on, if the command only reads.
    awaited: Lsn,
    /// Holds latches on its keys.
    latched: bool,
    /// It has already waited once for a latch without requesting one. If it meets another, it queues a request of its
    /// own.
    passed: bool,
    /// How often it has waited for a ready key.
    yielded: u8,
    /// How often it has waited for reads from disk, and what these have brought.
    cold_rounds: u8,
    brought: Option<Brought>,
    /// It runs on the pool as soon as it has its latches.
    to_pool: bool,
    /// It is known to take longer than a turn.
    long: bool,
    /// It has a place in the window of long commands.
    is_in_window: bool,
    /// It has waited for clients to read long replies, and does not do so again.
    has_awaited_memory: bool,
    /// It runs on the pool: until its result is taken, the generations that it may read are not erased.
    on_pool: Option<ReaderGuard>,
}

impl Task {
    /// Its client, if it still lets blocked clients go first.
    fn yields(&self) -> Option<ClientId> {
        (self.yielded < limits::READY_KEY_WAITS_MAX).then_some(self.client)
    }
}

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
    pub postponed: Postponed,
    pub(super) reads: PendingReads,
    /// What was read for multi-shard transactions.
    pub(super) read_for_transactions: Vec<(MultiShardId, ShardId, Result<Brought, StoreError>)>,
    /// Replies that are sent while they are made.
    long_replies: Arc<AtomicUsize>,
    /// Replies for connections of this core.
    finished: Vec<Finished>,
    /// Replies to commands that the core has run by itself.
    finished_own: Vec<Finished>,
}

impl Tasks {
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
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
        match attempt_next(call, Some(client), false, None, local.of_mut(call.shard), context) {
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
                local.of_mut(call.shard).shard.end_batch();
                self.order.begin(client, write);
                let was_replica = context.published.is_replica();
                self.park(
                    (client, seq),
                    call.to_owned(),
                    was_replica,
                    waiting,
                    local.of_mut(call.shard),
                    context,
                );
                None
            }
        }
    }

    /// Runs what another core has sent for one of its connections.
    pub fn run_all(&mut self, calls: &Calls, local: &mut LocalShards, context: &mut Context) {
        for (seq, call) in calls.iter() {
            if self.postponed.is_full() && !self.order.must_queue(calls.client, call.writes()) {
                let (of, was_replica) = (local.of_mut(call.shard), context.published.is_replica());
                self.order.begin(calls.client, call.writes());
                self.park((calls.client, seq), call.to_owned(), was_replica, Attempt::Postponed, of, context);
            } else if let Some((reply, lsn)) = self.run(calls.client, seq, &call, local, context) {
                let answer = Answer { conn: calls.client.conn, seq, reply };
                let wait = LogWait::Acknowledgeable(lsn);
                self.deliver(calls.client.core, answer, wait, local.of_mut(call.shard), context);
            }
        }
    }

    /// Delivers a reply to the sender of the command: a client on some core, or this core itself.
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
        let write = call.call().writes();
        let is_async = is_async_call(&call.call(), &local.shard, context);
        let task = Task {
            client,
            seq,
            call,
            write,
            was_replica,
            is_async,
            awaited: Lsn::ZERO,
            latched: false,
            passed: false,
            yielded: 0,
            cold_rounds: 0,
            brought: None,
            to_pool: false,
            long: false,
            is_in_window: false,
            has_awaited_memory: false,
            on_pool: None,
        };
        let id = self.tasks.insert(task);
        self.wait(id, why, local, context);
    }

    fn wait(&mut self, id: usize, why: Attempt, local: &mut LocalShard, context: &mut Context) {
        let task = &mut self.tasks[id];
        match why {
            Attempt::Done(..) => unreachable!("a finished command does not wait"),
            Attempt::Stalled => local.stalled_writes.push_back(id),
            Attempt::Awaited(obstacle) => {
                task.yielded += u8::from(matches!(*obstacle, Obstacle::Ready(_)));
                (task.latched, task.to_pool) = (false, false);
                local.shard.data.waiters.ready.wait(LatchHolder::Task(id), *obstacle);
                let passing = local.shard.latches.release(&LatchHolder::Task(id));
                self.look_again(passing);
            }
            Attempt::Latched if task.passed => self.latch(id, &mut local.shard),
            Attempt::Latched => {
                task.passed = true;
                let names = task.call.call().key_names();
                if !local.shard.latches.pass_later(LatchHolder::Task(id), &names, task.write) {
                    self.ready.push_back(id);
                }
            }
            Attempt::Cold(_) if task.cold_rounds == Knob::ColdRounds.lower(limits::COLD_ROUNDS_MAX) => {
                sometimes!(ColdRoundsUsedUp);
                self.run_on_pool(id, &mut local.shard, context);
            }
            Attempt::Postponed => self.postponed.push(id, false),
            Attempt::Cold(_) if !self.postponed.may_read(self.reads.of_tasks()) => {
                self.postponed.push(id, task.brought.is_some());
            }
            Attempt::Cold(wanted) => {
                task.cold_rounds += 1;
                self.reads.begin(Waiter::Task(id), wanted, task.brought.take(), &local.shard.data, context);
            }
            Attempt::TooLong if task.is_in_window => self.run_on_pool(id, &mut local.shard, context),
            Attempt::TooLong => {
                // Those in the window may need its latches.
                (task.long, task.brought, task.latched, task.to_pool) = (true, None, false, false);
                self.postponed.long.push(id, context.clock.monotonic_ms());
                let passing = local.shard.latches.release(&LatchHolder::Task(id));
                self.look_again(passing);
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
            Some((Waiter::Expiry(shard), result)) => {
                let local = local.of_mut(shard);
                if !local.shard.has_failed() {
                    local.upkeep.expiry.have_read(&mut local.shard, result, context);
                }
            }
            Some((Waiter::Task(id), Ok(brought))) => {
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
        if !task.latched {
            task.to_pool = true;
            return self.latch(id, shard);
        }
        context.stats.long_commands += 1;
        task.on_pool = Some(context.readers.begin());
        let call = task.call.take();
        let scope = context.scope_of(&call.call(), u32::MAX);
        let has_capacity = self.long_replies.load(Ordering::Relaxed) < limits::LONG_REPLIES_PER_CORE_MAX;
        let long_reply = (has_capacity && call.command.spec.has(flag::LONG_REPLY))
            .then(|| ReaderGuard::begin(&self.long_replies));
        task.awaited = match call.command.spec.keys.go_beyond(&call.call().args) {
            true if shard.data.reads_wait => shard.log.written_or_pending(),
            true => Lsn::ZERO,
            false => {
                let keys = call.call().key_names();
                shard.data.note_reads(&keys, |table| context.hash_of(table));
                shard.data.awaited(&keys, |table| context.hash_of(table))
            }
        };
        let run = PoolRun::new(shard, call, scope, long_reply);
        if !task.write {
            task.latched = false;
            let passing = shard.latches.release(&LatchHolder::Task(id));
            self.look_again(passing);
        }
        let long = self.tasks[id].long;
        context.jobs.read(long, move || JobResult::Ran { task: id, outcome: Box::new(run.run()) });
    }

    /// Makes the replies of commands that now run on the pool wait for this shard's log up to `upto`, since they may
    /// have read all of it.
    pub fn hold_readers(&mut self, shard: ShardId, upto: Lsn) {
        let reads = |task: &Task| task.on_pool.is_some() && task.call.shard == shard;
        for (_, task) in self.tasks.iter_mut().filter(|(_, task)| reads(task)) {
            task.awaited = task.awaited.max(upto);
        }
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
            let shard = &mut local.of_mut(task.call.shard).shard;
            if task.to_pool && obstacle(shard, &task.call.call(), task.yields()).is_none() {
                self.run_on_pool(id, shard, context);
            } else {
                self.retry(id, None, local, context);
            }
        }
    }

    /// Retries postponed tasks as far as there is room for their replies.
    pub fn resume_postponed(&mut self, local: &mut LocalShards, context: &mut Context) {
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
                self.tasks[id].is_in_window = true;
                self.run_on_pool(id, &mut local.of_mut(self.tasks[id].call.shard).shard, context);
            }
        }
    }

    fn drop_if_gone(&mut self, id: usize, local: &mut LocalShards, context: &mut Context) -> bool {
        let is_gone = !self.tasks[id].write && self.postponed.is_gone(self.tasks[id].client);
        if is_gone {
            self.finish(
                id,
                ClientError::new("ERR the client has disconnected").into(),
                Lsn::ZERO,
                local,
                context,
            );
        }
        is_gone
    }

    /// Whether the core must not sleep, because postponed tasks may go on at any moment.
    pub fn awaits_cores(&self) -> bool {
        self.postponed.awaits_cores(self.reads.of_tasks())
    }

    /// Retries the writes that a shard did not take, in the order they came, as long as it takes them now.
    pub fn retry_stalled(&mut self, at: LocalIndex, local: &mut LocalShards, context: &mut Context) {
        for _ in 0..local[at].stalled_writes.len() {
            let id = local[at].stalled_writes.pop_front().expect("each is tried once");
            self.retry(id, None, local, context);
            // Then those behind it would have to wait, too; but on a full disk they may be refused, and they may
            // be for another table than the one that is at its ceiling.
            let LocalShard { shard, stalled_writes, .. } = &mut local[at];
            let all_wait = !shard.is_full() && !shard.data.bounded_tables.has_waiting();
            if all_wait && stalled_writes.back() == Some(&id) {
                stalled_writes.rotate_right(1);
                break;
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
            return self.postponed.push(id, false);
        }
        // The call is taken out while it runs: nothing it does can touch its own task.
        let call = self.tasks[id].call.take();
        let of = local.of_mut(call.shard);
        let task = &self.tasks[id];
        let fetched = fetched.as_ref().or_else(|| task.brought.as_ref()?.if_current(&of.shard.data));
        let lacks_memory = context.clients_lack_memory;
        context.clients_lack_memory &= !task.has_awaited_memory && !latched;
        let attempted = attempt(&call.call(), task.yields(), latched, fetched, of, context);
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
        let Task { client, seq, call, write, was_replica, is_async, latched, is_in_window, .. } =
            self.tasks.remove(id);
        if is_in_window {
            self.postponed.long.end(Some(reply.about_bytes()), context.clock.monotonic_ms());
        }
        let _writer = CurrentWriter::is(client);
        let shard = call.shard;
        let of = local.of_mut(shard);
        let wait = LogWait::new(is_async, lsn, &mut of.shard);
        let reply = context.note_events(shard, reply, wait.of_events(&of.shard, context));
        if latched {
            let passing = of.shard.latches.release(&LatchHolder::Task(id));
            self.look_again(passing);
        }
        let answer = Answer { conn: client.conn, seq, reply };
        self.deliver(client.core, answer, wait, of, context);
        self.order.end(client, write);
        while let Some((seq, call)) = self.order.next(client) {
            let (shard, write) = (call.shard, call.call().writes());
            let of = local.of_mut(shard);
            let attempted = match comes_too_late(write, was_replica, context) {
                true => Attempt::Done(ClientError::READONLY.into(), LogWait::NONE),
                false if self.postponed.is_full() => Attempt::Postponed,
                false => attempt(&call.call(), Some(client), false, None, of, context),
            };
            match attempted {
                Attempt::Done(reply, wait) => {
                    self.order.end(client, write);
                    let answer = Answer { conn: client.conn, seq, reply };
                    self.deliver(client.core, answer, wait, of, context);
                }
                waiting => self.park((client, seq), call, was_replica, waiting, of, context),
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
        task.on_pool = None;
        let Outcome { call, done, large } = refuse_long_reply(outcome, context.setting.reply_max_bytes);
        context.stats.note_look_ups(done.look_ups);
        let (of, awaited) = (local.of_mut(call.shard), task.awaited);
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
                return of.large_commits.push(LargeCommit::new(work, CommitOf::Task { id, reply }));
            }
            (Ok(reply), None) if done.effects.is_empty() => (reply, awaited),
            (Ok(_), None) if of.shard.refuses(&done.effects, deletes) => {
                (Reply::Error(ClientError::DISK_FULL), Lsn::ZERO)
            }
            (Ok(reply), None) => {
                if !of.shard.admits(deletes) || of.shard.holds_back(&task.call.call()) {
                    // The keys stay latched; the command runs again when the shard takes writes.
                    return of.stalled_writes.push_back(id);
                }
                (reply, of.shard.join(&done.effects, origin, context.clock.now_ms()))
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
