//! Name tables: a packed cache of the flushed fields or members of large, frequently written collections.
//!
//! Each write to such a collection first reads the element, and that takes RocksDB ten times as long as a
//! memtable. But memtables are flushed long before memory is full, to keep recovery short. So each flush
//! packs the named elements of its memtable together with those of earlier flushes. A table is immutable.
//! Later writes go to memtables, which readers consult first.
//!
//! The room that the collections leave goes to a table of small rows (`rows.rs`).

mod rows;

use super::key::{ElementParts, Generation};
use super::memtable::{Collection, KeyName, Memtable, prefetch};
use super::row::{Kind, Row, Version};
use haypile_base::util::yielding;
use rows::{AGES, RowTable};
use std::sync::Arc;

/// The first byte of the sub of a named element (a field or a member). It is followed by a hash of the name,
/// and the name.
pub const NAME_TAG: u8 = 1;

/// A collection gets a table once a memtable holds this many of its elements. A table for fewer is not worth
/// its overhead.
const WRITTEN_MIN: usize = 1_000;
/// The average number of entries in a hash bucket.
const GROUP: usize = 3;
/// A lookup examines at most this many entries, because clients can choose names with the same hash.
const GROUP_MAX: usize = 32;
/// The lengths before an entry's sub and value.
const LENGTHS_BYTES: usize = 2;
const LISTED_BYTES: usize = size_of::<Listed>() + size_of::<NameTable>();

/// The tables of a shard.
#[derive(Default)]
pub struct NameTables {
    /// In the order of `Listed::key`.
    all: Vec<Listed>,
    rows: Option<Box<RowTable>>,
    bytes: usize,
}

/// The input from which a flush builds the next name tables.
#[derive(Default)]
pub struct NextTables {
    pub older: Arc<NameTables>,
    pub max_bytes: usize,
}

#[derive(Clone)]
struct Listed {
    generation: Generation,
    version: Version,
    name: KeyName,
    table: Arc<NameTable>,
    /// The number of flushes since one has written the collection.
    age: usize,
}

/// The named elements of one version of a value.
pub struct NameTable {
    /// The entries in order. Each consists of one byte for the length of its sub, one for the length of its
    /// value, the sub and the value.
    entries: Vec<u8>,
    /// The offset in `entries` of each hash bucket, followed by the end of the last one. An entry's bucket is
    /// its hash divided by `step`.
    starts: Vec<u32>,
    step: u64,
    /// The table holds all elements of the collection.
    is_complete: bool,
}

impl Listed {
    fn key(&self) -> (Generation, Version, &[u8]) {
        (self.generation, self.version, &self.name)
    }

    fn bytes(&self) -> usize {
        LISTED_BYTES + self.name.len() + self.table.bytes()
    }

    /// Whether the files have the same value after this memtable is flushed.
    fn is_unchanged_by(&self, memtable: &Memtable) -> bool {
        let keeps_version = |row: &Option<Row>| row.as_ref().and_then(Row::version) == Some(self.version);
        memtable.elements(self.generation, &self.name, self.version).is_none()
            && memtable.row(self.generation, &self.name).is_none_or(keeps_version)
    }
}

impl NameTables {
    /// Builds the tables that are valid once `memtable` is flushed. A collection that the memtable has not
    /// written keeps its table while half of the room is left for rows.
    pub(super) fn after(&self, memtable: &Memtable, max_bytes: usize) -> NameTables {
        let (mut all, mut capacity) = (Vec::new(), max_bytes.min(u32::MAX as usize));
        for collection in memtable.collections() {
            let Collection { generation, name, version, kind, elements, .. } = collection;
            let older = self.table(generation, name, version);
            let has_names = kind.is_none_or(|kind| matches!(kind, Kind::Hash | Kind::Set | Kind::SortedSet));
            if has_names && (older.is_some() || elements.count() >= WRITTEN_MIN) {
                let Some(left) = capacity.checked_sub(LISTED_BYTES + name.len()) else { break };
                let table = Arc::new(NameTable::merged(older, &collection, left));
                capacity = left.saturating_sub(table.bytes());
                all.push(Listed { generation, version, name: KeyName::from_slice(name), table, age: 0 });
            }
        }
        for kept in self.all.iter().filter(|listed| listed.age < AGES && listed.is_unchanged_by(memtable)) {
            if let Some(left) = capacity.checked_sub(kept.bytes()).filter(|left| *left >= max_bytes / 2) {
                capacity = left;
                all.push(Listed { age: kept.age + 1, ..kept.clone() });
            }
        }
        all.sort_unstable_by(|one, other| one.key().cmp(&other.key()));
        let bytes: usize = all.iter().map(Listed::bytes).sum();
        // All tables are dropped if they exceed the room of the next flush, which may be a little less.
        let rows_max_bytes = (max_bytes / 8 * 7).saturating_sub(bytes);
        let rows = RowTable::after(self.rows.as_deref(), memtable, rows_max_bytes).map(Box::new);
        NameTables { all, bytes: bytes + rows.as_deref().map_or(0, RowTable::bytes), rows }
    }

    /// A small row as the files hold it. None says nothing: the caller has to read the files. `generation`
    /// must be one that a slot uses.
    #[inline]
    pub fn row(&self, generation: Generation, name: &[u8]) -> Option<Row> {
        self.rows.as_ref()?.get(generation, name)
    }

    /// The first step of a prefetch for `row`.
    #[inline]
    pub fn touch_row_start(&self, generation: Generation, name: &[u8]) {
        if let Some(rows) = &self.rows {
            rows.touch_start(generation, name);
        }
    }

    /// The second step of a prefetch for `row`.
    #[inline]
    pub fn touch_row_entry(&self, generation: Generation, name: &[u8]) {
        if let Some(rows) = &self.rows {
            rows.touch_entry(generation, name);
        }
    }

    pub fn table(&self, generation: Generation, name: &[u8], version: Version) -> Option<&NameTable> {
        let at = self.all.binary_search_by(|listed| listed.key().cmp(&(generation, version, name))).ok()?;
        Some(&self.all[at].table)
    }

    /// As `NameTable::get`.
    pub fn element(&self, at: ElementParts<'_>) -> Option<Option<&[u8]>> {
        self.table(at.incarnation, at.name, at.version)?.get(at.sub)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl NameTable {
    /// Merges an older table with the writes since then. If `max_bytes` is too small, the highest hashes are
    /// left out.
    fn merged(older: Option<&NameTable>, written: &Collection<'_>, max_bytes: usize) -> NameTable {
        let older = older.filter(|_| !written.is_complete);
        let mut packer = Packer::new(older.map_or(0, |older| older.entries.len()), max_bytes);
        packer.is_complete = written.is_complete || older.is_some_and(|older| older.is_complete);
        let mut older = Entries(older.map_or(&[], |older| &older.entries)).peekable();
        for element in written.elements.range(&[NAME_TAG], None, false) {
            let sub = element.sub();
            if sub[0] != NAME_TAG {
                break;
            }
            while let Some((before, value)) = older.next_if(|(before, _)| *before <= sub) {
                if before != sub {
                    packer.add(before, value);
                }
            }
            element.value().into_iter().for_each(|value| packer.add(sub, value));
        }
        older.for_each(|(sub, value)| packer.add(sub, value));
        packer.finish()
    }

    /// The value of an element: `Some(None)` if it does not exist, None if the caller has to read the files.
    pub fn get(&self, sub: &[u8]) -> Option<Option<&[u8]>> {
        let mut group = Entries(self.group(hash_of(sub)?));
        match group.by_ref().take(GROUP_MAX).find(|(of, _)| *of == sub) {
            Some((_, value)) => Some(Some(value)),
            None => (self.is_complete && group.0.is_empty()).then_some(None),
        }
    }

    /// The first step of a prefetch.
    pub fn touch_start(&self, sub: &[u8]) {
        let start = hash_of(sub).and_then(|hash| self.starts.get((hash / self.step) as usize));
        start.into_iter().for_each(|start| prefetch(start, 1));
    }

    /// The second step of a prefetch.
    pub fn touch_entry(&self, sub: &[u8]) {
        const MOST_BYTES: usize = 256;
        hash_of(sub).into_iter().for_each(|hash| prefetch(self.group(hash), MOST_BYTES));
    }

    fn group(&self, hash: u64) -> &[u8] {
        match self.starts.get((hash / self.step) as usize..) {
            Some([from, to, ..]) => &self.entries[*from as usize..*to as usize],
            _ => &[],
        }
    }

    fn bytes(&self) -> usize {
        self.entries.capacity() + self.starts.capacity() * size_of::<u32>()
    }
}

/// The hash in a sub, or None if the sub is not that of a named element.
pub fn hash_of(sub: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(*sub.strip_prefix(&[NAME_TAG])?.first_chunk()?))
}

/// Subs and values of packed entries.
struct Entries<'t>(&'t [u8]);

impl<'t> Iterator for Entries<'t> {
    type Item = (&'t [u8], &'t [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (&[sub_len, value_len], rest) = self.0.split_first_chunk::<LENGTHS_BYTES>()?;
        let (sub, rest) = rest.split_at(usize::from(sub_len));
        let (value, rest) = rest.split_at(usize::from(value_len));
        self.0 = rest;
        Some((sub, value))
    }
}

/// Makes a table of entries that come in order.
struct Packer {
    entries: Vec<u8>,
    count: usize,
    last_hash: u64,
    /// The limit for `entries`, which leaves some of the capacity to `starts`.
    max_bytes: usize,
    is_complete: bool,
}

impl Packer {
    fn new(expected_bytes: usize, max_bytes: usize) -> Packer {
        // An entry takes at least eleven bytes, plus a third of a bucket's offset.
        let max_bytes = max_bytes / 8 * 7;
        let entries = Vec::with_capacity((expected_bytes + expected_bytes / 4).min(max_bytes));
        Packer { entries, count: 0, last_hash: 0, max_bytes, is_complete: false }
    }

    fn add(&mut self, sub: &[u8], value: &[u8]) {
        yielding::step();
        let bytes = self.entries.len() + LENGTHS_BYTES + sub.len() + value.len();
        let (Some(hash), Ok(sub_len), Ok(value_len), true) =
            (hash_of(sub), u8::try_from(sub.len()), u8::try_from(value.len()), bytes <= self.max_bytes)
        else {
            self.is_complete = false;
            return;
        };
        if bytes > self.entries.capacity() {
            self.entries.reserve_exact((2 * bytes).min(self.max_bytes) - self.entries.len());
        }
        self.entries.extend_from_slice(&[sub_len, value_len]);
        self.entries.extend_from_slice(sub);
        self.entries.extend_from_slice(value);
        (self.count, self.last_hash) = (self.count + 1, hash);
    }

    fn finish(self) -> NameTable {
        let Packer { mut entries, count, last_hash, is_complete, .. } = self;
        entries.shrink_to_fit();
        let groups = (count / GROUP).max(2);
        let step = last_hash / groups as u64 + 1;
        let (mut starts, mut rest, mut at) = (Vec::with_capacity(groups + 1), Entries(&entries), 0);
        while let Some(hash) = rest.next().and_then(|(sub, _)| hash_of(sub)) {
            yielding::step();
            while (starts.len() as u64).saturating_mul(step) <= hash && starts.len() < groups {
                starts.push(at);
            }
            at = (entries.len() - rest.0.len()) as u32;
        }
        starts.resize(groups + 1, at);
        NameTable { entries, starts, step, is_complete }
    }
}

#[cfg(test)]
mod tests {
    use super::super::row::{Body, Extra};
    use super::*;
    use bytes::Bytes;
    use std::collections::BTreeMap;

    const ONE: Generation = Generation(1);
    const VERSION: Version = Version(7);
    const ROOMY: usize = 1 << 30;

    fn sub(number: u64) -> Vec<u8> {
        let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        [&[NAME_TAG][..], &hash.to_be_bytes(), number.to_string().as_bytes()].concat()
    }

    fn at(sub: &[u8]) -> ElementParts<'_> {
        ElementParts { incarnation: ONE, name: b"k", version: VERSION, sub }
    }

    fn row(kind: Kind, version: Version) -> Row {
        Row::new(kind, Body::Elements { version, count: 1, extra: Extra::None })
    }

    /// A memtable in which a collection with these elements begins.
    fn begun(kind: Kind, subs: impl Iterator<Item = Vec<u8>>) -> Memtable {
        let mut memtable = Memtable::default();
        subs.for_each(|sub| memtable.put_element(at(&sub), Some(Bytes::from_static(b"first")), true, 1));
        memtable.put_row(ONE, b"k", Some(row(kind, VERSION)), 1);
        memtable.begin(ONE, b"k", VERSION, 1);
        memtable
    }

    #[test]
    fn tables_say_what_was_written_last_or_nothing() {
        const NAMES: u64 = 6_000;
        for (max_bytes, value_max, knows_all) in [(ROOMY, 40, true), (ROOMY, 300, false), (50_000, 40, false)]
        {
            let mut random = fastrand::Rng::with_seed(3);
            let mut model: BTreeMap<_, _> =
                (0..2_000).map(|number| (sub(number), b"first".to_vec())).collect();
            let mut memtable = begun(Kind::Hash, model.keys().cloned());
            let mut tables = NameTables::default();
            for writes in [0, 3_000, 1, 9_000, 200] {
                for _ in 0..writes {
                    let name = sub(random.u64(..NAMES));
                    let value = (random.u8(..3) > 0).then(|| vec![random.u8(..); random.usize(..value_max)]);
                    memtable.put_element(at(&name), value.clone().map(Bytes::from), false, 2);
                    memtable.put_element(at(&[&[2], &name[1..]].concat()), Some(Bytes::new()), false, 2);
                    match value {
                        Some(value) => drop(model.insert(name, value)),
                        None => drop(model.remove(&name)),
                    }
                }
                tables = tables.after(&std::mem::take(&mut memtable), max_bytes);
                assert!(tables.bytes() <= max_bytes);
                let mut known = 0;
                for name in (0..NAMES).map(sub) {
                    assert_eq!(tables.element(at(&[&[2], &name[1..]].concat())), None, "it has no name");
                    if let Some(value) = tables.element(at(&name)) {
                        assert_eq!(value, model.get(&name).map(Vec::as_slice));
                        known += 1;
                    }
                }
                assert!(
                    if knows_all { known == NAMES } else { known > 500 },
                    "{known} after {writes} writes"
                );
            }
        }
    }

    #[test]
    fn a_table_goes_with_its_value_and_when_it_has_long_not_been_written() {
        let first = || NameTables::default().after(&begun(Kind::Set, (0..2_000).map(sub)), ROOMY);
        assert!(first().element(at(&sub(1))).is_some());
        let unwritten =
            |flushes| (0..flushes).fold(first(), |tables, _| tables.after(&Memtable::default(), ROOMY));
        assert_eq!(unwritten(AGES).element(at(&sub(1))), Some(Some(&b"first"[..])));
        assert!(unwritten(AGES + 1).all.is_empty());
        assert!(first().after(&Memtable::default(), first().bytes()).all.is_empty(), "rows need the room");
        for next in [None, Some(row(Kind::Set, Version(8)))] {
            let mut memtable = Memtable::default();
            memtable.put_element(at(&sub(1)), None, false, 2);
            memtable.put_row(ONE, b"k", next, 3);
            assert!(first().after(&memtable, ROOMY).all.is_empty());
        }
        let again = first().after(&begun(Kind::Set, (5..9).map(sub)), ROOMY);
        assert_eq!(again.element(at(&sub(1))), Some(None), "the version has begun anew");
    }

    #[test]
    fn small_collections_and_those_without_names_have_none() {
        for (kind, count) in [(Kind::Hash, 999), (Kind::List, 2_000), (Kind::Stream, 2_000)] {
            assert!(NameTables::default().after(&begun(kind, (0..count).map(sub)), ROOMY).all.is_empty());
        }
    }

    #[test]
    fn of_many_names_with_one_hash_only_some_are_known() {
        for hash in [[0; 8], [0xff; 8]] {
            let alike = |number: u32| [&[NAME_TAG][..], &hash, &number.to_be_bytes()].concat();
            let tables = NameTables::default().after(&begun(Kind::Set, (0..2_000).map(alike)), ROOMY);
            assert_eq!(tables.element(at(&alike(0))), Some(Some(&b"first"[..])));
            assert_eq!(tables.element(at(&alike(1_999))), None);
            assert_eq!(tables.element(at(&sub(1))), Some(None));
        }
    }
}
