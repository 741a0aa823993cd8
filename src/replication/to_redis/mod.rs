//! What a Redis is given of this node's data: an RDB file, and then commands that lead to the same state.
//!
//! `file` writes the file from lent shards, `value` one value in it. `commands` makes commands of records. Knows no socket
//! and no thread.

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
