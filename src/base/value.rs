//! Compact in-memory values, which make short ones cheap.
//!
//! An ordinary `Bytes` keeps its reference count in a separate heap block. Reading a value that is not in the
//! CPU's caches then causes two cache misses, and each write allocates twice. `Blob` stores a short value
//! inline, and `copied` stores longer ones together with their reference count.

use bytes::Bytes;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, Range};

/// The longest value that a `Blob` has in place: a UUID as text fits. No row grows by it.
const IN_PLACE_MAX_BYTES: usize = 38;

/// A value that is copied at little cost: in place while it is short, else shared.
#[derive(Clone)]
pub enum Blob {
    InPlace { len: u8, bytes: [u8; IN_PLACE_MAX_BYTES] },
    Shared(Bytes),
}

impl Blob {
    pub const EMPTY: Blob = Blob::InPlace { len: 0, bytes: [0; IN_PLACE_MAX_BYTES] };

    /// Copies `value`, to be kept for long.
    #[inline]
    pub fn copied(value: &[u8]) -> Blob {
        Blob::in_place(value).unwrap_or_else(|| Blob::Shared(copied(value)))
    }

    /// Takes over `value`, unless it is short.
    pub fn compact(value: Bytes) -> Blob {
        Blob::in_place(&value).unwrap_or(Blob::Shared(value))
    }

    #[inline]
    fn in_place(value: &[u8]) -> Option<Blob> {
        let mut bytes = [0; IN_PLACE_MAX_BYTES];
        bytes.get_mut(..value.len())?.copy_from_slice(value);
        Some(Blob::InPlace { len: value.len() as u8, bytes })
    }

    pub fn to_bytes(&self) -> Bytes {
        match self {
            Blob::InPlace { .. } => copied(self),
            Blob::Shared(bytes) => bytes.clone(),
        }
    }

    /// A part of this value, given by a reference into it.
    pub fn slice_ref(&self, part: &[u8]) -> Bytes {
        match self {
            Blob::InPlace { .. } => copied(part),
            Blob::Shared(bytes) => bytes.slice_ref(part),
        }
    }

    pub fn slice(&self, range: Range<usize>) -> Blob {
        match self {
            Blob::Shared(bytes) => Blob::Shared(bytes.slice(range)),
            Blob::InPlace { .. } => Blob::copied(&self[range]),
        }
    }
}

impl Deref for Blob {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Blob::InPlace { len, bytes } => &bytes[..usize::from(*len)],
            Blob::Shared(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for Blob {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Blob {
    #[inline]
    fn eq(&self, other: &T) -> bool {
        self[..] == *other.as_ref()
    }
}

impl Eq for Blob {}

impl Hash for Blob {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self[..].hash(state);
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "b\"{}\"", self.escape_ascii())
    }
}

impl From<Bytes> for Blob {
    fn from(bytes: Bytes) -> Blob {
        Blob::Shared(bytes)
    }
}

impl From<Vec<u8>> for Blob {
    fn from(bytes: Vec<u8>) -> Blob {
        Blob::in_place(&bytes).unwrap_or_else(|| Blob::Shared(bytes.into()))
    }
}

impl From<String> for Blob {
    fn from(text: String) -> Blob {
        text.into_bytes().into()
    }
}

impl From<&'static str> for Blob {
    fn from(text: &'static str) -> Blob {
        Blob::Shared(Bytes::from_static(text.as_bytes()))
    }
}

/// What `Bytes::from_owner` stores before the value: the reference count and how to free it.
const HEAD_BYTES: usize = 16;

struct Short<const CAPACITY: usize> {
    len: u16,
    bytes: [u8; CAPACITY],
}

impl<const CAPACITY: usize> Short<CAPACITY> {
    fn filled(len: usize, fill: impl FnOnce(&mut [u8])) -> Bytes {
        let mut short = Short { len: len as u16, bytes: [0; CAPACITY] };
        fill(&mut short.bytes[..len]);
        Bytes::from_owner(short)
    }
}

impl<const CAPACITY: usize> AsRef<[u8]> for Short<CAPACITY> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

/// Number of value bytes that fit into a heap block of this size.
const fn capacity(block_bytes: usize) -> usize {
    block_bytes - HEAD_BYTES - size_of::<u16>()
}

/// The longest value that is stored with its reference count. Copying longer ones through the stack costs more than it
/// saves.
const LAST: usize = capacity(512);

/// As `copied`, but takes ownership, so that a long value need not be copied.
pub fn compact(value: Vec<u8>) -> Bytes {
    if value.len() <= LAST { copied(&value) } else { value.into() }
}

/// Copies `value`. Long ones become an ordinary `Bytes`.
pub fn copied(value: &[u8]) -> Bytes {
    if value.len() > LAST {
        return Bytes::copy_from_slice(value);
    }
    filled(value.len(), |copy| copy.copy_from_slice(value))
}

/// As `copied`, for the concatenation of these parts.
pub fn joined(parts: &[&[u8]]) -> Bytes {
    filled(parts.iter().map(|part| part.len()).sum(), |mut rest| {
        for part in parts {
            let (copy, behind) = rest.split_at_mut(part.len());
            copy.copy_from_slice(part);
            rest = behind;
        }
    })
}

#[inline]
fn filled(len: usize, fill: impl FnOnce(&mut [u8])) -> Bytes {
    // The allocator's size classes, so that no memory is wasted.
    match len {
        0 => Bytes::new(),
        len if len <= capacity(48) => Short::<{ capacity(48) }>::filled(len, fill),
        len if len <= capacity(64) => Short::<{ capacity(64) }>::filled(len, fill),
        len if len <= capacity(96) => Short::<{ capacity(96) }>::filled(len, fill),
        len if len <= capacity(128) => Short::<{ capacity(128) }>::filled(len, fill),
        len if len <= capacity(160) => Short::<{ capacity(160) }>::filled(len, fill),
        len if len <= capacity(192) => Short::<{ capacity(192) }>::filled(len, fill),
        len if len <= capacity(256) => Short::<{ capacity(256) }>::filled(len, fill),
        len if len <= capacity(320) => Short::<{ capacity(320) }>::filled(len, fill),
        len if len <= capacity(384) => Short::<{ capacity(384) }>::filled(len, fill),
        len if len <= LAST => Short::<LAST>::filled(len, fill),
        _ => {
            let mut long = vec![0; len];
            fill(&mut long);
            long.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_equal_at_every_length() {
        for len in 0..600 {
            let value: Vec<u8> = (0..len).map(|at| (at * 7) as u8).collect();
            let copy = copied(&value);
            assert_eq!(copy, value);
            assert_eq!(copy.slice(len / 2..), value[len / 2..]);
            assert_eq!(joined(&[&value[..len / 3], b"", &value[len / 3..]]), value);
            let blob = Blob::copied(&value);
            assert_eq!((&blob[..], blob.to_bytes(), &blob), (&value[..], copy, &Blob::from(value.clone())));
            assert_eq!(blob.slice(len / 3..len)[..], value[len / 3..]);
        }
    }
}
