//! Configures how long the allocator keeps freed memory, which counts as resident until it is returned to the kernel.

use super::reaper;
use std::ptr::null_mut;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// jemalloc reads this before `main`. Free pages go back to the kernel after a second, not ten. Large blocks
/// begin at a page boundary: at a random offset, each piece of a long string would take five pages instead of four.
// SAFETY: jemalloc declares this symbol weakly, as a pointer to a C string, for programs to define.
#[used]
#[unsafe(no_mangle)]
static malloc_conf: &std::ffi::c_char = {
    const TEXT: &std::ffi::CStr = c"dirty_decay_ms:1000,cache_oblivious:false";
    // SAFETY: a C string has at least its end.
    unsafe { &*TEXT.as_ptr() }
};

/// Has the reaper return all free pages to the kernel, once it has freed what it was given before.
pub fn purge() {
    /// All shards may ask at about the same time.
    const PAUSE: Duration = Duration::from_millis(90);
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    if let Ok(mut last) = LAST.try_lock()
        && last.is_none_or(|last| last.elapsed() >= PAUSE)
    {
        *last = Some(Instant::now());
        reaper::free(Purge);
    }
}

struct Purge;

impl Drop for Purge {
    fn drop(&mut self) {
        // 4096 stands for all arenas.
        let name = c"arena.4096.purge";
        // SAFETY: this request neither reads nor writes a value.
        let error =
            unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
        assert_eq!(error, 0, "jemalloc knows the request");
    }
}
