//! Runs code that reads files, and learns what it would have to wait for, instead of waiting.
//!
//! RocksDB has no reads that return later, and its C interface lets nobody give it a file system. But it reads each block
//! with `pread`, and it is linked into this program: so it calls the `pread` that stands here. Outside of `attempt` that is
//! the system's. Where the linker decides otherwise, `attempt` merely waits. Must not know what is read.

use std::cell::RefCell;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};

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
    asks_cache: bool,
    refused: Option<Refused>,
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
    ATTEMPT.with_borrow_mut(|attempt| **attempt = Some(Attempt { allowed, asks_cache, refused: None }));
    let result = read();
    ATTEMPT.with_borrow_mut(|attempt| attempt.take()?.refused).map_or(Ok(result), Err)
}

/// # Safety
/// As for the system's: `to` has room for `len` bytes, and `fd` is open.
// SAFETY: of the name: it takes and does what the system's does, and the errors of `attempt` are among those of that.
#[unsafe(no_mangle)]
#[cfg(target_env = "gnu")]
unsafe extern "C" fn pread(fd: RawFd, to: *mut libc::c_void, len: usize, offset: libc::off_t) -> isize {
    let part = Part { fd, offset: offset as u64, len };
    ATTEMPT.with_borrow_mut(|attempt| {
        let Some(attempt) = attempt.as_mut().filter(|attempt| attempt.allowed != Some(part)) else {
            // SAFETY: the same function under its other name.
            return unsafe { libc::pread64(fd, to, len, offset) };
        };
        if attempt.refused.is_none() {
            let room = libc::iovec { iov_base: to, iov_len: len };
            // SAFETY: one vector, which is the caller's buffer.
            let cached = || unsafe { libc::preadv2(fd, &raw const room, 1, offset, libc::RWF_NOWAIT) };
            if attempt.asks_cache && cached() == len as isize {
                return len as isize;
            }
            // SAFETY: the caller keeps it open during this call.
            let file = unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned().ok();
            attempt.refused = Some(Refused { part, file });
        }
        // SAFETY: the address is that of this thread's `errno`.
        unsafe { *libc::__errno_location() = libc::EAGAIN };
        -1
    })
}
