//! The state that all nodes of a cluster share: functions, scripts, users and parameters.
//! `haypile_cluster::shared` has its form in the registry.
//!
//! 1. A core passes a client's change to this thread. `edit.rs` applies it to a copy of the state. If a load
//!    changes nothing, the registry is not needed.
//! 2. Otherwise `sync.rs` reads the newest state, and `edit.rs` applies the change to that and writes the result
//!    by compare-and-swap. Before users change, every running node confirms that it could still log in, and
//!    before parameters do, that it would take them.
//! 3. `apply.rs` puts the new state in force here, and stores it for the next start (`file.rs`).
//! 4. `peers.rs` sends it to the other nodes. The client is answered when all running nodes have it in force.
//! 5. A node that has missed a change sees the new head at its next poll of the registry (`follow.rs`).
//!
//! EVAL shares nothing. A node that gets EVALSHA for a script that it lacks asks the others (`peers.rs`).
//! The first command in a database adds its table to the cluster's map (`first_use.rs`).
//!
//! While a node of an earlier version is a member, each node keeps its own functions. When the last one is
//! upgraded, a new *round* begins, and each node adds its libraries to the cluster's before it takes those.

mod apply;
mod edit;
mod file;
mod first_use;
mod follow;
mod libraries;
mod parameters;
mod peers;
mod requests;
mod saved;
mod sync;
mod users;

use haypile_base::limits;
use haypile_base::slot::assignment::Peer;
use haypile_cluster::shared::state::{Head, State};
use haypile_io::peer::PeerNode;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::timeout;

pub use apply::recall_shared_state;
pub use follow::follow;
pub use parameters::refused_parameters;
pub use requests::answer;
pub use saved::saved_settings;

pub struct SharedState {
    /// The newest state that this node knows.
    state: RefCell<Arc<State>>,
    /// The head of the state that is in force.
    in_force: RefCell<Head>,
    /// The last round to whose functions this node has added its own.
    merged: Cell<u64>,
    /// The cluster's functions and this node's own are together too large to share.
    has_too_many_functions: Cell<bool>,
    /// `shared.json` has `state` and `merged`.
    is_stored: Cell<bool>,
    /// Held while this node's functions, users or parameters change. Never held while waiting for the registry
    /// or another node.
    applying: Mutex<()>,
    /// Held while this node works on the state in the registry. Never held while waiting for another node to
    /// take a state, because that node may need its own lock for it.
    writing: Mutex<()>,
    /// The newest version that this node has sent to all running nodes.
    spread: Cell<u64>,
    /// The client whose change is being written. It gets its reply even if it deletes its own user.
    by: Cell<u64>,
    /// The other nodes by id, as of the last read of the registry.
    nodes: RefCell<BTreeMap<String, Arc<Peer>>>,
    /// A node of an earlier version is a member, or the registry has not been read yet.
    has_earlier_version: Cell<bool>,
    /// An idle connection to each node.
    links: RefCell<BTreeMap<String, PeerNode>>,
    searches: Semaphore,
    new_tables: first_use::NewTables,
    /// Since its start, this node has caught up with the registry, or has failed to.
    has_polled: watch::Sender<bool>,
    /// Why this node is not in step with the others, and when it tries again.
    trouble: RefCell<Option<(String, u64)>>,
}

impl SharedState {
    /// `recall_shared_state` has put the stored state in force.
    pub fn new(data_dir: &Path) -> Result<SharedState, String> {
        let file::Stored { state, mut merged, functions } = file::read(data_dir)?;
        let mut in_force = state.head.clone();
        if !libraries::are_in_force(&state)? {
            match functions == libraries::digest() {
                // The process ended before it took the functions of this state.
                true => in_force.round = 0,
                // An earlier version has run here meanwhile, and has changed the functions.
                false => merged = 0,
            }
        }
        Ok(SharedState {
            in_force: RefCell::new(in_force),
            state: RefCell::new(Arc::new(state)),
            merged: Cell::new(merged),
            has_too_many_functions: Cell::new(false),
            is_stored: Cell::new(true),
            applying: Mutex::new(()),
            writing: Mutex::new(()),
            spread: Cell::new(0),
            by: Cell::new(0),
            nodes: RefCell::default(),
            has_earlier_version: Cell::new(true),
            links: RefCell::default(),
            searches: Semaphore::new(limits::SCRIPT_SEARCHES_MAX),
            new_tables: first_use::NewTables::default(),
            has_polled: watch::channel(false).0,
            trouble: RefCell::default(),
        })
    }

    pub fn version(&self) -> u64 {
        self.state.borrow().head.version
    }

    fn state(&self) -> Arc<State> {
        self.state.borrow().clone()
    }

    /// Whether this node has yet to add its own functions to those of the cluster.
    fn must_merge(&self, head: &Head) -> bool {
        head.round != 0 && self.merged.get() != head.round
    }

    /// Lets commands go on with the state that this node knows.
    pub fn note_polled(&self) {
        self.has_polled.send_replace(true);
    }

    /// A node that has just started may lack changes, so commands wait for its first poll.
    async fn await_first_poll(&self) {
        // After the timeout, they go on as they do while the registry is down.
        let _ = timeout(limits::SHARED_NODE_WAIT, self.has_polled.subscribe().wait_for(|has| *has)).await;
    }

    /// Why this node is not in step with the others, for operators.
    pub fn trouble(&self) -> Option<String> {
        self.trouble.borrow().as_ref().map(|(why, _)| why.clone())
    }
}

/// Runs work that may take long, such as Lua or a write to the disk, on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // A panic ends the process, so the work was cancelled: the thread is ending.
        Err(_) => std::future::pending().await,
    }
}
