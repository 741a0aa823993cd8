//! Keeps acknowledged writes when a primary changes or restarts: the command FAILOVER (`coordinated.rs`), and
//! the recovery of lost records from replicas (`recovery.rs`, which asks them through `asking.rs`). The elections of a
//! cluster are in `cluster`.

pub(crate) mod asking;
pub(crate) mod coordinated;
pub(crate) mod recovery;
