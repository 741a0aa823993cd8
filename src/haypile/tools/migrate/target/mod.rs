//! Target.

pub(crate) mod by_key;
pub(crate) mod by_slot;
pub(crate) mod expiry;
pub(crate) mod loader;
pub(crate) mod node;
