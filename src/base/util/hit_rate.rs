//! Estimates a cache's hit rate, to decide whether a lookup there is worth trying before a read from disk.
//!
//! When the data is much larger than memory and is read uniformly, nearly all such lookups miss.

/// The results of recent lookups.
#[derive(Default)]
pub struct HitRateEstimate {
    /// A moving average of misses; `ONE` if all lookups missed.
    missed: u32,
    skipped: u32,
}

const ONE: u32 = 1 << 16;
/// The average covers about this many lookups.
const REMEMBERED: u32 = 64;
/// Nine of ten lookups miss.
const HOPELESS: u32 = ONE / 10 * 9;
/// Even then, one lookup in this many is made, to notice when the hit rate recovers. Such a rare lookup costs
/// several times as much as a frequent one, since its code and data have left the CPU's caches.
const SAMPLE: u32 = 128;

impl HitRateEstimate {
    pub fn should_search(&mut self) -> bool {
        self.skipped = if self.is_hopeless() { (self.skipped + 1) % SAMPLE } else { 0 };
        self.skipped == 0
    }

    pub fn is_hopeless(&self) -> bool {
        self.missed >= HOPELESS
    }

    /// Records the result of a lookup. After a hit, the next lookup is always made.
    pub fn note(&mut self, missed: bool) {
        if !missed {
            self.skipped = SAMPLE - 1;
        }
        let now = if missed { ONE } else { 0 };
        self.missed = self.missed - self.missed / REMEMBERED + now / REMEMBERED;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 1,000 commands, how many search when `missed` of a hundred searches are in vain.
    fn searches(estimate: &mut HitRateEstimate, missed: u32) -> usize {
        let mut command = |at: u32| {
            let searches = estimate.should_search();
            if searches {
                estimate.note(at * 37 % 100 < missed);
            }
            searches
        };
        (0..1_000).filter(|at| command(*at)).count()
    }

    #[test]
    fn it_gives_up_where_nearly_nothing_is_found_and_comes_back() {
        let mut estimate = HitRateEstimate::default();
        assert_eq!(searches(&mut estimate, 60), 1_000);
        assert!(searches(&mut estimate, 100) < 300);
        assert!(searches(&mut estimate, 100) < 10);
        assert!(searches(&mut estimate, 20) > 500);
        assert_eq!(searches(&mut estimate, 20), 1_000);
    }
}
