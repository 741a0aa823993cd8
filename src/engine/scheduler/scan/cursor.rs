//! Where a SCAN continues inside a slot: 32 bits that travel in the client's cursor.
//!
//! The names of a slot are read in byte order, and 32 bits cannot hold a name. So the cursor has the hash of the last
//! name that was returned, and the core remembers the name. If the core has forgotten it, the slot is read in the order
//! of hashes, where the cursor itself is the position. Each page then reads the entire slot, but the scan always ends.

use bytes::Bytes;
use haypile_base::limits;
use haypile_base::slot::{Slot, TableId};
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    Start,
    /// Behind the name with this hash, in byte order.
    Behind(u32),
    /// In the order of hashes, from this one on.
    Hashes(u32),
}

const HASH_BITS: u32 = 31;
const IN_HASHES: u32 = 1 << HASH_BITS;

/// The hash of a name, as far as it fits a cursor; never 0.
pub fn hash(name: &[u8]) -> u32 {
    ((xxh3_64(name) >> (u64::BITS - HASH_BITS)) as u32).max(1)
}

impl Position {
    pub fn from_number(number: u32) -> Position {
        match number {
            0 => Position::Start,
            IN_HASHES.. => Position::Hashes(number - IN_HASHES),
            _ => Position::Behind(number),
        }
    }

    pub fn number(self) -> u32 {
        match self {
            Position::Start => 0,
            Position::Behind(hash) => hash,
            Position::Hashes(hash) => IN_HASHES + hash,
        }
    }
}

type Key = (TableId, Slot, u32);

/// The names at which SCANs have stopped, under their hashes. The oldest are forgotten.
#[derive(Default)]
pub struct Tokens {
    /// Each with the number of its latest use.
    names: FxHashMap<Key, (Bytes, u64)>,
    /// Uses, oldest first. A name is forgotten when its latest use leaves this queue.
    uses: VecDeque<(Key, u64)>,
    next_use: u64,
    /// The length of all names.
    bytes: usize,
}

impl Tokens {
    /// Remembers the last name that a scan has given out, and returns the position behind it.
    pub fn keep(&mut self, table: TableId, slot: Slot, last: Bytes) -> Position {
        let hash = hash(&last);
        let key = (table, slot, hash);
        self.next_use += 1;
        if let Some((name, used)) = self.names.get_mut(&key) {
            if *name != last {
                // Another name has the same hash, so this one cannot be remembered. Read the slot in hash order
                // instead.
                return Position::Hashes(0);
            }
            *used = self.next_use;
        } else {
            self.bytes += last.len();
            self.names.insert(key, (last, self.next_use));
        }
        self.uses.push_back((key, self.next_use));
        while self.uses.len() > limits::SCAN_POSITIONS_MAX || self.bytes > limits::SCAN_POSITIONS_MAX_BYTES {
            let Some((oldest, number)) = self.uses.pop_front() else { break };
            if self.names.get(&oldest).is_some_and(|(_, used)| *used == number)
                && let Some((name, _)) = self.names.remove(&oldest)
            {
                self.bytes -= name.len();
            }
        }
        Position::Behind(hash)
    }

    pub fn find(&self, table: TableId, slot: Slot, hash: u32) -> Option<Bytes> {
        self.names.get(&(table, slot, hash)).map(|(name, _)| name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: TableId = TableId(0);

    fn name(number: usize) -> Bytes {
        Bytes::from(number.to_string())
    }

    #[test]
    fn positions_survive_the_cursor() {
        for position in [
            Position::Start,
            Position::Behind(1),
            Position::Behind(hash(b"a")),
            Position::Hashes(0),
            Position::Hashes(hash(b"a")),
            Position::Hashes(IN_HASHES - 1),
        ] {
            assert_eq!(Position::from_number(position.number()), position);
        }
    }

    #[test]
    fn scans_that_stop_at_one_name_take_one_place() {
        let mut last = Tokens::default();
        let mine = last.keep(TABLE, Slot(1), name(0));
        for _ in 0..2 * limits::SCAN_POSITIONS_MAX {
            assert_eq!(last.keep(TABLE, Slot(1), name(0)), mine);
        }
        let Position::Behind(hash) = mine else { panic!("{mine:?}") };
        assert_eq!(last.find(TABLE, Slot(1), hash), Some(name(0)));
        assert_eq!(last.find(TABLE, Slot(2), hash), None);
        assert_eq!(last.find(TableId(1), Slot(1), hash), None);
        assert!(last.uses.len() <= limits::SCAN_POSITIONS_MAX);
    }

    #[test]
    fn the_oldest_are_forgotten_and_their_memory_with_them() {
        let mut last = Tokens::default();
        for number in 0..=limits::SCAN_POSITIONS_MAX {
            last.keep(TABLE, Slot(1), name(number));
        }
        assert_eq!(last.find(TABLE, Slot(1), hash(&name(0))), None);
        assert_eq!(last.find(TABLE, Slot(1), hash(&name(1))), Some(name(1)));
        let long = Bytes::from(vec![b'x'; limits::SCAN_POSITIONS_MAX_BYTES]);
        last.keep(TABLE, Slot(1), long.clone());
        assert_eq!((last.names.len(), last.bytes), (1, long.len()));
    }
}
