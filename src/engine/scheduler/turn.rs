//! The order of a core's turn: it takes the results of the pools, does what is due by time, and writes the logs. After
//! that, replies and messages may be sent.
//!
//! This is where the components meet: what one of them has finished is passed to those that wait for it.

use super::after_waiters::Then;
use super::context::Context;
use super::failure;
use super::invariants;
use super::jobs::{JobResult, MaintenanceEvent};
use super::large_commits::{CommitOf, Progress};
use super::local::{LocalIndex, LocalShard};
use super::maintenance::disk::DiskSpace;
use super::maintenance::space;
use super::messages::waiting::Waiting;
use super::messages::{Message, StepDone};
use super::multi_shard_commits;
use super::owner::Owner;
use super::replication::{Appended, failed};
use super::tasks::Tasks;
use super::tasks::pending_reads::Waiter;
use crate::shard::call::{Call, ClientId};
use crate::shard::latch::LatchHolder;
use crate::shard::state::Shard;
use crate::shard::waiters::Woken;
use haypile_base::error::{ClientError, Fault};
use haypile_base::knobs;
use haypile_base::limits;
use haypile_base::resp::args::{Args, Span};
use haypile_base::slot::{CoreId, ShardId};
use haypile_commands::command::hash_expire::DROP_EXPIRED;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::effects::BodyError;
use std::time::Instant;

/// All cores report under one lock. Without a bound on the disk, they only need to learn of a new one.
const DISK_REPORT_EVERY_MS: u64 = 90;

impl Owner {
    /// Takes what the pools have finished; true if there was something.
    pub fn take_results(&mut self) -> Result<bool, Fault> {
        if self.context.published.disks.failed_count() != self.failed_count {
            self.note_failed_shards();
        }
        let done = self.context.jobs.take_results();
        let any = !done.is_empty();
        done.into_iter().try_for_each(|result| self.completed(result))?;
        if any {
            self.local.indexes().for_each(|at| self.drop_expired_fields(at));
        }
        for (txn_id, shard, result) in self.tasks.read_for_transactions.drain(..) {
            self.steps.have_read(txn_id, result, self.local.of_mut(shard), &mut self.context);
        }
        for (shard, key, brought) in self.tasks.read_for_patches.drain(..) {
            let ahead = &mut self.replication[self.local.at(shard).0].bases.ahead;
            ahead.have_read(key, brought.as_ref().map(|brought| brought.unchecked()));
        }
        self.tasks.resume_postponed(&mut self.local, &mut self.context);
        Ok(any)
    }

    fn completed(&mut self, done: JobResult) -> Result<(), Fault> {
        let Owner { context, local, tasks, .. } = self;
        match done {
            JobResult::ColdRead(read) => tasks.have_read(read, local, context),
            JobResult::Found(found) => tasks.cold_read(found, local, context),
            JobResult::Ran { task, outcome } => tasks.ran_on_pool(task, *outcome, local, context),
            JobResult::Fetched { gather: txn_id, shard, result } => {
                self.steps.fetched(txn_id, result, local.of_mut(shard), context);
            }
            JobResult::Scanned { from, ask: request, piece } => {
                self.scans.scanned(from, request, piece, context)
            }
            JobResult::Matching { sweep: number, result } => {
                self.pattern_deletes.found(number, result, local)
            }
            JobResult::Told { to, message } => context.send(to, *message),
            JobResult::Upkeep { shard, .. } if local.of(shard).shard.has_failed() => {}
            JobResult::Upkeep { shard, event } => {
                self.maintenance_event(shard, event).or_else(|fault| self.give_up_disk(shard, fault))?;
            }
            JobResult::Nothing => {}
        }
        Ok(())
    }

    /// Called when a shard's log or store has failed. Returns the fault if the node has no other disk.
    #[cold]
    fn give_up_disk(&mut self, shard: ShardId, fault: Fault) -> Result<(), Fault> {
        let disks = &self.context.published.disks;
        if !disks.fail(&disks.path_of(shard), &fault.to_string()) {
            return Err(fault);
        }
        self.note_failed_shards();
        Ok(())
    }

    #[cold]
    fn note_failed_shards(&mut self) {
        let failed = self.context.published.disks.failed_shards();
        self.failed_count = failed.len();
        for local in self.local.iter_mut() {
            if failed.contains(&local.shard.id) && !local.shard.has_failed() {
                local.shard.fail();
                self.context.jobs.replace_threads();
                local.shard.data.waiters.wake_all();
                // The replies of async tables count on the turn's records being written.
                let (level, context) = (self.context.setting.consensus_level, &mut self.context);
                if local.shard.acknowledged().is_some() && context.published.has_async_tables(level) {
                    self.unlogged.push(hold_answers(local, &mut self.tasks, context));
                }
            }
            // Failed shards never flush their participant records. Count those as flushed, or this log would have to
            // keep their commit records, and grow for ever.
            failed.iter().for_each(|shard| local.upkeep.wholes.persisted(*shard, u64::MAX));
        }
    }

    /// Answers whatever waits for a shard whose disk has failed.
    #[cold]
    fn end_turn_of_failed(&mut self, at: LocalIndex) {
        let Owner { context, local, tasks, .. } = self;
        for id in failure::answer_waiting(&mut local[at], context) {
            tasks.finish(id, ClientError::DISK_FAILED.into(), Lsn::ZERO, local, context);
        }
        tasks.retry_stalled(at, local, context);
        // Commands that were queued behind the failed ones may have written to shards whose logs this turn has already
        // written, so another turn must follow at once.
        self.large_commits_moved |= tasks.has_ready() || local.shards().any(Shard::has_unwritten);
        failed::answer_all(&mut self.replication[at.0], &local[at], context);
        let shard = &mut local[at].shard;
        let upto = shard.acknowledgeable(context.clock.monotonic_ms());
        self.pattern_deletes.lose(at, upto, failure::KEYS_MISSING);
        send_wakes(shard, context);
    }

    fn maintenance_event(&mut self, shard: ShardId, event: MaintenanceEvent) -> Result<(), Fault> {
        let at = self.local.at(shard);
        let LocalShard { shard, upkeep: maintenance, intake: ingest, .. } = &mut self.local[at];
        let context = &mut self.context;
        let monotonic_ms = context.clock.monotonic_ms();
        match event {
            MaintenanceEvent::Synced(result) => maintenance.log.synced(shard, result, context)?,
            MaintenanceEvent::Reserved(done) => {
                maintenance.log.reserved(shard, done, context);
                self.resume_writes_if_possible(at);
            }
            MaintenanceEvent::RoomLookedFor(found) => {
                maintenance.sealing.space_checked(shard, found, context)
            }
            MaintenanceEvent::FilesWritten(result) => {
                maintenance.sealing.files_written(shard, result, context)?
            }
            MaintenanceEvent::FilesTaken(result) => {
                if let Some(flushed) = maintenance.sealing.files_taken(shard, ingest, result, context)? {
                    maintenance.space.note_unused(flushed.garbage, context);
                    maintenance.log.reserve(shard, context);
                    maintenance.disk.note_flushed(shard, &flushed.sizes, context);
                    maintenance.disk.advance(shard, &maintenance.sealing, context);
                    maintenance.pace(shard, context);
                    if let Some(files) = flushed.not_taken {
                        self.replication[at.0].not_taken(shard.id, files);
                    }
                    self.check_disk_bounds();
                    self.resume_writes(at);
                }
            }
            MaintenanceEvent::FilesMade(number, made) => {
                if let Err(not_taken) = ingest.made(number, made) {
                    self.replication[at.0].not_taken(shard.id, not_taken);
                }
            }
            MaintenanceEvent::Erased(generations, result) => {
                maintenance.space.erased(shard, generations, result, context)
            }
            MaintenanceEvent::SpaceGivenBack(result) => space::given_back(shard, result, context),
            MaintenanceEvent::Measured(result) => {
                maintenance.disk.sizes.measured(shard, result, &maintenance.sealing)
            }
            MaintenanceEvent::Sampled(result) => {
                let DiskSpace { eviction, sizes, .. } = &mut maintenance.disk;
                eviction.sampled(shard, result, context);
                eviction.advance(shard, sizes, context);
            }
            MaintenanceEvent::RangeCompacted { is_done } => {
                let DiskSpace { compaction, sizes, .. } = &mut maintenance.disk;
                compaction.stepped(is_done, sizes, monotonic_ms);
                maintenance.disk.advance(shard, &maintenance.sealing, context);
            }
            MaintenanceEvent::Surveyed(result) => {
                maintenance.reclaim.surveyed(shard, result, &mut maintenance.sealing, monotonic_ms)
            }
            MaintenanceEvent::Corrected(result) => maintenance.recount.corrected(shard, result, context),
            MaintenanceEvent::PartCompacted => maintenance.reclaim.part_compacted(monotonic_ms),
            MaintenanceEvent::PrimaryRead(result) => self.large_read(at, result),
            MaintenanceEvent::BasesRead(result) => self.replication[at.0].bases.note_read(result)?,
            MaintenanceEvent::Due(result) => maintenance.expiry.found(shard, result, context),
        }
        Ok(())
    }

    /// Does what is due by time alone. Called every few milliseconds while the core is busy, and at least once a
    /// tick.
    pub fn tick(&mut self) -> Result<(), Fault> {
        self.context.end_lapsed_expire_limit();
        let monotonic_ms = self.context.clock.monotonic_ms();
        if self.context.disk.has_bounds() || monotonic_ms >= self.next_disk_report_ms {
            self.check_disk_bounds();
            self.next_disk_report_ms =
                if self.context.disk.has_bounds() { 0 } else { monotonic_ms + DISK_REPORT_EVERY_MS };
        }
        for at in self.local.indexes() {
            let compacts =
                self.local.iter().any(|of| of.upkeep.is_compacting(&of.shard) && !of.shard.has_failed());
            let LocalShard { shard, upkeep: maintenance, .. } = &mut self.local[at];
            shard.data.waiters.end_stuck(Instant::now());
            let id = shard.id;
            if shard.has_failed() {
                // A client may have found nothing before the failure, and have blocked after it.
                shard.data.waiters.wake_all();
            } else {
                maintenance
                    .tick(shard, compacts, &mut self.context)
                    .or_else(|fault| self.give_up_disk(id, fault))?;
            }
            self.drop_expired_fields(at);
            self.resume_writes_if_possible(at);
            self.context.published.set_space(&self.local[at].shard);
        }
        Ok(())
    }

    /// Reports what this core's shards take on the disk, learns what all of them take, and evicts if that is too much.
    fn check_disk_bounds(&mut self) {
        let Owner { context, local, .. } = self;
        let usage =
            |local: &LocalShard| (local.shard.id, local.upkeep.disk.usage(&local.shard, &context.disk));
        let Some(node) = context.published.disk_use.report(local.iter().map(usage)) else { return };
        context.disk.update(node, context.published.is_read_only(), context.clock.monotonic_ms());
        local.iter_mut().for_each(|local| local.upkeep.disk.allow_writes(&mut local.shard, context));
        if context.disk.has_bounds() {
            let working = local.iter_mut().filter(|local| !local.shard.has_failed());
            working.for_each(|local| local.upkeep.disk.evict(&mut local.shard, context));
        }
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

    /// Delivers the replies to commands that the core has run on its own.
    fn deliver_own(&mut self) {
        for finished in self.tasks.take_finished_own() {
            if finished.answer.conn == ClientId::SWEEP {
                self.pattern_deletes.deleted(finished, &self.local);
            } else {
                self.context.count_expired_fields(&finished.answer.reply);
            }
        }
    }

    /// Runs the stalled writes that the shard accepts now. If its disk is full, they are refused.
    pub(super) fn resume_writes_if_possible(&mut self, at: LocalIndex) {
        if self.local[at].has_stalled() {
            self.resume_writes(at);
        }
    }

    /// The shard takes writes again: those that waited run first, in the order they came.
    fn resume_writes(&mut self, at: LocalIndex) {
        self.tasks.retry_stalled(at, &mut self.local, &mut self.context);
        self.run_ready();
        multi_shard_commits::resume(&mut self.local[at], &mut self.context);
    }

    /// Runs the tasks that have what they waited for. Latches that were released meanwhile are granted only afterwards,
    /// so that short commands do not wait for one long command after another.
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
                        LatchHolder::Gather(txn_id) => {
                            tasks.look_again(steps.granted(txn_id, local, context))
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
                    LatchHolder::Gather(txn_id) => {
                        tasks.look_again(steps.acquire(txn_id, &mut local[at], context))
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
                Then::Ask(from, request) => self.respond_about_keys(from, request),
            }
        }
    }

    /// Ends the turn: writes every shard's log, and sends what may now leave the core.
    ///
    /// # Errors
    /// A log that cannot be written, or a RocksDB that fails, on the last disk: the process must end.
    pub fn commit(&mut self) -> Result<(), Fault> {
        self.run_ready();
        if !self.after_waiters.is_empty() {
            self.go_on_after_waiters();
        }
        self.deliver_own();
        self.pattern_deletes.advance(&mut self.tasks, &mut self.local, &mut self.context);
        self.large_commits_moved = false;
        let is_replica = self.context.published.is_replica();
        if is_replica && !self.was_replica {
            self.replica_since_ms = self.context.clock.monotonic_ms();
            self.local
                .iter_mut()
                .for_each(|local| multi_shard_commits::refuse_late(local, &mut self.context));
        }
        self.was_replica = is_replica;
        for at in self.local.indexes() {
            if self.local[at].shard.has_failed() {
                continue;
            }
            self.read_acknowledged(at);
            self.large_commits_moved |= self.advance_large(at);
            let (local, context) = (&mut self.local[at], &mut self.context);
            let replication = &mut self.replication[at.0];
            self.large_commits_moved |= replication.advance(local, context);
            let monotonic_ms = context.clock.monotonic_ms();
            let was_held_up = local.shard.log.is_held_up();
            if let Err(fault) = local.shard.commit(monotonic_ms) {
                self.give_up_disk(self.local[at].shard.id, fault)?;
                continue;
            }
            if local.shard.log.is_held_up() && !was_held_up {
                self.unlogged.push(hold_answers(local, &mut self.tasks, context));
            }
            self.log_grown |= advance_stable(&mut local.shard, context);
            multi_shard_commits::send_ready_participant_records(local, context);
            local.upkeep.after_commit(&mut local.shard, &mut local.intake, context);
            local.watermarks().check();
            replication.give_snapshots(local, context);
            let shard = &mut local.shard;
            if shard.acknowledged().is_some() {
                context.published.set_needs_replicas(shard.id, shard.needs_replicas_upto());
            }
            let replicable = shard.replicable(monotonic_ms);
            self.log_grown |= context.published.publish(shard.id, replicable, shard.received);
            send_wakes(shard, context);
            local.send_held(context);
        }
        for at in self.local.indexes() {
            if self.local[at].shard.has_failed() {
                self.end_turn_of_failed(at);
            }
        }
        if !self.after_large_commits.is_empty() && !self.shows_part_of_commit() {
            self.large_commits_moved = true;
            for (from, request) in std::mem::take(&mut self.after_large_commits) {
                self.respond_about_keys(from, request);
            }
        }
        self.deliver_own();
        if self.tracking.is_on() {
            self.tracking.send_invalidations(&mut self.local, &mut self.context);
        }
        self.pattern_deletes.end(&self.local, &mut self.context);
        self.read_missed();
        self.context.jobs.submit();
        if knobs::are_on() {
            invariants::check_turn(self);
        }
        Ok(())
    }

    /// Begins the cold reads of this turn.
    #[inline]
    fn read_missed(&mut self) {
        let Owner { context, local, tasks, steps, replication, .. } = self;
        for (txn_id, shard, wanted) in steps.missed.drain(..) {
            let data = &local.of(shard).shard.data;
            tasks.reads.begin(Waiter::Transaction(txn_id, shard), wanted, None, data, context);
        }
        for (LocalShard { shard, upkeep: maintenance, .. }, replication) in local.iter_mut().zip(replication)
        {
            for (key, wanted) in replication.bases.ahead.take_missed() {
                tasks.reads.begin(Waiter::Base(shard.id, key), wanted, None, &shard.data, context);
            }
            if let Some(wanted) = maintenance.expiry.take_missed() {
                tasks.reads.begin(Waiter::Expiry(shard.id), wanted, None, &shard.data, context);
            }
        }
        tasks.read_missed(context);
    }

    /// Reads how far replicas have a shard's log, if clients are answered only after them.
    fn read_acknowledged(&mut self, at: LocalIndex) {
        if let Some(acknowledged) = self.published_acknowledged(at) {
            self.local[at].shard.set_acknowledged(acknowledged);
        }
    }

    /// Whether replicas have acknowledged more than this turn has seen. The replication thread may have found the core
    /// awake, and then has not woken it.
    pub fn is_confirmed_further(&self) -> bool {
        let is_further = |at: LocalIndex| {
            let local = &self.local[at];
            self.published_acknowledged(at).is_some_and(|now| now != local.shard.acknowledged())
                || local.held.has_copied(&local.shard, &self.context)
        };
        self.local.indexes().any(|at| !self.local[at].shard.has_failed() && is_further(at))
    }

    fn published_acknowledged(&self, at: LocalIndex) -> Option<Option<Lsn>> {
        let published = &self.context.published;
        let level = published.level(self.context.setting.consensus_level);
        let until_ms = self.replica_since_ms + limits::UNCONFIRMED_END_MS;
        if level > 0 && self.was_replica && self.context.clock.monotonic_ms() < until_ms {
            // Clients that still wait for replicas are being disconnected, and none of them may get a reply before
            // that.
            return None;
        }
        Some(published.acknowledged(self.local[at].shard.id, level))
    }

    /// Does one turn's piece of the large commit that is under way on a shard; false if there was nothing to do.
    fn advance_large(&mut self, at: LocalIndex) -> bool {
        let LocalShard { shard, upkeep: maintenance, large_commits, .. } = &mut self.local[at];
        // Requests about many keys wait for a moment in which no large commit is partly visible. Only such commits go
        // on meanwhile, or overlapping commits on this core's shards could starve the requests.
        if !self.after_large_commits.is_empty() && !large_commits.is_partly_visible() {
            return false;
        }
        let replication = &self.replication[at.0];
        let is_abandoned = |link| replication.is_abandoned(link);
        match large_commits.advance(shard, maintenance, is_abandoned, &self.context) {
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

    /// Called when the pool has decoded a large record of this node's primary. An invalid record must not be logged,
    /// because recovery could not replay it.
    fn large_read(&mut self, at: LocalIndex, result: Result<(), BodyError>) {
        let LocalShard { shard, large_commits, open_share, .. } = &mut self.local[at];
        let Err(why) = result else { return large_commits.was_read() };
        match (large_commits.end(shard), open_share) {
            (CommitOf::Primary { is_committed: true, .. }, Some(open)) => {
                open.refused = Some(why.to_string())
            }
            (CommitOf::Primary { from, .. }, _) => {
                self.replication[at.0].refuse(shard.id, from, why.to_string(), &mut self.context);
            }
            _ => {}
        }
    }

    fn large_applied(&mut self, at: LocalIndex, of: CommitOf, lsn: Lsn) {
        let context = &mut self.context;
        match of {
            CommitOf::Task { id, reply } => self.tasks.finish(id, reply, lsn, &mut self.local, context),
            CommitOf::Home { gather: txn_id, .. } => self.local[at].send_committed(txn_id, lsn, context),
            CommitOf::Part { gather: txn_id, .. } => {
                multi_shard_commits::participant_done(txn_id, lsn, &mut self.local[at], context);
            }
            CommitOf::Primary { from, stream, lsn: theirs, .. } => {
                let appended = Appended { from, stream, lsn: theirs, own: lsn };
                appended.answer(&mut self.local[at], context);
            }
            // Each shard answers for its own share, in `end_share`.
            CommitOf::Replicated { .. } => {}
        }
    }

    fn large_refused(&mut self, at: LocalIndex, of: CommitOf, why: ClientError) {
        let context = &mut self.context;
        match of {
            CommitOf::Task { id, .. } => {
                self.tasks.finish(id, why.into(), Lsn::ZERO, &mut self.local, context)
            }
            CommitOf::Home { gather: txn_id, .. } => {
                self.local[at].async_commits.remove(&txn_id);
                multi_shard_commits::fail(txn_id, self.local[at].shard.id, why, context);
            }
            // A primary's record is refused only if its link has ended. The link's later requests build on the record,
            // so they are dropped too.
            CommitOf::Primary { .. } => self.replication[at.0].drop_abandoned(),
            CommitOf::Replicated { shares, .. } => {
                shares.iter().for_each(|share| failed::refuse_share(share, failed::NO_SPACE, context));
            }
            CommitOf::Part { .. } => unreachable!("what is committed elsewhere waits for space"),
        }
    }
}

/// Updates how far a log is stable. Where no table needs replicas, distributed transactions wait until replicas have
/// synced their records (`Quorum::of_majority` in the crate `control`). So after such a record, the node syncs its logs
/// without delay for a while. Returns whether the replication thread is to be woken, to acknowledge a sync.
#[inline]
fn advance_stable(shard: &mut Shard, context: &Context) -> bool {
    let (published, before, monotonic_ms) =
        (&context.published, shard.stable.upto(), context.clock.monotonic_ms());
    shard.advance_stable();
    if std::mem::take(&mut shard.data.has_new_record) && shard.acknowledged().is_none() {
        published.sync_at_once_until(monotonic_ms + limits::distributed::SYNC_AT_ONCE_MS);
    }
    if !published.syncs_at_once(monotonic_ms) {
        return false;
    }
    shard.stable.want(shard.log.written());
    let has_advanced = shard.stable.upto() > before;
    if has_advanced {
        published.note_sync();
    }
    has_advanced
}

#[inline]
fn send_wakes(shard: &mut Shard, context: &mut Context) {
    for Woken { client, number } in shard.data.waiters.take_woken() {
        let wake = Waiting::Wake { conn: client.conn, shard: shard.id, number };
        context.send(client.core, Message::Waiting(wake));
    }
}

/// Called when the disk has no space for what this turn has logged. Some commands have already read those writes, so
/// their replies are held until there is space. Returns how far the log must be written.
fn hold_answers(local: &mut LocalShard, tasks: &mut Tasks, context: &mut Context) -> (ShardId, Lsn) {
    let (shard, upto) = (local.shard.id, local.shard.log.written_or_pending());
    let has_read = |(_, message): &mut (CoreId, Message)| {
        matches!(message, Message::Answers(_) | Message::StepDone(StepDone::Acquired { .. }))
    };
    let answers: Vec<_> = context.outgoing.extract_if(.., has_read).collect();
    answers.into_iter().for_each(|answer| local.send_when_acknowledgeable(answer, upto, context));
    tasks.hold_readers(shard, upto);
    // The events of async tables count on the turn's records being written.
    let notices =
        context.notices.iter_mut().filter(|notice| notice.shard == shard && notice.lsn == Lsn::ZERO);
    notices.for_each(|notice| notice.lsn = upto);
    (shard, upto)
}
