//! A simulated node without threads: cores, their shards and the messages between them, run step by step on a
//! simulated disk.
//!
//! It does what `conn` does around an `Owner`, without sockets. The caller chooses what happens next.

use haypile_base::clock::Clock;
use haypile_base::config::{Config, Fsync};
use haypile_base::error::Fault;
use haypile_base::limits::MemoryBudget;
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId, SlotHash, TableId};
use haypile_engine::routing::placement::Placement;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::context::CoreSettings;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::jobs::{Background, CorePools};
use haypile_engine::scheduler::messages::{
    Call, Calls, ClientId, LinkId, Message, MultiShardId, Replicate, Replicated, Step, StepDone,
};
use haypile_engine::scheduler::owner::Owner;
use haypile_engine::scheduler::published::Published;
use haypile_engine::scheduler::recovery::{self, Opening};
use haypile_engine::scheduler::tasks::Finished;
use haypile_engine::shard::data::Data;
use haypile_engine::shard::stable::StableLsns;
use haypile_frontend::admin::command_table::CommandTable;
use haypile_frontend::request::Run;
use haypile_frontend::request::multi_shard::{CoordinatorContext, MultiShardTransaction, Next};
use haypile_frontend::request::route::{Route, route, shard_of};
use haypile_io::runtime::pool::ByHand;
use haypile_storage::binlog::Lsn;
use haypile_storage::binlog::sim::SimDisk;
use haypile_storage::store::SharedMemory;
use haypile_storage::store::tx::WholeTables;
use rand::RngExt;
use rand::rngs::StdRng;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

const SLOTS: u16 = 24;
pub const TABLES: u32 = 2;
const JOBS_MAX: usize = 4096;

/// What a client asks of its core.
pub enum Request {
    Command { table: TableId, words: Vec<Vec<u8>> },
    Flush { table: TableId },
}

/// What happened to requests in a turn, by the number of the request.
pub enum Event {
    /// It ran on its client's own core.
    Ran(u64),
    /// A command on several shards has all its latches and is about to be committed: its place among the other
    /// commands on its keys is fixed.
    Ordered(u64),
    /// A shard has let the reply leave, or its share of it. Under `everysec` the write may still be lost.
    Acknowledgeable(u64, Option<ShardId>),
    /// The reply has left the machine.
    Replied(u64, Reply),
    /// The response to something that the machine was sent as a replica.
    Replicated(Replicated),
}

/// The parts of a machine that survive a power failure.
pub struct Plant<'a> {
    pub disk: SimDisk,
    pub dir: &'a Path,
    pub memory: &'a SharedMemory,
    pub cores: u16,
    pub shards: u16,
    pub fsync: Fsync,
}

struct Core {
    owner: Owner,
    cold: ByHand<JobResult>,
    /// By `Background`.
    background: Vec<ByHand<JobResult>>,
    cold_waiting: Vec<Box<dyn FnOnce() + Send>>,
    gathers: FxHashMap<u64, (u64, MultiShardTransaction)>,
    gathers_begun: u64,
    /// Replies of this core's own commands that may not leave yet.
    held_replies: Vec<(u64, ShardId, Lsn, Reply)>,
    calls: Vec<Option<Calls>>,
    outbox: Vec<(CoreId, Message)>,
    /// No sync or flush of this core runs before this time.
    pub flush_from_ms: u64,
}

pub struct Machine {
    cores: Vec<Core>,
    /// The messages under way, by sending core and then by receiving core.
    lanes: Vec<Vec<VecDeque<Message>>>,
    map: SlotMap,
    hash: SlotHash,
    commands: CommandTable,
    started_ms: u64,
    pub now_ms: u64,
}

pub fn hash() -> SlotHash {
    SlotHash::Crc32 { slots: SLOTS }
}

impl Plant<'_> {
    pub fn map(&self) -> SlotMap {
        let owner =
            |shard| CoreId((u32::from(shard) * u32::from(self.cores) / u32::from(self.shards)) as u16);
        SlotMap::new(Placement::even(SLOTS, self.shards), (0..self.shards).map(owner).collect())
    }

    /// Starts as the server does: recovery of all shards, then each on its core.
    pub fn start(&self, now_ms: u64) -> Result<Machine, Fault> {
        let mut budget =
            MemoryBudget::from_budget(64 << 20, self.cores, self.shards).expect("a budget above the floor");
        // Small, so that reads go to the store.
        budget.hot_cache = 16 << 10;
        let config =
            Config { binlog_segment_bytes: 64 << 10, binlog_retention_bytes: 256 << 10, ..Config::default() };
        let map = self.map();
        let opening = Opening {
            disk: Arc::new(self.disk.clone()),
            ledger: &budget,
            memory: self.memory,
            config: &config,
            placement: map.placement(),
        };
        let plans = recovery::recover(&opening, |shard| self.dir.join(format!("shard-{}", shard.0)))?;
        let stable_lsns = Arc::new(StableLsns::new(self.shards));
        let mut by_core: Vec<_> = (0..self.cores).map(|_| Vec::new()).collect();
        let mut clock = Clock::manual(now_ms);
        for plan in plans {
            let core = &mut by_core[usize::from(map.owner(plan.shard).0)];
            core.push(recovery::replay(plan, &budget, self.fsync, stable_lsns.clone(), &mut clock)?);
        }
        let cores = by_core.into_iter().enumerate().map(|(core, shards)| {
            let (pool, cold) = ByHand::new(JOBS_MAX);
            let mut by_hand = Vec::new();
            let background = Background::ALL.map(|_| {
                let (pool, jobs) = ByHand::new(JOBS_MAX);
                by_hand.push(jobs);
                pool
            });
            let pools = CorePools { pool, disk_ring: None, background };
            let setting = CoreSettings {
                notify: haypile_base::keyevent::Classes::NONE,
                core: CoreId(core as u16),
                hash: hash(),
                tables: TABLES,
                reply_max_elements: 0,
                reply_max_bytes: 0,
                consensus_level: 0,
                value_max_bytes: budget.value_max,
            };
            let published = Arc::new(Published::new(map.owners().len() as u16));
            let mut owner = Owner::new(setting, map.clone(), clock.clone(), shards, pools, published);
            owner.context.resume_expire_limit(self.dir);
            Core {
                owner,
                cold,
                background: by_hand,
                cold_waiting: Vec::new(),
                gathers: FxHashMap::default(),
                gathers_begun: 0,
                held_replies: Vec::new(),
                calls: (0..self.cores).map(|_| None).collect(),
                outbox: Vec::new(),
                flush_from_ms: 0,
            }
        });
        let cores: Vec<_> = cores.collect();
        let count = cores.len();
        Ok(Machine {
            cores,
            lanes: (0..count).map(|_| (0..count).map(|_| VecDeque::new()).collect()).collect(),
            map,
            hash: hash(),
            commands: CommandTable::default(),
            started_ms: now_ms,
            now_ms,
        })
    }
}

impl Machine {
    /// Runs one turn of one core, with new requests of its clients.
    pub fn turn(
        &mut self,
        at: usize,
        requests: Vec<(u64, u64, Request)>,
        random: &mut StdRng,
    ) -> Result<Vec<Event>, Fault> {
        let mut events = Vec::new();
        let clock = &mut self.cores[at].owner.context.clock;
        clock.advance_ms(self.now_ms - self.started_ms - clock.monotonic_ms());
        for from in 0..self.cores.len() {
            let waiting = self.lanes[from][at].len();
            let count = if from == at { waiting } else { random.random_range(0..=waiting) };
            for _ in 0..count {
                let message = self.lanes[from][at].pop_front().expect("counted above");
                self.message(at, message, &mut events);
            }
        }
        if random.random_bool(0.7) {
            self.cores[at].owner.take_results()?;
        }
        for (client, op, request) in requests {
            self.request(at, client, op, request, &mut events);
        }
        if random.random_bool(0.3) {
            self.cores[at].owner.tick()?;
        }
        self.cores[at].owner.commit()?;
        self.deliver(at, &mut events);
        Ok(events)
    }

    fn request(&mut self, at: usize, client: u64, op: u64, request: Request, events: &mut Vec<Event>) {
        let (table, words) = match request {
            Request::Flush { table } => {
                let change = WholeTables::Flush { table: Some(table) };
                return self.gather(at, op, |id, around| MultiShardTransaction::tables(id, change, around));
            }
            Request::Command { table, words } => (table, words),
        };
        let (mut bytes, mut spans) = (Vec::new(), Vec::new());
        for word in &words {
            spans.push(Span { start: bytes.len() as u32, len: word.len() as u32 });
            bytes.extend_from_slice(word);
        }
        let args = Args::new(&bytes, &spans);
        let Some(Run::Keys(command)) = self.commands.find(&words[0]) else { panic!("a command on keys") };
        let routed = route(&self.map, self.hash, &command.spec, &args).expect("its arguments are right");
        let core = &mut self.cores[at];
        let line = ClientId { core: core.owner.context.setting.core, conn: client };
        match routed {
            Route::One(shard) => {
                let call = Call { command, table, shard, slot: None, args };
                let to = self.map.owner(shard);
                if usize::from(to.0) != at {
                    core.calls[usize::from(to.0)].get_or_insert_with(|| Calls::new(line));
                    // A message carries one connection's commands.
                    let calls = core.calls[usize::from(to.0)].take().expect("put there a line above");
                    let mut calls = if calls.client == line {
                        calls
                    } else {
                        core.outbox.push((to, Message::Calls(calls)));
                        Calls::new(line)
                    };
                    calls.push(&call, op);
                    core.calls[usize::from(to.0)] = Some(calls);
                } else if let Some((reply, lsn)) = core.owner.run(line, op, &call) {
                    core.owner.end_batches();
                    core.held_replies.push((op, shard, lsn, reply));
                    events.push(Event::Ran(op));
                }
            }
            Route::Table => unreachable!("no command here reads keys it does not name"),
            Route::Several(keys) => {
                let owned = Call { command, table, shard: ShardId(0), slot: None, args }.to_owned();
                let is_incomplete = core.owner.context.incomplete().is_node();
                self.gather(at, op, |id, around| {
                    // 0 stands for no client, whose reads go on in a full sync.
                    let id = MultiShardId { conn: if is_incomplete { client + 1 } else { id.conn }, ..id };
                    MultiShardTransaction::command(id, owned, &keys, Protocol::Resp2, around)
                });
            }
        }
    }

    fn gather(
        &mut self,
        at: usize,
        op: u64,
        begin: impl FnOnce(MultiShardId, &CoordinatorContext<'_>) -> MultiShardTransaction,
    ) {
        let core = &mut self.cores[at];
        core.gathers_begun += 1;
        let id = MultiShardId { core: core.owner.context.setting.core, number: core.gathers_begun, conn: 0 };
        let around = CoordinatorContext {
            map: &self.map,
            scope: core.owner.context.scope(TableId(0), u32::MAX),
            tables: TABLES,
            follows: false,
        };
        let gather = begin(id, &around);
        let (map, outbox) = (&self.map, &mut core.outbox);
        gather.start(|shard, step| outbox.push((map.owner(shard), Message::Step(step))));
        core.gathers.insert(id.number, (op, gather));
    }

    fn message(&mut self, at: usize, message: Message, events: &mut Vec<Event>) {
        match message {
            Message::Calls(calls) => self.cores[at].owner.run_all(&calls),
            Message::Answers(answers) => {
                events.extend(answers.into_iter().map(|answer| Event::Replied(answer.seq, answer.reply)));
            }
            Message::Replicated { what, .. } => events.push(Event::Replicated(what)),
            Message::Step(step) => self.cores[at].owner.step(step),
            Message::StepDone(done) => self.step_done(at, done, events),
            Message::Computed { number, computed } => {
                self.advance_gather(at, number, events, |gather, context, send| {
                    gather.computed(computed, context, send)
                });
            }
            Message::Ask { .. }
            | Message::Tell { .. }
            | Message::Monitoring(_)
            | Message::Waited { .. }
            | Message::Paced { .. }
            | Message::Tracking(_)
            | Message::PubSub(_)
            | Message::Relay(_)
            | Message::Waiting(_)
            | Message::Replicate { .. }
            | Message::Configured(_)
            | Message::Slots { .. }
            | Message::Connect { .. }
            | Message::Disconnected(_)
            | Message::Unreachable { .. }
            | Message::Barrier { .. }
            | Message::Assigned { .. }
            | Message::Planned { .. } => {
                unreachable!(
                    "there are no admin requests, subscribers, blocked clients, replicas or large commands here"
                )
            }
        }
    }

    fn step_done(&mut self, at: usize, done: StepDone, events: &mut Vec<Event>) {
        let number = done.gather().number;
        self.advance_gather(at, number, events, |gather, around, send| {
            gather.on_step_done(done, around, send)
        });
    }

    fn advance_gather(
        &mut self,
        at: usize,
        number: u64,
        events: &mut Vec<Event>,
        advance: impl FnOnce(
            &mut MultiShardTransaction,
            &CoordinatorContext<'_>,
            &mut dyn FnMut(ShardId, Step),
        ) -> Next,
    ) {
        let core = &mut self.cores[at];
        let (op, mut gather) = core.gathers.remove(&number).expect("a coordinator outlives its steps");
        let around = CoordinatorContext {
            map: &self.map,
            scope: core.owner.context.scope(TableId(0), u32::MAX),
            tables: TABLES,
            follows: false,
        };
        let (map, outbox) = (&self.map, &mut core.outbox);
        let next = advance(&mut gather, &around, &mut |shard, step| {
            if matches!(step, Step::Commit { .. } | Step::CommitLarge { .. }) {
                events.push(Event::Ordered(op));
            }
            outbox.push((map.owner(shard), Message::Step(step)));
        });
        match next {
            Next::Done(reply) => return events.push(Event::Replied(op, reply)),
            Next::Compute(compute) => {
                let to = core.owner.context.setting.core;
                core.owner.context.jobs.run(true, move || {
                    let message = Box::new(Message::Computed { number, computed: compute.run() });
                    JobResult::Told { to, message }
                });
            }
            Next::Wait => {}
        }
        core.gathers.insert(number, (op, gather));
    }

    /// Ends a turn: sends messages, and the replies that may leave.
    fn deliver(&mut self, at: usize, events: &mut Vec<Event>) {
        let core = &mut self.cores[at];
        for (to, calls) in core.calls.iter_mut().enumerate() {
            core.outbox.extend(calls.take().map(|calls| (CoreId(to as u16), Message::Calls(calls))));
        }
        core.outbox.append(&mut core.owner.context.outgoing);
        let mut committed = Vec::new();
        for (to, message) in core.outbox.drain(..) {
            match &message {
                Message::Answers(answers) => {
                    events.extend(answers.iter().map(|answer| Event::Acknowledgeable(answer.seq, None)));
                }
                Message::StepDone(StepDone::Committed { gather, shard }) => committed.push((*gather, *shard)),
                _ => {}
            }
            self.lanes[at][usize::from(to.0)].push_back(message);
        }
        for (gather, shard) in committed {
            let (op, _) = self.cores[usize::from(gather.core.0)].gathers[&gather.number];
            events.push(Event::Acknowledgeable(op, Some(shard)));
        }
        let core = &mut self.cores[at];
        for finished in core.owner.tasks.take_finished() {
            let Finished { answer, shard, lsn } = finished;
            core.held_replies.push((answer.seq, shard, lsn, answer.reply));
        }
        for (unlogged, upto) in std::mem::take(&mut core.owner.unlogged) {
            let replies = core.held_replies.iter_mut().filter(|(_, shard, ..)| *shard == unlogged);
            replies.for_each(|(_, _, lsn, _)| *lsn = upto.max(*lsn));
        }
        let monotonic_ms = core.owner.context.clock.monotonic_ms();
        for (op, shard, lsn, reply) in std::mem::take(&mut core.held_replies) {
            if lsn <= core.owner.shard(shard).replicable(monotonic_ms) {
                events.push(Event::Replied(op, reply));
            } else {
                core.held_replies.push((op, shard, lsn, reply));
            }
        }
    }

    /// Runs some of the jobs for the pools: syncs and flushes in order, the others in any order.
    pub fn run_jobs(&mut self, random: &mut StdRng) {
        for core in &mut self.cores {
            let files = &core.background[Background::Files as usize];
            let compaction = &core.background[Background::Compaction as usize];
            for any_order in [&core.cold, files, compaction] {
                core.cold_waiting.extend(std::iter::from_fn(|| any_order.next()));
            }
            for _ in 0..random.random_range(0..=core.cold_waiting.len()) {
                core.cold_waiting.swap_remove(random.random_range(0..core.cold_waiting.len()))();
            }
            for kind in [Background::Sync, Background::Seal] {
                while self.now_ms >= core.flush_from_ms
                    && random.random_bool(0.6)
                    && let Some(job) = core.background[kind as usize].next()
                {
                    job();
                }
            }
        }
    }

    /// Simulates slow syncs for one core's logs.
    pub fn stall_flushes(&mut self, at: usize, ms: u64) {
        self.cores[at].flush_from_ms = self.now_ms + ms;
    }

    /// Sets the wall clock of every core, as an operator or NTP might.
    pub fn set_wall_clock(&mut self, now_ms: u64) {
        self.cores.iter_mut().for_each(|core| core.owner.context.clock.set_ms(now_ms));
    }

    /// Sends something to the first shard, as a link to a primary does.
    pub fn replicate(&mut self, what: Replicate) {
        self.cores[0].owner.replicate(LinkId { core: CoreId(0), ticket: 1 }, ShardId(0), what);
    }

    /// Of the first shard.
    pub fn data(&self) -> &Data {
        &self.cores[0].owner.local.of(ShardId(0)).shard.data
    }

    pub fn expired_keys(&self) -> u64 {
        self.cores.iter().map(|core| core.owner.context.stats.expired_keys).sum()
    }

    /// Makes the node a replica, or a primary again.
    pub fn set_replica(&self, is_replica: bool) {
        self.cores.iter().for_each(|core| core.owner.context.published.set_replica(is_replica));
    }

    pub fn set_incomplete(&self, incomplete: Incomplete) {
        self.cores.iter().for_each(|core| core.owner.context.published.incomplete.set(incomplete.clone()));
    }

    pub fn log_ends(&self) -> Vec<u64> {
        self.cores.iter().flat_map(|core| core.owner.log_ends()).map(|end| end.lsn).collect()
    }

    /// How far replicas may read the log of the first shard.
    pub fn published(&self) -> u64 {
        self.cores[0].owner.context.published.upto(ShardId(0)).0
    }

    pub fn is_stable(&self) -> bool {
        self.cores.iter().flat_map(|core| core.owner.local.shards()).all(|shard| shard.is_stable())
    }

    /// The next start reads the log of the first shard from this LSN on.
    pub fn recovery_from(&self) -> u64 {
        self.cores[0].owner.local.of(ShardId(0)).upkeep.sealing.recovery_from().0
    }

    pub fn flush(&mut self, at: usize) {
        self.cores[at].owner.flush_all();
    }

    pub fn core_count(&self) -> usize {
        self.cores.len()
    }

    pub fn core_of(&self, name: &[u8]) -> usize {
        usize::from(self.map.owner(shard_of(&self.map, self.hash, name)).0)
    }

    /// RocksDB's files hold nothing that the log may still lose.
    pub fn check_persisted(&self) {
        for shard in self.cores.iter().flat_map(|core| core.owner.local.shards()) {
            let persisted = shard.data.store.persisted_lsn().expect("the store can be read").unwrap_or(0);
            let durable = shard.stable.upto().0;
            assert!(persisted <= durable, "shard {}: persisted {persisted}, stable {durable}", shard.id.0);
        }
    }
}
