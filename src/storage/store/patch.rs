//! Patches: a value described by what it shares with the value that it replaces, its *base*.
//!
//! A patch knows only bytes, so it serves all types alike. It begins with a hash of its base, and applies to nothing
//! else. "Patches" in FORMAT.md has the layout.

use super::row::{Body, Extra, Row};
use super::tx::{Change, Effect};
use super::varint;
use bytes::Bytes;
use haypile_base::limits::patches::PATCHED_MAX_BYTES;
use memchr::memmem;
use xxhash_rust::xxh3::xxh3_64;

const HASH_BYTES: usize = size_of::<u64>();
/// So many equal bytes count as a match. Fewer recur too often in a collection whose entries are alike.
const MATCH_BYTES: usize = 16;
/// How often the whole base is searched for one patch. This bounds the time for a value that has little in common with it.
const SEARCHES_MAX: usize = 16;

/// The hash by which a patch names its base.
pub fn hash(base: &[u8]) -> u64 {
    xxh3_64(base)
}

/// The hash of a patch's base.
pub fn base_hash(patch: &[u8]) -> Option<u64> {
    patch.first_chunk().map(|hash| u64::from_be_bytes(*hash))
}

/// The patch that makes `new` of `base`, unless it would be longer than `max_bytes`.
pub fn between(base: &[u8], new: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
    if new.len() > PATCHED_MAX_BYTES {
        return None;
    }
    let mut patch = Vec::with_capacity(64);
    patch.resize(HASH_BYTES, 0);
    let mut matcher = Matcher { base, new, base_at: 0, new_at: 0, searches: SEARCHES_MAX };
    while matcher.new_at < new.len() {
        let room = max_bytes.checked_sub(patch.len())?;
        let (base_at, new_at) = matcher.next_match(room).unwrap_or((base.len(), new.len()));
        let inserted = Some(&new[matcher.new_at..new_at]).filter(|bytes| bytes.len() <= room)?;
        let copied = common_prefix(&base[base_at..], &new[new_at..]);
        Step { inserted, copied: base_at..base_at + copied }.encode_into(&mut patch);
        (matcher.base_at, matcher.new_at) = (base_at + copied, new_at + copied);
    }
    patch[..HASH_BYTES].copy_from_slice(&hash(base).to_be_bytes());
    Some(patch).filter(|patch| patch.len() <= max_bytes)
}

/// Finds the parts of `new` that `base` has too.
struct Matcher<'v> {
    base: &'v [u8],
    new: &'v [u8],
    /// Where the last match has ended.
    base_at: usize,
    new_at: usize,
    searches: usize,
}

impl Matcher<'_> {
    /// Where a match begins in both values, at most about `room` bytes after the last.
    fn next_match(&mut self, room: usize) -> Option<(usize, usize)> {
        let doubling = std::iter::successors(Some(MATCH_BYTES / 2), |skipped| Some(skipped * 2));
        let mut further = std::iter::once(0).chain(doubling).take_while(|skipped| *skipped <= room);
        let near = [0, 1, 2, 4, 8].into_iter().find_map(|skipped| self.in_place(skipped));
        let found = near
            .or_else(|| further.find_map(|skipped| self.in_place(skipped).or_else(|| self.search(skipped))));
        let (base_at, new_at) = found?;
        let before = self.base[..base_at].iter().rev().zip(self.new[self.new_at..new_at].iter().rev());
        let also = before.take_while(|(old, new)| old == new).count();
        Some((base_at - also, new_at - also))
    }

    fn wanted(&self, skipped: usize) -> Option<&[u8]> {
        self.new.get(self.new_at + skipped..)?.get(..MATCH_BYTES)
    }

    /// Tries the places where the bytes are if the skipped ones were overwritten, or were the last to change.
    fn in_place(&self, skipped: usize) -> Option<(usize, usize)> {
        let (wanted, new_at) = (self.wanted(skipped)?, self.new_at + skipped);
        let places = [Some(self.base_at + skipped), self.base.len().checked_sub(self.new.len() - new_at)];
        let is_there = |at: &usize| self.base.get(*at..).is_some_and(|rest| rest.starts_with(wanted));
        Some((places.into_iter().flatten().find(is_there)?, new_at))
    }

    fn search(&mut self, skipped: usize) -> Option<(usize, usize)> {
        self.searches = self.searches.checked_sub(1)?;
        let finder = memmem::Finder::new(self.wanted(skipped)?);
        let ahead = finder.find(&self.base[self.base_at..]).map(|at| self.base_at + at);
        Some((ahead.or_else(|| finder.find(&self.base[..self.base_at]))?, self.new_at + skipped))
    }
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    fn equal_blocks<const BYTES: usize>(one: &[u8], other: &[u8]) -> usize {
        let blocks = one.as_chunks::<BYTES>().0.iter().zip(other.as_chunks::<BYTES>().0);
        BYTES * blocks.take_while(|(one, other)| one == other).count()
    }
    let mut len = equal_blocks::<128>(one, other);
    len += equal_blocks::<8>(&one[len..], &other[len..]);
    len + equal_blocks::<1>(&one[len..], &other[len..])
}

/// One step of a patch: bytes of its own, and then a range of the base.
pub struct Step<'p> {
    pub inserted: &'p [u8],
    pub copied: std::ops::Range<usize>,
}

impl Step<'_> {
    fn encode_into(&self, patch: &mut Vec<u8>) {
        varint::put(patch, self.inserted.len() as u64);
        patch.extend_from_slice(self.inserted);
        [self.copied.len(), self.copied.start]
            .into_iter()
            .for_each(|number| varint::put(patch, number as u64));
    }

    fn len(&self) -> usize {
        self.inserted.len() + self.copied.len()
    }
}

/// None if the patch is malformed.
pub fn steps(patch: &[u8]) -> Option<Vec<Step<'_>>> {
    let (mut rest, mut steps, mut len) = (patch.get(HASH_BYTES..)?, Vec::new(), 0);
    let number =
        |rest: &mut &[u8]| Some(varint::take(rest).ok().filter(|of| *of <= u64::from(u32::MAX))? as usize);
    while !rest.is_empty() {
        let inserted = number(&mut rest).and_then(|len| rest.split_off(..len))?;
        let (copied, from) = (number(&mut rest)?, number(&mut rest)?);
        len = Some(len + inserted.len() + copied).filter(|len| *len <= PATCHED_MAX_BYTES)?;
        steps.push(Step { inserted, copied: from..from + copied });
    }
    Some(steps)
}

/// None if the patch is malformed, or is of another base.
pub fn apply(base: &[u8], patch: &[u8]) -> Option<Bytes> {
    apply_after(&[], base, patch).map(Bytes::from)
}

/// Like `apply`, with `head` before the result.
pub(super) fn apply_after(head: &[u8], base: &[u8], patch: &[u8]) -> Option<Vec<u8>> {
    if base_hash(patch)? != hash(base) {
        return None;
    }
    let steps = steps(patch)?;
    let mut new = Vec::with_capacity(head.len() + steps.iter().map(Step::len).sum::<usize>());
    new.extend_from_slice(head);
    for Step { inserted, copied } in steps {
        new.extend_from_slice(inserted);
        new.extend_from_slice(base.get(copied)?);
    }
    Some(new)
}

/// One patch that does what both do. The caller must know that `older` gives the base of `newer`. None if one is malformed.
pub(super) fn join(older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
    let (parts, mut len) = (steps(older)?, 0);
    let starts: Vec<_> = parts
        .iter()
        .map(|part| {
            len += part.len();
            len - part.len()
        })
        .collect();
    let mut joined = Joined { patch: older[..HASH_BYTES].to_vec(), inserted: Vec::new(), copied: 0..0 };
    for Step { inserted, copied } in steps(newer)? {
        if copied.end > len {
            return None;
        }
        joined.add(Step { inserted, copied: 0..0 });
        let first = starts.partition_point(|start| *start <= copied.start).saturating_sub(1);
        for (part, start) in
            parts[first..].iter().zip(&starts[first..]).take_while(|(_, start)| **start < copied.end)
        {
            // What is wanted of the `len` bytes from `at` on, counted from there.
            let wanted = |at: usize, len: usize| {
                let [from, to] = [copied.start, copied.end].map(|end| end.clamp(at, at + len) - at);
                from..to
            };
            let own = wanted(*start, part.inserted.len());
            let (base, from) = (wanted(start + part.inserted.len(), part.copied.len()), part.copied.start);
            joined.add(Step { inserted: &part.inserted[own], copied: from + base.start..from + base.end });
        }
    }
    joined.end_step();
    Some(joined.patch)
}

/// A patch whose last step may still grow.
struct Joined {
    patch: Vec<u8>,
    inserted: Vec<u8>,
    copied: std::ops::Range<usize>,
}

impl Joined {
    fn add(&mut self, Step { inserted, copied }: Step<'_>) {
        let is_apart = !inserted.is_empty() || !copied.is_empty() && copied.start != self.copied.end;
        if is_apart && !self.copied.is_empty() {
            self.end_step();
        }
        self.inserted.extend_from_slice(inserted);
        if self.copied.is_empty() {
            self.copied = copied;
        } else {
            self.copied.end += copied.len();
        }
    }

    fn end_step(&mut self) {
        Step { inserted: &self.inserted, copied: std::mem::take(&mut self.copied) }
            .encode_into(&mut self.patch);
        self.inserted.clear();
    }
}

/// Like `apply`, for a row or an element as the files have it. `patch` is encoded in the same way.
pub fn apply_to_entry(is_element: bool, base: &Bytes, patch: &Bytes) -> Option<Bytes> {
    if is_element {
        return apply(base, patch);
    }
    let (base, patch, mut encoded) = (Row::decode(base).ok()?, Row::decode(patch).ok()?, Vec::new());
    with_row_value(&patch, apply(row_value(&base)?, row_value(&patch)?)?).encode_into(&mut encoded);
    Some(encoded.into_boxed_slice().into())
}

/// The part of a row that can be patched. Its other fields are few, and a patch has them all.
pub(super) fn row_value(row: &Row) -> Option<&[u8]> {
    match &row.body {
        Body::Inline(value) => Some(value),
        Body::Elements { extra: Extra::Header(header), .. } => Some(header),
        Body::Elements { .. } | Body::Pieces { .. } => None,
    }
}

/// The same part, as a base.
pub fn base_of(row: Row) -> Option<Bytes> {
    match row.body {
        Body::Inline(value) => Some(value.to_bytes()),
        Body::Elements { extra: Extra::Header(header), .. } => Some(header),
        Body::Elements { .. } | Body::Pieces { .. } => None,
    }
}

fn with_row_value(row: &Row, value: Bytes) -> Row {
    let body = match row.body {
        Body::Elements { version, count, .. } => {
            Body::Elements { version, count, extra: Extra::Header(value) }
        }
        Body::Inline(_) | Body::Pieces { .. } => Body::Inline(value.into()),
    };
    Row { body, ..*row }
}

/// The bytes of an effect that a patch can stand for. In an `Operation::Patch`, they are the patch.
#[inline]
pub fn value(effect: &Effect) -> Option<&[u8]> {
    match &effect.change {
        Change::Put(row) => row_value(row),
        Change::Element { value, .. } => value.as_deref(),
        Change::Delete => None,
    }
}

/// The effect with other bytes in place of its `value`.
pub fn with_value(effect: &Effect, value: Bytes) -> Effect {
    let change = match &effect.change {
        Change::Put(row) => Change::Put(with_row_value(row, value)),
        Change::Element { version, sub, .. } => {
            Change::Element { version: *version, sub: sub.clone(), value: Some(value) }
        }
        Change::Delete => unreachable!("a deletion has no value"),
    };
    Effect { name: effect.name.clone(), change, ..*effect }
}

/// Whether both write the same row or the same element.
pub fn is_same_place(one: &Effect, other: &Effect) -> bool {
    let is_same_part = match (&one.change, &other.change) {
        (Change::Element { version, sub, .. }, Change::Element { version: of, sub: at, .. }) => {
            version == of && sub == at
        }
        (Change::Element { .. }, _) | (_, Change::Element { .. }) => false,
        _ => true,
    };
    is_same_part && one.table == other.table && one.name == other.name
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::util::damage::damaged;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn random(len: usize) -> Vec<u8> {
        std::iter::repeat_with(|| fastrand::u8(..)).take(len).collect()
    }

    fn patch_bytes(base: &[u8], new: &[u8]) -> usize {
        let patch = between(base, new, usize::MAX / 4).unwrap();
        assert_eq!(apply(base, &patch).unwrap(), new);
        patch.len()
    }

    #[test]
    fn a_patch_grows_with_the_change_and_not_with_the_value() {
        for base in [random(1_000), random(60_000), vec![0; 60_000]] {
            let (third, len) = (base.len() / 3, base.len());
            let mut bits = base.clone();
            (1..=7).for_each(|at| bits[at * (len / 8)] ^= 1);
            let changes = [
                ("nothing", base.clone(), 0),
                ("seven bits", bits, 7 * 8),
                ("a count and an end", [&[9], &base[1..], b"item"].concat(), 16),
                ("a head for a tail", [&random(60), &base[..len - 60]].concat(), 70),
                ("an end", base[..third].to_vec(), 0),
                ("a move ahead", [&base[..20], &base[50..third], &base[20..50], &base[third..]].concat(), 60),
                (
                    "a move back",
                    [&base[..20], &base[third..][..30], &base[20..third], &base[third + 30..]].concat(),
                    60,
                ),
            ];
            for (what, new, bytes) in changes {
                assert!(
                    patch_bytes(&base, &new) <= 16 + bytes,
                    "{what} of {len}: {}",
                    patch_bytes(&base, &new)
                );
            }
        }
    }

    #[test]
    fn a_value_with_little_in_common_gets_no_patch() {
        let base = random(4_000);
        assert_eq!(between(&base, &[&base[..1_000], &random(3_000)].concat(), 2_000), None);
    }

    #[test]
    fn a_patch_applies_only_to_its_base() {
        let mut base = random(1_000);
        let patch = between(&base, &base[..500], 100).unwrap();
        base[999] ^= 1;
        assert_eq!(apply(&base, &patch), None);
    }

    #[test]
    fn no_damaged_patch_does_harm() {
        let base = random(300);
        let patch = between(&base, &[&base[100..], b"new", &base[..100]].concat(), 100).unwrap();
        damaged(&[patch], |patch| {
            assert!(apply(&base, patch).is_none_or(|new| new.len() <= PATCHED_MAX_BYTES))
        });
    }

    proptest! {
        #[test]
        fn any_edits_come_back(base in vec(0..3u8, 0..400), edits in vec((0..400usize, 0..40usize, vec(0..3u8, 0..40)), 0..6)) {
            let (mut new, mut joined) = (base.clone(), between(&base, &base, 1_000).unwrap());
            for (at, removed, inserted) in edits {
                let (at, before) = (at.min(new.len()), new.clone());
                new.splice(at..(at + removed).min(new.len()), inserted);
                new.rotate_left(at * (removed % 2));
                joined = join(&joined, &between(&before, &new, usize::MAX / 4).unwrap()).unwrap();
                prop_assert_eq!(&apply(&base, &joined).unwrap(), &new);
            }
            patch_bytes(&base, &new);
        }
    }
}
