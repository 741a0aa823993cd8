//! The memtable: a shard's latest writes, which are in its log but not yet flushed.
//!
//! Rows are kept in hash tables that are split into chunks. The memtable grows one chunk at a time, so that
//! no turn pays for a full rehash. Another thread gets a snapshot by cloning a few pointers (`share`), and a
//! chunk is copied on write while it is shared. Elements are kept in order, because commands read ranges of
//! them.

mod bases;
mod elements;
mod heap;
mod in_order;
mod prefetch;
mod written;

use super::key::{ElementParts, ElementRange, Family, Generation, element_key, row_key, split_element_key};
use super::operand;
use super::row::{Kind, Row, Version};
use super::tx::{Change, Visit, overlaid};
pub(super) use bases::Bases;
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

/// The memory of a generation without its chunks. The map of generations is about half full.
const GENERATION_BYTES: usize = heap::shared::<Keys>() + 2 * size_of::<(Generation, Shared<Keys>)>();

/// The average number of names in a chunk. A write to a shared chunk copies it, which takes some tens of
/// microseconds.
const CHUNK_NAMES: usize = 512;

#[derive(Clone, Default)]
pub struct Memtable {
    generations: FxHashMap<Generation, Shared<Keys>>,
    /// No snapshot shares them.
    bases: FxHashMap<Generation, Bases>,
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

    /// Internal: lets the flush write the row or the element of this change as a patch. `base` must be the value that it had
    /// before this memtable.
    #[doc(hidden)]
    pub fn keep_base(&mut self, generation: Generation, name: &[u8], change: &Change, base: &[u8]) {
        let (family, key) = match change {
            Change::Element { version, sub, .. } => {
                (Family::Element, element_key(generation, name, *version, sub))
            }
            Change::Put(_) | Change::Delete => (Family::Row, row_key(generation, name)),
        };
        operand::note_stored();
        self.bytes += self.bases.entry(generation).or_default().keep(family, key, base);
    }

    pub(super) fn bases(&self, generation: Generation) -> Option<&Bases> {
        self.bases.get(&generation)
    }

    /// Forgets everything of a generation that no slot uses any more.
    pub fn forget(&mut self, generation: Generation) -> Option<impl Send + use<>> {
        let bases = self.bases.remove(&generation).inspect(|bases| self.bytes -= bases.bytes);
        let keys = self.generations.remove(&generation)?;
        self.bytes -= keys.bytes;
        Some((keys, bases))
    }

    pub fn is_empty(&self) -> bool {
        self.generations.is_empty()
    }

    /// The heap memory, as the allocator rounds it. The names that a scan has sorted are not counted.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The part of `bytes` that the writes to one generation take.
    pub fn bytes_of(&self, generation: Generation) -> usize {
        self.generations.get(&generation).map_or(0, |keys| keys.bytes)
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

    /// The last write of every row, in no order. None: it is deleted.
    pub(super) fn all_rows(&self) -> impl Iterator<Item = (Generation, &KeyName, Option<&Row>)> {
        self.generations.iter().flat_map(|(&generation, keys)| {
            keys.all()
                .filter_map(move |(name, written)| Some((generation, name, written.row.as_ref()?.as_ref())))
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
                let WrittenVersion { version, ref elements, is_complete, .. } = *of;
                Some(Collection { generation, name, version, kind, elements, is_complete })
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
        let bytes_before = keys.bytes;
        if keys.count >= keys.chunks.len() * CHUNK_NAMES {
            keys.grow(&self.hasher);
        }
        let hash = hash(&self.hasher, name);
        let at = chunk_of(hash, keys.chunks.len());
        let Chunk { keys: table, ordered } = Shared::make_mut(&mut keys.chunks[at]);
        let rehash = |(name, _): &(KeyName, Written)| self::hash(&self.hasher, name);
        let table_bytes = table.allocation_size();
        let key = match table.entry(hash, |(of, _)| of[..] == *name, rehash) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                *ordered = OnceLock::new();
                keys.count += 1;
                let name = KeyName::from_slice(name);
                keys.bytes += heap::spilled(&name);
                place.insert((name, Written::default())).into_mut()
            }
        };
        key.1.lsn = lsn;
        key.1.used = UsedAt(self.now_s.into());
        let replaced = change(&mut key.1);
        keys.has_elements |= key.1.elements.is_some();
        if table.allocation_size() > table_bytes {
            keys.bytes += heap::allocated(table.allocation_size()) - heap::allocated(table_bytes);
        }
        // A snapshot has not counted what it shares.
        keys.bytes = (keys.bytes + replaced.added).saturating_sub(replaced.removed);
        self.bytes = (self.bytes + keys.bytes).saturating_sub(bytes_before);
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
        self.bytes += heap::shared::<Chunk>();
        if new == 0 {
            self.bytes += GENERATION_BYTES;
            return;
        }
        let from = new - (new + 1).next_power_of_two() / 2;
        let old = Shared::make_mut(&mut self.chunks[from]);
        let hash = |(name, _): &(KeyName, Written)| hash(hasher, name);
        self.bytes -= old.table_bytes();
        let mut moved =
            Chunk { keys: HashTable::with_capacity(old.keys.len() / 2), ordered: OnceLock::new() };
        for key in old.keys.extract_if(|key| chunk_of(hash(key), new + 1) == new) {
            moved.keys.insert_unique(hash(&key), key, hash);
        }
        // Entries are large, so a table that is mostly empty would take much of the memtable's memory.
        old.keys.shrink_to_fit(hash);
        old.ordered = OnceLock::new();
        self.bytes += old.table_bytes() + moved.table_bytes();
        self.chunks[new] = Shared::new(moved);
    }
}

impl Chunk {
    fn table_bytes(&self) -> usize {
        heap::allocated(self.keys.allocation_size())
    }

    fn names(&self) -> &[KeyName] {
        self.ordered.get_or_init(|| {
            let mut names: Vec<_> = self.keys.iter().map(|(name, _)| name.clone()).collect();
            names.sort_unstable();
            names.into()
        })
    }
}

#[cfg(test)]
mod tests;
