//! A cache that knows its true memory, and grows and shrinks as the budget says (`cache_budget.rs`).
//!
//! `quick_cache` keeps entries in a slab of *slots*. Neither the slab nor the hash table ever shrinks. So both are
//! counted, and the only way to free them is to replace the cache with an empty one.

use super::cache_budget::{Budgeted, Lookups, Total};
use super::heap::HeapBytes;
use foldhash::fast::RandomState;
use haypile_io::runtime::reaper;
use quick_cache::unsync::Cache;
use quick_cache::{Lifecycle, Weighter};
use std::hash::Hash;

/// Up to this many slots, the slab and the table grow by themselves.
const UNRESERVED_SLOTS: u64 = 16 << 10;
/// A table with more slots takes too long to rehash in one turn.
const REHASHED_MAX_SLOTS: u64 = 32 << 10;

/// Each resize rounds down the share that `quick_cache` gives to hot entries, and it refuses an entry larger than that
/// share. A cache is replaced before the share has fallen by more than this.
const ROUNDED_OFF_MAX: f64 = 0.25;

/// A key, its hash, a value, the entry's state and two links.
const fn slot_bytes<K, V>() -> u64 {
    (size_of::<K>() + size_of::<V>() + 24) as u64
}

/// An entry pays for an eighth more than its slot, so that a cache can give up that much without being replaced.
const fn charged_bytes<K, V>() -> u64 {
    slot_bytes::<K, V>() * 9 / 8
}

#[derive(Clone)]
pub struct Weigh;

impl<K: HeapBytes, V: HeapBytes> Weighter<K, V> for Weigh {
    fn weight(&self, key: &K, value: &V) -> u64 {
        charged_bytes::<K, V>() + (key.heap_bytes() + value.heap_bytes()) as u64
    }
}

#[derive(Clone)]
pub struct FreeElsewhere;

impl<K, V: HeapBytes + Send + 'static> Lifecycle<K, V> for FreeElsewhere {
    type RequestState = ();

    fn on_evict(&self, (): &mut (), _: K, value: V) {
        free(value);
    }
}

/// Frees a large value on the reaper's thread: the runs of one collection may be a hundred thousand allocations.
pub fn free(value: impl HeapBytes + Send + 'static) {
    if value.heap_bytes() >= reaper::WORTH_BYTES {
        reaper::free(value);
    }
}

pub struct BudgetedCache<K, V> {
    /// For lookups, changes in place and removals. New entries must go through `insert`.
    pub entries: Cache<K, V, Weigh, RandomState, FreeElsewhere>,
    /// The caller counts the hits, since only it knows whether an entry had the answer.
    pub lookups: Lookups,
    total: Total,
    may_grow: bool,
    reserved_slots: u64,
    rounded_off: f64,
}

impl<K, V> BudgetedCache<K, V>
where
    K: Eq + Hash + HeapBytes + Send + 'static,
    V: HeapBytes + Send + 'static,
{
    pub fn new(total: Total) -> Self {
        BudgetedCache {
            entries: Cache::with(min_capacity(total), Weigh, RandomState::default(), FreeElsewhere),
            lookups: Lookups::default(),
            total,
            may_grow: true,
            reserved_slots: UNRESERVED_SLOTS,
            rounded_off: 0.0,
        }
    }

    pub fn total(&self) -> Total {
        self.total
    }

    /// Whether an entry of this size would evict no other of this cache.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.may_grow || self.entries.weight() + bytes <= self.entries.capacity()
    }

    /// Adds an entry that a lookup has missed, unless it is too large.
    pub fn insert(&mut self, key: K, value: V) {
        let bytes = Weigh.weight(&key, &value);
        if bytes > self.total.entry_max_bytes() {
            return;
        }
        self.lookups.note_miss(bytes);
        if self.rounded_off > ROUNDED_OFF_MAX {
            self.replace();
        }
        self.reserve();
        let (weight, capacity) = (self.entries.weight(), self.entries.capacity());
        let step = self.total.step_bytes();
        if weight + bytes > capacity && std::mem::take(&mut self.may_grow) {
            self.resize(weight.max(capacity) + step.max(2 * bytes));
        } else if weight > capacity + step {
            // Entries have grown in place. The budget takes that back in steps, this insertion would do it at once.
            self.resize(weight);
        }
        // `quick_cache` refuses an entry that needs nearly all its capacity.
        if self.entries.capacity() < bytes + bytes / 2 {
            self.resize(3 * bytes);
        }
        self.entries.insert(key, value);
    }

    /// While the table is still small, makes it large enough for the whole budget, with entries like the present ones.
    /// A table for the smallest possible entries would itself take a tenth of the budget.
    fn reserve(&mut self) {
        let slots = self.entries.memory_used().entries as u64 / slot_bytes::<K, V>();
        if slots < self.reserved_slots {
            return;
        }
        if slots > REHASHED_MAX_SLOTS || self.entries.is_empty() {
            self.replace();
            return;
        }
        let (peak, average) = (self.total.peak_bytes, self.entries.weight() / self.entries.len() as u64);
        let expected = (peak / average).max(slots);
        // The table has a power of two of buckets. A quarter of them stay empty, and the estimate may be too low.
        self.reserved_slots = (expected * 5 / 3).next_power_of_two() / 4 * 3;
        self.entries.reserve((self.reserved_slots - slots) as usize);
    }

    fn resize(&mut self, capacity: u64) {
        self.rounded_off += 1.0 / capacity as f64;
        self.entries.set_capacity(capacity);
    }

    fn replace(&mut self) {
        let is_large = self.bytes() >= reaper::WORTH_BYTES as u64;
        let empty = BudgetedCache { lookups: self.lookups, ..Self::new(self.total) };
        let old = std::mem::replace(self, empty);
        if is_large {
            reaper::free(old.entries);
        }
    }
}

/// Half of the floor, so that a cache of this capacity stays below the floor with its table.
fn min_capacity(total: Total) -> u64 {
    (total.floor_bytes() / 2).max(1)
}

impl<K, V> Budgeted for BudgetedCache<K, V>
where
    K: Eq + Hash + HeapBytes + Send + 'static,
    V: HeapBytes + Send + 'static,
{
    fn bytes(&self) -> u64 {
        let (used, weight) = (self.entries.memory_used(), self.entries.weight());
        let charged = self.entries.len() as u64 * charged_bytes::<K, V>();
        weight - charged + charged.max(used.entries as u64) + (used.map + used.ghosts) as u64
    }

    fn take_lookups(&mut self) -> Lookups {
        std::mem::take(&mut self.lookups)
    }

    fn shrink(&mut self, bytes: u64) {
        let (before, weight) = (self.bytes(), self.entries.weight());
        self.resize(weight.saturating_sub(bytes.max(1)).max(min_capacity(self.total)));
        // Evicting no longer helps if the cache is at its floor, or if its memory is nearly all in the slab.
        if before.saturating_sub(self.bytes()) <= (weight - self.entries.weight()) / 8 {
            self.replace();
        }
    }

    fn allow(&mut self, total: Total, may_grow: bool) {
        (self.total, self.may_grow) = (total, may_grow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn it_takes_entries_however_often_it_was_resized() {
        let mut cache = BudgetedCache::new(Total::new(1 << 20));
        (0..100_000).for_each(|turn| cache.resize(10_000 + turn * 7_919 % 5_000));
        cache.insert(Bytes::new(), Bytes::from(vec![0; 1_000]));
        assert_eq!(cache.entries.len(), 1);
    }
}
