//! The row table: a packed cache of the small rows that recent flushes have written, for all generations.
//!
//! A row in the table is what the files hold, but a row that is missing here may still exist. When there is
//! too little room, the rows that were written longest ago are left out.
//!
//! The rows of a generation that no slot uses any more may be out of date, because a memtable forgets its
//! writes to them. Nobody looks them up, since generations are not used again, and they leave by their age.
//! Copied slots bypass the memtables, but get new generations, of which the table has no rows.

use crate::store::key::Generation;
use crate::store::memtable::{KeyName, Memtable, prefetch};
use crate::store::row::{Body, Form, Kind, Row};
use foldhash::fast::RandomState;
use haypile_base::util::yielding;
use haypile_base::value::{Blob, copied};
use std::hash::BuildHasher;

/// A row, or the table of a collection, leaves after this many flushes that have not written it.
pub(super) const AGES: usize = 32;
/// The longest name, and the longest packed row.
const LEN_MAX: usize = u8::MAX as usize;
/// What comes before an entry's name and row: its hash, its generation, its age and two lengths.
const HEAD_BYTES: usize = 11;
/// The average number of entries in a hash bucket.
const GROUP: usize = 2;
/// An entry's part of `starts`.
const START_BYTES: usize = size_of::<u32>() / GROUP;
/// With less room than this for each key of a memtable, too few of its rows would fit to be worth the work.
const ROOM_PER_KEY_MIN: usize = 8;
/// The share of an age whose rows all fit.
const WHOLE: usize = 1024;

/// The first byte of a packed row says what follows. A string is packed so that reading it needs no `Bytes`.
const STRING_PLAIN: u8 = 0;
const STRING_TEXT: u8 = 1;
const STRING_RAW: u8 = 2;
/// Added to the first byte of a string if an expiry time comes before its value.
const EXPIRES: u8 = 4;
/// Any other row, encoded as in the files.
const ENCODED: u8 = 8;

pub(super) struct RowTable {
    /// In the order of their hashes.
    entries: Vec<u8>,
    /// The offset in `entries` of each hash bucket, followed by the end of the last one.
    starts: Vec<u32>,
    /// It is random, so that clients cannot choose names with the same hash. The next table takes it over,
    /// which keeps the entries in order.
    hasher: RandomState,
    /// The sum of `Entry::bytes` for each age.
    bytes_by_age: [usize; AGES],
}

#[derive(Clone, Copy)]
struct Entry<'t> {
    hash: u32,
    generation: Generation,
    /// The number of flushes since the one that wrote the row.
    age: u8,
    name: &'t [u8],
    row: &'t [u8],
}

/// A memtable's last write of a row.
struct WrittenRow<'m> {
    hash: u32,
    generation: Generation,
    name: &'m KeyName,
    /// None: it is deleted, or too large for the table.
    row: Option<&'m Row>,
}

impl RowTable {
    /// The table that is valid once `memtable` is flushed, if it has any rows.
    pub(super) fn after(older: Option<&RowTable>, memtable: &Memtable, max_bytes: usize) -> Option<RowTable> {
        // Even the smallest table has two offsets.
        let room = max_bytes.min(u32::MAX as usize).checked_sub(2 * size_of::<u32>())?;
        if room < memtable.keys() * ROOM_PER_KEY_MIN {
            return None;
        }
        let hasher = older.map_or_else(RandomState::default, |older| older.hasher.clone());
        let (written, written_bytes) = written_rows(memtable, &hasher);
        let mut offered = [0; AGES];
        offered[0] = written_bytes;
        if let Some(older) = older {
            offered[1..].copy_from_slice(&older.bytes_by_age[..AGES - 1]);
        }
        let mut packer = Packer::new(offered, room);
        let mut next = 0;
        for entry in Entries(older.map_or(&[], |older| &older.entries)) {
            while written.get(next).is_some_and(|row| row.hash < entry.hash) {
                packer.add_written(&written, next);
                next += 1;
            }
            let mut alike = written[next..].iter().take_while(|row| row.hash == entry.hash);
            let is_replaced = alike.any(|row| entry.is_of(row.generation, row.name));
            packer.add_older(entry, is_replaced);
        }
        (next..written.len()).for_each(|at| packer.add_written(&written, at));
        packer.finish(hasher)
    }

    pub(super) fn get(&self, generation: Generation, name: &[u8]) -> Option<Row> {
        let hash = hash(&self.hasher, generation, name);
        let mut group = Entries(self.group(hash));
        unpack(group.find(|entry| entry.hash == hash && entry.is_of(generation, name))?.row)
    }

    pub(super) fn touch_start(&self, generation: Generation, name: &[u8]) {
        let at = bucket(hash(&self.hasher, generation, name), self.starts.len() - 1);
        prefetch(&self.starts[at..], 2 * size_of::<u32>());
    }

    pub(super) fn touch_entry(&self, generation: Generation, name: &[u8]) {
        const MOST_BYTES: usize = 512;
        prefetch(self.group(hash(&self.hasher, generation, name)), MOST_BYTES);
    }

    pub(super) fn bytes(&self) -> usize {
        self.entries.capacity() + self.starts.capacity() * size_of::<u32>()
    }

    fn group(&self, hash: u32) -> &[u8] {
        let at = bucket(hash, self.starts.len() - 1);
        &self.entries[self.starts[at] as usize..self.starts[at + 1] as usize]
    }
}

#[inline]
fn hash(hasher: &RandomState, generation: Generation, name: &[u8]) -> u32 {
    (hasher.hash_one((generation.0, name)) >> 32) as u32
}

/// The bucket of a hash. Buckets are in the order of their hashes.
#[inline]
fn bucket(hash: u32, buckets: usize) -> usize {
    ((u64::from(hash) * buckets as u64) >> 32) as usize
}

/// The memory of an entry.
fn entry_bytes(name: &[u8], row: &[u8]) -> usize {
    HEAD_BYTES + name.len() + row.len() + START_BYTES
}

/// The rows of a memtable in the order of their hashes, and the memory that their entries would take.
fn written_rows<'m>(memtable: &'m Memtable, hasher: &RandomState) -> (Vec<WrittenRow<'m>>, usize) {
    let (mut written, mut bytes, mut packed) = (Vec::with_capacity(memtable.keys()), 0, Vec::new());
    for (generation, name, row) in memtable.all_rows().filter(|(_, name, _)| name.len() <= LEN_MAX) {
        yielding::step();
        let row = row.filter(|row| pack(row, &mut packed));
        if row.is_some() {
            bytes += entry_bytes(name, &packed);
        }
        written.push(WrittenRow { hash: hash(hasher, generation, name), generation, name, row });
    }
    written.sort_unstable_by_key(|row| row.hash);
    (written, bytes)
}

/// Replaces the content of `out` by a packed row. False: the row is too large.
fn pack(row: &Row, out: &mut Vec<u8>) -> bool {
    if row.weight() > LEN_MAX {
        return false;
    }
    out.clear();
    if let Row { kind: Kind::String, form, expire_ms, field_expire_ms: None, body: Body::Inline(value) } = row
    {
        let form = match form {
            Form::Plain => STRING_PLAIN,
            Form::Text => STRING_TEXT,
            Form::Raw => STRING_RAW,
        };
        match expire_ms {
            Some(expire_ms) => {
                out.push(form | EXPIRES);
                out.extend_from_slice(&expire_ms.to_le_bytes());
            }
            None => out.push(form),
        }
        out.extend_from_slice(value);
    } else {
        out.push(ENCODED);
        row.encode_into(out);
    }
    out.len() <= LEN_MAX
}

fn unpack(packed: &[u8]) -> Option<Row> {
    let (&first, rest) = packed.split_first()?;
    let form = match first & !EXPIRES {
        STRING_PLAIN => Form::Plain,
        STRING_TEXT => Form::Text,
        STRING_RAW => Form::Raw,
        // If the row cannot be decoded, the read of the files reports that.
        _ => return Row::decode(&copied(rest)).ok(),
    };
    let (expire_ms, value) = if first & EXPIRES == 0 {
        (None, rest)
    } else {
        let (expire_ms, value) = rest.split_first_chunk::<8>()?;
        (Some(u64::from_le_bytes(*expire_ms)), value)
    };
    let body = Body::Inline(Blob::copied(value));
    Some(Row { kind: Kind::String, form, expire_ms, field_expire_ms: None, body })
}

impl Entry<'_> {
    fn is_of(&self, generation: Generation, name: &[u8]) -> bool {
        self.generation == generation && self.name == name
    }

    fn bytes(&self) -> usize {
        entry_bytes(self.name, self.row)
    }

    fn write_to(&self, out: &mut Vec<u8>) {
        let mut head = [0; HEAD_BYTES];
        head[..4].copy_from_slice(&self.hash.to_le_bytes());
        head[4..8].copy_from_slice(&self.generation.0.to_le_bytes());
        head[8..].copy_from_slice(&[self.age, self.name.len() as u8, self.row.len() as u8]);
        out.extend_from_slice(&head);
        out.extend_from_slice(self.name);
        out.extend_from_slice(self.row);
    }
}

/// Reads what `Entry::write_to` has written.
struct Entries<'t>(&'t [u8]);

impl<'t> Iterator for Entries<'t> {
    type Item = Entry<'t>;

    #[inline]
    fn next(&mut self) -> Option<Entry<'t>> {
        let (hash, rest) = self.0.split_first_chunk::<4>()?;
        let (generation, rest) = rest.split_first_chunk::<4>()?;
        let (&[age, name_len, row_len], rest) = rest.split_first_chunk::<3>()?;
        let (name, rest) = rest.split_at(usize::from(name_len));
        let (row, rest) = rest.split_at(usize::from(row_len));
        self.0 = rest;
        let generation = Generation(u32::from_le_bytes(*generation));
        Some(Entry { hash: u32::from_le_bytes(*hash), generation, age, name, row })
    }
}

/// Makes a table of entries that come in order.
///
/// The room is handed out bit by bit as the entries come, so that those which are left out are spread over
/// all hashes, and the buckets stay equally full.
struct Packer {
    entries: Vec<u8>,
    count: usize,
    bytes_by_age: [usize; AGES],
    /// For each age, how much of its entries the room suffices for, from 0 to `WHOLE`.
    shares: [usize; AGES],
    /// The room that is handed out and not used yet, in bytes times `WHOLE`.
    unused: usize,
    /// A buffer for one row.
    packed: Vec<u8>,
}

impl Packer {
    /// `offered` is the memory of all entries that will come, by age.
    fn new(offered: [usize; AGES], room: usize) -> Packer {
        let mut left = room;
        let shares = offered.map(|bytes| {
            let granted = bytes.min(left);
            left -= granted;
            (granted * WHOLE).checked_div(bytes).unwrap_or(0)
        });
        let entries = Vec::with_capacity(room - left);
        Packer { entries, count: 0, bytes_by_age: [0; AGES], shares, unused: 0, packed: Vec::new() }
    }

    /// Adds one of a memtable's rows. They are scattered in memory, so a later one is prefetched.
    fn add_written(&mut self, written: &[WrittenRow<'_>], at: usize) {
        const AHEAD: usize = 8;
        if let Some(later) = written.get(at + AHEAD) {
            prefetch(later.name, usize::MAX);
            later.row.into_iter().for_each(|row| prefetch(row, usize::MAX));
        }
        let WrittenRow { hash, generation, name, row } = written[at];
        let mut packed = std::mem::take(&mut self.packed);
        if row.is_some_and(|row| pack(row, &mut packed)) {
            self.add(Entry { hash, generation, age: 0, name: name.as_slice(), row: &packed }, true);
        }
        self.packed = packed;
    }

    fn add_older(&mut self, entry: Entry<'_>, is_replaced: bool) {
        let age = entry.age + 1;
        if usize::from(age) < AGES {
            self.add(Entry { age, ..entry }, !is_replaced);
        }
    }

    /// An entry that is not valid leaves its share of the room to others.
    #[inline]
    fn add(&mut self, entry: Entry<'_>, is_valid: bool) {
        yielding::step();
        let (age, bytes) = (usize::from(entry.age), entry.bytes());
        self.unused += bytes * self.shares[age];
        if is_valid && self.unused >= bytes * WHOLE {
            self.unused -= bytes * WHOLE;
            self.bytes_by_age[age] += bytes;
            self.count += 1;
            entry.write_to(&mut self.entries);
        }
    }

    fn finish(self, hasher: RandomState) -> Option<RowTable> {
        let Packer { mut entries, count, bytes_by_age, .. } = self;
        if count == 0 {
            return None;
        }
        entries.shrink_to_fit();
        let buckets = count.div_ceil(GROUP);
        let (mut starts, mut at) = (Vec::with_capacity(buckets + 1), 0u32);
        for entry in Entries(&entries) {
            yielding::step();
            starts.resize(bucket(entry.hash, buckets) + 1, at);
            at += (entry.bytes() - START_BYTES) as u32;
        }
        starts.resize(buckets + 1, at);
        Some(RowTable { entries, starts, hasher, bytes_by_age })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::name_tables::NameTables;
    use crate::store::row::{Extra, Version};
    use std::collections::BTreeMap;

    const ONE: Generation = Generation(1);
    const ROOMY: usize = 1 << 30;

    fn any_row(random: &mut fastrand::Rng) -> Row {
        let value = vec![random.u8(..); random.usize(..300)];
        let expire_ms = random.bool().then(|| random.u64(..));
        let elements = Body::Elements { version: Version(random.u64(..)), count: 200, extra: Extra::None };
        match random.u8(..5) {
            0 => Row { expire_ms, ..Row::new(Kind::Set, elements) },
            1 => Row { field_expire_ms: expire_ms, ..Row::new(Kind::Hash, Body::Inline(value.into())) },
            _ => {
                let form = [Form::Plain, Form::Text, Form::Raw][random.usize(..3)];
                Row { form, expire_ms, ..Row::string(value) }
            }
        }
    }

    fn counters(numbers: std::ops::Range<u32>) -> Memtable {
        let mut memtable = Memtable::default();
        for number in numbers {
            memtable.put_row(ONE, &number.to_be_bytes(), Some(Row::string("1")), 1);
        }
        memtable
    }

    fn known(tables: &NameTables, numbers: std::ops::Range<u32>) -> usize {
        numbers.filter(|number| tables.row(ONE, &number.to_be_bytes()).is_some()).count()
    }

    #[test]
    fn a_table_has_the_row_that_was_written_last_or_none() {
        for max_bytes in [ROOMY, 200_000, 30_000, 5] {
            let mut random = fastrand::Rng::with_seed(9);
            let (mut tables, mut model) = (NameTables::default(), BTreeMap::new());
            for writes in [3_000, 0, 1, 9_000, 200, 1_000] {
                let mut memtable = Memtable::default();
                for _ in 0..writes {
                    let generation = Generation(random.u32(1..4));
                    let repeats = if random.u8(..50) == 0 { 80 } else { 1 };
                    let name = random.u32(..2_000).to_string().repeat(repeats).into_bytes();
                    let row = (random.u8(..4) > 0).then(|| any_row(&mut random));
                    memtable.put_row(generation, &name, row.clone(), 1);
                    model.insert((generation, name), row);
                }
                tables = tables.after(&memtable, max_bytes);
                assert!(tables.bytes() <= max_bytes);
                for ((generation, name), row) in &model {
                    tables.touch_row_start(*generation, name);
                    tables.touch_row_entry(*generation, name);
                    let found = tables.row(*generation, name);
                    let is_small =
                        name.len() <= LEN_MAX && row.as_ref().is_some_and(|row| row.weight() < 240);
                    if found.is_some() || (is_small && max_bytes == ROOMY) {
                        assert_eq!(found, *row);
                    }
                    assert_eq!(tables.row(Generation(4), name), None);
                }
            }
        }
    }

    #[test]
    fn the_oldest_rows_make_room_for_newer_ones() {
        let mut tables = NameTables::default();
        for round in 0..5 {
            tables = tables.after(&counters(round * 1_000..(round + 1) * 1_000), 56_000);
        }
        assert_eq!(known(&tables, 3_000..5_000), 2_000);
        assert!((400..700).contains(&known(&tables, 0..3_000)));
    }

    #[test]
    fn rows_that_are_no_longer_written_leave_in_the_end() {
        let mut tables = NameTables::default().after(&counters(0..100), ROOMY);
        for _ in 0..AGES {
            assert_eq!(known(&tables, 0..100), 100);
            tables = tables.after(&Memtable::default(), ROOMY);
        }
        assert_eq!(tables.bytes(), 0);
    }
}
