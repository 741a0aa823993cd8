//! What a node knows of its cluster at one moment: what the map wants, and what each node has last said of itself.
//!
//! Plain data, made by the replication thread and shown by the admin port.

use crate::cli::Table;
use crate::map::Map;
use crate::registry::Found;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// A node's figures, as it tells them to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub version: String,
    /// Of its map when it made this.
    pub epoch: u32,
    /// Slots that it serves as their primary now.
    pub serves: u64,
    /// Slots of which it has a whole copy, and those that it is still copying or cannot follow.
    pub copies: u64,
    pub copying: u64,
    /// Records that its primaries have and it lacks.
    pub behind: u64,
    pub ops_per_second: u64,
    pub clients: u64,
    pub memory_bytes: u64,
    /// Files of data and of the log.
    pub data_bytes: u64,
    /// Room on the disk of its data directory.
    pub free_bytes: u64,
    pub disk_full: bool,
    /// What it copies to become a member, by the primary from which it does.
    pub arriving: Vec<Arriving>,
}

/// How far copies are that a node makes of another one's slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arriving {
    /// The other node's address.
    pub from: String,
    /// Slots.
    pub copied: u64,
    pub wanted: u64,
    /// Everything was copied. New records arrive as they are written.
    pub follows: bool,
    /// Why it does not go on.
    pub waits: Option<String>,
}

/// A node as another one sees it.
#[derive(Clone, Debug)]
pub struct SeenNode {
    pub id: String,
    pub address: String,
    /// When it last said something, by `boot_ms`. None: never since this node was started.
    pub heard_ms: Option<u64>,
    /// None: it has told no figures.
    pub report: Option<Report>,
}

#[derive(Clone, Debug)]
pub struct Overview {
    /// When this was made, by `boot_ms`.
    pub made_ms: u64,
    pub cluster: String,
    /// The node that has made this.
    pub own: String,
    pub nodes: Vec<SeenNode>,
    /// None: no slots are shared out yet.
    pub map: Option<Map>,
    pub table: Table,
    /// What the registry had when it was last read.
    pub found: Arc<BTreeMap<String, Found>>,
    /// When that was, by `boot_ms`, and why it cannot be read now. None: not since the start.
    pub read_ms: Option<u64>,
    pub read_error: Option<String>,
}

/// The newest overview. Locked only for a moment.
#[derive(Default)]
pub struct SharedOverview(Mutex<Option<Arc<Overview>>>);

impl SharedOverview {
    pub fn show(&self, overview: Overview) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(overview));
    }

    /// None: the node is in no cluster, or has not looked at it yet.
    pub fn look(&self) -> Option<Arc<Overview>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
