//! Lookups in a plain RocksDB handle. The store, its readers and its compaction filters all use them.

use super::StoreError;
use super::damage::lost::Lost;
use super::families::Database;
use super::key::{
    ElementKey, Family, Generation, Key, is_piece, prefix, row_key, split_element_key, split_row_key, system,
};
use super::operand::is_void;
use super::row::{Row, Version};
use super::slots::SlotEntry;
use super::transaction_records::{BEHIND_PREFIX, Marker, PREFIX, is_marker_of};
use bytes::Bytes;
use haypile_base::value::copied;
use rocksdb::{DB, DBPinnableSlice, ErrorKind, ReadOptions, ReadTier};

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

/// Looks up a key. An element that is a piece may be in two families, of which that of pieces is the newer.
#[inline]
pub(super) fn find<'d>(
    db: &'d Database,
    lost: &Lost,
    read: &ReadOptions,
    family: Family,
    key: &[u8],
) -> Result<Cached<DBPinnableSlice<'d>>, StoreError> {
    let look = |family| match db.get_pinned_cf_opt(db.family(family), key, read) {
        Ok(Some(found)) if !is_void(&found) => Ok(Cached::Found(found)),
        Ok(_) if lost.has(family, key) => Err(StoreError::Lost),
        Ok(_) => Ok(Cached::Absent),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Cached::Miss),
        Err(error) => Err(StoreError::of("reading from disk")(error)),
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
    let mut from = prefix(Generation::SYSTEM);
    from.extend_from_slice(&system::SLOT);
    read.set_iterate_upper_bound({
        let mut end = from.to_vec();
        end[4] += 1;
        end
    });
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
    let mut read = ReadOptions::default();
    read.fill_cache(false);
    read.set_iterate_upper_bound(row_key(generation, BEHIND_PREFIX).to_vec());
    let mut rows = db.raw_iterator_cf_opt(db.family(Family::Row), read);
    rows.seek(row_key(generation, PREFIX));
    while let Some((key, value)) = rows.item() {
        if let Some((_, record)) = split_row_key(key).filter(|(_, record)| is_marker_of(record, name)) {
            let Ok(row) = Row::decode(&copied(value)) else { return true };
            return Marker::of(record, &row).is_none_or(|of| of.key != name || of.index <= version.index());
        }
        rows.next();
    }
    rows.status().is_err() || db.lost.get().meets(generation)
}
