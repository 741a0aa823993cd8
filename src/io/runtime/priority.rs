//! Lowers the CPU priority of threads.

use rustix::process::nice;

/// Raises the niceness of the calling thread, and of threads that it starts later, by `by` steps.
pub fn give_way(by: i32) {
    assert!(by >= 0, "to come before others takes rights that the process may not have");
    // On Linux, niceness belongs to the thread, not to the process.
    nice(by).expect("a thread may always give way");
}
