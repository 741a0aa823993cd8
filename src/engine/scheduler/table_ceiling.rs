//! Bounds how far a fast writer can take a table above its bound, before flushes have shown that or eviction has caught
//! up.
//!
//! The table's data and all that it has in memtables must fit a ceiling a little above the bound. Until they do, writes
//! that add to the table wait.

use super::disk_use::DataUse;
use crate::shard::unflushed::Allowance;

/// The ceiling is 1/N above the bound. With less slack, a small table would make its shards flush all the time.
const SLACK_PARTS: u64 = 8;

pub(super) struct TableCeiling {
    limit: u64,
    /// The bound, or the least data that the table has had since it was found above the bound.
    base_bytes: u64,
    data: DataUse,
    reached_ms: Option<u64>,
}

impl TableCeiling {
    pub fn new(limit: u64) -> TableCeiling {
        TableCeiling { limit, base_bytes: u64::MAX, data: DataUse::default(), reached_ms: None }
    }

    pub fn update(&mut self, limit: u64, data: DataUse, monotonic_ms: u64) {
        let flushed_bytes = data.ever_flushed_bytes.saturating_sub(self.data.ever_flushed_bytes);
        // Writes need not wait for the eviction of data that was there before, and is only measured now.
        if limit != self.limit || data.bytes > self.data.bytes + flushed_bytes + self.slack_bytes() {
            *self = TableCeiling::new(limit);
        }
        (self.base_bytes, self.data) = (self.base_bytes.min(data.bytes).max(limit), data);
        let is_reached = self.room_bytes() <= data.unflushed_bytes;
        self.reached_ms = is_reached.then(|| self.reached_ms.unwrap_or(monotonic_ms));
    }

    /// For how long writes have waited.
    pub fn reached_for_ms(&self, monotonic_ms: u64) -> Option<u64> {
        self.reached_ms.map(|since| monotonic_ms - since)
    }

    /// One shard's share of the room below the ceiling.
    pub fn allowance(&self, shards: u16) -> Allowance {
        let (room_bytes, shards) = (self.room_bytes(), u64::from(shards));
        Allowance {
            // The other shards may have used their last allowance without having reported it.
            write_bytes: room_bytes.saturating_sub(self.data.unflushed_bytes).div_ceil(2 * shards - 1),
            flush_bytes: room_bytes.max(self.slack_bytes() / 2) / (2 * shards),
        }
    }

    fn slack_bytes(&self) -> u64 {
        self.limit / SLACK_PARTS
    }

    fn room_bytes(&self) -> u64 {
        (self.base_bytes + self.slack_bytes()).saturating_sub(self.data.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_at_the_ceiling_and_a_table_found_above_it_may_only_shrink() {
        let mut ceiling = TableCeiling::new(800);
        for (bytes, ever_flushed_bytes, unflushed_bytes, write_bytes) in [
            (0, 0, 0, 900),
            (0, 0, 900, 0),
            (300, 300, 0, 600),
            (1000, 1000, 0, 0),
            (850, 1000, 20, 30),
            (5000, 1000, 0, 100),
            (5100, 1100, 0, 0),
            (2000, 1100, 0, 100),
            (2100, 1200, 0, 0),
        ] {
            let data = DataUse { bytes, ever_flushed_bytes, unflushed_bytes, ..DataUse::default() };
            ceiling.update(800, data, 0);
            assert_eq!(ceiling.allowance(1).write_bytes, write_bytes, "{data:?}");
            assert_eq!(ceiling.reached_for_ms(7), (write_bytes == 0).then_some(7));
        }
    }
}
