//! Replication.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod archive;
pub mod from_redis;
pub mod protocol;
pub mod to_redis;
