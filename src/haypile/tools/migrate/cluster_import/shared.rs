//! The state that the main thread of an import shares with its workers.

use crate::tools::migrate::claimed::Claimed;
use crate::tools::migrate::target::by_key::DbKey;
use haypile_base::util::locked;
use std::collections::{BTreeSet, HashMap};
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::thread;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Connecting,
    /// The source is sending a snapshot.
    Copying,
    /// The snapshot is complete, and the source is sending its writes.
    Streaming,
}

/// The progress of one source.
#[derive(Default)]
pub struct SourceState {
    pub phase: Phase,
    /// How many keys of the snapshot have arrived.
    pub keys: u64,
    /// How many snapshots have begun.
    pub copies: u64,
    /// The number of the last snapshot after which stale keys were removed. The first one leaves none, since the
    /// cluster was empty.
    pub searched: u64,
    /// The offset of the source's stream up to which the cluster has all writes.
    pub applied: u64,
    /// An upper bound for the cluster's lag.
    pub behind: Option<Duration>,
    /// The number of writes by clients: see `split::is_write`.
    pub writes: u64,
    /// The number of commands that may have changed keys which they do not name.
    pub unclear: u64,
    /// Keys whose value in the cluster is ahead of the stream, each with the offset at which its value was read.
    pub covered: HashMap<DbKey, u64>,
    pub check: Option<Comparison>,
    /// The current problem. Empty when there is none.
    pub problem: String,
    /// Notes for the operator, each of which is printed once.
    pub remarks: BTreeSet<String>,
    /// Why the worker has given up.
    pub failed: Option<String>,
    /// A key of the first snapshot that the cluster had already.
    pub taken: Option<DbKey>,
}

/// With less lag than this, the cluster counts as caught up.
const BEHIND_MAX: Duration = Duration::from_secs(2);

impl SourceState {
    /// Whether the cluster has everything but the writes of the last moments.
    pub fn is_caught_up(&self) -> bool {
        let is_new = self.behind.is_some_and(|behind| behind < BEHIND_MAX);
        self.phase == Phase::Streaming && self.is_clean() && is_new
    }

    /// Whether the cluster has no stale keys of this source, so that its commands can be applied as they are.
    pub fn is_clean(&self) -> bool {
        self.copies <= 1 || self.searched == self.copies
    }

    /// Whether the cluster has the effect of a command already. `done_at` is that of the `Command`.
    pub fn covers(&self, name: &DbKey, done_at: u64) -> bool {
        !self.covered.is_empty() && self.covered.get(name).is_some_and(|offset| *offset >= done_at)
    }
}

/// How long a page that cannot be compared is retried: longer than the cluster needs to elect a primary. The shorter
/// time holds while the clients' writes are paused.
const PATIENCE: Duration = Duration::from_secs(15);
const LAST_PATIENCE: Duration = Duration::from_secs(3);

/// A comparison of all keys of a source with those of the cluster.
#[derive(Default)]
pub struct Comparison {
    /// Writes are paused, so a key that still differs after it was copied again is an error.
    pub is_last: bool,
    /// The comparison stops at this time, even if it is not complete.
    pub until: Option<Instant>,
    /// The databases that are left, and the cursor in the last of them.
    pub left: Vec<u32>,
    pub cursor: Vec<u8>,
    pub compared: u64,
    /// How many keys differed and were copied again.
    pub repaired: u64,
    pub differing: Vec<DbKey>,
    /// Since when the current page has failed to be compared.
    pub stuck: Option<Instant>,
    /// Why the comparison was given up.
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
            is_done: dbs.is_empty(),
            ..Comparison::default()
        }
    }

    /// Notes that the current page could not be compared, and gives up if that has lasted too long.
    pub fn note_failure(&mut self, why: &str) {
        let patience = if self.is_last { LAST_PATIENCE } else { PATIENCE };
        if self.stuck.get_or_insert_with(Instant::now).elapsed() > patience {
            self.failed = Some(why.to_owned());
            self.is_done = true;
        }
    }
}

pub struct Shared {
    /// A worker holds this for reading while it writes a batch. The search for stale keys holds it for writing while it
    /// removes keys.
    pub writing: RwLock<()>,
    pub stops: Arc<AtomicBool>,
    /// How many connections to the cluster were lost. Commands in flight on them may have run late.
    pub losses: AtomicU64,
    pub claimed: Mutex<Claimed>,
    sources: Vec<Mutex<SourceState>>,
}

impl Shared {
    pub fn new(sources: usize, claimed: Claimed) -> Shared {
        let (writing, stops, losses) = Default::default();
        let sources = (0..sources).map(|_| Mutex::default()).collect();
        Shared { writing, stops, losses, claimed: Mutex::new(claimed), sources }
    }

    /// Locks the state of a source, which must be held only briefly.
    pub fn of(&self, source: usize) -> MutexGuard<'_, SourceState> {
        locked(&self.sources[source])
    }

    pub fn all(&self) -> impl Iterator<Item = MutexGuard<'_, SourceState>> {
        (0..self.sources.len()).map(|source| self.of(source))
    }

    pub fn stops(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// A guard that stops all threads when one of them panics, as `println!` does when its pipe is closed. The others
    /// would otherwise run for ever.
    pub fn stop_on_panic(&self) -> impl Drop {
        DropGuard::new(&self.stops, |stops| _ = stops.fetch_or(thread::panicking(), Ordering::Relaxed))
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
        let shared = Shared::new(1, Claimed::new([]));
        drop(shared.stop_on_panic());
        assert!(!shared.stops());
        let fails = || {
            let _ends = shared.stop_on_panic();
            assert!(shared.stops(), "as println! fails on a closed pipe");
        };
        assert!(thread::scope(|scope| scope.spawn(fails).join()).is_err());
        assert!(shared.stops());
    }
}
