//! `haypile export` and `haypile import`: ways out of a node and into one.
//!
//! Must not know how a node makes or stores what goes over the connection.

pub mod cluster_import;
mod counts;
pub mod export;
pub mod import;
mod pika_sync;
pub mod source;
pub mod target;
