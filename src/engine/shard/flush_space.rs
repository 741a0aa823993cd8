//! Room on the disk for a shard's memtables. A seal begins only where RocksDB can write them out: after a flush that
//! failed it takes nothing more, and then nobody can read what it lacks.
//!
//! Some room is reserved, in files, for what makes room: deletions count only when they are written out. Must not know
//! when memtables are sealed.

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The reserve is given up in such parts, so that several seals find some.
const PARTS: u64 = 8;
/// The reserves of all shards together take at most this part of the file system.
const PART_OF_DISK: u64 = 16;
/// The memtables may grow to so many times the size at which they are sealed, before writes wait.
const MEMTABLES_MAX: u64 = 2;
/// What a flush writes beside the data, at most.
const OVERHEAD_BYTES: u64 = 1 << 20;

/// Where a seal has found room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceFound {
    /// On the disk, beside a whole reserve.
    Free,
    /// In the reserve alone.
    Reserved,
    Nowhere,
}

/// The room for one shard. All calls but `new` may wait for the disk; one at a time.
#[derive(Clone)]
pub struct FlushSpace {
    dir: PathBuf,
    part_bytes: u64,
}

impl FlushSpace {
    /// `dir` is emptied at each start. `seal_bytes`: size of the memtables at which they are sealed.
    pub fn new(dir: PathBuf, seal_bytes: u64, shards: u16) -> FlushSpace {
        let wanted_bytes = file_bytes(MEMTABLES_MAX * seal_bytes) + 4 * OVERHEAD_BYTES;
        let disk_bytes = statvfs(&dir).map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
        let reserve_bytes = wanted_bytes.min(disk_bytes / PART_OF_DISK / u64::from(shards.max(1)));
        FlushSpace { dir, part_bytes: reserve_bytes / PARTS }
    }

    /// Looks for room for memtables of `bytes`. `makes_room`: they hold deletions for which the reserve may be used.
    pub fn find(&self, bytes: u64, makes_room: bool) -> SpaceFound {
        let bytes = file_bytes(bytes);
        if self.parts().all(|part| part.exists() || allocate(&part, self.part_bytes)) && self.is_free(bytes) {
            SpaceFound::Free
        } else if makes_room && self.give_up(bytes) {
            SpaceFound::Reserved
        } else {
            SpaceFound::Nowhere
        }
    }

    /// Gives up the whole reserve to RocksDB: it has found the disk full, and goes on when it gets room, or it is to give
    /// back the space of flushed data.
    pub fn release_reserve(&self) {
        for part in self.parts() {
            remove(&part);
        }
    }

    fn parts(&self) -> impl Iterator<Item = PathBuf> {
        (0..PARTS).map(|part| self.dir.join(format!("room-{part}")))
    }

    fn is_free(&self, bytes: u64) -> bool {
        // Far from the end nobody need try. Near it, this number does not tell what this user may have.
        const FAR: u64 = 8;
        let free = statvfs(&self.dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let trial = self.dir.join("trial");
        free / FAR >= bytes || allocate(&trial, bytes) && remove(&trial)
    }

    /// Leaves so much of the reserve to RocksDB, if there is as much.
    fn give_up(&self, bytes: u64) -> bool {
        let parts: Vec<PathBuf> = self.parts().filter(|part| part.exists()).collect();
        let needed = bytes.div_ceil(self.part_bytes.max(1));
        needed <= parts.len() as u64 && parts.iter().take(needed as usize).all(|part| remove(part))
    }
}

/// What the files of memtables with so many bytes may take.
fn file_bytes(memtable_bytes: u64) -> u64 {
    memtable_bytes + memtable_bytes / 8 + OVERHEAD_BYTES
}

/// Makes a file with so many bytes of the disk. False if the disk is full.
fn allocate(path: &Path, bytes: u64) -> bool {
    let allocated = File::create(path).and_then(|file| match bytes {
        0 => Ok(()),
        _ => Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes)?),
    });
    let is_full =
        |kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge);
    // Where nothing can be reserved, the empty file stands for the room, and RocksDB finds out.
    let full = allocated.is_err_and(|error| is_full(error.kind()));
    if full {
        remove(path);
    }
    !full
}

fn remove(path: &Path) -> bool {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "a file that holds room could not be removed");
            false
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_only_for_what_makes_room() {
        const MIB: u64 = 1 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let files = || fs::read_dir(dir.path()).expect("it is there").count();
        let room = FlushSpace { dir: dir.path().into(), part_bytes: MIB };
        assert_eq!(room.find(MIB, true), SpaceFound::Free);
        assert_eq!(files(), 8);
        // More than any disk has.
        assert_eq!(room.find(1 << 60, false), SpaceFound::Nowhere);
        assert_eq!(room.find(1 << 60, true), SpaceFound::Nowhere);
        assert_eq!(files(), 8);
        assert!(room.give_up(3 * MIB) && room.give_up(5 * MIB) && !room.give_up(1));
        assert_eq!(files(), 0);
        assert_eq!(room.find(MIB, false), SpaceFound::Free);
        assert_eq!(files(), 8);
    }
}
