//! Finds out how many bytes of a store's files are garbage, and where.
//!
//! A survey probes each column family at even distances in bytes, and looks at the entry that is stored there. So it needs
//! no record of what was deleted, holds for every type and after a restart, and costs the same for any amount of data.

use super::StoreError;
use super::blobs::BlobKey;
use super::dead_blobs;
use super::erase::compact_with;
use super::files::Files;
use super::key::{ElementKey, Family, Generation, Key, row_key, split_element_key, split_row_key};
use super::lookup::{flush_of_blob, is_past, uncached};
use super::memtable::KeyName;
use super::stored::{Stored, is_void};
use haypile_base::util::yielding;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{BottommostLevelCompaction, ErrorKind, Range};

/// Above every key, since the last generation is never used.
const END: [u8; 5] = [u8::MAX; 5];
/// Keys that agree in so many bytes count as one place. So do those that take no more than a block together.
const PREFIX_MAX_BYTES: usize = 256;
const PLACE_BYTES: u64 = 8 << 10;
/// A probe does not pass more deleted or overwritten entries.
const SKIPPED_MAX: u64 = 64;
/// A family that has less than this part of a survey's minimum is not worth its probes.
const PART_OF_MINIMUM: u64 = 16;
/// A family is compacted in at most so many parts. A smaller part would rewrite the same files as its neighbours.
const PARTS_MAX: u64 = 16;
const PART_MIN_BYTES: u64 = 128 << 20;

/// What is stored at a probed byte.
#[derive(Debug, PartialEq, Eq)]
pub enum Probed {
    Garbage,
    /// It is garbage by the files, but a reader or a writer may still need it.
    Pinned,
    /// The files have a newer value of it.
    Overwritten,
    /// These are in use, as far as the files know. Each has the length of its value.
    Row(Generation, KeyName, usize),
    Element(ElementKey, usize),
}

/// The probes of one column family.
pub struct Survey {
    family: Family,
    pub file_bytes: u64,
    /// In the order of their keys, each with a key just behind its entry.
    probes: Vec<(Vec<u8>, Probed)>,
}

/// A range of one column family.
pub struct SurveyedPart {
    family: Family,
    from: Vec<u8>,
    to: Vec<u8>,
}

impl Survey {
    pub fn probes(&self) -> impl Iterator<Item = &Probed> {
        self.probes.iter().map(|(_, probed)| probed)
    }

    /// Internal: whether only a survey finds its garbage, because RocksDB never compacts it.
    #[doc(hidden)]
    pub fn is_of_blobs(&self) -> bool {
        self.family == Family::Blob
    }

    /// The parts that have garbage or border on it. Old blobs are mostly garbage while new ones are not, so of these it
    /// returns only the parts that are half garbage, or have at least their share of it.
    pub fn parts(&self, is_garbage: impl Fn(&Probed) -> bool) -> Vec<SurveyedPart> {
        let (probes, family) = (&self.probes, self.family);
        let each = probes.len().div_ceil((self.file_bytes / PART_MIN_BYTES).clamp(1, PARTS_MAX) as usize);
        let share = |of: &[(Vec<u8>, Probed)]| {
            of.iter().filter(|(_, probed)| is_garbage(probed)).count() as f64 / of.len() as f64
        };
        let least_share = share(probes).clamp(f64::MIN_POSITIVE, 0.5);
        let part = |first: usize| {
            let near = &probes[first.saturating_sub(1)..probes.len().min(first + each + 1)];
            let from = if first == 0 { Vec::new() } else { probes[first].0.clone() };
            let to = probes.get(first + each).map_or(END.to_vec(), |(key, _)| key.clone());
            let is_worth = match family {
                Family::Blob => share(&probes[first..probes.len().min(first + each)]) >= least_share,
                _ => share(near) > 0.0,
            };
            is_worth.then_some(SurveyedPart { family, from, to })
        };
        (0..probes.len()).step_by(each).filter_map(part).collect()
    }
}

/// The jobs that find and compact the garbage in the files of one store. They may block.
pub struct Surveyor(pub Files);

impl Surveyor {
    /// Probes the families of rows, elements and blobs, if they have at least `min_bytes` together. A probe takes a few
    /// milliseconds.
    pub fn survey(&self, probes: u64, min_bytes: u64) -> Result<Vec<Survey>, StoreError> {
        let families = self.0.open.db.existing(Family::ALL).filter(|family| *family != Family::Time);
        let sizes: Vec<_> = families.map(|family| (family, self.bytes_between(family, &[], &END))).collect();
        let (all_bytes, mut surveys) = (sizes.iter().map(|(_, bytes)| bytes).sum::<u64>(), Vec::new());
        for (family, file_bytes) in sizes {
            if all_bytes >= min_bytes && file_bytes >= min_bytes.div_ceil(PART_OF_MINIMUM) {
                let probe = |number| {
                    let end =
                        self.key_behind(family, (number * file_bytes + fastrand::u64(..file_bytes)) / probes);
                    self.probe(family, &end).map(|probed| (end, probed))
                };
                let mut probes = (0..probes).map(probe).collect::<Result<Vec<_>, _>>()?;
                // A compaction may have moved the offsets meanwhile.
                probes.sort_by(|(one, _), (other, _)| one.cmp(other));
                surveys.push(Survey { family, file_bytes, probes });
            }
        }
        Ok(surveys)
    }

    pub fn compact_part(&self, SurveyedPart { family, from, to }: &SurveyedPart) {
        let flush = |key: &[u8]| key.first_chunk().copied().map(u64::from_be_bytes);
        if *family == Family::Blob
            && let Err(error) = dead_blobs::delete_files(
                &self.0.open,
                flush(from).unwrap_or(0)..=flush(to).unwrap_or(u64::MAX),
            )
        {
            tracing::warn!(%error, "files of dead blobs are left to a compaction");
        }
        compact_with(&self.0.open, *family, Some((from, to)), BottommostLevelCompaction::ForceOptimized);
    }

    fn bytes_between(&self, family: Family, from: &[u8], to: &[u8]) -> u64 {
        self.0.open.db.get_approximate_sizes_cf(self.0.open.family(family), &[Range::new(from, to)])[0]
    }

    /// A key just behind the block that has this byte of the family. It is found byte by byte, in the files' indexes.
    fn key_behind(&self, family: Family, mut offset: u64) -> Vec<u8> {
        let (mut prefix, mut prefix_bytes) = (Vec::new(), u64::MAX);
        while prefix.len() < PREFIX_MAX_BYTES && prefix_bytes > PLACE_BYTES {
            yielding::step();
            let below = |byte: u8| self.bytes_between(family, &prefix, &[&prefix[..], &[byte]].concat());
            let (mut byte, mut from) = (0, below(0));
            if from > offset {
                return [prefix, vec![0]].concat();
            }
            for bit in (0..u8::BITS).rev() {
                match below(byte | 1 << bit) {
                    bytes if bytes <= offset => (byte, from) = (byte | 1 << bit, bytes),
                    bytes => prefix_bytes = bytes,
                }
            }
            (offset, prefix_bytes) = (offset - from, prefix_bytes.saturating_sub(from));
            prefix.push(byte);
        }
        [&prefix[..], &END].concat()
    }

    /// Looks at the last entry up to `end`. A block ends with the entry that fills it, so that is its large one, if it has any.
    fn probe(&self, family: Family, end: &[u8]) -> Result<Probed, StoreError> {
        let db = &self.0.open.db;
        let mut read = uncached();
        read.set_max_skippable_internal_keys(SKIPPED_MAX);
        let mut entries = db.raw_iterator_cf_opt(self.0.open.family(family), read);
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        entries.seek_for_prev(end);
        let is_deleted = match entries.status() {
            Ok(()) => {
                counters.metric(PerfMetric::InternalDeleteSkippedCount) > 0
                    || entries.value().is_some_and(is_void)
            }
            Err(error) if error.kind() == ErrorKind::Incomplete => true,
            Err(error) => return Err(StoreError::of("looking for garbage")(error)),
        };
        // It is not known which of a key's values has the probed byte, so each gets the same chance.
        let passed = counters.metric(PerfMetric::InternalKeySkippedCount);
        let values = passed.saturating_sub(counters.metric(PerfMetric::InternalMergeCount)).max(1);
        // References take too little space to start the compactions that would remove the values below them.
        let is_reference = |stored| matches!(Stored::decode(stored), Stored::Reference(_));
        let stays = is_deleted || entries.value().is_some_and(is_reference);
        let dead = if stays { Probed::Garbage } else { Probed::Overwritten };
        let Some((key, value)) = entries.item().filter(|_| !is_deleted && fastrand::u64(..values) == 0)
        else {
            return Ok(if self.0.is_read_before(self.0.sequence()) { Probed::Pinned } else { dead });
        };
        if family != Family::Blob {
            return self.judge(family, key, value.len());
        }
        let blob = BlobKey::decode(key).ok_or_else(|| StoreError::damaged("a key", "too short", key))?;
        let (family, key) = blob.entry();
        if flush_of_blob(db, &uncached(), (family, &key))? == Some(blob.flush) {
            return self.judge(family, &key, value.len());
        }
        Ok(if self.0.open.filter_state.is_blob_dead(&blob) { Probed::Garbage } else { Probed::Pinned })
    }

    /// For the newest entry of a key, which has so many bytes.
    fn judge(&self, family: Family, key: &[u8], bytes: usize) -> Result<Probed, StoreError> {
        let damaged = || StoreError::damaged("a key", "too short", key);
        if family == Family::Row {
            let (generation, name) = split_row_key(key).ok_or_else(damaged)?;
            return Ok(Probed::Row(generation, KeyName::from_slice(name), bytes));
        }
        let (generation, name, version, _) = split_element_key(key).ok_or_else(damaged)?;
        let row = row_key(generation, name);
        if !is_past(&self.0.open.db, &uncached(), &row, version) {
            return Ok(Probed::Element(ElementKey(Key::from_slice(key)), bytes));
        }
        let is_free = self.0.open.filter_state.is_dead(&row, version, key);
        Ok(if is_free { Probed::Garbage } else { Probed::Pinned })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Row;
    use crate::store::testing::TestStore;

    #[test]
    fn garbage_is_weighed_by_its_bytes_and_not_by_its_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = TestStore::open(dir.path());
        let row =
            |bytes| Row::string(std::iter::repeat_with(|| fastrand::u8(..)).take(bytes).collect::<Vec<u8>>());
        let slots = || (1..=100).map(Generation);
        let small = || slots().flat_map(|of| (0..100).map(move |key| (of, format!("counter{key}"))));
        small().for_each(|(of, name)| test.put(of, name.as_bytes(), row(4)));
        slots().for_each(|of| test.put(of, b"page", row(40_000)));
        test.flush(1);
        let files = Surveyor(test.store.files());
        let survey = || files.survey(100, 1).unwrap().remove(0);
        let percent = || survey().probes().filter(|probed| **probed == Probed::Garbage).count();
        assert_eq!(percent(), 0);
        small().for_each(|(of, name)| test.delete(of, name.as_bytes()));
        test.flush(2);
        assert!(percent() < 10, "{}", percent());
        slots().take(50).for_each(|of| test.delete(of, b"page"));
        test.flush(3);
        assert!((45..60).contains(&percent()), "{}", percent());
        survey().parts(|probed| *probed == Probed::Garbage).iter().for_each(|part| files.compact_part(part));
        assert_eq!(percent(), 0);
        assert!(survey().file_bytes < 2_100_000);
    }
}
