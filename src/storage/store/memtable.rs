//! The memtable: a shard's latest writes, which are in its log but not yet flushed.
//!
//! Rows are kept in hash tables that are split into chunks. The memtable grows one chunk at a time, so that
//! no turn pays for a full rehash. Another thread gets a snapshot by cloning a few pointers (`share`), and a
//! chunk is copied on write while it is shared. Elements are kept in order, because commands read ranges of
//! them.

mod elements;
mod in_order;
mod prefetch;
mod written;

use super::key::{ElementParts, ElementRange, Generation, split_element_key};
use super::row::{Kind, Row, Version};
use super::tx::{Visit, overlaid};
use bytes::Bytes;
pub use elements::{Element, ElementTrace, Elements, find_sub, head_of_sub};
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use haypile_base::error::Stop;
use in_order::InOrder;
pub use prefetch::prefetch;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use triomphe::Arc as Shared;
pub use written::{ElementWrite, Replaced, WrittenVersion};
use written::{UsedAt, Written};

/// A key's name in a hash table. Short ones are stored in the entry itself, which saves a cache miss per comparison.
pub type KeyName = SmallVec<[u8; 24]>;

/// Memtables that a reader sees beside the files, newest first.
pub type Memtables = SmallVec<[Arc<Memtable>; 2]>;

/// The memory of a key beyond its name and value: its slot in a hash table that is not full, and heap blocks.
const KEY_OVERHEAD_BYTES: usize = 256;

/// The average number of names in a chunk. A write to a shared chunk copies it, which takes some tens of
/// microseconds.
const CHUNK_NAMES: usize = 512;

#[derive(Clone, Default)]
pub struct Memtable {
    generations: FxHashMap<Generation, Shared<Keys>>,
    hasher: RandomState,
    bytes: usize,
    /// The time of what is written next, in seconds since the epoch.
    pub now_s: u32,
}

/// The keys of one generation.
#[derive(Clone, Default)]
struct Keys {
    /// By hash: see `chunk_of`.
    chunks: SmallVec<[Shared<Chunk>; 2]>,
    count: usize,
    bytes: usize,
    /// Elements of one of these keys were written, at some time.
    has_elements: bool,
}

#[derive(Clone, Default)]
struct Chunk {
    keys: HashTable<(KeyName, Written)>,
    /// The sorted names. They are computed on demand and dropped when a name is added.
    ordered: OnceLock<Arc<[KeyName]>>,
}

/// What was written of a value's elements.
#[derive(Clone, Copy)]
pub(super) struct Collection<'m> {
    pub generation: Generation,
    pub name: &'m [u8],
    pub version: Version,
    /// None: its row was not written.
    pub kind: Option<Kind>,
    pub elements: &'m Elements,
    /// The version was created in this memtable, which therefore holds all its elements.
    pub is_complete: bool,
}

/// A stepwise lookup of a key, for prefetching. Each step reads memory that may not be in the CPU's cache,
/// and returns the next address without reading it.
#[derive(Clone, Copy)]
pub struct Trace<'m> {
    keys: [Option<&'m Shared<Keys>>; 2],
    hash: u64,
}

/// The chunks in which a key may be.
#[derive(Clone, Copy)]
pub struct CandidateChunks<'m> {
    chunks: [Option<&'m Shared<Chunk>>; 2],
    hash: u64,
}

/// Where a key probably is.
#[derive(Clone, Copy)]
pub struct Guess<'m>(&'m (KeyName, Written));

impl<'m> Trace<'m> {
    #[inline]
    pub fn chunks(&self) -> CandidateChunks<'m> {
        let chunk = |keys: &'m Shared<Keys>| &keys.chunks[chunk_of(self.hash, keys.chunks.len())];
        CandidateChunks { chunks: self.keys.map(|keys| keys.map(chunk)), hash: self.hash }
    }
}

impl<'m> CandidateChunks<'m> {
    #[inline]
    pub fn guess(&self) -> Option<Guess<'m>> {
        self.chunks.iter().flatten().find_map(|chunk| chunk.keys.find(self.hash, |_| true)).map(Guess)
    }
}

impl<'m> Guess<'m> {
    pub fn touch(&self) {
        prefetch(self.0, usize::MAX);
    }

    pub fn row(&self) -> Option<&'m Row> {
        self.0.1.row.as_ref()?.as_ref()
    }
}

impl Memtable {
    /// The last write of a row: `Some(None)` if that deletes it, None if there was no write.
    pub fn row(&self, generation: Generation, name: &[u8]) -> Option<&Option<Row>> {
        self.written(generation, name)?.row.as_ref()
    }

    /// As `row`, but also records the access time.
    #[inline]
    pub fn use_row(&self, generation: Generation, name: &[u8], now_s: u32) -> Option<&Option<Row>> {
        let written = self.written(generation, name)?;
        let row = written.row.as_ref()?;
        // Most rows are used many times per second, and checking is cheaper than writing each time.
        if written.used.0.load(Relaxed) != now_s {
            written.used.0.store(now_s, Relaxed);
        }
        Some(row)
    }

    /// When a written row was last used, in seconds since the epoch.
    pub fn used_s(&self, generation: Generation, name: &[u8]) -> Option<u32> {
        let written = self.written(generation, name)?;
        written.row.as_ref().map(|_| written.used.0.load(Relaxed))
    }

    /// An empty memtable to succeed this one.
    pub fn next(&self) -> Memtable {
        Memtable { hasher: self.hasher.clone(), now_s: self.now_s, ..Memtable::default() }
    }

    /// Starts a stepwise lookup of a key, in this memtable and in the previous one.
    pub fn trace<'m>(
        &'m self,
        before: Option<&'m Memtable>,
        generation: Generation,
        name: &[u8],
    ) -> Trace<'m> {
        let keys = |memtable: &'m Memtable| memtable.generations.get(&generation);
        Trace { keys: [keys(self), before.and_then(keys)], hash: hash(&self.hasher, name) }
    }

    /// The record that has written a row or one of its elements last.
    pub fn lsn(&self, generation: Generation, name: &[u8]) -> Option<u64> {
        self.written(generation, name).map(|written| written.lsn)
    }

    /// Looks up an element: `Some(None)` if it does not exist, None if the caller has to look in older
    /// memtables and files.
    pub fn known_element(&self, of: ElementParts<'_>) -> Option<Option<Bytes>> {
        let version = self.version(of.incarnation, of.name, of.version)?;
        match version.elements.get(of.sub) {
            Some(element) => Some(element.to_bytes()),
            None => version.is_complete.then_some(None),
        }
    }

    /// All elements of a version, if the version was created in this memtable.
    pub fn complete_elements(
        &self,
        generation: Generation,
        name: &[u8],
        version: Version,
    ) -> Option<&Elements> {
        self.version(generation, name, version).filter(|of| of.is_complete).map(|of| &of.elements)
    }

    /// Notes that the record at `lsn` has written the first row that refers to this version. If this memtable
    /// holds all its elements, later lookups stop here.
    pub fn begin(&mut self, generation: Generation, name: &[u8], version: Version, lsn: u64) {
        self.change(generation, name, lsn, |written| {
            written.begin(version);
            Replaced::default()
        });
    }

    /// The last write of an element, if there was one.
    pub fn element(&self, of: ElementParts<'_>) -> Option<&Element> {
        self.elements(of.incarnation, of.name, of.version)?.get(of.sub)
    }

    /// Writes elements of a key, and then its row if one is given; `Some(None)` deletes the row. `elsewhere`
    /// is called for each element that may also exist outside this memtable. Its second argument says whether
    /// this is the element's first write here.
    pub fn put<'w>(
        &mut self,
        generation: Generation,
        name: &[u8],
        elements: impl Iterator<Item = ElementWrite<'w>>,
        row: Option<Option<&Row>>,
        lsn: u64,
        mut elsewhere: impl FnMut(ElementWrite<'w>, bool),
    ) -> Replaced {
        self.change(generation, name, lsn, |written| {
            let mut replaced = Replaced::default();
            for element in elements {
                let (is_elsewhere, first) = written.put_element(element, lsn, &mut replaced);
                if is_elsewhere {
                    elsewhere(element, first);
                }
            }
            if let Some(row) = row {
                written.put_row(row, lsn, &mut replaced);
            }
            replaced
        })
    }

    /// Forgets everything of a generation that no slot uses any more.
    pub fn forget(&mut self, generation: Generation) -> Option<impl Send + use<>> {
        let keys = self.generations.remove(&generation)?;
        self.bytes -= keys.bytes;
        Some(keys)
    }

    pub fn is_empty(&self) -> bool {
        self.generations.is_empty()
    }

    /// The approximate size in memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of keys of which something was written.
    pub fn keys(&self) -> usize {
        self.generations.values().map(|keys| keys.count).sum()
    }

    /// A snapshot of these generations, for another thread.
    pub fn share(&self, of: impl IntoIterator<Item = Generation>) -> Memtable {
        let shared = |of| self.generations.get(&of).map(|keys| (of, keys.clone()));
        let generations = of.into_iter().filter_map(shared).collect();
        Memtable { generations, ..self.next() }
    }

    /// A snapshot of these keys, for another thread.
    pub fn share_keys<'k>(&self, of: impl IntoIterator<Item = (Generation, &'k [u8])>) -> Memtable {
        let mut shared = self.next();
        for (generation, name) in of {
            if let Some(written) = self.written(generation, name) {
                shared.change(generation, name, written.lsn, |to| {
                    *to = written.clone();
                    Replaced::default()
                });
            }
        }
        shared
    }

    /// Visits the elements of a range: those that `below` visits, merged with the writes here.
    pub fn overlay(
        &self,
        range: &ElementRange,
        below: impl FnOnce(&mut Visit<'_>) -> Result<(), Stop>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let (from, to) = (range.from.sub(range.head_bytes), range.to.sub(range.head_bytes));
        let elements = match split_element_key(range.head()) {
            Some((generation, name, version, _)) if from < to => self.elements(generation, name, version),
            _ => None,
        };
        let Some(elements) = elements else { return below(visit) };
        let own = elements.range(from, Some(to), range.backward);
        overlaid(own.map(|element| (element.sub(), element.value())), range.backward, below, visit)
    }

    /// The rows of a generation between two names, in order or backwards.
    pub(super) fn rows<'m>(
        &'m self,
        generation: Generation,
        low: Bound<&[u8]>,
        high: Bound<&[u8]>,
        backward: bool,
    ) -> impl Iterator<Item = (&'m [u8], &'m Option<Row>)> + use<'m> {
        let keys = self.generations.get(&generation);
        let names = keys.map(|keys| InOrder::new(keys, low, high, backward)).into_iter().flatten();
        names.filter_map(move |name| Some((&name[..], self.row(generation, name)?)))
    }

    /// The elements of a generation, or of one key of it, in the order of their physical keys.
    pub(super) fn elements_of<'m>(
        &'m self,
        generation: Generation,
        name: Option<&[u8]>,
    ) -> impl Iterator<Item = (&'m [u8], Version, &'m Element)> + use<'m> {
        let keys = match name {
            Some(name) => self.written_with_name(generation, name).into_iter().collect(),
            None => self.generations.get(&generation).map_or_else(Vec::new, |keys| keys.all().collect()),
        };
        in_physical_order(keys)
    }

    /// All keys with their writes, ordered by generation and name.
    pub(super) fn sorted(&self) -> impl Iterator<Item = (Generation, SortedKeys<'_>)> {
        let mut generations: Vec<_> = self.generations.iter().collect();
        generations.sort_unstable_by_key(|(generation, _)| **generation);
        generations.into_iter().map(|(generation, keys)| {
            let mut keys: Vec<_> = keys.all().collect();
            keys.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            (*generation, SortedKeys(keys))
        })
    }

    /// The values of which elements were written, unless they were replaced afterwards.
    pub(super) fn collections(&self) -> impl Iterator<Item = Collection<'_>> {
        self.generations.iter().filter(|(_, keys)| keys.has_elements).flat_map(|(&generation, keys)| {
            keys.all().filter_map(move |(name, written)| {
                let versions = written.elements.as_ref()?;
                let (of, kind) = match &written.row {
                    Some(row) => (versions.get(row.as_ref()?.version()?)?, row.as_ref().map(|row| row.kind)),
                    None => (versions.all.last()?, None),
                };
                let WrittenVersion { version, elements, is_complete, .. } = of;
                Some(Collection {
                    generation,
                    name,
                    version: *version,
                    kind,
                    elements,
                    is_complete: *is_complete,
                })
            })
        })
    }

    /// The written elements of a version, if there are any.
    pub fn elements(&self, generation: Generation, name: &[u8], version: Version) -> Option<&Elements> {
        self.version(generation, name, version).map(|of| &of.elements)
    }

    fn version(&self, generation: Generation, name: &[u8], version: Version) -> Option<&WrittenVersion> {
        self.written(generation, name)?.elements.as_ref()?.get(version)
    }

    #[inline]
    fn written(&self, generation: Generation, name: &[u8]) -> Option<&Written> {
        self.written_with_name(generation, name).map(|(_, written)| written)
    }

    fn written_with_name(&self, generation: Generation, name: &[u8]) -> Option<&(KeyName, Written)> {
        let keys = self.generations.get(&generation)?;
        let hash = hash(&self.hasher, name);
        keys.chunks[chunk_of(hash, keys.chunks.len())].keys.find(hash, |(of, _)| of[..] == *name)
    }

    /// Changes what is written of a key.
    fn change(
        &mut self,
        generation: Generation,
        name: &[u8],
        lsn: u64,
        change: impl FnOnce(&mut Written) -> Replaced,
    ) -> Replaced {
        let keys = Shared::make_mut(self.generations.entry(generation).or_default());
        if keys.count >= keys.chunks.len() * CHUNK_NAMES {
            keys.grow(&self.hasher);
        }
        let hash = hash(&self.hasher, name);
        let at = chunk_of(hash, keys.chunks.len());
        let Chunk { keys: table, ordered } = Shared::make_mut(&mut keys.chunks[at]);
        let rehash = |(name, _): &(KeyName, Written)| self::hash(&self.hasher, name);
        let mut added_key = 0;
        let key = match table.entry(hash, |(of, _)| of[..] == *name, rehash) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                *ordered = OnceLock::new();
                keys.count += 1;
                added_key = KEY_OVERHEAD_BYTES + name.len();
                place.insert((KeyName::from_slice(name), Written::default())).into_mut()
            }
        };
        key.1.lsn = lsn;
        key.1.used = UsedAt(self.now_s.into());
        let replaced = change(&mut key.1);
        keys.has_elements |= key.1.elements.is_some();
        // The size of elements that are dropped all at once is only estimated.
        for bytes in [&mut keys.bytes, &mut self.bytes] {
            *bytes = (*bytes + added_key + replaced.added).saturating_sub(replaced.removed);
        }
        replaced
    }
}

/// The keys of one generation in the order of their names.
pub(super) struct SortedKeys<'m>(Vec<&'m (KeyName, Written)>);

impl<'m> SortedKeys<'m> {
    /// The entries are scattered in memory, so each is prefetched a few steps ahead.
    pub fn rows(&self) -> impl Iterator<Item = &'m (KeyName, Written)> {
        const AHEAD: usize = 8;
        self.0.iter().enumerate().map(|(at, key)| {
            self.0.get(at + AHEAD).into_iter().for_each(|later| prefetch(*later, usize::MAX));
            *key
        })
    }

    pub fn elements(self) -> impl Iterator<Item = (&'m [u8], Version, &'m Element)> {
        in_physical_order(self.0)
    }
}

/// The elements of these keys as RocksDB sorts them: the length of the name comes first.
fn in_physical_order<'m>(
    mut keys: Vec<&'m (KeyName, Written)>,
) -> impl Iterator<Item = (&'m [u8], Version, &'m Element)> {
    keys.retain(|(_, written)| written.elements.is_some());
    keys.sort_unstable_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
    keys.into_iter().flat_map(|(name, written)| {
        let of_version = move |of: &'m WrittenVersion| {
            of.elements.iter().map(move |element| (&name[..], of.version, element))
        };
        written.elements.iter().flat_map(|versions| &versions.all).flat_map(of_version)
    })
}

#[inline]
fn hash(hasher: &RandomState, name: &[u8]) -> u64 {
    hasher.hash_one(name)
}

/// The chunk of a hash: linear hashing, so that one more chunk takes its names from one other. The tables inside use
/// the hash's other bits.
fn chunk_of(hash: u64, chunks: usize) -> usize {
    let size = chunks.next_power_of_two();
    let at = (hash >> 32) as usize & (size - 1);
    if at < chunks { at } else { at - size / 2 }
}

impl Keys {
    fn all(&self) -> impl Iterator<Item = &(KeyName, Written)> {
        self.chunks.iter().flat_map(|chunk| chunk.keys.iter())
    }

    /// Adds a chunk, and moves its names there.
    fn grow(&mut self, hasher: &RandomState) {
        let new = self.chunks.len();
        self.chunks.push(Shared::default());
        if new == 0 {
            return;
        }
        let from = new - (new + 1).next_power_of_two() / 2;
        let old = Shared::make_mut(&mut self.chunks[from]);
        let hash = |(name, _): &(KeyName, Written)| hash(hasher, name);
        let mut moved = Chunk::default();
        for key in old.keys.extract_if(|key| chunk_of(hash(key), new + 1) == new) {
            moved.keys.insert_unique(hash(&key), key, hash);
        }
        old.ordered = OnceLock::new();
        self.chunks[new] = Shared::new(moved);
    }
}

impl Chunk {
    fn names(&self) -> &[KeyName] {
        self.ordered.get_or_init(|| {
            let mut names: Vec<_> = self.keys.iter().map(|(name, _)| name.clone()).collect();
            names.sort_unstable();
            names.into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::key::ElementKey;
    use super::super::row::Body;
    use super::super::tx::Subs;
    use super::*;
    use std::collections::BTreeMap;

    const ONE: Generation = Generation(1);

    fn row(value: u32) -> Row {
        Row::string(Bytes::copy_from_slice(&value.to_be_bytes()))
    }

    fn pieces(version: u64) -> Row {
        Row::new(Kind::String, Body::Pieces { version: Version(version), len: 1 })
    }

    #[test]
    fn rows_are_found_in_order_and_a_share_stays_as_it_was() {
        let mut random = fastrand::Rng::with_seed(5);
        let (mut memtable, mut model) = (Memtable::default(), BTreeMap::<Vec<u8>, Option<Row>>::new());
        let mut shares = Vec::new();
        for step in 0..20 * CHUNK_NAMES as u32 {
            let name = random.u32(0..8 * CHUNK_NAMES as u32).to_string().into_bytes();
            let value = (random.u8(..4) > 0).then(|| row(step));
            let before = memtable.put_row(ONE, &name, value.clone(), 1).row;
            assert_eq!(before, model.insert(name, value));
            if random.u32(..3_000) == 0 {
                shares.push((memtable.share([ONE, Generation(2)]), model.clone()));
            }
        }
        shares.push((memtable.clone(), model));
        assert!(shares.len() > 2);
        for (memtable, model) in &shares {
            assert_eq!(memtable.keys(), model.len());
            for (name, row) in model {
                assert_eq!(memtable.row(ONE, name), Some(row));
            }
            for _ in 0..50 {
                let [low, high] = [(); 2].map(|()| random.u32(0..9_000).to_string().into_bytes());
                let bounds = (Bound::Excluded(&low[..]), Bound::Included(&high[..]));
                let backward = random.bool();
                let found: Vec<_> = memtable.rows(ONE, bounds.0, bounds.1, backward).collect();
                let inside = model.iter().filter(|(name, _)| name[..] > low[..] && name[..] <= high[..]);
                let mut right: Vec<_> = inside.map(|(name, row)| (&name[..], row)).collect();
                if backward {
                    right.reverse();
                }
                assert_eq!(found, right);
            }
        }
    }

    #[test]
    fn ranges_of_elements_are_laid_over_what_is_below() {
        let head: (Generation, &[u8], Version) = (Generation(3), b"k", Version(9));
        let mut random = fastrand::Rng::with_seed(11);
        let below: BTreeMap<u8, u8> = (0..=255).step_by(3).map(|at| (at, 0)).collect();
        let (mut memtable, mut model) = (Memtable::default(), below.clone());
        for round in 0..100 {
            for value in 1..4 {
                let (at, value) = (random.u8(..), random.bool().then_some(value));
                let key = ElementKey::new(head.0, head.1, head.2, &[at]);
                let bytes = value.map(|value| Bytes::copy_from_slice(&[value]));
                memtable.put_element(key.parts(), bytes, !model.contains_key(&at), 1);
                match value {
                    Some(value) => drop(model.insert(at, value)),
                    None => drop(model.remove(&at)),
                }
            }
            let (from, to, backward) = (random.u8(..), random.u8(..), random.bool());
            let range =
                ElementRange::new(head.0, head.1, head.2, &Subs { backward, ..Subs::new(&[from], &[to]) });
            let mut seen = Vec::new();
            let show = |visit: &mut Visit<'_>| {
                let mut inside: Vec<_> = below.range(from..to.max(from)).collect();
                if backward {
                    inside.reverse();
                }
                for (at, value) in inside {
                    if !visit(&[*at], &[*value])? {
                        break;
                    }
                }
                Ok(())
            };
            let see: &mut Visit<'_> = &mut |sub, value| {
                seen.push((sub[0], value[0]));
                Ok(true)
            };
            memtable.overlay(&range, show, see).unwrap();
            let mut right: Vec<_> =
                model.range(from..to.max(from)).map(|(at, value)| (*at, *value)).collect();
            if backward {
                right.reverse();
            }
            assert_eq!(seen, right, "range {round}");
        }
    }

    #[test]
    fn what_is_known_of_a_version_depends_on_where_it_has_begun() {
        let mut memtable = Memtable::default();
        let at = |version, sub| ElementParts { incarnation: ONE, name: b"k", version: Version(version), sub };
        let value = Some(Bytes::from_static(b"v"));
        for (version, is_new, named_by, is_complete) in
            [(1, true, 1, true), (2, false, 2, false), (3, true, 4, false)]
        {
            memtable.put_element(at(version, b"a"), value.clone(), is_new, version);
            memtable.put_row(ONE, b"k", Some(pieces(version)), named_by);
            memtable.begin(ONE, b"k", Version(version), named_by);
            assert_eq!(memtable.known_element(at(version, b"a")), Some(value.clone()));
            assert_eq!(memtable.known_element(at(version, b"b")), is_complete.then_some(None), "{version}");
            assert_eq!(memtable.complete_elements(ONE, b"k", Version(version)).is_some(), is_complete);
        }
    }

    #[test]
    fn elements_go_with_the_row_that_names_them() {
        let mut memtable = Memtable::default();
        let put = |memtable: &mut Memtable, version, sub: &[u8]| {
            let key = ElementKey::new(ONE, b"k", Version(version), sub);
            memtable.put_element(key.parts(), Some(Bytes::from_static(b"v")), false, 1);
        };
        put(&mut memtable, 1, b"a");
        assert!(memtable.put_row(ONE, b"k", Some(pieces(1)), 1).elements.is_empty());
        put(&mut memtable, 2, b"b");
        put(&mut memtable, 2, b"c");
        assert!(memtable.put_row(ONE, b"k", None, 1).elements.is_empty(), "the record may name them again");
        let gone = memtable.put_row(ONE, b"k", Some(pieces(2)), 2).elements;
        assert_eq!((gone.len(), gone[0].version), (1, Version(1)));
        assert_eq!(memtable.elements_of(ONE, None).count(), 2);
        let gone = memtable.put_row(ONE, b"k", None, 2).elements;
        assert_eq!(gone[0].count(), 2);
        assert_eq!(memtable.elements_of(ONE, Some(b"k")).count(), 0);
        memtable.put_element(ElementKey::new(ONE, b"k", Version(3), b"a").parts(), None, false, 1);
        assert!(memtable.put_row(ONE, b"k", Some(pieces(4)), 3).elements.is_empty());
        assert_eq!(
            memtable.elements_of(ONE, Some(b"k")).count(),
            1,
            "files may have it, and the version may come again"
        );
        // A stream may be made, trimmed and deleted again and again.
        for version in 5..50 {
            let key = ElementKey::new(ONE, b"k", Version(version), b"a");
            memtable.put_element(key.parts(), None, false, version);
            put(&mut memtable, version, b"b");
            let gone = memtable.put_row(ONE, b"k", None, version + 1).elements;
            assert!(gone.is_empty(), "{version} has a deletion");
            assert_eq!(memtable.elements_of(ONE, Some(b"k")).count(), 2 * version as usize - 7);
        }
        assert!(memtable.forget(ONE).is_some() && memtable.is_empty() && memtable.bytes() == 0);
    }
}
