//! Base.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod clock;
pub mod config;
pub mod error;
pub mod keyevent;
pub mod limits;
pub mod metrics;
pub mod node_id;
pub mod resp;
pub mod slot;
pub mod term;
pub mod user_names;
pub mod util;
pub mod value;
