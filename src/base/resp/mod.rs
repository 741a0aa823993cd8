//! Redis's protocol: parses commands, encodes replies, and implements Redis's notation for numbers and
//! patterns.
//!
//! This module does no I/O, and knows nothing of sessions, storage or what any command means.

pub mod args;
pub mod encode;
pub mod glob;
pub mod logged;
pub mod number;
pub mod parse;
pub mod pipeline;
pub mod reply;
pub mod stream;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
pub mod tests;
