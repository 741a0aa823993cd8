//! Takes memory from a shard's caches while the process is at its budget or above.
//!
//! No line of the budget counts the program's code, or the free blocks between those in use. These can take a fifth of
//! a small budget after the caches have changed from small entries to large ones.

use haypile_base::limits::MemoryBudget;
use haypile_io::runtime::heap;

/// Each adjustment makes up for one part in so many of the difference, since freed memory stays resident for a second.
const PARTS: i64 = 8;
/// The caches leave one part in so many of the budget free, for what is allocated between two adjustments.
const SPARE_PARTS: u64 = 32;

pub(crate) struct ResidentLimit {
    budget_bytes: u64,
    shards: u16,
    withheld_bytes: u64,
}

impl ResidentLimit {
    pub fn new(budget: &MemoryBudget) -> ResidentLimit {
        ResidentLimit { budget_bytes: budget.budget, shards: budget.shards, withheld_bytes: 0 }
    }

    /// How much of their share the caches may have. They keep at least half, whatever else takes the memory. Call it
    /// about ten times a second. `resident_bytes` is asked only if the answer can matter to caches of `used_bytes`.
    pub fn allowed_bytes(
        &mut self,
        share_bytes: u64,
        used_bytes: u64,
        resident_bytes: impl FnOnce() -> Option<u64>,
    ) -> u64 {
        if let Some(resident) = (used_bytes > share_bytes / 4).then(resident_bytes).flatten() {
            let target = self.budget_bytes - self.budget_bytes / SPARE_PARTS;
            let over = (resident as i64 - target as i64) / i64::from(self.shards);
            self.withheld_bytes = self.withheld_bytes.saturating_add_signed(over / PARTS);
            if resident > self.budget_bytes {
                heap::purge();
            }
        }
        self.withheld_bytes = self.withheld_bytes.min(share_bytes / 2);
        share_bytes - self.withheld_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_give_what_the_process_has_too_much_but_at_most_half() {
        let mut resident_limit = ResidentLimit::new(&MemoryBudget::from_budget(256 << 20, 2, 2).unwrap());
        let mut bytes = 50 << 20;
        for (others_mib, expected_mib) in [(100, 50), (168, 40), (900, 25), (158, 45), (100, 50)] {
            for _ in 0..50 {
                bytes =
                    resident_limit.allowed_bytes(50 << 20, bytes, || Some((others_mib << 20) + 2 * bytes));
            }
            assert!(bytes.abs_diff(expected_mib << 20) < 1 << 18, "{bytes} beside {others_mib} MiB");
        }
    }
}
