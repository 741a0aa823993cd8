//! One shard: its RocksDB, its log, its slots and its data in memory. It is built and used on one core.
//!
//! A turn has two steps here: handlers produce effects (`run`), and then the log is written (`commit`). `replicable`
//! says how much of the log replicas may receive, and `acknowledgeable` which replies may be sent. This module knows
//! nothing of sockets or other shards.

mod admission;

use super::call::Call;
use super::data::Data;
use super::encoded::ShardWork;
use super::flush_space::FlushSpace;
use super::invariants;
use super::latch::{LatchHolder, Latches};
use super::stable::StableLsn;
use super::view::TurnView;
use super::write_batch::{EndedBatch, WriteBatch};
use bytes::Bytes;
use haypile_base::config::Fsync;
use haypile_base::error::{ClientError, Fault, Stop};
use haypile_base::invariant;
use haypile_base::keyevent::Classes;
use haypile_base::knobs;
use haypile_base::metrics::CoreStats;
use haypile_base::metrics::micros::Micros;
use haypile_base::metrics::shard::LogCounters;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_commands::command::execute::Executed;
use haypile_commands::command::flag;
use haypile_commands::program::block::Mark;
use haypile_storage::binlog::{FrameMeta, Lsn, Touch, Txn, Writer, renewed_term};
use haypile_storage::store::effects::{
    BodyError, BodyReader, BodyWriter, Operation, Origin, SlotWide, has_patches,
};
use haypile_storage::store::tx::{Effect, OwnChanges, Scope};
use haypile_storage::store::{ElementParts, FetchedValue, Wanted};
use smallvec::SmallVec;
use std::collections::BTreeSet;

pub use admission::AcceptedWrites;
pub(crate) use admission::{Admission, Room, WriteKind};

/// Under `appendfsync everysec`, replies begin to wait for the disk when a record is older than this and not stable.
const EVERYSEC_WAIT_MS: u64 = 1000;

pub struct Shard {
    pub id: ShardId,
    pub data: Data,
    pub log: Writer,
    pub latches: Latches<LatchHolder>,
    pub stable: StableLsn,
    /// The number of records that came from other nodes since the start.
    pub received: u64,
    fsync: Fsync,
    /// With `consensus-level`, enough replicas have the log up to here. None if no replica has to acknowledge.
    acknowledged: Option<Lsn>,
    /// The last record that concerns a table whose writes need replicas. It is kept only while `acknowledged` is set.
    needs_replicas_upto: Lsn,
    /// The body of the record that is being made; kept for its allocation.
    body: Vec<u8>,
    /// The scratch space of the running command; kept for its allocation.
    changes: OwnChanges,
    pub(crate) batch: WriteBatch,
    /// The last attempt to prepare a log segment failed.
    log_full: bool,
    pub flush_room: FlushSpace,
    /// The disk has no space to flush the memtables, or none without the reserve of `FlushSpace`.
    lacks_flush_space: bool,
    /// A deletion on a full disk is not flushed yet.
    frees_space: bool,
    pub(crate) room: Room,
    pub counters: LogCounters,
    pub sync_times: Micros,
    /// Its files are about to move to another disk, so RocksDB is given no new ones.
    pub is_relocating: bool,
    /// The cluster takes a cut, so no commit begins.
    pub(crate) is_paused: bool,
    has_failed: bool,
}

/// What a command did, when it ran to its end.
pub struct Ran {
    pub reply: Reply,
    /// The reply may leave once the log is acknowledgeable up to here.
    pub lsn: Lsn,
}

/// Why a command stopped early, and which of its data was not in memory.
pub struct Halted {
    pub stop: Stop,
    pub wanted: Option<Wanted>,
}

impl Shard {
    pub fn new(
        id: ShardId,
        data: Data,
        log: Writer,
        stable: StableLsn,
        fsync: Fsync,
        flush_space: FlushSpace,
    ) -> Shard {
        let mut shard = Shard {
            id,
            data,
            log,
            latches: Latches::default(),
            stable,
            received: 0,
            fsync,
            acknowledged: None,
            needs_replicas_upto: Lsn::ZERO,
            body: Vec::new(),
            changes: OwnChanges::default(),
            batch: WriteBatch::default(),
            log_full: false,
            flush_room: flush_space,
            lacks_flush_space: false,
            frees_space: false,
            room: Room::Enough,
            counters: LogCounters::default(),
            sync_times: Micros::default(),
            is_relocating: false,
            is_paused: false,
            has_failed: false,
        };
        shard.set_fsync(fsync);
        shard
    }

    pub fn set_fsync(&mut self, fsync: Fsync) {
        // After a failure, only what was stable before may be acknowledged.
        self.fsync = if self.has_failed { Fsync::Always } else { fsync };
        self.update_reads_wait();
    }

    /// Whether its disk has failed. Its files are then never written again, and its keys are not served.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether the next turn has something to write.
    pub fn has_unwritten(&self) -> bool {
        !self.has_failed && self.log.has_pending()
    }

    pub fn fail(&mut self) {
        (self.has_failed, self.log_full, self.lacks_flush_space) = (true, false, false);
        self.set_fsync(Fsync::Always);
    }

    /// Like `acknowledgeable`, but nothing waits for a log that has failed.
    pub fn decided(&self, monotonic_ms: u64) -> Lsn {
        if self.has_failed { Lsn(u64::MAX) } else { self.acknowledgeable(monotonic_ms) }
    }

    /// With `consensus-level`, sets how far enough replicas have the log. None if no replica has to acknowledge.
    pub fn set_acknowledged(&mut self, acknowledged: Option<Lsn>) {
        if acknowledged.is_some() && self.acknowledged.is_none() {
            // After a start or a promotion it is not yet known which of the last records enough replicas have.
            self.data.wide = self.log.written_or_pending().0;
            self.needs_replicas_upto = self.log.written_or_pending();
        }
        self.acknowledged = acknowledged;
        self.update_reads_wait();
    }

    pub fn acknowledged(&self) -> Option<Lsn> {
        self.acknowledged
    }

    pub(crate) fn needs_replicas_upto(&self) -> Lsn {
        self.needs_replicas_upto
    }

    pub(crate) fn note_needs_replicas(&mut self, lsn: Lsn) {
        self.needs_replicas_upto = self.needs_replicas_upto.max(lsn);
    }

    fn update_reads_wait(&mut self) {
        self.data.reads_wait =
            self.fsync == Fsync::Always || self.acknowledged.is_some() || self.log.is_held_up();
    }

    pub fn fsync(&self) -> Fsync {
        self.fsync
    }

    /// Whether the disk has no space for new SST files. Writes then stay in memory.
    pub fn lacks_flush_space(&self) -> bool {
        self.lacks_flush_space
    }

    pub fn set_lacks_flush_space(&mut self, lacks: bool) {
        self.lacks_flush_space = lacks;
    }

    /// Whether a deletion on a full disk is not flushed yet.
    pub fn frees_space(&self) -> bool {
        self.frees_space
    }

    /// Notes that a flush has begun, and with it a new memtable.
    pub fn note_flush_begun(&mut self) {
        self.frees_space = false;
    }

    /// The last attempt to prepare a log segment failed.
    pub fn log_full(&self) -> bool {
        self.log_full
    }

    pub fn set_log_full(&mut self, full: bool) {
        self.log_full = full;
    }

    /// Runs a command's handler. If it succeeds, its effects become part of the turn. They may be in an open write
    /// batch, so only another call of this function may come before `end_batch`. `fetched` is what was read from disk
    /// for the command since a flush last began or ended.
    pub fn run(
        &mut self,
        call: &Call<'_>,
        scope: Scope,
        stats: &mut CoreStats,
        fetched: Option<&FetchedValue>,
    ) -> Result<Ran, Halted> {
        if !self.batch.continues_with(call) {
            self.end_batch();
        } else if let Some(ran) = self.run_at_end(call, &scope) {
            return Ok(ran);
        }
        self.batch.settle();
        let mut view = TurnView {
            series: &self.batch,
            store: &self.data.store,
            slots: &self.data.slots,
            hot: &mut self.data.hot,
            watches: &self.data.watches,
            latches: &self.latches,
            ready: &self.data.waiters.ready,
            waiters: &self.data.waiters,
            odds: &mut self.data.odds,
            element_odds: &mut self.data.element_odds,
            has_read_sorted_set: false,
            brought: fetched,
            reads_wait: self.data.reads_wait,
            wide: self.data.wide,
            read: None,
            wanted: None,
            seen: self.batch.lsn().filter(|_| self.data.reads_wait).map_or(0, |lsn| lsn.0),
            now_s: (scope.now_ms / 1000) as u32,
        };
        let (command, changes) = (call.command, &mut self.changes);
        let Executed { reply, mut effects, look_ups, .. } =
            command.execute_into(None, changes, &mut view, scope, &call.args);
        view.cache_read(&effects);
        let seen = Lsn(view.seen);
        let reply = match reply {
            Ok(reply) => reply,
            Err(stop) => return Err(Halted { stop, wanted: view.wanted }),
        };
        if self.refuses(&effects, !call.command.spec.has(flag::DENYOOM) | self.changes.only_removes) {
            return Ok(Ran { reply: Reply::Error(ClientError::DISK_FULL), lsn: seen });
        }
        stats.note_look_ups(look_ups);
        if effects.is_empty() {
            return Ok(Ran { reply, lsn: seen });
        }
        let lsn = self.add(&mut effects, call, scope.now_ms);
        self.changes.reuse(effects);
        Ok(Ran { reply, lsn })
    }

    /// Like `run`, for a command of an open write batch that needs no handler.
    fn run_at_end(&mut self, call: &Call<'_>, scope: &Scope) -> Option<Ran> {
        let is_short_of_space = self.log_full || self.lacks_flush_space || self.room != Room::Enough;
        if scope.notify != Classes::NONE || scope.full.is_some() || is_short_of_space {
            return None;
        }
        let written = |slot, version, sub: &[u8]| {
            let generation = self.data.slots.get(call.table, slot).incarnation;
            self.data.hot.element(ElementParts {
                incarnation: generation,
                name: call.args.get(1),
                version,
                sub,
            })?
        };
        let (reply, lsn) = self.batch.run_at_end(call, &self.log, written)?;
        Some(Ran { reply, lsn })
    }

    /// Starts recording the changes of a key, for WATCH.
    pub fn watch(
        &mut self,
        client: u64,
        (table, name): (TableId, &Bytes),
        slot: Slot,
        moves: bool,
        now_ms: u64,
    ) -> Mark {
        let data = &mut self.data;
        data.watches.add(client, (table, name.clone()), (self.id, slot), moves);
        if !moves {
            data.watches.note_begin(table, name, self.log.written_or_pending().0);
        }
        // A large commit that is being applied counts as earlier than the watch, but the row may not show it yet.
        let row = data
            .peek_row(data.slots.get(table, slot).incarnation, name)
            .filter(|_| data.applied_before.is_none());
        let unknown_at_ms = if row.is_none() { now_ms } else { 0 };
        if row.is_none() {
            data.watches.note_unknown(table, name);
        }
        // An expired row no longer exists, and its deletion is no change. A row that is not in memory may exist.
        let row = row.map(|row| row.filter(|row| !row.expired(now_ms)));
        let expire_ms = row.as_ref().and_then(|row| row.as_ref()?.expire_ms).unwrap_or(0);
        Mark {
            shard: self.id,
            lsn: self.log.written_or_pending().0,
            existed: row.is_none_or(|row| row.is_some()),
            expire_ms,
            unknown_at_ms,
        }
    }

    /// Makes a command's effects part of the turn, in a write batch if they fit one.
    fn add(&mut self, effects: &mut Vec<Effect>, call: &Call<'_>, now_ms: u64) -> Lsn {
        // Blocked clients are served before the next command.
        let is_awaited = effects.last().is_some_and(|last| self.data.waiters.awaits(&last.name));
        if !is_awaited && let Some(lsn) = self.batch.take(effects, call, &self.log, now_ms) {
            return lsn;
        }
        if self.batch.is_open() {
            self.end_batch();
            return self.add(effects, call, now_ms);
        }
        self.join(effects, call.command.origin(), now_ms)
    }

    /// Logs the open write batch, if there is one, and makes its changes visible to all commands.
    #[inline]
    pub fn end_batch(&mut self) {
        if self.batch.is_open() {
            self.log_batch();
        }
    }

    fn log_batch(&mut self) {
        let Some(mut ended) = self.batch.end() else { return };
        let EndedBatch { ref effects, origin, lsn, now_ms, .. } = ended;
        let logged = self.log_effects(effects, origin, now_ms);
        assert_eq!(logged, lsn, "replies wait for the LSN that the batch has promised");
        let logged = ended.effects.len();
        let visible = ended.visible();
        self.data.note_unseen(logged - visible.len());
        self.data.show_all(visible, lsn.0, now_ms);
        if knobs::are_on() {
            invariants::check_batch(&self.body, &std::mem::take(&mut self.batch.written));
            invariants::check_record(&self.data, &self.body, &ended.effects, lsn.0);
        }
        self.batch.reuse(ended.effects);
    }

    /// Makes a command's effects part of the turn: appends them to the log's buffer and makes them visible to later
    /// commands. Returns their LSN.
    pub fn join(&mut self, effects: &[Effect], origin: Origin, now_ms: u64) -> Lsn {
        let lsn = self.log_effects(effects, origin, now_ms);
        self.data.show_all(effects, lsn.0, now_ms);
        if knobs::are_on() {
            invariants::check_record(&self.data, &self.body, effects, lsn.0);
        }
        lsn
    }

    fn log_effects(&mut self, effects: &[Effect], origin: Origin, now_ms: u64) -> Lsn {
        self.frees_space |= self.is_full();
        let touches = self.touch(effects);
        self.body.clear();
        self.data.encode(effects, origin, &mut self.body);
        let meta = FrameMeta { touches: &touches, txn: None };
        let lsn = self.log.append(&meta, now_ms, &[&self.body]);
        // The checks of a record compare whole values. Each patch was checked when it was made.
        if knobs::are_on() && has_patches(&self.body) {
            self.body.clear();
            BodyWriter::new(&mut self.body, origin).effects(effects);
        }
        lsn
    }

    /// Like `join`, for this shard's share of a multi-shard transaction or of a command on entire tables. `others` are
    /// the shares of the other shards, which a commit record also carries.
    pub fn join_work(
        &mut self,
        work: &ShardWork,
        others: &[&ShardWork],
        txn: Option<Txn>,
        now_ms: u64,
    ) -> Lsn {
        assert!(!self.batch.is_open(), "the next LSN is promised to the open write batch");
        self.frees_space |= self.is_full();
        let touches = self.touch_operations(&work.operations);
        self.body.clear();
        let takes_patches = self.data.takes_patches(&work.operations);
        let mut body = BodyWriter::new(&mut self.body, work.origin);
        for operation in [work].iter().chain(others).flat_map(|work| work.logged(takes_patches)) {
            body.operation(operation);
        }
        let meta = FrameMeta { touches: &touches, txn: txn.as_ref() };
        let lsn = self.log.append(&meta, now_ms, &[&self.body]);
        for operation in &work.operations {
            self.data.show_operation(operation, &touches, lsn.0, now_ms);
        }
        lsn
    }

    /// Logs one of the two empty participant records that enclose this shard's share of a primary's records.
    pub(crate) fn log_bound_of_share(&mut self, commit: (ShardId, Lsn), number: u64, now_ms: u64) -> Lsn {
        let nothing = ShardWork { origin: Origin::TRANSACTION, operations: Vec::new() };
        let txn = Txn::Part { home: commit.0, home_lsn: commit.1, number };
        self.join_work(&nothing, &[], Some(txn), now_ms)
    }

    /// The operations of a primary's record.
    pub(crate) fn decode_replicated(&self, body: &Bytes) -> Result<Vec<Operation>, BodyError> {
        let operations: Vec<Operation> = BodyReader::new(body.clone()).and_then(Iterator::collect)?;
        // Once it is logged, such a record would also stop every later start.
        if operations.iter().any(
            |of| matches!(of, Operation::Effect(of) | Operation::Patch(of) if !self.data.slots.has(of.slot)),
        ) {
            return Err(BodyError("it writes a slot that cannot exist"));
        }
        Ok(operations)
    }

    /// Logs a record with the positions that a primary gave it, and makes it visible. `operations` are those of `body`,
    /// with its patches applied.
    pub(crate) fn join_replicated(
        &mut self,
        touches: &[Touch],
        body: &[u8],
        operations: &[Operation],
        now_ms: u64,
    ) -> Lsn {
        self.frees_space |= self.is_full();
        // A full disk takes a primary's records by the size that they have.
        let whole = has_patches(body)
            .then(|| self.data.encode_replicated(body, operations, self.log.has_capacity()))
            .flatten();
        let lsn =
            self.log.append(&FrameMeta { touches, txn: None }, now_ms, &[whole.as_deref().unwrap_or(body)]);
        self.received += 1;
        self.data.set_positions(touches);
        self.data.note_if_rewind(body, lsn.0);
        for operation in operations {
            self.data.show_operation(operation, touches, lsn.0, now_ms);
        }
        lsn
    }

    /// In a cluster: begins this node's term as the primary of slots, with a record that touches them and changes
    /// nothing. Slots that already have a record of this epoch are skipped. With `anew` they get a later term instead,
    /// since records of the old one may be lost. Returns the end of the log.
    pub fn open_slots(&mut self, slots: &[(TableId, Slot)], term: u64, anew: bool, now_ms: u64) -> Lsn {
        const SLOTS_OF_A_RECORD: usize = 512;
        let epoch = |term: u64| term >> TERM_CHANCE_BITS;
        let term_of = |(table, slot): &(TableId, Slot)| self.data.slots.get(*table, *slot).term;
        let term = match slots.iter().map(term_of).max() {
            Some(last) if anew && last >= term => renewed_term(last, fastrand::u64(..)),
            _ => term,
        };
        let is_new = |slot: &&(TableId, Slot)| anew || epoch(term_of(slot)) != epoch(term);
        let new: Vec<(TableId, Slot)> = slots.iter().filter(is_new).copied().collect();
        new.iter().for_each(|(table, slot)| self.data.slots.begin_term(*table, *slot, term));
        if !new.is_empty() && term > self.log.term() {
            self.log.begin_term(term);
        }
        for some in new.chunks(SLOTS_OF_A_RECORD) {
            let touches = self.touch_slots(some.iter().copied().collect(), &[]);
            self.body.clear();
            BodyWriter::new(&mut self.body, Origin::SERVER);
            self.log.append(&FrameMeta { touches: &touches, txn: None }, now_ms, &[&self.body]);
        }
        // What the former primaries wrote counts as confirmed only together with these records.
        self.note_needs_replicas(self.log.written_or_pending());
        self.log.written_or_pending()
    }

    /// Ends the turn for this shard: writes its log. After an error it must never be written again.
    pub fn commit(&mut self, monotonic_ms: u64) -> Result<(), Fault> {
        assert!(!self.batch.is_open(), "a write batch ends before the turn does");
        invariant!(!self.has_failed, "the log on a failed disk is never written again");
        if self.log.has_pending() {
            let before = self.log.written().0;
            let written = self.log.write().map_err(|error| Fault::new("writing the log", error))?;
            self.log.written_at(monotonic_ms);
            self.update_reads_wait();
            let counters = &mut self.counters;
            counters.writes += 1;
            counters.frames += self.log.written().0 - before;
            counters.bytes += written.bytes;
            counters.write_max_us = counters.write_max_us.max(written.micros);
        }
        Ok(())
    }

    /// The LSN up to which writes may be acknowledged to clients: they are replicable, and enough replicas have them.
    pub fn acknowledgeable(&self, monotonic_ms: u64) -> Lsn {
        let replicable = self.replicable(monotonic_ms);
        self.acknowledged.map_or(replicable, |upto| replicable.min(upto))
    }

    /// The LSN up to which the log satisfies the `appendfsync` policy. Replicas are sent nothing beyond it.
    pub fn replicable(&self, monotonic_ms: u64) -> Lsn {
        match self.fsync {
            Fsync::No => self.log.written(),
            Fsync::Everysec if !self.is_sync_late(monotonic_ms) => self.log.written(),
            Fsync::Everysec | Fsync::Always => self.stable.upto(),
        }
    }

    #[inline]
    fn is_sync_late(&self, monotonic_ms: u64) -> bool {
        let since = [self.log.unsynced_since_ms(), self.stable.open_since_ms()];
        since.into_iter().flatten().any(|since| monotonic_ms >= since + EVERYSEC_WAIT_MS)
    }

    /// Whether the record at `lsn` is replicable by the end of this turn, unless the disk turns out to be full.
    pub(crate) fn is_replicable_once_written(&self, lsn: Lsn, monotonic_ms: u64) -> bool {
        let needs_sync = match self.fsync {
            Fsync::No => false,
            Fsync::Everysec => self.is_sync_late(monotonic_ms),
            Fsync::Always => true,
        };
        !needs_sync && !self.log.is_held_up() || lsn <= self.replicable(monotonic_ms)
    }

    /// Updates how far the log is stable. Readers no longer wait for rows that were written before.
    pub fn advance_stable(&mut self) {
        self.stable.advance(self.log.durable());
    }

    /// The log is stable as far as it is written.
    pub fn is_stable(&self) -> bool {
        self.stable.upto() == self.log.written()
    }

    /// The slots of these effects, each once and ascending, with the position that the record takes in each.
    fn touch(&mut self, effects: &[Effect]) -> SmallVec<[Touch; 2]> {
        let mut touches: SmallVec<[Touch; 2]> = SmallVec::new();
        let mut last: Option<(TableId, Slot)> = None;
        for effect in effects {
            let at = (effect.table, effect.slot);
            if last != Some(at) {
                last = Some(at);
                touches.push(Touch { table: at.0, slot: at.1, index: 0, term: 0 });
            }
        }
        if touches.len() > 1 {
            touches.sort_unstable_by_key(|touch| (touch.table, touch.slot));
            touches.dedup_by_key(|touch| (touch.table, touch.slot));
        }
        self.number(&mut touches);
        touches
    }

    fn touch_operations(&mut self, operations: &[Operation]) -> SmallVec<[Touch; 2]> {
        let (mut slots, mut tables) = (SmallVec::<[_; 2]>::new(), Vec::new());
        for operation in operations {
            match operation {
                Operation::Effect(effect) | Operation::Patch(effect) => {
                    slots.push((effect.table, effect.slot))
                }
                Operation::SlotWide(wide) => tables.push(wide),
            }
        }
        self.data.slots.check_written(slots.iter().copied());
        self.touch_slots(slots, &tables)
    }

    /// Like `touch`. `slots`: those of the record's effects; `tables`: what it does to whole tables.
    pub fn touch_slots(
        &mut self,
        mut slots: SmallVec<[(TableId, Slot); 2]>,
        tables: &[&SlotWide],
    ) -> SmallVec<[Touch; 2]> {
        let mut swapped: Vec<TableId> = Vec::new();
        for wide in tables {
            match wide {
                SlotWide::Adopt { table, slot, .. } => slots.push((*table, *slot)),
                SlotWide::Flush { table, slots: ranges } => {
                    let used = self.data.slots.used(*table).map(|(slot, _)| slot);
                    let inside = used.filter(|slot| ranges.iter().any(|range| range.holds(*slot)));
                    slots.extend(inside.map(|slot| (*table, slot)));
                }
                SlotWide::SwapTables { a, b, .. } => swapped.extend([*a, *b]),
            }
        }
        if !swapped.is_empty() {
            // The slots that are touched in both tables are swapped, here and on replicas. That includes slots that are
            // being moved to this shard, because the move must notice that they have changed.
            let filled = swapped.iter().flat_map(|of| self.data.slots.filled(*of)).map(|(slot, _)| slot);
            let written = slots.iter().filter(|(table, _)| swapped.contains(table)).map(|(_, slot)| *slot);
            let both: BTreeSet<Slot> = filled.chain(written).collect();
            slots.extend(swapped.iter().flat_map(|table| both.iter().map(|slot| (*table, *slot))));
        }
        slots.sort_unstable();
        slots.dedup();
        let touch = |(table, slot)| Touch { table, slot, index: 0, term: 0 };
        let mut touches: SmallVec<[Touch; 2]> = slots.into_iter().map(touch).collect();
        self.number(&mut touches);
        touches
    }

    /// Gives each touch the slot's next index, and the term.
    fn number(&mut self, touches: &mut [Touch]) {
        for touch in touches {
            (touch.index, touch.term) = self.data.slots.take_index(touch.table, touch.slot);
        }
    }
}
