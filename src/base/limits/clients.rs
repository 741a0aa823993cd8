//! The bounds and intervals of `client_limits`.

use std::time::Duration;

/// How many tables and users may have limits. Each heartbeat has the use of all.
pub const LIMITS_MAX: usize = 256;
/// After a pause, clients may use the rate of this time at once.
pub const BURST_MS: u64 = 1_000;
/// A command that waits is looked at this often at least, since the limit may have changed.
pub const RECHECK_MS: u64 = 100;
/// How often a node of a cluster works out its share of the limits.
pub const SHARE_EVERY: Duration = Duration::from_millis(500);
