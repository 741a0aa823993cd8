//! A snapshot of what a node knows about its cluster: the map, and what each node last reported.
//!
//! The replication thread produces it, and the admin port shows it.

use crate::clients::NodeClients;
use crate::damage::Findings;
use crate::entries::Table;
use crate::health::Impairment;
use crate::map::Map;
use crate::registry::Found;
use crate::usage::Usage;
use haypile_base::limits;
use haypile_base::metrics::ranking::Rankings;
use haypile_base::util::locked;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{mpsc, oneshot};

/// A node's statistics, which it sends to the others with its heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub version: String,
    /// The epoch of its map at the time of the report.
    pub epoch: u32,
    /// Slots that it serves as their primary now.
    pub serves: u64,
    /// The number of slots of which it has a complete copy. `copying` counts those that it is still copying
    /// or cannot replicate.
    pub copies: u64,
    pub copying: u64,
    /// Records that its primaries have and it lacks.
    pub behind: u64,
    /// All commands that it gets, also from other nodes.
    pub ops_per_second: u64,
    /// Without `usage`, this includes the links between nodes.
    pub clients: u64,
    pub memory_bytes: u64,
    /// The size of its data files and logs.
    pub data_bytes: u64,
    /// The free space on its disks.
    pub free_bytes: u64,
    pub disk_full: bool,
    /// One of its disks has failed, and this many slots still lie there.
    pub disk_failed: bool,
    pub failed_slots: u64,
    /// The slots that it is copying in order to become a member, for each primary that it copies from.
    pub arriving: Vec<Arriving>,
    /// None from a node of an earlier version.
    pub usage: Option<Usage>,
    /// A copy of it still lacks records that were written before it connected to the primary.
    pub catches_up: bool,
    /// When it was told to stop, in milliseconds since 1970, if it waits for the other nodes before it does.
    pub stops_since_ms: Option<u64>,
    pub findings: Findings,
    /// Internal: its process keeps standing still.
    #[doc(hidden)]
    pub stalls: bool,
    /// Internal: for how long it has lately stood still.
    #[doc(hidden)]
    pub stalled_ms: u64,
    /// Internal: it `stalls` because it is overloaded, which only one node at a time is.
    #[doc(hidden)]
    pub is_overloaded: bool,
}

impl Report {
    /// Internal.
    #[doc(hidden)]
    pub fn impairment(&self) -> Option<Impairment> {
        self.disk_full.then_some(Impairment::FullDisk).or(self.stalls.then_some(Impairment::Stalls))
    }
}

/// The progress of copying slots from one primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arriving {
    /// The primary's address.
    pub from: String,
    /// The number of slots that are copied, out of `wanted`.
    pub copied: u64,
    pub wanted: u64,
    /// The full sync is over, and new records arrive as they are written.
    pub follows: bool,
    /// Why the copy is stalled.
    pub waits: Option<String>,
}

/// A node as another one sees it.
#[derive(Clone, Debug)]
pub struct SeenNode {
    pub id: String,
    pub address: String,
    /// When its last heartbeat arrived, by `boot_ms`. None if there was none since this process began.
    pub heard_ms: Option<u64>,
    /// None if it has sent no statistics.
    pub report: Option<Report>,
}

#[derive(Clone, Debug)]
pub struct Overview {
    /// When this was made, by `boot_ms`.
    pub made_ms: u64,
    pub cluster: String,
    /// The id of the node that made this overview.
    pub own: String,
    pub nodes: Vec<SeenNode>,
    /// None if the slots have not been distributed yet.
    pub map: Option<Map>,
    pub table: Table,
    /// What the registry had when it was last read.
    pub found: Arc<BTreeMap<String, Found>>,
    /// When the registry was last read, by `boot_ms`; None if never. `read_error` says why it cannot be read
    /// now.
    pub read_ms: Option<u64>,
    pub read_error: Option<String>,
}

/// The newest overview, shared between threads. The lock is held only to swap or clone it.
#[derive(Default)]
pub struct SharedOverview {
    newest: Mutex<Option<Arc<Overview>>>,
    requests: OnceLock<mpsc::Sender<ClientsRequest>>,
    top_requests: OnceLock<mpsc::Sender<oneshot::Sender<Rankings>>>,
    stops_since_ms: OnceLock<u64>,
}

/// Where the admin port awaits the clients of all nodes.
pub type ClientsRequest = oneshot::Sender<Vec<NodeClients>>;

impl SharedOverview {
    pub fn show(&self, overview: Overview) {
        *locked(&self.newest) = Some(Arc::new(overview));
    }

    /// None if the node is in no cluster, or has made no overview yet.
    pub fn look(&self) -> Option<Arc<Overview>> {
        locked(&self.newest).clone()
    }

    /// Has this node's reports say that it is about to stop. Returns the time that they give.
    pub fn note_stop(&self, now_ms: u64) -> u64 {
        *self.stops_since_ms.get_or_init(|| now_ms)
    }

    pub fn stops_since_ms(&self) -> Option<u64> {
        self.stops_since_ms.get().copied()
    }

    /// The requests of `clients`. The replication thread calls this once, and answers them.
    pub fn clients_requests(&self) -> mpsc::Receiver<ClientsRequest> {
        let (sender, receiver) = mpsc::channel(limits::ADMIN_CONNECTIONS_MAX);
        assert!(self.requests.set(sender).is_ok(), "one task answers the requests");
        receiver
    }

    /// Asks the replication thread for the clients of all nodes. None if it takes no requests now.
    pub async fn clients(&self) -> Option<Vec<NodeClients>> {
        let (request, response) = oneshot::channel();
        self.requests.get()?.try_send(request).ok()?;
        response.await.ok()
    }

    /// As `clients_requests`, for `top`.
    pub fn top_requests(&self) -> mpsc::Receiver<oneshot::Sender<Rankings>> {
        let (sender, receiver) = mpsc::channel(limits::ADMIN_CONNECTIONS_MAX);
        assert!(self.top_requests.set(sender).is_ok(), "one task answers the requests");
        receiver
    }

    /// As `clients`, for the busiest keys and clients of all nodes.
    pub async fn top(&self) -> Option<Rankings> {
        let (request, response) = oneshot::channel();
        self.top_requests.get()?.try_send(request).ok()?;
        response.await.ok()
    }
}
