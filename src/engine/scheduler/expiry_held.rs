//! The marker file that tells the next start that an import tool is holding expiry back.
//!
//! Without it, a node that restarts during an import would delete keys for which writes are still to come, before the
//! tool has reconnected.

use haypile_base::util::files::remove_if_there;
use haypile_base::util::{atomic_file, locked};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

pub struct ExpiryHeld {
    path: PathBuf,
    /// Jobs may run in any order, so each one applies the latest wanted state.
    wanted: AtomicBool,
    is_there: Mutex<bool>,
}

impl ExpiryHeld {
    pub fn of(data_dir: &Path) -> ExpiryHeld {
        let path = data_dir.join("expiry-held");
        let is_there = path.exists();
        ExpiryHeld { path, wanted: is_there.into(), is_there: is_there.into() }
    }

    pub fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::SeqCst)
    }

    /// `settle` must follow.
    pub fn want(&self, wanted: bool) {
        self.wanted.store(wanted, Ordering::SeqCst);
    }

    /// Creates or removes the file. May block. A failure does not stop the import, because the tool repeats its
    /// request.
    pub fn settle(&self) {
        let mut is_there = locked(&self.is_there);
        let wanted = self.is_wanted();
        let done = match wanted {
            _ if wanted == *is_there => return,
            true => atomic_file::replace(&self.path, b""),
            false => remove_if_there(&self.path),
        };
        match done {
            Ok(()) => *is_there = wanted,
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "the next start does not know whether keys may expire");
            }
        }
    }
}
