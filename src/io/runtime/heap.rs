//! Configures how long the allocator keeps freed memory, which counts as resident until it is returned to the kernel.

/// jemalloc reads this before `main`. Free pages go back to the kernel after a second, not ten.
// SAFETY: jemalloc declares this symbol weakly, as a pointer to a C string, for programs to define.
#[used]
#[unsafe(no_mangle)]
static malloc_conf: &std::ffi::c_char = {
    const TEXT: &std::ffi::CStr = c"dirty_decay_ms:1000";
    // SAFETY: a C string has at least its end.
    unsafe { &*TEXT.as_ptr() }
};
