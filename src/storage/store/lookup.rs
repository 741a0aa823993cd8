//! Lookups in a plain RocksDB handle. The store, its readers and its compaction filters all use them.

use super::StoreError;
use super::families::Database;
use super::key::{ElementKey, Family, Generation, Key, prefix, system};
use super::row::{Row, Version};
use super::slots::SlotEntry;
use bytes::Bytes;
use haypile_base::value::copied;
use rocksdb::{DB, ErrorKind, ReadOptions, ReadTier};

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

pub(super) fn get_row(db: &DB, read: &ReadOptions, key: &Key) -> Result<Cached<Row>, StoreError> {
    match db.get_pinned_opt(key, read) {
        Ok(None) => Ok(Cached::Absent),
        Ok(Some(found)) => Row::decode(&copied(&found))
            .map(Cached::Found)
            .map_err(|why| StoreError::damaged("a row", why, key)),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Cached::Miss),
        Err(error) => Err(StoreError::of("reading a row")(error)),
    }
}

pub(super) fn get_element(
    db: &Database,
    read: &ReadOptions,
    key: &ElementKey,
) -> Result<Cached<Bytes>, StoreError> {
    match db.find(Family::Element, &key.0, read) {
        Ok(None) => Ok(Cached::Absent),
        Ok(Some(found)) => Ok(Cached::Found(copied(&found))),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Cached::Miss),
        Err(error) => Err(StoreError::of("reading an element")(error)),
    }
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
/// refers to a later version. Returns false if the row cannot be read.
pub(super) fn is_past(db: &DB, read: &ReadOptions, row: &Key, version: Version) -> bool {
    match db.get_pinned_opt(row, read) {
        Ok(None) => true,
        Ok(Some(found)) => Row::decode(&Bytes::copy_from_slice(&found))
            .is_ok_and(|row| row.version().is_none_or(|current| version < current)),
        Err(_) => false,
    }
}
