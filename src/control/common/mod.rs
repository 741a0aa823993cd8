//! Common.

pub(crate) mod connections;
pub(crate) mod cores;
pub(crate) mod latches;
pub(crate) mod log_reader;
pub(crate) mod relay;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod wire;
