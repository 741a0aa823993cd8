//! `Owner`: the shards of one core and the components that work on them, such as waiting commands, multi-shard
//! transactions and scans.
//!
//! This file is the interface that the frontend calls; `turn.rs` has the order of a turn.

use super::after_waiters::{AfterWaiters, Then};
use super::context::{Context, CoreSettings};
use super::failure;
use super::jobs::CorePools;
use super::local::{LocalShard, LocalShards};
use super::maintenance::Maintenance;
use super::messages::waiting::{BlockedUpdate, Waiting};
use super::messages::{
    Calls, CoreRequest, CoreResponse, LinkId, LogEnd, Message, Replicate, Requester, Step,
};
use super::multi_shard_steps::MultiShardSteps;
use super::pattern_delete::PatternDeletes;
use super::prefetch;
use super::published::Published;
use super::replication::ShardReplication;
use super::scan::Scans;
use super::tasks::Tasks;
use super::tracking::Tracking;
use crate::routing::topology::SlotMap;
use crate::shard::call::{Call, ClientId};
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::latch::{LatchHolder, LatchTarget};
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::clock::Clock;
use haypile_base::config::Config;
use haypile_base::error::ClientError;
use haypile_base::metrics::CoreTimes;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, TableId};
use haypile_commands::program::block::Mark;
use haypile_storage::binlog::Lsn;
use std::sync::Arc;
use std::time::Instant;

/// Everything one core does with its shards. One turn: `run` commands, `commit`, then send what may leave.
pub struct Owner {
    pub context: Context,
    pub local: LocalShards,
    pub tasks: Tasks,
    pub(super) steps: MultiShardSteps,
    pub(super) scans: Scans,
    pub(super) pattern_deletes: PatternDeletes,
    pub(super) after_waiters: AfterWaiters,
    /// Requests about many keys, which take no latches, that wait until a large commit is completely visible.
    pub(super) after_large_commits: Vec<(Requester, CoreRequest)>,
    pub tracking: Tracking,
    /// By `LocalIndex`.
    pub(super) replication: Vec<ShardReplication>,
    /// A large commit has advanced in this turn: the next turn must follow without sleeping.
    pub large_commits_moved: bool,
    /// Logs for which the disk had no space in this turn, and how far each must be written before the turn's replies
    /// are sent.
    pub unlogged: Vec<(ShardId, Lsn)>,
    /// The replication thread is to be woken for what has been published.
    pub log_grown: bool,
    /// Whether the node was a replica in the last turn.
    pub(super) was_replica: bool,
    /// When the node last became a replica, by the monotonic clock.
    pub(super) replica_since_ms: u64,
    /// How many shards of the node had failed when this core last looked.
    pub(super) failed_count: usize,
    pub(super) next_disk_report_ms: u64,
}

impl Owner {
    pub fn new(
        setting: CoreSettings,
        map: SlotMap,
        clock: Clock,
        shards: Vec<(Shard, Maintenance)>,
        pools: CorePools,
        published: Arc<Published>,
    ) -> Owner {
        Owner {
            replication: shards.iter().map(|_| ShardReplication::default()).collect(),
            local: LocalShards::new(map.owners(), shards),
            context: Context::new(setting, map, clock, pools, published),
            tasks: Tasks::default(),
            steps: MultiShardSteps::default(),
            scans: Scans::default(),
            pattern_deletes: PatternDeletes::default(),
            after_waiters: AfterWaiters::default(),
            tracking: Tracking::default(),
            after_large_commits: Vec::new(),
            large_commits_moved: false,
            unlogged: Vec::new(),
            log_grown: false,
            was_replica: false,
            replica_since_ms: 0,
            failed_count: 0,
            next_disk_report_ms: 0,
        }
    }

    /// Takes the parameters that must hold from the next command on.
    pub fn configure(&mut self, config: &Config) {
        self.context.disk.configure(config);
        self.tasks.long_waits.min_us = u64::try_from(config.slowlog_log_slower_than_us).ok().map(|us| us / 2);
        for local in self.local.iter_mut() {
            local.upkeep.disk.count_uses(&mut local.shard, &self.context.disk);
        }
    }

    pub fn shard(&self, shard: ShardId) -> &Shard {
        &self.local.of(shard).shard
    }

    /// Runs a command of a connection of this core. Returns the reply and the LSN it must wait for, or None if the
    /// command has to wait: its reply then comes as `Finished` with this `seq`.
    ///
    /// Only further calls of this function may come before `end_batches`, because nothing else sees the changes in an
    /// open write batch.
    #[inline]
    pub fn run(&mut self, client: ClientId, seq: u64, call: &Call<'_>) -> Option<(Reply, Lsn)> {
        self.tasks.run(client, seq, call, &mut self.local, &mut self.context)
    }

    /// Ends the open write batches: each becomes one record, and is visible to all commands.
    #[inline]
    pub fn end_batches(&mut self) {
        self.local.shards_mut().for_each(Shard::end_batch);
    }

    /// Call this after the commands of one connection, while it is still the `writer`: NOLOOP of CLIENT TRACKING must
    /// know which client wrote what. Without tracking, the next connection may continue a write batch.
    pub fn end_batches_if_tracked(&mut self) {
        if self.tracking.is_on() {
            self.end_batches();
        }
    }

    /// Runs what another core has sent for its connections.
    pub fn run_all(&mut self, calls: &Calls) {
        prefetch::touch_calls(calls, &self.local, &self.context);
        for (client, heads) in calls.by_client() {
            let writer = self.writer(client);
            self.tasks.run_of(client, (calls, heads), &mut self.local, &mut self.context);
            if writer.is_some() || self.local.shards().any(|of| of.data.waiters.ready.may_have_passing()) {
                self.end_batches();
                drop(writer);
                self.pass_served_keys();
            }
        }
        self.end_batches();
        self.pass_served_keys();
    }

    /// Attributes all changes to this client until the guard is dropped. None while no client tracks keys.
    pub fn writer(&self, client: ClientId) -> Option<CurrentWriter> {
        self.tracking.is_on().then(|| CurrentWriter::is(client))
    }

    /// A client reads these keys, and keeps their values.
    pub fn track_reads(&mut self, client: ClientId, names: Vec<Bytes>) {
        self.tracking.read(client, names, &mut self.local, &mut self.context);
    }

    /// Takes a step of a multi-shard transaction.
    pub fn step(&mut self, step: Step) {
        match step {
            Step::TurnAway { key, error } => return self.turn_away(&[key], &error),
            Step::AwaitCopies { gather, shard, is_urgent } => {
                self.log_grown |= is_urgent;
                return self.local.of_mut(shard).await_copies(gather, is_urgent, &mut self.context);
            }
            _ => {}
        }
        let passing = self.steps.take(step, &mut self.local, &mut self.context);
        self.tasks.look_again(passing);
    }

    /// Refuses the commands of clients that wait for a busy script that uses these keys; without keys, all that wait
    /// for a latch. Does nothing on a replica, where scripts hold no latches and a waiting write may come from the
    /// primary.
    pub fn turn_away(&mut self, keys: &[(TableId, Bytes)], error: &ClientError) {
        if self.context.published.is_replica() {
            return;
        }
        self.end_batches();
        let mut waiting = Vec::new();
        for local in self.local.iter_mut() {
            let (requests, passing) = local.shard.latches.turn_away(keys);
            waiting.extend(passing);
            for request in requests {
                match request.owner {
                    LatchHolder::Gather(txn_id) => {
                        self.steps.turn_away(txn_id, request, error, local, &mut self.context)
                    }
                    task => waiting.push(task),
                }
            }
        }
        self.tasks.turn_away(waiting, error, &mut self.local, &mut self.context);
    }

    /// Starts handling a request about keys. The response is sent as `Message::Tell`.
    pub fn request_about_keys(&mut self, from: Requester, request: CoreRequest) {
        match request.looks_at_keys() && self.local.shards().any(|shard| !shard.data.waiters.ready.is_empty())
        {
            true => self.after_waiters.add(LatchTarget::Shard, None, Then::Ask(from, request)),
            false => self.respond_about_keys(from, request),
        }
    }

    pub(super) fn respond_about_keys(&mut self, from: Requester, request: CoreRequest) {
        match request {
            _ if self.failed_count > 0 && failure::concerns(&request, &self.local, &self.context.map) => {
                self.context.respond(from, CoreResponse::Failed(failure::KEYS_MISSING.into()));
            }
            _ if request.looks_at_keys() && self.shows_part_of_commit() => {
                self.after_large_commits.push((from, request));
            }
            CoreRequest::Sweep(request) => self.pattern_deletes.begin(from, request, &self.local),
            CoreRequest::EndMove { client, known } => {
                self.local.shards_mut().for_each(|shard| shard.data.watches.end_move(client, &known));
                self.context.respond(from, CoreResponse::Done);
            }
            CoreRequest::TaggedKeys { table, slot } => {
                let shard = self.local.shards_mut().find(|shard| shard.data.slots.is_placed(slot));
                let noted =
                    shard.map_or(Some(Vec::new()), |shard| shard.data.watches.tagged.take(table, slot));
                self.context.respond(from, noted.map_or(CoreResponse::TooMany, CoreResponse::Keys));
            }
            CoreRequest::Track { client, tracker } => {
                self.tracking.track(client, tracker, &mut self.local);
                self.context.respond(from, CoreResponse::Done);
            }
            request => self.scans.request(from, request, &self.local, &mut self.context),
        }
    }

    pub(super) fn shows_part_of_commit(&self) -> bool {
        self.local.iter().any(|local| local.large_commits.is_partly_visible())
    }

    /// Takes a request of the replication thread.
    pub fn replicate(&mut self, from: LinkId, shard: ShardId, what: Replicate) {
        let (at, resumes) = (self.local.at(shard), matches!(what, Replicate::Pause(false)));
        self.replication[at.0].take(from, what, &mut self.local[at], &mut self.context);
        if resumes {
            self.resume_writes_if_possible(at);
        }
    }

    /// Applies an update about a blocked command.
    pub fn update_waiters(&mut self, client: ClientId, shard: ShardId, update: BlockedUpdate) {
        let waiters = &mut self.local.of_mut(shard).shard.data.waiters;
        match update {
            BlockedUpdate::Blocked(awaited, keys) => {
                waiters.add_for(client, awaited, keys);
                self.context.send(client.core, Message::Waiting(Waiting::Known { conn: client.conn }));
            }
            BlockedUpdate::FoundNothing(number) => waiters.keep_waiting(client, number),
            BlockedUpdate::Postponed => waiters.postpone(client),
            BlockedUpdate::Served => waiters.served(client),
            BlockedUpdate::Ended => waiters.remove(client),
        }
        self.pass_served_keys();
    }

    /// Tells a writer's core when the clients are served for whom its command has made these keys ready.
    pub fn await_served(&mut self, client: ClientId, seq: u64, names: LatchTarget, began: Instant) {
        self.after_waiters.add(names, Some(began), Then::Answer(client, seq));
    }

    /// Starts recording the changes of a key, for WATCH.
    pub fn watch_key(&mut self, shard: ShardId, client: u64, key: (TableId, &Bytes), moves: bool) -> Mark {
        let slot = self.context.hash_of(key.0).slot_of(key.1);
        self.local.of_mut(shard).shard.watch(client, key, slot, moves, self.context.clock.now_ms())
    }

    /// Removes all watches of a session.
    pub fn forget_watches(&mut self, client: u64) {
        self.local.shards_mut().for_each(|shard| shard.data.watches.forget(client));
    }

    /// The ends of this core's logs, frames that are not written yet included. A log that has failed ends with
    /// what replicas may have.
    pub fn log_ends(&self) -> Vec<LogEnd> {
        let end = |shard: &Shard| match shard.has_failed() {
            true => self.context.published.upto(shard.id),
            false => shard.log.written_or_pending(),
        };
        self.local.shards().map(|shard| LogEnd { shard: shard.id, lsn: end(shard).0 }).collect()
    }

    /// Retires the log segments of this core's shards that end before `before` and are no longer needed. Returns how
    /// many that end before it must stay.
    pub fn purge_logs(&mut self, before: u64) -> u64 {
        let purge = |local: &mut LocalShard| {
            local.shard.log.purge(local.upkeep.sealing.keeps_log_from(), Lsn(before)) as u64
        };
        self.local.iter_mut().map(purge).sum()
    }

    /// Requests a flush of every shard, for a shutdown.
    pub fn flush_all(&mut self) {
        self.local.iter_mut().for_each(|local| {
            // A backup that has not linked its files by now is abandoned.
            local.upkeep.sealing.keep_files(false);
            local.upkeep.sealing.request();
        });
    }

    pub fn is_maintenance_idle(&self) -> bool {
        self.local.iter().all(|local| local.upkeep.is_idle() || local.shard.has_failed())
    }

    /// Every log of this core is stable to its end, unwritten frames included, or has failed.
    pub fn is_stable(&self) -> bool {
        self.local
            .shards()
            .all(|shard| shard.stable.upto() >= shard.log.written_or_pending() || shard.has_failed())
    }

    /// Whether something needs ticks to make progress: a stalled write, a log that is not stable, or work that is under
    /// way.
    pub fn waits_for_time(&self) -> bool {
        !self.is_quiet() || !self.is_stable() || self.local.iter().any(|local| local.has_stalled())
    }

    /// No command waits, runs on another thread or has a reply under way: the core may sleep or stop.
    pub fn is_quiet(&self) -> bool {
        self.tasks.is_empty()
            && !self.context.jobs.has_waiting()
            && self.pattern_deletes.is_empty()
            && self.after_waiters.is_empty()
            && self.local.iter().all(|local| local.is_quiet() && !local.upkeep.sealing.is_in_repair())
            && self.replication.iter().all(ShardReplication::is_quiet)
    }

    /// Times since the start or the last reset.
    pub fn times(&self) -> CoreTimes {
        CoreTimes { syncs: self.local.sync_times(), ..self.context.times.clone() }
    }

    /// CONFIG RESETSTAT.
    pub fn reset_stats(&mut self) {
        self.context.stats.reset();
        self.context.times = CoreTimes::default();
        self.local.reset_counters();
    }
}
