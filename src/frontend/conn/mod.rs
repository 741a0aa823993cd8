//! Client connections: reads bytes from sockets, dispatches the commands in them to the shards, and sends the
//! replies in request order.
//!
//! Reading order: `serve` (the event loop of one core), `core` (what commands run on), `dispatch` (one command),
//! `coordinate` (commands that involve several shards or cores), `pending` (order of replies). This is the only
//! room that uses both sockets and shards.

pub mod accept;
mod blocking;
pub mod client;
mod codis_wrapper;
mod coordinate;
pub mod core;
mod dispatch;
mod exec;
pub mod forward;
pub mod lane;
mod moving;
mod plain;
mod post;
mod protocol;
mod rights;
mod scripts;
mod sending;
pub mod serve;
pub mod shared;
pub mod state;
mod timing;
