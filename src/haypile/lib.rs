//! haypile: a Redis-compatible store for data bigger than memory. docs/architecture.md is the map.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod adminport;
pub mod cli;
pub mod server;
pub mod tools;
