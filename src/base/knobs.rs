//! What the stress test (`docs/testing.md`) can change in a server, and what it learns from it. All of it is off unless
//! `HAYPILE_KNOBS` is set, as in `HAYPILE_KNOBS=commit-ops=3,flush-now=50`.
//!
//! A knob lowers a threshold, so that small data takes the paths of large data. `buggify!` takes a legal but rare way, once
//! in so many times. `sometimes!` reports a rare state, which a long run must reach. `invariant!` is an
//! assertion that is made only then, and `agreed!` one across nodes. None of them may change a result.
//!
//! Unit tests have no such variable, so with debug assertions `invariant!` is on until a server turns it off.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64};

pub const VARIABLE: &str = "HAYPILE_KNOBS";

/// Defines an enum, and a table of its variants with their names.
macro_rules! named {
    ($(#[$doc:meta])* $kind:ident, $table:ident: $row:ty; $($variant:ident $value:expr,)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug)]
        pub enum $kind { $($variant),* }
        const $table: &[$row] = &[$($value),*];
    };
}

named! {
    /// A threshold, or for `buggify!` the number of chances of which one is taken. Each has the values that it may get.
    Knob, KNOBS: (&str, RangeInclusive<u64>);
    FlushBytes ("flush-bytes", 32_768..=2_000_000),
    DeletionsToFlush ("deletions-to-flush", 1..=100),
    GarbageElements ("garbage-elements", 1..=500),
    CacheBytes ("cache-bytes", 2_048..=500_000),
    IndexEntries ("index-entries", 1..=64),
    RunEntries ("run-entries", 1..=32),
    ColdRangeElements ("cold-range-elements", 1..=200),
    ColdRounds ("cold-rounds", 1..=3),
    StepsPerTurn ("steps-per-turn", 1..=300),
    CommitOps ("commit-ops", 1..=200),
    CommitPieceOps ("commit-piece-ops", 1..=50),
    CommitPieceBytes ("commit-piece-bytes", 256..=50_000),
    FetchedBytes ("fetched-bytes", 1..=50_000),
    // A command within `LOOK_AHEAD_BYTES` must not be large.
    CommandBytes ("command-bytes", 16_384..=200_000),
    TasksPerCore ("tasks-per-core", 1..=16),
    LaneCapacity ("lane-capacity", 2..=64),
    MessagesPerTurn ("messages-per-turn", 1..=8),
    PendingReplies ("pending-replies", 1..=16),
    ParseBytes ("parse-bytes", 1..=4_096),
    InputPauseBytes ("input-pause-bytes", 64..=16_384),
    OutputPauseBytes ("output-pause-bytes", 64..=16_384),
    SendBytes ("send-bytes", 512..=16_384),
    ReplyHeldElements ("reply-held-elements", 1..=200),
    LongReplyPartEntries ("long-reply-part-entries", 1..=16),
    ScanRuns ("scan-runs", 1..=4),
    ReplicaReadBytes ("replica-read-bytes", 64..=16_384),
    ReplicaWindowBytes ("replica-window-bytes", 256..=100_000),
    ReplicaRecentBytes ("replica-recent-bytes", 1..=16_384),
    ReplicaTakenBytes ("replica-taken-bytes", 1..=4_096),
    ReplicaChunkEntries ("replica-chunk-entries", 1..=50),
    ReplicaMarkBytes ("replica-mark-bytes", 1..=50_000),
    ReplicaAdoptBytes ("replica-adopt-bytes", 10_000..=200_000),
    CopiedFileBytes ("copied-file-bytes", 1_024..=100_000),
    RewindKeys ("rewind-keys", 1..=20),
    FlushNow ("flush-now", 20..=2_000),
    CompactNow ("compact-now", 1..=10),
    ForgetFlushed ("forget-flushed", 1..=10),
    SkipCache ("skip-cache", 1..=10),
    RunOnPool ("run-on-pool", 2..=100),
    PagedMembers ("paged-members", 1..=300),
    PageMembers ("page-members", 2..=16),
    DropLink ("drop-link", 100..=5_000),
    Preempt ("preempt", 2..=50),
    SegmentNow ("segment-now", 2..=50),
    UnpreparedBytes ("unprepared-bytes", 1..=20_000),
    PatchSmallValue ("patch-small-value", 1..=3),
    BlobBytes ("blob-bytes", 8..=2_000),
    FileBytes ("file-bytes", 16_384..=1_000_000),
    FilesOpen ("files-open", 20..=40),
    ReplicaShortJobBytes ("replica-short-job-bytes", 1..=4_096),
    StandbyLatchedBytes ("standby-latched-bytes", 1..=4_096),
}

named! {
    /// A state that is rare, and in which faults hide.
    Sometimes, SOMETIMES: &str;
    FlushInLargeCommit "flush-in-large-commit",
    FlushWithOpenCommitRecord "flush-with-open-commit-record",
    FlushWithCopiedFiles "flush-with-copied-files",
    WriteStalled "write-stalled",
    CommitStalled "commit-stalled",
    ColdRoundsUsedUp "cold-rounds-used-up",
    ParticipantRecordRebuilt "participant-record-rebuilt",
    RewindInFlush "rewind-in-flush",
    CopyAbandoned "copy-abandoned",
    CopyAdoptedInParts "copy-adopted-in-parts",
    FlushWithoutSpace "flush-without-space",
    TornTailCut "torn-tail-cut",
    DamagedLogReplaced "damaged-log-replaced",
    LogCutForOtherShard "log-cut-for-other-shard",
    FlushInRecovery "flush-in-recovery",
    RecordsRecoveredFromReplica "records-recovered-from-replica",
    VoteAfterPowerCut "vote-after-power-cut",
    FailedElectionVoided "failed-election-voided",
    VotersChanged "voters-changed",
    RegistryLeaderSteppedDown "registry-leader-stepped-down",
    ArchiveResumedInSegment "archive-resumed-in-segment",
    ArchiveAtCutSegment "archive-at-cut-segment",
    PreparedRecovered "prepared-recovered",
    InDoubtCommitted "in-doubt-committed",
    InDoubtAborted "in-doubt-aborted",
    VotesCollected "votes-collected",
    MapWritten "map-written",
    SlotsGivenUp "slots-given-up",
    TermOpened "term-opened",
    PlacementStored "placement-stored",
    MovedKeysDeleted "moved-keys-deleted",
    FlushBeingIngested "flush-being-ingested",
    CommitRecordAlone "commit-record-alone",
    LargeCommitPartlyLogged "large-commit-partly-logged",
    LargeCommitPartlyApplied "large-commit-partly-applied",
    ShareOpen "share-open",
    BackupBeforeSync "backup-before-sync",
    PrepareNotCopied "prepare-not-copied",
    AllPrepared "all-prepared",
    DecisionNotCopied "decision-not-copied",
    DecidedNotFinished "decided-not-finished",
    FinishNotCopied "finish-not-copied",
    RetryBehindEarlierCommand "retry-behind-earlier-command",
    TransactionSentInPieces "transaction-sent-in-pieces",
    DroppedRecordsSaved "dropped-records-saved",
    RewindSent "rewind-sent",
    ReplicaCommitBegun "replica-commit-begun",
    ValueUnprepared "value-unprepared",
    FullSyncNotYetDurable "full-sync-not-yet-durable",
    ArchivePieceUnderWay "archive-piece-under-way",
    ExpiredKeysFound "expired-keys-found",
    PatchAwaitsBase "patch-awaits-base",
    PatchFlushed "patch-flushed",
    BlobFlushed "blob-flushed",
    RunApplied "run-applied",
    LinkOnWorker "link-on-worker",
    StandbyLatched "standby-latched",
    StandbyRoundDecided "standby-round-decided",
    StandbyRoundResumed "standby-round-resumed",
}

const OFF: u64 = u64::MAX;
static VALUES: [AtomicU64; KNOBS.len()] = [const { AtomicU64::new(OFF) }; KNOBS.len()];
/// How often a process logs each state. The simulator aims faults at these lines.
const REPORTS: i32 = 200;
static REPORTS_LEFT: [AtomicI32; SOMETIMES.len()] = [const { AtomicI32::new(0) }; SOMETIMES.len()];

static ARE_ON: AtomicBool = AtomicBool::new(cfg!(debug_assertions));

/// Whether to make the assertions that cost too much otherwise, or have not met enough seeds yet.
#[inline(always)]
pub fn are_on() -> bool {
    ARE_ON.load(Relaxed)
}

impl Knob {
    /// The threshold that is in force in place of `usual`.
    #[inline(always)]
    pub fn lower<T: TryFrom<u64> + Ord + Copy>(self, usual: T) -> T {
        T::try_from(VALUES[self as usize].load(Relaxed)).map_or(usual, |value| usual.min(value))
    }

    #[inline(always)]
    pub fn takes_chance(self) -> bool {
        #[cold]
        fn is_one_of(chances: u64) -> bool {
            fastrand::u64(..chances) == 0
        }
        let chances = VALUES[self as usize].load(Relaxed);
        chances != OFF && is_one_of(chances)
    }

    /// For a rare way that undoes work, which could otherwise never end.
    pub fn make_rarer(self) {
        let chances = &VALUES[self as usize];
        chances.store(chances.load(Relaxed).saturating_mul(3) / 2, Relaxed);
    }
}

impl Sometimes {
    #[inline(always)]
    pub fn is_awaited(self) -> bool {
        REPORTS_LEFT[self as usize].load(Relaxed) > 0
    }

    #[cold]
    pub fn report(self) {
        REPORTS_LEFT[self as usize].fetch_sub(1, Relaxed);
        tracing::info!("sometimes: {}", SOMETIMES[self as usize]);
    }
}

/// Whether to take the rare way of this `Knob` now.
#[macro_export]
macro_rules! buggify {
    ($knob:ident) => {
        $crate::knobs::Knob::$knob.takes_chance()
    };
}

/// Like `assert!`, with a message that says what must hold. The condition is not evaluated in production, so a check that
/// is cheap and guards data is a plain `assert!`, unless what a peer sends could fail it.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {
        if $crate::knobs::are_on() {
            assert!($condition, $($message)+);
        }
    };
}

/// Logs something on which all nodes must agree for ever, as in `agreed!(node, "the primary of term {term}")`. The stress
/// test fails if the nodes' logs have two values for one subject. Nothing is evaluated without knobs.
#[macro_export]
macro_rules! agreed {
    ($value:expr, $($subject:tt)+) => {
        if $crate::knobs::are_on() {
            $crate::knobs::log_agreed(format_args!($($subject)+), &$value);
        }
    };
}

#[doc(hidden)]
#[cold]
pub fn log_agreed(subject: std::fmt::Arguments<'_>, value: &dyn std::fmt::Debug) {
    tracing::info!("agreed: {subject} = {value:?}");
}

/// Logs that this `Sometimes` is reached. The condition is not evaluated without knobs.
#[macro_export]
macro_rules! sometimes {
    ($state:ident) => {
        $crate::sometimes!($state, true)
    };
    ($state:ident, $condition:expr) => {
        if $crate::knobs::Sometimes::$state.is_awaited() && $condition {
            $crate::knobs::Sometimes::$state.report();
        }
    };
}

/// A line for each knob with its least and its greatest value, and one for each rare state.
pub fn list() -> String {
    let knobs =
        KNOBS.iter().map(|(name, values)| format!("knob {name} {} {}\n", values.start(), values.end()));
    knobs.chain(SOMETIMES.iter().map(|name| format!("sometimes {name}\n"))).collect()
}

/// Takes the value of `HAYPILE_KNOBS`. Must be called before other threads start, since no threshold may change while it
/// is in use.
pub fn set(list: &str) -> Result<(), String> {
    parse(list)?.into_iter().for_each(|(at, value)| VALUES[at].store(value, Relaxed));
    ARE_ON.store(true, Relaxed);
    REPORTS_LEFT.iter().for_each(|left| left.store(REPORTS, Relaxed));
    Ok(())
}

/// Internal. From now on the process runs as in production, however it was built.
#[doc(hidden)]
pub fn turn_off() {
    ARE_ON.store(false, Relaxed);
}

fn parse(list: &str) -> Result<Vec<(usize, u64)>, String> {
    let setting = |text: &str| {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let at = KNOBS.iter().position(|(known, _)| *known == name);
        let at =
            at.ok_or_else(|| format!("{VARIABLE}: there is no knob {name:?}; {VARIABLE}=list shows them"))?;
        let values = &KNOBS[at].1;
        let value = value.parse().ok().filter(|value| values.contains(value));
        Ok((at, value.ok_or_else(|| format!("{VARIABLE}: {name} takes a number in {values:?}"))?))
    };
    list.split(',').filter(|text| !text.is_empty()).map(setting).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_knobs_get_values_and_only_those_of_their_range() {
        assert_eq!(parse("commit-ops=3,"), Ok(vec![(Knob::CommitOps as usize, 3)]));
        assert!(parse("commit-op=3").unwrap_err().contains("no knob \"commit-op\""));
        for wrong in ["commit-ops", "commit-ops=0", "commit-ops=x", "commit-ops=99999"] {
            assert!(parse(wrong).unwrap_err().ends_with("takes a number in 1..=200"), "{wrong}");
        }
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "one is two")]
    fn unit_tests_check_invariants() {
        invariant!(std::hint::black_box(1) == 2, "one is two");
    }

    #[test]
    fn a_knob_that_is_off_changes_nothing() {
        assert_eq!(
            (Knob::ColdRounds.lower(u8::MAX), Knob::FlushBytes.lower(u64::MAX - 1)),
            (u8::MAX, u64::MAX - 1)
        );
        assert!(!(0..10_000).any(|_| buggify!(SkipCache)));
    }
}
