//! The write-ahead log of one shard, which is used for recovery and for replication. RocksDB's own WAL is
//! turned off.
//!
//! The log consists of frames in segment files, and is appended to once per turn. FORMAT.md has the layout.
//! All file calls block. The log knows nothing of executors, of RocksDB, or of what a frame's body means.

mod assemble;
pub mod disk;
mod durable;
pub mod extract;
pub mod frame;
pub mod growing;
pub mod reader;
pub mod recover;
pub mod salvage;
pub mod segment;
#[doc(hidden)]
pub mod sim;
pub mod spare;
#[cfg(test)]
mod tests;
mod verify;
pub mod writer;

pub use disk::{Disk, DiskFile, RealDisk};
pub use durable::make_durable;
pub use frame::{FrameMeta, Participant, Touch, Txn};
pub use reader::{Reader, Segment, footers, segments};
pub use recover::{Cut, Examined, Recovered, Replay, begin_anew, examine, open};
pub use segment::FooterLine;
pub use spare::{ReserveDone, ReserveJob, SyncDone, SyncJob};
pub use verify::verify_segment;
pub use writer::relocate::LogFiles;
pub use writer::{Group, Retention, Writer, Written};

use haypile_base::slot::ShardId;
use haypile_base::term::TERM_CHANCE_BITS;
use std::io;
use std::path::{Path, PathBuf};

/// Where a replay begins, and how far RocksDB's files reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resume {
    /// Records after this one are replayed.
    pub after: Lsn,
    /// The files may hold data of records up to this LSN, so these LSNs are never given to new records. It is
    /// never less than `after`.
    pub persisted: Lsn,
    /// If set, the log may begin with the end of a record whose first frames were retired, and that record is
    /// skipped. Recovery treats this as damage, since it needs all records after `after`.
    pub skips_ends: bool,
}

impl From<Lsn> for Resume {
    /// For files that hold everything up to this LSN and nothing after it.
    fn from(persisted: Lsn) -> Resume {
        Resume { after: persisted, persisted, skips_ends: false }
    }
}

/// A log sequence number: the number of a frame in one shard's log. The first frame is 1, and 0 means before
/// the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Before the first frame.
    pub const ZERO: Lsn = Lsn(0);

    pub fn next(self) -> Lsn {
        Lsn(self.0 + 1)
    }

    pub fn before(self) -> Lsn {
        Lsn(self.0.saturating_sub(1))
    }
}

/// A term above `max` that no other node is likely to choose, even if it continues from the same one. `random`: any
/// random number.
pub fn next_term(max: u64, random: u64) -> u64 {
    ((max >> TERM_CHANCE_BITS) + 1) << TERM_CHANCE_BITS | random & ((1 << TERM_CHANCE_BITS) - 1)
}

/// In a cluster: the term for the records of a primary that was elected in this epoch.
pub fn epoch_term(epoch: u32, random: u64) -> u64 {
    u64::from(epoch) << TERM_CHANCE_BITS | random & u64::from(u32::MAX)
}

/// A term above `term`, and below those of all later epochs.
pub fn renewed_term(term: u64, random: u64) -> u64 {
    term + 1 + (random & 0xff_ffff)
}

/// What one command did on this shard, as it is in the log: one frame, or a group of frames.
#[derive(Debug)]
pub struct Record<'a> {
    /// The number of its frame, or of the last frame of its group.
    pub lsn: Lsn,
    /// The number of its first frame. Differs from `lsn` only for a group.
    pub first: Lsn,
    /// The shard's term when it was written.
    pub term: u64,
    pub time_ms: u64,
    pub touches: &'a [Touch],
    pub txn: Option<&'a Txn>,
    pub body: &'a [u8],
}

/// How a shard's log is kept.
#[derive(Clone, Debug)]
pub struct LogOptions {
    pub dir: PathBuf,
    pub shard: ShardId,
    /// Size of a segment file.
    pub segment_bytes: u64,
    /// A larger body is split into a group of frames.
    pub piece_bytes: usize,
    /// No more than this may be appended between two calls of `has_capacity`.
    pub turn_bytes_max: u64,
    /// The number of segment files that are prepared in advance.
    pub reserve_segments: usize,
    /// While the log is larger than this, sealed segments that recovery does not need are retired, even if a
    /// reader is using them.
    pub retain_bytes: u64,
    /// Sealed segments that neither recovery nor a reader needs are retired when they are older than this.
    pub retain_hours: u64,
}

impl LogOptions {
    pub const PIECE_BYTES: usize = 256 << 10;
    pub const SEGMENT_BYTES: u64 = 64 << 20;

    pub fn new(dir: impl Into<PathBuf>, shard: ShardId) -> LogOptions {
        LogOptions {
            dir: dir.into(),
            shard,
            segment_bytes: Self::SEGMENT_BYTES,
            piece_bytes: Self::PIECE_BYTES,
            turn_bytes_max: 16 << 20,
            reserve_segments: 1,
            retain_bytes: 1 << 30,
            retain_hours: 24,
        }
    }

    /// The number of touches that one frame may carry, so that it and its lines in the footer fit any segment.
    #[inline]
    pub(crate) fn touches_max(&self) -> usize {
        4096.min(self.segment_bytes as usize / 256)
    }

    fn check(&self) -> Result<(), LogError> {
        let fits = self.segment_bytes >= 4 * (self.piece_bytes as u64 + segment::HEADER_BYTES as u64)
            && self.segment_bytes <= u64::from(u32::MAX)
            && self.piece_bytes > 0
            && self.reserve_segments > 0;
        if fits { Ok(()) } else { Err(LogError::Options(format!("{self:?}"))) }
    }
}

/// Why the log cannot be opened, read or written. A failed write or sync is fatal for the process, because it
/// is then unknown which of the written pages will reach the disk.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("{doing} {path}: {source}")]
    Io { doing: &'static str, path: PathBuf, source: io::Error },
    #[error("reading {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path}, offset {offset}: damaged: {why}")]
    Damage { path: PathBuf, offset: u64, why: String },
    #[error("{path}, offset {offset}: written by a newer version: {what}")]
    Unknown { path: PathBuf, offset: u64, what: String },
    #[error(
        "{dir} has no log, but the shard's files say that it held records up to LSN {}: put it back, or give up what only \
         it had with `haypile check --repair`", lsn.0
    )]
    Emptied { dir: PathBuf, lsn: Lsn },
    #[error("the log options contradict each other: {0}")]
    Options(String),
    #[error("the log no longer holds LSN {0:?}")]
    Gone(Lsn),
    #[error("replaying LSN {0:?}: {1}")]
    Replay(Lsn, Box<dyn std::error::Error + Send + Sync>),
}

impl LogError {
    /// The disk is full, or a quota is reached.
    fn is_out_of_space(&self) -> bool {
        let full = |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        matches!(self, LogError::Io { source, .. } if full(source.kind()))
    }

    /// The path of the file, if the error is that a file cannot be read from some offset on.
    pub fn unreadable(&self) -> Option<&Path> {
        match self {
            LogError::Read { path, .. } | LogError::Damage { path, .. } | LogError::Unknown { path, .. } => {
                Some(path)
            }
            _ => None,
        }
    }
}

pub(crate) fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let path = path.to_path_buf();
    move |source| LogError::Io { doing, path, source }
}

pub(crate) fn read_error(path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let path = path.to_path_buf();
    move |source| LogError::Read { path, source }
}
