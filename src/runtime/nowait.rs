//! Runs code that reads files, and learns what it would have to wait for, instead of waiting.
//!
//! RocksDB has no reads that return later, and its C interface lets nobody give it a file system. But it reads each block
//! with `pread`, and it is linked into this program: so it calls the `pread` that stands here. Outside of `attempt` that is
//! the system's. Where the linker decides otherwise, `attempt` merely waits. Must not know what is read.

use std::cell::RefCell;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The longest part that `at_once` reads: its reader may have to decompress it.
const AT_ONCE_MAX_BYTES: usize = 32 << 10;

/// Somebody has called the `pread` that stands here.
static IS_LINKED: AtomicBool = AtomicBool::new(false);

/// A part of a file, as somebody has asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    fd: RawFd,
    pub offset: u64,
    pub len: usize,
}

/// The first part that an attempt was refused.
pub(super) struct Refused {
    pub part: Part,
    /// A descriptor of our own, since the other one may be closed by now. None: the process has none left.
    pub file: Option<OwnedFd>,
}

struct Attempt {
    allowed: Option<Part>,
    asks: Asks,
    refused: Option<Refused>,
}

/// Which parts an attempt asks the kernel's cache for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asks {
    Nothing,
    Any,
    /// Short ones that are there. Newer kernels begin to read the others, and a busy disk lets them wait for that.
    Present,
}

thread_local! {
    /// Never dropped: `pread` may be called while a thread ends.
    static ATTEMPT: RefCell<std::mem::ManuallyDrop<Option<Attempt>>> =
        const { RefCell::new(std::mem::ManuallyDrop::new(None)) };
}

/// Runs `read`, whose calls of `pread` fail with EAGAIN, except for the part that is `allowed`. `asks_cache`: and except for
/// what the kernel has in its cache. Its result counts only if none has failed.
pub(super) fn attempt<R>(
    allowed: Option<Part>,
    asks_cache: bool,
    read: impl FnOnce() -> R,
) -> Result<R, Refused> {
    run(allowed, if asks_cache { Asks::Any } else { Asks::Nothing }, read)
}

/// Runs `read` on a thread that must not wait for the disk. None: it needs more than short parts from the kernel's cache.
pub(super) fn at_once<R>(read: impl FnOnce() -> R) -> Option<R> {
    IS_LINKED.load(Relaxed).then(|| run(None, Asks::Present, read).ok())?
}

fn run<R>(allowed: Option<Part>, asks: Asks, read: impl FnOnce() -> R) -> Result<R, Refused> {
    ATTEMPT.with_borrow_mut(|attempt| **attempt = Some(Attempt { allowed, asks, refused: None }));
    let result = read();
    ATTEMPT.with_borrow_mut(|attempt| attempt.take()?.refused).map_or(Ok(result), Err)
}

impl Part {
    /// Whether it may be asked for without a read from the disk. Kernels without `cachestat` begin none.
    fn is_present(&self) -> bool {
        const CACHESTAT: libc::c_long = 451;
        // SAFETY: it only returns a number.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64;
        let pages = (self.offset + self.len as u64).div_ceil(page) - self.offset / page;
        let (range, mut counts) = ([self.offset, self.len as u64], [0_u64; 5]);
        // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`.
        match unsafe { libc::syscall(CACHESTAT, self.fd, range.as_ptr(), counts.as_mut_ptr(), 0) } {
            0 => counts[0] >= pages,
            _ => std::io::Error::last_os_error().raw_os_error() == Some(libc::ENOSYS),
        }
    }
}

/// # Safety
/// As for the system's: `to` has room for `len` bytes, and `fd` is open.
// SAFETY: of the name: it takes and does what the system's does, and the errors of `attempt` are among those of that.
#[unsafe(no_mangle)]
#[cfg(target_env = "gnu")]
unsafe extern "C" fn pread(fd: RawFd, to: *mut libc::c_void, len: usize, offset: libc::off_t) -> isize {
    let part = Part { fd, offset: offset as u64, len };
    // All threads read it: writing each time would take it from their caches.
    if !IS_LINKED.load(Relaxed) {
        IS_LINKED.store(true, Relaxed);
    }
    ATTEMPT.with_borrow_mut(|attempt| {
        let Some(attempt) = attempt.as_mut().filter(|attempt| attempt.allowed != Some(part)) else {
            // SAFETY: the same function under its other name.
            return unsafe { libc::pread64(fd, to, len, offset) };
        };
        if attempt.refused.is_none() {
            let room = libc::iovec { iov_base: to, iov_len: len };
            // SAFETY: one vector, which is the caller's buffer.
            let cached = || unsafe { libc::preadv2(fd, &raw const room, 1, offset, libc::RWF_NOWAIT) };
            let asks = match attempt.asks {
                Asks::Nothing => false,
                Asks::Any => true,
                Asks::Present => len <= AT_ONCE_MAX_BYTES && part.is_present(),
            };
            if asks && cached() == len as isize {
                return len as isize;
            }
            // SAFETY: the caller keeps it open during this call.
            let own = || unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned().ok();
            let file = if attempt.asks == Asks::Present { None } else { own() };
            attempt.refused = Some(Refused { part, file });
        }
        // SAFETY: the address is that of this thread's `errno`.
        unsafe { *libc::__errno_location() = libc::EAGAIN };
        -1
    })
}
