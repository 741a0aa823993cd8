//! Starts the replication thread.
//!
//! The thread has its own lane beside those of the cores, like the admin port. It runs a single-threaded
//! tokio runtime, so nothing on it may wait for a disk longer than it takes to read a cached page.

use haypile_base::config::Config;
use haypile_base::error::Fault;
use haypile_base::slot::SlotHash;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::util::exit;
use haypile_cluster::overview::SharedOverview;
use haypile_cluster::registry::AnyRegistry;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::published::Published;
use haypile_engine::shard::stable::StableLsns;
use haypile_frontend::conn::lane::LaneMessage;
use haypile_frontend::conn::shared::Shared;
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::lanes::Lanes;
use haypile_replication::archive::ship::ArchiveRequests;
use haypile_replication::archive::status::ArchiveStatus;
use haypile_replication::protocol::status::SharedStatus;
use haypile_replication::protocol::wire::Identity;
use haypile_storage::checkpoint::status::Saves;
use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

/// Facts about this node. Only the slot map changes while the node runs (`slots::change`).
pub struct NodeInfo {
    pub cores: u16,
    pub hash: SlotHash,
    /// Where slots are.
    pub map: RefCell<SlotMap>,
    /// Id of the data directory: 40 hex digits.
    pub run_id: String,
    /// Number of numbered databases.
    pub tables: u32,
    /// Longest accepted value, bytes.
    pub value_max_bytes: u64,
    /// Directories of the logs, by shard.
    pub logs: Vec<PathBuf>,
    pub data_dir: PathBuf,
    /// The cluster's registry, and the address under which it knows this node.
    pub cluster: Option<(AnyRegistry, Arc<Peer>)>,
    /// Where this node publishes its view of the cluster.
    pub overview: Arc<SharedOverview>,
    /// The file that says where to resume the stream of a Redis primary.
    pub redis_stream: PathBuf,
    pub archive: Arc<ArchiveStatus>,
}

impl NodeInfo {
    /// Where slots are now.
    pub fn map(&self) -> SlotMap {
        self.map.borrow().clone()
    }

    /// This node's role for each slot, in sharding mode.
    pub fn assigned(&self) -> Option<Arc<Assignment>> {
        self.map.borrow().assigned().cloned()
    }

    /// What this node tells other nodes about itself.
    pub(crate) fn identity(&self) -> Identity {
        let (usual, assigned) = (self.hash.slots(), self.assigned());
        let counts = assigned.iter().flat_map(|of| of.tables().map(|table| (table, of.slots(table))));
        let counts = counts.filter_map(|(table, slots)| slots.map(|slots| (table, slots)));
        Identity {
            placement: self.map.borrow().placement().clone(),
            tables: self.tables,
            crc16: self.hash == SlotHash::Crc16,
            node: self.run_id.as_bytes().try_into().expect("the data directory's id has 40 digits"),
            slot_counts: counts.filter(|(_, slots)| *slots != usual).collect(),
        }
    }
}

/// Everything that the thread is started with.
pub struct Replicator {
    /// The thread's lanes, which come after those of the cores and the admin port.
    pub lanes: Lanes<LaneMessage>,
    pub bell: Doorbell,
    /// The doorbells of the data cores.
    pub doorbells: Vec<Doorbell>,
    pub node: NodeInfo,
    pub config: Arc<Config>,
    pub published: Arc<Published>,
    pub stable_lsns: Arc<StableLsns>,
    pub status: Arc<SharedStatus>,
    pub saves: Arc<Saves>,
    /// The archive asks for backups here.
    pub archive: Option<ArchiveRequests>,
    pub shared: Arc<Shared>,
}

impl Replicator {
    /// Starts the thread. Ring the returned bell when the process stops: the thread then ends soon.
    pub fn start(self) -> Result<(Doorbell, JoinHandle<()>), Fault> {
        let bell = self.bell.clone();
        let run = move || {
            if let Err(error) = crate::serve::run(self) {
                // Without this thread no replica receives anything, and the cores would not notice.
                tracing::error!(%error, "the replication thread has ended");
                exit::now(70.into());
            }
        };
        let started = std::thread::Builder::new().name("replication".into()).spawn(run);
        let thread = started.map_err(|error| Fault::new("starting the replication thread", error))?;
        Ok((bell, thread))
    }
}
