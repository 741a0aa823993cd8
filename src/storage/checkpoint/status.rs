//! What LASTSAVE and INFO report about backups. The cores share it with the thread that makes a backup.

use haypile_base::util::locked;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Whether a backup is being made, and how the last one went. Locked only for a moment.
#[derive(Default)]
pub struct Saves {
    is_under_way: AtomicBool,
    last: Mutex<LastSave>,
}

#[derive(Clone, Debug, Default)]
pub struct LastSave {
    /// When the current backup started.
    pub began: Option<Instant>,
    /// While a backup is copied to another file system, or verified: the bytes so far, and the total.
    pub copied: (u64, u64),
    /// The sum of the last LSNs of all logs, at the point in time of the current or last backup.
    pub moment_lsns: u64,
    /// The same sum for the last successful backup since startup.
    pub saved_lsns: Option<u64>,
    /// The time of the last successful backup, in seconds since the epoch. While `path` is None, it is the time
    /// when the server started.
    pub saved_s: u64,
    /// How many have succeeded since the start.
    pub count: u64,
    /// How long the last one took, whether it succeeded or not.
    pub took: Option<Duration>,
    /// The directory of the last successful backup, which may be from before the start.
    pub path: Option<PathBuf>,
    /// Why the last one has failed, if it has.
    pub error: Option<String>,
}

impl Saves {
    pub fn lock(&self) -> MutexGuard<'_, LastSave> {
        locked(&self.last)
    }

    pub fn is_under_way(&self) -> bool {
        self.is_under_way.load(Ordering::Acquire)
    }

    /// Starts a backup. Returns false if one is in progress already.
    pub fn begin(&self) -> bool {
        let begins = !self.is_under_way.swap(true, Ordering::AcqRel);
        if begins {
            let mut last = self.lock();
            (last.began, last.copied) = (Some(Instant::now()), (0, 0));
        }
        begins
    }

    /// Ends a backup that the operator did not request, such as one for the archive, without recording its
    /// result.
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
