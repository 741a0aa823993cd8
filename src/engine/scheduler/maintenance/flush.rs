//! Sealing: a shard's memtable is written to files, and a new one begins.
//!
//! Nothing undoes what is in files. So RocksDB is given them only when nothing that they hold can be lost by the log any
//! more. Writes go on all the time. Must not know what a record means.

use super::ingest::Ingest;
use crate::scheduler::commit_records::CommitRecords;
use crate::scheduler::context::Context;
use crate::scheduler::jobs::{Background, JobResult, MaintenanceEvent};
use crate::scheduler::messages::{Message, Step};
use crate::shard::flush_space::SpaceFound;
use crate::shard::state::Shard;
use haypile_base::error::Fault;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{
    CopiedFiles, FrozenMemtable, Generation, Ingested, MemtableFiles, NotIngested, Pin, StoreError,
    WriteError,
};
use std::collections::VecDeque;
use std::sync::Arc;

/// A shard is sealed when its log is so many times as large as a full memtable: where the same keys are written over and
/// over, the memtable hardly grows.
const LOG_TO_MEMTABLES: u64 = 4;
/// About how fast a start replays the log: each of these takes time of its own. What fills the memtable takes longer than
/// what is written over it.
const REPLAYED_EFFECTS_PER_MS: u64 = 1_100;
const REPLAYED_BYTES_PER_MS: u64 = 800_000;
const FILLED_BYTES_PER_MS: u64 = 600_000;
/// How long garbage (flushed slots, large collections that are gone) may wait for a seal.
const GARBAGE_WAIT_MS: u64 = 10_000;
/// The same on a full disk.
const GARBAGE_WAIT_FULL_MS: u64 = 500;
/// How long a part that is not persisted here may keep the log of its home from being retired.
const PARTICIPANT_RECORDS_WAIT_MS: u64 = 60_000;
/// Pause after the disk had no room.
const CHECK_AGAIN_MS: u64 = 1000;

/// Where the seal of a shard stands.
#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// The pool looks for room on the disk.
    CheckingSpace,
    /// A new memtable begins as soon as no files are being made of copied slots.
    Beginning,
    /// The pool writes the old memtable to files.
    Writing(Flush),
    /// The disk had no room for the files.
    Refused(Flush),
    /// The files wait until the log is stable.
    Written(Flush, MemtableFiles),
    /// RocksDB takes the files.
    Taking(Flush),
}

/// A seal under way.
struct Flush {
    frozen: Arc<FrozenMemtable>,
    /// Files have everything up to here, once RocksDB has taken them.
    upto: Lsn,
    /// The last LSN that the memtable has writes of.
    written: Lsn,
    /// Files of copied slots that RocksDB is given, too.
    copied: Vec<CopiedFiles>,
    /// Incarnations that may be erased afterwards.
    garbage: Vec<Generation>,
    /// The last part of each home that it persists.
    parts: Vec<(ShardId, u64)>,
    /// The oldest whole that it says is still needed: the next start reads the log from there.
    commit_record_floor: Option<Lsn>,
    /// It has more deletions than there are keys. If files had most of what is deleted, they are worth compacting.
    mostly_deletions: bool,
}

/// What RocksDB has taken: see `files_taken`.
pub struct Flushed {
    /// Incarnations that no slot uses, as the files say too.
    pub garbage: Vec<Generation>,
    /// Files of copied slots that were refused.
    pub not_taken: Option<NotIngested>,
}

/// The seals of one shard. All its times are of the monotonic clock.
pub struct Flusher {
    stage: Stage,
    /// Size of the memtable at which it is sealed, bytes.
    threshold_bytes: u64,
    wanted: bool,
    /// RocksDB is so far behind with compactions that no seal begins.
    held: bool,
    /// RocksDB is given no files: somebody copies those that it has.
    files_kept: bool,
    /// Not before is room looked for.
    next_check_ms: u64,
    /// Seals that have begun, and how many of them are in files.
    begun: u64,
    ended: u64,
    /// Numbers the files.
    files: u64,
    /// Rows that files had and that were deleted since all rows were compacted.
    deleted_rows: u64,
    /// Files have the log up to here.
    persisted: Lsn,
    /// The next start reads the log from here, or from a later LSN.
    recovery_from: Lsn,
    /// It should read no earlier LSN: the log is damaged there.
    readable_from: Lsn,
    /// How long a start may read this log.
    replay_ms: u64,
    /// Since when garbage waits for a seal.
    garbage_since_ms: Option<u64>,
    /// Since when there is a part here that no seal has persisted.
    parts_since_ms: Option<u64>,
    /// Commits applied in pieces: up to each LSN, elements may be in files before the rows that name them.
    pins: VecDeque<(Lsn, Pin)>,
}

impl Flusher {
    /// `threshold_bytes`: size of the memtable at which it is sealed. `persisted`: files have the log up to here.
    /// `replay_ms`: how long a start may read the log.
    pub fn new(threshold_bytes: u64, replay_ms: u64, persisted: Lsn) -> Flusher {
        Flusher {
            stage: Stage::Idle,
            threshold_bytes,
            wanted: false,
            held: false,
            files_kept: false,
            next_check_ms: 0,
            begun: 0,
            ended: 0,
            files: 0,
            deleted_rows: 0,
            persisted,
            recovery_from: Lsn::ZERO,
            readable_from: Lsn::ZERO,
            replay_ms,
            garbage_since_ms: None,
            parts_since_ms: None,
            pins: VecDeque::new(),
        }
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// The seal waits for the log: it is to be synced at once.
    pub fn wants_sync(&self) -> bool {
        matches!(self.stage, Stage::Written(..))
    }

    /// Files may be made of copied slots now: a seal takes the files that are ready, and must not wait for more.
    pub fn may_make_files(&self) -> bool {
        !matches!(self.stage, Stage::Beginning)
    }

    /// Bytes of copied slots from which files are made. Up to three times as many are in memory, so they get more only of
    /// what the two memtables leave.
    pub fn copied_file_bytes(&self, shard: &Shard) -> usize {
        let (one, used) =
            (self.threshold_bytes as usize, shard.data.memtable_bytes() + shard.data.hot.older_bytes());
        limits::COPIED_FILE_BYTES.min((2 * one).saturating_sub(used).max(one) / 4)
    }

    /// Gives RocksDB no more files while `keep` is true. Returns whether it is not just taking some.
    pub fn keep_files(&mut self, keep: bool) -> bool {
        self.files_kept = keep;
        !matches!(self.stage, Stage::Taking(_))
    }

    /// Asks for a seal of all that is written by now. Returns its number, to be compared with `ended`.
    pub fn request(&mut self) -> u64 {
        self.wanted = true;
        self.begun + 1
    }

    /// The log is damaged at this LSN or before it. Neither a start nor a backup can read that: it has to be in files.
    pub fn leave_log(&mut self, damaged: Lsn) {
        self.readable_from = damaged.next();
        self.wanted = true;
    }

    /// The number of the last seal that is in files.
    pub fn ended(&self) -> u64 {
        self.ended
    }

    /// RocksDB's files hold everything up to this LSN.
    pub fn persisted(&self) -> Lsn {
        self.persisted
    }

    /// Recovery needs the log from this LSN on. 0 until the first seal after a start: then nothing may be retired.
    pub fn recovery_from(&self) -> Lsn {
        self.recovery_from
    }

    /// A part of another shard's whole was appended here.
    pub fn note_participant_record(&mut self, monotonic_ms: u64) {
        self.parts_since_ms.get_or_insert(monotonic_ms);
    }

    /// Keeps compaction from forgetting elements until the record at `lsn` is in files, its rows included.
    pub fn keep_elements(&mut self, lsn: Lsn, pin: Pin) {
        self.pins.push_back((lsn, pin));
    }

    /// Looks for reasons to seal other than a full memtable. `backlog`: how far RocksDB is behind; at 1 it takes nothing.
    pub fn check_triggers(&mut self, shard: &Shard, wholes: &CommitRecords, backlog: f64, monotonic_ms: u64) {
        self.held = backlog >= 1.0;
        let data = &shard.data;
        let has_garbage = !data.slots.garbage().is_empty()
            || data.garbage.wants_flush(self.persisted.0)
            || data.is_mostly_deletions();
        self.garbage_since_ms = has_garbage.then(|| self.garbage_since_ms.unwrap_or(monotonic_ms));
        let garbage_wait_ms = if shard.is_full() { GARBAGE_WAIT_FULL_MS } else { GARBAGE_WAIT_MS };
        let garbage_waits = self.garbage_since_ms.is_some_and(|since| monotonic_ms > since + garbage_wait_ms);
        let parts_wait =
            self.parts_since_ms.is_some_and(|since| monotonic_ms > since + PARTICIPANT_RECORDS_WAIT_MS);
        let log_bytes = shard.log.closed_bytes_behind(self.persisted);
        let frames = shard.log.written().0.saturating_sub(self.persisted.0);
        let replay_ms = data.unflushed_effects() / REPLAYED_EFFECTS_PER_MS
            + log_bytes / REPLAYED_BYTES_PER_MS
            + data.memtable_bytes() as u64 / FILLED_BYTES_PER_MS;
        // While files are written, more comes.
        let log_waits = self.is_idle()
            && (replay_ms >= self.replay_ms * 2 / 3
                || log_bytes >= LOG_TO_MEMTABLES * self.threshold_bytes
                || shard.log_full() && (log_bytes > 0 || self.recovery_from == Lsn::ZERO));
        // From its first files on, a shard tells whether its log is lost.
        let is_first = self.persisted == Lsn::ZERO && frames > 0;
        // The files still say that a whole there is needed, and it no longer is.
        let leaves_log = self.is_idle()
            && self.recovery_from < self.readable_from
            && wholes.floor().is_none_or(|whole| whole >= self.readable_from);
        self.wanted |= garbage_waits || parts_wait || log_waits || is_first || leaves_log;
    }

    /// Takes the seal one step further, if what it waits for has come. Called after each commit. `erasing`: on a full
    /// disk, what room there is belongs to the job that erases.
    pub fn advance(
        &mut self,
        shard: &mut Shard,
        intake: &mut Ingest,
        wholes: &CommitRecords,
        erasing: bool,
        context: &mut Context,
    ) {
        let monotonic_ms = context.clock.monotonic_ms();
        self.wanted |= shard.data.memtable_bytes() as u64 >= self.threshold_bytes
            || intake.wants_flush(self.copied_file_bytes(shard));
        if shard.stable.is_wanted() {
            shard.stable.request_sync();
        }
        match std::mem::take(&mut self.stage) {
            Stage::Idle if monotonic_ms >= self.next_check_ms => {
                let begins = self.wanted && !self.held;
                if if shard.lacks_flush_space() { !erasing } else { begins } {
                    self.stage = Stage::CheckingSpace;
                    let (room, bytes) = (shard.flush_room.clone(), shard.data.memtable_bytes() as u64);
                    let makes_room = begins && (shard.frees_space() || self.garbage_since_ms.is_some());
                    let look = move || MaintenanceEvent::RoomLookedFor(room.find(bytes, makes_room));
                    context.jobs.maintenance(Background::Seal, shard.id, look);
                }
            }
            Stage::Beginning if !intake.is_making() && !shard.log.has_pending() => {
                let seal = self.begin(shard, intake, wholes);
                self.write_files(shard, seal, false, context);
            }
            Stage::Refused(seal) if monotonic_ms >= self.next_check_ms => {
                self.write_files(shard, seal, true, context);
            }
            Stage::Written(seal, files) if shard.stable.upto() < seal.written => {
                shard.stable.request_sync();
                self.stage = Stage::Written(seal, files);
            }
            Stage::Written(mut seal, files) if !self.files_kept && monotonic_ms >= self.next_check_ms => {
                let job = shard.data.store.ingest_job(files, std::mem::take(&mut seal.copied));
                self.stage = Stage::Taking(seal);
                context
                    .jobs
                    .maintenance(Background::Seal, shard.id, move || MaintenanceEvent::FilesTaken(job.run()));
            }
            waits => self.stage = waits,
        }
    }

    /// Begins a new memtable.
    fn begin(&mut self, shard: &mut Shard, intake: &mut Ingest, wholes: &CommitRecords) -> Flush {
        let whole_floor = wholes.floor();
        let written = shard.log.written();
        let mostly_deletions = shard.data.is_mostly_deletions();
        let (upto, mut frozen) = shard.data.freeze(written.0);
        frozen.own_rows.commit_record_floor(whole_floor.unwrap_or_default().0);
        self.wanted = false;
        self.begun += 1;
        self.garbage_since_ms = None;
        self.parts_since_ms = None;
        shard.note_flush_begun();
        shard.counters.memtable_switches += 1;
        Flush {
            frozen: Arc::new(frozen),
            upto: Lsn(upto),
            written,
            copied: intake.hand_over(),
            garbage: shard.data.slots.take_garbage(),
            parts: shard.data.parts_applied.clone(),
            commit_record_floor: whole_floor,
            mostly_deletions,
        }
    }

    /// `again`: the disk had no room. What is reserved may be used then: what was written must come into files.
    fn write_files(&mut self, shard: &Shard, seal: Flush, again: bool, context: &mut Context) {
        self.files += 1;
        let job = shard.data.store.flush_job(self.files, seal.frozen.clone());
        self.stage = Stage::Writing(seal);
        let reserve = again.then(|| shard.flush_room.clone());
        context.jobs.maintenance(Background::Seal, shard.id, move || {
            if let Some(reserve) = reserve {
                reserve.release_reserve();
            }
            MaintenanceEvent::FilesWritten(job.run())
        });
    }

    /// The seal begins if there is room for it. What the reserve had to give must be there again before anything but
    /// deletions is written.
    pub fn space_checked(&mut self, shard: &mut Shard, room: SpaceFound, context: &Context) {
        let begins = room != SpaceFound::Nowhere && self.wanted;
        self.stage = if begins { Stage::Beginning } else { Stage::Idle };
        self.note_space(shard, room == SpaceFound::Free, context);
    }

    fn note_space(&mut self, shard: &mut Shard, has_room: bool, context: &Context) {
        if !has_room {
            self.next_check_ms = context.clock.monotonic_ms() + CHECK_AGAIN_MS;
        }
        if has_room == shard.lacks_flush_space() {
            shard.set_lacks_flush_space(!has_room);
            match has_room {
                false => tracing::error!(
                    shard = shard.id.0,
                    "no space left on the disk for RocksDB's files: only deletions are taken until there is"
                ),
                true => tracing::info!(shard = shard.id.0, "the disk has room again: writes go on"),
            }
        }
    }

    /// The pool has written a memtable to files, or there was no room for them.
    pub fn files_written(
        &mut self,
        shard: &mut Shard,
        result: Result<MemtableFiles, WriteError>,
        context: &Context,
    ) -> Result<(), Fault> {
        let Stage::Writing(seal) = std::mem::take(&mut self.stage) else {
            unreachable!("one seal follows the other")
        };
        match result {
            Ok(files) => self.stage = Stage::Written(seal, files),
            Err(WriteError::NoRoom) => {
                self.stage = Stage::Refused(seal);
                self.note_space(shard, false, context);
            }
            Err(WriteError::Fault(error)) => return Err(Fault::new("writing a memtable to files", error)),
        }
        Ok(())
    }

    /// RocksDB has taken the files of a memtable. None: its disk had no room.
    pub fn files_taken(
        &mut self,
        shard: &mut Shard,
        intake: &mut Ingest,
        result: Result<Ingested, StoreError>,
        context: &mut Context,
    ) -> Result<Option<Flushed>, Fault> {
        let Stage::Taking(seal) = std::mem::take(&mut self.stage) else {
            unreachable!("one seal follows the other")
        };
        match result.map_err(|error| Fault::new("adding a memtable's files", error))? {
            Ingested::All { not_taken, deleted, name_tables } => {
                shard.data.note_flushed(seal.written.0, name_tables);
                intake.handed_over();
                self.deleted_rows += deleted.rows;
                if seal.mostly_deletions {
                    let many = limits::DELETIONS_TO_FLUSH.max(shard.data.slots.all_keys());
                    let all_rows = self.deleted_rows >= many;
                    if all_rows {
                        self.deleted_rows = 0;
                    }
                    context.jobs.background(Background::Compaction, move || {
                        deleted.run(all_rows);
                        JobResult::Nothing
                    });
                }
                Ok(Some(Flushed { garbage: self.note_persisted(shard, seal, context), not_taken }))
            }
            Ingested::Later { files, copied } => {
                self.stage = Stage::Written(Flush { copied, ..seal }, files);
                self.note_space(shard, false, context);
                Ok(None)
            }
        }
    }

    /// Files have what was sealed: older log, wholes and incarnations are no longer needed. Returns the latter.
    fn note_persisted(&mut self, shard: &mut Shard, seal: Flush, context: &mut Context) -> Vec<Generation> {
        assert!(seal.upto <= shard.stable.upto(), "files never hold what the log may lose");
        if seal.mostly_deletions {
            // Whoever looks for keys would go on stepping over them.
            shard.data.forget_flushed();
        }
        self.persisted = seal.upto;
        while self.pins.front().is_some_and(|(lsn, _)| *lsn <= seal.upto) {
            self.pins.pop_front();
        }
        self.ended = self.begun;
        let keep_from =
            seal.commit_record_floor.map_or(seal.upto.next(), |whole| whole.min(seal.upto.next()));
        self.recovery_from = keep_from;
        shard.log.retain(keep_from, context.clock.now_ms());
        let participant = shard.id;
        for (home, number) in seal.parts {
            let step = Step::PartsPersisted { home, participant, number };
            context.send(context.owner_of(home), Message::Step(step));
        }
        reaper::free(seal.frozen);
        seal.garbage
    }
}
