//! The size of segments, which may change while the log is written, and the spares that are needed at that size.

use super::Writer;
use super::relocate::Hold;
use crate::binlog::segment::{self, HEADER_BYTES};
use crate::binlog::spare::{ReserveDone, ReserveJob, Spare};
use crate::binlog::{LogError, LogOptions};
use std::collections::VecDeque;

impl Writer {
    /// The size of new segments.
    pub fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// Changes the size of new segments, and `turn_bytes_max` with it. Much larger files that are allocated and unused
    /// are given back. Nothing changes while frames wait to be written, since they may have begun a segment.
    pub fn set_segment_bytes(&mut self, bytes: u64, turn_bytes_max: u64) {
        if self.has_pending() || self.hold != Hold::Nothing {
            return;
        }
        assert!(bytes >= 4 * self.options.piece_bytes as u64, "the largest frame fits a segment");
        (self.options.segment_bytes, self.options.turn_bytes_max) = (bytes, turn_bytes_max);
        let (kept, large): (VecDeque<_>, _) =
            self.spares.drain(..).partition(|spare| spare.bytes <= 2 * bytes);
        self.retired.extend(large.into_iter().map(|spare| spare.path));
        (self.spare_capacity, self.spares) = (spare_capacity(&self.options, &kept), kept);
        let end =
            (self.used + segment::footer_bytes(self.lines.len()) as u64 + bytes).next_multiple_of(bytes);
        if end < self.segment_bytes {
            (self.segment_bytes, self.is_shortened) = (end, true);
            self.pages.shorten(end);
        }
    }

    /// The job that prepares spare segments and removes retired ones; None if there is nothing to do. One at a time.
    pub fn reserve_job(&mut self) -> Option<ReserveJob> {
        let wanted = self.missing_spares();
        if wanted == 0 && self.retired.is_empty() && !self.is_shortened || self.hold != Hold::Nothing {
            return None;
        }
        assert!(
            self.retired
                .iter()
                .filter_map(|path| segment::first_of(path))
                .all(|first| first < self.first_kept()),
            "no segment that the log keeps is reused or removed"
        );
        let number = self.spare_number;
        // The job names each of its spares with a number of its own; the next job must not use the same ones.
        self.spare_number += (self.retired.len() + wanted) as u64;
        let shortened = std::mem::take(&mut self.is_shortened)
            .then(|| (self.file.clone(), self.path.clone(), self.segment_bytes));
        let (disk, options, retired) =
            (self.disk.clone(), self.options.clone(), std::mem::take(&mut self.retired));
        Some(ReserveJob { disk, options, retired, shortened, wanted, number })
    }

    /// Accepts the result of a reserve job. The next job retries what this one could not do.
    ///
    /// # Errors
    /// The job's first error.
    pub fn reserved(&mut self, done: ReserveDone) -> Result<(), LogError> {
        self.spares.extend(done.spares);
        self.spare_capacity = spare_capacity(&self.options, &self.spares);
        self.retired.extend(done.left);
        done.error.map_or(Ok(()), Err)
    }

    /// There are fewer spare segments than there should be.
    pub fn lacks_spares(&self) -> bool {
        self.missing_spares() > 0
    }

    fn missing_spares(&self) -> usize {
        let options = &self.options;
        let missing_bytes =
            (options.turn_bytes_max + self.requested_bytes).saturating_sub(self.spare_capacity);
        let for_turn =
            missing_bytes.div_ceil(usable_bytes(options, options.segment_bytes - HEADER_BYTES as u64));
        options.reserve_segments.saturating_sub(self.spares.len()).max(for_turn as usize)
    }
}

/// The part of `free` bytes that is certain to be usable: the end of a segment stays empty if the next frame does not
/// fit, and each touched slot takes a line in the footer.
pub(super) fn usable_bytes(options: &LogOptions, free: u64) -> u64 {
    free.saturating_sub(options.piece_bytes as u64) / 10 * 6
}

pub(super) fn spare_capacity(options: &LogOptions, spares: &VecDeque<Spare>) -> u64 {
    spares.iter().map(|spare| usable_bytes(options, spare.bytes - HEADER_BYTES as u64)).sum()
}
