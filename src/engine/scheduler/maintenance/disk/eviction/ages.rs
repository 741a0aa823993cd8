//! Decides how old a sampled key must be to be evicted.
//!
//! One sample may hold few keys that the policy can evict, or only neighbours that are all in use. So its keys are
//! compared with those of the samples before it, as in Redis's eviction pool. Only ages and sizes are kept, since the
//! rows of a sample are outdated after the next flush.

use std::collections::VecDeque;

/// Nothing is evicted until there are `KEYS` keys or `SAMPLES` samples to compare with.
const KEYS: usize = 1024;
const SAMPLES: usize = 64;
/// After a longer pause than this, earlier samples no longer describe the keys, and are dropped.
const LAST_MS: u64 = 10_000;

/// A sampled key. The greater its age, the sooner the policy evicts it.
#[derive(Clone, Copy)]
pub(super) struct Aged {
    pub age: i64,
    pub bytes: u64,
}

#[derive(Default)]
pub(super) struct Ages {
    samples: VecDeque<Vec<Aged>>,
    last_ms: u64,
}

impl Ages {
    pub fn add(&mut self, sample: Vec<Aged>, monotonic_ms: u64) {
        if monotonic_ms > std::mem::replace(&mut self.last_ms, monotonic_ms) + LAST_MS {
            self.samples.clear();
        }
        self.samples.push_back(sample);
        while self.samples.len() > SAMPLES || self.keys() - self.samples[0].len() >= KEYS {
            self.samples.pop_front();
        }
    }

    /// The minimum age for eviction: that of the oldest 1/`parts` of the sampled keys, by number or by bytes, whichever
    /// is fewer keys. Bytes count so that many small keys in use are not evicted along with a few large idle ones. None
    /// until enough keys are sampled.
    pub fn least_to_evict(&self, parts: usize) -> Option<i64> {
        if self.samples.len() < SAMPLES && self.keys() < KEYS {
            return None;
        }
        let mut all: Vec<Aged> = self.samples.iter().flatten().copied().collect();
        all.sort_unstable_by_key(|key| std::cmp::Reverse(key.age));
        let mut left_bytes = all.iter().map(|key| key.bytes).sum::<u64>().div_ceil(parts as u64);
        all.truncate(all.len().div_ceil(parts));
        let is_last = |key: &&Aged| {
            left_bytes = left_bytes.saturating_sub(key.bytes);
            left_bytes == 0
        };
        all.iter().find(is_last).or(all.last()).map(|key| key.age)
    }

    fn keys(&self) -> usize {
        self.samples.iter().map(Vec::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(ages: std::ops::Range<i64>, bytes: u64) -> Vec<Aged> {
        ages.map(|age| Aged { age, bytes }).collect()
    }

    #[test]
    fn a_key_that_is_alone_in_its_sample_is_compared_with_earlier_ones() {
        let mut ages = Ages::default();
        for age in (0..SAMPLES as i64).rev() {
            assert_eq!(ages.least_to_evict(4), None);
            ages.add(keys(age..age + 1, 10), 0);
        }
        assert_eq!(ages.least_to_evict(4), Some(48));
        (0..SAMPLES).for_each(|_| ages.add(keys(0..1, 10), 0));
        assert_eq!(ages.least_to_evict(4), Some(0), "nothing older is left");
        ages.add(keys(0..1, 10), LAST_MS + 1);
        assert_eq!(ages.least_to_evict(4), None);
    }

    #[test]
    fn large_idle_keys_go_alone_and_large_keys_in_use_take_no_more_others_with_them() {
        for (large, least) in [(5000..5002, 5001), (-2..0, 1599)] {
            let mut ages = Ages::default();
            ages.add([keys(0..2000, 20), keys(large, 200_000)].concat(), 0);
            assert_eq!(ages.least_to_evict(5), Some(least));
        }
    }
}
