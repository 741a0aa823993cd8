//! Limits how far a Redis replica may lag, by `client-output-buffer-limit replica`.
//!
//! What a Redis lacks is in the logs, not in memory, so the limit bounds how much log is kept for it. The lag
//! at the end of its full sync does not count, however long that took.

use haypile_base::config::OutputLimit;
use std::time::{Duration, Instant};

#[derive(Default)]
pub struct LagLimit {
    /// The initial lag, as far as the replica has not caught up since. None before the first measurement.
    excused: Option<u64>,
    soft_since: Option<Instant>,
}

impl LagLimit {
    /// Whether a lag of `lacking` bytes exceeds the limit.
    pub fn is_exceeded(&mut self, lacking: u64, limit: OutputLimit, now: Instant) -> bool {
        let excused = self.excused.unwrap_or(lacking).min(lacking);
        self.excused = Some(excused);
        let counts = lacking - excused;
        if limit.soft_bytes == 0 || counts <= limit.soft_bytes {
            self.soft_since = None;
        } else {
            self.soft_since.get_or_insert(now);
        }
        let patience = Duration::from_secs(u64::from(limit.soft_s));
        let too_long = self.soft_since.is_some_and(|since| now.duration_since(since) >= patience);
        limit.hard_bytes > 0 && counts > limit.hard_bytes || too_long
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_comes_on_top_counts_and_little_more_only_for_a_while() {
        let limit = OutputLimit { hard_bytes: 100, soft_bytes: 50, soft_s: 10 };
        let (mut patience, begin) = (LagLimit::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        assert!(!patience.is_exceeded(1000, limit, at(0)), "it has just got its copy");
        assert!(!patience.is_exceeded(1100, limit, at(1)));
        assert!(!patience.is_exceeded(1040, limit, at(2)), "below the soft limit again");
        assert!(!patience.is_exceeded(1060, limit, at(3)));
        assert!(patience.is_exceeded(1060, limit, at(13)));
        assert!(!patience.is_exceeded(0, limit, at(14)));
        assert!(patience.is_exceeded(101, limit, at(15)), "it has caught up before");
        assert!(!LagLimit::default().is_exceeded(
            u64::MAX,
            OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_s: 0 },
            at(0)
        ));
    }
}
