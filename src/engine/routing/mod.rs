//! Where slots are: this node's role for each, and the shard that has it.

pub mod access;
pub mod balance;
pub mod files;
pub mod placement;
pub mod topology;
