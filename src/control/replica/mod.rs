//! Replica.

pub(crate) mod discard;
pub mod dropped;
pub(crate) mod link;
pub(crate) mod links;
pub(crate) mod primaries;
pub(crate) mod rewind;
pub mod saved_offset;
pub(crate) mod upstream;
