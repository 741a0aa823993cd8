//! What the files of rows and elements may have under a key: its entry, a reference to a blob, or a void entry. "Blobs"
//! in FORMAT.md has the layout, and `lookup.rs` turns each of them into the entry.

use super::row::STRING_PIECE_BYTES;
use std::borrow::Cow;

/// Too long for a piece, and no row or other element begins with such bytes.
static VOID: [u8; STRING_PIECE_BYTES + 1] = [u8::MAX; STRING_PIECE_BYTES + 1];
/// A reference begins with this and the number of a flush.
const MARK: &[u8; 16] = b"\xff\xfehaypile.blob\xfe\xff";
/// In place of that number: an entry follows, which happens to begin with `MARK`.
const ESCAPED: u64 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stored<'s> {
    Entry(&'s [u8]),
    Reference(Reference<'s>),
    /// It means the same as a tombstone: see `operand.rs`.
    Void,
}

/// The entry is the blob that this flush has written for the key, with the merge operand applied unless that is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reference<'s> {
    pub flush: u64,
    pub operand: &'s [u8],
}

impl<'s> Stored<'s> {
    pub fn decode(bytes: &'s [u8]) -> Stored<'s> {
        match bytes.strip_prefix(MARK).and_then(<[u8]>::split_first_chunk) {
            None if is_void(bytes) => Stored::Void,
            None => Stored::Entry(bytes),
            Some((number, rest)) => match u64::from_be_bytes(*number) {
                ESCAPED => Stored::Entry(rest),
                flush => Stored::Reference(Reference { flush, operand: rest }),
            },
        }
    }

    pub fn encode(self) -> Cow<'s, [u8]> {
        let marked = |number: u64, rest: &[u8]| [MARK, &number.to_be_bytes()[..], rest].concat().into();
        match self {
            Stored::Entry(entry) if entry.starts_with(MARK) => marked(ESCAPED, entry),
            Stored::Entry(entry) => entry.into(),
            Stored::Reference(Reference { flush, operand }) => marked(flush, operand),
            Stored::Void => Cow::Borrowed(&VOID),
        }
    }

    pub fn refers_to(self, flush: u64) -> bool {
        matches!(self, Stored::Reference(reference) if reference.flush == flush)
    }
}

/// Whether these bytes are the entry itself.
#[inline]
pub(super) fn is_plain(bytes: &[u8]) -> bool {
    !bytes.starts_with(MARK) && !is_void(bytes)
}

#[inline]
pub(super) fn is_void(bytes: &[u8]) -> bool {
    bytes == VOID
}
