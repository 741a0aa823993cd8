//! Small, self-contained helpers that several crates use.

pub mod atomic_file;
#[doc(hidden)]
pub mod damage;
pub mod denied;
pub mod entropy;
pub mod exit;
pub mod fast_paths;
#[doc(hidden)]
pub mod files;
pub mod heap;
pub mod hit_rate;
pub mod latest;
pub mod progress;
pub mod secret;
#[doc(hidden)]
pub mod time_slice;
pub mod versioned;
pub mod yielding;

use std::borrow::Cow;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning, so the data must be consistent between any two statements.
#[doc(hidden)]
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Text as Redis's C code reads it: the bytes before the first zero byte.
pub fn until_zero(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// An argument as Redis quotes it in an error. Line ends are replaced when the error is encoded.
#[doc(hidden)]
pub fn quoted(arg: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(until_zero(arg))
}
