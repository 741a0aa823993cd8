//! Internal: when a backup is due, and which moments have expired, for a node and for a cluster.

use std::time::Duration;

const DAY_MS: u64 = 86_400_000;

/// How long the next backup has to wait at `time_ms`, if the last is of `last_ms`. None: it is due.
pub fn due_in(every: Duration, last_ms: u64, time_ms: u64) -> Option<Duration> {
    every.checked_sub(Duration::from_millis(time_ms.saturating_sub(last_ms)))
}

/// The oldest moment that must stay restorable at `time_ms`. None: with 0 days, all must.
pub fn oldest_kept_ms(days: u32, time_ms: u64) -> Option<u64> {
    (days > 0).then(|| time_ms.saturating_sub(u64::from(days) * DAY_MS))
}
