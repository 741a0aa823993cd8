//! The names of the built-in users. No other user and no table of a cluster may have them.

/// The user of clients that have not logged in, and of those that name none.
pub const DEFAULT: &[u8] = b"default";
/// The user whose password is Pika's `userpass`.
pub const LIMITED: &[u8] = b"limit";
