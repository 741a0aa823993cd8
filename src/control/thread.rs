//! Starts the replication thread.
//!
//! The thread has its own lane beside those of the cores, like the admin port. It runs a single-threaded
//! tokio runtime, so nothing on it may wait for a disk longer than it takes to read a cached page. Its workers
//! inherit its CPUs.

use crate::common::cores::{Common, Cores};
use crate::common::node::NodeInfo;
use crate::common::workers::Workers;
use crate::hub::Hub;
use crate::serve;
use haypile_base::config::Config;
use haypile_base::error::Fault;
use haypile_base::util::exit;
use haypile_engine::scheduler::published::Published;
use haypile_engine::shard::stable::StableLsns;
use haypile_frontend::conn::lane::LaneMessage;
use haypile_frontend::conn::shared::Shared;
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::lanes::Lanes;
use haypile_replication::archive::ship::ArchiveRequests;
use haypile_replication::protocol::status::SharedStatus;
use haypile_storage::checkpoint::status::Saves;
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Barrier};
use std::thread::JoinHandle;
use tokio::runtime::LocalOptions;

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
    /// Starts the thread, and waits until it has published what the node has stored about its cluster. The cores must
    /// not serve clients before. Ring the returned bell when the process stops: the thread then ends soon.
    pub fn start(self) -> Result<(Doorbell, JoinHandle<()>), Fault> {
        let (bell, loaded) = (self.bell.clone(), Arc::new(Barrier::new(2)));
        let has_loaded = loaded.clone();
        let run = move || {
            haypile_io::runtime::priority::wake_promptly();
            if let Err(error) = self.run(&has_loaded) {
                // Without this thread no replica receives anything, and the cores would not notice.
                tracing::error!(%error, "the replication thread has ended");
                exit::now(70.into());
            }
        };
        let started = std::thread::Builder::new().name("replication".into()).spawn(run);
        let thread = started.map_err(|error| Fault::new("starting the replication thread", error))?;
        // If the thread fails, it ends the process.
        loaded.wait();
        Ok((bell, thread))
    }

    /// Runs the thread until the process stops.
    fn run(self, loaded: &Barrier) -> io::Result<()> {
        let Replicator { lanes, bell, doorbells, node, config, published, stable_lsns, status, .. } = self;
        let Replicator { saves, archive, shared, .. } = self;
        let (workers, pool) = Workers::start(node.cores)?;
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_io().enable_time().build_local(LocalOptions::default())?;
        let common = Common { published, stable_lsns, shared, status };
        let hub = Rc::new(Hub::new(Cores::new(node, common, config, lanes, doorbells), saves, workers));
        if let Some(roles) = &hub.roles {
            // A primary that starts at the same time must not read in INFO that this node is no replica.
            roles.show();
        }
        loaded.wait();
        let disks = hub.cores.published.disks.clone();
        let served = runtime.block_on(serve::run(hub, bell, archive));
        if disks.all().iter().any(|disk| disk.failure.is_some()) {
            // A job on a disk that hangs never ends.
            runtime.shutdown_background();
            pool.shutdown_background();
        }
        served
    }
}
