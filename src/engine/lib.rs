//! Engine.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod routing;
pub mod scheduler;
pub mod shard;
