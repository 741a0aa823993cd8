//! Where a shard's log is. That changes when the shard moves to another disk, also under its readers.

use haypile_base::util::locked;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Clones follow the same log.
#[derive(Clone, Debug)]
pub struct LogDir(Arc<Mutex<PathBuf>>);

impl LogDir {
    pub fn path(&self) -> PathBuf {
        locked(&self.0).clone()
    }

    pub(crate) fn is(&self, path: &Path) -> bool {
        locked(&self.0).as_os_str() == path.as_os_str()
    }

    /// The new directory must have all that the old one has, and the log must not have grown in it yet.
    pub(crate) fn set(&self, path: PathBuf) {
        *locked(&self.0) = path;
    }
}

impl<P: Into<PathBuf>> From<P> for LogDir {
    fn from(path: P) -> LogDir {
        LogDir(Arc::new(Mutex::new(path.into())))
    }
}
