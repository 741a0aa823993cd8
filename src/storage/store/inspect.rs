//! Opens a closed store read-only and reads all of it: for the offline check.
//!
//! Reads every data and index block, which verifies its checksum, and decodes every row. Stops at the first
//! thing that RocksDB cannot read; the error names the file and the place.

use super::damage::directories;
use super::damage::heal::EntryRange;
use super::damage::lost::Lost;
use super::families::Database;
use super::key::{Family, Generation, row_key, split_element_key, split_row_key, split_time_key, system};
use super::lookup::{Cached, entry_of, slot_entries, uncached};
use super::options;
use super::rocksdb_format::{FileError, torn_manifest, verify_file};
use super::row::Row;
use super::slots::SlotEntry;
use super::{FORMAT_MAX, SharedMemory, StoreError, StoreOptions};
use bytes::Bytes;
use haypile_base::slot::ShardId;
use rocksdb::{DB, LogLevel, ReadOptions};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Statistics of one generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Content {
    pub keys: u64,
    /// Number of these keys that have an expiry.
    pub expiring: u64,
    pub elements: u64,
    /// Size of keys and values, of rows and elements.
    pub bytes: u64,
}

/// The store's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreHead {
    pub format: u32,
    /// 0 if nothing has been flushed yet.
    pub persisted_lsn: u64,
    /// As `Store::complete_lsn`.
    pub complete_lsn: u64,
    /// The LSN of the oldest commit record that a participant may still need; 0 if there is none.
    pub whole_floor: u64,
    pub slots: Vec<SlotEntry>,
    /// For each coordinator shard, the number of its last participant record that is applied here.
    pub parts_applied: Vec<(ShardId, u64)>,
}

/// A store that is open for reading only.
pub struct Inspected {
    db: Database,
}

impl Inspected {
    /// Opens the store in `dir`.
    pub fn open(dir: &Path) -> Result<Inspected, StoreError> {
        let dir = &directories::current(dir).map_err(StoreError::of_io("opening the store"))?;
        let lost = Lost::read(dir).map_err(StoreError::of_io("opening the store"))?;
        let opening = |error| match torn_manifest::tail(dir, &error) {
            Some(_) => StoreError::of(
                "opening the store, whose MANIFEST has a torn tail that a start would cut",
            )(error),
            None => StoreError::of("opening the store")(error),
        };
        let shared = SharedMemory::new(CACHE_BYTES, 1)?;
        let settings = StoreOptions { create: false, memtable_target_bytes: CACHE_BYTES };
        let mut database = options::database(&settings, &shared);
        // RocksDB would create its LOG file in the directory.
        database.set_info_logger(rocksdb::InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
        let families = options::families(dir, &settings, &shared, &Arc::default());
        let db = DB::open_cf_descriptors_read_only(&database, dir, families, false).map_err(opening)?;
        Ok(Inspected { db: Database::new(db, lost) })
    }

    pub fn lost(&self) -> Lost {
        self.db.lost.get()
    }

    /// Verifies the checksums of all blocks, also of those that RocksDB can do without.
    pub fn verify(&self) -> Result<(), StoreError> {
        for file in self.db.live_files().map_err(StoreError::of("listing the files"))? {
            let path = self.db.path_of(&file);
            let cause = |error| match error {
                FileError::Damaged { .. } => format!("Corruption: {error} in {}", path.display()),
                FileError::Unread(error) => format!("{}: {error}", path.display()),
            };
            verify_file(&path, &mut |_| Ok(()))
                .map_err(|error| StoreError::RocksDb { doing: "verifying the store", cause: cause(error) })?;
        }
        Ok(())
    }

    pub fn head(&self, shards: u16) -> Result<StoreHead, StoreError> {
        let number = |name: &[u8]| -> Result<Option<u64>, StoreError> {
            let key = row_key(Generation::SYSTEM, name);
            let found = self.db.get(&key).map_err(StoreError::of("reading the system rows"))?;
            let Some(found) = found else { return Ok(None) };
            match found.len() {
                4 | 8 => Ok(Some(found.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))),
                _ => Err(StoreError::damaged("one of the system rows", "length", &key)),
            }
        };
        let format = number(&system::FORMAT)?.unwrap_or(0) as u32;
        if format > FORMAT_MAX {
            return Err(StoreError::Newer { dir: self.db.path().display().to_string(), found: format });
        }
        let persisted_lsn = number(&system::PERSISTED_LSN)?.unwrap_or(0);
        let slots_lsn = number(&system::SLOTS_LSN)?.unwrap_or(persisted_lsn);
        let mut parts_applied = Vec::new();
        for coordinator in (0..shards).map(ShardId) {
            parts_applied
                .extend(number(&system::participant_name(coordinator))?.map(|number| (coordinator, number)));
        }
        Ok(StoreHead {
            format,
            persisted_lsn,
            complete_lsn: slots_lsn.min(persisted_lsn),
            whole_floor: number(&system::COMMIT_RECORD_FLOOR)?.unwrap_or(0),
            slots: slot_entries(&self.db)?,
            parts_applied,
        })
    }

    /// Reads all data and returns the figures of each generation.
    pub fn content(&self) -> Result<BTreeMap<Generation, Content>, StoreError> {
        let mut all: BTreeMap<Generation, Content> = BTreeMap::new();
        self.each(Family::Row, |key, value| {
            let (generation, _) = split_row_key(key).ok_or("a key without its prefix")?;
            if generation != Generation::SYSTEM {
                let row = Row::decode(&Bytes::copy_from_slice(value)).map_err(|error| error.0)?;
                let content = all.entry(generation).or_default();
                content.keys += 1;
                content.expiring += u64::from(row.expire_ms.is_some());
                content.bytes += (key.len() + value.len()) as u64;
            }
            Ok(())
        })?;
        for family in self.db.existing(Family::OF_ELEMENTS) {
            self.each(family, |key, value| {
                let (generation, ..) = split_element_key(key).ok_or("an element's key without its parts")?;
                let content = all.entry(generation).or_default();
                content.elements += 1;
                content.bytes += (key.len() + value.len()) as u64;
                Ok(())
            })?;
        }
        self.each(Family::Time, |key, _| {
            split_time_key(key).map(drop).ok_or("an entry of the time index without its parts")
        })?;
        Ok(all)
    }

    /// Visits the keys and values of a range, as `Entry` has them, family by family. A key that comes again has a newer
    /// value. If `visit` returns false, it wants no higher keys.
    pub fn entries(
        &self,
        generation: Generation,
        range: &EntryRange,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if self.lost().meets(generation) {
            return Err(StoreError::Lost);
        }
        let ((from, to), of_blobs) = (range.bounds(generation), ReadOptions::default());
        for family in self.db.existing(Family::OF_SLOTS).filter(|of| (*of != Family::Row) == range.element) {
            let mut read = ReadOptions::default();
            read.set_iterate_upper_bound(to.clone());
            let mut iter = self.db.raw_iterator_cf_opt(self.db.family(family), read);
            iter.seek(&from);
            while let Some((key, stored)) = iter.item() {
                if let Cached::Found(entry) = entry_of(&self.db, &of_blobs, (family, key), stored)?
                    && !visit(&key[size_of::<Generation>()..], &entry)
                {
                    break;
                }
                iter.next();
            }
            iter.status().map_err(StoreError::of("reading the store"))?;
        }
        Ok(())
    }

    fn each(
        &self,
        family: Family,
        mut look: impl FnMut(&[u8], &[u8]) -> Result<(), &'static str>,
    ) -> Result<(), StoreError> {
        let mut read = uncached();
        read.set_readahead_size(READAHEAD_BYTES);
        let mut iter = self.db.raw_iterator_cf_opt(self.db.family(family), read);
        iter.seek_to_first();
        let of_blobs = ReadOptions::default();
        while let Some((key, stored)) = iter.item() {
            if let Cached::Found(entry) = entry_of(&self.db, &of_blobs, (family, key), stored)? {
                look(key, &entry).map_err(|why| StoreError::damaged("a row", why, key))?;
            }
            iter.next();
        }
        iter.status().map_err(StoreError::of("reading the store"))
    }
}

const CACHE_BYTES: usize = 32 << 20;
const READAHEAD_BYTES: usize = 2 << 20;
