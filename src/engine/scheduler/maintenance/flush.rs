//! Flushing: a shard's memtable is written to SST files, which RocksDB ingests, and a new memtable begins.
//!
//! "From memory to files" in the crate `storage` walks through the stages, and says why the files wait for the log.

use super::ingest::Ingest;
use crate::scheduler::commit_records::CommitRecords;
use crate::scheduler::context::Context;
use crate::scheduler::jobs::{Background, JobResult, MaintenanceEvent};
use crate::scheduler::messages::{Message, Step};
use crate::shard::flush_space::SpaceFound;
use crate::shard::state::Shard;
use haypile_base::buggify;
use haypile_base::error::Fault;
use haypile_base::invariant;
use haypile_base::knobs::{self, Knob};
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{
    CopiedFiles, FlushSizes, FrozenMemtable, Generation, Ingested, MemtableFiles, NotIngested, Pin, Repairs,
    Store, StoreError, WriteError,
};
use std::collections::VecDeque;
use std::sync::Arc;

/// A shard is flushed when its log reaches this multiple of a full memtable. If the same keys are overwritten again and
/// again, the memtable itself hardly grows.
const LOG_TO_MEMTABLES: u64 = 4;
/// Roughly how fast recovery replays the log. The three costs add up: filling the memtable takes longer than
/// overwriting what is in it.
const REPLAYED_EFFECTS_PER_MS: u64 = 1_100;
const REPLAYED_BYTES_PER_MS: u64 = 800_000;
const FILLED_BYTES_PER_MS: u64 = 600_000;
/// How long garbage (emptied slots, deleted large collections) may wait for a flush.
const GARBAGE_WAIT_MS: u64 = 10_000;
/// The same on a full disk.
const GARBAGE_WAIT_FULL_MS: u64 = 500;
/// With an archive, every segment stays this long: after a move to another disk, the newest ones have no links there.
const ARCHIVE_LINKS_WITHIN_MS: u64 = 5_000;
/// How long an unflushed participant record may keep the log of its coordinator shard from being retired.
const PARTICIPANT_RECORDS_WAIT_MS: u64 = 60_000;
/// Pause after the disk had no space.
const CHECK_AGAIN_MS: u64 = 1000;
/// Pause after a damaged file was in the way.
const REPAIRED_AFTER_MS: u64 = 200;

/// The stage of a shard's flush.
#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// The pool checks for space on the disk.
    CheckingSpace,
    /// A new memtable begins as soon as no files are being made of copied slots.
    Beginning,
    /// The pool writes the old memtable to files.
    Writing(Flush),
    /// The disk had no space for the files.
    Refused(Flush),
    /// The files wait until the log is stable.
    Written(Flush, Box<MemtableFiles>),
    /// RocksDB ingests the files.
    Ingesting(Flush),
}

/// A flush under way.
struct Flush {
    frozen: Arc<FrozenMemtable>,
    /// The files hold everything up to here, once RocksDB has ingested them.
    upto: Lsn,
    /// The last LSN that the memtable has writes of.
    written: Lsn,
    /// Files of copied slots that RocksDB is given, too.
    copied: Vec<CopiedFiles>,
    /// Generations that may be erased afterwards.
    garbage: Vec<Generation>,
    /// For each coordinator shard, the number of the last participant record that this flush persists.
    participant_records: Vec<(ShardId, u64)>,
    /// The oldest commit record that is still needed, as stored by this flush. The next recovery reads the log from
    /// there.
    commit_record_floor: Option<Lsn>,
    /// The memtable has more deletions than there are keys. If most of the deleted rows were in files, those are worth
    /// compacting.
    mostly_deletions: bool,
    /// Known once the files are written.
    sizes: FlushSizes,
}

/// The outcome of a completed flush: see `files_taken`.
pub struct Flushed {
    /// Generations that no slot uses, as the files say too.
    pub garbage: Vec<Generation>,
    /// Files of copied slots that were refused.
    pub not_taken: Option<NotIngested>,
    pub sizes: FlushSizes,
}

/// Work for which RocksDB is given no new files. The replication thread does one at a time. A move to another disk
/// needs more: under `Shard::is_relocating`, no flush even begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeptFor {
    Backup,
    /// Unlike a backup, a repair cannot be abandoned at shutdown.
    Repair,
}

/// The state machine that flushes one shard. All its times are from the monotonic clock.
#[derive(Default)]
pub struct Flusher {
    stage: Stage,
    /// Size of the memtable at which it is flushed, bytes.
    threshold_bytes: u64,
    /// The highest `threshold_bytes` that the memory budget allows.
    threshold_max_bytes: u64,
    wanted: bool,
    /// The reserve of `FlushSpace` is to get another size.
    checks_space: bool,
    /// RocksDB is so far behind with compactions that no flush begins.
    held: bool,
    kept_for: Option<KeptFor>,
    /// The earliest time for the next check for disk space.
    next_check_ms: u64,
    /// The number of flushes that have begun, and of those that have ended.
    begun: u64,
    ended: u64,
    /// `begun` at the last repair. Healing leaves out elements that a later memtable has made garbage.
    begun_at_repair: u64,
    /// Counts the beginnings and the ends of ingestions.
    ingestions: u64,
    /// Numbers the files.
    files: u64,
    /// Rows that files had and that were deleted since all rows were compacted.
    deleted_rows: u64,
    /// Files have the log up to here.
    persisted: Lsn,
    /// The next start reads the log from here, or from a later LSN.
    recovery_from: Lsn,
    /// The archive may have no links to the log from here on.
    unlinked_from: Option<Lsn>,
    /// Recovery should read no earlier LSN, because the log is damaged there.
    readable_from: Lsn,
    /// How long recovery may take to replay this log.
    replay_ms: u64,
    /// Since when garbage waits for a flush.
    garbage_since_ms: Option<u64>,
    /// Since when this shard has had an unflushed participant record.
    participant_since_ms: Option<u64>,
    /// Commits applied in pieces: up to each LSN, elements may be in files before the rows that name them.
    pins: VecDeque<(Lsn, Pin)>,
}

impl Flusher {
    /// `threshold_bytes` is the size at which the memtable is flushed. `persisted` is how far the log is flushed.
    /// `replay_ms` is how long recovery may take to replay the log.
    pub fn new(threshold_bytes: u64, replay_ms: u64, persisted: Lsn) -> Flusher {
        Flusher {
            threshold_bytes,
            threshold_max_bytes: threshold_bytes,
            persisted,
            replay_ms,
            ..Flusher::default()
        }
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// For the log. None if no flush is under way, and one could begin.
    pub(crate) fn waits_for(&self) -> Option<&'static str> {
        Some(match (&self.stage, self.kept_for) {
            (Stage::Idle, _) => return self.held.then_some("compactions"),
            (Stage::Refused(_), _) => "disk space",
            (Stage::Written(..), Some(KeptFor::Backup)) => "a backup",
            (Stage::Written(..), Some(KeptFor::Repair)) => "a repair",
            (Stage::Beginning | Stage::Written(..), _) => "the binlog",
            (Stage::CheckingSpace | Stage::Writing(_), _) => "the disk",
            (Stage::Ingesting(_), _) => "RocksDB",
        })
    }

    /// Asserts that the stage agrees with the shard's memtables and log.
    pub(crate) fn check(&self, shard: &Shard) {
        let Flusher { persisted, recovery_from, .. } = *self;
        let has_begun = !matches!(self.stage, Stage::Idle | Stage::CheckingSpace | Stage::Beginning);
        assert_eq!(shard.data.hot.is_frozen(), has_begun, "a memtable is frozen for as long as its flush");
        assert_eq!(self.begun, self.ended + u64::from(has_begun), "each flush ends before the next begins");
        if let Stage::Ingesting(flush) = &self.stage {
            assert!(flush.written <= shard.stable.upto(), "RocksDB is given only what is stable");
        }
        assert_eq!(self.ingestions % 2 == 1, self.is_ingesting(), "each ingestion is counted at both ends");
        assert!(
            shard.data.applied_before.is_none_or(|lsn| lsn > persisted.0),
            "recovery would replay a record that is applied in part"
        );
        assert!(self.pins.front().is_none_or(|(lsn, _)| *lsn > persisted), "no pin outlasts its flush");
        assert!(
            recovery_from == Lsn::ZERO
                || (shard.log.first_kept()..=persisted.next()).contains(&recovery_from),
            "the log has all that recovery needs: from {recovery_from:?}, with files up to {persisted:?}"
        );
        assert!(!shard.is_relocating || self.kept_for.is_none(), "no shard moves in a backup or a repair");
    }

    /// The flush waits for the log: it is to be synced at once.
    pub fn wants_sync(&self) -> bool {
        matches!(self.stage, Stage::Written(..))
    }

    /// Files may be made of copied slots now: a flush takes the files that are ready, and must not wait for more.
    pub fn may_make_files(&self) -> bool {
        !matches!(self.stage, Stage::Beginning)
    }

    /// How many bytes of copied slots are buffered before files are written. Up to three times as many are in memory,
    /// so the size grows only with what the two memtables leave unused.
    pub fn copied_file_bytes(&self, shard: &Shard) -> usize {
        let (one, used) =
            (self.threshold_bytes as usize, shard.data.memtable_bytes() + shard.data.hot.older_bytes());
        Knob::CopiedFileBytes
            .lower(limits::COPIED_FILE_BYTES)
            .min((2 * one).saturating_sub(used).max(one) / 4)
    }

    /// Gives RocksDB no new files while `keep` is true. Returns false if it is ingesting some right now.
    pub fn keep_files(&mut self, keep: bool) -> bool {
        self.keep_files_for(KeptFor::Backup, keep)
    }

    pub(crate) fn keep_files_for(&mut self, work: KeptFor, keep: bool) -> bool {
        let other = self.kept_for.filter(|other| *other != work);
        invariant!(!keep || other.is_none(), "the files are kept for {other:?}, so no {work:?} begins");
        self.kept_for = other.or(keep.then_some(work));
        if work == KeptFor::Repair {
            self.begun_at_repair = self.begun;
        }
        !self.is_ingesting()
    }

    pub(crate) fn is_in_repair(&self) -> bool {
        self.kept_for == Some(KeptFor::Repair)
    }

    pub(crate) fn is_ingesting(&self) -> bool {
        matches!(self.stage, Stage::Ingesting(_))
    }

    pub(crate) fn is_partly_ingested(&self) -> bool {
        matches!(&self.stage, Stage::Written(_, files) if files.are_partly_ingested())
    }

    /// Changes when RocksDB begins to ingest a flush, and when it has ended.
    pub(crate) fn ingestions(&self) -> u64 {
        self.ingestions
    }

    /// Flushes the memtable at this size, if that is less than its memory allows.
    pub(crate) fn limit_threshold(&mut self, shard: &mut Shard, bytes: Option<u64>) {
        self.threshold_bytes = self.threshold_max_bytes.min(bytes.unwrap_or(u64::MAX));
        shard.data.flush_bytes = self.threshold_bytes as usize;
    }

    /// Has the pool check the space for flushes, and restore their reserve, even if no flush is due.
    pub(crate) fn check_space(&mut self) {
        self.checks_space = true;
    }

    /// Retires the log that is beyond its retention, unless a backup is linking it.
    pub(crate) fn retire_log(&mut self, shard: &mut Shard, context: &Context) {
        self.unlinked_from = context.disk.settings.has_archive.then(|| first_unlinked(shard, context));
        if self.kept_for != Some(KeptFor::Backup) {
            shard.log.retain(self.keeps_log_from(), context.clock.now_ms());
        }
    }

    /// Recovery or the archive needs the log from this LSN on.
    pub(crate) fn keeps_log_from(&self) -> Lsn {
        self.unlinked_from.map_or(self.recovery_from, |unlinked| unlinked.min(self.recovery_from))
    }

    /// Asks for a flush of all that is written by now. Returns its number, to be compared with `ended`.
    pub fn request(&mut self) -> u64 {
        self.wanted = true;
        self.begun + 1
    }

    /// Notes that the log is damaged at or before this LSN. Neither recovery nor a backup can read it, so it must be
    /// flushed.
    pub fn leave_log(&mut self, damaged: Lsn) {
        self.readable_from = damaged.next();
        self.wanted = true;
    }

    /// The number of the last flush that has ended.
    pub fn ended(&self) -> u64 {
        self.ended
    }

    /// RocksDB's files hold everything up to this LSN.
    pub fn persisted(&self) -> Lsn {
        self.persisted
    }

    /// Recovery needs the log from this LSN on. 0 until the first flush after a start: then nothing may be retired.
    pub fn recovery_from(&self) -> Lsn {
        self.recovery_from
    }

    /// Notes that a participant record was appended here.
    pub fn note_participant_record(&mut self, monotonic_ms: u64) {
        self.participant_since_ms.get_or_insert(monotonic_ms);
    }

    /// Keeps compaction from forgetting elements until the record at `lsn` is in files, its rows included.
    pub fn keep_elements(&mut self, lsn: Lsn, pin: Pin) {
        self.pins.push_back((lsn, pin));
    }

    /// Whether the files have some elements of a commit that was applied in pieces, and not its rows yet.
    pub fn has_elements_without_rows(&self) -> bool {
        self.pins.front().is_some_and(|(lsn, _)| *lsn <= self.persisted.next())
    }

    /// Moves the pins of `keep_elements` to a copy of the store.
    pub fn pin_again(&mut self, store: &Store) {
        self.pins.iter_mut().for_each(|(_, pin)| *pin = store.pin(true));
    }

    /// Checks for reasons to flush other than a full memtable. `backlog` is how far RocksDB's compactions are behind;
    /// at 1 it accepts no files.
    pub fn check_triggers(
        &mut self,
        shard: &Shard,
        commit_records: &CommitRecords,
        backlog: f64,
        monotonic_ms: u64,
    ) {
        self.held = backlog >= 1.0;
        let data = &shard.data;
        let has_garbage = !data.slots.garbage().is_empty()
            || data.garbage.wants_flush(self.persisted.0)
            || data.is_mostly_deletions();
        self.garbage_since_ms = has_garbage.then(|| self.garbage_since_ms.unwrap_or(monotonic_ms));
        let garbage_wait_ms = if shard.is_full() { GARBAGE_WAIT_FULL_MS } else { GARBAGE_WAIT_MS };
        let garbage_waits = self.garbage_since_ms.is_some_and(|since| monotonic_ms > since + garbage_wait_ms);
        let participant_waits =
            self.participant_since_ms.is_some_and(|since| monotonic_ms > since + PARTICIPANT_RECORDS_WAIT_MS);
        let log_bytes = shard.log.closed_bytes_behind(self.persisted);
        let frames = shard.log.written().0.saturating_sub(self.persisted.0);
        let replay_ms = data.unflushed_effects() / REPLAYED_EFFECTS_PER_MS
            + log_bytes / REPLAYED_BYTES_PER_MS
            + data.memtable_bytes() as u64 / FILLED_BYTES_PER_MS;
        // Only two thirds of the time are used, because the log keeps growing during the flush.
        let log_waits = self.is_idle()
            && (replay_ms >= self.replay_ms * 2 / 3
                || log_bytes >= LOG_TO_MEMTABLES * self.threshold_bytes
                || shard.log_full() && (log_bytes > 0 || self.recovery_from == Lsn::ZERO));
        // Once a shard has files, recovery can tell if its log is lost.
        let is_first = self.is_idle() && self.persisted == Lsn::ZERO && frames > 0;
        // The files still say that a commit record in the damaged log is needed, and it no longer is.
        let leaves_log = self.is_idle()
            && self.recovery_from < self.readable_from
            && commit_records.floor().is_none_or(|oldest| oldest >= self.readable_from);
        self.wanted |= garbage_waits || participant_waits || log_waits || is_first || leaves_log;
    }

    /// Advances the flush by one stage, if what it waits for has happened. Called after each commit. `erasing` means
    /// that a job erases data: on a full disk, the remaining space is for that job.
    pub fn advance(
        &mut self,
        shard: &mut Shard,
        ingest: &mut Ingest,
        commit_records: &CommitRecords,
        erasing: bool,
        context: &mut Context,
    ) {
        let monotonic_ms = context.clock.monotonic_ms();
        self.wanted |= shard.data.memtable_bytes() as u64 >= self.threshold_bytes
            || shard.data.bounded_tables.wants_flush(shard.data.memtable_bytes())
            || ingest.wants_flush(self.copied_file_bytes(shard))
            || buggify!(FlushNow) && shard.log.written() > self.persisted;
        if shard.stable.is_wanted() {
            shard.stable.request_sync();
        }
        match std::mem::take(&mut self.stage) {
            Stage::Idle if monotonic_ms >= self.next_check_ms && !shard.is_relocating => {
                let begins = self.wanted && !self.held;
                if if shard.lacks_flush_space() {
                    !erasing
                } else {
                    begins || self.checks_space && !self.held
                } {
                    (self.stage, self.checks_space) = (Stage::CheckingSpace, false);
                    let (space, bytes) = (shard.flush_room.clone(), shard.data.memtable_bytes() as u64);
                    let frees_space = begins && (shard.frees_space() || self.garbage_since_ms.is_some());
                    let check = move || MaintenanceEvent::RoomLookedFor(space.find(bytes, frees_space));
                    context.jobs.maintenance(Background::Seal, shard.id, check);
                }
            }
            Stage::Beginning if !ingest.is_making() && !shard.log.has_pending() => {
                let flush = self.begin(shard, ingest, commit_records);
                self.write_files(shard, flush, false, context);
            }
            Stage::Refused(flush) if monotonic_ms >= self.next_check_ms => {
                self.write_files(shard, flush, true, context);
            }
            Stage::Written(flush, files) if shard.stable.upto() < flush.written => {
                shard.stable.request_sync();
                self.stage = Stage::Written(flush, files);
            }
            Stage::Written(mut flush, files)
                if self.kept_for.is_none() && monotonic_ms >= self.next_check_ms =>
            {
                sometimes!(FlushWithCopiedFiles, !flush.copied.is_empty());
                let needs_log =
                    files.have_elements() || files.remove_expiries() || flush.upto < flush.written;
                let needed = needs_log.then(|| (Repairs::of(&shard.data.store), flush.written));
                let reserve = files.lack_room().then(|| shard.flush_room.clone());
                let job = shard.data.store.ingest_job(*files, std::mem::take(&mut flush.copied));
                // The files of a flush in the middle of a large commit have only a part of its keys' changes.
                let is_whole = flush.upto == flush.written && self.begun > self.begun_at_repair;
                let checked = (knobs::are_on() && is_whole).then(|| shard.data.store.files());
                (self.stage, self.ingestions) = (Stage::Ingesting(flush), self.ingestions + 1);
                context.jobs.maintenance(Background::Seal, shard.id, move || {
                    needed.into_iter().for_each(|(store, lsn)| store.note_needed_log(lsn.0));
                    reserve.inspect(|reserve| reserve.release_reserve());
                    sometimes!(FlushBeingIngested);
                    let ingested = job.run();
                    if let (Some(files), Ok(Ingested::All { .. })) = (checked, &ingested) {
                        files.check_invariants();
                    }
                    MaintenanceEvent::FilesTaken(ingested)
                });
            }
            waits => self.stage = waits,
        }
    }

    /// Begins a new memtable.
    fn begin(&mut self, shard: &mut Shard, ingest: &mut Ingest, commit_records: &CommitRecords) -> Flush {
        let commit_record_floor = commit_records.floor();
        sometimes!(FlushWithOpenCommitRecord, commit_record_floor.is_some());
        sometimes!(FlushInLargeCommit, shard.data.applied_before.is_some());
        let written = shard.log.written();
        assert_eq!(written, shard.log.written_or_pending(), "a memtable is frozen with only written records");
        let mostly_deletions = shard.data.is_mostly_deletions();
        let (upto, mut frozen) = shard.data.freeze(written.0);
        frozen.own_rows.commit_record_floor(commit_record_floor.unwrap_or_default().0);
        self.wanted = false;
        self.begun += 1;
        self.garbage_since_ms = None;
        self.participant_since_ms = None;
        shard.note_flush_begun();
        shard.counters.memtable_switches += 1;
        Flush {
            frozen: Arc::new(frozen),
            upto: Lsn(upto),
            written,
            copied: ingest.hand_over(),
            garbage: shard.data.slots.take_garbage(),
            participant_records: shard.data.parts_applied.clone(),
            commit_record_floor,
            mostly_deletions,
            sizes: FlushSizes::default(),
        }
    }

    /// `again` means that the disk had no space. The reserve may then be used, because the frozen memtable must be
    /// flushed.
    fn write_files(&mut self, shard: &Shard, flush: Flush, again: bool, context: &mut Context) {
        self.files += 1;
        let job = shard.data.store.flush_job(self.files, flush.frozen.clone());
        self.stage = Stage::Writing(flush);
        let reserve = again.then(|| shard.flush_room.clone());
        context.jobs.maintenance(Background::Seal, shard.id, move || {
            if let Some(reserve) = reserve {
                reserve.release_reserve();
            }
            MaintenanceEvent::FilesWritten(job.run())
        });
    }

    /// Begins the flush if space was found. If the reserve was used, it must be restored before any writes but
    /// deletions are accepted.
    pub fn space_checked(&mut self, shard: &mut Shard, space: SpaceFound, context: &Context) {
        assert!(matches!(self.stage, Stage::CheckingSpace), "only one flush runs at a time");
        let begins = space != SpaceFound::Nowhere && self.wanted;
        self.stage = if begins { Stage::Beginning } else { Stage::Idle };
        self.note_space(shard, space == SpaceFound::Free, context);
    }

    fn note_space(&mut self, shard: &mut Shard, has_space: bool, context: &Context) {
        if !has_space {
            sometimes!(FlushWithoutSpace);
            self.next_check_ms = context.clock.monotonic_ms() + CHECK_AGAIN_MS;
        }
        if has_space == shard.lacks_flush_space() {
            shard.set_lacks_flush_space(!has_space);
            match has_space {
                false => tracing::error!(
                    shard = shard.id.0,
                    "no space left on the disk for RocksDB's files: only deletions are taken until there is"
                ),
                true => tracing::info!(shard = shard.id.0, "the disk has space again: writes resume"),
            }
        }
    }

    /// The pool has written a memtable to files, or there was no space for them.
    pub fn files_written(
        &mut self,
        shard: &mut Shard,
        result: Result<MemtableFiles, WriteError>,
        context: &Context,
    ) -> Result<(), Fault> {
        let Stage::Writing(flush) = std::mem::take(&mut self.stage) else {
            unreachable!("only one flush runs at a time")
        };
        match result {
            Ok(files) => {
                self.stage = Stage::Written(Flush { sizes: files.sizes().clone(), ..flush }, files.into())
            }
            Err(WriteError::NoRoom) => {
                self.stage = Stage::Refused(flush);
                self.note_space(shard, false, context);
            }
            Err(WriteError::Fault(error)) => return Err(Fault::new("writing a memtable to files", error)),
        }
        Ok(())
    }

    /// Called when RocksDB has tried to ingest the files of a memtable. Returns None if that has to be repeated.
    pub fn files_taken(
        &mut self,
        shard: &mut Shard,
        ingest: &mut Ingest,
        result: Result<Ingested, StoreError>,
        context: &mut Context,
    ) -> Result<Option<Flushed>, Fault> {
        let Stage::Ingesting(mut flush) = std::mem::take(&mut self.stage) else {
            unreachable!("only one flush runs at a time")
        };
        self.ingestions += 1;
        match result.map_err(|error| Fault::new("adding a memtable's files", error))? {
            Ingested::All { not_taken, deleted, name_tables } => {
                shard.data.note_flushed(flush.written.0, name_tables);
                ingest.handed_over();
                self.deleted_rows += deleted.rows;
                if flush.mostly_deletions {
                    let many = Knob::DeletionsToFlush
                        .lower(limits::DELETIONS_TO_FLUSH)
                        .max(shard.data.slots.all_keys());
                    let all_rows = self.deleted_rows >= many;
                    if all_rows {
                        self.deleted_rows = 0;
                    }
                    context.jobs.background(Background::Compaction, move || {
                        deleted.run(all_rows);
                        JobResult::Nothing
                    });
                }
                if buggify!(CompactNow) {
                    let files = shard.data.store.files();
                    context.jobs.background(Background::Compaction, move || {
                        files.compact(Generation(0), Generation(u32::MAX - 1));
                        JobResult::Nothing
                    });
                }
                let sizes = std::mem::take(&mut flush.sizes);
                Ok(Some(Flushed { garbage: self.note_persisted(shard, flush, context), not_taken, sizes }))
            }
            Ingested::Later { files, copied } => {
                match files.have_met_damage() {
                    true => self.next_check_ms = context.clock.monotonic_ms() + REPAIRED_AFTER_MS,
                    false => self.note_space(shard, false, context),
                }
                self.stage = Stage::Written(Flush { copied, ..flush }, files.into());
                Ok(None)
            }
        }
    }

    /// Completes a flush: the older log, commit records and garbage generations are no longer needed. Returns those
    /// generations.
    fn note_persisted(&mut self, shard: &mut Shard, flush: Flush, context: &mut Context) -> Vec<Generation> {
        assert!(flush.upto <= shard.stable.upto(), "files never hold what the log may lose");
        assert!(flush.written <= shard.stable.upto(), "files hold no part of a record that the log may lose");
        assert!(flush.upto >= self.persisted, "a flush never covers less of the log than the one before");
        if flush.mostly_deletions {
            // Otherwise scans would keep stepping over the tombstones of the flushed memtable.
            shard.data.forget_flushed();
        }
        self.persisted = flush.upto;
        while self.pins.front().is_some_and(|(lsn, _)| *lsn <= flush.upto) {
            self.pins.pop_front();
        }
        self.ended = self.begun;
        let keep_from =
            flush.commit_record_floor.map_or(flush.upto.next(), |oldest| oldest.min(flush.upto.next()));
        self.recovery_from = keep_from;
        self.retire_log(shard, context);
        let participant = shard.id;
        for (coordinator, number) in flush.participant_records {
            let step = Step::PartsPersisted { home: coordinator, participant, number };
            context.send(context.owner_of(coordinator), Message::Step(step));
        }
        reaper::free(flush.frozen);
        flush.garbage
    }
}

/// An archive that stalls holds at most the shard's share of its backlog, and within a bound on the disk no more than a
/// replica would.
fn first_unlinked(shard: &Shard, context: &Context) -> Lsn {
    let (settings, linked) = (&context.disk.settings, context.published.linked(shard.id));
    let share_bytes = settings.archive_backlog_bytes / u64::from(settings.shards);
    let max_bytes = settings.budget.map_or(share_bytes, |budget| budget.replica_log_bytes.min(share_bytes));
    let recent = shard.log.first_recent(context.clock.now_ms(), ARCHIVE_LINKS_WITHIN_MS);
    if shard.log.closed_bytes_behind(linked) <= max_bytes { recent.min(linked) } else { recent }
}
