//! Full sync.

pub(crate) mod copies;
pub(crate) mod reader;
pub(crate) mod schedule;
pub(crate) mod shared_copy;
