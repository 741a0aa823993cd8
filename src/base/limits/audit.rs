//! The limits of the records of who has changed what.

use std::time::Duration;

/// How many records the registry keeps, and how many may wait for it at a node.
pub const RECORDS_MAX: usize = 60;
/// The longest text and the longest user name in those records, in characters.
pub const TEXT_MAX: usize = 200;
pub const USER_MAX: usize = 64;
/// The longest text in the log.
pub const LOGGED_MAX: usize = 4096;
/// A node writes its records to the registry at most this often.
pub const WRITE_EVERY: Duration = Duration::from_secs(2);
