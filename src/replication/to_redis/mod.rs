//! What a Redis replica of this node is sent: an RDB file, and then commands that lead to the same state.
//!
//! `rdb_file` writes the file from snapshots, and `rdb_value` writes one key of it. `commands` translates log
//! records into commands, and `full_value` sends a key for which a record is not enough. The crate's
//! documentation walks through these steps. This module knows no sockets and no threads.

pub mod changes;
pub mod command_buffer;
pub mod commands;
mod field_expiry;
pub mod full_value;
pub mod lists;
pub mod rdb_file;
mod rdb_value;
mod rdb_writer;
mod recorded;
pub mod source;
mod streams;
