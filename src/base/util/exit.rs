//! Ends the process.
//!
//! Contains two calls and their `unsafe`.

use std::io::{self, Write};
use std::process::ExitCode;

/// Ends the process with this code at once. Unlike a return from `main`, this runs no destructors of C++
/// statics, which would destroy mutexes that RocksDB's threads or the reaper may still use.
pub fn now(with: ExitCode) -> ! {
    // The process is ending, so there is no way to report a failure.
    let _ = io::stdout().flush();
    #[cfg(haypile_counts)]
    write_counts();
    let code = (0..u8::MAX).find(|code| ExitCode::from(*code) == with).unwrap_or(u8::MAX);
    // SAFETY: the call takes a number, touches no memory of this process, and does not return.
    unsafe { libc::_exit(code.into()) }
}

/// Writes how often each branch was taken, in a program that counts that for the next builds (`.ci/counts`).
#[cfg(haypile_counts)]
fn write_counts() {
    // SAFETY: LLVM declares it so.
    unsafe extern "C" {
        fn __llvm_profile_write_file() -> std::ffi::c_int;
    }
    // SAFETY: it takes nothing, and every program that counts contains it.
    unsafe { __llvm_profile_write_file() };
}
