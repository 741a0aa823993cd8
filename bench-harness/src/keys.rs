//! Chooses the keys of operations. Knows numbers, not names or commands.

use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand_distr::{Distribution as _, Zipf};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Exponent of the zipfian distributions, as in YCSB.
const ZIPF_EXPONENT: f64 = 0.99;

/// How keys are drawn from the key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    /// Every key equally often.
    Uniform,
    /// A few keys very often, scattered over the key space.
    Zipfian,
    /// The newest keys most often: a zipfian distance from the last inserted key.
    Latest,
    /// Keys in ascending order; all threads share one sequence.
    Sequential,
    /// Every key once in each pass, as with sequential, but each key is far from the previous key.
    Scattered,
}

/// State shared by all threads of a run: the number of keys so far, and the position in the sequence.
#[derive(Debug)]
pub struct KeySpace {
    inserted: AtomicU64,
    next: AtomicU64,
}

impl KeySpace {
    /// A key space of `keys` keys, which are assumed to exist.
    pub fn new(keys: u64) -> Arc<KeySpace> {
        Arc::new(KeySpace { inserted: AtomicU64::new(keys), next: AtomicU64::new(0) })
    }
}

/// The key generator of one thread.
pub struct Keys {
    distribution: Distribution,
    keys: u64,
    zipf: Zipf<f64>,
    space: Arc<KeySpace>,
    /// The distance between two scattered keys.
    stride: u64,
    pass: Cell<u64>,
}

impl Keys {
    /// Draws from the first `keys` numbers; at least one.
    pub fn new(distribution: Distribution, keys: u64, space: Arc<KeySpace>) -> Keys {
        let zipf = Zipf::new(keys.max(1) as f64, ZIPF_EXPONENT)
            .expect("a key space has a key, and the exponent is positive");
        let keys = keys.max(1);
        Keys { distribution, keys, zipf, space, stride: stride(keys), pass: Cell::new(0) }
    }

    /// The next key of the distribution.
    pub fn draw(&self, rng: &mut SmallRng) -> u64 {
        match self.distribution {
            Distribution::Uniform => rng.random_range(0..self.keys),
            Distribution::Zipfian => scatter(self.rank(rng)) % self.keys,
            Distribution::Latest => {
                let newest = self.space.inserted.load(Relaxed).max(1) - 1;
                newest - self.rank(rng).min(newest)
            }
            Distribution::Sequential => self.advance(),
            Distribution::Scattered => {
                (u128::from(self.advance()) * u128::from(self.stride) % u128::from(self.keys)) as u64
            }
        }
    }

    /// How many passes over the key space were complete before the last drawn key; 0 if keys are random.
    pub fn pass(&self) -> u64 {
        self.pass.get()
    }

    /// Takes the next position of the current pass.
    fn advance(&self) -> u64 {
        let drawn = self.space.next.fetch_add(1, Relaxed);
        self.pass.set(drawn / self.keys);
        drawn % self.keys
    }

    /// A new key.
    pub fn insert(&self) -> u64 {
        self.space.inserted.fetch_add(1, Relaxed)
    }

    /// The key after this one, for commands on neighbouring keys. It must not depend on the inserted keys, so
    /// that the check of the values computes the same neighbours.
    pub fn after(&self, key: u64) -> u64 {
        (key + 1) % self.keys
    }

    fn rank(&self, rng: &mut SmallRng) -> u64 {
        self.zipf.sample(rng) as u64 - 1
    }
}

/// A step that reaches every key, because it has no divisor in common with their number. Near the golden section,
/// any stretch of a pass covers the key space evenly.
fn stride(keys: u64) -> u64 {
    let mut stride = (keys as f64 / std::f64::consts::GOLDEN_RATIO) as u64;
    while common_divisor(stride, keys) != 1 {
        stride += 1;
    }
    stride
}

fn common_divisor(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { common_divisor(b, a % b) }
}

/// Scatters neighbouring ranks over the key space (the finaliser of splitmix64), so that hot keys are not next
/// to each other in one block.
fn scatter(rank: u64) -> u64 {
    let mut z = rank.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    fn counts(distribution: Distribution, keys: u64, draws: usize) -> Vec<usize> {
        let source = Keys::new(distribution, keys, KeySpace::new(keys));
        let mut rng = SmallRng::seed_from_u64(7);
        let mut seen = vec![0; keys as usize];
        for _ in 0..draws {
            seen[source.draw(&mut rng) as usize] += 1;
        }
        seen
    }

    #[test]
    fn uniform_draws_every_key_alike() {
        let seen = counts(Distribution::Uniform, 100, 100_000);
        assert!(seen.iter().all(|&n| (800..1200).contains(&n)), "{seen:?}");
    }

    #[test]
    fn zipfian_has_one_key_that_is_asked_for_much_and_it_is_not_the_first() {
        let seen = counts(Distribution::Zipfian, 1000, 100_000);
        let hottest = seen.iter().max().unwrap();
        // The first rank's share under exponent 0.99 over 1000 keys is 1 / 7.7.
        assert!((11_000..18_000).contains(hottest), "{hottest}");
        assert!(seen[0] < *hottest);
    }

    #[test]
    fn latest_prefers_what_was_inserted_last() {
        let source = Keys::new(Distribution::Latest, 100, KeySpace::new(100));
        for _ in 0..50 {
            source.insert();
        }
        let mut rng = SmallRng::seed_from_u64(7);
        let draws: Vec<u64> = (0..1000).map(|_| source.draw(&mut rng)).collect();
        assert!(draws.iter().all(|&k| (50..150).contains(&k)));
        assert!(draws.iter().filter(|&&k| k == 149).count() > 100);
    }

    #[test]
    fn sequential_visits_every_key_once_before_it_starts_again() {
        assert!(counts(Distribution::Sequential, 50, 100).iter().all(|&n| n == 2));
    }

    #[test]
    fn scattered_visits_every_key_once_in_each_pass() {
        for keys in (1..=100).chain([3000, 4096]) {
            let seen = counts(Distribution::Scattered, keys, 2 * keys as usize);
            assert!(seen.iter().all(|&n| n == 2), "{keys} keys");
        }
    }

    #[test]
    fn scattered_keys_are_far_apart_and_threads_share_the_passes() {
        let space = KeySpace::new(1000);
        let threads = [(); 2].map(|()| Keys::new(Distribution::Scattered, 1000, Arc::clone(&space)));
        let mut rng = SmallRng::seed_from_u64(7);
        let mut last = 500_u64;
        for drawn in 0..3000 {
            let source = &threads[drawn % 2];
            let key = source.draw(&mut rng);
            assert!(key.abs_diff(last) > 300, "{key} after {last}");
            assert_eq!(source.pass(), drawn as u64 / 1000);
            last = key;
        }
    }
}
