//! Changes the CPU priority of threads.

use rustix::process::{getpriority_process, nice};
use std::io;

/// Raises the niceness of the calling thread, and of threads that it starts later, by `by` steps.
pub fn give_way(by: i32) {
    assert!(by >= 0, "to come before others takes rights that the process may not have");
    // On Linux, niceness belongs to the thread, not to the process.
    nice(by).expect("a thread may always give way");
}

/// Asks for a shorter time slice than other threads have. From Linux 6.12 on, the calling thread then preempts them
/// when it wakes, and gets no larger share of the CPU. Older kernels ignore the request.
pub fn wake_promptly() {
    if let Err(error) = set_slice(500_000) {
        tracing::debug!(%error, "this thread keeps the kernel's usual time slice");
    }
}

fn set_slice(nanos: u64) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: 0,
        sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
        sched_nice: getpriority_process(None)?,
        sched_priority: 0,
        sched_runtime: nanos,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the call reads the bytes of `attributes`, whose size every kernel accepts, and pid 0 is this thread.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
