//! Decides whether sorted sets are stored in pages. Earlier releases cannot read those, so a node writes them only if no
//! such release may need its data. This is the same for all threads of the process.

use crate::config::SortedSetPages;
use crate::util::locked;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};

/// An empty file in the data directory: see `Conditions::has_file`.
pub const FILE: &str = "sorted-set-pages";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Paging {
    On,
    /// Only the sets that have pages keep them.
    Existing,
    /// A set loses its pages with its next change.
    Off,
}

pub struct Conditions {
    pub setting: SortedSetPages,
    /// A release with pages has created the data directory, and all its replicas and primaries could have them.
    pub has_file: bool,
    /// The connected replicas that cannot read pages.
    pub earlier_replicas: usize,
    /// The node is in no cluster, or each member `is_willing`.
    pub cluster_agrees: bool,
}

impl Conditions {
    pub fn is_willing(&self) -> bool {
        self.setting == SortedSetPages::Yes || self.setting == SortedSetPages::Auto && self.has_file
    }

    fn paging(&self) -> Paging {
        match self.setting {
            SortedSetPages::No => Paging::Off,
            _ if self.is_willing() && self.earlier_replicas == 0 && self.cluster_agrees => Paging::On,
            _ => Paging::Existing,
        }
    }
}

static CONDITIONS: Mutex<Conditions> = Mutex::new(Conditions {
    setting: SortedSetPages::Auto,
    has_file: false,
    earlier_replicas: 0,
    cluster_agrees: true,
});
static PAGING: AtomicU8 = AtomicU8::new(Paging::Existing as u8);

static HAS_STORED: AtomicBool = AtomicBool::new(false);

/// Whether the node has ever had a set in pages. Its files or its logs may then still have one.
pub fn has_stored() -> bool {
    HAS_STORED.load(Relaxed)
}

pub fn note_stored() {
    // Most calls only read, so that the cores do not take the cache line from each other.
    if !has_stored() {
        HAS_STORED.store(true, Relaxed);
    }
}

/// Takes no lock.
pub fn now() -> Paging {
    [Paging::On, Paging::Existing, Paging::Off][usize::from(PAGING.load(Relaxed))]
}

/// Reads or changes the conditions.
pub fn with_conditions<T>(work: impl FnOnce(&mut Conditions) -> T) -> T {
    let mut conditions = locked(&CONDITIONS);
    let result = work(&mut conditions);
    PAGING.store(conditions.paging() as u8, Relaxed);
    result
}
