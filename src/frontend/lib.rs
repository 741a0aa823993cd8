//! Frontend.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod admin;
pub mod admission;
pub mod conn;
pub mod request;
