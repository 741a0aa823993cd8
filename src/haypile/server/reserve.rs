//! Room for a start on a full disk: a file in the data directory that is given up when nothing else is left.
//!
//! A start writes little, but it cannot do without: RocksDB makes a manifest and a file of its options when it is
//! opened, and a log begins with a new segment. Must not know what else is in the directory.

use haypile_base::util::atomic_file;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// What the start of one shard takes at most.
const SHARD_BYTES: u64 = 4 << 20;

/// Makes the reserve. If the disk is full, gives up the one that an earlier start has made.
pub fn prepare(dir: &Path, shards: u16) {
    let (reserve, bytes) = (dir.join("reserve"), u64::from(shards) * SHARD_BYTES);
    let new = atomic_file::beside(&reserve);
    // The start needs as much beside the reserve.
    let room_bytes = if reserve.exists() { bytes } else { 2 * bytes };
    let made = allocate(&new, room_bytes, bytes).and_then(|()| fs::rename(&new, &reserve));
    atomic_file::keep_reserve(dir, made.is_ok());
    let Err(error) = made else { return };
    let full = atomic_file::is_full(&error);
    let needed_mib = bytes >> 20;
    let removed = |path: &Path| match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "it could not be removed");
            false
        }
        removed => removed.is_ok(),
    };
    removed(&new);
    if !full {
        tracing::warn!(%error, "no reserve for a start on a full disk could be made");
    } else if removed(&reserve) {
        tracing::warn!(
            needed_mib,
            "the disk is full: its reserve was given up for this start; make room before the next"
        );
    } else {
        tracing::warn!(
            needed_mib,
            "the disk has no room for a reserve, and maybe not for this start: make room"
        );
    }
}

/// Makes a file of `bytes`, if there is room for `room_bytes`.
fn allocate(path: &Path, room_bytes: u64, bytes: u64) -> io::Result<()> {
    let file = File::create(path)?;
    fallocate(&file, FallocateFlags::empty(), 0, room_bytes)?;
    file.set_len(bytes)
}
