//! Storage.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod binlog;
pub mod checkpoint;
pub mod store;
