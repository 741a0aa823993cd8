//! Io.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod peer;
pub mod runtime;
pub mod tls;
