//! The one tracking session of HOTKEYS, which all cores share.

use haypile_base::metrics::ranking::Ranking;
use haypile_base::metrics::recording::Recording;
use haypile_base::util::locked;
use std::sync::{Arc, Mutex, MutexGuard};

#[derive(Clone)]
pub(crate) struct TrackingSession {
    pub recording: Arc<Recording>,
    pub metrics: Vec<Ranking>,
    pub count: usize,
    pub began_unix_ms: u64,
    /// The user and system time of the process, milliseconds.
    pub cpu_at_start: [u64; 2],
    pub cpu_at_end: Option<[u64; 2]>,
}

/// Locked by HOTKEYS and INFO, and when a recording ends.
#[derive(Clone, Default)]
pub(crate) struct HotKeys(Arc<Mutex<Option<TrackingSession>>>);

impl HotKeys {
    pub fn session(&self) -> MutexGuard<'_, Option<TrackingSession>> {
        locked(&self.0)
    }
}
