//! Decides whether this node's logs get patches. Only a reader that has the data can apply them, and earlier releases
//! cannot read them at all. This is the same for all threads of the process.
//!
//! Each node decides for its own logs: a replica applies the patches of its primary anyway, and can log the results.

use crate::config::BinlogPatches;
use crate::util::locked;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// An empty file in the data directory: see `Conditions::has_file`.
pub const FILE: &str = "binlog-patches";

pub struct Conditions {
    pub setting: BinlogPatches,
    /// A release with patches has created the data directory, and no reader has needed whole values for good.
    pub has_file: bool,
    /// The connected readers of the log that need whole values.
    pub readers: usize,
}

impl Conditions {
    pub fn is_willing(&self) -> bool {
        self.setting == BinlogPatches::Yes || self.setting == BinlogPatches::Auto && self.has_file
    }
}

static CONDITIONS: Mutex<Conditions> =
    Mutex::new(Conditions { setting: BinlogPatches::Auto, has_file: false, readers: 0 });
static IS_ON: AtomicBool = AtomicBool::new(false);
static ALL_NODES_READ_PREPARED: AtomicBool = AtomicBool::new(false);

/// Takes no lock.
#[inline]
pub fn is_on() -> bool {
    IS_ON.load(Relaxed)
}

/// Whether transactions over nodes get patches too. Any node of the cluster may have to finish their prepare records.
pub fn is_on_over_nodes() -> bool {
    is_on() && ALL_NODES_READ_PREPARED.load(Relaxed)
}

pub fn set_all_nodes_read_prepared(all_do: bool) {
    ALL_NODES_READ_PREPARED.store(all_do, Relaxed);
}

/// Reads or changes the conditions.
pub fn with_conditions<T>(work: impl FnOnce(&mut Conditions) -> T) -> T {
    let mut conditions = locked(&CONDITIONS);
    let result = work(&mut conditions);
    IS_ON.store(conditions.is_willing() && conditions.readers == 0, Relaxed);
    result
}
