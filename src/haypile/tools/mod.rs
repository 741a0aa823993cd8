//! The subcommands other than `server`, `cluster` and `bench`. `migrate` also has `haypile cluster import`.

pub mod backup;
pub mod capture;
pub mod check;
pub mod forget_disk;
pub(crate) mod forget_replicas;
pub mod migrate;
mod operator;
pub(crate) mod salvage;
pub(crate) mod scrub;
pub mod top;
pub mod tune;
