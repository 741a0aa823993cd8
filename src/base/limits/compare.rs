//! The limits of comparing the copies of slots.

use std::time::Duration;

/// Slots are read from one snapshot until they have this size in the files. A snapshot keeps space from being freed.
pub const BATCH_BYTES: u64 = 256 << 20;
/// For each attempt to get snapshots at equal positions: how long new records are held back from the replicas at most.
pub const HOLDS_MS: [u64; 8] = [50, 50, 50, 100, 100, 200, 200, 400];
/// The pause between two attempts is so many times as long as the hold could be.
pub const PAUSE_FACTOR: u32 = 4;
/// How long a replica waits for the records that its primary's snapshot has.
pub const CATCH_UP_WAIT: Duration = Duration::from_secs(5);
/// How long either side waits for the other's next message.
pub const SILENCE: Duration = Duration::from_secs(15);
/// How many snapshots a replica reads at a time. Each of its primaries asks for one.
pub const READERS_MAX: usize = 256;
/// Slots that cannot be read are tried so often, with a pause in which their damage may be healed.
pub const READ_ATTEMPTS: usize = 4;
pub const HEAL_PAUSE: Duration = Duration::from_secs(1);
