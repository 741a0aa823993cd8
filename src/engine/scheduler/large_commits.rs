//! Commits that are too large for one turn. They are encoded on the pool, logged as one group of frames over several
//! turns, and then made visible in pieces. Their keys stay latched throughout.
//!
//! The frame that ends the group is the commit point. Until the last piece is applied, a flush claims to cover only the
//! log before that frame, so that recovery after a crash replays the entire record.

use super::commit_records::{CommitRecord, CommitRecords, ParticipantRecordWork};
use super::context::Context;
use super::maintenance::Maintenance;
use super::messages::replication::{ReplicatedCommit, Share};
use super::messages::{ClientId, LinkId, MultiShardId, ParticipantWork, ShardBatch};
use crate::shard::data::Data;
use crate::shard::encoded::{Encoded, size_bytes};
use crate::shard::state::{Shard, WriteKind};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::{COMMIT_CAPACITY_BYTES, COMMIT_PIECE_BYTES, COMMIT_PIECE_OPS};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{FrameMeta, Group, Lsn, Participant, Touch, Txn};
use haypile_storage::store::effects::{BodyReader, Operation, SlotWide};
use haypile_storage::store::tx::{Change, Effect};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// A logged commit waits at most so long for room within `max_disk_bytes`. Until it is applied and flushed, its pin
/// keeps compaction from freeing what was evicted meanwhile.
const APPLY_ROOM_WAIT_MS: u64 = 500;

/// What a large commit belongs to, which decides where its completion is reported.
pub enum CommitOf {
    /// A command on this shard alone, which has run on the pool.
    Task { id: usize, reply: Reply },
    /// A multi-shard transaction of which this shard is the coordinator shard, or the only shard that it writes.
    Home { gather: MultiShardId, parts: Vec<ParticipantWork<Encoded>> },
    /// A multi-shard transaction in which this shard is a participant.
    Part { gather: MultiShardId, home: ShardId, home_lsn: Lsn, number: u64 },
    /// A record of this node's primary, with the positions that the primary gave it. `is_committed`: it is part of a
    /// `Share`.
    Primary { from: LinkId, stream: ShardId, lsn: u64, touches: SmallVec<[Touch; 2]>, is_committed: bool },
    /// The commit record for records of this node's primary. It changes nothing itself.
    Replicated { id: MultiShardId, shares: Vec<Share> },
}

enum Stage {
    /// The pool is checking whether the record of a primary can be decoded.
    Unread,
    Waiting,
    /// `logged`: bytes of the body that are in the log.
    Logging {
        group: Group,
        logged: usize,
    },
    /// Completely logged at `lsn`; `left` of this shard's operations are not visible yet.
    Applying {
        lsn: Lsn,
        touches: Vec<Touch>,
        left: usize,
        operations: BodyReader,
        /// Readers can see a part of the commit. Elements alone do not count, because they are found only through their
        /// row, which is applied after them.
        shows_keys: bool,
    },
}

pub struct LargeCommit {
    work: Encoded,
    of: CommitOf,
    stage: Stage,
    /// The node has become a replica since the commit arrived.
    is_late: bool,
}

impl LargeCommit {
    pub fn new(work: Encoded, of: CommitOf) -> LargeCommit {
        LargeCommit { work, of, stage: Stage::Waiting, is_late: false }
    }

    pub fn of_shard_batch(batch: ShardBatch, from: LinkId) -> LargeCommit {
        LargeCommit::of_record(batch, from, false)
    }

    pub(super) fn of_record(batch: ShardBatch, from: LinkId, is_committed: bool) -> LargeCommit {
        let ShardBatch { stream, lsn, touches, body, operations, elements, .. } = batch;
        let of = CommitOf::Primary { from, stream, lsn, touches, is_committed };
        LargeCommit { stage: Stage::Unread, ..LargeCommit::new(of_primary(body, operations, elements), of) }
    }

    pub(super) fn of_replicated(ReplicatedCommit { id, body, shares }: ReplicatedCommit) -> LargeCommit {
        LargeCommit::new(of_primary(body, 0, false), CommitOf::Replicated { id, shares })
    }
}

fn of_primary(body: Bytes, own: usize, elements: bool) -> Encoded {
    let (slots, tables) = (Vec::new(), Vec::new());
    Encoded { body, own, elements, slots, tables, deletes: false, adds: true, patched: None }
}

/// The large commits of one shard. The first is under way, the others wait.
#[derive(Default)]
pub struct LargeCommits(VecDeque<LargeCommit>);

impl LargeCommits {
    pub fn push(&mut self, large: LargeCommit) {
        self.0.push_back(large);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether some keys of a commit are visible, and others are not yet.
    pub fn is_partly_visible(&self) -> bool {
        self.0.front().is_some_and(|large| matches!(large.stage, Stage::Applying { shows_keys: true, .. }))
    }

    pub(super) fn check(&self, shard: &Shard) {
        let applied = match self.0.front() {
            Some(LargeCommit { stage: Stage::Applying { lsn, .. }, .. }) => Some(lsn.0),
            _ => None,
        };
        assert_eq!(shard.data.applied_before, applied, "flushes know of a record that is applied in part");
        assert!(
            self.0.get(1).is_none_or(|next| matches!(next.stage, Stage::Waiting)),
            "only the first large commit is under way"
        );
    }

    /// The pool has decoded the record that is under way.
    pub fn was_read(&mut self) {
        let large = self.0.front_mut().expect("it stays here until it was read");
        invariant!(matches!(large.stage, Stage::Unread), "no commit overtakes a primary's record");
        large.stage = Stage::Waiting;
    }

    /// Marks the commits of clients to be refused, unless they are completely logged.
    pub fn refuse_late(&mut self) {
        for large in &mut self.0 {
            large.is_late = matches!(large.of, CommitOf::Task { .. } | CommitOf::Home { .. });
        }
    }

    pub(super) fn has_unlogged_of_client(&self) -> bool {
        let mut unlogged = self.0.iter().filter(|large| !matches!(large.stage, Stage::Applying { .. }));
        unlogged.any(|large| matches!(large.of, CommitOf::Task { .. } | CommitOf::Home { .. }))
    }

    /// Whether a large participant record is not logged yet. Later ones must not overtake it.
    pub fn holds_back_participant_records(&self) -> bool {
        let unlogged = |large: &LargeCommit| !matches!(large.stage, Stage::Applying { .. });
        self.0.iter().any(|large| matches!(large.of, CommitOf::Part { .. }) && unlogged(large))
    }
}

/// What one turn has done for a large commit.
pub enum Progress {
    /// Nothing: the shard accepts no writes, or the log has no capacity.
    Waits,
    /// A piece was logged or applied, and more are to follow.
    Piece,
    /// The last piece was logged, which is the commit point.
    Logged,
    /// The last piece of the record with this LSN was applied. `LargeCommits::end` follows.
    Applied(Lsn),
    /// The commit has had no effect. `LargeCommits::end` follows.
    Refused(ClientError),
}

impl LargeCommits {
    /// Does one turn's piece of the large commit that is under way. `is_abandoned` says whether a link of the
    /// replication thread has ended.
    pub fn advance(
        &mut self,
        shard: &mut Shard,
        maintenance: &mut Maintenance,
        is_abandoned: impl Fn(LinkId) -> bool,
        context: &Context,
    ) -> Progress {
        match self.0.front_mut() {
            None | Some(LargeCommit { stage: Stage::Unread, .. }) => Progress::Waits,
            Some(large) if matches!(large.stage, Stage::Applying { .. }) => large.apply_piece(shard, context),
            Some(large) => large.log_piece(shard, maintenance, is_abandoned, context),
        }
    }

    /// Removes the commit that was under way, and frees its memory. Returns what it belonged to.
    pub fn end(&mut self, shard: &mut Shard) -> CommitOf {
        let LargeCommit { work, mut of, stage, .. } = self.0.pop_front().expect("one was under way");
        let operations = match stage {
            Stage::Unread | Stage::Waiting => None,
            Stage::Logging { group, .. } => {
                shard.log.abandon_group(group);
                None
            }
            Stage::Applying { operations, .. } => Some(operations),
        };
        let parts: Vec<_> = match &mut of {
            CommitOf::Home { parts, .. } => parts.drain(..).map(|part| part.work.body).collect(),
            _ => Vec::new(),
        };
        reaper::free((work.body, work.slots, operations, parts));
        of
    }
}

impl LargeCommit {
    fn apply_piece(&mut self, shard: &mut Shard, context: &Context) -> Progress {
        let Stage::Applying { lsn, touches, left, operations, shows_keys } = &mut self.stage else {
            unreachable!("it is completely logged before it is applied")
        };
        let now_ms = context.clock.now_ms();
        let is_stuck = context.disk.short_for_ms(context.clock.monotonic_ms()) >= Some(APPLY_ROOM_WAIT_MS);
        if !shard.may_write(WriteKind::CommittedPiece { deletes: self.work.deletes || is_stuck }) {
            return Progress::Waits;
        }
        *left -= show_piece(&mut shard.data, operations, *left, |data, operation| {
            *shows_keys |=
                !matches!(operation, Operation::Effect(Effect { change: Change::Element { .. }, .. }));
            data.show_operation(operation, touches, lsn.0, now_ms);
        });
        if *left > 0 {
            sometimes!(LargeCommitPartlyApplied);
            return Progress::Piece;
        }
        invariant!(
            matches!(self.of, CommitOf::Home { .. } | CommitOf::Replicated { .. })
                || operations.next().is_none(),
            "all operations of the record at {lsn:?} are applied"
        );
        shard.data.applied_before = None;
        Progress::Applied(*lsn)
    }

    /// Bytes of the body that are in the log.
    fn logged(&self) -> usize {
        if let Stage::Logging { logged, .. } = self.stage { logged } else { 0 }
    }

    /// Roughly how many bytes remain to be logged.
    fn left_bytes(&self) -> u64 {
        const SLOT_BYTES: usize = 64;
        (self.work.body.len() - self.logged() + self.work.slots.len() * SLOT_BYTES) as u64
    }

    fn log_piece(
        &mut self,
        shard: &mut Shard,
        maintenance: &mut Maintenance,
        is_abandoned: impl Fn(LinkId) -> bool,
        context: &Context,
    ) -> Progress {
        if self.is_late {
            return Progress::Refused(ClientError::READONLY);
        }
        // What another shard or node has committed cannot be refused here: it waits for space.
        let refusable = match &self.of {
            CommitOf::Part { .. } | CommitOf::Primary { is_committed: true, .. } => false,
            CommitOf::Primary { from, .. } => is_abandoned(*from),
            CommitOf::Task { .. } | CommitOf::Home { .. } | CommitOf::Replicated { .. } => true,
        };
        let is_needed = matches!(self.of, CommitOf::Replicated { .. } | CommitOf::Primary { .. })
            && shard.is_full()
            && !context.published.needed_though_full.get().is_empty();
        if refusable && shard.accepted_writes().refuses(self.work.adds_little() || is_needed) {
            return Progress::Refused(ClientError::DISK_FULL);
        }
        let is_of_client = matches!(self.of, CommitOf::Task { .. } | CommitOf::Home { .. });
        let tables = self.work.slots.iter().map(|(table, _)| *table);
        if is_of_client
            && self.work.adds
            && !context.published.is_replica()
            && context.disk.is_too_large(self.work.body.len() as u64, tables)
        {
            return Progress::Refused(ClientError::OOM);
        }
        let deletes = self.work.deletes && !self.work.adds;
        let kind = match self.of {
            CommitOf::Primary { is_committed: true, .. } => WriteKind::Share,
            CommitOf::Part { .. } => WriteKind::CommittedPiece { deletes },
            _ => WriteKind::Piece { deletes },
        };
        if !shard.may_write(kind) || self.is_held_back(shard) {
            return Progress::Waits;
        }
        let has_capacity = shard.log.has_capacity_beside_part(COMMIT_CAPACITY_BYTES, 1)
            || shard.log_full() && self.fits_though_full(shard, is_needed);
        if !has_capacity && !matches!(kind, WriteKind::Share) {
            shard.log.request_capacity_beside_turn(COMMIT_CAPACITY_BYTES);
            return match shard.log_full() && refusable {
                true => Progress::Refused(ClientError::DISK_FULL),
                false => Progress::Waits,
            };
        }
        self.append_piece(shard, maintenance, context)
    }

    /// Whether it may use the space that a full disk has left in the log. That must be enough for all of it.
    fn fits_though_full(&self, shard: &Shard, is_needed: bool) -> bool {
        let (work, bytes) = (&self.work, self.left_bytes());
        match &self.of {
            // A participant record holds up later ones, including those that free space.
            CommitOf::Part { .. } => {
                work.is_small() && shard.log_admits() && shard.log.has_capacity_for(bytes)
                    || shard.has_space_beside_deletions(bytes)
            }
            // Its participants could neither refuse a large record, nor log it.
            CommitOf::Home { parts, .. } if !parts.is_empty() && !work.is_small() => false,
            CommitOf::Home { .. } | CommitOf::Task { .. } => {
                work.adds_little() && shard.has_space_for_small_writes(bytes)
            }
            CommitOf::Replicated { .. } | CommitOf::Primary { .. } => {
                is_needed && shard.has_space_beside_deletions(bytes)
            }
        }
    }

    /// Whether the commit must not begin yet, because it adds to a table that is at its ceiling.
    fn is_held_back(&self, shard: &Shard) -> bool {
        let adds = match &self.of {
            CommitOf::Task { .. } => self.work.adds,
            // The prepare record of a distributed transaction does not say whether it adds data, so assume it does.
            CommitOf::Home { gather: txn_id, .. } => self.work.adds || ClientId::is_distributed(txn_id.conn),
            CommitOf::Part { .. } | CommitOf::Primary { .. } | CommitOf::Replicated { .. } => false,
        };
        let tables = &shard.data.bounded_tables;
        adds && matches!(self.stage, Stage::Waiting)
            && tables.has_waiting()
            && self.work.slots.iter().any(|(table, _)| tables.waits(*table))
    }

    fn append_piece(
        &mut self,
        shard: &mut Shard,
        maintenance: &mut Maintenance,
        context: &Context,
    ) -> Progress {
        if let Some(patched) = self.work.patched.take()
            && shard.data.takes_patches(&self.work.decode(&patched).operations)
        {
            self.end_log(shard, maintenance, None, &patched, context);
            return Progress::Logged;
        }
        let (body, logged, now_ms) = (&self.work.body, self.logged(), context.clock.now_ms());
        let end = body.len().min(logged + Knob::CommitPieceBytes.lower(COMMIT_PIECE_BYTES));
        let piece = [&body[logged..end]];
        self.stage = match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Waiting if end < body.len() => {
                Stage::Logging { group: shard.log.begin_group(now_ms, &piece), logged: end }
            }
            Stage::Logging { group, .. } if end < body.len() => {
                sometimes!(LargeCommitPartlyLogged);
                shard.log.continue_group(&group, now_ms, &piece);
                Stage::Logging { group, logged: end }
            }
            last => {
                let group = if let Stage::Logging { group, .. } = last { Some(group) } else { None };
                self.end_log(shard, maintenance, group, &body.slice(logged..), context);
                return Progress::Logged;
            }
        };
        Progress::Piece
    }

    /// Logs the last piece: the commit point.
    fn end_log(
        &mut self,
        shard: &mut Shard,
        maintenance: &mut Maintenance,
        group: Option<Group>,
        piece: &[u8],
        context: &Context,
    ) {
        let txn = self.txn(&mut maintenance.wholes);
        let touches = match &self.of {
            CommitOf::Primary { touches, .. } => {
                shard.data.set_positions(touches);
                touches.to_vec()
            }
            _ => {
                let tables: Vec<&SlotWide> = self.work.tables.iter().collect();
                shard.data.slots.check_written(self.work.slots.iter().copied());
                shard.touch_slots(self.work.slots.clone().into(), &tables).into_vec()
            }
        };
        let (now_ms, meta) = (context.clock.now_ms(), FrameMeta { touches: &touches, txn: txn.as_ref() });
        let lsn = match group {
            Some(group) => shard.log.end_group(group, &meta, now_ms, &[piece]),
            None => shard.log.append(&meta, now_ms, &[piece]),
        };
        shard.data.applied_before = Some(lsn.0);
        let operations =
            BodyReader::new(self.work.body.clone()).expect("the body has been read, or was made here");
        shard.data.note_if_rewind(&self.work.body, lsn.0);
        if self.work.elements {
            // After a rewind, versions are reused under which the files still have garbage.
            let again = shard.data.rewound > maintenance.sealing.persisted().0;
            maintenance.sealing.keep_elements(lsn, shard.data.store.pin(again));
        }
        self.stage = Stage::Applying { lsn, touches, left: self.work.own, operations, shows_keys: false };
        self.note_logged(shard, maintenance, txn, lsn, context.clock.monotonic_ms());
    }

    /// What the record says of other shards.
    fn txn(&self, commit_records: &mut CommitRecords) -> Option<Txn> {
        match &self.of {
            CommitOf::Task { .. } | CommitOf::Primary { .. } => None,
            CommitOf::Home { parts, .. } if parts.is_empty() => None,
            CommitOf::Home { parts, .. } => {
                Some(Txn::Whole { participants: commit_records.participants(parts) })
            }
            CommitOf::Replicated { shares, .. } => {
                let number = |&Share { shard, after, .. }: &Share| {
                    // The commit record names only the second of a share's two participant records.
                    commit_records.number(shard);
                    Participant { shard, number: commit_records.number(shard), after }
                };
                Some(Txn::Whole { participants: shares.iter().map(number).collect() })
            }
            CommitOf::Part { home: coordinator, home_lsn: commit_lsn, number, .. } => {
                Some(Txn::Part { home: *coordinator, home_lsn: *commit_lsn, number: *number })
            }
        }
    }

    /// Notes what depends on other shards now that the record is in the log's buffer.
    fn note_logged(
        &mut self,
        shard: &mut Shard,
        maintenance: &mut Maintenance,
        txn: Option<Txn>,
        lsn: Lsn,
        monotonic_ms: u64,
    ) {
        if let Some(Txn::Whole { participants }) = &txn {
            for part in participants {
                shard.stable.depends(lsn, part.shard, part.after, monotonic_ms);
            }
            maintenance.wholes.open(lsn, participants);
        }
        match (txn, &mut self.of) {
            (Some(Txn::Whole { participants }), CommitOf::Replicated { id, shares }) => {
                let parts = std::mem::take(shares).into_iter().zip(participants);
                let parts = parts.map(|(share, to)| {
                    (to.shard, to.number, ParticipantRecordWork::Replicated(share.into()))
                });
                let record = CommitRecord { gather: *id, parts: parts.collect(), applied: false };
                maintenance.wholes.send_later(lsn, record);
            }
            (Some(Txn::Whole { participants }), CommitOf::Home { gather: txn_id, parts }) => {
                let parts = std::mem::take(parts).into_iter().zip(participants);
                let parts =
                    parts.map(|(part, to)| (part.shard, to.number, ParticipantRecordWork::Large(part.work)));
                let record = CommitRecord { gather: *txn_id, parts: parts.collect(), applied: false };
                maintenance.wholes.send_later(lsn, record);
            }
            (_, CommitOf::Part { home: coordinator, home_lsn: commit_lsn, number, .. }) => {
                shard.data.note_new_participant_record(*coordinator, *number);
                shard.stable.depends(lsn, *coordinator, *commit_lsn, monotonic_ms);
                maintenance.sealing.note_participant_record(monotonic_ms);
            }
            _ => {}
        }
    }
}

/// Makes one piece visible, with as many operations as a turn may apply, and returns their number. After a swap of
/// tables, all remaining operations are applied at once: recovery would apply the record again, so no flush may include
/// the swap before the record is complete.
fn show_piece(
    data: &mut Data,
    operations: &mut BodyReader,
    left: usize,
    mut show: impl FnMut(&mut Data, &Operation),
) -> usize {
    let (mut shown, mut bytes, mut at_once) = (0, 0, false);
    while shown < left
        && (at_once || shown < Knob::CommitPieceOps.lower(COMMIT_PIECE_OPS) && bytes < COMMIT_PIECE_BYTES)
    {
        let operation = operations.next().expect("it holds all operations it was encoded from");
        let operation = operation.expect("the body has been read, or was made here");
        match &operation {
            Operation::Effect(effect) => bytes += size_bytes(effect),
            Operation::Patch(_) => unreachable!("a record with patches is applied at once"),
            Operation::SlotWide(wide) => at_once |= matches!(wide, SlotWide::SwapTables { .. }),
        }
        show(data, &operation);
        shown += 1;
    }
    shown
}
