//! Runs code that reads files, and finds out what it would have to wait for instead of waiting.
//!
//! RocksDB has no asynchronous reads, and its C interface does not accept a custom file system. But it reads each block
//! with `pread`, and it is linked into this program, so it calls the `pread` that is defined here. Outside of
//! `attempt`, that one behaves like the system's. The same goes for `readahead`, which its iterators call. Both replace
//! the system's only with glibc: elsewhere, `attempt` merely blocks.

use rustix::io::{Errno, ReadWriteFlags, preadv2};
use scoped_tls_hkt::{ReborrowMut, scoped_thread_local};
use smallvec::{SmallVec, smallvec};
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

/// A byte range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub offset: u64,
    pub len: usize,
}

/// An intercepted call of `pread`. Each method that answers it returns whether the caller got all of its part.
pub(super) struct PreadCall<'a> {
    pub file: BorrowedFd<'a>,
    offset: libc::off_t,
    /// Points to `len` writable bytes.
    to: *mut libc::c_void,
    len: usize,
}

struct PreadHandler<'a>(&'a mut dyn FnMut(&PreadCall<'_>) -> bool);

impl<'a, 'b: 'a> ReborrowMut<'a> for PreadHandler<'b> {
    type Result = PreadHandler<'a>;
    fn reborrow_mut(&'a mut self) -> PreadHandler<'a> {
        PreadHandler(&mut *self.0)
    }
}

scoped_thread_local!(static mut ANSWER: for<'a> PreadHandler<'a>);

/// Runs `read`, passing its calls of `pread` to `answer`. A call that `answer` declines fails with EAGAIN, and then
/// there is no result.
pub(super) fn attempt<R>(
    mut answer: impl FnMut(&PreadCall<'_>) -> bool,
    read: impl FnOnce() -> R,
) -> Option<R> {
    let mut has_all = true;
    let mut answer = |call: &PreadCall<'_>| {
        let is_answered = answer(call);
        has_all &= is_answered;
        is_answered
    };
    let result = ANSWER.set(PreadHandler(&mut answer), read);
    has_all.then_some(result)
}

impl PreadCall<'_> {
    pub fn part(&self) -> Part {
        Part { offset: self.offset as u64, len: self.len }
    }

    /// Reads from the page cache. It looks first, since newer kernels would start reading what the cache lacks, which
    /// costs more alone than in a batch.
    pub fn try_cache(&self, probe: Probe) -> bool {
        if !probe.finds(self.file, self.part()) {
            return false;
        }
        let vector = libc::iovec { iov_base: self.to, iov_len: self.len };
        // overlayfs refuses the flag. Without it, the read waits only if a page has been evicted just now.
        let flags = if probe == Probe::Mincore { 0 } else { libc::RWF_NOWAIT };
        // SAFETY: one vector, which is the caller's buffer.
        let read = unsafe { libc::preadv2(self.file.as_raw_fd(), &vector, 1, self.offset, flags) };
        read == self.len as isize
    }

    pub fn fill(&self, bytes: &[u8]) -> bool {
        if bytes.len() == self.len {
            // SAFETY: `to` points to `len` writable bytes, and only the caller of `pread` knows it.
            unsafe { self.to.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), self.len) };
        }
        bytes.len() == self.len
    }
}

/// How to find out what the page cache has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    Cachestat,
    /// Slower, but it works on overlayfs too. There the pages belong to the file below, which only a mapping reaches.
    Mincore,
}

impl Probe {
    /// The one that works for this file. None: a read cannot tell whether it would wait.
    pub fn of(file: BorrowedFd<'_>) -> Option<Probe> {
        // No file is so long, so nothing is read.
        let beyond = Part { offset: 1 << 40, len: 1 };
        if rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type == libc::OVERLAYFS_SUPER_MAGIC) {
            // To a process that may not write a file, the kernel says that it has every page.
            return (!is_mapped_in_core(file, beyond)).then_some(Probe::Mincore);
        }
        let read = preadv2(file, &mut [IoSliceMut::new(&mut [0])], beyond.offset, ReadWriteFlags::NOWAIT);
        (read != Err(Errno::OPNOTSUPP)).then_some(Probe::Cachestat)
    }

    pub fn finds(self, file: BorrowedFd<'_>, part: Part) -> bool {
        match self {
            Probe::Cachestat => is_in_page_cache(file, part),
            Probe::Mincore => is_mapped_in_core(file, part),
        }
    }
}

/// False also if the file cannot be mapped.
fn is_mapped_in_core(file: BorrowedFd<'_>, Part { offset, len }: Part) -> bool {
    let page = page_bytes();
    let start = offset - offset % page;
    let bytes = (offset - start) as usize + len;
    let mut pages: SmallVec<[u8; 16]> = smallvec![0; bytes.div_ceil(page as usize)];
    // SAFETY: the mapping is new, is never accessed, and is removed here. `pages` has a byte for each of its pages.
    let result = unsafe {
        let (anywhere, fd) = (std::ptr::null_mut(), file.as_raw_fd());
        let mapped = libc::mmap(anywhere, bytes, libc::PROT_NONE, libc::MAP_SHARED, fd, start as libc::off_t);
        if mapped == libc::MAP_FAILED {
            return false;
        }
        let result = libc::mincore(mapped, bytes, pages.as_mut_ptr());
        libc::munmap(mapped, bytes);
        result
    };
    result == 0 && pages.iter().all(|page| page & 1 == 1)
}

/// True also if the kernel or the file system cannot tell.
pub(super) fn is_in_page_cache(file: BorrowedFd<'_>, Part { offset, len }: Part) -> bool {
    const CACHESTAT: libc::c_long = 451;
    let page = page_bytes();
    let pages = (offset + len as u64).div_ceil(page) - offset / page;
    let (range, mut counts) = ([offset, len as u64], [0_u64; 5]);
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`.
    let result =
        unsafe { libc::syscall(CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) };
    result != 0 || counts[0] >= pages
}

fn page_bytes() -> u64 {
    // SAFETY: it only returns a number.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// # Safety
/// As for the system's: `to` points to `len` writable bytes, and `fd` is open.
// SAFETY: of the name: it takes and does what the system's does, and the errors of `attempt` are among those of that.
#[unsafe(no_mangle)]
#[cfg(target_env = "gnu")]
unsafe extern "C" fn pread(fd: RawFd, to: *mut libc::c_void, len: usize, offset: libc::off_t) -> isize {
    if !ANSWER.is_set() {
        // SAFETY: the same function under its other name.
        return unsafe { libc::pread64(fd, to, len, offset) };
    }
    // SAFETY: the caller keeps it open during this call.
    let call = PreadCall { file: unsafe { BorrowedFd::borrow_raw(fd) }, offset, to, len };
    if ANSWER.with(|answer| answer.0(&call)) {
        return len as isize;
    }
    // SAFETY: the address is that of this thread's `errno`.
    unsafe { *libc::__errno_location() = libc::EAGAIN };
    -1
}

/// Within `attempt` it does nothing: it could wait for a busy disk, and the caller of `attempt` decides what to fetch.
// SAFETY: of the name: it takes and does what the system's does, which is only a hint.
#[unsafe(no_mangle)]
#[cfg(all(target_env = "gnu", target_pointer_width = "64"))]
extern "C" fn readahead(fd: RawFd, offset: libc::off64_t, len: usize) -> isize {
    // SAFETY: the call takes no pointers.
    if ANSWER.is_set() { 0 } else { unsafe { libc::syscall(libc::SYS_readahead, fd, offset, len) as isize } }
}
