//! What is about clients: their connections, what they may send, and what they are sent.
//!
//! - `connection`, `input`, `pending`, `log_waits`, `encrypted`, `sending`: one connection, and the order of its replies.
//! - `departure`: what still runs when its client has left.
//! - `backpressure`, `memory`, `fairness`, `limiter`, `limited`, `protocol`, `reserve`, `rights`: what a client may use.
//! - `pubsub`, `tracking`: the messages and invalidations that stand between its replies.
//! - `affinity`, `moving`: its move to another core. `list`, `counts`: what CLIENT LIST and INFO show of it.

pub(crate) mod affinity;
pub(crate) mod backpressure;
pub(crate) mod connection;
pub(crate) mod counts;
pub(crate) mod departure;
pub(crate) mod encrypted;
pub(crate) mod fairness;
pub(crate) mod input;
pub(crate) mod limited;
pub(crate) mod limiter;
pub(crate) mod list;
pub(crate) mod log_waits;
pub(crate) mod memory;
mod moving;
pub(crate) mod pending;
pub(crate) mod protocol;
pub(crate) mod pubsub;
pub(crate) mod reserve;
pub(crate) mod rights;
mod sending;
pub(crate) mod tracking;
