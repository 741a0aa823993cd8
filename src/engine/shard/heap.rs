//! How much memory values take on the heap, with jemalloc's size classes.

use bytes::Bytes;
use haypile_storage::store::ElementKey;
use smallvec::{Array, SmallVec};

pub trait HeapBytes {
    /// The memory that this value owns beyond its own size. It takes constant time.
    fn heap_bytes(&self) -> usize;
}

/// The usable size of an allocation. There are four sizes between one power of two and the next.
pub fn size_class(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16))
}

/// The memory of an allocation. A large one begins at a random offset, and so takes one more page.
pub fn allocation_bytes(bytes: usize) -> usize {
    let class = size_class(bytes);
    if class >= 16 << 10 { class + 4096 } else { class }
}

/// The memory of a `Bytes` that `value::copied` has made.
pub fn value_bytes(len: usize) -> usize {
    /// A short value shares one of these blocks with its reference count and its length.
    const BLOCKS: [usize; 10] = [48, 64, 96, 128, 160, 192, 256, 320, 384, 512];
    const HEAD_BYTES: usize = 18;
    /// A long one has its reference count in a block of its own.
    const COUNT_BYTES: usize = 32;
    if len == 0 {
        return 0;
    }
    let block = BLOCKS.into_iter().find(|block| len + HEAD_BYTES <= *block);
    block.unwrap_or_else(|| allocation_bytes(len) + COUNT_BYTES)
}

/// The memory of a `SmallVec` of this length that holds up to `inline` bytes in place.
pub fn spilled_bytes(len: usize, inline: usize) -> usize {
    if len > inline { allocation_bytes(len) } else { 0 }
}

impl HeapBytes for Bytes {
    fn heap_bytes(&self) -> usize {
        value_bytes(self.len())
    }
}

impl<A: Array<Item = u8>> HeapBytes for SmallVec<A> {
    fn heap_bytes(&self) -> usize {
        spilled_bytes(self.len(), A::size())
    }
}

impl HeapBytes for ElementKey {
    fn heap_bytes(&self) -> usize {
        spilled_bytes(self.len(), size_of::<ElementKey>() - size_of::<usize>())
    }
}

impl<T: HeapBytes> HeapBytes for Option<T> {
    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::heap_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_up_to_their_class() {
        assert_eq!([0, 1, 100, 129, 512, 513, 9_500].map(size_class), [0, 16, 112, 160, 512, 640, 10_240]);
        assert_eq!([0, 8, 494, 500, 16_384].map(value_bytes), [0, 48, 512, 544, 20_512]);
    }
}
