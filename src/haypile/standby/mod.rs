//! A cluster that follows another one at a second site: `haypile cluster follow`, `switchover` and `promote`.
//!
//! A standby is an ordinary cluster with its own terms, elections and moves, whose map says that clients may not write. Its
//! only writer is the *agent*, a thread of the node that holds a lock in the registry. It is a client of the nodes at both
//! sites (`site`), and uses the cuts, the requests and the items of the cluster's archive. Twice a second it runs a *round*
//! (`agent`):
//!
//! 1. **Cut.** A node of the source takes a cut among its own nodes, so that no client waits for the other site, and waits
//!    until no failover can drop it (`source`).
//! 2. **Stage.** The agent reads the records up to the cut, and writes them into hidden rows of their slots (`stage`,
//!    `rows`, `slots`). So they are replicated and moved like keys. It leaves out the source's prepare records and
//!    decisions, and finishes the transactions that are decided at the cut.
//! 3. **Decide.** When most copies of all slots have synced that, it writes the round into the registry. From now on
//!    the round can be completed without the source.
//! 4. **Apply.** It latches the keys on all nodes, logs the records, and releases the latches (`apply`).
//!
//! A slot that the logs do not continue, or that is damaged, is copied. Its table is not served until it has reached a cut
//! (`copy`).
//!
//! A **promotion** applies the last decided round, lets all slots skip to a higher index, and stores the positions of both
//! clusters, the *fork* (`promote`, `fork`). In a **switchover** the source first becomes a standby itself, and the
//! promotion waits for a cut after its last write (`switchover`). Either way the old source then compares its slots with
//! the fork, saves the records behind it, and fetches only their keys (`rejoin`).
//!
//! # Invariants
//!
//! - A slot takes a record only at the position that its writer expects, and a round is decided only in the newest term.
//!   So an agent that has been replaced changes nothing that counts (`Own::load`, `Writer`).
//! - Each record also says in its slot's head how far the round is applied, so none is applied twice (`apply`).
//! - A round is decided only when all earlier records are on most copies, so at most one round is unfinished (`agent`).
//! - A new primary serves its slots only when the agent has found them at the moment of the others (`Own::release`).
//! - No slot is replaced before the map says that its table is being copied (`Agent::round`).
//! - The source takes no writes from before the cut that a switchover waits for (`source::cut`).
//! - It takes writes again only when the standby has noted that this switchover is given up (`switchover::give_up`).

mod agent;
mod apply;
pub mod commands;
mod copy;
mod fork;
mod promote;
mod rejoin;
mod rows;
mod site;
mod slots;
mod source;
mod stage;
pub mod switchover;

use crate::cluster_backup::agent::Agent;
use haypile_base::error::Fault;
use std::thread;

/// Starts the threads with which a node serves standbys, and follows a source. They end with the process.
pub fn start(node: &Agent) -> Result<(), Fault> {
    for work in [source::serve as fn(&Agent), agent::run] {
        let node = node.clone();
        let started = thread::Builder::new().name("standby".into()).spawn(move || work(&node));
        started.map_err(|error| Fault::new("starting a thread for standbys", error))?;
    }
    Ok(())
}
