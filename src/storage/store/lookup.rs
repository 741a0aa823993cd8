//! Lookups in a plain RocksDB handle. The store, its readers and its compaction filters all use them.

use super::StoreError;
use super::blobs::BlobKey;
use super::damage::lost::Lost;
use super::families::Database;
use super::key::{
    ElementKey, Family, Generation, Key, is_piece, row_key, split_element_key, split_row_key, system,
};
use super::operand;
use super::row::{Row, Version};
use super::slots::SlotEntry;
use super::stored::{Reference, Stored, is_plain};
use super::transaction_records::{BEHIND_PREFIX, Marker, PREFIX, is_marker_of};
use bytes::Bytes;
use haypile_base::value::copied;
use rocksdb::{DB, DBPinnableSlice, ErrorKind, ReadOptions, ReadTier};
use std::ops::Deref;

/// Result of a lookup that does not touch the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached<T> {
    Found(T),
    /// The key does not exist, and memory is enough to know it.
    Absent,
    /// Not in memory: only a read from disk can tell.
    Miss,
}

pub(super) fn reading(tier: ReadTier) -> ReadOptions {
    let mut read = ReadOptions::default();
    read.set_read_tier(tier);
    read
}

/// For background work, which must not fill the block cache.
pub(super) fn uncached() -> ReadOptions {
    let mut read = ReadOptions::default();
    read.fill_cache(false);
    read
}

/// The bytes of a row or an element.
pub(super) enum Entry<'e> {
    Borrowed(&'e [u8]),
    Pinned(DBPinnableSlice<'e>),
    Owned(Vec<u8>),
}

impl Deref for Entry<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Entry::Borrowed(bytes) => bytes,
            Entry::Pinned(bytes) => bytes,
            Entry::Owned(bytes) => bytes,
        }
    }
}

/// Is told of each reference before its blob is read.
pub(super) type OnReference<'f> = &'f mut dyn FnMut(Reference<'_>);

#[inline]
pub(super) fn find<'d>(
    db: &'d Database,
    lost: &Lost,
    read: &ReadOptions,
    family: Family,
    key: &[u8],
) -> Result<Cached<Entry<'d>>, StoreError> {
    find_telling(db, lost, read, (family, key), &mut |_| {})
}

/// Looks up a key. An element that is a piece may be in two families, of which that of pieces is the newer.
#[inline]
pub(super) fn find_telling<'d>(
    db: &'d Database,
    lost: &Lost,
    read: &ReadOptions,
    (family, key): (Family, &[u8]),
    on_reference: OnReference<'_>,
) -> Result<Cached<Entry<'d>>, StoreError> {
    let mut look = |family| {
        let found = match get(db, read, family, key)? {
            Cached::Found(stored) if is_plain(&stored) => Cached::Found(Entry::Pinned(stored)),
            Cached::Found(stored) => resolve(db, read, (family, key), &stored, on_reference)?,
            Cached::Absent => Cached::Absent,
            Cached::Miss => Cached::Miss,
        };
        if matches!(found, Cached::Absent) && lost.has(family, key) {
            Err(StoreError::Lost)
        } else {
            Ok(found)
        }
    };
    if family == Family::Element
        && db.has(Family::Piece)
        && split_element_key(key).is_some_and(|(.., sub)| is_piece(sub))
        && let known @ (Cached::Found(_) | Cached::Miss) = look(Family::Piece)?
    {
        return Ok(known);
    }
    look(family)
}

/// What is stored under a key.
#[inline]
fn get<'d>(
    db: &'d Database,
    read: &ReadOptions,
    family: Family,
    key: &[u8],
) -> Result<Cached<DBPinnableSlice<'d>>, StoreError> {
    match db.get_pinned_cf_opt(db.family(family), key, read) {
        Ok(found) => Ok(found.map_or(Cached::Absent, Cached::Found)),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Cached::Miss),
        Err(error) => Err(StoreError::of("reading from disk")(error)),
    }
}

/// The entry for what an iterator has found under a key. Every reader of rows and elements must ask this.
#[inline]
pub(super) fn entry_of<'e>(
    db: &'e Database,
    read: &ReadOptions,
    at: (Family, &[u8]),
    stored: &'e [u8],
) -> Result<Cached<Entry<'e>>, StoreError> {
    if is_plain(stored) {
        return Ok(Cached::Found(Entry::Borrowed(stored)));
    }
    resolve(db, read, at, stored, &mut |_| {})
}

/// As `entry_of`, for what is not plain. A reference whose blob is gone for good counts as a tombstone: it is garbage, or
/// in a lost range.
#[inline(never)]
pub(super) fn resolve<'d>(
    db: &'d Database,
    read: &ReadOptions,
    at @ (family, key): (Family, &[u8]),
    stored: &[u8],
    on_reference: OnReference<'_>,
) -> Result<Cached<Entry<'d>>, StoreError> {
    let reference = match Stored::decode(stored) {
        Stored::Entry(entry) => return Ok(Cached::Found(Entry::Owned(entry.to_vec()))),
        Stored::Void => return Ok(Cached::Absent),
        Stored::Reference(reference) => reference,
    };
    on_reference(reference);
    let found = follow(db, read, at, reference)?;
    if !matches!(found, Cached::Absent) {
        return Ok(found);
    }
    // Without a snapshot, the key may have been overwritten and its blob removed since the reference was read.
    match get(db, read, family, key)? {
        Cached::Found(now) if !Stored::decode(&now).refers_to(reference.flush) => {
            resolve(db, read, at, &now, on_reference)
        }
        Cached::Found(_) | Cached::Absent => Ok(Cached::Absent),
        Cached::Miss => Ok(Cached::Miss),
    }
}

/// The entry that a reference stands for, if its blob is there.
pub(super) fn follow<'d>(
    db: &'d Database,
    read: &ReadOptions,
    (family, key): (Family, &[u8]),
    Reference { flush, operand }: Reference<'_>,
) -> Result<Cached<Entry<'d>>, StoreError> {
    if !db.has(Family::Blob) {
        return Err(StoreError::damaged("a reference", "the store has no blobs", key));
    }
    Ok(match get(db, read, Family::Blob, &BlobKey::encode(flush, family, key))? {
        Cached::Found(blob) if operand.is_empty() => Cached::Found(Entry::Pinned(blob)),
        Cached::Found(blob) => {
            operand::apply(&blob, operand).map(Entry::Owned).map_or(Cached::Absent, Cached::Found)
        }
        Cached::Absent => Cached::Absent,
        Cached::Miss => Cached::Miss,
    })
}

/// The number of the flush whose blob a row or an element refers to, if it does.
pub(super) fn flush_of_blob(
    db: &Database,
    read: &ReadOptions,
    (family, key): (Family, &[u8]),
) -> Result<Option<u64>, StoreError> {
    let newest_first: &[Family] =
        if family == Family::Row { &[Family::Row] } else { &[Family::Piece, family] };
    for family in newest_first.iter().filter(|family| db.has(**family)) {
        if let Cached::Found(stored) = get(db, read, *family, key)? {
            let Stored::Reference(reference) = Stored::decode(&stored) else { return Ok(None) };
            return Ok(Some(reference.flush));
        }
    }
    Ok(None)
}

pub(super) fn get_row(
    db: &Database,
    lost: &Lost,
    read: &ReadOptions,
    key: &Key,
) -> Result<Cached<Row>, StoreError> {
    match find(db, lost, read, Family::Row, key)? {
        Cached::Found(found) => Row::decode(&copied(&found))
            .map(Cached::Found)
            .map_err(|why| StoreError::damaged("a row", why, key)),
        Cached::Absent => Ok(Cached::Absent),
        Cached::Miss => Ok(Cached::Miss),
    }
}

pub(super) fn get_element(
    db: &Database,
    lost: &Lost,
    read: &ReadOptions,
    key: &ElementKey,
) -> Result<Cached<Bytes>, StoreError> {
    Ok(match find(db, lost, read, Family::Element, &key.0)? {
        Cached::Found(found) => Cached::Found(copied(&found)),
        Cached::Absent => Cached::Absent,
        Cached::Miss => Cached::Miss,
    })
}

/// The slot table as last stored.
pub(super) fn slot_entries(db: &DB) -> Result<Vec<SlotEntry>, StoreError> {
    let mut read = ReadOptions::default();
    let from = row_key(Generation::SYSTEM, &system::SLOT);
    read.set_iterate_upper_bound(row_key(Generation::SYSTEM, &[system::SLOT[0] + 1]).to_vec());
    let mut iter = db.raw_iterator_opt(read);
    let mut entries = Vec::new();
    iter.seek(&from);
    while let Some((key, value)) = iter.item() {
        let entry = system::split_slot_name(&key[4..])
            .and_then(|(table, slot)| SlotEntry::decode(table, slot, value))
            .ok_or_else(|| StoreError::damaged("a slot's entry", "unknown format", key))?;
        entries.push(entry);
        iter.next();
    }
    iter.status().map_err(StoreError::of("reading the slot table"))?;
    Ok(entries)
}

/// Whether the row shows that elements of this version are garbage: it is gone, holds its value inline, or
/// refers to a later version. For unprepared elements any other version counts, and `has_marker` must be asked first.
/// Returns false if the row cannot be read.
pub(super) fn is_past(db: &Database, read: &ReadOptions, row: &Key, version: Version) -> bool {
    match get_row(db, &db.lost.get(), read, row) {
        Ok(Cached::Absent) => true,
        Ok(Cached::Found(row)) if version.is_unprepared() => row.version() != Some(version),
        Ok(Cached::Found(row)) => row.version().is_none_or(|current| version < current),
        Ok(Cached::Miss) | Err(_) => false,
    }
}

/// Whether a marker keeps this version of the key with this row. Returns true if that cannot be read.
pub(super) fn has_marker(db: &Database, row: &Key, version: Version) -> bool {
    let Some((generation, name)) = split_row_key(row) else { return true };
    let mut read = uncached();
    read.set_iterate_upper_bound(row_key(generation, BEHIND_PREFIX).to_vec());
    let mut rows = db.raw_iterator_cf_opt(db.family(Family::Row), read);
    rows.seek(row_key(generation, PREFIX));
    while let Some((key, stored)) = rows.item() {
        if let Some((_, record)) = split_row_key(key).filter(|(_, record)| is_marker_of(record, name)) {
            let Ok(Cached::Found(entry)) = entry_of(db, &uncached(), (Family::Row, key), stored) else {
                return true;
            };
            let Ok(row) = Row::decode(&copied(&entry)) else { return true };
            return Marker::of(record, &row).is_none_or(|of| of.key != name || of.index <= version.index());
        }
        rows.next();
    }
    rows.status().is_err() || db.lost.get().meets(generation)
}
