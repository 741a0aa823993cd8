//! Starts the snapshot copies of a full sync. A replica that needs a copy while one is being read for another
//! replica joins that copy, if possible.
//!
//! The snapshot is then older than the request, so the log must still hold the records after it.

use super::reader::{self, Chunk};
use super::shared_copy::{Consumer, SharedCopy};
use haypile_base::limits::COPY_JOIN_WITHIN;
use haypile_base::node_id::NodeId;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::{ReplicationSnapshot, SlotPosition};
use haypile_replication::protocol::openings::Openings;
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::rewind_keys::{DifferingKeys, Rewind};
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

/// What a replica needs from a copy.
pub struct CopyWanted {
    pub slots: Vec<SlotName>,
    /// Slots for which the keys that differ suffice, if they are few. Such a copy is not shared.
    pub rewinds: Vec<Rewind>,
    pub openings: Arc<Openings>,
    /// The replica has never had data of these slots, so the snapshot may be older than the request.
    pub are_new: bool,
}

/// The replica that requests a copy, and the shard.
pub struct CopyRequester {
    pub shard: ShardId,
    pub node: NodeId,
    /// `Placements::count` when its link began.
    pub placed: u64,
}

/// A copy that has begun for one replica.
pub struct StartedCopy {
    pub chunks: Consumer<Chunk>,
    /// In reading order, with their positions in the snapshot.
    pub slots: Vec<SlotPosition>,
    pub upto: Lsn,
    /// It joined a copy that was already being read.
    pub joined: bool,
}

/// By shard, the latest copy that others may join.
#[derive(Default)]
pub struct SharedCopies(RefCell<FxHashMap<ShardId, JoinableCopy>>);

struct JoinableCopy {
    copy: Arc<SharedCopy<Chunk>>,
    snapshot: Snapshot,
    begun: Instant,
    placed: u64,
    /// The replicas that have taken part. One that comes back needs a newer snapshot, because the reason why
    /// it came back may be newer than this one.
    nodes: Vec<NodeId>,
}

/// Positions of a shard's slots in a snapshot.
struct Snapshot {
    positions: FxHashMap<SlotName, SlotPosition>,
    upto: Lsn,
}

impl Snapshot {
    fn of(shard_snapshot: &ReplicationSnapshot) -> Snapshot {
        let positions = shard_snapshot.positions.iter().map(|at| ((at.table, at.slot), *at)).collect();
        Snapshot { positions, upto: Lsn(shard_snapshot.upto) }
    }

    fn find(&self, slots: &[SlotName]) -> Vec<SlotPosition> {
        let never = |(table, slot)| SlotPosition { table, slot, index: 0, term: 0 };
        slots.iter().map(|name| self.positions.get(name).copied().unwrap_or_else(|| never(*name))).collect()
    }
}

impl SharedCopies {
    /// Joins a copy that is being read, or begins one. `log` is the directory of the shard's log, and
    /// `log_has` says whether it can be read from an LSN on.
    pub fn begin(
        &self,
        asking: &CopyRequester,
        wanted: CopyWanted,
        shard_snapshot: ReplicationSnapshot,
        log: PathBuf,
        log_has: impl FnOnce(Lsn) -> bool,
    ) -> io::Result<StartedCopy> {
        let CopyWanted { slots, rewinds, openings, are_new } = wanted;
        if are_new && let Some(begun) = self.join(asking, &slots, log_has) {
            return Ok(begun);
        }
        let eviction = Chunk::Failed("it was too slow for a copy that it shared with other replicas".into());
        let (copy, snapshot) = (SharedCopy::new(eviction), Snapshot::of(&shard_snapshot));
        let (is_own, upto) = (!rewinds.is_empty(), snapshot.upto);
        let (chunks, slots) = copy.join(snapshot.find(&slots)).expect("a new copy accepts members");
        let own = || snapshot.positions.values().copied().collect();
        let rewinds = is_own.then(|| DifferingKeys::new(rewinds).with_openings(openings, own()));
        reader::begin(copy.clone(), shard_snapshot, rewinds, log, true)?;
        if !is_own {
            let CopyRequester { shard, node, placed } = *asking;
            let offered = JoinableCopy { copy, snapshot, begun: Instant::now(), placed, nodes: vec![node] };
            self.0.borrow_mut().insert(shard, offered);
        }
        Ok(StartedCopy { chunks, slots, upto, joined: false })
    }

    fn join(
        &self,
        asking: &CopyRequester,
        slots: &[SlotName],
        log_has: impl FnOnce(Lsn) -> bool,
    ) -> Option<StartedCopy> {
        let mut offered = self.0.borrow_mut();
        let JoinableCopy { copy, snapshot, begun, placed, nodes } = offered.get_mut(&asking.shard)?;
        let upto = snapshot.upto;
        let fits = *placed == asking.placed
            && begun.elapsed() < COPY_JOIN_WITHIN
            && !nodes.contains(&asking.node)
            && log_has(upto.next());
        let (chunks, slots) = fits.then(|| copy.join(snapshot.find(slots))).flatten()?;
        nodes.push(asking.node);
        Some(StartedCopy { chunks, slots, upto, joined: true })
    }
}
