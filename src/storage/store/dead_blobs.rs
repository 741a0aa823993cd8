//! Deletes the files that have only dead blobs. This needs no compaction, so it works on a full disk too, where RocksDB
//! may refuse those (`full_disk.rs`). All of it blocks.

use super::StoreError;
use super::blobs::{self, BlobKey};
use super::key::Family;
use super::lookup::{flush_of_blob, uncached};
use super::open_db::OpenDb;
use haypile_base::util::yielding;
use std::ops::RangeInclusive;

pub(super) const ALL_FLUSHES: RangeInclusive<u64> = 0..=u64::MAX;

/// Reads each file with blobs of these flushes up to its first live one.
pub(super) fn delete_files(open: &OpenDb, flushes: RangeInclusive<u64>) -> Result<(), StoreError> {
    for (first, last) in files(open, flushes)? {
        if !has_any(open, (&first, &last), |blob| Ok(!open.filter_state.is_blob_dead(blob)))? {
            let deleted = open.db.delete_file_in_range_cf(open.family(Family::Blob), &first, &last);
            deleted.map_err(StoreError::of("deleting files of dead blobs"))?;
        }
    }
    Ok(())
}

/// Whether the files refer to a blob of these flushes. Snapshots do not count.
pub(super) fn are_referred_to(open: &OpenDb, flushes: RangeInclusive<u64>) -> Result<bool, StoreError> {
    let is_referred_to = |blob: &BlobKey<'_>| {
        let (family, key) = blob.entry();
        Ok(flush_of_blob(&open.db, &uncached(), (family, &key))? == Some(blob.flush))
    };
    for (first, last) in files(open, flushes)? {
        if has_any(open, (&first, &last), is_referred_to)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The first and the last key of a file.
type Ends = (Vec<u8>, Vec<u8>);

fn files(open: &OpenDb, flushes: RangeInclusive<u64>) -> Result<Vec<Ends>, StoreError> {
    let flush = |key: &[u8]| BlobKey::decode(key).map_or(0, |blob| blob.flush);
    let ends = blobs::files(&open.db)?.into_iter().filter_map(|file| file.start_key.zip(file.end_key));
    Ok(ends
        .filter(|(first, last)| flush(first) <= *flushes.end() && *flushes.start() <= flush(last))
        .collect())
}

fn has_any(
    open: &OpenDb,
    (first, last): (&[u8], &[u8]),
    is_so: impl Fn(&BlobKey<'_>) -> Result<bool, StoreError>,
) -> Result<bool, StoreError> {
    let mut read = uncached();
    read.set_iterate_upper_bound([last, &[0]].concat());
    let mut all = open.db.raw_iterator_cf_opt(open.family(Family::Blob), read);
    all.seek(first);
    while let Some(key) = all.key() {
        yielding::step();
        if is_so(&BlobKey::decode(key).ok_or_else(|| StoreError::damaged("a key", "too short", key))?)? {
            return Ok(true);
        }
        all.next();
    }
    all.status().map(|()| false).map_err(StoreError::of("reading blobs"))
}
