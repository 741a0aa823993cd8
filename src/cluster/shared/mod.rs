//! The state that all nodes of a cluster share: functions, scripts, users and parameters.
//!
//! `state` is the data, `store` keeps it in the registry, and `messages` carries it between nodes. To this
//! crate, functions, scripts and users are only bytes.

pub mod messages;
pub mod state;
pub mod store;
