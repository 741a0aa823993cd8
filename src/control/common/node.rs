//! What the replication thread knows about the node that it runs in.

use super::log_dir::LogDir;
use haypile_base::limits::MemoryBudget;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::{ShardId, SlotHash};
use haypile_cluster::overview::SharedOverview;
use haypile_cluster::registry::AnyRegistry;
use haypile_engine::routing::topology::SlotMap;
use haypile_replication::archive::status::ArchiveStatus;
use haypile_replication::protocol::wire::Identity;
use haypile_storage::store::SharedMemory;
use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;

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
    pub logs: Vec<LogDir>,
    /// What a shard is opened with on another disk. None in tests without shards.
    pub stores: Option<(SharedMemory, MemoryBudget)>,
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

    /// Where the shard's log is now.
    pub(crate) fn log_dir(&self, shard: ShardId) -> PathBuf {
        self.logs[usize::from(shard.0)].path()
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
