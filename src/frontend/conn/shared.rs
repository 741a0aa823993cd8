//! What all cores of the process share: flags and counters, nothing that a command on keys locks.

use super::client::memory::NodeBuffers;
use super::state::awaited::AwaitedKeys;
use crate::request::hot_keys::HotKeys;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{Registry, reload};

/// Changes how much the process logs.
pub type LevelHandle = reload::Handle<LevelFilter, Registry>;

/// Flags and counters shared by all cores of the process.
pub struct Shared {
    /// The process is to stop. In a cluster its slots are first handed to other nodes.
    asked_to_stop: AtomicBool,
    /// Set by a signal or SHUTDOWN, in a cluster a moment later: every core finishes the commands under way and stops.
    pub stopping: AtomicBool,
    is_in_cluster: bool,
    /// Set by a second signal, SHUTDOWN NOSAVE or SHUTDOWN NOW: stop without writing the memtables to files.
    /// Nothing is lost; the next start replays more of the log.
    pub skip_flush: AtomicBool,
    pub next_client_id: AtomicU64,
    pub next_slow_id: AtomicU64,
    pub log_level: LevelHandle,
    /// Number of connections of all cores.
    pub clients: AtomicUsize,
    /// Number of keys that clients cache (CLIENT TRACKING), on all cores.
    pub tracked_keys: Arc<AtomicUsize>,
    pub(super) awaited: AwaitedKeys,
    pub(super) hot_keys: HotKeys,
    pub(super) buffers: Arc<NodeBuffers>,
    /// File descriptors from this number on are reserved for files.
    pub fd_max: u64,
    /// By core, during shutdown: nothing is under way there. No core may stop before all are quiet, because
    /// one may still need another.
    pub quiet: Box<[AtomicBool]>,
}

impl Shared {
    pub fn new(cores: u16, fd_max: u64, log_level: LevelHandle, is_in_cluster: bool) -> Shared {
        Shared {
            asked_to_stop: AtomicBool::new(false),
            is_in_cluster,
            stopping: AtomicBool::new(false),
            skip_flush: AtomicBool::new(false),
            next_client_id: AtomicU64::new(0),
            next_slow_id: AtomicU64::new(0),
            log_level,
            clients: AtomicUsize::new(0),
            tracked_keys: Arc::default(),
            awaited: AwaitedKeys::default(),
            hot_keys: HotKeys::default(),
            buffers: Arc::default(),
            fd_max,
            quiet: (0..cores).map(|_| AtomicBool::new(false)).collect(),
        }
    }

    /// Asks the process to shut down in order. Returns false if that was asked before.
    pub fn stop(&self) -> bool {
        let is_first = !self.asked_to_stop.swap(true, Ordering::AcqRel);
        if !self.is_in_cluster {
            self.stopping.store(true, Ordering::Release);
        }
        is_first
    }

    /// Stops the process without flushing the memtables or handing slots to other nodes.
    pub fn stop_at_once(&self) {
        self.skip_flush.store(true, Ordering::Release);
        self.stopping.store(true, Ordering::Release);
    }

    /// Whether the process is to stop, and has not begun to.
    pub fn is_leaving(&self) -> bool {
        self.asked_to_stop.load(Ordering::Acquire) && !self.stopping.load(Ordering::Acquire)
    }
}
