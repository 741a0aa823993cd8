//! Counted buckets: an index that finds the n-th element of a long ordered collection, and the rank of an
//! element.
//!
//! The index covers the elements of one tag, in the order of the rest of their subs (their *place*). It has two
//! levels. A level 0 bucket stores the number of elements from its place up to the next bucket's, and the sum
//! of their weights; a level 1 bucket stores the same of level 0 buckets. The first bucket of each level is at
//! the empty place, so every place belongs to a bucket. Each place of a level 1 bucket also has a level 0
//! bucket. Layout: store/FORMAT.md, "Counted buckets". Knows no scores and no items: a function supplied by the
//! caller weighs elements.

use super::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::value::copied;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx};
use std::convert::Infallible;

/// First byte of a bucket's sub.
const TAG: u8 = 3;
const LEVELS: u8 = 2;
/// A bucket with more than `WIDTH_MAX` parts is split, one with fewer than `WIDTH_MIN` is merged with a
/// neighbour.
const WIDTH_MAX: u64 = 512;
const WIDTH_CUT: u64 = 256;
const WIDTH_MIN: u64 = 64;
/// A bucket's place keeps so much of its first element's: a score, or the order of a list's chunk.
const PLACE_MIN_BYTES: usize = 8;

/// The buckets of one version of a key.
pub struct Counted<'k> {
    key: KeyRef<'k>,
    version: Version,
    /// Tag of the elements that are counted.
    tag: u8,
    /// Weight of an element, computed from its value.
    weigh: fn(&[u8]) -> Result<u64, Stop>,
    /// The range of elements that are counted.
    elements: Subs,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Bucket {
    place: Sub,
    /// Sum of the weights of its elements.
    weight: u64,
    /// Number of its parts: elements at level 0, level 0 buckets at level 1.
    width: u64,
}

/// Result of a search by rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The place from which to scan for the element.
    pub place: Sub,
    /// Weight of everything before `place`.
    pub before: u64,
}

impl<'k> Counted<'k> {
    pub fn new(
        key: KeyRef<'k>,
        version: Version,
        tag: u8,
        weigh: fn(&[u8]) -> Result<u64, Stop>,
    ) -> Counted<'k> {
        Counted { key, version, tag, weigh, elements: Subs::of(&[tag]) }
    }

    /// Counts only the elements strictly between two places.
    pub fn between(mut self, first: &[u8], last: &[u8]) -> Counted<'k> {
        let at = |place: &[u8], behind: &[u8]| Sub::from_slice(&[&[self.tag][..], place, behind].concat());
        self.elements = Subs::new(&at(first, &[0]), &at(last, &[]));
        self
    }

    /// Builds the buckets of a collection that has none. `elements` are all its elements in order, with their
    /// weights.
    pub fn build<'e>(&self, tx: &mut Tx<'_>, elements: impl Iterator<Item = (&'e [u8], u64)>) {
        let mut put = |sub: &[u8], value| {
            tx.put_element(self.key, self.version, sub, Some(value));
            Ok::<_, Infallible>(())
        };
        let mut buckets = NewBuckets::default();
        let Ok(()) = elements
            .into_iter()
            .try_for_each(|(place, weight)| buckets.add(place, weight, &mut put))
            .and_then(|()| buckets.finish(&mut put));
    }

    /// Counts a new element, which must be stored already.
    pub fn insert(&self, tx: &mut Tx<'_>, place: &[u8], weight: u64) -> Result<(), Stop> {
        let low = self.floor(tx, 0, place)?.unwrap_or_default();
        self.grow(tx, low, weight, 1)
    }

    /// As `insert`, for elements that weigh 1 each, with one change of each level 0 bucket. `places` must ascend.
    pub fn insert_all(&self, tx: &mut Tx<'_>, mut places: &[Sub]) -> Result<(), Stop> {
        while let Some(last) = places.last() {
            let low = self.floor(tx, 0, last)?.unwrap_or_default();
            let (earlier, inside) = places.split_at(places.partition_point(|place| *place < low.place));
            self.grow(tx, low, inside.len() as u64, inside.len() as u64)?;
            places = earlier;
        }
        Ok(())
    }

    /// Adds `width` elements that together weigh `weight` to a level 0 bucket. These must be all its stored elements
    /// that are not counted yet, because a split counts what is stored.
    fn grow(&self, tx: &mut Tx<'_>, mut low: Bucket, weight: u64, width: u64) -> Result<(), Stop> {
        let mut high = self.floor(tx, 1, &low.place)?.unwrap_or_default();
        // This is the collection's first bucket.
        high.width = high.width.max(1);
        low.weight += weight;
        low.width += width;
        high.weight += weight;
        while low.width > WIDTH_MAX {
            let subs = self.tag_subs(&low.place);
            let next = self.split(tx, &mut low, subs, self.weigh)?;
            self.put(tx, 0, &low);
            low = next;
            high.width += 1;
        }
        self.put(tx, 0, &low);
        while high.width > WIDTH_MAX {
            let subs = Subs::new(&sub(0, &high.place), &[TAG, 1]);
            let next = self.split(tx, &mut high, subs, |value| Ok(Bucket::decode(&[], value)?.weight))?;
            self.put(tx, 1, &high);
            high = next;
        }
        self.put(tx, 1, &high);
        Ok(())
    }

    /// Changes the weight of an element by `by`.
    pub fn change(&self, tx: &mut Tx<'_>, place: &[u8], by: i64) -> Result<(), Stop> {
        for level in 0..LEVELS {
            let mut bucket = self.floor(tx, level, place)?.ok_or_else(damaged)?;
            bucket.weight = bucket.weight.checked_add_signed(by).ok_or_else(damaged)?;
            self.put(tx, level, &bucket);
        }
        Ok(())
    }

    /// Removes an element from the count. The element itself must be deleted already.
    pub fn remove(&self, tx: &mut Tx<'_>, place: &[u8], weight: u64) -> Result<(), Stop> {
        let low = self.floor(tx, 0, place)?.ok_or_else(damaged)?;
        self.shrink(tx, low, weight, 1)
    }

    /// As `remove`, for elements that weigh 1 each, with one change of each level 0 bucket. `places` must ascend.
    pub(super) fn remove_all(&self, tx: &mut Tx<'_>, mut places: &[Sub]) -> Result<(), Stop> {
        while let Some(last) = places.last() {
            let low = self.floor(tx, 0, last)?.ok_or_else(damaged)?;
            let (earlier, inside) = places.split_at(places.partition_point(|place| *place < low.place));
            self.shrink(tx, low, inside.len() as u64, inside.len() as u64)?;
            places = earlier;
        }
        Ok(())
    }

    /// Takes `width` elements that together weigh `weight` from a level 0 bucket.
    fn shrink(&self, tx: &mut Tx<'_>, mut low: Bucket, weight: u64, width: u64) -> Result<(), Stop> {
        let mut high = self.floor(tx, 1, &low.place)?.ok_or_else(damaged)?;
        low.subtract(weight, width)?;
        high.subtract(weight, 0)?;
        if low.width < WIDTH_MIN && self.merge(tx, 0, &mut low, &high)? {
            high.width = high.width.checked_sub(1).ok_or_else(damaged)?;
            if high.width < WIDTH_MIN {
                self.merge(tx, 1, &mut high, &Bucket::default())?;
            }
        }
        self.put(tx, 0, &low);
        self.put(tx, 1, &high);
        Ok(())
    }

    /// Moves an element to another place if no bucket has to be split or merged. Otherwise changes nothing and
    /// returns false: the caller must then use `remove` and `insert`, after it has moved the element.
    pub fn try_move(&self, tx: &mut Tx<'_>, from: &[u8], to: &[u8], weight: u64) -> Result<bool, Stop> {
        let mut left = self.floor(tx, 0, from)?.ok_or_else(damaged)?;
        let mut joined = self.floor(tx, 0, to)?.ok_or_else(damaged)?;
        if left.place == joined.place {
            return Ok(true);
        }
        if left.width <= WIDTH_MIN || joined.width >= WIDTH_MAX {
            return Ok(false);
        }
        let upper = self.floor(tx, 1, from.max(to))?.ok_or_else(damaged)?;
        // Else both buckets have this parent, whose sums do not change.
        if upper.place[..] > *from.min(to) {
            let lower = self.floor(tx, 1, from.min(to))?.ok_or_else(damaged)?;
            let (mut loses, mut gains) = if from < to { (lower, upper) } else { (upper, lower) };
            loses.subtract(weight, 0)?;
            gains.weight += weight;
            self.put(tx, 1, &loses);
            self.put(tx, 1, &gains);
        }
        left.subtract(weight, 1)?;
        joined.weight += weight;
        joined.width += 1;
        self.put(tx, 0, &left);
        self.put(tx, 0, &joined);
        Ok(true)
    }

    /// The bucket that contains `place`, and the weight of everything before that bucket.
    pub fn before(&self, tx: &mut Tx<'_>, place: &[u8]) -> Result<Found, Stop> {
        let mut found = Found { place: Sub::new(), before: 0 };
        for level in (0..LEVELS).rev() {
            let subs = Subs::new(&sub(level, &found.place), &above(level, place));
            let mut last: Option<Bucket> = None;
            tx.scan(self.key, self.version, &subs, &mut |sub, value| {
                let bucket = Bucket::decode(&sub[2..], value)?;
                found.before += last.replace(bucket).map_or(0, |before| before.weight);
                Ok(true)
            })?;
            found.place = last.map(|bucket| bucket.place).unwrap_or_default();
        }
        Ok(found)
    }

    /// The bucket that contains the element with a weight of `rank` before it, or the last bucket.
    pub fn find(&self, tx: &mut Tx<'_>, rank: u64) -> Result<Found, Stop> {
        let mut found = Found { place: Sub::new(), before: 0 };
        for level in (0..LEVELS).rev() {
            let subs = Subs::new(&sub(level, &found.place), &[TAG, level + 1]);
            let mut last: Option<Bucket> = None;
            tx.scan(self.key, self.version, &subs, &mut |sub, value| {
                let bucket = Bucket::decode(&sub[2..], value)?;
                let before = found.before + last.as_ref().map_or(0, |last| last.weight);
                if last.is_some() && before > rank {
                    return Ok(false);
                }
                found.before = before;
                last = Some(bucket);
                Ok(true)
            })?;
            found.place = last.map(|bucket| bucket.place).unwrap_or_default();
        }
        Ok(found)
    }

    fn tag_subs(&self, from: &[u8]) -> Subs {
        let mut first = Sub::from_slice(&[self.tag]);
        first.extend_from_slice(from);
        Subs { from: first.max(self.elements.from.clone()), ..self.elements.clone() }
    }

    fn floor(&self, tx: &mut Tx<'_>, level: u8, place: &[u8]) -> Result<Option<Bucket>, Stop> {
        self.first(tx, Subs { from: sub(level, &[]), to: above(level, place), backward: true })
    }

    fn first(&self, tx: &mut Tx<'_>, subs: Subs) -> Result<Option<Bucket>, Stop> {
        let mut found = None;
        tx.scan(self.key, self.version, &subs, &mut |sub, value| {
            found = Some(Bucket::decode(&sub[2..], value)?);
            Ok(false)
        })?;
        Ok(found)
    }

    /// Splits a bucket: leaves it its first `WIDTH_CUT` parts and returns a new bucket with the others.
    fn split(
        &self,
        tx: &mut Tx<'_>,
        bucket: &mut Bucket,
        subs: Subs,
        weigh: impl Fn(&[u8]) -> Result<u64, Stop>,
    ) -> Result<Bucket, Stop> {
        let is_of_buckets = subs.from[0] == TAG;
        let (mut weight, mut width) = (0, 0);
        let (mut place, mut before) = (None, Sub::new());
        tx.scan(self.key, self.version, &subs, &mut |sub, value| {
            if width == WIDTH_CUT {
                let next = if is_of_buckets { &sub[2..] } else { shortened(&sub[1..], &before) };
                place = Some(Sub::from_slice(next));
                return Ok(false);
            }
            if width == WIDTH_CUT - 1 {
                before = Sub::from_slice(&sub[1..]);
            }
            weight += weigh(value)?;
            width += 1;
            Ok(true)
        })?;
        let mut next = Bucket { place: place.ok_or_else(damaged)?, ..bucket.clone() };
        next.subtract(weight, width)?;
        (bucket.weight, bucket.width) = (weight, width);
        Ok(next)
    }

    /// Merges a bucket with a neighbour that has the same parent, if both together are not too wide. Returns
    /// whether it did.
    fn merge(&self, tx: &mut Tx<'_>, level: u8, thin: &mut Bucket, parent: &Bucket) -> Result<bool, Stop> {
        let before = Subs::new(&sub(level, &parent.place), &sub(level, &thin.place)).backward();
        let end = match level {
            // The range ends where the next level 1 bucket begins.
            0 => self.first(tx, Subs::new(&above(1, &parent.place), &[TAG, 2]))?,
            _ => None,
        };
        let end = end.map_or(Sub::from_slice(&[TAG, level + 1]), |next| sub(0, &next.place));
        let after = Subs::new(&above(level, &thin.place), &end);
        for (subs, neighbour_stays) in [(before, true), (after, false)] {
            let Some(neighbour) = self.first(tx, subs)? else { continue };
            if neighbour.width + thin.width > WIDTH_MAX {
                continue;
            }
            let gone = if neighbour_stays { thin.place.clone() } else { neighbour.place.clone() };
            if neighbour_stays {
                thin.place = neighbour.place;
            }
            thin.weight += neighbour.weight;
            thin.width += neighbour.width;
            tx.put_element(self.key, self.version, &sub(level, &gone), None);
            return Ok(true);
        }
        Ok(false)
    }

    fn put(&self, tx: &mut Tx<'_>, level: u8, bucket: &Bucket) {
        tx.put_element(self.key, self.version, &sub(level, &bucket.place), Some(bucket.encode()));
    }
}

/// Builds the buckets of a collection from its elements, in order. `put` gets the sub and the value of each.
#[derive(Default)]
pub(super) struct NewBuckets {
    levels: [Bucket; LEVELS as usize],
    last: Sub,
}

impl NewBuckets {
    pub fn add<E>(
        &mut self,
        place: &[u8],
        weight: u64,
        put: &mut impl FnMut(&[u8], Bytes) -> Result<(), E>,
    ) -> Result<(), E> {
        let NewBuckets { levels, last } = self;
        if levels[0].width == WIDTH_CUT {
            let start = shortened(place, last);
            let full = if levels[1].width == WIDTH_CUT { 2 } else { 1 };
            for (level, bucket) in (0..full).zip(&mut *levels) {
                let full = std::mem::replace(bucket, Bucket::at(start));
                put(&sub(level, &full.place), full.encode())?;
            }
        }
        levels[1].width += u64::from(levels[0].width == 0);
        levels[0].width += 1;
        levels.iter_mut().for_each(|bucket| bucket.weight += weight);
        last.clear();
        last.extend_from_slice(place);
        Ok(())
    }

    pub fn finish<E>(self, put: &mut impl FnMut(&[u8], Bytes) -> Result<(), E>) -> Result<(), E> {
        (0..LEVELS)
            .zip(&self.levels)
            .try_for_each(|(level, bucket)| put(&sub(level, &bucket.place), bucket.encode()))
    }
}

impl Bucket {
    fn at(place: &[u8]) -> Bucket {
        Bucket { place: Sub::from_slice(place), weight: 0, width: 0 }
    }

    fn subtract(&mut self, weight: u64, width: u64) -> Result<(), Stop> {
        self.weight = self.weight.checked_sub(weight).ok_or_else(damaged)?;
        self.width = self.width.checked_sub(width).ok_or_else(damaged)?;
        Ok(())
    }

    fn encode(&self) -> Bytes {
        let mut value = [0; 16];
        value[..8].copy_from_slice(&self.weight.to_be_bytes());
        value[8..].copy_from_slice(&self.width.to_be_bytes());
        copied(&value)
    }

    fn decode(place: &[u8], value: &[u8]) -> Result<Bucket, Stop> {
        let mut value = Packed(value);
        Ok(Bucket { place: Sub::from_slice(place), weight: value.u64()?, width: value.u64()? })
    }
}

/// As little of a place as still comes behind the one before it. Each change of a bucket writes its place.
fn shortened<'p>(place: &'p [u8], before: &[u8]) -> &'p [u8] {
    let common = place.iter().zip(before).take_while(|(one, other)| one == other).count();
    &place[..place.len().min(PLACE_MIN_BYTES.max(common + 1))]
}

fn sub(level: u8, place: &[u8]) -> Sub {
    sub_with_zeros(level, place, 0)
}

/// The first sub after that of the bucket at this place.
fn above(level: u8, place: &[u8]) -> Sub {
    sub_with_zeros(level, place, 1)
}

fn sub_with_zeros(level: u8, place: &[u8], zeros: usize) -> Sub {
    let mut sub = Sub::from_buf([0; 32]);
    sub.resize(2 + place.len() + zeros, 0);
    sub[..2].copy_from_slice(&[TAG, level]);
    sub[2..][..place.len()].copy_from_slice(place);
    sub
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::tx::testing::{Memory, scope};
    use std::collections::BTreeMap;

    const ELEMENT: u8 = 2;
    const VERSION: Version = Version(1 << 16);

    fn weigh(value: &[u8]) -> Result<u64, Stop> {
        Ok(u64::from(value[0]))
    }

    fn counted<'k>(tx: &Tx<'_>) -> Counted<'k> {
        Counted::new(tx.key(b"k"), VERSION, ELEMENT, weigh)
    }

    fn element(place: u32) -> Vec<u8> {
        [&[ELEMENT][..], &place.to_be_bytes()].concat()
    }

    fn check(memory: &mut Memory, model: &BTreeMap<u32, u8>) {
        let mut before = 0;
        for (at, (place, weight)) in model.iter().enumerate() {
            if at % 37 == 0 {
                let look = |tx: &mut Tx<'_>| {
                    let counted = counted(tx);
                    Ok((counted.before(tx, &place.to_be_bytes())?, counted.find(tx, before)?))
                };
                let (by_place, by_rank) = memory.run(scope(), look).0.unwrap();
                for found in [by_place, by_rank] {
                    let mut start = [0; 4];
                    start[..found.place.len()].copy_from_slice(&found.place);
                    let start = u32::from_be_bytes(start);
                    let sum: u64 = model.range(..start).map(|(_, weight)| u64::from(*weight)).sum();
                    assert_eq!(sum, found.before);
                    assert!(start <= *place && model.range(start..*place).count() <= WIDTH_MAX as usize);
                }
            }
            before += u64::from(*weight);
        }
    }

    #[test]
    fn ranks_are_right_whatever_comes_and_goes() {
        let mut random = fastrand::Rng::with_seed(5);
        let (mut memory, mut model) = (Memory::default(), BTreeMap::new());
        for (grow, rounds) in [(3, 6000), (1, 9000), (3, 3000)] {
            for _ in 0..rounds {
                let place = random.u32(..1 << 16);
                let (result, _) = memory.run(scope(), |tx| {
                    let (counted, at) = (counted(tx), place.to_be_bytes());
                    let known = model.get(&place).copied();
                    if random.u32(..4) < grow {
                        let weight = random.u8(1..5);
                        let value = Some(Bytes::copy_from_slice(&[weight]));
                        tx.put_element(tx.key(b"k"), VERSION, &element(place), value);
                        match known {
                            Some(old) => counted.change(tx, &at, i64::from(weight) - i64::from(old))?,
                            None => counted.insert(tx, &at, u64::from(weight))?,
                        }
                        model.insert(place, weight);
                    } else if let Some(weight) = known {
                        tx.put_element(tx.key(b"k"), VERSION, &element(place), None);
                        model.remove(&place);
                        let to = random.u32(..1 << 16);
                        if random.bool() && !model.contains_key(&to) {
                            let value = Some(Bytes::copy_from_slice(&[weight]));
                            tx.put_element(tx.key(b"k"), VERSION, &element(to), value);
                            if !counted.try_move(tx, &at, &to.to_be_bytes(), u64::from(weight))? {
                                counted.remove(tx, &at, u64::from(weight))?;
                                counted.insert(tx, &to.to_be_bytes(), u64::from(weight))?;
                            }
                            model.insert(to, weight);
                        } else {
                            counted.remove(tx, &at, u64::from(weight))?;
                        }
                    }
                    Ok(())
                });
                result.unwrap();
            }
            check(&mut memory, &model);
        }
    }

    #[test]
    fn ranks_are_right_after_moves_between_buckets_of_other_parents() {
        let (mut memory, mut random) = (Memory::default(), fastrand::Rng::with_seed(7));
        let mut model: BTreeMap<u32, u8> =
            (0..200_000).map(|place| (place * 2, 1 + (place % 3) as u8)).collect();
        let places: Vec<_> = model.iter().map(|(place, weight)| (place.to_be_bytes(), *weight)).collect();
        let build = |tx: &mut Tx<'_>| {
            counted(tx).build(tx, places.iter().map(|(place, weight)| (&place[..], u64::from(*weight))));
            Ok(())
        };
        memory.run(scope(), build).0.unwrap();
        // The last bucket is too thin to lose any.
        for _ in 0..2000 {
            let (from, to) = (random.u32(..199_000) * 2, random.u32(..199_000) * 2 + 1);
            let Some(weight) = model.get(&from).copied().filter(|_| !model.contains_key(&to)) else {
                continue;
            };
            let shift = |tx: &mut Tx<'_>| {
                counted(tx).try_move(tx, &from.to_be_bytes(), &to.to_be_bytes(), u64::from(weight))
            };
            assert!(memory.run(scope(), shift).0.unwrap(), "no bucket has to be split or merged");
            model.remove(&from);
            model.insert(to, weight);
        }
        check(&mut memory, &model);
    }

    #[test]
    fn what_is_built_at_once_is_like_what_has_grown() {
        let mut memory = Memory::default();
        let model: BTreeMap<u32, u8> = (0..200_000).map(|place| (place * 3, 1 + (place % 3) as u8)).collect();
        let places: Vec<_> = model.iter().map(|(place, weight)| (place.to_be_bytes(), *weight)).collect();
        let build = |tx: &mut Tx<'_>| {
            counted(tx).build(tx, places.iter().map(|(place, weight)| (&place[..], u64::from(*weight))));
            Ok(())
        };
        memory.run(scope(), build).0.unwrap();
        check(&mut memory, &model);
        let reads = memory.element_reads;
        memory.run(scope(), |tx| counted(tx).find(tx, 150_000)).0.unwrap();
        assert!(memory.element_reads - reads < 600, "some hundred steps");
    }

    #[test]
    fn ranks_are_right_after_many_are_counted_at_once() {
        let mut random = fastrand::Rng::with_seed(9);
        let (mut memory, mut model) = (Memory::default(), BTreeMap::new());
        // The largest number splits a level 1 bucket.
        for count in [50, 600, 50, 3000, 140_000, 2000] {
            let mut fresh: Vec<u32> = (0..count).map(|_| random.u32(..)).collect();
            fresh.retain(|place| model.insert(*place, 1).is_none());
            fresh.sort_unstable();
            let places: Vec<_> = fresh.iter().map(|place| Sub::from_slice(&place.to_be_bytes())).collect();
            let insert = |tx: &mut Tx<'_>| {
                for place in &fresh {
                    tx.add_element(tx.key(b"k"), VERSION, &element(*place), Bytes::from_static(&[1]));
                }
                counted(tx).insert_all(tx, &places)
            };
            memory.run(scope(), insert).0.unwrap();
            for (rank, place) in model.keys().enumerate().step_by(1 + model.len() / 50) {
                let found = memory.run(scope(), |tx| counted(tx).find(tx, rank as u64)).0.unwrap();
                let before =
                    model.keys().take_while(|other| other.to_be_bytes()[..] < found.place[..]).count();
                assert_eq!(before as u64, found.before, "{place}");
                assert!(before <= rank && rank - before < WIDTH_MAX as usize, "{place}");
            }
        }
    }
}
