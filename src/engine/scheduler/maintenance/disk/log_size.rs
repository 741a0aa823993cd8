//! How large a shard's log segments are, and how much old log it keeps. Both follow the data, the disk and the bound.

use crate::scheduler::disk_bound::DiskBound;
use crate::shard::state::Shard;
use haypile_base::{buggify, limits};
use haypile_storage::binlog::Retention;

const MIB: u64 = 1 << 20;
/// The size of the first segments, and the smallest one that the largest frame fits.
const SEGMENT_FIRST_BYTES: u64 = 4 * MIB;
const SEGMENT_MIN_BYTES: u64 = MIB;
/// A segment grows to at most 1/N of the data or the log, whichever is larger, and of the shard's share of the disk.
const PARTS_OF_WRITTEN: u64 = 8;
const PARTS_OF_DISK: u64 = 32;
/// Segments of another size cannot be reused, so they shrink only when they have been too large for this long.
const SHRINK_AFTER_MS: u64 = 10_000;
/// By default a shard keeps as much log as it has data, since beyond that a full sync is cheaper than the log. But it
/// keeps at least this much, and at most one part in so many of its share of the disk.
const RETAINED_MIN_BYTES: u64 = 32 * MIB;
const RETAINED_PARTS_OF_DISK: u64 = 8;

/// The size of a log's segments at a start, if `max_bytes` is configured.
pub(crate) fn first_segment_bytes(max_bytes: u64) -> u64 {
    max_bytes.min(SEGMENT_FIRST_BYTES)
}

/// What one turn may append to a log with such segments. Small ones fill quickly, so most of each is left for the time
/// in which the next one is prepared.
pub(crate) fn turn_bytes(segment_bytes: u64, max_bytes: u64) -> u64 {
    limits::LOG_TURN_MAX_BYTES.min(segment_bytes / if segment_bytes < max_bytes { 8 } else { 2 })
}

#[derive(Default)]
pub(super) struct LogSize {
    too_large_since_ms: Option<u64>,
}

impl LogSize {
    /// `data_bytes`: what the shard has in its files and its memtables.
    pub fn adapt(&mut self, shard: &mut Shard, data_bytes: u64, bound: &DiskBound, monotonic_ms: u64) {
        let (settings, disk_bytes) = (&bound.settings, shard.flush_room.disk_share_bytes);
        let log_bytes = shard.log.file_bytes();
        let written_bytes = data_bytes.max(log_bytes);
        let wanted =
            (written_bytes / PARTS_OF_WRITTEN).min(disk_bytes / PARTS_OF_DISK).max(SEGMENT_FIRST_BYTES);
        let (wanted, now) = (1 << wanted.ilog2(), shard.log.segment_bytes());
        self.too_large_since_ms = (wanted < now).then(|| self.too_large_since_ms.unwrap_or(monotonic_ms));
        let stays = self.too_large_since_ms.is_some_and(|since| monotonic_ms < since + SHRINK_AFTER_MS);
        let bounded =
            settings.budget.map_or(u64::MAX, |budget| 1 << budget.flush_bytes.max(SEGMENT_MIN_BYTES).ilog2());
        let bytes = if stays { now } else { wanted }.min(bounded).min(settings.segment_max_bytes);
        shard.log.set_segment_bytes(bytes, turn_bytes(bytes, settings.segment_max_bytes));
        // Segments grow with the log, so without a limit these nearly empty ones would fill any disk.
        let is_short = log_bytes < RETAINED_MIN_BYTES;
        if buggify!(SegmentNow) && is_short && !shard.log.lacks_spares() && !shard.log.has_pending() {
            shard.log.begin_segment();
        }
        shard.log.set_retention(retention(data_bytes, disk_bytes, bound));
    }
}

fn retention(data_bytes: u64, disk_bytes: u64, bound: &DiskBound) -> Retention {
    let settings = &bound.settings;
    let mut retention = Retention::of(settings.retention_bytes);
    if settings.has_default_retention {
        retention.readers_bytes = retention.bytes.min(disk_bytes / RETAINED_PARTS_OF_DISK);
        retention.bytes = retention.readers_bytes.min(data_bytes.max(RETAINED_MIN_BYTES));
    }
    if let Some(budget) = settings.budget {
        // Old log may use the room that the data does not need yet.
        let file_bytes = bound.data(None).file_bytes;
        let free_bytes = budget.data_bytes.saturating_sub(file_bytes) / u64::from(settings.shards);
        retention.max_bytes = budget.replica_log_bytes.max(free_bytes);
        retention.bytes = retention.bytes.min(budget.log_bytes.max(free_bytes));
    }
    // The archive reads the log like a replica.
    if settings.has_archive {
        retention.bytes = retention.readers_bytes.min(retention.max_bytes);
    }
    retention
}
