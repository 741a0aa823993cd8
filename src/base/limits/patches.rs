//! Internal: the limits of patches in the log and in the files.

use std::time::Duration;

/// A shorter value is logged whole, since a patch saves too little to make a replica read its base.
pub const PATCH_MIN_BYTES: usize = 256;
/// A shorter value is flushed whole, since a patch saves too little to make a lookup read another block. With 512 bytes,
/// ZINCRBY on pages took half as much CPU time again, and wrote no less.
pub const FLUSHED_PATCH_MIN_BYTES: usize = 2 << 10;
/// The longest value that a patch may give. No stored value is longer.
pub const PATCHED_MAX_BYTES: usize = 65 * 1024;
/// Further values of a record are logged whole.
pub const PATCHES_PER_RECORD_MAX: usize = 64;
/// How many bases a replica's shard reads at once.
pub const BASES_AHEAD_MAX: usize = 64;
/// Among how many waiting records it looks for them.
pub const RECORDS_AHEAD_MAX: usize = 1_024;
/// The pause before a base is read again after an error.
pub const BASES_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// After so many errors, a replica has the slot copied instead.
pub const BASES_TRIES: u32 = 40;
/// The same within a transaction that has committed, which cannot be given up. The disk then counts as failed.
pub const BASES_TRIES_IN_TRANSACTION: u32 = 2_400;
/// The memory in which a change capture keeps the bases of patches.
pub const CAPTURE_VALUES_MAX_BYTES: usize = 128 << 20;
