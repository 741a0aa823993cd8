//! The targets of a migration, a node or a cluster, as a client sees them. Knows no source.
//!
//! There are three ways to send commands, because the sources recover from a failure in different ways:
//!
//! | module | sends to | after a failure |
//! |---|---|---|
//! | `loader` | one node, in the background | the import of files fails |
//! | `by_slot` | the primary of each slot | the batch fails, and a Pika resends it |
//! | `by_key` | any node of a cluster | the keys concerned are fetched again from a Redis |
//!
//! `node` finds or starts a node, and `expiry` pauses its expiry.

pub mod by_key;
pub mod by_slot;
pub mod expiry;
pub mod loader;
pub mod node;
