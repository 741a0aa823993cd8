//! The prepare records and decisions of distributed transactions. They are string rows under reserved names, so they are
//! replicated, moved and backed up with their slot like any key, but no scan of keys shows them. FORMAT.md, "Records of
//! distributed transactions", has the layout. The markers of unprepared elements and the rows of a standby cluster
//! have such names too.

use super::row::{Body, Row};
use bytes::Bytes;
use haypile_base::slot::{Slot, SlotHash};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64;

pub(super) const PREFIX: &[u8; 10] = b"\xff\xfehaypile{";
pub(super) const BEHIND_PREFIX: &[u8; 10] = b"\xff\xfehaypile|";
const TAG_BYTES: usize = 6;
const NAME_BYTES: usize = PREFIX.len() + TAG_BYTES + 1 + size_of::<u64>() + size_of::<u16>();

/// A record that is longer than a row has several parts. These are the numbers of the first ones.
pub const PREPARE: u16 = 0;
pub const DECISION: u16 = 1 << 15;
const MARKER: u16 = u16::MAX;
/// Internal: the part number of the rows in which a standby cluster keeps what it has of its source.
#[doc(hidden)]
pub const STANDBY: u16 = MARKER - 1;

/// Whether this is the name of a prepare record or a decision.
#[inline]
pub fn is_record(name: &[u8]) -> bool {
    name.len() == NAME_BYTES && name.starts_with(PREFIX)
}

/// Internal: whether this row keeps the unprepared elements of a key. See `Marker`.
#[doc(hidden)]
#[inline]
pub fn is_marker(name: &[u8]) -> bool {
    is_record(name) && name.ends_with(&MARKER.to_be_bytes())
}

/// Internal.
#[doc(hidden)]
#[inline]
pub fn is_of_standby(name: &[u8]) -> bool {
    is_record(name) && name.ends_with(&STANDBY.to_be_bytes())
}

/// Internal: like `is_record`, without the other rows that have such names.
#[doc(hidden)]
#[inline]
pub fn is_of_transaction(name: &[u8]) -> bool {
    parse_name(name).is_some_and(|(_, part)| part < STANDBY)
}

/// Internal: the value of a marker.
#[doc(hidden)]
pub struct Marker<'r> {
    /// The upper 48 bits of the versions that it keeps. A later command on the key replaces the marker, so that the
    /// values of earlier ones can go.
    pub index: u64,
    pub key: &'r [u8],
}

impl Marker<'_> {
    pub fn of<'r>(name: &[u8], row: &'r Row) -> Option<Marker<'r>> {
        let Body::Inline(value) = &row.body else { return None };
        let (index, key) = value.split_first_chunk().filter(|_| is_marker(name))?;
        Some(Marker { index: u64::from_be_bytes(*index), key })
    }

    pub(super) fn row(&self, now_ms: u64) -> Row {
        Row { expire_ms: Some(now_ms.max(1)), ..Row::string([&self.index.to_be_bytes(), self.key].concat()) }
    }

    /// Earlier releases would remove the elements that a marker keeps, so the stores get a format that they refuse.
    pub fn note_stored() {
        HAS_STORED_MARKER.store(true, Relaxed);
    }
}

static HAS_STORED_MARKER: AtomicBool = AtomicBool::new(false);

pub(super) fn has_stored_marker() -> bool {
    HAS_STORED_MARKER.load(Relaxed)
}

pub(super) fn marker_of(hash: SlotHash, slot: Slot, key: &[u8]) -> Bytes {
    RecordNames::default().name(hash, slot, xxh3_64(key), MARKER)
}

pub(super) fn is_marker_of(name: &[u8], key: &[u8]) -> bool {
    parse_name(name) == Some((xxh3_64(key), MARKER))
}

/// The id of the transaction and the part number in the name of a record.
pub fn parse_name(name: &[u8]) -> Option<(u64, u16)> {
    let (rest, part) = name.split_last_chunk().filter(|_| is_record(name))?;
    Some((u64::from_be_bytes(*rest.last_chunk()?), u16::from_be_bytes(*part)))
}

/// Makes the names of records. Each has a hash tag that puts it into its slot.
#[derive(Default)]
pub struct RecordNames {
    /// For each hash that has been used: the tags, by slot.
    tags: Vec<(SlotHash, Box<[[u8; TAG_BYTES]]>)>,
}

impl RecordNames {
    pub fn name(&mut self, hash: SlotHash, slot: Slot, id: u64, part: u16) -> Bytes {
        let known = self.tags.iter().position(|(of, _)| *of == hash).unwrap_or_else(|| {
            self.tags.push((hash, tags_of(hash)));
            self.tags.len() - 1
        });
        let tag = &self.tags[known].1[usize::from(slot.0)];
        [&PREFIX[..], tag, b"}", &id.to_be_bytes(), &part.to_be_bytes()].concat().into()
    }
}

/// For each slot, the lowest number of six hexadecimal digits that lies in it.
fn tags_of(hash: SlotHash) -> Box<[[u8; TAG_BYTES]]> {
    const UNKNOWN: [u8; TAG_BYTES] = [0; TAG_BYTES];
    let mut tags: Box<[_]> = (0..hash.slots()).map(|_| UNKNOWN).collect();
    let mut missing = tags.len();
    for number in 0..1_usize << (4 * TAG_BYTES) {
        let tag = std::array::from_fn(|at| b"0123456789abcdef"[number >> (4 * (TAG_BYTES - 1 - at)) & 15]);
        let known = &mut tags[usize::from(hash.slot_of(&tag).0)];
        if *known == UNKNOWN {
            (*known, missing) = (tag, missing - 1);
        }
        if missing == 0 {
            return tags;
        }
    }
    unreachable!("there are 256 tags for each slot")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_lies_in_its_slot_and_gives_back_its_id() {
        let mut names = RecordNames::default();
        for hash in [SlotHash::Crc16, SlotHash::Crc32 { slots: 1 }, SlotHash::Crc32 { slots: 16_384 }] {
            for slot in (0..hash.slots()).map(Slot) {
                // The id has braces, which must not count as a tag.
                let id = u64::from_be_bytes(*b"{a}{b}{}");
                let name = names.name(hash, slot, id, slot.0);
                assert_eq!((hash.slot_of(&name), parse_name(&name)), (slot, Some((id, slot.0))));
            }
        }
        assert_eq!(parse_name(&[b'x'; NAME_BYTES]), None);
    }

    #[test]
    fn names_never_change() {
        let name = RecordNames::default().name(SlotHash::Crc32 { slots: 1 }, Slot(0), 7, PREPARE);
        assert_eq!(name, b"\xff\xfehaypile{000000}\0\0\0\0\0\0\0\x07\0\0"[..]);
    }
}
