//! What the files of blobs say about their contents. Nothing here reads a blob.

use super::key::BlobKey;
use crate::store::StoreError;
use crate::store::families::Database;
use crate::store::key::{Family, Key};
use crate::store::lookup::uncached;
use crate::store::stored::Stored;
use haypile_base::limits::GARBAGE_MIN_STRING_BYTES;
use rocksdb::{LiveFile, Range};
use std::collections::BTreeSet;

/// From so many flushes it is estimated which generations the blobs belong to.
const SAMPLED_FLUSHES: u64 = 32;
/// So many small files in a row are merged, since each takes a descriptor and memory.
const SMALL_FILES_MAX: usize = 16;
/// Enough for the references of the longest string, behind as many elements in place as make a value large by themselves.
const SEARCHED_MAX_BYTES: usize = GARBAGE_MIN_STRING_BYTES as usize + (4 << 20);

/// In the order of their keys.
pub(in crate::store) fn files(db: &Database) -> Result<Vec<LiveFile>, StoreError> {
    if !db.has(Family::Blob) {
        return Ok(Vec::new());
    }
    let mut files = db.live_files().map_err(StoreError::of("listing the files"))?;
    files.retain(|file| file.column_family_name == Family::Blob.name());
    files.sort_unstable_by(|one, other| one.end_key.cmp(&other.end_key));
    Ok(files)
}

pub(super) fn last_flush(file: &LiveFile) -> u64 {
    file.end_key.as_deref().and_then(BlobKey::decode).map_or(0, |key| key.flush)
}

/// The last flush in each quarter of the files.
pub(in crate::store) fn quarters(db: &Database) -> Result<Vec<u64>, StoreError> {
    let files = files(db)?;
    Ok(files.chunks(files.len().div_ceil(4).max(1)).filter_map(<[_]>::last).map(last_flush).collect())
}

/// The first and the last key of the newest files, if there are enough below this size to merge them.
pub(in crate::store) fn small_files_at_end(
    db: &Database,
    small_bytes: u64,
) -> Result<Option<(Key, Key)>, StoreError> {
    let files = files(db)?;
    let small = files.iter().rev().take_while(|file| (file.size as u64) < small_bytes).count();
    let ends = || {
        let (first, last) = (files.get(files.len() - small)?, files.last()?);
        Some((Key::from_slice(first.start_key.as_ref()?), Key::from_slice(last.end_key.as_ref()?)))
    };
    Ok(ends().filter(|_| small >= SMALL_FILES_MAX))
}

/// Estimates how many bytes of blobs there are between each pair of prefixes of generations.
pub(in crate::store) fn bytes_of_generations(db: &Database, ends: &[(Key, Key)]) -> Vec<u64> {
    let mut sums = vec![0.0; ends.len()];
    if !db.has(Family::Blob) {
        return vec![0; ends.len()];
    }
    let sizes = |ranges: &[Range<'_>]| db.get_approximate_sizes_cf(db.family(Family::Blob), ranges);
    let between = |from: u64, to: u64| sizes(&[Range::new(&from.to_be_bytes(), &to.to_be_bytes())])[0];
    let each_bytes = between(0, u64::MAX) / SAMPLED_FLUSHES;
    for offset in (0..SAMPLED_FLUSHES).map(|sample| sample * each_bytes + each_bytes / 2) {
        let higher = |flush: u64, bit: u32| flush | u64::from(between(0, flush | 1 << bit) <= offset) << bit;
        let flush = (0..u64::BITS - 1).rev().fold(0, higher);
        let key = |prefix: &Key| [&flush.to_be_bytes(), &prefix[..]].concat();
        let keys: Vec<_> = ends.iter().map(|(from, to)| (key(from), key(to))).collect();
        let ranges: Vec<_> = keys.iter().map(|(from, to)| Range::new(from, to)).collect();
        let scale = each_bytes as f64 / between(flush, flush + 1).max(1) as f64;
        sums.iter_mut().zip(sizes(&ranges)).for_each(|(sum, bytes)| *sum += bytes as f64 * scale);
    }
    sums.into_iter().map(|sum| sum as u64).collect()
}

/// The ranges of the blobs that a range of elements refers to. It looks only at the first elements, which may be stored
/// in place, and leaves the blobs of other flushes to a survey.
pub(in crate::store) fn ranges_of_elements(
    db: &Database,
    from: &[u8],
    to: &[u8],
) -> Result<Vec<[Vec<u8>; 2]>, StoreError> {
    let mut flushes = BTreeSet::new();
    for family in db.existing(Family::OF_ELEMENTS).filter(|_| db.has_files(Family::Blob)) {
        let (mut read, mut bytes) = (uncached(), 0);
        read.set_iterate_upper_bound(to);
        let mut elements = db.raw_iterator_cf_opt(db.family(family), read);
        elements.seek(from);
        while let Some((key, stored)) = elements.item().filter(|_| bytes < SEARCHED_MAX_BYTES) {
            if let Stored::Reference(reference) = Stored::decode(stored) {
                flushes.insert(reference.flush);
            }
            bytes += key.len() + stored.len();
            elements.next();
        }
        elements.status().map_err(StoreError::of("looking for blobs"))?;
    }
    let range = |flush| [from, to].map(|key| BlobKey::encode(flush, Family::Element, key));
    Ok(flushes.into_iter().map(range).collect())
}
