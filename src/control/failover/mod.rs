//! Failover.

pub(crate) mod coordinated;
pub(crate) mod recovery;
