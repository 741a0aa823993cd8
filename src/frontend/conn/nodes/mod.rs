//! What is about other nodes.
//!
//! - `assigning`: which slots this node may serve. `state`: what a core keeps only in a cluster.
//! - `links`, `link_events`: the connections that a core opens to other nodes.
//! - `forward/`: commands that other nodes run. `distributed/`: transactions over several nodes. Both use `watches`.
//! - `subscribers`, `reports`, `listeners`: the subscribers of a whole cluster.
//! - `missing_scripts`, `missing_tables`: commands that wait for what only other nodes have.

pub(crate) mod assigning;
pub(crate) mod distributed;
pub(crate) mod forward;
pub(crate) mod link_events;
pub(crate) mod links;
pub(crate) mod listeners;
pub(crate) mod missing_scripts;
pub(crate) mod missing_tables;
pub(crate) mod reports;
pub(crate) mod state;
pub(crate) mod subscribers;
pub(crate) mod watches;
