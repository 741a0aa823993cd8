//! This node as a primary.
//!
//! `link.rs` runs one link for each replica or change capture. A link reports to `replicas.rs`, which derives
//! from all reports what clients wait for (`waits.rs`, `quorum.rs`), when links send (`sending.rs`) and how
//! much log is retained. A link knows neither the other replicas nor this node's own primary, and the rest
//! does not know the protocol of a link.

pub(crate) mod attached;
pub(crate) mod audit;
pub(crate) mod committed;
pub(crate) mod context;
pub(crate) mod failed_disk;
mod for_backups;
pub(crate) mod hold;
pub(crate) mod lag;
pub(crate) mod link;
pub(crate) mod log_tail;
mod log_times;
pub mod lost_slots;
pub(crate) mod move_lag;
pub(crate) mod quorum;
pub mod replica_list;
pub(crate) mod replicas;
pub(crate) mod sending;
pub(crate) mod waits;
