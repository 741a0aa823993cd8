//! Subcommands.

pub mod elect;
pub mod operate;
pub mod status;
pub mod table;
