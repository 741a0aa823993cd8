//! A whole sorted set in packed form, for the cache (`hot_elements.rs`).
//!
//! It holds the elements by score, and derives those by name from them. While a record moves a member, the set may have
//! it twice or not at all. No command sees that: a record is applied within one turn, or under a latch on its keys.

use super::heap::HeapBytes;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::util::heap::allocated;
use haypile_base::value::copied;
use haypile_storage::store::NAME_TAG;
use haypile_storage::store::tx::{Subs, Visit};
use xxhash_rust::xxh3::xxh3_64;

pub const SORTED_SET_MAX_MEMBERS: u64 = 4096;
/// The limit for the subs of a set's elements by score, all together.
pub const SORTED_SET_MAX_BYTES: usize = 128 << 10;
/// First byte of the subs of the elements by score. The score and the member follow.
pub const SCORE_TAG: u8 = 2;

/// Where the member begins in a sub: after the tag and the score, or after the tag and the member's hash.
const MEMBER_AT: usize = 9;
/// The bits of a `Span` for its length. The others are enough for twice `SORTED_SET_MAX_BYTES`.
const LEN_BITS: u32 = 14;
const SUB_MAX_BYTES: usize = (1 << LEN_BITS) - 1;

/// The offset and the length of a sub in `PackedSet::subs`.
#[derive(Clone, Copy)]
struct Span(u32);

impl Span {
    /// Appends a sub to a buffer.
    fn append(buffer: &mut Vec<u8>, sub: &[u8]) -> Span {
        let span = Span(((buffer.len() as u32) << LEN_BITS) | sub.len() as u32);
        buffer.extend_from_slice(sub);
        span
    }

    fn of(self, buffer: &[u8]) -> &[u8] {
        let from = (self.0 >> LEN_BITS) as usize;
        &buffer[from..from + (self.0 as usize & SUB_MAX_BYTES)]
    }
}

#[derive(Default)]
pub struct PackedSet {
    /// A new sub is appended, and a deleted one stays until `pack`, so that a write moves only `spans` and `hashes`.
    subs: Vec<u8>,
    /// The size of the subs that are not deleted.
    live_bytes: usize,
    /// In the order of their subs.
    spans: Vec<Span>,
    /// For each span, the first byte of its member's hash.
    hashes: Vec<u8>,
}

impl PackedSet {
    /// Adds an element by score, which must come after all others. False if the sub is malformed or the set would
    /// become too large; the set must not be used then.
    pub fn push(&mut self, sub: &[u8]) -> bool {
        let is_next = self.spans.last().is_none_or(|last| last.of(&self.subs) < sub);
        let accepted = is_next && self.accepts(sub);
        if accepted {
            self.insert(self.spans.len(), sub);
        }
        accepted
    }

    /// An element by name or by score: `Some(None)` if there is none. None for other subs.
    pub fn element(&self, sub: &[u8]) -> Option<Option<Bytes>> {
        match *sub.first()? {
            NAME_TAG => {
                let member = sub.get(MEMBER_AT..)?;
                Some(self.score(sub[1], member).map(copied))
            }
            SCORE_TAG => Some(self.search(sub).is_ok().then(Bytes::new)),
            _ => None,
        }
    }

    /// Visits a range of the elements by score. False, without visiting any, if the range may have other elements.
    pub fn visit(&self, subs: &Subs, visit: &mut Visit<'_>) -> Result<bool, Stop> {
        if subs.from.first() != Some(&SCORE_TAG) || subs.to[..] > [SCORE_TAG + 1][..] {
            return Ok(false);
        }
        let before = |sub: &[u8]| self.search(sub).unwrap_or_else(|at| at);
        let mut inside = self.spans.get(before(&subs.from)..before(&subs.to)).unwrap_or_default().iter();
        loop {
            let next = if subs.backward { inside.next_back() } else { inside.next() };
            match next {
                Some(span) if visit(span.of(&self.subs), &[])? => {}
                _ => return Ok(true),
            }
        }
    }

    pub(super) fn members(&self) -> usize {
        self.spans.len()
    }

    /// Adds or deletes an element by score. Returns the same as `push`.
    pub(super) fn write(&mut self, sub: &[u8], exists: bool) -> bool {
        match (self.search(sub), exists) {
            (Ok(_), true) | (Err(_), false) => {}
            (Ok(at), false) => {
                self.spans.remove(at);
                self.hashes.remove(at);
                self.live_bytes -= sub.len();
                if self.live_bytes < self.subs.len() / 2 {
                    self.pack(0);
                }
            }
            (Err(_), true) if !self.accepts(sub) => return false,
            (Err(at), true) => {
                if self.subs.len() + sub.len() > self.subs.capacity() {
                    self.pack(sub.len());
                }
                fit_if_full(&mut self.spans);
                fit_if_full(&mut self.hashes);
                self.insert(at, sub);
            }
        }
        true
    }

    /// Drops the deleted subs, and leaves room for `more_bytes` and for some further writes.
    pub(super) fn pack(&mut self, more_bytes: usize) {
        let mut packed = Vec::with_capacity(allocated(self.live_bytes + self.live_bytes / 32 + more_bytes));
        for span in &mut self.spans {
            *span = Span::append(&mut packed, span.of(&self.subs));
        }
        self.subs = packed;
        fit(&mut self.spans);
        fit(&mut self.hashes);
    }

    fn accepts(&self, sub: &[u8]) -> bool {
        (MEMBER_AT..=SUB_MAX_BYTES).contains(&sub.len())
            && sub[0] == SCORE_TAG
            && (self.spans.len() as u64) < SORTED_SET_MAX_MEMBERS
            && self.live_bytes + sub.len() <= SORTED_SET_MAX_BYTES
    }

    fn insert(&mut self, at: usize, sub: &[u8]) {
        self.spans.insert(at, Span::append(&mut self.subs, sub));
        self.hashes.insert(at, xxh3_64(&sub[MEMBER_AT..]).to_be_bytes()[0]);
        self.live_bytes += sub.len();
    }

    fn search(&self, sub: &[u8]) -> Result<usize, usize> {
        self.spans.binary_search_by(|span| span.of(&self.subs).cmp(sub))
    }

    fn score(&self, hash: u8, member: &[u8]) -> Option<&[u8]> {
        const CHUNK: usize = 32;
        for (hashes, spans) in self.hashes.chunks(CHUNK).zip(self.spans.chunks(CHUNK)) {
            // Without an early exit, the compiler compares all bytes of a chunk at once.
            if hashes.iter().fold(0u8, |any, of| any | u8::from(*of == hash)) == 0 {
                continue;
            }
            for (_, span) in hashes.iter().zip(spans).filter(|(of, _)| **of == hash) {
                let sub = span.of(&self.subs);
                if sub[MEMBER_AT..] == *member {
                    return Some(&sub[1..MEMBER_AT]);
                }
            }
        }
        None
    }
}

/// Gives a vector the smallest allocation that has room for one more item.
fn fit<T>(items: &mut Vec<T>) {
    let capacity = allocated((items.len() + 1) * size_of::<T>()) / size_of::<T>();
    items.shrink_to(capacity);
    items.reserve_exact(capacity - items.len());
}

fn fit_if_full<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        fit(items);
    }
}

impl HeapBytes for PackedSet {
    fn heap_bytes(&self) -> usize {
        allocated(self.subs.capacity())
            + allocated(self.spans.capacity() * size_of::<Span>())
            + allocated(self.hashes.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn member(number: u8) -> Vec<u8> {
        vec![number; usize::from(number % 23) + usize::from(number > 0)]
    }

    fn by_score(score: u8, member: &[u8]) -> Vec<u8> {
        [&[SCORE_TAG][..], &[score; 8][..], member].concat()
    }

    fn by_name(member: &[u8]) -> Vec<u8> {
        [&[NAME_TAG][..], &xxh3_64(member).to_be_bytes()[..], member].concat()
    }

    fn sorted(scores: &BTreeMap<u8, u8>) -> Vec<Vec<u8>> {
        let mut subs: Vec<_> =
            scores.iter().map(|(number, score)| by_score(*score, &member(*number))).collect();
        subs.sort();
        subs
    }

    fn read(set: &PackedSet, subs: &Subs, most: usize) -> Option<Vec<Vec<u8>>> {
        let mut seen = Vec::new();
        let visited = set.visit(subs, &mut |sub, _| {
            seen.push(sub.to_vec());
            Ok(seen.len() < most)
        });
        visited.expect("the visitor never fails").then_some(seen)
    }

    #[test]
    fn other_subs_are_refused() {
        let mut set = PackedSet::default();
        assert!(set.push(&by_score(5, b"a")));
        assert!(!set.push(&by_score(4, b"b")) && !set.push(&[SCORE_TAG, 9]) && !set.push(&[3; 12]));
        assert!(!set.push(&by_score(6, &vec![0; SUB_MAX_BYTES])));
        assert_eq!((set.element(&[3, 0]), set.element(&[NAME_TAG])), (None, None));
        assert_eq!(read(&set, &Subs::of(&[NAME_TAG]), 9), None);
        assert_eq!(read(&set, &Subs::new(&[SCORE_TAG], &[3, 0]), 9), None);
    }

    #[test]
    fn a_set_at_its_limit_can_be_changed() {
        let (mut set, long) = (PackedSet::default(), [7; 1_000]);
        let count = (0..=255).take_while(|score| set.push(&by_score(*score, &long))).count();
        assert_eq!(count, SORTED_SET_MAX_BYTES / (MEMBER_AT + long.len()));
        set.pack(0);
        for score in 0..100 {
            assert!(
                set.write(&by_score(score, &long), false) && set.write(&by_score(score + 150, &long), true)
            );
            assert_eq!(set.element(&by_score(score + 150, &long)), Some(Some(Bytes::new())));
        }
        assert!(!set.write(&by_score(0, &long), true));
    }

    proptest! {
        #[test]
        fn a_set_shows_what_was_written(
            first in proptest::collection::btree_map(any::<u8>(), 0..20u8, 0..200),
            steps in proptest::collection::vec(
                (any::<u8>(), proptest::option::of(0..20u8), (0..21u8, 0..21u8, any::<bool>(), 1..100usize)),
                1..200,
            ),
        ) {
            let (mut scores, mut set) = (first, PackedSet::default());
            for sub in sorted(&scores) {
                prop_assert!(set.push(&sub));
            }
            set.pack(0);
            for (number, new, (from, to, backward, most)) in steps {
                let old = match new {
                    Some(score) => scores.insert(number, score),
                    None => scores.remove(&number),
                };
                // As in a record, the new place comes before the old one goes.
                for (score, exists) in [(new, true), (old.filter(|_| old != new), false)] {
                    if let Some(score) = score {
                        let sub = by_score(score, &member(number));
                        prop_assert!(set.write(&sub, exists));
                        prop_assert_eq!(set.element(&sub), Some(exists.then(Bytes::new)));
                    }
                }
                for number in [number, number.wrapping_mul(7), number.wrapping_add(1)] {
                    let score = scores.get(&number).map(|score| copied(&[*score; 8]));
                    prop_assert_eq!(set.element(&by_name(&member(number))), Some(score));
                }
                let subs = Subs { backward, ..Subs::new(&[SCORE_TAG, from], &by_score(to, &member(number))) };
                let mut right = sorted(&scores);
                right.retain(|sub| sub[..] >= subs.from[..] && sub[..] < subs.to[..]);
                if backward {
                    right.reverse();
                }
                right.truncate(most);
                prop_assert_eq!(read(&set, &subs, most), Some(right));
            }
            prop_assert_eq!(read(&set, &Subs::of(&[SCORE_TAG]), usize::MAX), Some(sorted(&scores)));
        }
    }
}
