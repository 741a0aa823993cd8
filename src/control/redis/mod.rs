//! Redis.

pub mod from_redis;
pub(crate) mod to_redis;
