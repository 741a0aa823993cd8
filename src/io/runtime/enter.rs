//! Creates and enters an io_uring that belongs to one thread.

use io_uring::{Builder, IoUring};
use std::io;

/// What a call waits for, after it has submitted the queued entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    Submitted,
    /// The kernel has done the work that it has deferred to this thread, and posted the completions.
    Posted,
    /// Like `Posted`, and there is a completion.
    Completion,
}

/// The kernel never interrupts the thread: it finishes operations when the thread enters the ring.
pub(super) fn builder(completions: u32) -> Builder {
    let mut builder = IoUring::builder();
    builder.setup_single_issuer().setup_defer_taskrun().setup_coop_taskrun().setup_taskrun_flag();
    builder.setup_submit_all().setup_cqsize(completions).setup_clamp();
    builder
}

pub(super) fn enter(ring: &mut IoUring, until: Until) -> io::Result<()> {
    /// From linux/io_uring.h; the io_uring crate does not export it.
    const GETEVENTS: u32 = 1;
    let queued = ring.submission().len() as u32;
    let (least, flags) =
        (u32::from(until == Until::Completion), u32::from(until != Until::Submitted) * GETEVENTS);
    // SAFETY: no argument is passed, so there is none to be wrong. The code that queued an entry has vouched for it.
    ignore_transient(unsafe { ring.submitter().enter::<libc::sigset_t>(queued, least, flags, None) })
}

/// Ignores errors after which the thread can simply go on: a signal, a completion queue that must be drained first, a
/// temporary lack of memory, the end of a bounded wait.
pub(super) fn ignore_transient(entered: io::Result<usize>) -> io::Result<()> {
    entered.map(drop).or_else(|error| match error.raw_os_error() {
        Some(libc::EINTR | libc::EBUSY | libc::EAGAIN | libc::ETIME) => Ok(()),
        _ => Err(error),
    })
}
