//! Asks the CPU to load memory into its cache, without stalling as a read would.
//!
//! This module holds the one instruction and its `unsafe`.

const LINE_BYTES: usize = 64;

/// Prefetches the first `bytes` of a value, or all of it if it is shorter.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T, bytes: usize) {
    let (begin, bytes) = (std::ptr::from_ref(value).cast::<u8>(), bytes.min(size_of_val(value)));
    (0..bytes).step_by(LINE_BYTES).for_each(|at| line(begin.wrapping_add(at)));
    // The value need not be aligned to a cache line.
    line(begin.wrapping_add(bytes.saturating_sub(1)));
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn line(at: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 has SSE, and a prefetch neither changes anything nor faults, whatever the address is.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(at.cast()) }
}

#[cfg(target_arch = "aarch64")]
#[inline]
fn line(at: *const u8) {
    // SAFETY: a prefetch neither changes anything nor faults, whatever the address is.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) at, options(nostack, readonly, preserves_flags))
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn line(_: *const u8) {}
