//! Whether it is worthwhile to look into a cache before reading what it lacks in another way.
//!
//! Where data is much larger than memory and read evenly, nearly all of these searches are in vain. Must not know the cache.

/// What the last searches have found.
#[derive(Default)]
pub struct HitRateEstimate {
    /// A moving average: `ONE` if all were in vain.
    missed: u32,
    skipped: u32,
}

const ONE: u32 = 1 << 16;
/// About so many searches count.
const REMEMBERED: u32 = 64;
/// Of ten searches nine are in vain.
const HOPELESS: u32 = ONE / 10 * 9;
/// One of so many searches is made all the same, to notice when it becomes worthwhile. Each costs several times as much as one
/// of many, since the CPU's caches have forgotten the way.
const SAMPLE: u32 = 128;

impl HitRateEstimate {
    pub fn should_search(&mut self) -> bool {
        self.skipped = if self.is_hopeless() { (self.skipped + 1) % SAMPLE } else { 0 };
        self.skipped == 0
    }

    pub fn is_hopeless(&self) -> bool {
        self.missed >= HOPELESS
    }

    /// The result of a search. After one that has found something, the next one is made, too.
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
    fn searches(odds: &mut HitRateEstimate, missed: u32) -> usize {
        let mut command = |at: u32| {
            let searches = odds.should_search();
            if searches {
                odds.note(at * 37 % 100 < missed);
            }
            searches
        };
        (0..1_000).filter(|at| command(*at)).count()
    }

    #[test]
    fn it_gives_up_where_nearly_nothing_is_found_and_comes_back() {
        let mut odds = HitRateEstimate::default();
        assert_eq!(searches(&mut odds, 60), 1_000);
        assert!(searches(&mut odds, 100) < 300);
        assert!(searches(&mut odds, 100) < 10);
        assert!(searches(&mut odds, 20) > 500);
        assert_eq!(searches(&mut odds, 20), 1_000);
    }
}
