//! State of replication, published by the replication thread for INFO, ROLE and the admin port.
//!
//! Plain data. Must not know how it is obtained.

use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::copies::SlotCopies;
use haypile_base::slot::set::TableSlots;
use haypile_base::util::latest::Latest;
use haypile_engine::routing::cluster_view::SharedView;
use haypile_engine::scheduler::damage::DamageReport;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::published::Published;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// State of the link to the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// Not connected; waits for the next attempt.
    #[default]
    Connect,
    Connecting,
    /// Connected; the primary determines what this node lacks.
    Handshake,
    /// Slots are being copied.
    Sync,
    /// Records arrive as they are written.
    Connected,
    /// Connected, but the disk here is full: what arrives waits.
    Blocked,
}

impl Link {
    /// The word that ROLE shows.
    pub fn word(self) -> &'static str {
        match self {
            Link::Connect => "connect",
            Link::Connecting => "connecting",
            Link::Handshake => "handshake",
            Link::Sync => "sync",
            Link::Connected => "connected",
            Link::Blocked => "blocked",
        }
    }
}

/// State of FAILOVER.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Failover {
    #[default]
    None,
    /// Writes are held until a replica has everything.
    WaitingForSync,
    /// A replica has been chosen and is asked to take over.
    InProgress,
}

impl Failover {
    /// The word that INFO shows.
    pub fn word(self) -> &'static str {
        match self {
            Failover::None => "no-failover",
            Failover::WaitingForSync => "waiting-for-sync",
            Failover::InProgress => "failover-in-progress",
        }
    }
}

/// This node's link to a primary from which it replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrimaryLinkStatus {
    pub host: String,
    pub port: u16,
    pub link: Link,
    /// The primary's node id, once it has answered.
    pub node: Option<NodeId>,
    /// No copy is missing, as far as is known: the link was fully connected, and no copy has begun since.
    pub complete: bool,
    /// The primary is a Redis. Then `offset` is the offset in its replication stream, in bytes.
    pub is_redis: bool,
    /// Writes of a Redis primary that this node refused. Its data differs since then.
    pub redis_stream_errors: u64,
    /// Keys and data of a Redis primary that were left out, since haypile does not support them.
    pub redis_skipped: u64,
    /// Milliseconds by the monotonic clock, as all times here; 0: never.
    pub last_heard_ms: u64,
    /// Since when the link has been down, milliseconds; 0: it is up.
    pub down_since_ms: u64,
    /// Records of the primary's logs that are applied here, summed over its shards.
    pub offset: u64,
    /// Records that the primary has and this node lacks, as last reported by the primary.
    pub behind: u64,
    /// This node has everything that the primary had shortly after it connected.
    pub caught_up: bool,
    /// Slots that this node wants to replicate and that the primary did not have at the last handshake.
    pub missing: TableSlots,
    /// Slots copied since the connection was made, and slots that are to be copied in all.
    pub slots_copied: u64,
    pub slots_to_copy: u64,
    /// Why the last connection or attempt ended, or why the link is blocked.
    pub last_error: Option<String>,
}

/// A replica of this node, or a change capture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub ip: String,
    /// The port on which the node serves clients; for a capture, the remote port of its connection.
    pub port: u16,
    /// All copies are complete, and records are sent as they are published and stored there.
    pub online: bool,
    /// Why it cannot store what it is sent, as it says.
    pub blocked: Option<String>,
    /// Records of this node's logs that it has acknowledged, summed over the shards.
    pub offset: u64,
    /// Records that it has not acknowledged, and bytes sent that it has not acknowledged.
    pub behind: u64,
    pub unacknowledged_bytes: u64,
    /// The age of the oldest record that it has not acknowledged.
    pub behind_ms: u64,
    /// Time of the last acknowledgement.
    pub acknowledged_ms: u64,
}

impl ReplicaStatus {
    /// Whether it keeps up: it has acknowledged something within the last `max_lag_ms`.
    pub fn is_good(&self, monotonic_ms: u64, max_lag_ms: u64) -> bool {
        self.online && monotonic_ms.saturating_sub(self.acknowledged_ms) <= max_lag_ms
    }
}

/// Number of slots by role, of a node in sharding mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotCounts {
    pub primary: u64,
    pub followed: u64,
    /// The primaries from which this node replicates, with the number of slots from each.
    pub links: Vec<(PrimaryLinkStatus, u64)>,
    /// Slots that were being moved to another node and that neither node serves.
    pub leaving: u64,
}

/// The current status. It is changed only by plain assignments, so that it is consistent even after a panic.
#[derive(Default)]
pub struct SharedStatus {
    status: Mutex<Status>,
    published: Option<Arc<Published>>,
    cluster_view: SharedView,
    slot_copies: Latest<Option<SlotCopies>>,
}

impl SharedStatus {
    /// The offset is read again at each call of `snapshot`: a stale value could appear to be behind that of a
    /// replica.
    pub fn of(published: Arc<Published>) -> SharedStatus {
        SharedStatus { published: Some(published), ..SharedStatus::default() }
    }

    /// In a cluster: what cluster clients are shown.
    pub fn cluster_view(&self) -> &SharedView {
        &self.cluster_view
    }

    pub fn slot_copies(&self) -> &Latest<Option<SlotCopies>> {
        &self.slot_copies
    }

    pub fn damage(&self) -> DamageReport {
        self.published.as_ref().map(|published| published.damage.get()).unwrap_or_default()
    }

    /// `change` must not do more than assign.
    pub fn change(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.lock());
    }

    /// A copy of the status. Callers never get the lock, because the cores and the cluster's heartbeats may
    /// have to wait for it.
    #[must_use]
    pub fn snapshot(&self) -> Status {
        self.lock().clone()
    }

    /// In a cluster: whether that node has not answered the last heartbeat.
    pub fn is_silent(&self, host: &str, port: u16) -> bool {
        self.lock().silent.iter().any(|peer| peer.host == host && peer.port == port)
    }

    fn lock(&self) -> MutexGuard<'_, Status> {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(published) = &self.published {
            status.offset = published.records();
            status.is_loading = published.is_loading();
            status.incomplete = published.incomplete.get();
        }
        status
    }
}

/// State of replication at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub following: Option<PrimaryLinkStatus>,
    pub followers: Vec<ReplicaStatus>,
    /// In sharding mode: slots by role.
    pub slots: Option<SlotCounts>,
    /// Connected change captures. They are no replicas.
    pub captures: Vec<ReplicaStatus>,
    /// Records in this node's logs that replicas may be sent, summed over the shards.
    pub offset: u64,
    /// How many replicas have subscribed since the start: those that needed copies of slots, and those that
    /// continued from the logs alone.
    pub full_syncs: u64,
    pub partial_syncs: u64,
    /// What these two were at the last CONFIG RESETSTAT.
    pub syncs_before: (u64, u64),
    /// Copies of slots for replicas that were begun since the start, counted per shard.
    pub copies_begun: u64,
    /// Those of them that joined a copy which was already being read.
    pub copies_joined: u64,
    /// Since the start: how often records were saved that the new primary did not have, and how many.
    pub dropped_tails: u64,
    pub dropped_records: u64,
    /// Since the start: slots that were brought to the primary's state by replacing only some keys, and the
    /// number of these keys.
    pub rewound_slots: u64,
    pub rewound_keys: u64,
    pub failover: Failover,
    /// This primary is recovering lost records from its replicas, and accepts no writes yet.
    pub is_loading: bool,
    pub incomplete: Incomplete,
    /// In a cluster: the other nodes.
    pub nodes: Vec<Arc<Peer>>,
    /// Those of them that did not answer when they were last asked.
    pub silent: Vec<Arc<Peer>>,
    /// In a cluster: whether the node refuses to name nodes and slots. None until it has a map.
    pub hides_topology: Option<bool>,
}

impl Status {
    /// Full and partial ones since the start or the last CONFIG RESETSTAT.
    pub fn syncs(&self) -> (u64, u64) {
        (self.full_syncs - self.syncs_before.0, self.partial_syncs - self.syncs_before.1)
    }

    pub fn reset_syncs(&mut self) {
        self.syncs_before = (self.full_syncs, self.partial_syncs);
    }
}
