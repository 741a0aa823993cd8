//! Files.

pub(crate) mod aof;
pub(crate) mod rdb;
pub(crate) mod reader;
