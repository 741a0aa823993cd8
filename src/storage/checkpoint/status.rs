//! What LASTSAVE and INFO tell of backups. Shared by the cores and whoever makes one.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Whether a backup is being made, and how the last one went. Locked only for a moment.
#[derive(Default)]
pub struct Saves {
    is_under_way: AtomicBool,
    last: Mutex<LastSave>,
}

#[derive(Clone, Debug, Default)]
pub struct LastSave {
    /// When the one under way was begun.
    pub began: Option<Instant>,
    /// Of the one under way, where it has to be copied into another file system: bytes that are there, and all.
    pub copied: (u64, u64),
    /// The last LSNs of all logs, added up, at the moment that the one under way, or the last one, has chosen.
    pub moment_lsns: u64,
    /// The same of the last that succeeded since the start.
    pub saved_lsns: Option<u64>,
    /// Time of the last that succeeded, seconds since the epoch; before the first, when the server started.
    pub saved_s: u64,
    /// How many have succeeded since the start.
    pub count: u64,
    /// How long the last one took, whether it succeeded or not.
    pub took: Option<Duration>,
    /// Where the last is that succeeded since the start.
    pub path: Option<PathBuf>,
    /// Why the last one has failed, if it has.
    pub error: Option<String>,
}

impl Saves {
    pub fn lock(&self) -> MutexGuard<'_, LastSave> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_under_way(&self) -> bool {
        self.is_under_way.load(Ordering::Acquire)
    }

    /// False if there is one under way already.
    pub fn begin(&self) -> bool {
        let begins = !self.is_under_way.swap(true, Ordering::AcqRel);
        if begins {
            let mut last = self.lock();
            (last.began, last.copied) = (Some(Instant::now()), (0, 0));
        }
        begins
    }

    /// Ends one that is not the operator's.
    pub fn end_unseen(&self) {
        self.lock().began = None;
        self.is_under_way.store(false, Ordering::Release);
    }

    pub fn end(&self, result: &Result<PathBuf, String>, now_s: u64) {
        let mut last = self.lock();
        last.took = last.began.take().map(|began| began.elapsed());
        last.copied = (0, 0);
        last.error = result.as_ref().err().cloned();
        if let Ok(path) = result {
            last.saved_s = now_s;
            last.saved_lsns = Some(last.moment_lsns);
            last.count += 1;
            last.path = Some(path.clone());
        }
        self.is_under_way.store(false, Ordering::Release);
    }
}
