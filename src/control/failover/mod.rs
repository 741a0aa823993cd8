//! Keeps acknowledged writes when a primary changes or restarts: the command FAILOVER (`coordinated.rs`), and
//! the recovery of lost records from replicas (`recovery.rs`). The elections of a cluster are in `cluster`.

pub(crate) mod coordinated;
pub(crate) mod recovery;
