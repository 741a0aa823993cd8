//! Compacts a shard's files when enough of their bytes are garbage, whatever was deleted and how.
//!
//! RocksDB finds garbage only in the files that it merges, which it does for new writes. So after writes, and after a
//! start, the pool surveys the files (`store/survey.rs`). What the memtable has deleted counts too, and is flushed
//! first.

use super::flush::Flusher;
use crate::scheduler::context::Context;
use crate::scheduler::jobs::{Background, MaintenanceEvent, Surveyed};
use crate::shard::hot::{Hot, KnownRow, RowNameRef};
use crate::shard::state::{Room, Shard};
use haypile_base::limits::GARBAGE_MIN_STRING_BYTES;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{DeadElements, Probed, StoreError, Survey, SurveyedPart, Surveyor};

/// A column family is compacted when 1/N of it is garbage. Under load that rewrites at most four bytes for each byte
/// freed. A shard that has logged little for `QUIET_MIN_MS` can afford to compact for less garbage. A short lull does
/// not count: files always have some garbage, and would be rewritten in every lull.
const GARBAGE_PARTS: u64 = 5;
/// The same for blobs, which nothing else rewrites. Their garbage lies mostly in the older parts, so this rewrites about one
/// byte for each byte freed. Once half of them are garbage, one compaction follows the other without a pause.
const BLOB_GARBAGE_PARTS: u64 = 3;
const QUIET_GARBAGE_PARTS: u64 = 16;
const QUIET_MIN_MS: u64 = 120_000;
const QUIET_LOG_MAX_BYTES: u64 = 1 << 20;
/// Less garbage than this in all families together is not worth a flush and a compaction.
const GARBAGE_MIN_BYTES: u64 = 4 << 20;
/// A few probes show whether there is garbage, and many show how much.
const FEW_PROBES: u64 = 16;
const MANY_PROBES: u64 = 128;
/// The pause after a survey is so many times its duration, within these bounds.
const SURVEY_REST_FACTOR: u64 = 100;
const REST_MIN_MS: u64 = 5_000;
const REST_MAX_MS: u64 = 20_000;
const COMPACTION_REST_FACTOR: u64 = 3;
/// Without new writes, the files are compacted at most this many times in a row: on a full disk, compactions may never
/// free the garbage.
const TRIES_MAX: u8 = 3;
/// What a stored row has beside `Row::weight`.
const ROW_HEAD_MAX_BYTES: usize = 80;

#[derive(Default)]
pub struct Reclaim {
    stage: Stage,
    /// When the stage began, and when the next survey may.
    begun_ms: u64,
    next_ms: u64,
    /// When the last survey began: the end of the log with the number of flushes, and `LogCounters::bytes`.
    seen: Option<((Lsn, u64), u64)>,
    /// The compactions since the last write.
    tries: u8,
    /// From when on the shard has been quiet for long enough.
    idle_from_ms: u64,
    /// The last compaction was for much garbage. More may have arisen while it ran, so a quiet shard applies
    /// `QUIET_GARBAGE_PARTS` without waiting for `idle_from_ms`.
    has_rest: bool,
    /// Half of the blobs were garbage when the last compaction began.
    is_behind: bool,
    /// The last job has put blobs back in place, so the next is a survey.
    has_inlined: bool,
    /// That of the last survey.
    scope: Scope,
    last: Finding,
}

/// Where garbage is looked for.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Scope {
    #[default]
    All,
    /// The other families have data of no slot, and RocksDB's compactions keep them in bounds meanwhile.
    Blobs,
}

#[derive(Default)]
enum Stage {
    #[default]
    Resting,
    Surveying {
        probes: u64,
        is_quiet: bool,
        is_unchanged: bool,
    },
    /// The parts wait for the flush with this number, and are then compacted one by one.
    Waiting(Vec<SurveyedPart>, u64),
    Compacting(Vec<SurveyedPart>),
}

/// What the last survey means for the next.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Finding {
    #[default]
    Nothing,
    Garbage,
    /// There is nothing to do until the next write.
    Settled,
}

impl Reclaim {
    pub(crate) fn is_compacting(&self) -> bool {
        matches!(self.stage, Stage::Compacting(_))
    }

    /// Starts the next job, if one is due.
    pub(super) fn advance(
        &mut self,
        shard: &mut Shard,
        scope: Scope,
        flusher: &Flusher,
        context: &mut Context,
    ) {
        match &mut self.stage {
            Stage::Resting if context.clock.monotonic_ms() >= self.next_ms => {
                let has_blobs = shard.data.store.files().has_blobs();
                if has_blobs && context.disk.has_bounds() && !std::mem::take(&mut self.has_inlined) {
                    self.inline_blobs(shard, context);
                } else if has_blobs || scope == Scope::All {
                    self.survey(shard, scope, flusher, context);
                }
            }
            Stage::Waiting(..) if scope == Scope::Blobs && self.scope == Scope::All => {
                self.stage = Stage::Resting
            }
            Stage::Waiting(parts, flush) if flusher.ended() >= *flush => {
                let (part, files) = (parts.pop().expect("it rests after the last"), shard.data.store.files());
                self.stage = Stage::Compacting(std::mem::take(parts));
                context.jobs.maintenance(Background::Compaction, shard.id, move || {
                    Surveyor(files).compact_part(&part);
                    MaintenanceEvent::PartCompacted
                });
            }
            _ => {}
        }
    }

    fn survey(&mut self, shard: &mut Shard, scope: Scope, flusher: &Flusher, context: &mut Context) {
        let (state, log_bytes) = ((shard.log.written(), flusher.ended()), shard.counters.bytes);
        let before = self.seen.replace((state, log_bytes));
        let is_same_scope = std::mem::replace(&mut self.scope, scope) == scope;
        let is_unchanged = is_same_scope && before.is_none_or(|(before, _)| before == state);
        let is_quiet = shard.room == Room::Enough
            && before.is_none_or(|(_, bytes)| log_bytes.abs_diff(bytes) <= QUIET_LOG_MAX_BYTES);
        self.begun_ms = context.clock.monotonic_ms();
        self.next_ms = self.begun_ms + REST_MIN_MS;
        if !is_quiet || before.is_none() {
            self.idle_from_ms = self.begun_ms + QUIET_MIN_MS;
        }
        if !is_unchanged {
            self.tries = 0;
            self.last = if self.last == Finding::Garbage { Finding::Garbage } else { Finding::Nothing };
        }
        // A busy node near its bound has no room for more compactions than those that keep it there.
        let (budget, file_bytes) = (context.disk.settings.budget, context.disk.data(None).file_bytes);
        let is_near_bound = budget.is_some_and(|budget| file_bytes > budget.data_bytes / 2);
        if self.last == Finding::Settled || is_near_bound && !is_quiet {
            return;
        }
        let probes = if is_unchanged || self.last == Finding::Garbage { MANY_PROBES } else { FEW_PROBES };
        self.stage = Stage::Surveying { probes, is_quiet, is_unchanged };
        let (files, mut large) = (shard.data.store.files(), shard.data.garbage.take_unmeasured());
        context.jobs.maintenance(Background::Compaction, shard.id, move || {
            large.retain(|dead| files.element_bytes(dead) > GARBAGE_MIN_STRING_BYTES);
            let families = Surveyor(files).survey(probes, GARBAGE_MIN_BYTES);
            MaintenanceEvent::Surveyed(families.map(|families| Surveyed { families, large }))
        });
    }

    /// A bound on the disk must know the size of each table, and free the space of any key soon.
    fn inline_blobs(&mut self, shard: &Shard, context: &mut Context) {
        (self.stage, self.has_inlined, self.is_behind) = (Stage::Compacting(Vec::new()), true, false);
        self.begun_ms = context.clock.monotonic_ms();
        let (files, id) = (shard.data.store.files(), shard.id);
        context.jobs.maintenance(Background::Compaction, id, move || {
            if let Err(error) = files.inline_blobs() {
                tracing::error!(shard = id.0, %error, "putting large values back among the others failed");
            }
            MaintenanceEvent::PartCompacted
        });
    }

    pub(crate) fn surveyed(
        &mut self,
        shard: &mut Shard,
        result: Result<Surveyed, StoreError>,
        flusher: &mut Flusher,
        monotonic_ms: u64,
    ) {
        let Stage::Surveying { probes, is_quiet, is_unchanged } = std::mem::take(&mut self.stage) else {
            unreachable!("only one job runs at a time")
        };
        let rest_ms = (SURVEY_REST_FACTOR * (monotonic_ms - self.begun_ms)).clamp(REST_MIN_MS, REST_MAX_MS);
        (self.begun_ms, self.next_ms) = (monotonic_ms, monotonic_ms + rest_ms);
        let Surveyed { mut families, large } = match result {
            Ok(surveyed) => surveyed,
            Err(error) => {
                self.last = Finding::Settled;
                return tracing::error!(shard = shard.id.0, %error, "looking for garbage failed");
            }
        };
        for DeadElements { incarnation, name, version } in large {
            shard.data.garbage.note(shard.log.written().0, incarnation, &name, version);
        }
        families.retain(|family| self.scope == Scope::All || family.is_of_blobs());
        let all = || families.iter().flat_map(Survey::probes);
        let is_garbage = |probed: &Probed| match probed {
            Probed::Garbage => true,
            // While values are overwritten, RocksDB's own compactions keep up with the old ones.
            Probed::Overwritten => is_quiet,
            probed => is_deleted(&shard.data.hot, probed),
        };
        let found = |family: &Survey| family.probes().filter(|probed| is_garbage(probed)).count() as u64;
        // The families with so large a part of garbage, if they have enough of it together.
        let with_one_in = |parts: &dyn Fn(&Survey) -> u64| {
            let chosen: Vec<_> = families.iter().filter(|of| found(of) * parts(of) >= probes).collect();
            let bytes: u64 = chosen.iter().map(|of| of.file_bytes / probes * found(of)).sum();
            if bytes >= GARBAGE_MIN_BYTES { chosen } else { Vec::new() }
        };
        let any_has_one_in = |parts| !with_one_in(&|_| parts).is_empty();
        let is_thorough = is_quiet && (self.has_rest || monotonic_ms >= self.idle_from_ms);
        let worth = with_one_in(&|family| match (is_thorough, family.is_of_blobs()) {
            (true, _) => QUIET_GARBAGE_PARTS,
            (false, true) => BLOB_GARBAGE_PARTS,
            (false, false) => GARBAGE_PARTS,
        });
        let parts: Vec<_> = worth.iter().flat_map(|family| family.parts(is_garbage)).collect();
        self.last = if all().any(is_garbage) { Finding::Garbage } else { Finding::Nothing };
        if probes == FEW_PROBES {
            self.next_ms = if self.last == Finding::Garbage { monotonic_ms } else { self.next_ms };
        } else if !parts.is_empty() && self.tries < TRIES_MAX {
            let needs_flush = all().any(|probed| is_deleted(&shard.data.hot, probed));
            self.stage = Stage::Waiting(parts, if needs_flush { flusher.request() } else { 0 });
            (self.tries, self.has_rest) = (self.tries + 1, any_has_one_in(GARBAGE_PARTS));
            self.is_behind = !shard.lacks_flush_space()
                && !with_one_in(&|family| if family.is_of_blobs() { 2 } else { 0 }).is_empty();
        } else if !is_thorough && any_has_one_in(QUIET_GARBAGE_PARTS) {
            // Not settled: surveys go on until the shard has been quiet long enough to compact for so little garbage.
        } else if is_unchanged && !all().any(|probed| *probed == Probed::Pinned) {
            (self.last, self.has_rest) = (Finding::Settled, false);
        }
    }

    pub(crate) fn part_compacted(&mut self, monotonic_ms: u64) {
        let Stage::Compacting(parts) = std::mem::take(&mut self.stage) else {
            unreachable!("only one job runs at a time")
        };
        if parts.is_empty() {
            let rest_ms = REST_MIN_MS.max(COMPACTION_REST_FACTOR * (monotonic_ms - self.begun_ms));
            self.next_ms = monotonic_ms + if self.is_behind { 0 } else { rest_ms };
        } else {
            self.stage = Stage::Waiting(parts, 0);
        }
    }
}

/// Whether a write that the files lacked has made an entry garbage, or replaced it by a much shorter one.
fn is_deleted(hot: &Hot, probed: &Probed) -> bool {
    let row = |incarnation, name: &[u8]| hot.peek(RowNameRef { incarnation, name });
    let is_shorter = |new_bytes: usize, bytes: usize| 2 * (new_bytes + ROW_HEAD_MAX_BYTES) < bytes;
    match probed {
        Probed::Garbage | Probed::Pinned | Probed::Overwritten => false,
        Probed::Row(generation, name, bytes) => match row(*generation, name) {
            KnownRow::Absent => true,
            KnownRow::Row(row) => is_shorter(row.weight(), *bytes),
            KnownRow::Unknown => false,
        },
        Probed::Element(key, bytes) => {
            let at = key.parts();
            match row(at.incarnation, at.name) {
                KnownRow::Absent => true,
                KnownRow::Row(row) if row.version() != Some(at.version) => true,
                KnownRow::Row(_) | KnownRow::Unknown => {
                    hot.element(at).is_some_and(|now| now.is_none_or(|now| is_shorter(now.len(), *bytes)))
                }
            }
        }
    }
}
