//! Client connections: reads bytes from sockets, dispatches the commands in them to the shards, and sends the
//! replies in request order. This is the only module that uses both sockets and shards.
//!
//! Start with `serve` (the event loop of one core), `core` (what commands run on) and `run/dispatch` (one command).
//!
//! - `client/`: what is about clients. `accept` lets them in.
//! - `run/`: what runs commands. `stats/`: what is recorded of them.
//! - `nodes/`: what is about other nodes.
//! - `lane`, `post`, `shared`, `core_requests`: what cores send each other, and what they share.
//! - `tasks`, `scope`: how a core waits for time, for other cores and for the replication thread.
//! - `checks`: what must hold between the parts of a core.

pub mod accept;
mod checks;
pub(crate) mod client;
pub mod core;
mod core_requests;
pub mod lane;
pub(crate) mod nodes;
mod post;
pub(crate) mod run;
mod scope;
pub mod serve;
pub mod shared;
mod stats;
mod tasks;

pub use nodes::distributed::records::committed_effects;
#[doc(hidden)]
pub use nodes::distributed::records::{committed_operations, prepared_operations, prepared_slots};
