//! What the primary's state machine learns of a shard's log: its records, and which segment has records of
//! which slot. The caller reads the files.

use super::position::SlotName;
use bytes::Bytes;
use haypile_storage::binlog::{Lsn, Touch, Txn};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

/// A record read from a shard's log.
#[derive(Clone, Debug)]
pub struct LogRecord {
    pub lsn: Lsn,
    pub time_ms: u64,
    pub touches: SmallVec<[Touch; 2]>,
    pub txn: Option<Txn>,
    pub body: Bytes,
}

impl LogRecord {
    /// Internal: the approximate memory use without the body.
    #[doc(hidden)]
    pub const HEAD_BYTES: usize = 64;

    /// Approximate memory use.
    pub fn memory_bytes(&self) -> usize {
        self.body.len() + Self::HEAD_BYTES
    }
}

/// The slots of which one segment of the log holds records.
#[derive(Clone, Debug)]
pub struct SegmentIndex {
    /// LSN of the segment's first record.
    pub first: Lsn,
    pub slots: FxHashMap<SlotName, SegmentSlot>,
}

/// The records of one slot in one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentSlot {
    pub first_index: u64,
    pub last_index: u64,
    pub last_term: u64,
}
