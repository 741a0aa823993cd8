//! Client connections: reads bytes from sockets, dispatches the commands in them to the shards, and sends the
//! replies in request order. This is the only module that uses both sockets and shards.
//!
//! Start with `serve` (the event loop of one core), `core` (what commands run on) and `dispatch` (one
//! command). From the bottom up:
//!
//! - `client/`: one connection, its buffers and the order of its replies.
//! - `lane`, `post`, `shared`: what cores send each other, and what they share.
//! - `state/`: the state of each feature on a core. `forward/`: forwarding to other nodes.
//!   `distributed/`: transactions over several nodes.
//! - `gate`: the conditions that keep commands off the plain path.
//! - `core`: the struct that owns all of this.
//! - `dispatch`, `plain`, `server_commands`, `coordinate`, `exec`, `scripts`, `blocking`, `codis_wrapper`,
//!   `core_requests`: how each kind of command or request runs on a `Core`.
//! - `serve`, `accept`, `sending`, `moving`: the event loop and its sockets.

pub mod accept;
mod blocking;
pub(crate) mod client;
mod codis_wrapper;
mod command_log;
mod coordinate;
pub mod core;
mod core_requests;
mod dispatch;
pub(crate) mod distributed;
mod exec;
pub(crate) mod forward;
mod gate;
pub mod lane;
mod missing_scripts;
mod missing_tables;
mod moving;
mod plain;
mod post;
mod protocol;
mod rights;
mod scripts;
mod sending;
pub mod serve;
mod server_commands;
pub mod shared;
pub(crate) mod state;
mod timing;
