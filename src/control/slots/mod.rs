//! Slots.

pub mod change;
pub mod digest;
pub(crate) mod moves;
pub mod orders;
pub(crate) mod pkcluster;
pub(crate) mod progress;
pub mod roles;
pub mod settle;
pub(crate) mod to_node;
pub mod to_shard;
