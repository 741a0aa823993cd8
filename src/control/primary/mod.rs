//! Primary.

pub(crate) mod attached;
pub(crate) mod lag;
pub(crate) mod link;
pub(crate) mod log_tail;
pub(crate) mod move_lag;
pub(crate) mod quorum;
pub mod replica_list;
pub(crate) mod replicas;
pub(crate) mod sending;
pub(crate) mod waits;
