//! Redis.

pub(crate) mod client;
pub(crate) mod codis;
pub(crate) mod full_value;
pub(crate) mod link;
pub(crate) mod split;
