//! The identity of a node.

/// Id of a data directory, and so of a node: 40 hex digits.
pub type NodeId = [u8; 40];
