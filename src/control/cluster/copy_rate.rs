//! Measures how fast this node copies slots, from samples of how much is still missing. Pure.

/// The rate is averaged over at least this time.
const WINDOW_MS: u64 = 2_000;

#[derive(Default)]
pub struct CopyRate {
    at_ms: u64,
    left: u64,
    /// Bytes a second.
    rate: u64,
}

impl CopyRate {
    /// Takes a sample of the bytes that are `left`. Returns the last known rate, or 0.
    pub fn note(&mut self, left: u64, now_ms: u64) -> u64 {
        if left > self.left {
            // More slots are to be copied, so the measurement starts again.
            (self.at_ms, self.left) = (now_ms, left);
        }
        let took_ms = now_ms - self.at_ms;
        if left < self.left && (took_ms >= WINDOW_MS || left == 0) {
            self.rate = (self.left - left) * 1000 / took_ms.max(1);
            (self.at_ms, self.left) = (now_ms, left);
        }
        self.rate
    }

    pub fn rate(&self) -> u64 {
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::CopyRate;

    #[test]
    fn a_rate_is_measured_while_less_and_less_is_missing() {
        let mut pace = CopyRate::default();
        assert_eq!([(900, 0), (700, 1_000), (500, 2_000)].map(|(left, at)| pace.note(left, at)), [0, 0, 200]);
        assert_eq!(pace.note(5_000, 9_000), 200, "more is to be copied");
        assert_eq!((pace.note(0, 10_000), pace.rate()), (5_000, 5_000));
        assert_eq!(pace.note(0, 90_000), 5_000, "it has last been so fast");
    }
}
