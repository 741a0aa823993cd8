//! The subcommands beside `server`.

pub mod backup;
pub mod capture;
pub mod check;
pub mod migrate;
pub mod top;
pub mod tune;
