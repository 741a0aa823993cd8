//! The heap memory of the parts of a memtable, as jemalloc allocates it.
//!
//! Sizes depend only on lengths, never on capacities, which a copy on write may change. So what is subtracted
//! for a part is always what was added for it.

use crate::store::row::{Body, Extra, Row, StreamHead};
use haypile_base::value::Blob;
use smallvec::{Array, SmallVec};

/// The size class of a block. There are four for each power of two, at least 16 bytes apart.
#[inline]
pub(super) const fn allocated(bytes: usize) -> usize {
    let step = if bytes <= 128 { 16 } else { bytes.next_power_of_two() / 8 };
    (bytes + step - 1) & !(step - 1)
}

/// The block of a `triomphe::Arc<T>`.
pub(super) const fn shared<T>() -> usize {
    allocated(size_of::<usize>() + size_of::<T>())
}

/// The block of a name or sub, if it is too long to be stored in place.
#[inline]
pub(super) fn spilled<A: Array<Item = u8>>(bytes: &SmallVec<A>) -> usize {
    if bytes.len() > A::size() { allocated(bytes.len()) } else { 0 }
}

/// The blocks of a `Bytes` of this length, as `haypile_base::value::copied` makes it.
#[inline]
pub(super) fn of_value(len: usize) -> usize {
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

#[inline]
pub(super) fn of_row(row: &Row) -> usize {
    match &row.body {
        Body::Inline(Blob::Shared(value)) => of_value(value.len()),
        Body::Elements { extra: Extra::Stream(_), .. } => allocated(size_of::<StreamHead>()),
        Body::Inline(Blob::InPlace { .. }) | Body::Pieces { .. } | Body::Elements { .. } => 0,
    }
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
