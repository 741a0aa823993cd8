//! How much memory jemalloc takes for an allocation, and how much the process has.

/// The size class of a block. There are four for each power of two, at least 16 bytes apart.
#[inline]
pub const fn allocated(bytes: usize) -> usize {
    let step = if bytes <= 128 { 16 } else { bytes.next_power_of_two() / 8 };
    (bytes + step - 1) & !(step - 1)
}

/// The blocks of a `Bytes` of this length, as `value::copied` makes it.
#[inline]
pub fn of_value(len: usize) -> usize {
    /// The reference count and the length, which a short value has in its own block.
    const HEAD_BYTES: usize = 18;
    /// The block with the reference count of a long value.
    const COUNT_BYTES: usize = 32;
    match len + HEAD_BYTES {
        HEAD_BYTES => 0,
        block @ ..=64 => allocated(block).max(48),
        block @ ..=192 => block.next_multiple_of(32),
        block @ ..=384 => block.next_multiple_of(64),
        ..=512 => 512,
        _ => allocated(len) + COUNT_BYTES,
    }
}

/// Resident memory of the process, bytes. None if /proc cannot be read.
pub fn resident_bytes() -> Option<u64> {
    let pages: u64 = std::fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_up_to_size_classes() {
        assert_eq!(
            [0, 16, 17, 128, 129, 256, 257, 1_736, 16_384, 16_385].map(allocated),
            [0, 16, 32, 128, 160, 256, 320, 1_792, 16_384, 20_480]
        );
        assert_eq!([0, 1, 30, 31, 47, 175, 494, 495].map(of_value), [0, 48, 48, 64, 96, 256, 512, 544]);
    }
}
