//! Client.

pub(crate) mod affinity;
pub(crate) mod backpressure;
pub(crate) mod connection;
pub(crate) mod encrypted;
pub(crate) mod input;
pub(crate) mod list;
pub(crate) mod log_waits;
pub(crate) mod pending;
