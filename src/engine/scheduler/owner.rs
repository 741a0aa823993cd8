//! The shards of one core, and the subjects that work on them: commands that wait, commands on several shards,
//! questions about many keys, and so on.
//!
//! Each subject has state and methods of its own. It is given the shards and the `Context`, and does not know the owner.
//! Here is what others ask of a core's shards; `turn.rs` has the order of a turn. Knows no socket.

use super::after_waiters::{AfterWaiters, Then};
use super::context::{Context, CoreSettings};
use super::jobs::CorePools;
use super::local::{LocalShard, LocalShards};
use super::maintenance::Maintenance;
use super::messages::waiting::{BlockedUpdate, Waiting};
use super::messages::{
    Calls, CoreRequest, CoreResponse, LinkId, LogEnd, Message, Replicate, Requester, Step,
};
use super::multi_shard_steps::MultiShardSteps;
use super::pattern_delete::PatternDeletes;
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
use crate::shard::waiters::Awaited;
use bytes::Bytes;
use haypile_base::clock::Clock;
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
    pub tracking: Tracking,
    /// By `LocalIndex`.
    pub(super) replication: Vec<ShardReplication>,
    /// A large commit has advanced in this turn: the next turn must follow without sleeping.
    pub large_commits_moved: bool,
    /// Logs for which the disk had no room in this turn, and how far they must be written before its replies leave.
    pub unlogged: Vec<(ShardId, Lsn)>,
    /// The replication thread is to be woken for what has been published.
    pub log_grown: bool,
    /// In the last turn, the node followed another one.
    pub(super) was_replica: bool,
    /// When that began.
    pub(super) replica_since_ms: u64,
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
            large_commits_moved: false,
            unlogged: Vec::new(),
            log_grown: false,
            was_replica: false,
            replica_since_ms: 0,
        }
    }

    pub fn shard(&self, shard: ShardId) -> &Shard {
        &self.local.of(shard).shard
    }

    /// Runs a command of a connection of this core. Returns the reply and the LSN it must wait for, or
    /// None if the command has to wait: its reply comes as `Finished` with this `seq`.
    ///
    /// Only further calls of this function may come before `end_series`: nobody else sees what the last ones have changed.
    #[inline]
    pub fn run(&mut self, client: ClientId, seq: u64, call: &Call<'_>) -> Option<(Reply, Lsn)> {
        self.tasks.run(client, seq, call, &mut self.local, &mut self.context)
    }

    /// What a series of commands has changed becomes one record, which all may see.
    #[inline]
    pub fn end_batches(&mut self) {
        self.local.shards_mut().for_each(Shard::end_batch);
    }

    /// Behind the commands of one connection, while it is still the `writer`: NOLOOP of CLIENT TRACKING must know who has written
    /// what. Otherwise the next connection may go on with a series.
    pub fn end_batches_if_tracked(&mut self) {
        if self.tracking.is_on() {
            self.end_batches();
        }
    }

    /// Runs what another core has sent for one of its connections.
    pub fn run_all(&mut self, calls: &Calls) {
        let writer = self.writer(calls.client);
        self.tasks.run_all(calls, &mut self.local, &mut self.context);
        self.end_batches();
        drop(writer);
        self.pass_served_keys();
    }

    /// Until this is dropped, only this client writes. None: nobody wants to know that.
    pub fn writer(&self, client: ClientId) -> Option<CurrentWriter> {
        self.tracking.is_on().then(|| CurrentWriter::is(client))
    }

    /// A client reads these keys, and keeps their values.
    pub fn track_reads(&mut self, client: ClientId, names: Vec<Bytes>) {
        self.tracking.read(client, names, &mut self.local, &mut self.context);
    }

    /// Takes a step of a command on several shards.
    pub fn step(&mut self, step: Step) {
        let passing = self.steps.take(step, &mut self.local, &mut self.context);
        self.tasks.look_again(passing);
    }

    /// Refuses the commands of clients that wait for a busy script, which uses these keys; without keys, all that wait for a
    /// latch. On a follower scripts hold no latches, and what waits may come from the primary.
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
                    LatchHolder::Gather(gather) => {
                        self.steps.turn_away(gather, request, error, local, &mut self.context)
                    }
                    task => waiting.push(task),
                }
            }
        }
        self.tasks.turn_away(waiting, error, &mut self.local, &mut self.context);
    }

    /// Starts answering a question about keys; the answer leaves as `Message::Tell`.
    pub fn request_about_keys(&mut self, from: Requester, ask: CoreRequest) {
        match ask.looks_at_keys() && self.local.shards().any(|shard| !shard.data.waiters.ready.is_empty()) {
            true => self.after_waiters.add(LatchTarget::Shard, None, Then::Ask(from, ask)),
            false => self.respond_about_keys(from, ask),
        }
    }

    pub(super) fn respond_about_keys(&mut self, from: Requester, ask: CoreRequest) {
        match ask {
            CoreRequest::Sweep(ask) => self.pattern_deletes.begin(from, ask, &self.local),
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
            ask => self.scans.request(from, ask, &self.local, &mut self.context),
        }
    }

    /// Takes a request of the replication thread.
    pub fn replicate(&mut self, from: LinkId, shard: ShardId, what: Replicate) {
        let at = self.local.at(shard);
        self.replication[at.0].take(from, what, &mut self.local[at], &mut self.context);
    }

    /// Takes what has become of a blocked command.
    pub fn update_waiters(&mut self, client: ClientId, shard: ShardId, news: BlockedUpdate) {
        let waiters = &mut self.local.of_mut(shard).shard.data.waiters;
        match news {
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

    #[deprecated(note = "use `tell_waiters`")]
    pub fn await_values(
        &mut self,
        client: ClientId,
        shard: ShardId,
        awaited: Awaited,
        keys: Vec<(TableId, Bytes)>,
    ) {
        self.update_waiters(client, shard, BlockedUpdate::Blocked(awaited, keys));
    }

    #[deprecated(note = "use `tell_waiters`")]
    pub fn keep_waiting(&mut self, client: ClientId, shard: ShardId) {
        self.update_waiters(client, shard, BlockedUpdate::FoundNothing(u64::MAX));
    }

    #[deprecated(note = "use `tell_waiters`")]
    pub fn stop_waiting(&mut self, client: ClientId, shard: ShardId) {
        self.update_waiters(client, shard, BlockedUpdate::Ended);
    }

    /// Tells a writer's core when the clients are served for whom its command has made these keys ready.
    pub fn await_served(&mut self, client: ClientId, seq: u64, names: LatchTarget, began: Instant) {
        self.after_waiters.add(names, Some(began), Then::Answer(client, seq));
    }

    /// Notes from now on when a key changes.
    pub fn watch_key(&mut self, shard: ShardId, client: u64, key: (TableId, &Bytes), moves: bool) -> Mark {
        let slot = self.context.hash_of(key.0).slot_of(key.1);
        self.local.of_mut(shard).shard.watch(client, key, slot, moves, self.context.clock.now_ms())
    }

    /// A session watches nothing any more.
    pub fn forget_watches(&mut self, client: u64) {
        self.local.shards_mut().for_each(|shard| shard.data.watches.forget(client));
    }

    /// The ends of this core's logs, frames that are not written yet included.
    pub fn log_ends(&self) -> Vec<LogEnd> {
        let end = |shard: &Shard| LogEnd { shard: shard.id, lsn: shard.log.written_or_pending().0 };
        self.local.shards().map(end).collect()
    }

    /// Retires log segments of this core's shards that nobody needs and that end before `before`. Returns how many
    /// that end before it must stay.
    pub fn purge_logs(&mut self, before: u64) -> u64 {
        let purge = |local: &mut LocalShard| {
            local.shard.log.purge(local.upkeep.sealing.recovery_from(), Lsn(before)) as u64
        };
        self.local.iter_mut().map(purge).sum()
    }

    /// Requests a seal of every shard: at a shutdown.
    pub fn flush_all(&mut self) {
        self.local.iter_mut().for_each(|local| {
            // A copy of the files that is not finished by now comes to nothing.
            local.upkeep.sealing.keep_files(false);
            local.upkeep.sealing.request();
        });
    }

    pub fn is_maintenance_idle(&self) -> bool {
        self.local.iter().all(|local| local.upkeep.is_idle())
    }

    /// Every log of this core is stable to its end, unwritten frames included.
    pub fn is_stable(&self) -> bool {
        self.local.shards().all(|shard| shard.stable.upto() >= shard.log.written_or_pending())
    }

    /// Something goes on only as time passes: a stalled write, a log that is not stable, a batch for RocksDB.
    pub fn waits_for_time(&self) -> bool {
        !self.is_quiet() || !self.is_stable() || self.local.iter().any(|local| local.has_stalled())
    }

    /// No command waits, runs on another thread or has a reply under way: the core may sleep or stop.
    pub fn is_quiet(&self) -> bool {
        self.tasks.is_empty()
            && !self.context.jobs.has_waiting()
            && self.pattern_deletes.is_empty()
            && self.after_waiters.is_empty()
            && self.local.iter().all(|local| local.is_quiet())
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
