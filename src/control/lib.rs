//! Control.

#![cfg_attr(test, allow(clippy::too_many_lines))]

mod backup;
mod cluster;
pub mod codis;
mod commands;
mod common;
mod failover;
mod full_sync;
mod hub;
pub mod primary;
pub mod redis;
pub mod replica;
mod serve;
mod slots;
pub mod thread;
