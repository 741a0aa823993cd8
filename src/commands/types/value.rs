//! Values of fields, items and stream entries: stored in their element while short, in separate pieces once
//! long, and with an optional expiry time. Layout: store/FORMAT.md, "Elements of collections".
//!
//! Knows no type; the collection decides where its elements are.

use super::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::{STRING_INLINE_MAX_BYTES, STRING_PIECE_BYTES, Version};
use haypile_storage::store::tx::{KeyRef, NewValue, Sub, Tx};

const TAG_PIECE: u8 = 127;
const FLAG_EXPIRES: u8 = 1;
const FLAG_PIECES: u8 = 2;
/// Like for long strings: a value of a MiB exceeds a turn's steps.
const STEPS_PER_PIECE: u32 = 32;

/// Longest value that is stored in its element, bytes.
pub const VALUE_INLINE_MAX_BYTES: usize = STRING_INLINE_MAX_BYTES;

/// The key and version under which a value's pieces are stored.
pub struct PieceLocation<'k, 'n> {
    pub key: KeyRef<'k>,
    pub version: Version,
    /// The number for the next value in pieces; the row stores it.
    pub next_piece: &'n mut u64,
}

/// A decoded element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored<'b> {
    pub expire_ms: Option<u64>,
    content: Content<'b>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content<'b> {
    Inline(&'b [u8]),
    Pieces { id: u64, len: u64 },
}

impl<'b> Stored<'b> {
    pub fn decode(stored: &'b [u8]) -> Result<Stored<'b>, Stop> {
        let mut packed = Packed(stored);
        let [flags] = packed.array()?;
        if flags & !(FLAG_EXPIRES | FLAG_PIECES) != 0 {
            return Err(damaged());
        }
        let expire_ms = if flags & FLAG_EXPIRES != 0 { Some(packed.u64()?) } else { None };
        let content = match flags & FLAG_PIECES {
            0 => Content::Inline(packed.0),
            _ => Content::Pieces { id: packed.u64()?, len: packed.u64()? },
        };
        Ok(Stored { expire_ms, content })
    }

    /// Whether the value is not expired.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.expire_ms.is_none_or(|at| at > now_ms)
    }

    /// Encodes the same value with another expiry time.
    pub fn with_expiry(&self, expire_ms: Option<u64>, out: &mut Vec<u8>) {
        match self.content {
            Content::Inline(bytes) => encode_short(bytes, expire_ms, out),
            Content::Pieces { id, len } => encode_pieces(id, len, expire_ms, out),
        }
    }

    pub fn len(&self) -> u64 {
        match self.content {
            Content::Inline(bytes) => bytes.len() as u64,
            Content::Pieces { len, .. } => len,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value, if it is stored in its element.
    pub fn inline(&self) -> Option<&'b [u8]> {
        match self.content {
            Content::Inline(bytes) => Some(bytes),
            Content::Pieces { .. } => None,
        }
    }

    /// The whole value. `version` is `None` for a collection in its row, which has no pieces.
    pub fn read(&self, tx: &mut Tx<'_>, key: KeyRef<'_>, version: Option<Version>) -> Result<Bytes, Stop> {
        let (id, len) = match self.content {
            Content::Inline(bytes) => return Ok(Bytes::copy_from_slice(bytes)),
            Content::Pieces { id, len } => (id, len),
        };
        let version = version.ok_or_else(damaged)?;
        tx.spend(pieces(len).saturating_mul(STEPS_PER_PIECE))?;
        let mut value = Vec::with_capacity(usize::try_from(len).map_err(|_| damaged())?);
        tx.for_each_together(0..pieces(len), |tx, piece| {
            value.extend_from_slice(&tx.element(key, version, &sub(id, piece))?.ok_or_else(damaged)?);
            Ok(())
        })?;
        if value.len() as u64 == len { Ok(value.into()) } else { Err(damaged()) }
    }

    /// Deletes the pieces of the value. To be called before its element is deleted or replaced.
    pub fn delete_pieces(
        &self,
        tx: &mut Tx<'_>,
        key: KeyRef<'_>,
        version: Option<Version>,
    ) -> Result<(), Stop> {
        let Content::Pieces { id, len } = self.content else { return Ok(()) };
        let version = version.ok_or_else(damaged)?;
        tx.spend(pieces(len))?;
        for piece in 0..pieces(len) {
            tx.put_element(key, version, &sub(id, piece), None);
        }
        Ok(())
    }
}

/// Appends the encoding of a value of at most `VALUE_INLINE_MAX_BYTES`.
#[inline]
pub fn encode_short(value: &[u8], expire_ms: Option<u64>, out: &mut Vec<u8>) {
    assert!(value.len() <= VALUE_INLINE_MAX_BYTES, "a long value has pieces");
    head(0, expire_ms, out);
    out.extend_from_slice(value);
}

/// Length of such an encoding without an expiry time.
pub fn short_len(value: &[u8]) -> usize {
    value.len() + 1
}

/// Appends the encoding of a value; stores the pieces of a long one.
pub fn encode(
    tx: &mut Tx<'_>,
    place: &mut PieceLocation<'_, '_>,
    value: &[u8],
    expire_ms: Option<u64>,
    out: &mut Vec<u8>,
) -> Result<(), Stop> {
    if value.len() <= VALUE_INLINE_MAX_BYTES {
        encode_short(value, expire_ms, out);
        return Ok(());
    }
    let (id, len) = (*place.next_piece, value.len() as u64);
    *place.next_piece += 1;
    tx.spend(pieces(len).saturating_mul(STEPS_PER_PIECE))?;
    for (piece, bytes) in (0..).zip(value.chunks(STRING_PIECE_BYTES)) {
        let bytes = Bytes::copy_from_slice(bytes);
        tx.put_element(place.key, place.version, &sub(id, piece), Some(bytes));
    }
    encode_pieces(id, len, expire_ms, out);
    Ok(())
}

/// As `encode`, for a long value in a new collection. Returns the encoding.
pub(super) fn put_pieces(collection: &mut NewValue, id: u64, value: &[u8]) -> Result<Vec<u8>, Stop> {
    for (piece, bytes) in (0..).zip(value.chunks(STRING_PIECE_BYTES)) {
        collection.put(&sub(id, piece), Bytes::copy_from_slice(bytes))?;
    }
    let mut encoded = Vec::new();
    encode_pieces(id, value.len() as u64, None, &mut encoded);
    Ok(encoded)
}

fn encode_pieces(id: u64, len: u64, expire_ms: Option<u64>, out: &mut Vec<u8>) {
    head(FLAG_PIECES, expire_ms, out);
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(&len.to_be_bytes());
}

fn head(flags: u8, expire_ms: Option<u64>, out: &mut Vec<u8>) {
    out.push(flags | if expire_ms.is_some() { FLAG_EXPIRES } else { 0 });
    if let Some(expire_ms) = expire_ms {
        out.extend_from_slice(&expire_ms.to_be_bytes());
    }
}

fn pieces(len: u64) -> u32 {
    u32::try_from(len.div_ceil(STRING_PIECE_BYTES as u64)).unwrap_or(u32::MAX)
}

fn sub(id: u64, piece: u32) -> Sub {
    let mut sub = Sub::from_slice(&[TAG_PIECE]);
    sub.extend_from_slice(&id.to_be_bytes());
    sub.extend_from_slice(&piece.to_be_bytes());
    sub
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::tx::testing::{Memory, scope};

    #[test]
    fn values_of_all_lengths_come_back_and_leave_nothing_behind() {
        for len in [0, 1, VALUE_INLINE_MAX_BYTES, VALUE_INLINE_MAX_BYTES + 1, 5 * STRING_PIECE_BYTES] {
            for expire_ms in [None, Some(77)] {
                let value: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
                let (mut memory, mut stored, mut next_piece) = (Memory::default(), Vec::new(), 3);
                let version = Version(1 << 16);
                let work = |tx: &mut Tx<'_>| {
                    let mut place = PieceLocation { key: tx.key(b"k"), version, next_piece: &mut next_piece };
                    encode(tx, &mut place, &value, expire_ms, &mut stored)
                };
                memory.run(scope(), work).0.unwrap();
                let decoded = Stored::decode(&stored).unwrap();
                assert_eq!((decoded.expire_ms, decoded.len()), (expire_ms, len as u64));
                assert_eq!(next_piece, if len > VALUE_INLINE_MAX_BYTES { 4 } else { 3 });
                let read = |tx: &mut Tx<'_>| decoded.read(tx, tx.key(b"k"), Some(version));
                assert_eq!(memory.run(scope(), read).0.unwrap(), value);
                let delete_pieces = |tx: &mut Tx<'_>| decoded.delete_pieces(tx, tx.key(b"k"), Some(version));
                memory.run(scope(), delete_pieces).0.unwrap();
                assert!(memory.elements.is_empty());
            }
        }
    }

    #[test]
    fn what_cannot_be_a_value_is_refused() {
        for stored in [&[][..], &[4], &[1, 0], &[2, 0, 0, 0, 0, 0, 0, 0, 0]] {
            assert!(Stored::decode(stored).is_err(), "{stored:?}");
        }
    }
}
