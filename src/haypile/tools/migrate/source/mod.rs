//! The sources of a migration: files of a Redis, a running Redis, and a Pika.
//!
//! `command` has what a Redis and a Pika have in common when their commands are split by key, and `link` what their
//! replication links have in common.

pub mod command;
pub mod files;
pub mod link;
pub mod pika;
pub mod redis;

/// The longest string of a Redis. A target with a lower limit replies with an error.
pub const VALUE_MAX_BYTES: u64 = 512 << 20;
/// The option that skips what haypile does not support, for error messages.
pub const SKIP_OPTION: &str = "--skip-unsupported";
