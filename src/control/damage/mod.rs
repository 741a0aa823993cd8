//! Finds, contains and heals damage in this node's files. `store/damage.rs` in the storage crate says what happens to the
//! files.
//!
//! 1. A read, a compaction or the scrubber (`scrub.rs`) meets a bad block, and its file becomes a suspect.
//! 2. The file is verified, and replaced by its readable entries (`contain.rs`). Keys that it may have lost answer errors.
//! 3. Just these are fetched from another copy (`heal.rs`, `fetch.rs`, `window.rs`). No role changes and no client waits.
//!    If no node has them, they come from the archive (`archive.rs`).
//! 4. Without another copy, the operator gives them up (`salvage.rs`).
//!
//! Copies that differ without a bad block are only reported (`compare.rs`), and the operator chooses (`recopy.rs`).

mod archive;
mod command;
mod compare;
mod contain;
mod fetch;
mod heal;
mod logs;
mod pace;
mod recopy;
mod salvage;
mod scrub;
mod shard;
mod window;

pub use command::answer;
pub use compare::Comparer;
pub use shard::damaged;

use crate::hub::Hub;
use std::rc::Rc;
use tokio::task::spawn_local;

/// Starts the tasks, which run until the process ends.
pub fn start(hub: &Rc<Hub>) -> Rc<Comparer> {
    let comparer = Rc::new(Comparer::new(hub.cores.clone(), hub.replicas.clone()));
    spawn_local(contain::run(hub.clone()));
    spawn_local(heal::run(hub.clone()));
    spawn_local(scrub::run(hub.clone(), comparer.clone()));
    comparer
}
