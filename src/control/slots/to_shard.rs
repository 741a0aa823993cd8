//! Moves slots from one shard of this node to another: copies them, catches up from the old shard's log, and
//! switches during a short pause.
//!
//! Until the switch, the data on the new shard is hidden. It gets there as it would on a replica: a copy, an
//! `Adopt` record, and then records with the indexes and terms that the old shard gave them. Replacing
//! `placement.toml` commits the move. If the process ends before that, the hidden data on the new shard is
//! left over; if it ends afterwards, the data on the old shard is. Leftovers are removed through the log of
//! their shard, after each move and at a start.

use super::change::Change;
use super::digest::Digesting;
use super::moves::Moves;
use super::roles::Roles;
use super::steps::{self, Move, MoveFailure, cancelled};
use crate::common::cores::{Answer, Cores};
use crate::common::log_reader::{LogCursor, ReadEnd};
use crate::common::split_records::Indexes;
use crate::full_sync::reader::{self, Chunk};
use crate::full_sync::shared_copy::SharedCopy;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, SlotSet};
use haypile_engine::routing::placement::Placement;
use haypile_engine::routing::topology::Pause;
use haypile_engine::scheduler::messages::{Replicate, Replicated, SlotPosition};
use haypile_replication::protocol::primary::LogRecord;
use haypile_replication::protocol::split::{self, SplitError};
use haypile_replication::protocol::wire::Record;
use haypile_storage::binlog::{Lsn, Txn};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};

/// Moves slots of every table to another shard, from one source shard at a time. `roles` is needed if
/// this node is a replica of some of them.
///
/// # Errors
/// Why not all of them were moved.
pub async fn run(
    moves: &Moves,
    change: &Change,
    roles: Option<&Roles>,
    slots: &SlotSet,
    to: ShardId,
) -> Result<(), String> {
    let map = moves.cores.node.map();
    let mut by_shard: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
    for slot in slots.iter().filter(|slot| map.shard_of(**slot) != to) {
        by_shard.entry(map.shard_of(*slot)).or_default().insert(*slot);
    }
    moves.begin(None, slots, format!("shard {}", to.0));
    invariant!(!moves.between_shards.get(), "one move between shards at a time retains a log");
    moves.between_shards.set(true);
    let mut moved = Ok(());
    for (from, slots) in by_shard {
        moved = steps::run(&mut ToShard::new(moves, change, roles, (from, to), slots), &moves.progress).await;
        if moved.is_err() {
            break;
        }
    }
    moves.between_shards.set(false);
    moves.end(slots, moved)
}

/// Like `run`, for a move that can wait. It is cancelled if another change needs the slots, such as an election.
pub async fn run_giving_way(
    moves: &Moves,
    change: &Change,
    roles: Option<&Roles>,
    slots: &SlotSet,
    to: ShardId,
) -> Result<(), String> {
    /// How soon it notices that another change is waiting.
    const GIVE_WAY: Duration = Duration::from_millis(10);
    let requests = moves.changes.requests();
    let give_way = async {
        loop {
            sleep(GIVE_WAY).await;
            if moves.changes.requests() != requests {
                moves.progress.cancel();
            }
        }
    };
    tokio::select! {
        moved = run(moves, change, roles, slots, to) => moved,
        never = give_way => never,
    }
}

/// Removes the data of slots that lie on another shard, through the log of the shard that has it.
pub async fn tidy(cores: &Cores) {
    for shard in cores.shards() {
        let mut hidden = hidden(cores, shard).await;
        if hidden.is_empty() {
            continue;
        }
        invariant!(
            hidden.iter().all(|at| cores.node.map().shard_of(at.slot) != shard),
            "{shard:?} erases only slots that lie elsewhere"
        );
        hidden.iter_mut().for_each(|at| (at.index, at.term) = (0, 0));
        cores.ask_one(shard, Replicate::Adopt(hidden)).await;
    }
}

/// Positions of the slots that a shard has and that lie on others.
async fn hidden(cores: &Cores, shard: ShardId) -> Vec<SlotPosition> {
    match cores.ask_one(shard, Replicate::Hidden).await {
        Replicated::State { positions, .. } => positions,
        _ => unreachable!("the shard was asked for its state"),
    }
}

/// Abandons `work` when the move is cancelled or the disk stays full, since shards do not respond while they
/// wait for space.
async fn unless_stuck(moves: &Moves, work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let stays_full = async {
        let mut had_space = Instant::now();
        while had_space.elapsed() < limits::SLOT_BLOCKED_WAIT {
            sleep(limits::REPLICA_TICK).await;
            if !moves.cores.published.any_full() {
                had_space = Instant::now();
            }
        }
    };
    tokio::select! {
        biased;
        () = cancelled(&moves.progress) => Err("it was cancelled".into()),
        why = moves.cores.disk_failure() => Err(why),
        done = work => done,
        () = stays_full => Err("no space left on the disk".into()),
    }
}

/// A move of slots from one shard to another.
struct ToShard<'m> {
    cores: &'m Cores,
    moves: &'m Moves,
    change: &'m Change,
    /// Present if this node is a replica of some of the slots.
    roles: Option<&'m Roles>,
    from: ShardId,
    to: ShardId,
    slots: SlotSet,
    /// The placement after the move.
    after: Placement,
    ticket: u64,
    answers: UnboundedReceiver<Answer>,
    /// Reads the old shard's log; `next` is the next LSN to read.
    log: LogCursor,
    next: Lsn,
    /// Last LSN of the old shard's log that was sent to the new shard, and that the new shard has applied.
    given: Lsn,
    has: Lsn,
    /// Where the slots stood when they were paused.
    positions: Vec<SlotPosition>,
    /// The last record of each slot that was passed on without the rest of its command.
    split: Indexes,
}

impl<'m> ToShard<'m> {
    fn new(
        moves: &'m Moves,
        change: &'m Change,
        roles: Option<&'m Roles>,
        (from, to): (ShardId, ShardId),
        slots: SlotSet,
    ) -> ToShard<'m> {
        let cores = &*moves.cores;
        let (ticket, answers) = cores.route();
        ToShard {
            cores,
            moves,
            change,
            roles,
            from,
            to,
            after: cores.node.map().placement().moved(&slots, to),
            slots,
            ticket,
            answers,
            log: LogCursor::new(cores.node.logs[usize::from(from.0)].clone()),
            next: Lsn::ZERO,
            given: Lsn::ZERO,
            has: Lsn::ZERO,
            positions: Vec::new(),
            split: Indexes::new(),
        }
    }

    /// Runs after each read of the old shard's log, and each answer of the new shard.
    fn check(&self) {
        let ToShard { has, given, next, .. } = self;
        invariant!(has <= given, "the new shard has applied only what it was sent: {has:?}, {given:?}");
        invariant!(given < next, "no record is read twice: {given:?}, {next:?}");
    }

    /// Copies the slots from a snapshot to the new shard, where they are hidden.
    async fn copy_snapshot(&mut self) -> Result<(), String> {
        let snapshot =
            self.cores.snapshots(&[self.from].into(), false).await.pop().expect("one shard was asked");
        let upto = Lsn(snapshot.upto);
        let positions = self.of_these(snapshot.positions.clone());
        self.next = upto.next();
        (self.given, self.has) = (upto, upto);
        self.needs_log(upto);
        let log = self.cores.node.log_dir(self.from);
        let shared = SharedCopy::new(Chunk::Failed("it was too slow".into()));
        let (mut chunks, _) = shared.join(positions.clone()).expect("a new copy accepts members");
        let begun = reader::begin(shared, snapshot, None, log, false);
        begun.map_err(|error| format!("starting a thread for the copy: {error}"))?;
        let mut under_way = 0;
        while let Some(chunk) = chunks.next().await {
            match chunk {
                Chunk::Entries { slot: SlotPosition { table, slot, .. }, rows } => {
                    let entries = rows.unpack().map_err(|error| error.to_string())?;
                    self.cores.ask(self.ticket, self.to, Replicate::Copy { table, slot, entries });
                    under_way += 1;
                }
                Chunk::Rewindable(_) | Chunk::Keys { .. } => unreachable!("all of each slot was asked for"),
                Chunk::Done { .. } => {}
                Chunk::Failed(why) => return Err(why),
            }
            while under_way >= limits::REPLICA_COPY_AHEAD {
                self.answer().await?;
                under_way -= 1;
            }
        }
        for _ in 0..under_way {
            self.answer().await?;
        }
        if !positions.is_empty() {
            self.cores.ask(self.ticket, self.to, Replicate::Adopt(positions));
            self.answer().await?;
        }
        Ok(())
    }

    /// Passes records on until the new shard lacks only what is being written now.
    async fn tail_log(&mut self) -> Result<(), String> {
        loop {
            let bytes = self.pass_on()?;
            while self.has < self.given {
                self.answer().await?;
            }
            self.needs_log(self.next);
            if bytes < limits::REPLICA_READ_BYTES {
                self.cores.sync_logs().await;
                return Ok(());
            }
            // Lets the other tasks of this thread run.
            tokio::task::yield_now().await;
        }
    }

    /// Sends the next records of the old shard to the new one. Returns about how many bytes of the log were
    /// read.
    fn pass_on(&mut self) -> Result<usize, String> {
        let published = self.cores.published_upto(self.from);
        if self.next > published {
            return Ok(0);
        }
        let (mut records, mut bytes) = (Vec::new(), 0);
        let read = self.log.read(self.next, limits::REPLICA_READ_BYTES, published, |record| {
            bytes += record.memory_bytes();
            records.push(record);
        });
        match read {
            Ok(ReadEnd::UpTo(lsn)) => self.next = lsn.next(),
            Ok(ReadEnd::Gone) => return Err("the log no longer holds the records it needs".into()),
            Err(error) => {
                self.cores.leave_segment(self.from, &error);
                return Err(format!("reading the log failed: {error}"));
            }
        }
        let mut batches = Vec::new();
        for record in records {
            let Some(record) = self.restrict(record) else { continue };
            let lsn = record.lsn;
            let split = split::split(record, &self.after).map_err(|unfit| match unfit {
                SplitError::Body(error) => format!("record {} cannot be read: {error}", lsn.0),
                SplitError::Copy(_) => "the slots were replaced meanwhile".into(),
            })?;
            batches.extend(split.portions.into_iter().map(|(_, batch)| batch));
            invariant!(lsn > self.given, "records are passed on in order: {lsn:?}, {:?}", self.given);
            self.given = lsn;
        }
        if !batches.is_empty() {
            self.cores.ask(self.ticket, self.to, Replicate::Append(batches.into()));
        }
        self.check();
        Ok(bytes)
    }

    /// Restricts a record to the slots that are moved. None if it does not touch them.
    fn restrict(&mut self, record: LogRecord) -> Option<Record> {
        let LogRecord { lsn, time_ms, mut touches, txn, body } = record;
        let all = touches.len();
        touches.retain(|touch| self.slots.contains(&touch.slot));
        if txn.is_some() || touches.len() < all {
            self.split.extend(touches.iter().map(|touch| ((touch.table, touch.slot), touch.index)));
        }
        let exact = touches.len() == all && !matches!(txn, Some(Txn::Whole { .. }));
        let (stream, parts) = (self.from, SmallVec::new());
        (!touches.is_empty()).then_some(Record { stream, lsn, parts, time_ms, touches, exact, body })
    }

    /// Waits for one answer of the new shard.
    async fn answer(&mut self) -> Result<(), String> {
        let (_, answer) = self.answers.recv().await.expect("the route is still registered");
        match answer {
            Replicated::Copied | Replicated::Adopted { .. } => {}
            Replicated::Appended { lsn, .. } => self.has = self.has.max(Lsn(lsn)),
            Replicated::Refused(why) => return Err(format!("shard {} refuses the data: {why}", self.to.0)),
            Replicated::LacksBase(..) => {
                return Err(format!("shard {} has lost a value that it was sent", self.to.0));
            }
            _ => unreachable!("the new shard is asked for nothing else by this route"),
        }
        self.check();
        Ok(())
    }

    /// Brings the last records over. The positions of the slots are known then.
    async fn last_records(&mut self) -> Result<(), String> {
        let (positions, upto) =
            self.cores.states(&BTreeSet::from([self.from])).await.pop().expect("one shard was asked");
        while self.next <= upto {
            if self.pass_on()? == 0 {
                self.cores.stable_lsns.want(self.from, upto);
                self.cores.wake_shards().await;
            }
        }
        while self.has < self.given {
            self.answer().await?;
        }
        let hidden = hidden(self.cores, self.to).await;
        let positions = self.of_these(positions);
        if positions != self.of_these(hidden) {
            return Err(
                "the slots have different positions on the two shards; tables may have been swapped".into()
            );
        }
        // The records that the new shard is going to write must be of a newer term than the old shard's.
        self.cores.ask_one(self.to, Replicate::BeginTerm).await;
        // Recovery completes transactions according to where slots lie, so no transaction may be incomplete on disk when
        // they move.
        self.cores.sync_logs().await;
        self.positions = positions;
        Ok(())
    }

    fn of_these(&self, mut positions: Vec<SlotPosition>) -> Vec<SlotPosition> {
        positions.retain(|at| self.slots.contains(&at.slot));
        positions.sort_unstable_by_key(|at| (at.table, at.slot));
        positions
    }

    /// Retains the old shard's log from this LSN on.
    fn needs_log(&self, from: Lsn) {
        self.moves.replicas.keep_for_move(Some((self.from, from)));
    }
}

impl Move for ToShard<'_> {
    type Snapshots = (Digesting, Digesting);

    const SLOW: &'static str = "the log";

    async fn copy(&mut self) -> Result<(), String> {
        self.needs_log(self.cores.published_upto(self.from));
        self.moves.replicas.retain_logs();
        unless_stuck(self.moves, self.copy_snapshot()).await
    }

    async fn catch_up(&mut self) -> Result<(), String> {
        unless_stuck(self.moves, self.tail_log()).await
    }

    async fn pause(&mut self) -> Result<bool, String> {
        if !self.change.pause(Pause::ToShard(self.slots.clone())).await {
            return Ok(false);
        }
        // Suspend the links only after the pause has begun: a write that was forwarded to another primary may
        // have been waiting for this node's acknowledgement.
        if let Some(roles) = self.roles {
            roles.suspend_links(&self.slots).await;
        }
        match timeout(limits::SLOT_HOLD_WAIT, self.last_records()).await {
            Ok(done) => done.map(|()| true),
            Err(_) => Ok(false),
        }
    }

    async fn resume(&mut self) {
        self.change.resume().await;
        self.roles.into_iter().for_each(Roles::resume_links);
    }

    async fn take_snapshots(&mut self) -> Option<Self::Snapshots> {
        invariant!(self.has == self.given, "both snapshots have the same records");
        let slots = set::of(self.positions.iter().map(|at| (at.table, at.slot)));
        let digests = &self.moves.digests;
        let (from, to) = (BTreeSet::from([self.from]), BTreeSet::from([self.to]));
        let both = async {
            (
                digests.begin_of(&from, false, slots.clone()).await,
                digests.begin_of(&to, true, slots.clone()).await,
            )
        };
        timeout(limits::SLOT_HOLD_WAIT, both).await.ok()
    }

    async fn compare(&mut self, (old, new): Self::Snapshots) -> Result<(), String> {
        let (old, new) = (old.done().await?, new.done().await?);
        if old == new {
            return Ok(());
        }
        Err(format!("the two shards hold different data: {old} before, {new} now"))
    }

    async fn hand_over(&mut self) -> Result<(), MoveFailure> {
        if self.cores.published.disks.failed_count() > 0 {
            return Err(MoveFailure::Before("a disk has failed".into()));
        }
        invariant!(self.has == self.given, "the new shard has all records before it gets the slots");
        invariant!(
            self.after == self.cores.node.map().placement().moved(&self.slots, self.to),
            "no other slots have changed shards during the move"
        );
        invariant!(
            self.roles.is_none_or(|roles| roles.linked().values().all(|of| of.is_disjoint(&self.slots))),
            "no link goes on writing to the old shard"
        );
        self.cores.split_records.add(&self.split).await.map_err(MoveFailure::Before)?;
        self.change.place(self.after.clone()).await.map_err(MoveFailure::Before)?;
        self.roles.into_iter().for_each(Roles::resume_links);
        Ok(())
    }

    async fn clean_up(&mut self, moved: Result<(), MoveFailure>) -> Result<(), String> {
        self.cores.ask(self.ticket, self.to, Replicate::Abandon);
        self.moves.progress.note_stage("tidy up");
        tidy(self.cores).await;
        self.cores.end_route(self.ticket);
        self.moves.replicas.keep_for_move(None);
        moved.map_err(|(MoveFailure::Before(why) | MoveFailure::Unknown(why))| why)
    }
}
