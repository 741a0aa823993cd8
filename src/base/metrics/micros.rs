//! A distribution of durations in microseconds, with two significant digits.

use hdrhistogram::Histogram;
use std::time::Duration;

/// Longer durations count as this.
const LONGEST_US: u64 = 600_000_000;

/// A distribution of durations, rounded up to microseconds, with their exact sum.
#[derive(Clone, Debug)]
pub struct Micros {
    /// Those of more than a microsecond. It grows with the longest.
    counts: Histogram<u64>,
    /// The number of all others. Most commands of a pipeline are among them.
    short: u64,
    nanos: u64,
}

impl Default for Micros {
    fn default() -> Micros {
        let counts = Histogram::new(2).expect("so many digits are possible");
        Micros { counts, short: 0, nanos: 0 }
    }
}

impl Micros {
    pub fn note(&mut self, took: Duration) {
        self.note_nanos(took.as_nanos() as u64);
    }

    pub fn note_nanos(&mut self, nanos: u64) {
        self.nanos += nanos;
        if nanos <= 1000 {
            self.short += 1;
        } else {
            self.counts.record(nanos.div_ceil(1000).min(LONGEST_US)).expect("it grows as far as that");
        }
    }

    pub fn add(&mut self, other: &Micros) {
        self.nanos += other.nanos;
        self.short += other.short;
        self.counts.add(&other.counts).expect("it grows as far as the other");
    }

    /// The durations recorded since `before`, an earlier copy of this distribution, or all of them if it has
    /// been reset since.
    pub fn since(&self, before: &Micros) -> Micros {
        let mut since = self.clone();
        let is_later = self.short >= before.short && self.nanos >= before.nanos;
        if !is_later || since.counts.subtract(&before.counts).is_err() {
            return self.clone();
        }
        since.short -= before.short;
        since.nanos -= before.nanos;
        since
    }

    pub fn count(&self) -> u64 {
        self.short + self.counts.len()
    }

    /// Sum of all durations, in nanoseconds.
    pub fn nanos(&self) -> u64 {
        self.nanos
    }

    /// The duration at this quantile (0 to 1), in microseconds.
    pub fn at_quantile(&self, quantile: f64) -> u64 {
        let of_longer = (quantile * self.count() as f64 - self.short as f64) / self.counts.len() as f64;
        if of_longer > 0.0 { self.counts.value_at_quantile(of_longer) } else { self.short.min(1) }
    }

    pub fn max_us(&self) -> u64 {
        if self.counts.is_empty() { self.short.min(1) } else { self.counts.max() }
    }

    /// Number of durations of at most `micros`.
    pub fn upto(&self, micros: u64) -> u64 {
        let short = if micros > 0 { self.short } else { 0 };
        short + self.counts.count_between(0, micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rounded_up_and_never_lost() {
        let mut times = Micros::default();
        times.note_nanos(1);
        times.note_nanos(1_001);
        times.note(Duration::from_secs(100_000));
        assert_eq!((times.count(), times.upto(1), times.upto(2)), (3, 1, 2));
        assert_eq!(times.nanos(), 100_000_000_001_002);
        assert!(times.max_us() >= LONGEST_US);
        let quantiles = [0.1, 0.34, 0.66, 1.0].map(|quantile| times.at_quantile(quantile));
        assert!(quantiles[..3] == [1, 2, 2] && quantiles[3] >= LONGEST_US, "{quantiles:?}");
        let before = times.clone();
        times.note_nanos(5_000);
        times.note_nanos(900);
        let since = times.since(&before);
        assert_eq!((since.count(), since.nanos(), since.max_us()), (2, 5_900, 5));
        assert_eq!(before.since(&times).count(), 3, "it has been reset");
        let mut sum = Micros::default();
        assert_eq!(sum.max_us(), 0);
        sum.add(&times);
        assert_eq!((sum.count(), sum.nanos()), (times.count(), times.nanos()));
    }
}
