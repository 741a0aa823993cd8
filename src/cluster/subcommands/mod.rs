//! The subcommands of `haypile cluster`. They work on the registry, and the nodes act on what they write.

pub mod config;
pub mod elect;
pub mod operate;
pub mod restore;
pub mod set;
pub mod status;
pub mod table;
pub mod users;
