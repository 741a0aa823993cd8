//! A shard's side of replication: it logs and applies the records of a primary, ingests copied slots, and hands out
//! snapshots for replicas to copy.
//!
//! Requests of the replication thread are handled in order, when the shard accepts writes. A record that does not
//! continue its slot's history is refused. This module knows nothing of sockets or other nodes.

mod bases;
mod damaged_log;
pub(super) mod failed;
mod numbers;
mod read_ahead;
mod records;
mod shares;
mod space;

use super::adoption::adopt;
use super::context::Context;
use super::jobs::{Background, MaintenanceEvent};
use super::large_commits::LargeCommit;
use super::local::LocalShard;
use super::messages::{
    LinkId, Message, Replicate, Replicated, ReplicationSnapshot, ShardBatch, SlotPosition,
};
use super::{relocation, repair};
use crate::shard::call::ClientId;
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::slot_table::{NONE, SlotState};
use crate::shard::state::Shard;
use haypile_base::knobs::Knob;
use haypile_base::limits::REPLICA_TAKEN_PER_TURN_BYTES;
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use haypile_base::sometimes;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{Lsn, next_term};
use haypile_storage::store::effects::Adopted;
use haypile_storage::store::transaction_records::is_of_standby;
use haypile_storage::store::{
    CopiedFiles, Entry, Generation, LiveFiles, NotIngested, Piece, Row, SlotCounts,
};
use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;
use space::{may_append, may_begin_term, may_empty};
use std::collections::VecDeque;

/// The pending requests of the replication thread for one shard, and the slots that are being copied to it.
#[derive(Default)]
pub struct ShardReplication {
    queue: VecDeque<(LinkId, Replicate)>,
    /// Slots that are being copied here. No reader sees them.
    copying: FxHashMap<(TableId, Slot), Copying>,
    /// Slots that are about to adopt the primary's state: copied ones once RocksDB has ingested their files, empty ones
    /// at once.
    adopting: VecDeque<Adopting>,
    /// Links that had a request refused. Their later data depends on it, and is dropped.
    refused: SmallVec<[u64; 2]>,
    /// Links that wait for a snapshot of the shard; true for one of its hidden slots.
    snapshots_wanted: Vec<(LinkId, bool)>,
    /// Links that get a snapshot once the log is flushed up to this LSN.
    snapshots_after_flush: Vec<(LinkId, Lsn)>,
    /// The last record of each stream that this turn has logged. One response covers all records before it.
    appended: Vec<Appended>,
    pub(super) bases: bases::Bases,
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
    /// Responds to the link as soon as the record satisfies the `appendfsync` policy.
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
    expiring_rows: i64,
    /// Why the copy has to restart: its SST files could not be written.
    broken: Option<String>,
}

struct Adopting {
    from: LinkId,
    slots: Vec<SlotPosition>,
    awaits: Awaits,
}

/// What slots wait for before they adopt the primary's state.
enum Awaits {
    /// Nothing was copied.
    Nothing,
    /// The last job that writes SST files for them.
    Files(u64),
    /// The flush that ingests those files.
    Flush(u64),
}

impl ShardReplication {
    pub fn is_quiet(&self) -> bool {
        self.queue.is_empty()
            && self.adopting.is_empty()
            && self.snapshots_wanted.is_empty()
            && self.snapshots_after_flush.is_empty()
    }

    /// Whether this link has ended, so that its requests are no longer awaited.
    pub fn is_abandoned(&self, link: LinkId) -> bool {
        self.queue.iter().any(|(from, what)| from.ticket == link.ticket && matches!(what, Replicate::Abandon))
    }

    /// On a full disk, drops the requests of links that have ended: they may never complete, and the replication thread
    /// waits for later requests. All requests of a link are dropped together, because later ones depend on earlier
    /// ones.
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
        let (id, now_ms) = (local.shard.id, context.clock.now_ms());
        match what {
            Replicate::HoldLog { from, room: extra_bytes } => {
                local.shard.log.hold_for_readers(from.map(Lsn), extra_bytes)
            }
            Replicate::BeginSegment => damaged_log::leave_segment(local, now_ms),
            Replicate::RetireSegment { shard, first } => {
                damaged_log::retire_segment(local, shard, Lsn(first))
            }
            Replicate::KeepFiles(keep) => {
                let is_settled = local.upkeep.sealing.keep_files(keep);
                let files = is_settled.then(|| LiveFiles::of(local.shard.data.store.reader()));
                answer(id, from, Replicated::Files(files), context);
            }
            Replicate::Relocate(step) => {
                let answered = relocation::take(step, local, !self.copying.is_empty());
                context.outgoing.extend(answered.map(|what| message(id, from, what)));
            }
            Replicate::Repair(step) => answer(id, from, repair::take(step, local, now_ms), context),
            Replicate::Pause(pauses) => answer(id, from, numbers::pause(local, pauses), context),
            Replicate::Commit(commit) => local.large_commits.push(LargeCommit::of_replicated(*commit)),
            Replicate::Numbers => answer(id, from, Replicated::Numbers(numbers::of(local)), context),
            Replicate::RecordNames => {
                answer(id, from, Replicated::RecordNames(local.shard.data.slots.record_names()), context)
            }
            Replicate::AppendRun(run) => match run.batches() {
                Ok(batches) => self.take(from, Replicate::Append(batches), local, context),
                Err(error) => self.refuse(id, from, error.to_string(), context),
            },
            Replicate::Append(batches) if local.shard.is_full() => self.join_waiting(from, batches),
            what => self.queue.push_back((from, what)),
        }
    }

    /// On a full disk each turn goes through the queue, so records join those of their link that are waiting.
    fn join_waiting(&mut self, from: LinkId, batches: VecDeque<ShardBatch>) {
        let mut last = self.queue.iter_mut().rev().take_while(|(_, of)| matches!(of, Replicate::Append(_)));
        match last.find(|(link, _)| link.ticket == from.ticket) {
            Some((_, Replicate::Append(waiting))) => waiting.extend(batches),
            _ => self.queue.push_back((from, Replicate::Append(batches))),
        }
    }

    /// Does as many of the requests as fit a turn; true if there was something to do.
    pub fn advance(&mut self, local: &mut LocalShard, context: &mut Context) -> bool {
        if self.is_quiet() && local.open_share.is_none() {
            return false;
        }
        if local.shard.is_full() {
            self.drop_abandoned();
        }
        let _writer = CurrentWriter::is(ClientId { core: context.setting.core, conn: ClientId::PRIMARY });
        local.shard.data.note_due(local.intake.take_due());
        self.finish_adopting(local, context);
        make_files(local, context);
        let mut budget = Knob::ReplicaTakenBytes.lower(REPLICA_TAKEN_PER_TURN_BYTES);
        let mut moved = self.advance_share(&mut budget, local, context);
        while budget > 0
            && local.large_commits.is_empty()
            && let Some(at) = self.next(self.may_take_copies(local))
            && let Some((from, what)) = self.queue.remove(at)
        {
            let left = match what {
                Replicate::Append(_)
                | Replicate::Prepare { .. }
                | Replicate::Copy { .. }
                | Replicate::Rewind(_)
                | Replicate::Adopt(_)
                    if self.refused.contains(&from.ticket) =>
                {
                    None
                }
                other => self.handle_request(from, other, &mut budget, local, context),
            };
            moved |= budget < Knob::ReplicaTakenBytes.lower(REPLICA_TAKEN_PER_TURN_BYTES) || left.is_none();
            if let Some(left) = left {
                self.queue.insert(at, (from, left));
                break;
            }
        }
        self.answer_appended(local, context);
        if self.queue.is_empty() && local.open_share.is_none() {
            self.bases.forget();
        }
        if local.shard.is_full() {
            self.drop_abandoned();
            moved |= self.answer_others(local, context);
        }
        moved
    }

    /// Handles the requests that can overtake: one that waits for disk space holds up only its own link. True if records
    /// were logged.
    fn answer_others(&mut self, local: &mut LocalShard, context: &mut Context) -> bool {
        let (mut waiting, mut budget) = (SmallVec::<[u64; 4]>::new(), REPLICA_TAKEN_PER_TURN_BYTES);
        let mut takes_records = !context.published.needed_though_full.get().is_empty();
        for (from, what) in std::mem::take(&mut self.queue) {
            // As in `next`, no records overtake a rewind.
            takes_records &= !matches!(what, Replicate::Rewind(_));
            let is_free = !self.refused.contains(&from.ticket) && !self.adopts(&from);
            let may_pass = match what {
                _ if waiting.contains(&from.ticket) => false,
                Replicate::State | Replicate::Hidden | Replicate::BeginTerm => true,
                // The requests below must not overtake a large record, which may be of a link that has ended.
                _ if !local.large_commits.is_empty() => false,
                // Abandoning a copy frees disk space.
                Replicate::Abandon => true,
                // Slots must be able to leave the node or change their roles even on a full disk.
                Replicate::Adopt(_) | Replicate::Lend { .. } | Replicate::TakeOffice { .. } => is_free,
                Replicate::Append(_) | Replicate::Prepare { .. } => is_free && takes_records,
                _ => false,
            };
            let left = if may_pass {
                self.handle_request(from, what, &mut budget, local, context)
            } else {
                Some(what)
            };
            if let Some(left) = left {
                if !waiting.contains(&from.ticket) {
                    waiting.push(from.ticket);
                }
                self.queue.push_back((from, left));
            }
        }
        self.answer_appended(local, context);
        budget < REPLICA_TAKEN_PER_TURN_BYTES
    }

    /// While slots wait for a flush, copies must not pile up, since the flush may take long or the disk may be full.
    fn may_take_copies(
        &self,
        LocalShard { shard, upkeep: maintenance, intake: ingest, .. }: &LocalShard,
    ) -> bool {
        const FILES_MAX: usize = 16;
        self.adopting.is_empty()
            || may_append(shard) && ingest.bytes() < FILES_MAX * maintenance.sealing.copied_file_bytes(shard)
    }

    /// The index of the next request to handle. Slots that wait for their files hold up only the later requests of
    /// their own link, except for further copies.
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
                // No other request overtakes an `Abandon`: its link may be the successor of the abandoned one.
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

    fn adopts(&self, link: &LinkId) -> bool {
        self.adopting.iter().any(|of| of.from.ticket == link.ticket)
    }

    /// Handles a queued request, or notes it for later. Returns what is left of it if that has to wait.
    fn handle_request(
        &mut self,
        from: LinkId,
        what: Replicate,
        budget: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        let LocalShard { shard, upkeep: maintenance, intake: ingest, .. } = local;
        match what {
            Replicate::Append(batches) => return self.append(from, batches, budget, local, context),
            Replicate::Prepare { bytes } => return self.prepare(from, bytes, local, context),
            Replicate::Rewind(batch) => return self.rewind(from, batch, budget, local, context),
            Replicate::Copy { table, slot, entries } => {
                return self.copy_in(from, (table, slot), entries, local, context);
            }
            Replicate::TakeOffice { slots, term, anew } => {
                return begin_primary_term(from, slots, (term, anew), local, context);
            }
            Replicate::Adopt(slots) => {
                let copied = slots.iter().filter_map(|at| self.copying.get(&(at.table, at.slot)));
                let copied: FxHashSet<_> = copied.map(|copying| copying.incarnation).collect();
                let awaits =
                    if copied.is_empty() { Awaits::Nothing } else { Awaits::Files(ingest.hurry(&copied)) };
                self.adopting.push_back(Adopting { from, slots, awaits });
            }
            Replicate::Abandon => {
                let of_link = |_: &(TableId, Slot), copying: &mut Copying| copying.link == from.ticket;
                for (_, copying) in self.copying.extract_if(of_link) {
                    sometimes!(CopyAbandoned);
                    // Delete the copy's SST files now: a full disk needs the space before the next flush.
                    let unwanted = ingest.forget(copying.incarnation).into_iter();
                    unwanted.for_each(|files| reaper::free(Discarded(Some(files))));
                    shard.data.slots.add_garbage(copying.incarnation);
                }
                self.refused.retain(|link| *link != from.ticket);
                self.snapshots_after_flush.retain(|(link, _)| link.ticket != from.ticket);
            }
            Replicate::State | Replicate::Hidden => {
                let positions = match what {
                    Replicate::State => shard.data.slots.positions().map(position).collect(),
                    _ => shard.data.slots.hidden().map(position).collect(),
                };
                let upto = shard.log.written_or_pending().0;
                answer(shard.id, from, Replicated::State { positions, upto }, context);
            }
            Replicate::Lend { hidden } => self.snapshots_wanted.push((from, hidden)),
            Replicate::LendFiled { upto } => {
                if maintenance.sealing.persisted() < Lsn(upto) {
                    maintenance.sealing.request();
                }
                self.snapshots_after_flush.push((from, Lsn(upto)));
            }
            Replicate::BeginTerm => {
                let term = begin_term(shard);
                answer(shard.id, from, Replicated::TermBegun(term), context);
            }
            Replicate::HoldLog { .. }
            | Replicate::BeginSegment
            | Replicate::RetireSegment { .. }
            | Replicate::KeepFiles(_)
            | Replicate::Relocate(_)
            | Replicate::Repair(_)
            | Replicate::Pause(_)
            | Replicate::Commit(_)
            | Replicate::AppendRun(_)
            | Replicate::RecordNames
            | Replicate::Numbers => unreachable!("`take` queues none of these"),
        }
        None
    }

    /// After a commit, gives a snapshot of the shard to each link that waits for one.
    pub fn give_snapshots(&mut self, local: &LocalShard, context: &mut Context) {
        let LocalShard { shard, upkeep: maintenance, large_commits, .. } = local;
        let flushed =
            self.snapshots_after_flush.extract_if(.., |(_, upto)| *upto <= maintenance.sealing.persisted());
        self.snapshots_wanted.extend(flushed.map(|(to, _)| (to, false)));
        let data = &shard.data;
        let is_consistent =
            data.applied_before.is_none() && large_commits.is_empty() && !shard.log.has_pending();
        if self.snapshots_wanted.is_empty() || !is_consistent && !shard.has_failed() {
            return;
        }
        for (to, hidden) in std::mem::take(&mut self.snapshots_wanted) {
            let of: Vec<_> =
                if hidden { data.slots.hidden().collect() } else { data.slots.positions().collect() };
            let with_data = of.iter().filter(|(.., state)| state.incarnation != NONE);
            let snapshot = ReplicationSnapshot {
                reader: data.reader(with_data.clone().map(|(.., state)| state.incarnation)),
                slots: with_data.clone().map(|of| (position(*of), of.2.incarnation)).collect(),
                positions: of.iter().map(|of| position(*of)).collect(),
                upto: if shard.has_failed() { context.published.upto(shard.id) } else { shard.log.written() }
                    .0,
                reading: context.readers.begin(),
            };
            answer(shard.id, to, Replicated::Lent(Box::new(snapshot)), context);
        }
    }

    /// Refuses data of this link that is invalid or could not be written. The link will be abandoned.
    pub fn refuse(&mut self, shard: ShardId, from: LinkId, why: String, context: &mut Context) {
        self.refused.push(from.ticket);
        answer(shard, from, Replicated::Refused(why), context);
    }

    /// Takes entries of a slot that is being copied here. Returns them if the ingest buffer is full.
    fn copy_in(
        &mut self,
        from: LinkId,
        (table, slot): (TableId, Slot),
        entries: Vec<Entry>,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        let LocalShard { shard, upkeep: maintenance, intake: ingest, .. } = local;
        if !ingest.has_capacity(maintenance.sealing.copied_file_bytes(shard)) {
            return Some(Replicate::Copy { table, slot, entries });
        }
        let copying = self.copying.entry((table, slot)).or_insert_with(|| Copying {
            link: from.ticket,
            incarnation: shard.data.slots.reserve(),
            rows: 0,
            expiring_rows: 0,
            broken: None,
        });
        if let Some(why) = copying.broken.clone() {
            self.refuse(shard.id, from, why, context);
            return None;
        }
        for row in entries.iter().filter(|entry| !entry.element && !is_of_standby(&entry.key)) {
            shard.data.slots.note_row(copying.incarnation, &row.key, true);
            copying.rows += 1;
            copying.expiring_rows += i64::from(matches!(Row::decode_head(&row.value), Ok((_, Some(_)))));
        }
        let size = |entry: &Entry| entry.key.len() + entry.value.len() + size_of::<Entry>();
        let bytes = entries.iter().map(size).sum();
        ingest.take(Piece { incarnation: copying.incarnation, entries }, bytes);
        answer(shard.id, from, Replicated::Copied, context);
        None
    }

    /// Notes that the SST files of some copies could not be written, or that RocksDB refused them. These copies have to
    /// restart.
    pub fn not_taken(&mut self, shard: ShardId, not_taken: NotIngested) {
        let NotIngested { incarnations: generations, why } = not_taken;
        let why = format!("what was copied could not be written: {why}");
        tracing::warn!(shard = shard.0, why, "a copy has to begin anew");
        let copying = self.copying.values_mut();
        let broken = copying.filter(|copying| generations.contains(&copying.incarnation));
        broken.for_each(|copying| copying.broken = Some(why.clone()));
    }

    /// Lets slots adopt the primary's state, in the order in which each link has requested it.
    fn finish_adopting(&mut self, local: &mut LocalShard, context: &mut Context) {
        for waiting in &mut self.adopting {
            if let Awaits::Files(number) = waiting.awaits
                && local.intake.has_made(number)
            {
                waiting.awaits = Awaits::Flush(local.upkeep.sealing.request());
            }
        }
        for waiting in std::mem::take(&mut self.adopting) {
            // Adoptions keep their order, except on a full disk, where one may wait so long that other links must pass.
            let is_next = self.adopting.is_empty() || local.shard.is_full() && !self.adopts(&waiting.from);
            if is_next && may_adopt(&waiting, local) {
                self.adopt(waiting, local, context);
            } else {
                self.adopting.push_back(waiting);
            }
        }
    }

    /// Lets slots adopt the primary's state: with the data that was copied, or empty.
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
                keys_estimate: copied.as_ref().map_or(0, |copied| copied.rows),
            };
            adopt(shard, (table, slot), adopted, context.clock.now_ms());
            // The `Adopt` record lacks the number of keys with a TTL, so after a crash the slot is counted again.
            if let Some(Copying { expiring_rows: expires, .. }) = copied {
                shard.data.slots.for_write(table, slot).counts = SlotCounts { expires, guesses: 0 };
            }
        }
        let own = shard.log.written_or_pending();
        let adopted = message(shard.id, from, Replicated::Adopted { own: own.0 });
        local.send_when_replicable(adopted, own, context);
    }
}

/// Has the pool write SST files of copied entries.
fn make_files(
    LocalShard { shard, upkeep: maintenance, intake: ingest, .. }: &mut LocalShard,
    context: &mut Context,
) {
    while maintenance.sealing.may_make_files()
        && !shard.is_relocating
        && let Some((number, pieces)) = ingest.begin(maintenance.sealing.copied_file_bytes(shard))
    {
        let job = shard.data.store.prepare_ingest_job(number, pieces);
        context
            .jobs
            .maintenance(Background::Seal, shard.id, move || MaintenanceEvent::FilesMade(number, job.run()));
    }
}

/// Whether the slots can become visible: RocksDB has ingested the copied data, and the log has capacity.
fn may_adopt(waiting: &Adopting, LocalShard { shard, upkeep: maintenance, .. }: &LocalShard) -> bool {
    match waiting.awaits {
        Awaits::Nothing => may_empty(shard, waiting.slots.len()),
        Awaits::Files(_) => false,
        Awaits::Flush(flush) => flush <= maintenance.sealing.ended() && may_append(shard),
    }
}

/// Logs the first record of this node's term as the primary of these slots. Returns the request if the disk has no
/// space for it.
fn begin_primary_term(
    from: LinkId,
    slots: Vec<(TableId, Slot)>,
    (term, anew): (u64, bool),
    local: &mut LocalShard,
    context: &mut Context,
) -> Option<Replicate> {
    let shard = &mut local.shard;
    if !may_begin_term(shard, slots.len()) {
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

fn position((table, slot, state): (TableId, Slot, &SlotState)) -> SlotPosition {
    SlotPosition { table, slot, index: state.next_index - 1, term: state.term }
}
