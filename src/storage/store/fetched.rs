//! What cold reads have fetched from the files for one command.

use super::StoreError;
use super::key::{ElementKey, ElementRange, Family, Generation, Key, Want, Wanted, split_row_key};
use super::lookup::Cached;
use super::row::Row;
use super::tx::{Sub, Subs, Visit};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::value::copied;

/// Rows, elements and ranges of elements as the files had them, including the fact that there is none. Memtables take
/// precedence, so this stays valid until one is dropped that was not flushed when the read began.
#[derive(Default)]
pub struct FetchedValue(Vec<Fetched>);

enum Fetched {
    Key(Family, Key, Option<Bytes>),
    Range(Box<FetchedRange>),
}

impl FetchedValue {
    pub(super) fn add_key(&mut self, family: Family, key: &Key, value: Option<Bytes>) {
        self.0.reserve_exact(1);
        self.0.push(Fetched::Key(family, Key::from_slice(key), value));
    }

    pub(super) fn add_range(&mut self, range: Box<FetchedRange>) {
        self.0.push(Fetched::Range(range));
    }

    /// Takes over the elements that are noted as absent. No flush may have begun or ended since they were.
    pub fn take_absent(&mut self, wanted: &mut Wanted) {
        wanted.0.retain_mut(|want| {
            let Want::Absent(key) = want else { return true };
            self.0.push(Fetched::Key(Family::Element, std::mem::take(key), None));
            false
        });
    }

    pub fn merge(&mut self, mut other: FetchedValue) {
        if self.0.is_empty() { *self = other } else { self.0.append(&mut other.0) }
    }

    pub fn row(&self, generation: Generation, name: &[u8]) -> Result<Cached<Row>, StoreError> {
        let found = self.0.iter().find_map(|fetched| match fetched {
            Fetched::Key(Family::Row, key, value) if split_row_key(key) == Some((generation, name)) => {
                Some((key, value))
            }
            _ => None,
        });
        match found {
            Some((key, Some(value))) => {
                Row::decode(value).map(Cached::Found).map_err(|why| StoreError::damaged("a row", why, key))
            }
            Some((_, None)) => Ok(Cached::Absent),
            None => Ok(Cached::Miss),
        }
    }

    pub fn element(&self, key: &ElementKey) -> Cached<Bytes> {
        let found = self.0.iter().find_map(|fetched| match fetched {
            Fetched::Key(Family::Element, of, value) if of[..] == key.0[..] => Some(value.clone()),
            Fetched::Key(..) => None,
            Fetched::Range(range) => Some(range.element(key)?.map(copied)),
        });
        found.map_or(Cached::Miss, |value| value.map_or(Cached::Absent, Cached::Found))
    }

    /// Whether a read has fetched the beginning of this range.
    pub fn has_start_of(&self, range: &ElementRange) -> bool {
        self.at_start_of(range).is_some()
    }

    /// Visits a range as far as it was fetched. Returns the rest, unless the range has ended or `visit` wants no more.
    pub fn visit(&self, range: &ElementRange, visit: &mut Visit<'_>) -> Result<Option<ElementRange>, Stop> {
        let mut rest = range.clone();
        while let Some(fetched) = self.at_start_of(&rest) {
            let (from, to) = rest.subs();
            let Subs { from: known_from, to: known_to, .. } = &fetched.known;
            if !fetched.visit(from, to, range.backward, visit)? {
                return Ok(None);
            }
            let (from, to) = if range.backward { (from, &known_from[..]) } else { (&known_to[..], to) };
            if from >= to {
                return Ok(None);
            }
            rest = range.with_subs(&Subs { backward: range.backward, ..Subs::new(from, to) });
        }
        Ok(Some(rest))
    }

    fn at_start_of(&self, range: &ElementRange) -> Option<&FetchedRange> {
        let (from, to) = range.subs();
        let has_start = |known: &Subs| match range.backward {
            true => known.from[..] < *to && *to <= known.to[..],
            false => known.from[..] <= *from && *from < known.to[..],
        };
        self.0.iter().find_map(|fetched| match fetched {
            Fetched::Range(of) if of.wanted.head() == range.head() && has_start(&of.known) => Some(&**of),
            _ => None,
        })
    }
}

/// The first elements of a range, or its last ones if it was read backwards.
pub(super) struct FetchedRange {
    wanted: ElementRange,
    /// The subs between which it has all elements.
    known: Subs,
    /// Each element's sub and value.
    bytes: Vec<u8>,
    /// Where each element's sub begins, and where its value begins and ends. Ascending once it is finished.
    places: Vec<[u32; 3]>,
}

impl FetchedRange {
    pub fn new(wanted: &ElementRange) -> Box<FetchedRange> {
        let (from, to) = wanted.subs();
        let known = Subs::new(from, to);
        Box::new(FetchedRange { wanted: wanted.clone(), known, bytes: Vec::new(), places: Vec::new() })
    }

    pub fn is_of(&self, range: &ElementRange) -> bool {
        self.wanted == *range
    }

    pub fn count(&self) -> usize {
        self.places.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Adds the next element in the direction of reading.
    pub fn push(&mut self, sub: &[u8], value: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(sub);
        self.bytes.extend_from_slice(value);
        let place = [start, start + sub.len(), self.bytes.len()];
        self.places.push(place.map(|at| u32::try_from(at).expect("a read is bounded to some megabytes")));
    }

    /// What has not been read yet of the wanted range.
    pub fn rest(&self) -> ElementRange {
        let Some(border) = self.border() else { return self.wanted.clone() };
        let (from, to) = self.wanted.subs();
        let rest =
            if self.wanted.backward { Subs::new(from, &border).backward() } else { Subs::new(&border, to) };
        self.wanted.with_subs(&rest)
    }

    /// `ended` means that the wanted range has no further element.
    pub fn finish(&mut self, ended: bool) {
        if let Some(border) = self.border().filter(|_| !ended) {
            *(if self.wanted.backward { &mut self.known.from } else { &mut self.known.to }) = border;
        }
        if self.wanted.backward {
            self.places.reverse();
        }
    }

    /// The sub that divides what was read from the rest.
    fn border(&self) -> Option<Sub> {
        let mut border = Sub::from_slice(self.entry(self.places.last()?).0);
        if !self.wanted.backward {
            border.push(0);
        }
        Some(border)
    }

    /// `Some(None)` if the element is known not to exist.
    fn element(&self, key: &ElementKey) -> Option<Option<&[u8]>> {
        let (head, sub) = key.split();
        let is_known = head == self.wanted.head() && self.known.from[..] <= *sub && *sub < self.known.to[..];
        let next = is_known.then(|| self.places.get(self.before(sub)).map(|place| self.entry(place)))?;
        Some(next.filter(|(of, _)| *of == sub).map(|(_, value)| value))
    }

    /// Returns false if `visit` wants no more.
    fn visit(&self, from: &[u8], to: &[u8], backward: bool, visit: &mut Visit<'_>) -> Result<bool, Stop> {
        let mut inside = self.places.get(self.before(from)..self.before(to)).unwrap_or_default().iter();
        while let Some(place) = if backward { inside.next_back() } else { inside.next() } {
            let (sub, value) = self.entry(place);
            if !visit(sub, value)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn before(&self, sub: &[u8]) -> usize {
        self.places.partition_point(|place| self.entry(place).0 < sub)
    }

    fn entry(&self, place: &[u32; 3]) -> (&[u8], &[u8]) {
        let [start, value, end] = place.map(|at| at as usize);
        (&self.bytes[start..value], &self.bytes[value..end])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::row::Version;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn range((one, other, backward): (u8, u8, bool)) -> ElementRange {
        let subs = Subs { backward, ..Subs::new(&[one.min(other)], &[one.max(other) + 1]) };
        ElementRange::new(Generation(1), b"k", Version(1), &subs)
    }

    fn inside(files: &BTreeSet<u8>, range: &ElementRange) -> Vec<u8> {
        let (from, to) = range.subs();
        let inside = files.iter().copied().filter(|sub| (from..to).contains(&&[*sub][..]));
        if range.backward { inside.rev().collect() } else { inside.collect() }
    }

    fn ends() -> impl Strategy<Value = ElementRange> {
        (0_u8..24, 0_u8..24, any::<bool>()).prop_map(range)
    }

    #[test]
    fn elements_that_were_absent_are_known_without_a_read() {
        let [absent, missed] = [1, 2].map(|sub| ElementKey::new(Generation(1), b"k", Version(1), &[sub]));
        let (mut all, mut fetched) = (None, FetchedValue::default());
        Wanted::note_absent(&mut all, absent.clone());
        assert!(!all.as_ref().unwrap().needs_read());
        Wanted::element(&missed).add_to(&mut all);
        fetched.take_absent(all.as_mut().unwrap());
        assert_eq!(all, Some(Wanted::element(&missed)));
        assert_eq!([absent, missed].map(|key| fetched.element(&key)), [Cached::Absent, Cached::Miss]);
    }

    proptest! {
        #[test]
        fn what_is_visited_and_the_rest_make_up_the_range(
            files in btree_set(0_u8..24, 0..20),
            reads in vec((ends(), 1_usize..8), 1..6),
            scanned in ends(),
        ) {
            let mut fetched = FetchedValue::default();
            for (range, most) in &reads {
                let (mut read, all) = (FetchedRange::new(range), inside(&files, range));
                all.iter().take(*most).for_each(|sub| read.push(&[*sub], &[!sub]));
                prop_assert_eq!(&inside(&files, &read.rest()), &all[read.count()..]);
                read.finish(all.len() < *most);
                fetched.add_range(read);
            }
            for (range, least) in reads.iter().chain([&(scanned, 0)]) {
                let (mut seen, all) = (Vec::new(), inside(&files, range));
                let rest = fetched.visit(range, &mut |sub, _| { seen.push(sub[0]); Ok(true) }).unwrap();
                prop_assert!(seen.len() >= all.len().min(*least), "what was fetched is not missed again");
                seen.extend(rest.iter().flat_map(|rest| inside(&files, rest)));
                prop_assert_eq!(seen, all);
            }
            for sub in 0..24 {
                let found = fetched.element(&ElementKey::new(Generation(1), b"k", Version(1), &[sub]));
                let stored = if files.contains(&sub) { Cached::Found(copied(&[!sub])) } else { Cached::Absent };
                prop_assert!(found == stored || found == Cached::Miss);
            }
        }
    }
}
