//! The files of a Redis or Valkey: RDB files and append-only files.

pub mod aof;
pub mod rdb;
pub mod reader;
