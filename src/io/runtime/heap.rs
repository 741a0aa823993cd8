//! How the allocator keeps memory that was freed: it counts as resident until it is given back.

/// jemalloc reads this before `main`. Free pages go back to the kernel after a second, not ten.
// SAFETY: jemalloc declares this symbol weakly, as a pointer to a C string, for programs to define.
#[used]
#[unsafe(no_mangle)]
static malloc_conf: &std::ffi::c_char = {
    const TEXT: &std::ffi::CStr = c"dirty_decay_ms:1000";
    // SAFETY: a C string has at least its end.
    unsafe { &*TEXT.as_ptr() }
};
