//! The descriptors and buffers with which a disk ring bypasses the page cache (O_DIRECT).
//!
//! If the page cache hardly ever has what is read, filling and evicting it only costs CPU.

use super::nowait::Part;
use rustc_hash::FxHashMap;
use rustix::fs::{Mode, OFlags, fstat, open};
use rustix::process::{Resource, getrlimit};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::thread::{self, JoinHandle};

/// Direct reads begin and end at multiples of this, in files and in memory.
const ALIGN: usize = 4 << 10;
/// Enough for a part of 16 KiB and a little more, at any alignment.
const BUFFER_BYTES: usize = 6 * ALIGN;

/// Device and inode. No other file gets them while one has it open.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FileId(u64, u64);

impl FileId {
    pub fn of(file: BorrowedFd<'_>) -> Option<FileId> {
        fstat(file).ok().map(|stat| FileId(stat.st_dev, stat.st_ino))
    }
}

#[repr(align(4096))]
struct Buffer([u8; BUFFER_BYTES]);

/// A read of the pages around a part.
pub(super) struct DirectRead {
    pub file: FileId,
    /// Stays open until the second `Direct::close_unused` from now.
    pub fd: RawFd,
    pub offset: u64,
    len: usize,
    /// Never freed: the kernel may still write there.
    buffer: &'static mut Buffer,
}

impl DirectRead {
    pub fn buffer_mut(&mut self) -> &mut [u8] {
        &mut self.buffer.0[..self.len]
    }

    /// The part, after this many bytes were read. None: the file ends before it does.
    pub fn bytes_of(&self, part: Part, read: usize) -> Option<&[u8]> {
        self.buffer.0.get(..read)?.get((part.offset - self.offset) as usize..)?.get(..part.len)
    }
}

struct Opened {
    /// None if the file could not be opened for direct reads.
    file: Option<OwnedFd>,
    is_used: bool,
    /// What `Read::learn` has found out about the file.
    known: Option<u32>,
}

#[derive(Default)]
pub(super) struct Direct {
    opened: FxHashMap<FileId, Opened>,
    spare: Vec<&'static mut Buffer>,
    closing: Option<JoinHandle<()>>,
}

impl Direct {
    /// None: this part has to go through the page cache.
    pub fn read(&mut self, file: BorrowedFd<'_>, part: Part) -> Option<DirectRead> {
        let before = (part.offset % ALIGN as u64) as usize;
        let len = Some((before + part.len).next_multiple_of(ALIGN)).filter(|len| *len <= BUFFER_BYTES)?;
        let id = FileId::of(file)?;
        let opened = self.opened.entry(id).or_insert_with(|| Opened {
            file: reopen(file),
            is_used: true,
            known: None,
        });
        opened.is_used = true;
        let fd = opened.file.as_ref()?.as_raw_fd();
        let buffer = self.spare.pop().unwrap_or_else(|| Box::leak(Box::new(Buffer([0; BUFFER_BYTES]))));
        Some(DirectRead { file: id, fd, offset: part.offset - before as u64, len, buffer })
    }

    pub fn known(&self, file: FileId) -> Option<u32> {
        self.opened.get(&file)?.known
    }

    pub fn learn(&mut self, file: FileId, known: u32) {
        self.opened.entry(file).and_modify(|opened| opened.known = Some(known));
    }

    /// Takes back a read that has completed.
    pub fn recycle(&mut self, read: DirectRead) {
        self.spare.push(read.buffer);
    }

    pub fn has_files(&self) -> bool {
        !self.opened.is_empty()
    }

    /// Closes the files that were not read since the last call. A deleted file occupies space until then and may be
    /// slow to close, so another thread does that. While that thread is busy, nothing more is closed.
    pub fn close_unused(&mut self) {
        if self.closing.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let ends = |_: &FileId, of: &mut Opened| of.file.is_none() || !std::mem::take(&mut of.is_used);
        let unused: Vec<OwnedFd> = self.opened.extract_if(ends).filter_map(|(_, of)| of.file).collect();
        if !unused.is_empty() {
            // If none can be started, they are closed here.
            self.closing = thread::Builder::new().name("closing".into()).spawn(move || drop(unused)).ok();
        }
    }
}

/// A duplicate would not do: it shares its flags with the original.
fn reopen(file: BorrowedFd<'_>) -> Option<OwnedFd> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let direct = open(path, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty()).ok()?;
    // The kernel gives out the lowest free descriptor. Once half of them are taken, the rest are left for clients and
    // RocksDB.
    let below = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
    ((direct.as_raw_fd() as u64) < below).then_some(direct)
}
