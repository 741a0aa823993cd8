//! Limits the number of writes in proportion to the remaining headroom. haypile itself uses `pacer.rs`; this stays for
//! programs that use the library.

/// Backlog from which writes are slowed; at 1 RocksDB refuses them.
const SLOW_FROM: f64 = 0.5;
/// Writes are never slowed below this rate.
const RATE_MIN_PER_S: f64 = 500.0;

pub struct Throttle {
    /// The admitted rate, writes per second; None: writes are not slowed.
    rate: Option<f64>,
    /// The rate that was seen when the backlog came to the mark.
    unslowed: f64,
    tokens: f64,
    admitted: u64,
    last_ms: u64,
}

impl Throttle {
    pub fn new(now_ms: u64) -> Throttle {
        Throttle { rate: None, unslowed: 0.0, tokens: 0.0, admitted: 0, last_ms: now_ms }
    }

    /// Whether one more write may run now.
    pub fn admits(&mut self) -> bool {
        if self.rate.is_some() {
            if self.tokens < 1.0 {
                return false;
            }
            self.tokens -= 1.0;
        }
        self.admitted += 1;
        true
    }

    /// Adds the tokens for the time since the last call.
    pub fn refill(&mut self, elapsed_ms: u64) {
        if let Some(rate) = self.rate {
            // At most the tokens of a tenth of a second are saved up.
            self.tokens = (self.tokens + rate * elapsed_ms as f64 / 1000.0).min(rate / 10.0);
        }
    }

    /// Takes a new measurement of RocksDB's backlog, a few times a second.
    pub fn measure(&mut self, level: f64, now_ms: u64) {
        let elapsed_s = (now_ms.saturating_sub(self.last_ms)).max(1) as f64 / 1000.0;
        let seen = self.admitted as f64 / elapsed_s;
        (self.admitted, self.last_ms) = (0, now_ms);
        if self.rate.is_none() {
            self.unslowed = seen;
        }
        let headroom = (1.0 - level) / (1.0 - SLOW_FROM);
        self.rate = (level >= SLOW_FROM).then(|| (self.unslowed * headroom).max(RATE_MIN_PER_S));
    }

    /// The admitted rate, writes per second; None: writes are not slowed.
    pub fn rate(&self) -> Option<f64> {
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_falls_under_pressure_and_the_limit_ends_after_it() {
        let mut throttle = Throttle::new(0);
        for _ in 0..10_000 {
            assert!(throttle.admits());
        }
        throttle.measure(0.8, 100);
        assert!(throttle.rate().is_some() && !throttle.admits());
        throttle.refill(10);
        let mut granted = 0;
        while throttle.admits() {
            granted += 1;
        }
        assert!((100..=1000).contains(&granted), "{granted} of 100,000/s in 10 ms");
        for round in 2..60 {
            throttle.measure(0.1, round * 100);
        }
        assert!(throttle.rate().is_none());
    }

    #[test]
    fn the_rate_goes_with_the_headroom_and_not_with_time() {
        let mut throttle = Throttle::new(0);
        for _ in 0..10_000 {
            assert!(throttle.admits());
        }
        for round in 1..50 {
            throttle.measure(0.75, round * 100);
            assert_eq!(
                throttle.rate(),
                Some(50_000.0),
                "half of the headroom, however long a compaction takes"
            );
        }
        throttle.measure(1.2, 5000);
        assert_eq!(throttle.rate(), Some(RATE_MIN_PER_S));
        throttle.measure(0.625, 5100);
        assert_eq!(throttle.rate(), Some(75_000.0));
    }
}
