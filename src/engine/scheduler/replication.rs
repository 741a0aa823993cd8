//! A shard's side of replication: records of a primary are logged and made visible, slots are copied in, and the
//! shard is lent to those who copy from it.
//!
//! Requests of the replication thread are done in order, when the shard takes writes. Records that do not continue a
//! slot's history are refused. Knows no socket and no other node.

use super::context::Context;
use super::jobs::{Background, JobResult, MaintenanceEvent};
use super::large_commits::LargeCommit;
use super::local::LocalShard;
use super::messages::{
    LinkId, Message, Replicate, Replicated, ReplicationSnapshot, ShardBatch, SlotPosition,
};
use crate::shard::slot_table::{NONE, SlotState};
use crate::shard::state::Shard;
use haypile_base::limits::REPLICA_TAKEN_PER_TURN_BYTES;
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{FrameMeta, Lsn, Touch, next_term};
use haypile_storage::store::effects::{Adopted, BodyReader, BodyWriter, Operation, Origin, SlotWide, origin};
use haypile_storage::store::{CopiedFiles, Entry, Generation, LiveFiles, NotIngested, Piece};
use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// The requests of the replication thread for one shard, and the copies that come in.
#[derive(Default)]
pub struct ShardReplication {
    queue: VecDeque<(LinkId, Replicate)>,
    /// Slots that are being copied here. No reader sees them.
    copying: FxHashMap<(TableId, Slot), Copying>,
    /// Slots that are to become what the primary has: copies once RocksDB's files hold them, empty ones at once.
    adopting: VecDeque<Adopting>,
    /// Links that were refused something. What else they bring counts on it.
    refused: SmallVec<[u64; 2]>,
    /// Links that wait for a reader of the shard; true: of its hidden slots.
    give_snapshots: Vec<(LinkId, bool)>,
    /// Links that are to get one when files have the log up to this LSN.
    snapshots_after_flush: Vec<(LinkId, Lsn)>,
    /// The last record of each stream that this turn has logged: one answer stands for all before it.
    appended: Vec<Appended>,
}

/// Begins a segment behind a damaged one.
fn leave_segment(local: &mut LocalShard, now_ms: u64) {
    // The room that is left in this one is for deletions. Who cannot read it asks again.
    if local.shard.log_full() {
        return;
    }
    let log = &mut local.shard.log;
    local.upkeep.sealing.leave_log(log.written_or_pending());
    log.begin_segment();
    // The archive waits for it, and the next write may be long in coming. This frame is no record.
    if log.has_capacity() {
        let group = log.begin_group(now_ms, &[]);
        log.abandon_group(group);
    }
}

/// Files that are deleted when this is dropped.
struct Discarded(Option<CopiedFiles>);

impl Drop for Discarded {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(CopiedFiles::discard);
    }
}

/// The record `lsn` of the primary's shard `stream` is logged here at `own`.
pub struct Appended {
    pub from: LinkId,
    pub stream: ShardId,
    pub lsn: u64,
    pub own: Lsn,
}

impl Appended {
    /// Tells the link, as soon as that counts under the `appendfsync` policy.
    pub fn answer(self, local: &mut LocalShard, context: &mut Context) {
        let Appended { from, stream, lsn, own } = self;
        let what = Replicated::Appended { stream, lsn, own: own.0 };
        local.send_when_replicable(message(local.shard.id, from, what), own, context);
    }
}

/// A slot that is being copied here.
struct Copying {
    /// The ticket of the link that copies it.
    link: u64,
    incarnation: Generation,
    rows: u64,
    /// Why the copy has to begin anew: files could not be made of it.
    broken: Option<String>,
}

struct Adopting {
    from: LinkId,
    slots: Vec<SlotPosition>,
    awaits: Awaits,
}

/// What slots wait for that are to become what a primary has.
enum Awaits {
    /// Nothing was copied.
    Nothing,
    /// The last job that makes files of them.
    Files(u64),
    /// The seal after which RocksDB has these.
    Flush(u64),
}

impl ShardReplication {
    pub fn is_quiet(&self) -> bool {
        self.queue.is_empty()
            && self.adopting.is_empty()
            && self.give_snapshots.is_empty()
            && self.snapshots_after_flush.is_empty()
    }

    /// Nobody waits for what this link has asked for: it has ended.
    pub fn is_abandoned(&self, link: LinkId) -> bool {
        self.queue.iter().any(|(from, what)| from.ticket == link.ticket && matches!(what, Replicate::Abandon))
    }

    /// On a full disk, drops what ended links have asked for: it may never be done, and whoever ended them waits for
    /// what follows. All of a link's requests go at once: later ones count on the earlier ones.
    pub fn drop_abandoned(&mut self) {
        let mut ended: SmallVec<[u64; 2]> = SmallVec::new();
        for at in (0..self.queue.len()).rev() {
            let (LinkId { ticket, .. }, what) = &self.queue[at];
            match what {
                Replicate::Abandon => ended.push(*ticket),
                Replicate::Append(_)
                | Replicate::Rewind(_)
                | Replicate::LendFiled { .. }
                | Replicate::Copy { .. }
                | Replicate::Adopt(_)
                    if ended.contains(ticket) =>
                {
                    self.queue.remove(at);
                }
                _ => {}
            }
        }
        let mut adopting = std::mem::take(&mut self.adopting);
        adopting.retain(|waiting| !self.is_abandoned(waiting.from));
        self.adopting = adopting;
    }

    /// Takes a request of the replication thread.
    pub fn take(&mut self, from: LinkId, what: Replicate, local: &mut LocalShard, context: &mut Context) {
        match what {
            Replicate::HoldLog { from, room } => local.shard.log.hold_for_readers(from.map(Lsn), room),
            Replicate::BeginSegment => leave_segment(local, context.clock.now_ms()),
            Replicate::KeepFiles(keep) => {
                let is_settled = local.upkeep.sealing.keep_files(keep);
                let files = is_settled.then(|| LiveFiles::of(local.shard.data.store.reader()));
                answer(local.shard.id, from, Replicated::Files(files), context);
            }
            what => self.queue.push_back((from, what)),
        }
    }

    /// Does as many of the requests as fit a turn; true if there was something to do.
    pub fn advance(&mut self, local: &mut LocalShard, context: &mut Context) -> bool {
        if self.is_quiet() {
            return false;
        }
        if local.shard.is_full() {
            self.drop_abandoned();
        }
        local.shard.data.note_due(local.intake.take_due());
        self.finish_adopting(local, context);
        make_files(local, context);
        let (mut moved, mut room) = (false, REPLICA_TAKEN_PER_TURN_BYTES);
        while room > 0
            && local.large_commits.is_empty()
            && let Some(at) = self.next(self.may_take_copies(local))
            && let Some((from, what)) = self.queue.remove(at)
        {
            let left = match what {
                Replicate::Append(_)
                | Replicate::Copy { .. }
                | Replicate::Rewind(_)
                | Replicate::Adopt(_)
                    if self.refused.contains(&from.ticket) =>
                {
                    None
                }
                Replicate::Append(portions) => self.append(from, portions, &mut room, local, context),
                Replicate::Copy { table, slot, entries } => {
                    self.copy_in(from, (table, slot), entries, local, context)
                }
                Replicate::Rewind(portion) => self.rewind(from, portion, &mut room, local, context),
                other => self.handle_request(from, other, local, context),
            };
            moved |= room < REPLICA_TAKEN_PER_TURN_BYTES || left.is_none();
            if let Some(left) = left {
                self.queue.insert(at, (from, left));
                break;
            }
        }
        self.answer_appended(local, context);
        if local.shard.is_full() {
            self.drop_abandoned();
            self.answer_others(local, context);
        }
        moved
    }

    /// Slots that wait for a seal must not make copies pile up, where that takes long or the disk is full.
    fn may_take_copies(&self, LocalShard { shard, upkeep, intake, .. }: &LocalShard) -> bool {
        const FILES_MAX: usize = 16;
        self.adopting.is_empty()
            || may_append(shard) && intake.bytes() < FILES_MAX * upkeep.sealing.copied_file_bytes(shard)
    }

    /// The place of the next request. Slots that wait for their files hold up only what their own link has asked for since,
    /// but for more copies.
    fn next(&self, takes_copies: bool) -> Option<usize> {
        let (mut waiting, mut abandons) = (SmallVec::<[u64; 4]>::new(), false);
        for (at, (from, what)) in self.queue.iter().enumerate() {
            let may_come = match what {
                _ if self.adopting.is_empty() => true,
                _ if waiting.contains(&from.ticket) => false,
                Replicate::Copy { .. } => takes_copies,
                Replicate::Adopt(_) => true,
                Replicate::Append(_) | Replicate::Abandon => !self.adopts(from),
                Replicate::Rewind(_) => return None,
                // It may come from the link that takes the place of an abandoned one.
                _ => !self.adopts(from) && !abandons,
            };
            if may_come {
                return Some(at);
            }
            waiting.push(from.ticket);
            abandons |= matches!(what, Replicate::Abandon);
        }
        None
    }

    /// What waits for room on the disk holds up only the requests of its own link.
    fn answer_others(&mut self, local: &mut LocalShard, context: &mut Context) {
        let mut waiting: SmallVec<[u64; 4]> = SmallVec::new();
        for (from, what) in std::mem::take(&mut self.queue) {
            let may_pass = match what {
                _ if waiting.contains(&from.ticket) => false,
                Replicate::State | Replicate::Hidden | Replicate::BeginTerm => true,
                // A large record of an ended link must not be logged behind any of the others.
                _ if !local.large_commits.is_empty() => false,
                // It gives room back.
                Replicate::Abandon => true,
                // Slots leave with these, and their roles change.
                Replicate::Adopt(_) | Replicate::Lend { .. } | Replicate::TakeOffice { .. } => {
                    !self.refused.contains(&from.ticket) && !self.adopts(&from)
                }
                _ => false,
            };
            let left = if may_pass { self.handle_request(from, what, local, context) } else { Some(what) };
            if let Some(left) = left {
                if !waiting.contains(&from.ticket) {
                    waiting.push(from.ticket);
                }
                self.queue.push_back((from, left));
            }
        }
    }

    fn adopts(&self, link: &LinkId) -> bool {
        self.adopting.iter().any(|of| of.from.ticket == link.ticket)
    }

    /// Does a request that brings no data, or notes what is to be done later. Gives it back if there is no room for it.
    fn handle_request(
        &mut self,
        from: LinkId,
        what: Replicate,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        let LocalShard { shard, upkeep, intake, .. } = local;
        match what {
            Replicate::TakeOffice { slots, term, anew } => {
                return begin_primary_term(from, slots, (term, anew), local, context);
            }
            Replicate::Adopt(slots) => {
                let copied = slots.iter().filter_map(|at| self.copying.get(&(at.table, at.slot)));
                let copied: FxHashSet<_> = copied.map(|copying| copying.incarnation).collect();
                let awaits =
                    if copied.is_empty() { Awaits::Nothing } else { Awaits::Files(intake.hurry(&copied)) };
                self.adopting.push_back(Adopting { from, slots, awaits });
            }
            Replicate::Abandon => {
                let of_link = |_: &(TableId, Slot), copying: &mut Copying| copying.link == from.ticket;
                for (_, copying) in self.copying.extract_if(of_link) {
                    // A full disk needs their room at once, not with the next seal.
                    let unwanted = intake.forget(copying.incarnation).into_iter();
                    unwanted.for_each(|files| reaper::free(Discarded(Some(files))));
                    shard.data.slots.add_garbage(copying.incarnation);
                }
                self.refused.retain(|link| *link != from.ticket);
                self.snapshots_after_flush.retain(|(link, _)| link.ticket != from.ticket);
            }
            Replicate::State => {
                let positions = shard.data.slots.positions().map(position).collect();
                let upto = shard.log.written_or_pending().0;
                answer(shard.id, from, Replicated::State { positions, upto }, context);
            }
            Replicate::Hidden => {
                let positions = shard.data.slots.hidden().map(position).collect();
                let upto = shard.log.written_or_pending().0;
                answer(shard.id, from, Replicated::State { positions, upto }, context);
            }
            Replicate::Lend { hidden } => self.give_snapshots.push((from, hidden)),
            Replicate::LendFiled { upto } => {
                if upkeep.sealing.persisted() < Lsn(upto) {
                    upkeep.sealing.request();
                }
                self.snapshots_after_flush.push((from, Lsn(upto)));
            }
            Replicate::BeginTerm => {
                let term = begin_term(shard);
                answer(shard.id, from, Replicated::TermBegun(term), context);
            }
            Replicate::HoldLog { .. }
            | Replicate::BeginSegment
            | Replicate::KeepFiles(_)
            | Replicate::Append(_)
            | Replicate::Rewind(_)
            | Replicate::Copy { .. } => {
                unreachable!("the caller handles these")
            }
        }
        None
    }

    /// Logs records and makes them visible as long as there is room. Returns those that are left.
    fn append(
        &mut self,
        from: LinkId,
        mut portions: VecDeque<ShardBatch>,
        room: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        while *room > 0
            && local.large_commits.is_empty()
            && may_append(&local.shard)
            && let Some(portion) = portions.pop_front()
        {
            *room = room.saturating_sub(portion.body.len() + 1);
            let continues = continues(&local.shard, &portion);
            if let Err(why) = continues.and_then(|()| self.log_batch(from, portion, local, context)) {
                self.answer_appended(local, context);
                self.refuse(local.shard.id, from, why, context);
                return None;
            }
        }
        (!portions.is_empty()).then_some(Replicate::Append(portions))
    }

    /// Logs a record that replaces its slots' history and makes it visible. Gives it back if the shard takes no
    /// writes.
    fn rewind(
        &mut self,
        from: LinkId,
        portion: ShardBatch,
        room: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        if !may_append(&local.shard) {
            return Some(Replicate::Rewind(portion));
        }
        *room = room.saturating_sub(portion.body.len() + 1);
        // The answers of earlier records go first: one answer must not stand for records of two histories.
        self.answer_appended(local, context);
        match self.log_batch(from, portion, local, context) {
            Ok(()) => self.answer_appended(local, context),
            Err(why) => self.refuse(local.shard.id, from, why, context),
        }
        None
    }

    /// After a commit: gives waiting links a reader of the shard.
    pub fn give_snapshots(&mut self, local: &LocalShard, context: &mut Context) {
        let LocalShard { shard, upkeep, large_commits, .. } = local;
        let filed =
            self.snapshots_after_flush.extract_if(.., |(_, upto)| *upto <= upkeep.sealing.persisted());
        self.give_snapshots.extend(filed.map(|(to, _)| (to, false)));
        let data = &shard.data;
        let is_whole = data.applied_before.is_none() && large_commits.is_empty() && !shard.log.has_pending();
        if self.give_snapshots.is_empty() || !is_whole {
            return;
        }
        for (to, hidden) in std::mem::take(&mut self.give_snapshots) {
            let of: Vec<_> =
                if hidden { data.slots.hidden().collect() } else { data.slots.positions().collect() };
            let with_data = of.iter().filter(|(.., state)| state.incarnation != NONE);
            let lent = ReplicationSnapshot {
                reader: data.reader(with_data.clone().map(|(.., state)| state.incarnation)),
                slots: with_data.clone().map(|of| (position(*of), of.2.incarnation)).collect(),
                positions: of.iter().map(|of| position(*of)).collect(),
                upto: shard.log.written().0,
                reading: context.readers.begin(),
            };
            answer(shard.id, to, Replicated::Lent(Box::new(lent)), context);
        }
    }

    /// What this link has brought makes no sense, or could not be written. It is going to be abandoned.
    pub fn refuse(&mut self, shard: ShardId, from: LinkId, why: String, context: &mut Context) {
        self.refused.push(from.ticket);
        answer(shard, from, Replicated::Refused(why), context);
    }

    /// Logs a record with the positions that the primary gave it, and makes it visible.
    fn log_batch(
        &mut self,
        from: LinkId,
        portion: ShardBatch,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Result<(), String> {
        let (stream, lsn) = (portion.stream, portion.lsn);
        if portion.is_large() {
            let (shard, body) = (local.shard.id, portion.body.clone());
            let read = move || BodyReader::new(body)?.try_for_each(|operation| operation.map(drop));
            context
                .jobs
                .run(true, move || JobResult::Upkeep { shard, event: MaintenanceEvent::PrimaryRead(read()) });
            local.large_commits.push(LargeCommit::of_shard_batch(portion, from));
            return Ok(());
        }
        let (shard, now_ms) = (&mut local.shard, context.clock.now_ms());
        let operations: Result<Vec<Operation>, _> =
            BodyReader::new(portion.body.clone()).and_then(Iterator::collect);
        let operations = operations.map_err(|error| error.to_string())?;
        let meta = FrameMeta { touches: &portion.touches, txn: None };
        let own = shard.log.append(&meta, now_ms, &[&portion.body]);
        shard.received += 1;
        shard.data.set_positions(&portion.touches);
        if origin(&portion.body) == Some(Origin::COPY) {
            shard.data.note_rewind(own.0);
        }
        for operation in &operations {
            shard.data.show_operation(operation, &portion.touches, own.0, now_ms);
        }
        self.appended.retain(|of| (of.from, of.stream) != (from, stream));
        self.appended.push(Appended { from, stream, lsn, own });
        Ok(())
    }

    /// Answers for all records that this turn has logged.
    fn answer_appended(&mut self, local: &mut LocalShard, context: &mut Context) {
        for appended in std::mem::take(&mut self.appended) {
            appended.answer(local, context);
        }
    }

    /// Takes entries of a slot that is being copied here. Gives them back if there is no room for them now.
    fn copy_in(
        &mut self,
        from: LinkId,
        (table, slot): (TableId, Slot),
        entries: Vec<Entry>,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        let LocalShard { shard, upkeep, intake, .. } = local;
        if !intake.has_capacity(upkeep.sealing.copied_file_bytes(shard)) {
            return Some(Replicate::Copy { table, slot, entries });
        }
        let copying = self.copying.entry((table, slot)).or_insert_with(|| Copying {
            link: from.ticket,
            incarnation: shard.data.slots.reserve(),
            rows: 0,
            broken: None,
        });
        if let Some(why) = copying.broken.clone() {
            self.refuse(shard.id, from, why, context);
            return None;
        }
        copying.rows += entries.iter().filter(|entry| !entry.element).count() as u64;
        let room = |entry: &Entry| entry.key.len() + entry.value.len() + size_of::<Entry>();
        let bytes = entries.iter().map(room).sum();
        intake.take(Piece { incarnation: copying.incarnation, entries }, bytes);
        answer(shard.id, from, Replicated::Copied, context);
        None
    }

    /// Files could not be made of some copies, or RocksDB has refused them: these copies have to begin anew.
    pub fn not_taken(&mut self, shard: ShardId, not_taken: NotIngested) {
        let NotIngested { incarnations, why } = not_taken;
        let why = format!("what was copied could not be written: {why}");
        tracing::warn!(shard = shard.0, why, "a copy has to begin anew");
        let copying = self.copying.values_mut();
        let broken = copying.filter(|copying| incarnations.contains(&copying.incarnation));
        broken.for_each(|copying| copying.broken = Some(why.clone()));
    }

    /// Makes slots what the primary has, in the order in which each link has asked for that.
    fn finish_adopting(&mut self, local: &mut LocalShard, context: &mut Context) {
        for waiting in &mut self.adopting {
            if let Awaits::Files(number) = waiting.awaits
                && local.intake.has_made(number)
            {
                waiting.awaits = Awaits::Flush(local.upkeep.sealing.request());
            }
        }
        for waiting in std::mem::take(&mut self.adopting) {
            // Only on a full disk may one take so long that others have to pass it.
            let is_next = self.adopting.is_empty() || local.shard.is_full() && !self.adopts(&waiting.from);
            if is_next && may_adopt(&waiting, local) {
                self.adopt(waiting, local, context);
            } else {
                self.adopting.push_back(waiting);
            }
        }
    }

    /// Makes slots what the primary has: with the data that was copied, or without any.
    fn adopt(&mut self, waiting: Adopting, local: &mut LocalShard, context: &mut Context) {
        let (copying, shard) = (&mut self.copying, &mut local.shard);
        let Adopting { from, slots, .. } = waiting;
        let broken = |at: &SlotPosition| copying.get(&(at.table, at.slot))?.broken.clone();
        if let Some(why) = slots.iter().find_map(broken) {
            return self.refuse(shard.id, from, why, context);
        }
        for position in &slots {
            let SlotPosition { table, slot, index, term } = *position;
            let copied = copying.remove(&(table, slot));
            let adopted = Adopted {
                incarnation: copied.as_ref().map_or(NONE, |copied| copied.incarnation),
                index,
                term,
                keys_estimate: copied.map_or(0, |copied| copied.rows),
            };
            adopt(shard, (table, slot), adopted, context.clock.now_ms());
        }
        let own = shard.log.written_or_pending();
        let adopted = message(shard.id, from, Replicated::Adopted { own: own.0 });
        local.send_when_replicable(adopted, own, context);
    }
}

/// Has the pool make files of copied entries.
fn make_files(LocalShard { shard, upkeep, intake, .. }: &mut LocalShard, context: &mut Context) {
    while upkeep.sealing.may_make_files()
        && let Some((number, pieces)) = intake.begin(upkeep.sealing.copied_file_bytes(shard))
    {
        let job = shard.data.store.prepare_ingest_job(number, pieces);
        context
            .jobs
            .maintenance(Background::Seal, shard.id, move || MaintenanceEvent::FilesMade(number, job.run()));
    }
}

/// Whether the slots can become visible: RocksDB's files hold what was copied, and there is room to log it.
fn may_adopt(waiting: &Adopting, LocalShard { shard, upkeep, .. }: &LocalShard) -> bool {
    match waiting.awaits {
        Awaits::Nothing => may_empty(shard, waiting.slots.len()),
        Awaits::Files(_) => false,
        Awaits::Flush(seal) => seal <= upkeep.sealing.ended() && may_append(shard),
    }
}

/// Logs that a slot is what a primary has, and makes that visible.
fn adopt(shard: &mut Shard, (table, slot): (TableId, Slot), adopted: Adopted, now_ms: u64) {
    let mut body = Vec::new();
    let wide = SlotWide::Adopt { table, slot, adopted };
    BodyWriter::new(&mut body, Origin::COPY).slot_wide(&wide);
    let touches = [Touch { table, slot, index: adopted.index, term: adopted.term }];
    let lsn = shard.log.append(&FrameMeta { touches: &touches, txn: None }, now_ms, &[&body]).0;
    shard.data.show_operation(&Operation::SlotWide(wide), &touches, lsn, now_ms);
}

/// Whether a record continues the history of each of its slots.
fn continues(shard: &Shard, portion: &ShardBatch) -> Result<(), String> {
    for touch in &portion.touches {
        let next = shard.data.slots.get(touch.table, touch.slot).next_index;
        if next != touch.index {
            return Err(format!(
                "record {} of slot {} of table {} has come where {next} is the next",
                touch.index, touch.slot.0, touch.table.0
            ));
        }
    }
    Ok(())
}

/// Logs the first record of an office. Gives the request back if there is no room for it.
fn begin_primary_term(
    from: LinkId,
    slots: Vec<(TableId, Slot)>,
    (term, anew): (u64, bool),
    local: &mut LocalShard,
    context: &mut Context,
) -> Option<Replicate> {
    let shard = &mut local.shard;
    // A term begins a segment: what is left of the current one does not help.
    let lacks_segment = !may_append(shard) && !shard.lacks_flush_space();
    if lacks_segment || !may_empty(shard, slots.len()) {
        return Some(Replicate::TakeOffice { slots, term, anew });
    }
    let own = shard.open_slots(&slots, term, anew, context.clock.now_ms());
    answer(shard.id, from, Replicated::InOffice { own: own.0 }, context);
    None
}

/// Begins a term for this node's own records, above every term that a slot here has had.
fn begin_term(shard: &mut Shard) -> u64 {
    let newest = shard.data.slots.newest_term();
    let term = next_term(newest.max(shard.log.term()), fastrand::u64(..));
    shard.log.begin_term(term);
    shard.data.slots.set_term(term);
    shard.data.watches.doubt_copies();
    term
}

fn message(shard: ShardId, to: LinkId, what: Replicated) -> (CoreId, Message) {
    (to.core, Message::Replicated { ticket: to.ticket, shard, what })
}

fn answer(shard: ShardId, to: LinkId, what: Replicated, context: &mut Context) {
    context.outgoing.push(message(shard, to, what));
}

fn may_append(shard: &Shard) -> bool {
    shard.accepts_writes() && !shard.lacks_flush_space() && shard.log.has_capacity()
}

/// Whether so many slots may be emptied. A full disk does not prevent that: it is how room is made.
fn may_empty(shard: &Shard, slots: usize) -> bool {
    const RECORD_BYTES: u64 = 256;
    may_append(shard) || shard.is_full() && shard.log.has_capacity_for(slots as u64 * RECORD_BYTES)
}

fn position((table, slot, state): (TableId, Slot, &SlotState)) -> SlotPosition {
    SlotPosition { table, slot, index: state.next_index - 1, term: state.term }
}
