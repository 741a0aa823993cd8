//! The metadata row: what is stored under a key's name. Layout: FORMAT.md, "Metadata row".
//!
//! Pure encoding and decoding; does not know RocksDB.

use bytes::Bytes;
use haypile_base::knobs::Knob;
use haypile_base::limits::{GARBAGE_MIN_ELEMENTS, GARBAGE_MIN_STRING_BYTES};
use haypile_base::value::{Blob, copied};

/// Layout version, written into each row. A row with any other is an error.
pub const ROW_FORMAT: u8 = 1;

/// Longest string that is stored in the row, in bytes; longer ones are stored in pieces.
pub const STRING_INLINE_MAX_BYTES: usize = 64 * 1024;

/// Length of a piece of a long string, in bytes; only the last may be shorter. A missing piece means zeros.
pub const STRING_PIECE_BYTES: usize = 16 * 1024;

/// The data type of a key. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    String = 1,
    Hash = 2,
    List = 3,
    Set = 4,
    SortedSet = 5,
    Stream = 6,
    Json = 7,
    Bloom = 8,
}

impl Kind {
    pub const ALL: [Kind; 8] = [
        Kind::String,
        Kind::Hash,
        Kind::List,
        Kind::Set,
        Kind::SortedSet,
        Kind::Stream,
        Kind::Json,
        Kind::Bloom,
    ];

    /// Redis's name of the type, as TYPE returns it.
    pub fn name(self) -> &'static str {
        match self {
            Kind::String => "string",
            Kind::Hash => "hash",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
            Kind::Json => "ReJSON-RL",
            Kind::Bloom => "MBbloom--",
        }
    }

    /// Whether a client means this type by a name, which may be in any case.
    pub fn is_named(self, name: &[u8]) -> bool {
        name.eq_ignore_ascii_case(self.name().as_bytes())
    }

    fn from_byte(byte: u8) -> Option<Kind> {
        // `ALL` is in the order of the numbers.
        Kind::ALL.get(usize::from(byte).wrapping_sub(1)).copied()
    }
}

/// Identifies one generation of a key's elements; a new value gets a new version. Consists of the index of the
/// slot's record (48 bits) and a counter within the command (16 bits).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u64);

impl Version {
    /// The bit of the counter that is set if the elements were logged before their row.
    pub(super) const UNPREPARED: u64 = 1 << 15;

    /// Internal: see `tx/unprepared.rs`. A command that makes very many values of one key reaches such versions too.
    #[doc(hidden)]
    #[inline]
    pub fn is_unprepared(self) -> bool {
        self.0 & Version::UNPREPARED != 0
    }

    /// Internal: the slot's next index when the command began.
    #[doc(hidden)]
    pub fn index(self) -> u64 {
        self.0 >> u16::BITS
    }
}

/// Where a row's value is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The whole value.
    Inline(Blob),
    /// A string of `len` bytes in pieces under `version`.
    Pieces { version: Version, len: u64 },
    /// A collection of `count` elements, stored under `version`.
    Elements { version: Version, count: u64, extra: Extra },
}

/// What the row of a collection stores beside the count, by type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extra {
    /// Sets and sorted sets.
    None,
    /// The number for the next value that is stored in pieces.
    Hash {
        next_piece: u64,
    },
    List(ListEnds),
    Stream(Box<StreamHead>),
    /// JSON documents, Bloom filters and sorted sets in pages: the rest of the row, which only their code reads.
    Header(Bytes),
}

/// The first and the last chunk of a list. Their items are counted here, those of all other chunks in the
/// counted buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListEnds {
    pub next_piece: u64,
    /// Positions of the first and the last chunk; equal if the list has one chunk.
    pub first: u64,
    pub last: u64,
    /// Items in the first chunk, and in the last one if that is a different chunk.
    pub first_items: u64,
    pub last_items: u64,
}

/// A stream entry's id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// Milliseconds since the epoch, unless a client chose the id.
    pub ms: u64,
    pub seq: u64,
}

impl StreamId {
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, seq: number as u64 }
    }

    fn number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    pub fn from_be_bytes(bytes: [u8; 16]) -> StreamId {
        StreamId::from_number(u128::from_be_bytes(bytes))
    }

    /// Big-endian, so that the bytes sort as the ids do.
    pub fn to_be_bytes(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }

    pub fn next(self) -> Option<StreamId> {
        self.number().checked_add(1).map(StreamId::from_number)
    }

    pub fn previous(self) -> Option<StreamId> {
        self.number().checked_sub(1).map(StreamId::from_number)
    }
}

impl std::fmt::Display for StreamId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// The metadata of a stream, which is known without reading entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamHead {
    pub next_piece: u64,
    /// Id of the first entry; zero if there is none. Saves walking over trimmed entries.
    pub first_id: StreamId,
    /// The greatest id ever added.
    pub last_id: StreamId,
    /// The greatest id that XDEL has deleted; zero if none.
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
    pub groups: u64,
}

/// The part of a value's Redis encoding (OBJECT ENCODING) that depends on its history and cannot be derived
/// from the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Plain,
    /// Strings: never encoded as `int`, whatever the bytes look like.
    Text,
    /// Strings: always `raw`. Collections: no longer in Redis's compact encoding.
    Raw,
}

/// A key's row, decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub kind: Kind,
    pub form: Form,
    /// Expiry time, in milliseconds since the epoch; from then on the key does not exist.
    pub expire_ms: Option<u64>,
    /// The earliest expiry time of a hash's fields, if any field has one.
    pub field_expire_ms: Option<u64>,
    pub body: Body,
}

const FLAG_EXPIRES: u8 = 1;
const FLAG_RAW: u8 = 2;
const FLAG_FIELDS_EXPIRE: u8 = 4;
const FLAG_TEXT: u8 = 8;
const ENCODING_INLINE: u8 = 0;
const ENCODING_PIECES: u8 = 1;
const ENCODING_ELEMENTS: u8 = 2;
const ENCODING_PAGES: u8 = 3;

/// The first byte of the sub of a sorted set's page. No other type uses it.
pub const PAGE_TAG: u8 = 125;
/// Added to a page's number in the index if that has pending members for it.
pub const PAGE_HAS_PENDING: u16 = 1 << 15;
/// The same for the effects that say which members a change of pages has added and removed. They are for the readers of
/// the log, and are never stored.
pub const LOG_ONLY_TAG: u8 = 126;

/// What can be decoded of a row without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowHead {
    pub kind: Kind,
    pub expire_ms: Option<u64>,
}

/// The fields of a row before its body.
struct Head {
    kind: Kind,
    form: Form,
    expire_ms: Option<u64>,
    field_expire_ms: Option<u64>,
    encoding: u8,
}

impl Row {
    /// A row without expiry.
    pub fn new(kind: Kind, body: Body) -> Row {
        Row { kind, form: Form::Plain, expire_ms: None, field_expire_ms: None, body }
    }

    /// A string without expiry, stored in its row.
    pub fn string(value: impl Into<Blob>) -> Row {
        Row::new(Kind::String, Body::Inline(value.into()))
    }

    pub fn expired(&self, now_ms: u64) -> bool {
        self.expire_ms.is_some_and(|at| at <= now_ms)
    }

    /// The version of its elements, if the value is stored in elements or pieces.
    pub fn version(&self) -> Option<Version> {
        match self.body {
            Body::Inline(_) => None,
            Body::Pieces { version, .. } | Body::Elements { version, .. } => Some(version),
        }
    }

    /// Whether it is a sorted set in pages.
    #[inline]
    pub fn has_pages(&self) -> bool {
        self.kind == Kind::SortedSet && matches!(self.body, Body::Elements { extra: Extra::Header(_), .. })
    }

    /// The version of its elements, if they are so many that their space should be freed soon after they die.
    pub fn large_version(&self) -> Option<Version> {
        match self.body {
            Body::Elements { version, count, .. }
                if count > Knob::GarbageElements.lower(GARBAGE_MIN_ELEMENTS) =>
            {
                Some(version)
            }
            Body::Pieces { version, len } if len > GARBAGE_MIN_STRING_BYTES => Some(version),
            _ => None,
        }
    }

    /// Size of the value that the row holds, in bytes, for the size limits of caches.
    pub fn weight(&self) -> usize {
        match &self.body {
            Body::Inline(value) => value.len(),
            Body::Elements { extra: Extra::Stream(_), .. } => size_of::<StreamHead>(),
            Body::Elements { extra: Extra::Header(header), .. } => header.len(),
            Body::Pieces { .. } | Body::Elements { .. } => 0,
        }
    }

    pub fn encode_into(&self, out: &mut Vec<u8>) {
        let encoding = match self.body {
            Body::Inline(_) => ENCODING_INLINE,
            Body::Pieces { .. } => ENCODING_PIECES,
            Body::Elements { .. } if self.has_pages() => ENCODING_PAGES,
            Body::Elements { .. } => ENCODING_ELEMENTS,
        };
        let mut flags = 0;
        if self.expire_ms.is_some() {
            flags |= FLAG_EXPIRES;
        }
        if self.field_expire_ms.is_some() {
            flags |= FLAG_FIELDS_EXPIRE;
        }
        flags |= match self.form {
            Form::Plain => 0,
            Form::Text => FLAG_TEXT,
            Form::Raw => FLAG_RAW,
        };
        out.extend_from_slice(&[ROW_FORMAT, self.kind as u8, encoding, flags]);
        let mut number = |number: u64| out.extend_from_slice(&number.to_be_bytes());
        self.expire_ms.into_iter().chain(self.field_expire_ms).for_each(&mut number);
        match &self.body {
            Body::Inline(value) => out.extend_from_slice(value),
            Body::Pieces { version, len } => [version.0, *len].into_iter().for_each(number),
            Body::Elements { version, count, extra } => {
                [version.0, *count].into_iter().for_each(&mut number);
                extra.each(number);
                if let Extra::Header(header) = extra {
                    out.extend_from_slice(header);
                }
            }
        }
    }

    /// Fails on a layout that this program does not know. Callers must not ignore such a row.
    pub fn decode(bytes: &Bytes) -> Result<Row, RowError> {
        let (head, mut rest) = Head::decode(bytes)?;
        let Head { kind, form, expire_ms, field_expire_ms, encoding } = head;
        let body = match encoding {
            ENCODING_INLINE if kind != Kind::Stream => {
                let value = bytes.slice(bytes.len() - rest.len()..);
                // A string is read as a whole, the parts of a collection share its memory.
                Body::Inline(if kind == Kind::String { Blob::compact(value) } else { value.into() })
            }
            ENCODING_PIECES if kind == Kind::String => {
                Body::Pieces { version: Version(take_u64(&mut rest)?), len: take_u64(&mut rest)? }
            }
            ENCODING_ELEMENTS if kind != Kind::String => Body::Elements {
                version: Version(take_u64(&mut rest)?),
                count: take_u64(&mut rest)?,
                extra: Extra::decode(kind, &mut rest)?,
            },
            ENCODING_PAGES if kind == Kind::SortedSet => Body::Elements {
                version: Version(take_u64(&mut rest)?),
                count: take_u64(&mut rest)?,
                extra: pages_index(rest),
            },
            _ => return Err(RowError("unknown encoding")),
        };
        Ok(Row { kind, form, expire_ms, field_expire_ms, body })
    }

    /// Type and expiry time of a row of which only the beginning is given.
    pub fn decode_head(bytes: &[u8]) -> Result<(Kind, Option<u64>), RowError> {
        Head::decode(bytes).map(|(head, _)| (head.kind, head.expire_ms))
    }
}

impl Head {
    fn decode(bytes: &[u8]) -> Result<(Head, &[u8]), RowError> {
        let [format, kind, encoding, flags, rest @ ..] = bytes else {
            return Err(RowError("shorter than its head"));
        };
        if *format != ROW_FORMAT {
            return Err(RowError("unknown format"));
        }
        let kind = Kind::from_byte(*kind).ok_or(RowError("unknown type"))?;
        let string = kind == Kind::String;
        let form = match flags & !(FLAG_EXPIRES | FLAG_FIELDS_EXPIRE) {
            0 => Form::Plain,
            FLAG_TEXT if string => Form::Text,
            FLAG_RAW => Form::Raw,
            _ => return Err(RowError("unknown flag")),
        };
        let mut rest = rest;
        let mut number = |flag| if flags & flag == 0 { Ok(None) } else { take_u64(&mut rest).map(Some) };
        let expire_ms = number(FLAG_EXPIRES)?;
        let field_expire_ms = number(FLAG_FIELDS_EXPIRE)?;
        if field_expire_ms.is_some() && kind != Kind::Hash {
            return Err(RowError("unknown flag"));
        }
        Ok((Head { kind, form, expire_ms, field_expire_ms, encoding: *encoding }, rest))
    }
}

impl Extra {
    /// Calls `number` with each field, in the order of the layout.
    fn each(&self, mut number: impl FnMut(u64)) {
        match self {
            Extra::None | Extra::Header(_) => {}
            Extra::Hash { next_piece } => number(*next_piece),
            Extra::List(ListEnds { next_piece, first, last, first_items, last_items }) => {
                [*next_piece, *first, *last, *first_items, *last_items].into_iter().for_each(number);
            }
            Extra::Stream(head) => {
                let StreamHead { next_piece, first_id, last_id, max_deleted_id, entries_added, groups } =
                    **head;
                number(next_piece);
                for id in [first_id, last_id, max_deleted_id] {
                    [id.ms, id.seq].into_iter().for_each(&mut number);
                }
                [entries_added, groups].into_iter().for_each(number);
            }
        }
    }

    fn decode(kind: Kind, rest: &mut &[u8]) -> Result<Extra, RowError> {
        let mut number = || take_u64(rest);
        Ok(match kind {
            Kind::Set | Kind::SortedSet => Extra::None,
            Kind::Hash => Extra::Hash { next_piece: number()? },
            Kind::List => Extra::List(ListEnds {
                next_piece: number()?,
                first: number()?,
                last: number()?,
                first_items: number()?,
                last_items: number()?,
            }),
            Kind::Stream => Extra::Stream(Box::new(StreamHead {
                next_piece: number()?,
                first_id: StreamId { ms: number()?, seq: number()? },
                last_id: StreamId { ms: number()?, seq: number()? },
                max_deleted_id: StreamId { ms: number()?, seq: number()? },
                entries_added: number()?,
                groups: number()?,
            })),
            Kind::Json | Kind::Bloom => Extra::Header(copied(std::mem::take(rest))),
            Kind::String => return Err(RowError("unknown encoding")),
        })
    }
}

/// Pages that this node has not made come through here, from a log or a copy, before they are stored.
#[inline(never)]
fn pages_index(bytes: &[u8]) -> Extra {
    haypile_base::paging::note_stored();
    Extra::Header(copied(bytes))
}

fn take_u64(rest: &mut &[u8]) -> Result<u64, RowError> {
    let (head, tail) = rest.split_first_chunk::<8>().ok_or(RowError("shorter than its fields"))?;
    *rest = tail;
    Ok(u64::from_be_bytes(*head))
}

/// A row that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("metadata row: {0}")]
pub struct RowError(pub &'static str);

#[cfg(test)]
mod tests {
    use super::*;

    fn elements(kind: Kind, extra: Extra) -> Row {
        Row::new(kind, Body::Elements { version: Version(1 << 16), count: 10, extra })
    }

    #[test]
    fn rows_survive_encoding() {
        for row in [
            Row::string(Bytes::from_static(b"")),
            Row { form: Form::Raw, expire_ms: Some(u64::MAX), ..Row::string(Bytes::from_static(b"value")) },
            Row { form: Form::Text, ..Row::string(Bytes::from_static(b"3")) },
            Row::new(Kind::String, Body::Pieces { version: Version(7 << 16), len: 1 << 29 }),
            Row {
                form: Form::Raw,
                expire_ms: Some(5),
                field_expire_ms: Some(6),
                ..elements(Kind::Hash, Extra::Hash { next_piece: 9 })
            },
            elements(Kind::Set, Extra::None),
            elements(Kind::Bloom, Extra::Header(Bytes::from_static(b"header"))),
            Row::new(Kind::Json, Body::Inline(Bytes::from_static(b"{}").into())),
            elements(Kind::SortedSet, Extra::None),
            elements(Kind::SortedSet, Extra::Header(Bytes::from_static(b"index"))),
            elements(
                Kind::List,
                Extra::List(ListEnds { next_piece: 1, first: 2, last: 3, first_items: 4, last_items: 5 }),
            ),
            elements(
                Kind::Stream,
                Extra::Stream(Box::new(StreamHead {
                    next_piece: 1,
                    first_id: StreamId { ms: 2, seq: 3 },
                    last_id: StreamId { ms: 4, seq: 5 },
                    max_deleted_id: StreamId { ms: 6, seq: 7 },
                    entries_added: 8,
                    groups: 9,
                })),
            ),
        ] {
            let mut bytes = Vec::new();
            row.encode_into(&mut bytes);
            assert_eq!(Row::decode(&Bytes::from(bytes)), Ok(row));
        }
    }

    #[test]
    fn unknown_layouts_are_refused() {
        for bytes in [
            &[][..],
            &[2, 1, 0, 0],
            &[1, 9, 0, 0],
            &[1, 1, 7, 0],
            &[1, 1, 0, 0x80],
            &[1, 1, 0, 4],
            &[1, 1, 0, 10],
            &[1, 1, 1, 0, 1],
            &[1, 1, 2, 0, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1],
            &[1, 6, 0, 0],
            &[1, 3, 0, 8],
        ] {
            assert!(Row::decode(&Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}
