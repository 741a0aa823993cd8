//! Disk space for flushing a shard's memtables. A flush begins only if there is space for its files: after a failed
//! flush RocksDB accepts nothing more, and the data that it lacks could not be read.
//!
//! Placeholder files reserve some space for flushes that free space, since deletions take effect on disk only once they
//! are flushed. The reserve grows with the data. This module does not decide when to flush.

use haypile_base::util::files::remove_if_there;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The reserve is released in this many parts, so that it lasts for several flushes.
const PARTS: u64 = 8;
/// The reserves of all shards together take at most this fraction (one in so many) of the file system.
const PART_OF_DISK: u64 = 16;
/// The memtables may grow to this multiple of the flush threshold before writes wait.
const MEMTABLES_MAX: u64 = 2;
/// The reserve of a shard that has hardly any data.
const RESERVE_MIN_BYTES: u64 = 8 << 20;
/// The most that a flush writes in addition to the data.
const OVERHEAD_BYTES: u64 = 1 << 20;

/// Where space for a flush was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceFound {
    /// On the disk, with the reserve left intact.
    Free,
    /// Only in the reserve.
    Reserved,
    Nowhere,
}

/// The flush space of one shard. The methods that look for space or release it may block on the disk, and only one
/// of them may run at a time.
#[derive(Clone)]
pub struct FlushSpace {
    dir: PathBuf,
    part_bytes: u64,
    /// The reserve that the largest flush needs.
    wanted_bytes: u64,
    /// The size of the file system, divided by the number of shards in it.
    pub(crate) disk_share_bytes: u64,
}

impl FlushSpace {
    /// `dir` is emptied at each start. `flush_bytes` is the size at which a memtable is flushed.
    pub fn new(dir: PathBuf, flush_bytes: u64, shards: u16) -> FlushSpace {
        let wanted_bytes = file_bytes(MEMTABLES_MAX * flush_bytes) + 4 * OVERHEAD_BYTES;
        let disk_bytes = statvfs(&dir).map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
        let disk_share_bytes = disk_bytes / u64::from(shards.max(1));
        let part_bytes = wanted_bytes.min(disk_share_bytes / PART_OF_DISK).min(RESERVE_MIN_BYTES) / PARTS;
        FlushSpace { dir, part_bytes, wanted_bytes, disk_share_bytes }
    }

    /// Sizes the reserve for a shard with so much in its files and its memtable. Returns whether that changes it, which
    /// takes effect with the next `find`.
    pub(crate) fn fit(&mut self, data_bytes: u64, max_bytes: u64) -> bool {
        let wanted_bytes = (2 * data_bytes).next_power_of_two().max(RESERVE_MIN_BYTES);
        let reserve_max_bytes = self.wanted_bytes.min(self.disk_share_bytes / PART_OF_DISK);
        let part_bytes = wanted_bytes.min(reserve_max_bytes).min(max_bytes) / PARTS;
        std::mem::replace(&mut self.part_bytes, part_bytes) != part_bytes
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        PARTS * self.part_bytes
    }

    /// Looks for space to flush memtables of `bytes`. `frees_space` means that they hold deletions, which may use the
    /// reserve.
    pub fn find(&self, bytes: u64, frees_space: bool) -> SpaceFound {
        let bytes = file_bytes(bytes);
        if self.parts().all(|part| allocate(&part, self.part_bytes)) && self.is_free(bytes) {
            SpaceFound::Free
        } else if frees_space && self.give_up(bytes) {
            SpaceFound::Reserved
        } else {
            SpaceFound::Nowhere
        }
    }

    /// Releases the entire reserve to RocksDB: either it has found the disk full and continues once it gets space, or
    /// it is about to erase the data of emptied slots.
    pub fn release_reserve(&self) {
        for part in self.parts() {
            remove(&part);
        }
    }

    fn parts(&self) -> impl Iterator<Item = PathBuf> {
        (0..PARTS).map(|part| self.dir.join(format!("room-{part}")))
    }

    fn is_free(&self, bytes: u64) -> bool {
        // With plenty of free space no trial is needed. With little, the number does not tell how much this user may
        // allocate.
        const FAR: u64 = 8;
        let free = statvfs(&self.dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let trial = self.dir.join("trial");
        free / FAR >= bytes || allocate(&trial, bytes) && remove(&trial)
    }

    /// Releases this many bytes of the reserve to RocksDB, if the reserve has that many.
    fn give_up(&self, bytes: u64) -> bool {
        let (mut parts, mut found_bytes) = (Vec::new(), 0);
        for part in self.parts() {
            if let Some(file) = fs::metadata(&part).ok().filter(|_| found_bytes < bytes) {
                found_bytes += if file.len() == 0 { self.part_bytes } else { file.len() };
                parts.push(part);
            }
        }
        found_bytes >= bytes && parts.iter().all(|part| remove(part))
    }
}

/// The most disk space that the files of memtables of this size may take.
fn file_bytes(memtable_bytes: u64) -> u64 {
    memtable_bytes + memtable_bytes / 8 + OVERHEAD_BYTES
}

/// Makes a file occupy this many bytes. Returns false if the disk is full; the file then keeps what it had.
fn allocate(path: &Path, bytes: u64) -> bool {
    let before = fs::metadata(path).ok().map(|file| file.len());
    if before == Some(bytes) {
        return true;
    }
    let file = File::options().write(true).create(true).truncate(false).open(path);
    let allocated = file.and_then(|file| match before.unwrap_or(0) {
        had if had >= bytes => file.set_len(bytes),
        had => fallocate(&file, FallocateFlags::empty(), 0, bytes)
            .or_else(|error| file.set_len(had).and(Err(error.into()))),
    });
    let is_full =
        |kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge);
    // If the file system cannot preallocate, the empty file stands in for the space, and RocksDB finds out whether
    // there is enough.
    let full = allocated.is_err_and(|error| is_full(error.kind()));
    if full && before.is_none() {
        remove(path);
    }
    !full
}

fn remove(path: &Path) -> bool {
    let warn = |error: &io::Error| {
        tracing::warn!(path = %path.display(), %error, "a file that reserves disk space could not be removed");
    };
    remove_if_there(path).inspect_err(warn).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_only_for_flushes_that_free_space() {
        const MIB: u64 = 1 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let files = || fs::read_dir(dir.path()).expect("it is there").count();
        let mut space = FlushSpace::new(dir.path().into(), 4 * MIB, 1);
        assert_eq!(space.find(MIB, true), SpaceFound::Free);
        assert_eq!(files(), 8);
        // More than any disk has.
        assert_eq!(space.find(1 << 60, false), SpaceFound::Nowhere);
        assert_eq!(space.find(1 << 60, true), SpaceFound::Nowhere);
        assert_eq!(files(), 8);
        assert!(space.give_up(3 * MIB) && space.give_up(5 * MIB) && !space.give_up(1));
        assert_eq!(files(), 0);
        assert_eq!(space.find(MIB, false), SpaceFound::Free);
        assert_eq!(files(), 8);
        let bytes = || {
            fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>()
        };
        for (data_bytes, max_bytes, reserve_bytes) in
            [(1 << 30, u64::MAX, 14 * MIB), (1 << 30, MIB, MIB), (0, u64::MAX, 8 * MIB)]
        {
            assert!(space.fit(data_bytes, max_bytes));
            assert_eq!((space.find(MIB, false), bytes()), (SpaceFound::Free, reserve_bytes));
        }
    }
}
