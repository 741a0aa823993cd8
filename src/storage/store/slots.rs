//! The persisted entry of one slot: the generation that holds its data, and the position of its last record.
//!
//! This module only encodes and decodes. It does not know how slots are placed or moved.

use super::key::Generation;
use haypile_base::slot::{Slot, TableId};

/// A slot's state as of the flush that stored it. The log has any later changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotEntry {
    pub table: TableId,
    pub slot: Slot,
    /// The generation of the slot.
    pub incarnation: Generation,
    /// The index that the slot's next record will get.
    pub next_index: u64,
    pub term: u64,
    /// Approximate number of keys in the slot: SET does not check whether its key is new.
    pub keys_estimate: u64,
}

const ENTRY_FORMAT: u8 = 1;
const ENTRY_BYTES: usize = 1 + 4 + 8 + 8 + 8;

impl SlotEntry {
    pub(super) fn encode(&self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[0] = ENTRY_FORMAT;
        bytes[1..5].copy_from_slice(&self.incarnation.0.to_be_bytes());
        bytes[5..13].copy_from_slice(&self.next_index.to_be_bytes());
        bytes[13..21].copy_from_slice(&self.term.to_be_bytes());
        bytes[21..].copy_from_slice(&self.keys_estimate.to_be_bytes());
        bytes
    }

    pub(super) fn decode(table: TableId, slot: Slot, bytes: &[u8]) -> Option<SlotEntry> {
        let bytes: &[u8; ENTRY_BYTES] = bytes.try_into().ok()?;
        if bytes[0] != ENTRY_FORMAT {
            return None;
        }
        let u64_at = |at: usize| Some(u64::from_be_bytes(*bytes[at..].first_chunk::<8>()?));
        Some(SlotEntry {
            table,
            slot,
            incarnation: Generation(u32::from_be_bytes(*bytes[1..].first_chunk::<4>()?)),
            next_index: u64_at(5)?,
            term: u64_at(13)?,
            keys_estimate: u64_at(21)?,
        })
    }
}

/// What is known of a slot's keys beside their number. Earlier releases did not store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotCounts {
    /// The estimated number of keys with an expiry time.
    pub expires: i64,
    /// The writes since the slot was last counted whose effect on the estimates was guessed.
    pub guesses: u32,
}

impl SlotCounts {
    /// They begin with the slot's entry, so that they no longer count once an earlier release has changed that.
    pub(super) fn encode(&self, entry: &SlotEntry) -> Vec<u8> {
        [&entry.encode()[..], &self.expires.to_be_bytes(), &self.guesses.to_be_bytes()].concat()
    }

    pub(super) fn decode(entry: &SlotEntry, bytes: &[u8]) -> Option<SlotCounts> {
        let (expires, guesses) = bytes.strip_prefix(&entry.encode())?.split_first_chunk()?;
        Some(SlotCounts {
            expires: i64::from_be_bytes(*expires),
            guesses: u32::from_be_bytes(guesses.try_into().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_survive_encoding_and_strangers_are_refused() {
        let entry = SlotEntry {
            table: TableId(3),
            slot: Slot(1023),
            incarnation: Generation(77),
            next_index: u64::MAX - 1,
            term: 9,
            keys_estimate: 1 << 40,
        };
        let mut bytes = entry.encode();
        assert_eq!(SlotEntry::decode(entry.table, entry.slot, &bytes), Some(entry));
        assert_eq!(SlotEntry::decode(entry.table, entry.slot, &bytes[1..]), None);
        bytes[0] = 2;
        assert_eq!(SlotEntry::decode(entry.table, entry.slot, &bytes), None);
    }
}
