//! Takes memory from a shard's caches while the process is at its budget or above.
//!
//! No line of the budget counts the program's code, or the free blocks between those in use. These can take a third of
//! a small budget after the size of the cached entries has changed, since a few old ones keep each page resident.

use haypile_base::limits::MemoryBudget;
use haypile_io::runtime::heap;

/// Each adjustment makes up for one part in so many of the difference, since freed memory stays resident for a second.
const PARTS: i64 = 8;
/// The caches leave one part in so many of the budget free, for what is allocated between two adjustments.
const SPARE_PARTS: u64 = 32;
/// The caches keep half of their share until the process is above its budget by one part in so many.
const OVER_PARTS: u64 = 16;
/// They keep one part in so many in any case.
const KEPT_PARTS: u64 = 8;

pub(crate) struct ResidentLimit {
    budget_bytes: u64,
    shards: u16,
    withheld_bytes: u64,
}

impl ResidentLimit {
    pub fn new(budget: &MemoryBudget) -> ResidentLimit {
        ResidentLimit { budget_bytes: budget.budget, shards: budget.shards, withheld_bytes: 0 }
    }

    /// How much of their share the caches may have. Call it about
    /// ten times a second. `resident_bytes` is asked only if the answer can matter to caches of `used_bytes`.
    pub fn allowed_bytes(
        &mut self,
        share_bytes: u64,
        used_bytes: u64,
        resident_bytes: impl FnOnce() -> Option<u64>,
    ) -> u64 {
        if let Some(resident) = (used_bytes > share_bytes / 4 || self.withheld_bytes > share_bytes / 2)
            .then(resident_bytes)
            .flatten()
        {
            let adjusted = |target: u64, parts: i64| {
                let over = (resident as i64 - target as i64) / i64::from(self.shards);
                self.withheld_bytes.saturating_add_signed(over / parts)
            };
            let usual = adjusted(self.budget_bytes - self.budget_bytes / SPARE_PARTS, PARTS);
            let far_over = adjusted(self.budget_bytes + self.budget_bytes / OVER_PARTS, 2);
            self.withheld_bytes = usual.min(share_bytes / 2).max(far_over);
            if resident > self.budget_bytes {
                heap::purge();
            }
        }
        self.withheld_bytes = self.withheld_bytes.min(share_bytes - share_bytes / KEPT_PARTS);
        share_bytes - self.withheld_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_give_what_the_process_has_too_much_but_never_all() {
        let mut resident_limit = ResidentLimit::new(&MemoryBudget::from_budget(256 << 20, 2, 2).unwrap());
        let mut bytes = 50 << 20;
        for (others_mib, expected_mib) in
            [(100, 50), (168, 40), (210, 25), (252, 10), (900, 6), (158, 45), (100, 50)]
        {
            for _ in 0..50 {
                bytes =
                    resident_limit.allowed_bytes(50 << 20, bytes, || Some((others_mib << 20) + 2 * bytes));
            }
            assert!(bytes.abs_diff(expected_mib << 20) <= 1 << 18, "{bytes} beside {others_mib} MiB");
        }
    }
}
