//! Elements by name: fields of hashes, members of sets. The sub is tag 1, a hash of the name, and the name.
//!
//! Because elements are sorted by hash, a cursor is just the upper bits of the hash from which to go on, without state
//! on the server, and random picks are fair: every name is equally likely to be in a random window of hashes. Knows no
//! type and no value.

use super::packed::damaged;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx, sub_of};
use haypile_storage::store::{NAME_TAG as TAG, hash_of};
use rustc_hash::FxHashSet;
use xxhash_rust::xxh3::xxh3_64;

/// Length of a sub before the name, bytes.
const HEAD_BYTES: usize = 9;
/// Expected number of names in a random window, and the most it may be assumed to hold.
const WINDOW: u64 = 16;
const WINDOW_MAX: u64 = 2 * WINDOW;

/// Clients may keep cursors as doubles, which are exact up to 2^53. So a cursor has the upper bits of a hash, and a mark
/// above them. One without the mark is a whole hash: earlier servers have given these out, and their scans go on.
const CURSOR_MARK: u64 = 1 << 52;
const CURSOR_BITS: u32 = 40;

pub(super) fn cursor_at(hash: u64) -> u64 {
    CURSOR_MARK | hash >> (u64::BITS - CURSOR_BITS)
}

/// The hash from which a cursor goes on.
pub(super) fn start_of(cursor: u64) -> u64 {
    match cursor >> CURSOR_BITS == CURSOR_MARK >> CURSOR_BITS {
        true => cursor << (u64::BITS - CURSOR_BITS),
        false => cursor,
    }
}

/// The sub of a name's element.
pub fn sub(name: &[u8]) -> Sub {
    sub_of(TAG, xxh3_64(name).to_be_bytes(), name)
}

/// The name in such a sub.
pub fn name_of(sub: &[u8]) -> Result<&[u8], Stop> {
    sub.get(HEAD_BYTES..).ok_or_else(damaged)
}

fn from_hash(hash: u64) -> Sub {
    sub_of(TAG, hash.to_be_bytes(), &[])
}

/// The named elements of one version of a key.
#[derive(Clone, Copy)]
pub struct Names<'k> {
    pub key: KeyRef<'k>,
    pub version: Version,
}

/// A name with its element's value.
pub type Named = (Bytes, Bytes);

/// Called with a name and its element's value.
pub type VisitName<'v, T> = dyn FnMut(&[u8], &[u8]) -> Result<T, Stop> + 'v;

impl Names<'_> {
    /// Calls `visit` with every name and its value, in the order of their hashes, until it returns false.
    pub fn visit(self, tx: &mut Tx<'_>, visit: &mut VisitName<'_, bool>) -> Result<(), Stop> {
        tx.scan(self.key, self.version, &Subs::of(&[TAG]), &mut |sub, value| visit(&sub[HEAD_BYTES..], value))
    }

    /// Visits about `count` names from a cursor on; returns the next cursor, 0 at the end. Names that exist
    /// during the whole iteration are visited, whatever changes meanwhile.
    pub fn scan(
        self,
        tx: &mut Tx<'_>,
        cursor: u64,
        count: u64,
        visit: &mut VisitName<'_, ()>,
    ) -> Result<u64, Stop> {
        let (mut seen, mut last, mut next) = (0, None, 0);
        let subs = Subs::new(&from_hash(start_of(cursor)), &[TAG + 1]);
        tx.scan(self.key, self.version, &subs, &mut |sub, value| {
            let at = cursor_at(hash_of(sub).ok_or_else(damaged)?);
            // Names with the same cursor are visited together, because none points between them.
            if seen >= count && last != Some(at) {
                next = at;
                return Ok(false);
            }
            (seen, last) = (seen + 1, Some(at));
            visit(&sub[HEAD_BYTES..], value)?;
            Ok(true)
        })?;
        Ok(next)
    }

    /// A random name, each equally likely. `len` is the number of names and must not be 0.
    pub fn random(self, tx: &mut Tx<'_>, len: u64) -> Result<Named, Stop> {
        assert!(len > 0, "nothing is chosen from nothing");
        loop {
            let (start, mut random) = (tx.random().u64(..), tx.random().fork());
            // Names in sparse windows must not be more likely, so the choice may fall behind the window's last name.
            let (index, mut seen, mut chosen) = (random.u64(..len.min(WINDOW_MAX)), 0, None);
            let mut take = |sub: &[u8], value: &[u8]| {
                if seen == index || seen >= WINDOW_MAX && random.u64(..=seen) == 0 {
                    chosen =
                        Some((Bytes::copy_from_slice(&sub[HEAD_BYTES..]), Bytes::copy_from_slice(value)));
                }
                seen += 1;
                Ok(true)
            };
            if len <= WINDOW_MAX {
                tx.scan(self.key, self.version, &Subs::of(&[TAG]), &mut take)?;
                return chosen.ok_or_else(damaged);
            }
            // The window may wrap around at the end of the hashes; each name is in it with the same
            // probability.
            let width = u64::MAX / len * WINDOW;
            match start.checked_add(width) {
                Some(end) => {
                    let subs = Subs::new(&from_hash(start), &from_hash(end));
                    tx.scan(self.key, self.version, &subs, &mut take)?;
                }
                None => {
                    let end = start.wrapping_add(width);
                    let subs = Subs::new(&from_hash(start), &[TAG + 1]);
                    tx.scan(self.key, self.version, &subs, &mut take)?;
                    let subs = Subs::new(&from_hash(0), &from_hash(end));
                    tx.scan(self.key, self.version, &subs, &mut take)?;
                }
            }
            if let Some(chosen) = chosen {
                return Ok(chosen);
            }
        }
    }

    /// `count` distinct random names, or all if there are fewer.
    pub fn sample(self, tx: &mut Tx<'_>, len: u64, count: u64) -> Result<Vec<Named>, Stop> {
        // One random pick reads `WINDOW_MAX` names on average.
        if count.saturating_mul(WINDOW_MAX) >= len {
            let (mut chosen, mut left, mut random) = (Vec::new(), len, tx.random().fork());
            self.visit(tx, &mut |name, value| {
                if random.u64(..left.max(1)) < count - chosen.len() as u64 {
                    chosen.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)));
                }
                left = left.saturating_sub(1);
                Ok(true)
            })?;
            if count < len {
                random.shuffle(&mut chosen);
            }
            return Ok(chosen);
        }
        let (mut chosen, mut seen) = (Vec::new(), FxHashSet::default());
        while (chosen.len() as u64) < count {
            let named = self.random(tx, len)?;
            if seen.insert(named.0.clone()) {
                chosen.push(named);
            }
        }
        Ok(chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::tx::testing::{Memory, scope};
    use std::collections::{BTreeMap, BTreeSet};

    const VERSION: Version = Version(1 << 16);

    fn filled(count: u32) -> Memory {
        let mut memory = Memory::default();
        let fill = |tx: &mut Tx<'_>| {
            for number in 0..count {
                let name = number.to_string();
                let value = Some(Bytes::copy_from_slice(&number.to_be_bytes()));
                tx.put_element(tx.key(b"k"), VERSION, &sub(name.as_bytes()), value);
            }
            Ok(())
        };
        memory.run(scope(), fill).0.unwrap();
        memory
    }

    fn names(tx: &Tx<'_>) -> Names<'static> {
        Names { key: tx.key(b"k"), version: VERSION }
    }

    #[test]
    fn a_hash_is_for_ever() {
        assert_eq!(xxh3_64(b""), 0x2D06_8005_38D3_94C2);
        assert_eq!(xxh3_64(b"abc"), 0x78AF_5F94_892F_3950);
    }

    #[test]
    fn a_scan_in_pieces_sees_every_name_once() {
        let mut memory = filled(1000);
        let (mut cursor, mut seen) = (0, BTreeSet::new());
        loop {
            let piece = |tx: &mut Tx<'_>| {
                names(tx).scan(tx, cursor, 7, &mut |name, _| {
                    assert!(seen.insert(name.to_vec()));
                    Ok(())
                })
            };
            cursor = memory.run(scope(), piece).0.unwrap();
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(seen.len(), 1000);
    }

    #[test]
    fn cursors_are_exact_as_doubles_and_those_of_earlier_servers_go_on() {
        let mut memory = filled(1000);
        let mut scan = |cursor, count| {
            let mut seen = BTreeSet::new();
            let piece = |tx: &mut Tx<'_>| {
                names(tx).scan(tx, cursor, count, &mut |name, _| {
                    seen.insert(name.to_vec());
                    Ok(())
                })
            };
            let next = memory.run(scope(), piece).0.unwrap();
            (next, seen)
        };
        let (mut cursor, mut seen) = (0, BTreeSet::new());
        loop {
            let (next, page) = scan(cursor, 3);
            assert_eq!(next as f64 as u64, next);
            assert!(next < 1 << 53);
            seen.extend(page);
            if next == 0 {
                break;
            }
            // The position is the same as that of the whole hash.
            assert_eq!(scan(next, u64::MAX), scan(start_of(next), u64::MAX));
            cursor = next;
        }
        assert_eq!(seen.len(), 1000);
    }

    #[test]
    fn every_name_is_as_likely_as_any_other() {
        let mut memory = filled(300);
        let mut hits: BTreeMap<Bytes, f64> = BTreeMap::new();
        const PICKS: u32 = 30_000;
        for seed in 0..PICKS {
            let pick = |tx: &mut Tx<'_>| names(tx).random(tx, 300);
            let scope = haypile_storage::store::tx::Scope { seed: u64::from(seed), ..scope() };
            *hits.entry(memory.run(scope, pick).0.unwrap().0).or_default() += 1.0;
        }
        assert_eq!(hits.len(), 300);
        let expected = f64::from(PICKS) / 300.0;
        let chi: f64 = hits.values().map(|hit| (hit - expected).powi(2) / expected).sum();
        // Chi-squared with 299 degrees of freedom: mean 299, standard deviation 24.
        assert!(chi < 299.0 + 5.0 * 24.5, "{chi}");
    }

    #[test]
    fn samples_have_no_name_twice() {
        let mut memory = filled(500);
        for count in [0, 1, 100, 200, 499, 500, 1000] {
            let sampled = memory.run(scope(), |tx| names(tx).sample(tx, 500, count)).0.unwrap();
            let different: BTreeSet<_> = sampled.iter().map(|(name, _)| name).collect();
            assert_eq!(different.len() as u64, count.min(500));
        }
    }
}
