//! Has the CPU bring memory into its cache, without waiting for it as a read would.
//!
//! Contains one instruction and its `unsafe`. Must not know what is in that memory.

const LINE_BYTES: usize = 64;

/// The first bytes of a value, or all if it has fewer.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T, bytes: usize) {
    let (begin, bytes) = (std::ptr::from_ref(value).cast::<u8>(), bytes.min(size_of_val(value)));
    (0..bytes).step_by(LINE_BYTES).for_each(|at| line(begin.wrapping_add(at)));
    // It need not begin where a line does.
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
