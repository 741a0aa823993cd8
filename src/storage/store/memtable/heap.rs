//! The heap memory of the parts of a memtable, as jemalloc allocates it.
//!
//! Sizes depend only on lengths, never on capacities, which a copy on write may change. So what is subtracted
//! for a part is always what was added for it.

use crate::store::row::{Body, Extra, Row, StreamHead};
pub(super) use haypile_base::util::heap::{allocated, of_value};
use haypile_base::value::Blob;
use smallvec::{Array, SmallVec};

/// The block of a `triomphe::Arc<T>`.
pub(super) const fn shared<T>() -> usize {
    allocated(size_of::<usize>() + size_of::<T>())
}

/// The block of a name or sub, if it is too long to be stored in place.
#[inline]
pub(super) fn spilled<A: Array<Item = u8>>(bytes: &SmallVec<A>) -> usize {
    if bytes.len() > A::size() { allocated(bytes.len()) } else { 0 }
}

#[inline]
pub(super) fn of_row(row: &Row) -> usize {
    match &row.body {
        Body::Inline(Blob::Shared(value)) => of_value(value.len()),
        Body::Elements { extra: Extra::Stream(_), .. } => allocated(size_of::<StreamHead>()),
        Body::Elements { extra: Extra::Header(header), .. } => of_value(header.len()),
        Body::Inline(Blob::InPlace { .. }) | Body::Pieces { .. } | Body::Elements { .. } => 0,
    }
}
