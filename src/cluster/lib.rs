//! Cluster.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod change;
pub mod cli;
pub mod election;
pub mod inventory;
pub mod lease;
pub mod map;
pub mod member;
pub mod membership;
pub mod orders;
pub mod overview;
pub mod placement;
pub mod plan;
pub mod registry;
pub mod requests;
pub mod roles;
pub mod space;
pub mod subcommands;
#[cfg(test)]
mod tests;
pub mod view;
