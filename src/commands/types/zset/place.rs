//! Places of members: encodings of score and member that sort like the sorted set, and ranges of them.
//!
//! Knows bytes and numbers only. Layout: store/FORMAT.md, "Elements of collections".

use crate::types::packed::{Packed, damaged, put_number, put_text};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::NAME_MAX_BYTES;
use haypile_storage::store::tx::{Sub, Subs, sub_of};

/// Tag of the elements sorted by score.
pub(super) const TAG: u8 = 2;
/// Sorts after every score.
const END: [u8; 8] = [0xff; 8];

/// A member with its score, compared like the set's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry<'b> {
    pub score: [u8; 8],
    pub member: &'b [u8],
}

impl<'b> Entry<'b> {
    pub fn new(score: f64, member: &'b [u8]) -> Entry<'b> {
        Entry { score: sortable(score), member }
    }

    pub fn of_sub(sub: &'b [u8]) -> Result<Entry<'b>, Stop> {
        let (score, member) = sub[1..].split_first_chunk::<8>().ok_or_else(damaged)?;
        Ok(Entry { score: *score, member })
    }

    pub fn number(&self) -> f64 {
        number(self.score)
    }

    pub fn place(&self) -> Sub {
        let mut place = Sub::from_slice(&self.score);
        place.extend_from_slice(self.member);
        place
    }

    /// The sub of its place.
    pub fn sub(&self) -> Sub {
        sub_of(TAG, self.score, self.member)
    }

    #[inline]
    pub fn is_before(&self, place: &[u8]) -> bool {
        match place.split_first_chunk::<8>() {
            Some((score, member)) => {
                (u64::from_be_bytes(self.score), self.member) < (u64::from_be_bytes(*score), member)
            }
            // Only the start of the set has a place shorter than a score.
            None => false,
        }
    }
}

/// The sub of a place, which is also where to scan for the first member from there on.
pub(super) fn sub(place: &[u8]) -> Sub {
    let mut sub = Sub::from_slice(&[TAG]);
    sub.extend_from_slice(place);
    sub
}

/// Encodes a score so that the bytes sort like numbers. NaN is not allowed.
pub(super) fn sortable(score: f64) -> [u8; 8] {
    assert!(!score.is_nan(), "what is no number is refused where scores are read and made");
    // Adding zero turns -0 into 0.
    let bits = (score + 0.0).to_bits();
    let flipped = if bits >> 63 == 0 { bits | 1 << 63 } else { !bits };
    flipped.to_be_bytes()
}

pub(super) fn number(sortable: [u8; 8]) -> f64 {
    let flipped = u64::from_be_bytes(sortable);
    f64::from_bits(if flipped >> 63 == 0 { !flipped } else { flipped & !(1 << 63) })
}

/// Iterator over the members stored in a row or a page.
pub(super) struct Entries<'b> {
    packed: Packed<'b>,
}

impl<'b> Entries<'b> {
    pub fn of(body: &'b [u8]) -> Result<Entries<'b>, Stop> {
        let mut packed = Packed(body);
        packed.number()?;
        Ok(Entries { packed })
    }

    /// With room for one more.
    pub fn all(body: &'b [u8]) -> Result<Vec<Entry<'b>>, Stop> {
        let mut all = Vec::with_capacity(Packed(body).number()?.min(body.len() as u64) as usize + 1);
        for entry in Entries::of(body)? {
            all.push(entry?);
        }
        Ok(all)
    }
}

impl<'b> Iterator for Entries<'b> {
    type Item = Result<Entry<'b>, Stop>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.packed.is_empty() {
            return None;
        }
        let mut entry = || Ok(Entry { score: self.packed.array()?, member: self.packed.text()? });
        let entry = entry();
        if entry.is_err() {
            self.packed = Packed(&[]);
        }
        Some(entry)
    }
}

/// The row's body for these members, which must be sorted.
pub(super) fn packed(entries: &[Entry<'_>]) -> Bytes {
    /// Length of a member's score and of its length prefix, bytes.
    const HEAD_BYTES: usize = 10;
    let bytes: usize = entries.iter().map(|entry| entry.member.len() + HEAD_BYTES).sum();
    let mut body = Vec::with_capacity(bytes + HEAD_BYTES);
    put_number(&mut body, entries.len() as u64);
    for entry in entries {
        body.extend_from_slice(&entry.score);
        put_text(&mut body, entry.member);
    }
    body.into()
}

/// A half-open range of places.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Places {
    pub(super) from: Sub,
    pub(super) to: Sub,
}

impl Places {
    pub fn all() -> Places {
        Places { from: Sub::new(), to: Sub::from_slice(&END) }
    }

    pub(super) fn none() -> Places {
        Places { from: Sub::new(), to: Sub::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    pub(super) fn subs(&self, reverse: bool) -> Subs {
        let subs = Subs::new(&sub(&self.from), &sub(&self.to));
        if reverse { subs.backward() } else { subs }
    }

    pub(super) fn reaches_end(place: &[u8]) -> bool {
        place >= &END[..]
    }
}

/// A range of scores; neither bound is NaN.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoreRange {
    pub min: f64,
    /// `min` itself is excluded.
    pub min_open: bool,
    pub max: f64,
    pub max_open: bool,
}

impl ScoreRange {
    pub fn places(&self) -> Places {
        let at = |score: f64, behind: bool| {
            // No score is encoded as all ones, so this does not overflow.
            let place = u64::from_be_bytes(sortable(score)) + u64::from(behind);
            Sub::from_slice(&place.to_be_bytes())
        };
        Places { from: at(self.min, self.min_open), to: at(self.max, !self.max_open) }
    }
}

/// A bound of a range of members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound<'b> {
    /// Before all members.
    Lowest,
    /// After all members.
    Highest,
    Included(&'b [u8]),
    Excluded(&'b [u8]),
}

/// A range of members by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberRange<'b> {
    pub min: Bound<'b>,
    pub max: Bound<'b>,
}

impl MemberRange<'_> {
    /// The places of the range if all members have this score.
    pub(super) fn places(&self, score: [u8; 8]) -> Places {
        let Places { mut from, mut to } = Places::all();
        if self.min == Bound::Highest || self.max == Bound::Lowest {
            return Places::none();
        }
        if let Some(low) = edge(self.min, false) {
            from = Entry { score, member: &low }.place();
        }
        if let Some(high) = edge(self.max, true) {
            to = Entry { score, member: &high }.place();
        }
        Places { from, to }
    }
}

/// The bytes at which a range begins or ends; `None` if it is unbounded.
fn edge(bound: Bound<'_>, upper: bool) -> Option<Vec<u8>> {
    let (member, included) = match bound {
        Bound::Lowest | Bound::Highest => return None,
        Bound::Included(member) => (member, true),
        Bound::Excluded(member) => (member, false),
    };
    // Longer than any member can be, so the rest makes no difference.
    let mut edge = member[..member.len().min(NAME_MAX_BYTES + 1)].to_vec();
    if included == upper {
        edge.push(0);
    }
    Some(edge)
}

/// Called with each member and its score; returns false to stop.
pub type VisitMember<'v> = dyn FnMut(&[u8], f64) -> Result<bool, Stop> + 'v;

/// A selection of members from a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    pub places: Places,
    /// Start at the greatest member.
    pub reverse: bool,
    /// Number of members to skip.
    pub offset: u64,
    /// Maximum number of members.
    pub count: u64,
}

impl Window {
    /// Everything, in order.
    pub fn whole() -> Window {
        Window { places: Places::all(), reverse: false, offset: 0, count: u64::MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bytes_sort_as_numbers_do(a: f64, b: f64) {
            prop_assume!(!a.is_nan() && !b.is_nan());
            prop_assert_eq!(sortable(a).cmp(&sortable(b)), a.partial_cmp(&b).unwrap());
            prop_assert_eq!(number(sortable(a)), a);
            prop_assert!(sortable(a) < END);
        }

        #[test]
        fn any_bytes_end(body: Vec<u8>) {
            if let Ok(entries) = Entries::of(&body) {
                let _ = entries.count();
            }
        }
    }

    #[test]
    fn the_layout_is_for_ever() {
        assert_eq!(sortable(-0.0), [0x80, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(sortable(1.0), [0xbf, 0xf0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(sortable(-1.0), [0x40, 0x0f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]);
        let body = packed(&[Entry::new(1.0, b"ab")]);
        assert_eq!(body, [&[1, 0xbf, 0xf0, 0, 0, 0, 0, 0, 0, 2][..], b"ab"].concat());
    }

    #[test]
    fn bounds_of_members_are_in_or_out() {
        use Bound::{Excluded, Highest, Included, Lowest};
        let score = sortable(3.0);
        let inside = |min, max, member: &[u8]| {
            let places = MemberRange { min, max }.places(score);
            let entry = Entry { score, member };
            !entry.is_before(&places.from) && entry.is_before(&places.to)
        };
        assert!(inside(Lowest, Highest, b"") && inside(Included(b"a"), Included(b"a"), b"a"));
        assert!(!inside(Excluded(b"a"), Highest, b"a") && inside(Excluded(b"a"), Highest, b"a\0"));
        assert!(!inside(Lowest, Excluded(b"a"), b"a") && !inside(Lowest, Included(b"a"), b"a\0"));
        assert!(
            !inside(Highest, Highest, b"x") && !inside(Lowest, Lowest, b"") && !inside(Highest, Lowest, b"x")
        );
        let long = vec![b'a'; 1 << 20];
        assert!(
            inside(Included(&long), Highest, b"b")
                && inside(Lowest, Included(&long), &long[..NAME_MAX_BYTES])
        );
    }
}
