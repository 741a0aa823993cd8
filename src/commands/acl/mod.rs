//! Redis's access control lists: users and their rules, the checks of calls, and the log of refusals.
//!
//! This module does not know how a command arrives or runs.

pub mod absent;
pub mod commands;
pub mod databases;
pub mod key_use;
pub mod log;
mod refusal;
pub mod selector;
pub mod user;
pub mod users;

pub use selector::{Denied, Refused};
pub use user::User;
pub use users::Users;
