//! The disk ring's own descriptors of the files that it reads. The reader's may be closed at any time, and cannot bypass
//! the page cache (O_DIRECT).

use super::buffer::PAGE_BYTES;
use rustc_hash::FxHashMap;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, fstat, open, statx};
use rustix::process::{Resource, getrlimit};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::thread::{self, JoinHandle};

/// Device and inode. No other file gets them while one has it open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct FileId(u64, u64);

impl FileId {
    pub fn of(file: BorrowedFd<'_>) -> Option<FileId> {
        fstat(file).ok().map(|stat| FileId(stat.st_dev, stat.st_ino))
    }
}

/// A way to read a file. It stays open until the second `Files::close_unused` from now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Descriptor {
    pub fd: RawFd,
    pub file: FileId,
    pub is_direct: bool,
    /// Reads must begin and end at multiples of this.
    pub align: u64,
}

#[derive(Default)]
struct Opened {
    cached: Option<OwnedFd>,
    /// With its alignment. `Some(None)` if the file could not be opened for direct reads.
    direct: Option<Option<(OwnedFd, u64)>>,
    is_used: bool,
    /// What `Read::learn` has found out about the file.
    known: Option<u32>,
}

#[derive(Default)]
pub(super) struct Files {
    opened: FxHashMap<FileId, Opened>,
    closing: Option<JoinHandle<()>>,
}

impl Files {
    /// A descriptor for the file that the reader has open as `theirs`: a direct one if that is asked for and possible.
    /// None if no descriptor is left.
    pub fn open(&mut self, file: FileId, theirs: BorrowedFd<'_>, is_direct: bool) -> Option<Descriptor> {
        let opened = self.opened.entry(file).or_default();
        opened.is_used = true;
        if is_direct && let Some((fd, align)) = opened.direct.get_or_insert_with(|| open_direct(theirs)) {
            return Some(Descriptor { fd: fd.as_raw_fd(), file, is_direct, align: *align });
        }
        if opened.cached.is_none() {
            opened.cached = theirs.try_clone_to_owned().ok().filter(is_spare);
        }
        Some(Descriptor { fd: opened.cached.as_ref()?.as_raw_fd(), file, is_direct: false, align: 1 })
    }

    /// The descriptor with which the file is read through the page cache.
    pub fn cached(&self, file: FileId) -> Option<BorrowedFd<'_>> {
        self.opened.get(&file)?.cached.as_ref().map(AsFd::as_fd)
    }

    pub fn has(&self, file: FileId) -> bool {
        self.opened.contains_key(&file)
    }

    pub fn known(&self, file: FileId) -> Option<u32> {
        self.opened.get(&file)?.known
    }

    pub fn learn(&mut self, file: FileId, known: u32) {
        self.opened.entry(file).and_modify(|opened| opened.known = Some(known));
    }

    pub fn is_empty(&self) -> bool {
        self.opened.is_empty()
    }

    /// Closes the files that were not read since the last call. A deleted file occupies space until then and may be
    /// slow to close, so another thread does that. While that thread is busy, nothing more is closed.
    pub fn close_unused(&mut self) {
        if self.closing.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let unused: Vec<_> = self.opened.extract_if(|_, of| !std::mem::take(&mut of.is_used)).collect();
        if !unused.is_empty() {
            // If none can be started, they are closed here.
            self.closing = thread::Builder::new().name("closing".into()).spawn(move || drop(unused)).ok();
        }
    }
}

/// A duplicate would not do: it shares its flags with the original.
fn open_direct(file: BorrowedFd<'_>) -> Option<(OwnedFd, u64)> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let direct = open(path, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty()).ok()?;
    // Not every file system says what it needs.
    let said = statx(&direct, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    let align = said.map(|said| u64::from(said.stx_dio_offset_align)).filter(|align| *align > 0);
    is_spare(&direct).then(|| (direct, align.unwrap_or(PAGE_BYTES as u64)))
}

/// The kernel gives out the lowest free descriptor. Once half of them are taken, the rest are left for clients and
/// RocksDB.
fn is_spare(fd: &OwnedFd) -> bool {
    (fd.as_raw_fd() as u64) < getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2
}
