//! This node as a replica.
//!
//! `link.rs` runs the link to one primary, and `links.rs` begins and ends such links. In classic mode a node
//! has at most one (`upstream.rs`). In sharding mode `slots::roles` keeps one for each primary. Only
//! `link.rs` and its parts know the protocol, and nothing here knows this node's own replicas.

pub(crate) mod discard;
pub mod dropped;
pub mod incomplete;
pub(crate) mod link;
pub(crate) mod links;
mod patched_values;
pub(crate) mod primaries;
pub(crate) mod rewind;
pub mod saved_offset;
pub(crate) mod upstream;
