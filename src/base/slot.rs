//! The types for slots, tables, shards and cores, and the two hash functions from keys to slots. Where slots
//! are placed is decided elsewhere.

pub mod assignment;
pub mod copies;
pub mod set;

use crc::{CRC_16_XMODEM, Crc, Table};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// A hash bucket of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u16);

/// A namespace of keys: a numbered database in classic mode, a table in sharding mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableId(pub u32);

/// A storage partition of this node: one RocksDB and one binlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// A pinned executor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

/// Number of slots of Redis Cluster, which its clients have built in.
pub const CLUSTER_SLOTS: u16 = 16384;

/// How a table turns a key into a slot; fixed when the table is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotHash {
    /// zlib's crc32 modulo the table's slot count (Pika, Codis).
    Crc32 { slots: u16 },
    /// Redis Cluster's crc16 modulo 16384.
    Crc16,
}

static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

impl SlotHash {
    /// By its name as it is stored: `crc32` or `crc16`.
    pub fn named(name: &str, slots: u16) -> SlotHash {
        if name == "crc16" { SlotHash::Crc16 } else { SlotHash::Crc32 { slots } }
    }

    pub fn slots(self) -> u16 {
        match self {
            SlotHash::Crc32 { slots } => slots,
            SlotHash::Crc16 => CLUSTER_SLOTS,
        }
    }

    /// The numbers of slots that a table may have on a node with this hash. The placement covers no more slots.
    pub fn slots_of_a_table(self) -> RangeInclusive<u16> {
        match self {
            SlotHash::Crc32 { slots } => 1..=slots,
            SlotHash::Crc16 => CLUSTER_SLOTS..=CLUSTER_SLOTS,
        }
    }

    pub fn slot_of(self, key: &[u8]) -> Slot {
        match self {
            SlotHash::Crc32 { slots } => Slot((crc32fast::hash(codis_tag(key)) % u32::from(slots)) as u16),
            SlotHash::Crc16 => Slot(CRC16.checksum(cluster_tag(key)) % CLUSTER_SLOTS),
        }
    }
}

/// Pika's and Codis's rule: the part between the first `{` and the first `}` after it is hashed, even if it is empty.
fn codis_tag(key: &[u8]) -> &[u8] {
    tag_of(key).unwrap_or(key)
}

/// Redis Cluster's rule: the same, but with empty braces the whole key is hashed.
fn cluster_tag(key: &[u8]) -> &[u8] {
    tag_of(key).filter(|tag| !tag.is_empty()).unwrap_or(key)
}

/// Whether a key has an opening brace. Most keys are short and have none.
fn has_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Eight bytes at a time: a byte that is zero borrows from its highest bit.
    let among = |bytes: &[u8; 8]| {
        let differs = u64::from_le_bytes(*bytes) ^ (ONES * u64::from(b'{'));
        differs.wrapping_sub(ONES) & !differs & (ONES << 7) != 0
    };
    match (key.first_chunk(), key.last_chunk()) {
        (Some(first), Some(last)) if key.len() <= 16 => among(first) || among(last),
        (Some(_), _) => memchr::memchr(b'{', key).is_some(),
        _ => key.contains(&b'{'),
    }
}

/// The part of a key between braces.
pub fn tag_of(key: &[u8]) -> Option<&[u8]> {
    if !has_brace(key) {
        return None;
    }
    let open = memchr::memchr(b'{', key)?;
    let rest = &key[open + 1..];
    Some(&rest[..memchr::memchr(b'}', rest)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_slots_are_those_of_redis() {
        // Values from `CLUSTER KEYSLOT` of redis-server 7.0.
        for (key, slot) in [("foo", 12182), ("bar", 5061), ("{foo}bar", 12182), ("{}x", 10595), ("", 0)] {
            assert_eq!(SlotHash::Crc16.slot_of(key.as_bytes()), Slot(slot), "{key}");
        }
    }

    #[test]
    fn tags_are_found_at_every_place() {
        for len in 0..40 {
            let plain = vec![0xfb; len];
            assert_eq!(tag_of(&plain), None);
            for at in 0..len {
                let mut key = plain.clone();
                key[at] = b'{';
                assert_eq!(tag_of(&key), None);
                key.extend_from_slice(b"}x");
                assert_eq!(tag_of(&key), Some(&plain[at + 1..]));
            }
        }
    }

    #[test]
    fn crc32_slots_follow_zlib() {
        let hash = SlotHash::Crc32 { slots: 1024 };
        // zlib.crc32(b"123456789") == 0xCBF43926
        assert_eq!(hash.slot_of(b"123456789"), Slot((0xCBF4_3926u32 % 1024) as u16));
        assert_eq!(hash.slot_of(b"a{123456789}b"), hash.slot_of(b"123456789"));
        assert_eq!(hash.slot_of(b"x{}y"), Slot(0), "an empty tag is a tag");
        assert_eq!(hash.slot_of(b"{open"), Slot((crc32fast::hash(b"{open") % 1024) as u16));
    }
}
