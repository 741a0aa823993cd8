//! Runs code that reads files, and finds out what it would have to wait for instead of waiting.
//!
//! RocksDB has no asynchronous reads, and its C interface does not accept a custom file system. But it reads each block
//! with `pread`, and it is linked into this program, so it calls the `pread` that is defined here. Outside of
//! `attempt`, that one behaves like the system's. If the linker picks the system's instead, `attempt` merely blocks.

use scoped_tls_hkt::{ReborrowMut, scoped_thread_local};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The longest part that `at_once` reads: its reader may have to decompress it.
const AT_ONCE_MAX_BYTES: usize = 32 << 10;

/// Whether the `pread` of this module has ever been called.
static IS_LINKED: AtomicBool = AtomicBool::new(false);

/// The byte range of a file that a `pread` asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    /// The reader's descriptor. Once the reader has returned, it may be closed, or that of another file.
    fd: RawFd,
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

/// Runs `read`, passing its calls of `pread` to `answer`. From the first call that `answer` declines, they fail with
/// EAGAIN, and there is no result.
pub(super) fn attempt<R>(
    mut answer: impl FnMut(&PreadCall<'_>) -> bool,
    read: impl FnOnce() -> R,
) -> Option<R> {
    let mut has_all = true;
    let mut answer = |call: &PreadCall<'_>| {
        has_all = has_all && answer(call);
        has_all
    };
    let result = ANSWER.set(PreadHandler(&mut answer), read);
    has_all.then_some(result)
}

/// Runs `read` on a thread that must not wait for the disk. None: it needs more than short parts from the page cache.
pub(super) fn at_once<R>(read: impl FnOnce() -> R) -> Option<R> {
    let answer =
        |call: &PreadCall<'_>| call.len <= AT_ONCE_MAX_BYTES && call.is_present() && call.try_cache();
    IS_LINKED.load(Relaxed).then(|| attempt(answer, read))?
}

impl PreadCall<'_> {
    pub fn part(&self) -> Part {
        Part { fd: self.file.as_raw_fd(), offset: self.offset as u64, len: self.len }
    }

    /// Waits for the disk, if need be.
    pub fn read(&self) -> bool {
        // SAFETY: `to` points to `len` writable bytes.
        unsafe { libc::pread64(self.file.as_raw_fd(), self.to, self.len, self.offset) == self.len as isize }
    }

    /// Reads from the page cache. Newer kernels start reading what the cache lacks, and on a busy disk that may block.
    pub fn try_cache(&self) -> bool {
        let vector = libc::iovec { iov_base: self.to, iov_len: self.len };
        // SAFETY: one vector, which is the caller's buffer.
        let read = unsafe { libc::preadv2(self.file.as_raw_fd(), &vector, 1, self.offset, libc::RWF_NOWAIT) };
        read == self.len as isize
    }

    pub fn fill(&self, bytes: &[u8]) -> bool {
        if bytes.len() == self.len {
            // SAFETY: `to` points to `len` writable bytes, and only the caller of `pread` knows it.
            unsafe { self.to.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), self.len) };
        }
        bytes.len() == self.len
    }

    /// Whether `try_cache` begins no read from the disk. Kernels without `cachestat` begin none.
    fn is_present(&self) -> bool {
        const CACHESTAT: libc::c_long = 451;
        let (Part { fd, offset, len }, page) = (self.part(), page_bytes());
        let pages = (offset + len as u64).div_ceil(page) - offset / page;
        let (range, mut counts) = ([offset, len as u64], [0_u64; 5]);
        // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`.
        match unsafe { libc::syscall(CACHESTAT, fd, range.as_ptr(), counts.as_mut_ptr(), 0) } {
            0 => counts[0] >= pages,
            _ => std::io::Error::last_os_error().raw_os_error() == Some(libc::ENOSYS),
        }
    }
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
    // All threads read it: writing each time would take it from their caches.
    if !IS_LINKED.load(Relaxed) {
        IS_LINKED.store(true, Relaxed);
    }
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
