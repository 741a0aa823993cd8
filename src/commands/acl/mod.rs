//! Users and what they may do, as Redis has them: rules, checks, the table of users, and the log of what was refused.
//!
//! Must not know how a command arrives or runs.

mod absent;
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
