//! Commands.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod acl;
pub mod command;
pub mod program;
pub mod pubsub;
pub mod script;
pub mod types;
