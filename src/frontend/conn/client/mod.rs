//! The connections of clients, and what they may use.
//!
//! - `connection`, `input`, `pending`, `timer`, `log_waits`, `encrypted`: one connection, and the order of its replies.
//! - `backpressure`, `memory`, `limiter`, `protocol`, `reserve`: what a client may use.
//! - `affinity`: the core that suits it. `list`, `counts`: what CLIENT LIST and INFO show of it.

pub(crate) mod affinity;
pub(crate) mod backpressure;
pub(crate) mod connection;
pub(crate) mod counts;
pub(crate) mod encrypted;
pub(crate) mod input;
pub(crate) mod limiter;
pub(crate) mod list;
pub(crate) mod log_waits;
pub(crate) mod memory;
pub(crate) mod pending;
pub(crate) mod protocol;
pub(crate) mod reserve;
pub(crate) mod timer;
