//! Shares one amount of memory between a shard's caches, by their use.
//!
//! The budget counts the memory that the caches really have, so capacity that lies empty is available to all. A full
//! cache may grow while memory is unused, or while another cache is clearly less useful. When memory runs short, the
//! least useful cache shrinks.

/// Rows, single elements, indexes, runs and sorted sets.
pub const CACHES: usize = 5;

/// The most by which a cache grows at once.
const STEP_MAX_BYTES: u64 = 256 << 10;
/// One call of `balance` evicts about this much at most.
const EVICTED_MAX_BYTES: u64 = 384 << 10;
/// The most memory that is kept unused for the next entry.
const HEADROOM_MAX_BYTES: u64 = 1 << 20;
/// Hits and misses are counted over about this many lookups.
const RECENT_LOOKUPS: f64 = 16_384.0;
/// A cache takes memory from another only if it has this many times the hits per byte, so that similar ones settle.
const CLEARLY: f64 = 1.5;
/// Hits count only up to this many for each miss. A cache that hardly misses may have all its hits in a small part of
/// its entries, and only shrinking it shows whether it needs the rest.
const HITS_PER_MISS_MAX: f64 = 32.0;

/// The memory of all caches together, and the sizes that follow from it.
#[derive(Clone, Copy)]
pub struct Total {
    pub bytes: u64,
    /// The highest value that `bytes` has had.
    pub peak_bytes: u64,
}

impl Total {
    pub fn new(bytes: u64) -> Total {
        Total { bytes, peak_bytes: bytes }
    }

    /// A cache with no more than this does not shrink, so that its hits can still be measured.
    pub fn floor_bytes(self) -> u64 {
        self.bytes / 128
    }

    pub fn step_bytes(self) -> u64 {
        (self.bytes / 64).clamp(1, STEP_MAX_BYTES)
    }

    /// No cache accepts a larger entry.
    pub fn entry_max_bytes(self) -> u64 {
        self.bytes / 12
    }

    /// What the caches may have before an entry is added.
    fn usable_bytes(self) -> u64 {
        self.bytes - self.entry_max_bytes().min(HEADROOM_MAX_BYTES)
    }
}

/// The lookups of a cache since the last `balance`.
#[derive(Clone, Copy, Default)]
pub struct Lookups {
    pub hits: u64,
    /// Only the misses that more memory could have avoided: those for which an entry was offered to the cache.
    pub misses: u64,
    /// The size of those entries.
    pub missed_bytes: u64,
}

impl Lookups {
    pub fn note_miss(&mut self, bytes: u64) {
        self.misses += 1;
        self.missed_bytes += bytes;
    }
}

/// What the budget needs of a cache.
pub trait Budgeted {
    /// All its memory.
    fn bytes(&self) -> u64;

    fn take_lookups(&mut self) -> Lookups;

    /// Evicts entries of about this size. It must free some memory.
    fn shrink(&mut self, bytes: u64);

    /// Tells the cache the total, and whether it may grow by one step when it is full.
    fn allow(&mut self, total: Total, may_grow: bool);
}

/// The recent use of one cache.
#[derive(Clone, Copy, Default)]
struct Usage {
    hits: f64,
    misses: f64,
    /// What the other caches have missed since the last lookup in this one.
    idle_bytes: u64,
}

impl Usage {
    fn counted_hits(self) -> f64 {
        self.hits.min(self.misses * HITS_PER_MISS_MAX)
    }
}

pub struct CacheBudget {
    total: Total,
    usage: [Usage; CACHES],
    is_exceeded: bool,
}

impl CacheBudget {
    pub fn new(bytes: u64) -> CacheBudget {
        CacheBudget { total: Total::new(bytes), usage: [Usage::default(); CACHES], is_exceeded: false }
    }

    pub fn total(&self) -> Total {
        self.total
    }

    /// Takes effect with the next `balance`.
    pub fn set_total(&mut self, bytes: u64) {
        self.total = Total { bytes, peak_bytes: self.total.peak_bytes.max(bytes) };
    }

    /// Whether the last `balance` has left more to evict.
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded
    }

    /// Makes room for one more entry, and decides which caches may grow. They must always come in the same order.
    pub fn balance(&mut self, mut caches: [&mut dyn Budgeted; CACHES]) {
        self.note(caches.each_mut().map(|cache| cache.take_lookups()));
        let mut bytes = caches.each_ref().map(|cache| cache.bytes());
        let (usable, step) = (self.total.usable_bytes(), self.total.step_bytes());
        let mut left = EVICTED_MAX_BYTES;
        while left > 0
            && bytes.iter().sum::<u64>() > usable
            && let Some(at) = self.least_useful(&bytes)
        {
            // A little more than is needed, but so little that the cache may not grow again at once.
            let evicted = (bytes.iter().sum::<u64>() - usable + step / 4).min(left);
            caches[at].shrink(evicted);
            bytes[at] = caches[at].bytes();
            left -= evicted;
        }
        let used: u64 = bytes.iter().sum();
        self.is_exceeded = used > usable;
        let is_plenty = used + 2 * step <= usable;
        let donor = if is_plenty || self.is_exceeded { None } else { self.least_useful(&bytes) };
        for (at, cache) in caches.iter_mut().enumerate() {
            let hits_per_byte = || self.usage[at].counted_hits() / bytes[at].max(1) as f64;
            let yields = |donor: usize| donor != at && self.worth(donor, &bytes) * CLEARLY <= hits_per_byte();
            cache.allow(self.total, is_plenty || donor.is_some_and(yields));
        }
    }

    fn note(&mut self, lookups: [Lookups; CACHES]) {
        let count: u64 = lookups.iter().map(|of| of.hits + of.misses).sum();
        let missed_bytes: u64 = lookups.iter().map(|of| of.missed_bytes).sum();
        let decay = RECENT_LOOKUPS / (RECENT_LOOKUPS + count as f64);
        // Counts end at zero, because arithmetic on subnormal numbers is slow.
        let decayed =
            |old: f64, new: u64| if new == 0 && old < 0.01 { 0.0 } else { (old + new as f64) * decay };
        for (usage, new) in self.usage.iter_mut().zip(lookups) {
            usage.hits = decayed(usage.hits, new.hits);
            usage.misses = decayed(usage.misses, new.misses);
            let is_used = new.hits + new.misses > 0;
            usage.idle_bytes = if is_used { 0 } else { usage.idle_bytes.saturating_add(missed_bytes) };
        }
    }

    /// The hits per byte that a cache would lose by shrinking. Only an idle one would lose none.
    fn worth(&self, at: usize, bytes: &[u64; CACHES]) -> f64 {
        let usage = self.usage[at];
        let is_idle = usage.idle_bytes > self.total.bytes / 16;
        if is_idle { 0.0 } else { (usage.counted_hits() + 1.0) / bytes[at] as f64 }
    }

    /// The cache that is to shrink next.
    fn least_useful(&self, bytes: &[u64; CACHES]) -> Option<usize> {
        let above_floor = (0..CACHES).filter(|at| bytes[*at] > self.total.floor_bytes());
        above_floor.min_by(|one, other| self.worth(*one, bytes).total_cmp(&self.worth(*other, bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::budgeted_cache::BudgetedCache;
    use super::super::heap::HeapBytes;
    use super::*;

    const TOTAL: u64 = 2 << 20;

    /// A key or a value that claims to have this much on the heap.
    #[derive(PartialEq, Eq, Hash)]
    struct Claim(u64, usize);

    impl HeapBytes for Claim {
        fn heap_bytes(&self) -> usize {
            self.1
        }
    }

    struct Shard {
        budget: CacheBudget,
        caches: [BudgetedCache<Claim, Claim>; CACHES],
        random: fastrand::Rng,
    }

    impl Shard {
        fn new(bytes: u64) -> Shard {
            let caches = std::array::from_fn(|_| BudgetedCache::new(Total::new(bytes)));
            Shard { budget: CacheBudget::new(bytes), caches, random: fastrand::Rng::with_seed(1) }
        }

        fn balance(&mut self) {
            let [a, b, c, d, e] = &mut self.caches;
            self.budget.balance([a, b, c, d, e]);
        }

        fn bytes(&self) -> u64 {
            self.caches.iter().map(Budgeted::bytes).sum()
        }

        /// Reads one of `keys` values through a cache.
        fn read(&mut self, at: usize, keys: u64, value_bytes: usize) {
            let key = Claim(self.random.u64(..keys), 0);
            if self.caches[at].entries.get(&key).is_some() {
                self.caches[at].lookups.hits += 1;
                return;
            }
            self.balance();
            self.caches[at].insert(key, Claim(0, value_bytes));
            assert!(self.bytes() <= self.budget.total().bytes);
        }
    }

    #[test]
    fn an_idle_cache_yields_even_to_one_without_hits() {
        for value_bytes in [0, 500] {
            let mut shard = Shard::new(TOTAL);
            (0..100_000).for_each(|_| shard.read(0, 50_000, value_bytes));
            assert!(shard.caches[0].bytes() > TOTAL / 4 * 3);
            (0..TOTAL / 8_000 * 5 / 4).for_each(|_| shard.read(1, u64::MAX, 8_000));
            assert!(shard.caches[0].bytes() < TOTAL / 16 && shard.caches[1].bytes() > TOTAL / 4 * 3);
        }
    }

    #[test]
    fn two_similar_caches_settle() {
        let mut shard = Shard::new(TOTAL);
        let mut sizes = Vec::new();
        for _ in 0..20 {
            (0..20_000).for_each(|turn| shard.read(turn % 2, 10_000, 500));
            sizes.push(shard.caches[0].bytes());
        }
        assert!(sizes[5..].iter().all(|bytes| bytes.abs_diff(sizes[5]) < TOTAL / 16), "{sizes:?}");
        assert!(sizes[5] > TOTAL / 4 && sizes[5] < TOTAL / 4 * 3);
    }

    #[test]
    fn the_cache_with_more_hits_per_byte_gets_what_it_needs() {
        let mut shard = Shard::new(TOTAL);
        (0..50_000).for_each(|_| shard.read(0, 100_000, 500));
        for _ in 0..50_000 {
            shard.read(0, 100_000, 500);
            shard.read(1, 2_000, 500);
        }
        assert!(shard.caches[1].entries.len() > 1_800);
    }

    #[test]
    fn a_few_busy_entries_do_not_keep_the_rest_of_their_cache() {
        let mut shard = Shard::new(TOTAL);
        (0..50_000).for_each(|_| shard.read(0, 100_000, 500));
        for _ in 0..100_000 {
            shard.read(0, 50, 500);
            shard.read(1, 20_000, 500);
        }
        assert!(shard.caches[1].bytes() > TOTAL / 2);
    }

    #[test]
    fn a_lower_total_is_reached_in_steps() {
        let mut shard = Shard::new(4 * TOTAL);
        (0..20_000).for_each(|_| shard.read(0, u64::MAX, 2_000));
        shard.budget.set_total(2 * TOTAL);
        while shard.bytes() > 2 * TOTAL {
            let before = shard.bytes();
            shard.balance();
            assert!((1..2 * EVICTED_MAX_BYTES).contains(&(before - shard.bytes())));
        }
    }

    #[test]
    fn tiny_totals_work() {
        for total in [0, 4 << 10, 16 << 10] {
            let mut shard = Shard::new(total);
            (0..5_000).for_each(|turn| shard.read(turn / 100 % CACHES, 1_000, 64 + turn % 3 * 16));
            assert_eq!(shard.caches.iter().any(|cache| !cache.entries.is_empty()), total > 0);
        }
    }
}
