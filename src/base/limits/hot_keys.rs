//! The limits of finding the busiest keys and clients.

use std::time::Duration;

/// How many names a core counts for one ranking. A name with more than two parts in so many of the sum is never missed.
pub const NAMES_MAX: usize = 512;
/// Longer names are cut.
pub const NAME_MAX_BYTES: usize = 256;
/// Further keys of one command are not counted.
pub const KEYS_PER_COMMAND_MAX: usize = 1024;
/// How many names of a ranking are reported; as in Redis.
pub const REPORTED_MAX: usize = 64;
/// How many consoles and tools may record at once, beside HOTKEYS.
pub const RECORDINGS_MAX: usize = 4;
/// For how long HAYPILE-TOP records at most, and for how long the console does.
pub const RECORDING_MAX_MS: u64 = 10_000;
pub const CONSOLE_RECORDING_MS: u64 = 1000;
/// How much longer than its recording another node may take to answer.
pub const NODE_WAIT: Duration = Duration::from_secs(3);
