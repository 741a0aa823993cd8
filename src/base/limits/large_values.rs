//! The memory of a command that copies or computes a value, whatever the size of that.

/// Elements are held until the commit up to this size. A larger value is written before, in records of `RECORD_BYTES`.
pub const HELD_MAX_BYTES: usize = 2 << 20;
pub const RECORD_BYTES: usize = 512 << 10;
/// What an element counts for beside its own bytes.
pub const ELEMENT_BYTES: usize = 100;
/// After so many records the command waits for the disk and, in a cluster, for most copies.
pub const RECORDS_AHEAD_MAX: u32 = 32;

/// A sort holds so much in memory, and merges so many runs at once, each through a buffer of `RUN_BUFFER_BYTES`.
pub const SORT_BYTES: usize = 3 << 20;
pub const RUNS_MERGED_MAX: usize = 128;
pub const RUN_BUFFER_BYTES: usize = 16 << 10;

/// The command gives up when a change of the slots, or a shutdown, has waited this long for it.
pub const HINDERS_MAX_MS: u64 = 5_000;
/// How long one of its reads or writes may take at another node.
pub const REQUEST_MS: u64 = 60_000;
/// How long it waits for room within a bound on the disk. Its snapshot may keep what has been evicted to make that room.
pub const ROOM_WAIT_MS: u64 = 2_000;
