//! When the rows of a memtable expire. The time index in files does not know them yet.

use haypile_storage::store::{ExpiryEntries, ExpiryEntry};
use std::collections::BTreeMap;

/// Moments are kept in groups of so many milliseconds, as a power of two: within one, order does not matter.
const GROUP_BITS: u32 = 7;

#[derive(Default)]
pub struct MemtableExpiry {
    groups: BTreeMap<u64, ExpiryEntries>,
    count: usize,
}

impl MemtableExpiry {
    /// Notes when a row or one of its fields expires. It may change later: then the note is stale.
    pub fn note(&mut self, moment: ExpiryEntry) {
        self.note_for(moment.0, moment);
    }

    /// As `note`, to be taken at another time.
    pub fn note_for(&mut self, at_ms: u64, moment: ExpiryEntry) {
        self.groups.entry(at_ms >> GROUP_BITS).or_default().push(moment);
        self.count += 1;
    }

    /// Takes up to `most` moments that have passed.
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
