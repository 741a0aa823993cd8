//! The order of a core's turn: results of the pools are taken, what is due by time is done, and the logs are written,
//! after which replies and messages may leave.
//!
//! Here subjects meet: what one of them has ended is passed on to those who wait for it.

use super::after_waiters::Then;
use super::context::Context;
use super::jobs::{JobResult, MaintenanceEvent};
use super::large_commits::{CommitOf, Progress};
use super::local::{LocalIndex, LocalShard};
use super::maintenance::space;
use super::messages::waiting::Waiting;
use super::messages::{Message, StepDone};
use super::multi_shard_commits;
use super::owner::Owner;
use super::replication::Appended;
use super::tasks::Tasks;
use crate::shard::call::{Call, ClientId};
use crate::shard::latch::LatchHolder;
use crate::shard::waiters::Woken;
use haypile_base::error::{ClientError, Fault};
use haypile_base::limits;
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId};
use haypile_commands::command::hash_expire::DROP_EXPIRED;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::effects::BodyError;
use std::time::Instant;

impl Owner {
    /// Takes what the pools have finished; true if there was something.
    pub fn take_results(&mut self) -> Result<bool, Fault> {
        let done = self.context.jobs.take_results();
        let any = !done.is_empty();
        done.into_iter().try_for_each(|result| self.completed(result))?;
        Ok(any)
    }

    fn completed(&mut self, done: JobResult) -> Result<(), Fault> {
        let Owner { context, local, tasks, .. } = self;
        match done {
            JobResult::ColdRead(read) => tasks.have_read(read, local, context),
            JobResult::Found(found) => tasks.cold_read(found, local, context),
            JobResult::Ran { task, outcome } => tasks.ran_on_pool(task, *outcome, local, context),
            JobResult::Fetched { gather, shard, result } => {
                self.steps.fetched(gather, result, local.of_mut(shard), context);
            }
            JobResult::Scanned { from, ask, piece } => self.scans.scanned(from, ask, piece, context),
            JobResult::Matching { sweep, result } => self.pattern_deletes.found(sweep, result, local),
            JobResult::Told { to, message } => context.send(to, *message),
            JobResult::Upkeep { shard, event } => self.maintenance_event(shard, event)?,
            JobResult::Nothing => {}
        }
        Ok(())
    }

    fn maintenance_event(&mut self, shard: ShardId, event: MaintenanceEvent) -> Result<(), Fault> {
        let at = self.local.at(shard);
        let LocalShard { shard, upkeep, intake, .. } = &mut self.local[at];
        let context = &mut self.context;
        match event {
            MaintenanceEvent::Synced(result) => upkeep.log.synced(shard, result, context)?,
            MaintenanceEvent::Reserved(done) => {
                upkeep.log.reserved(shard, done, context);
                self.resume_writes_if_possible(at);
            }
            MaintenanceEvent::RoomLookedFor(room) => upkeep.sealing.space_checked(shard, room, context),
            MaintenanceEvent::FilesWritten(result) => upkeep.sealing.files_written(shard, result, context)?,
            MaintenanceEvent::FilesTaken(result) => {
                if let Some(filed) = upkeep.sealing.files_taken(shard, intake, result, context)? {
                    upkeep.space.note_unused(filed.garbage, context);
                    upkeep.log.reserve(shard, context);
                    let id = shard.id;
                    filed.not_taken.into_iter().for_each(|files| self.replication[at.0].not_taken(id, files));
                    self.resume_writes(at);
                }
            }
            MaintenanceEvent::FilesMade(number, made) => {
                if let Err(not_taken) = intake.made(number, made) {
                    let id = shard.id;
                    self.replication[at.0].not_taken(id, not_taken);
                }
            }
            MaintenanceEvent::Erased(incarnations, result) => {
                upkeep.space.erased(shard, incarnations, result, context)
            }
            MaintenanceEvent::SpaceGivenBack(result) => space::given_back(shard, result, context),
            MaintenanceEvent::PrimaryRead(result) => self.large_read(at, result),
            MaintenanceEvent::Due(result) => {
                upkeep.expiry.found(shard, result, context);
                self.drop_expired_fields(at);
            }
        }
        Ok(())
    }

    /// Does what is due by time alone. Called every few milliseconds while the core is busy, and at least once a
    /// tick.
    pub fn tick(&mut self) -> Result<(), Fault> {
        self.context.end_lapsed_expire_limit();
        for at in self.local.indexes() {
            let compacts = self.local.shards().any(|shard| shard.data.garbage.is_running());
            let LocalShard { shard, upkeep, .. } = &mut self.local[at];
            shard.data.waiters.end_stuck(Instant::now());
            upkeep.tick(shard, compacts, &mut self.context)?;
            self.drop_expired_fields(at);
            self.resume_writes_if_possible(at);
            let shard = &self.local[at].shard;
            self.context.published.set_accepted_writes(shard.id, shard.accepted_writes());
        }
        Ok(())
    }

    /// Runs the internal command that deletes the expired fields of a hash.
    fn drop_expired_fields(&mut self, at: LocalIndex) {
        let client = ClientId { core: self.context.setting.core, conn: ClientId::EXPIRY };
        for (table, name) in self.local[at].upkeep.expiry.take_hashes() {
            // Nothing is queued, or each search would add the same keys again.
            if self.tasks.must_queue(client) {
                return;
            }
            let span = |start: usize, len: usize| Span { start: start as u32, len: len as u32 };
            let spans = [span(0, 0), span(0, name.len())];
            let args = Args::new(&name, &spans);
            let call =
                Call { command: &DROP_EXPIRED, table, shard: self.local[at].shard.id, slot: None, args };
            if let Some((reply, _)) = self.run(client, 0, &call) {
                self.context.count_expired_fields(&reply);
            }
        }
    }

    /// Gives replies to the subjects that have run commands by themselves.
    fn deliver_own(&mut self) {
        for finished in self.tasks.take_finished_own() {
            if finished.answer.conn == ClientId::SWEEP {
                self.pattern_deletes.deleted(finished, &self.local);
            } else {
                self.context.count_expired_fields(&finished.answer.reply);
            }
        }
    }

    /// Runs stalled writes if the shard takes them now, or has no room on its disk: then they are refused.
    fn resume_writes_if_possible(&mut self, at: LocalIndex) {
        let local = &self.local[at];
        if (local.shard.accepts_writes() || local.shard.is_full()) && local.has_stalled() {
            self.resume_writes(at);
        }
    }

    /// The shard takes writes again: those that waited run first, in the order they came.
    fn resume_writes(&mut self, at: LocalIndex) {
        self.tasks.retry_stalled(at, &mut self.local, &mut self.context);
        self.run_ready();
        multi_shard_commits::resume(&mut self.local[at], &mut self.context);
    }

    /// Runs the tasks that have what they waited for. Latches that have been released meanwhile are given on only then,
    /// so that short commands do not wait for one long command after the other.
    fn run_ready(&mut self) {
        loop {
            self.pass_served_keys();
            let Owner { context, local, tasks, steps, .. } = self;
            tasks.run_ready(local, context);
            let mut goes_on = false;
            for local in local.iter_mut() {
                for next in local.shard.latches.grant() {
                    goes_on = true;
                    match next {
                        LatchHolder::Task(id) => tasks.latched(id),
                        LatchHolder::Gather(gather) => {
                            tasks.look_again(steps.granted(gather, local, context))
                        }
                    }
                }
                goes_on |= local.shard.data.waiters.ready.may_have_passing();
            }
            if !goes_on {
                return;
            }
        }
    }

    /// Runs the commands that have waited until blocked clients were served, before new ones come.
    pub(super) fn pass_served_keys(&mut self) {
        let Owner { context, local, tasks, steps, .. } = self;
        for at in local.indexes() {
            while let Some(next) = local[at].shard.data.waiters.ready.next_to_pass() {
                match next {
                    LatchHolder::Task(id) => tasks.retry(id, None, local, context),
                    LatchHolder::Gather(gather) => {
                        tasks.look_again(steps.acquire(gather, &mut local[at], context))
                    }
                }
            }
        }
    }

    fn go_on_after_waiters(&mut self) {
        for then in self.after_waiters.take_due(&self.local) {
            match then {
                Then::Answer(ClientId { core, conn }, seq) => {
                    self.context.send(core, Message::Waiting(Waiting::Served { conn, seq }));
                }
                Then::Ask(from, ask) => self.respond_about_keys(from, ask),
            }
        }
    }

    /// Ends the turn: writes every shard's log, and releases what may now leave the core.
    ///
    /// # Errors
    /// A log that cannot be written, or a RocksDB that fails: the process must end.
    pub fn commit(&mut self) -> Result<(), Fault> {
        self.run_ready();
        if !self.after_waiters.is_empty() {
            self.go_on_after_waiters();
        }
        self.deliver_own();
        self.pattern_deletes.advance(&mut self.tasks, &mut self.local, &mut self.context);
        self.large_commits_moved = false;
        let follows = self.context.published.is_replica();
        if follows && !self.was_replica {
            self.replica_since_ms = self.context.clock.monotonic_ms();
            self.local
                .iter_mut()
                .for_each(|local| multi_shard_commits::refuse_late(local, &mut self.context));
        }
        self.was_replica = follows;
        for at in self.local.indexes() {
            self.read_acknowledged(at);
            self.large_commits_moved |= self.advance_large(at);
            let (local, context) = (&mut self.local[at], &mut self.context);
            let follow = &mut self.replication[at.0];
            self.large_commits_moved |= follow.advance(local, context);
            let monotonic_ms = context.clock.monotonic_ms();
            let was_held_up = local.shard.log.is_held_up();
            local.shard.commit(monotonic_ms)?;
            if local.shard.log.is_held_up() && !was_held_up {
                self.unlogged.push(hold_answers(local, &mut self.tasks, context));
            }
            local.shard.advance_stable();
            multi_shard_commits::send_ready_participant_records(local, context);
            local.upkeep.after_commit(&mut local.shard, &mut local.intake, context);
            local.watermarks().check();
            follow.give_snapshots(local, context);
            let shard = &mut local.shard;
            let released = shard.replicable(monotonic_ms);
            self.log_grown |= context.published.publish(shard.id, released, shard.received);
            for Woken { client, number } in shard.data.waiters.take_woken() {
                let wake = Waiting::Wake { conn: client.conn, shard: shard.id, number };
                context.send(client.core, Message::Waiting(wake));
            }
            local.send_held(context);
        }
        self.deliver_own();
        if self.tracking.is_on() {
            self.tracking.send_invalidations(&mut self.local, &mut self.context);
        }
        self.pattern_deletes.end(&self.local, &mut self.context);
        self.tasks.read_missed(&mut self.context);
        self.context.jobs.submit();
        Ok(())
    }

    /// Reads how far followers have a shard's log, if clients are answered only after them.
    fn read_acknowledged(&mut self, at: LocalIndex) {
        if let Some(acknowledged) = self.published_acknowledged(at) {
            self.local[at].shard.set_acknowledged(acknowledged);
        }
    }

    /// Whether followers have confirmed more since this turn has read that. Whoever told this core may have found it awake.
    pub fn is_confirmed_further(&self) -> bool {
        let is_further = |at| {
            self.published_acknowledged(at).is_some_and(|now| now != self.local[at].shard.acknowledged())
        };
        self.local.indexes().any(is_further)
    }

    fn published_acknowledged(&self, at: LocalIndex) -> Option<Option<Lsn>> {
        let published = &self.context.published;
        let level = published.level(self.context.setting.consensus_level);
        let until_ms = self.replica_since_ms + limits::UNCONFIRMED_END_MS;
        if level > 0 && self.was_replica && self.context.clock.monotonic_ms() < until_ms {
            // Clients who still wait for followers are being disconnected. None of them may be answered before.
            return None;
        }
        Some(published.acknowledged(self.local[at].shard.id, level))
    }

    /// Does one turn's piece of the large commit that is under way on a shard; false if there was nothing to do.
    fn advance_large(&mut self, at: LocalIndex) -> bool {
        let LocalShard { shard, upkeep, large_commits, .. } = &mut self.local[at];
        let follow = &self.replication[at.0];
        let is_abandoned = |link| follow.is_abandoned(link);
        match large_commits.advance(shard, upkeep, is_abandoned, &self.context) {
            Progress::Waits => return false,
            Progress::Piece => {}
            Progress::Logged => multi_shard_commits::resume(&mut self.local[at], &mut self.context),
            Progress::Applied(lsn) => {
                let of = large_commits.end(shard);
                self.large_applied(at, of, lsn);
            }
            Progress::Refused(why) => {
                let of = large_commits.end(shard);
                self.large_refused(at, of, why);
            }
        }
        true
    }

    /// The pool has read a large record of this node's primary. One that makes no sense must not be logged: no start could
    /// replay it.
    fn large_read(&mut self, at: LocalIndex, result: Result<(), BodyError>) {
        let LocalShard { shard, large_commits, .. } = &mut self.local[at];
        let Err(why) = result else { return large_commits.was_read() };
        if let CommitOf::Primary { from, .. } = large_commits.end(shard) {
            self.replication[at.0].refuse(shard.id, from, why.to_string(), &mut self.context);
        }
    }

    fn large_applied(&mut self, at: LocalIndex, of: CommitOf, lsn: Lsn) {
        let context = &mut self.context;
        let shard = self.local[at].shard.id;
        match of {
            CommitOf::Task { id, reply } => self.tasks.finish(id, reply, lsn, &mut self.local, context),
            CommitOf::Home { gather, .. } => {
                let done = Message::StepDone(StepDone::Committed { gather, shard });
                self.local[at].send_when_acknowledgeable((gather.core, done), lsn, context);
            }
            CommitOf::Part { gather, .. } => {
                multi_shard_commits::done(gather, StepDone::Committed { gather, shard }, context);
            }
            CommitOf::Primary { from, stream, lsn: theirs, .. } => {
                let appended = Appended { from, stream, lsn: theirs, own: lsn };
                appended.answer(&mut self.local[at], context);
            }
        }
    }

    fn large_refused(&mut self, at: LocalIndex, of: CommitOf, why: ClientError) {
        let (context, reply) = (&mut self.context, Reply::Error(why));
        match of {
            CommitOf::Task { id, .. } => {
                self.tasks.finish(id, reply, Lsn::ZERO, &mut self.local, context);
            }
            CommitOf::Home { gather, .. } => {
                let shard = self.local[at].shard.id;
                multi_shard_commits::done(gather, StepDone::Failed { gather, shard, reply }, context);
            }
            // Its link has ended, and what it has sent after this record must not be taken without it.
            CommitOf::Primary { .. } => self.replication[at.0].drop_abandoned(),
            CommitOf::Part { .. } => unreachable!("what is committed elsewhere waits for room"),
        }
    }
}

/// The log has no room for what this turn has written. Some have read that already, since nobody knew it: they are not
/// answered before there is room. Returns up to where the log must be written.
fn hold_answers(local: &mut LocalShard, tasks: &mut Tasks, context: &mut Context) -> (ShardId, Lsn) {
    let (shard, upto) = (local.shard.id, local.shard.log.written_or_pending());
    let has_read = |(_, message): &mut (CoreId, Message)| {
        matches!(message, Message::Answers(_) | Message::StepDone(StepDone::Acquired { .. }))
    };
    let answers: Vec<_> = context.outgoing.extract_if(.., has_read).collect();
    answers.into_iter().for_each(|answer| local.send_when_acknowledgeable(answer, upto, context));
    tasks.hold_readers(shard, upto);
    (shard, upto)
}
