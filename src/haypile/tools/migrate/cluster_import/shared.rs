//! What the threads of an import tell each other.

use haypile_replication::from_redis::rdb::readable;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread;
use std::time::{Duration, Instant};

/// A key of a database.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DbKey {
    pub db: u32,
    pub key: Vec<u8>,
}

impl fmt::Display for DbKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", readable(&self.key))?;
        if self.db > 0 { write!(f, " of database {}", self.db) } else { Ok(()) }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Connecting,
    /// A copy of all keys comes.
    Copying,
    /// All keys have come; writes do.
    Following,
}

/// How far a source is.
#[derive(Default)]
pub struct SourceState {
    pub phase: Phase,
    /// Keys of the copy that have come.
    pub keys: u64,
    /// Copies that have begun.
    pub copies: u64,
    /// The copy behind which the cluster has been searched for keys that are gone. The first one finds it empty.
    pub searched: u64,
    /// So far the cluster has what the source has written, as an offset of its stream.
    pub applied: u64,
    /// How old that is, at most.
    pub behind: Option<Duration>,
    /// Writes of clients: see `rewrite::is_write`.
    pub writes: u64,
    /// Commands that may have changed keys which they do not name.
    pub unclear: u64,
    /// Keys of which the cluster has a later value than the stream has come to: that of this offset.
    pub covered: HashMap<DbKey, u64>,
    pub check: Option<Comparison>,
    /// What is wrong, until it is over.
    pub complaint: String,
    /// What an operator should know, each thing once.
    pub remarks: BTreeSet<String>,
    /// Why it cannot go on.
    pub failed: Option<String>,
    /// A key of its first copy that the cluster had already.
    pub taken: Option<DbKey>,
}

/// What is not older is there, as far as people are concerned.
const BEHIND_MAX: Duration = Duration::from_secs(2);

impl SourceState {
    /// Whether the cluster has everything, but for what was written just now.
    pub fn is_caught_up(&self) -> bool {
        let is_new = self.behind.is_some_and(|behind| behind < BEHIND_MAX);
        self.phase == Phase::Following && self.is_clean() && is_new
    }

    /// Whether the cluster has nothing else under the names of this source than what came from it, so that commands can be
    /// sent there as they are.
    pub fn is_clean(&self) -> bool {
        self.copies <= 1 || self.searched == self.copies
    }

    /// Whether the cluster has the effect of a command already. `done_at`: as in `replica::redis::commands::Command`.
    pub fn covers(&self, name: &DbKey, done_at: u64) -> bool {
        !self.covered.is_empty() && self.covered.get(name).is_some_and(|offset| *offset >= done_at)
    }
}

/// For how long keys that cannot be compared are tried again: longer than a cluster takes to choose a new primary. And while the
/// clients' writes wait.
const PATIENCE: Duration = Duration::from_secs(15);
const LAST_PATIENCE: Duration = Duration::from_secs(3);

/// A comparison of all keys of a source with those of the cluster.
pub struct Comparison {
    /// Nobody writes any more, so a key that still differs after it was brought again is an error.
    pub is_last: bool,
    /// It ends then, wherever it is.
    pub until: Option<Instant>,
    /// The databases that are left, and the cursor in the last of them.
    pub left: Vec<u32>,
    pub cursor: Vec<u8>,
    pub compared: u64,
    /// Keys that differed, and were brought again.
    pub mended: u64,
    pub differing: Vec<DbKey>,
    /// Since when the next keys cannot be compared.
    pub stuck: Option<Instant>,
    /// Why it was given up.
    pub failed: Option<String>,
    pub is_done: bool,
}

impl Comparison {
    pub fn new(dbs: &[u32], is_last: bool, until: Option<Instant>) -> Comparison {
        Comparison {
            is_last,
            until,
            left: dbs.to_vec(),
            cursor: b"0".to_vec(),
            compared: 0,
            mended: 0,
            differing: Vec::new(),
            stuck: None,
            failed: None,
            is_done: dbs.is_empty(),
        }
    }

    /// The next keys could not be compared. It is given up when that lasts.
    pub fn note_failure(&mut self, why: &str) {
        let patience = if self.is_last { LAST_PATIENCE } else { PATIENCE };
        if self.stuck.get_or_insert_with(Instant::now).elapsed() > patience {
            self.failed = Some(why.to_owned());
            self.is_done = true;
        }
    }
}

#[derive(Default)]
pub struct Shared {
    /// Held for reading by whoever writes keys of his source, and for writing by whoever removes keys of any.
    pub turn: RwLock<()>,
    pub stops: Arc<AtomicBool>,
    /// How often connections to the cluster were lost: what was on its way may have been done late.
    pub losses: AtomicU64,
    sources: Vec<Mutex<SourceState>>,
}

/// Ends all threads when one of them panics, as it does when nobody reads any more what it prints: the others would go on for
/// ever.
pub struct StopOnPanic<'s>(pub &'s Shared);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.stops.store(true, Ordering::Relaxed);
        }
    }
}

impl Shared {
    pub fn new(sources: usize) -> Shared {
        Shared { sources: (0..sources).map(|_| Mutex::default()).collect(), ..Shared::default() }
    }

    /// The state of a source. To be locked briefly.
    pub fn of(&self, source: usize) -> MutexGuard<'_, SourceState> {
        self.sources[source].lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn all(&self) -> impl Iterator<Item = MutexGuard<'_, SourceState>> {
        (0..self.sources.len()).map(|source| self.of(source))
    }

    pub fn stops(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_that_cannot_go_on_is_given_up_after_a_while() {
        for (is_last, patience) in [(false, PATIENCE), (true, LAST_PATIENCE)] {
            let mut check = Comparison::new(&[0], is_last, None);
            check.note_failure("no");
            assert!(!check.is_done && check.failed.is_none(), "it may be over soon");
            check.stuck = check.stuck.map(|since| since - patience);
            check.note_failure("never");
            assert_eq!((check.is_done, check.failed.as_deref()), (true, Some("never")));
        }
    }

    #[test]
    fn a_thread_that_panics_ends_the_others() {
        let shared = Shared::new(1);
        drop(StopOnPanic(&shared));
        assert!(!shared.stops());
        let fails = || {
            let _ends = StopOnPanic(&shared);
            assert!(shared.stops(), "as println! fails where nobody reads");
        };
        assert!(thread::scope(|scope| scope.spawn(fails).join()).is_err());
        assert!(shared.stops());
    }
}
