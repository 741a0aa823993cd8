//! The bounds that keep busy clients from delaying quiet ones.

/// A `TimeSlice` has so many steps, each of at least this length.
pub const SLICE_STEPS: u8 = 3;
pub const SLICE_STEP_NANOS: u64 = 200_000;
/// A shorter request passes the input of busy clients, and may use a shard's reserve.
pub const SMALL_REQUEST_BYTES: usize = 4 << 10;
/// A client that sends more than this in `BUSY_WITHIN_MS` does not share links to other nodes with quiet clients.
pub const BUSY_BYTES: usize = 16 << 10;
pub const BUSY_WITHIN_MS: u64 = 128;

/// A paced client may be ahead of its share of the rate by this time, or by so many bytes.
pub const BURST_MS: u64 = 20;
pub const BURST_MIN_BYTES: u64 = 2 << 10;
/// However large a write is, its client owes no more than the shard's rate brings in this time.
pub const DEBT_MAX_MS: u64 = 500;
/// Further clients share one account.
pub const ACCOUNTS_MAX: usize = 4096;
/// No write to the same key passes one that has been stalled for so long. Its client may have given up on it.
pub const OVERDUE_MS: u64 = 50;
/// Once about so much waits behind a stalled write, a client's further commands stay in its input buffer.
pub const BEHIND_STALLED_MAX_BYTES: usize = 64 << 10;
/// Stalled writes go on in several turns, if they are longer than this together.
pub const RESUMED_PER_TURN_MAX_BYTES: usize = 2 << 20;
/// So many rows of a memtable that are in constant use go to the cache when it is dropped.
pub const KEPT_ROWS_MAX: usize = 1024;
/// What small writes may add to a shard that has stopped all others, and how long that lasts at least.
pub const RESERVE_MIN_BYTES: u64 = 128 << 10;
pub const RESERVE_MAX_BYTES: u64 = 4 << 20;
pub const RESERVE_LASTS_MS: u64 = 4_000;
