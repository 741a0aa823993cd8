//! Logs and cores for the unit tests of this crate.

use super::cores::{Common, Cores};
use super::node::NodeInfo;
use haypile_base::config::Config;
use haypile_base::slot::assignment::{Assignment, Role};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{CoreId, ShardId, SlotHash, TableId};
use haypile_engine::routing::placement::Placement;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::published::Published;
use haypile_engine::shard::stable::StableLsns;
use haypile_frontend::conn::lane::LaneMessage;
use haypile_frontend::conn::shared::Shared;
use haypile_io::runtime::lanes::{Lanes, Mesh};
use haypile_io::runtime::sleeper::Sleeper;
use haypile_storage::binlog::{self, LogOptions, Lsn, RealDisk, Writer};
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::reload;

/// A new log of shard 0, with small segments.
pub fn new_log(dir: &Path) -> Writer {
    let options =
        LogOptions { segment_bytes: 1 << 18, piece_bytes: 1 << 12, ..LogOptions::new(dir, ShardId(0)) };
    let opened = binlog::open(Arc::new(RealDisk), options, Lsn::ZERO, None, &mut |_| Ok(()));
    opened.expect("a new log").writer
}

/// Writes what was appended, and prepares the next segment.
pub fn write_out(writer: &mut Writer) {
    writer.write().expect("there is space");
    if let Some(job) = writer.reserve_job() {
        writer.reserved(job.run()).expect("there is space");
    }
}

/// The `Cores` of a node with one core and one shard, whose threads do not run. Writes wait for one replica.
pub fn cores(data_dir: &Path) -> Rc<Cores> {
    cores_with_lanes(data_dir).0
}

/// Like `cores`, with the lanes through which a test answers in place of the core.
pub fn cores_with_lanes(data_dir: &Path) -> (Rc<Cores>, Lanes<LaneMessage>) {
    let node = NodeInfo {
        cores: 1,
        hash: SlotHash::Crc16,
        map: RefCell::new(SlotMap::new(Placement::even(4, 1), vec![CoreId(0)])),
        run_id: "0".repeat(40),
        tables: 1,
        value_max_bytes: 1,
        logs: vec![data_dir.join("log").into()],
        stores: None,
        data_dir: data_dir.into(),
        cluster: None,
        archive: Arc::default(),
        overview: Arc::default(),
        redis_stream: data_dir.join("redis-stream"),
    };
    let log_level = reload::Layer::new(LevelFilter::OFF).1;
    let common = Common {
        published: Arc::new(Published::new(1)),
        stable_lsns: Arc::new(StableLsns::new(1)),
        shared: Arc::new(Shared::new(1, 1, log_level, false)),
        status: Arc::default(),
    };
    let mut all = Mesh::new(3, 1);
    let lanes = all.pop().expect("there are three");
    let doorbells = vec![Sleeper::new().expect("a descriptor is left").doorbell()];
    let config = Config { consensus_level: 1, ..Config::default() };
    (Rc::new(Cores::new(node, common, Arc::new(config), lanes, doorbells)), all.remove(0))
}

/// All slots of such a node.
pub fn own_slots() -> TableSlots {
    [(TableId(0), set::all(4))].into()
}

/// The same role for all of them.
pub fn assignment(role: &Role) -> Assignment {
    let mut assigned = Assignment::default();
    assigned.add_table(TableId(0), 4);
    assigned.set_all(&own_slots(), role);
    assigned
}

/// Makes the node their primary, in sharding mode.
pub fn write_slots(cores: &Cores) {
    let map = cores.node.map().assign(Some(Arc::new(assignment(&Role::Primary))));
    *cores.node.map.borrow_mut() = map;
}
