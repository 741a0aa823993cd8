//! How much memory values take on the heap, with jemalloc's size classes.

use bytes::Bytes;
use haypile_base::util::heap::{allocated, of_value};
use haypile_storage::store::ElementKey;
use smallvec::{Array, SmallVec};

pub trait HeapBytes {
    /// The memory that this value owns beyond its own size. It takes constant time.
    fn heap_bytes(&self) -> usize;
}

/// The memory of a `SmallVec` of this length that holds up to `inline` bytes in place.
pub fn spilled_bytes(len: usize, inline: usize) -> usize {
    if len > inline { allocated(len) } else { 0 }
}

impl HeapBytes for Bytes {
    fn heap_bytes(&self) -> usize {
        of_value(self.len())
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
