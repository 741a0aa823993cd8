//! The tests that link the library or RocksDB. Every edit of the server rebuilds them, so all other tests are in the
//! package `haypile-tests`.

#![allow(clippy::too_many_lines, clippy::unwrap_used, reason = "these are tests")]

mod archive;
mod chart;
mod complexity;
mod core_balance;
mod formats;
mod from_redis;
mod import;
mod numbers;
mod paths;
mod refusals;
mod scripts;
mod signatures;
mod staging;
