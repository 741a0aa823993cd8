//! When the logs had which length, to tell how far a replica is behind in time. Only this node's clock is used. Pure.

use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;

/// With more samples, they are thinned out until their distance is one part in `AGE_PARTS` of their age. That leaves
/// fewer than 700 of a year.
const SAMPLES_MAX: usize = 1024;
const AGE_PARTS: u64 = 32;

/// Times with the ends of all logs, oldest first.
#[derive(Default)]
pub struct LogTimes(VecDeque<(u64, Vec<Lsn>)>);

impl LogTimes {
    pub fn note(&mut self, now_ms: u64, ends: Vec<Lsn>) {
        if self.0.back().is_none_or(|(_, last)| *last != ends) {
            self.0.push_back((now_ms, ends));
        }
        if self.0.len() > SAMPLES_MAX {
            let mut next_ms = 0;
            self.0.retain(|&(at_ms, _)| {
                let is_kept = at_ms >= next_ms;
                if is_kept {
                    next_ms = at_ms + 1 + (now_ms - at_ms) / AGE_PARTS;
                }
                is_kept
            });
        }
    }

    /// For how long at least the oldest record beyond `applied` has existed.
    pub fn lag_ms(&self, now_ms: u64, applied: &[Lsn]) -> u64 {
        let lacks = |ends: &[Lsn]| ends.iter().zip(applied).any(|(end, applied)| end > applied);
        self.0.iter().find(|(_, ends)| lacks(ends)).map_or(0, |(at_ms, _)| now_ms - at_ms)
    }

    pub fn forget_before(&mut self, ms: u64) {
        self.0.drain(..self.0.partition_point(|(at_ms, _)| *at_ms < ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_of_lag_take_bounded_memory_and_are_known_within_a_tenth() {
        let mut times = LogTimes::default();
        (1..=100_000).for_each(|tick| times.note(tick * 100, vec![Lsn(1), Lsn(tick)]));
        assert!(times.0.len() <= SAMPLES_MAX);
        for ticks in [0, 5, 777, 33_333, 99_999] {
            let lag_ms = times.lag_ms(10_000_000, &[Lsn(1), Lsn(99_999 - ticks)]);
            assert!((ticks * 90..=ticks * 100).contains(&lag_ms), "{ticks}: {lag_ms}");
        }
    }
}
