//! The expiry times of the rows in a memtable. The time index in the SST files does not have them yet.

use haypile_storage::store::{ExpiryEntries, ExpiryEntry};
use std::collections::BTreeMap;

/// Entries are grouped into buckets of 2^`GROUP_BITS` milliseconds. The order within a bucket does not matter.
const GROUP_BITS: u32 = 7;

#[derive(Default)]
pub struct MemtableExpiry {
    groups: BTreeMap<u64, ExpiryEntries>,
    count: usize,
}

impl MemtableExpiry {
    /// Notes when a row or one of its fields expires. If that time changes later, the entry becomes stale.
    pub fn note(&mut self, entry: ExpiryEntry) {
        self.note_for(entry.0, entry);
    }

    /// Like `note`, but the entry becomes due at `at_ms`.
    pub fn note_for(&mut self, at_ms: u64, entry: ExpiryEntry) {
        self.groups.entry(at_ms >> GROUP_BITS).or_default().push(entry);
        self.count += 1;
    }

    /// Takes up to `most` entries that are due.
    pub fn take(&mut self, now_ms: u64, most: usize) -> Vec<ExpiryEntry> {
        let mut taken = Vec::new();
        while taken.len() < most
            && let Some(mut group) = self.groups.first_entry()
            && *group.key() < now_ms >> GROUP_BITS
        {
            taken.extend(group.get_mut().take_last(most - taken.len()));
            if group.get().is_empty() {
                group.remove();
            }
        }
        self.count -= taken.len();
        taken
    }

    pub fn count(&self) -> usize {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_passed_comes_once_and_the_rest_later() {
        let mut soon = MemtableExpiry::default();
        let key = haypile_storage::store::KeyName::from_slice(b"key");
        (0..1_000).for_each(|ms| soon.note((ms, haypile_storage::store::Generation(1), key.clone())));
        let mut taken = soon.take(600, 100);
        assert_eq!(taken.len(), 100);
        taken.extend(soon.take(600, usize::MAX));
        assert!(taken.iter().all(|(ms, ..)| *ms < 600) && taken.len() > 500);
        taken.extend(soon.take(1_200, usize::MAX));
        taken.sort_unstable();
        taken.dedup();
        assert_eq!(taken.len(), 1_000);
    }
}
