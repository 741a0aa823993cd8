//! Samples the rows in a store's files, as candidates for eviction. Neighbouring rows share their blocks, so a sample
//! consists of runs of them, each from another place. Where hardly any row expires, those that do are found through the
//! time index.

use super::StoreError;
use super::damage::lost::Lost;
use super::erase::DeadElements;
use super::expiries::ExpiryEntry;
use super::files::Files;
use super::key::{Family, Generation, row_key};
use super::lookup::{Cached, get_row, uncached};
use super::memtable::KeyName;
use super::options::block_bytes;
use super::row::{Row, Version};
use super::scan::{Due, RowItem, Step, View};
use super::transaction_records::is_marker;
use haypile_base::limits::GARBAGE_MIN_STRING_BYTES;
use rocksdb::ReadTier;

/// A run ends after so many rows or bytes. To begin one costs about as much as reading a third of either.
pub const RUN_ROWS: usize = 256;
const RUN_BYTES: usize = 128 << 10;
/// A sample ends after so many rows. It also ends after so many bytes, once it has enough rows to choose from.
const ROWS_MAX: usize = 8 * RUN_ROWS;
const BYTES_MAX: usize = 8 * RUN_BYTES;
const ROWS_MIN: usize = 64;
/// A sample from the time index passes at most so many entries, and reads the rows of so many among them.
const INDEX_ENTRIES_MAX: usize = 32 << 10;
const INDEX_ROWS: usize = 128;
/// What a file stores of a row beside its name and its value: the generation, the sequence number, and the head.
const HEAD_BYTES: usize = 16;
/// Finding the size of a key's elements takes as long as reading this many bytes of rows.
const ELEMENTS_COST_BYTES: usize = 2 << 10;

/// Where a run begins in its generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunStart {
    First,
    After(KeyName),
    Anywhere,
}

#[derive(Debug)]
pub struct SampledRow {
    pub generation: Generation,
    pub name: KeyName,
    /// The approximate size of the key in the files, with its elements.
    pub bytes: u64,
    pub expire_ms: Option<u64>,
    /// Like `Row::large_version`, but also for few elements that take much space.
    pub large_version: Option<Version>,
}

#[derive(Debug, Default)]
pub struct Sample {
    pub rows: Vec<SampledRow>,
    /// For each run that was read, where the next one continues it.
    pub next: Vec<RunStart>,
    /// Where the next sample from the time index continues. None: at its beginning.
    pub next_in_index: Option<ExpiryEntry>,
}

/// Finds the size of a sample's rows in the files. RocksDB knows only how well all rows compress together, and those of
/// one table may differ from that a hundredfold.
#[derive(Default)]
struct RowSizes {
    /// Of each row, before compression.
    bytes: Vec<usize>,
    block: Vec<u8>,
    /// The sum of `bytes` for the rows of `block`.
    block_bytes: usize,
    blocks: usize,
    /// The same for all blocks that were compressed, and what became of them.
    plain_bytes: usize,
    packed_bytes: usize,
}

impl RowSizes {
    /// One block in so many is compressed.
    const BLOCKS: usize = 8;

    fn add(&mut self, name: &[u8], row: &Row, bytes: usize) {
        self.bytes.push(bytes);
        self.block_bytes += bytes;
        if self.blocks.is_multiple_of(Self::BLOCKS) {
            self.block.extend_from_slice(name);
            row.encode_into(&mut self.block);
        }
        if self.block_bytes < block_bytes(Family::Row) {
            return;
        }
        if !self.block.is_empty() {
            // This fails if the block does not shrink.
            let packed = zstd_safe::compress(&mut vec![0; self.block.len()][..], &self.block, 1);
            self.packed_bytes += packed.unwrap_or(self.block.len());
            self.plain_bytes += self.block_bytes;
        }
        self.block.clear();
        (self.blocks, self.block_bytes) = (self.blocks + 1, 0);
    }

    /// The `compression` of all rows holds while it is plausible, since it includes indexes, filters and files with
    /// LZ4.
    fn add_to(self, mut sample: Sample, mut compression: f64) -> Sample {
        assert_eq!(self.bytes.len(), sample.rows.len());
        if self.plain_bytes > 0 {
            let own = self.packed_bytes as f64 / self.plain_bytes as f64;
            let heads = (self.bytes.len() * HEAD_BYTES) as f64 / self.bytes.iter().sum::<usize>() as f64;
            compression = compression.clamp(0.9 * own, 3.0 * own + heads);
        }
        for (row, bytes) in sample.rows.iter_mut().zip(self.bytes) {
            row.bytes += (bytes as f64 * compression).ceil() as u64;
        }
        sample
    }
}

impl Files {
    /// Reads as many of these runs as a sample needs, past the block cache. `compression` is from `row_compression`.
    pub fn sample(&self, runs: &[(Generation, RunStart)], compression: f64) -> Result<Sample, StoreError> {
        // Any rows will do.
        let view = View::new(&self.open.db, ReadTier::All, None, false).knowing(Lost::default());
        let (mut sample, mut sizes, mut read_bytes) = (Sample::default(), RowSizes::default(), 0);
        for (generation, start) in runs {
            let (end, end_bytes) = (sample.rows.len() + RUN_ROWS, read_bytes + RUN_BYTES);
            // A few runs of long rows must still give enough to choose from.
            let least = sample.rows.len() + ROWS_MIN / runs.len();
            let mut next = RunStart::First;
            let mut visit = |item: RowItem<'_>| {
                let (row, cost_bytes) = self.sampled(*generation, item.name, &item.row()?, &mut sizes);
                read_bytes += cost_bytes;
                sample.rows.push(row);
                let goes_on =
                    sample.rows.len() < end && (read_bytes < end_bytes || sample.rows.len() < least);
                if !goes_on {
                    next = RunStart::After(KeyName::from_slice(item.name));
                }
                Ok(goes_on)
            };
            let mut from = |after| {
                let mut rows = view.rows(*generation, after);
                while let Step::Item(item) = rows.next()?
                    && visit(item)?
                {}
                Ok::<_, StoreError>(())
            };
            match start {
                RunStart::First => from(None)?,
                RunStart::After(name) => from(Some(name))?,
                RunStart::Anywhere => {
                    view.rows_from_any(*generation, &mut fastrand::Rng::new(), &mut visit)?
                }
            }
            sample.next.push(next);
            if sample.rows.len() >= ROWS_MAX || sample.rows.len() >= ROWS_MIN && read_bytes >= BYTES_MAX {
                break;
            }
        }
        Ok(sizes.add_to(sample, compression))
    }

    /// Picks rows that expire at random from a part of the time index, which begins behind `after`. `generations` must be
    /// sorted. Each row costs a read of its own.
    pub fn sample_expiring(
        &self,
        generations: &[Generation],
        after: Option<ExpiryEntry>,
        compression: f64,
    ) -> Result<Sample, StoreError> {
        let view = View::new(&self.open.db, ReadTier::All, None, false);
        let (expire_ms, generation, name) = after.unwrap_or((0, Generation::SYSTEM, KeyName::new()));
        let mut index = view.due(Due { expire_ms, incarnation: generation, name: &name }, u64::MAX);
        let (mut sample, mut picked, mut passed, mut eligible) = (Sample::default(), Vec::new(), 0, 0);
        while sample.next_in_index.is_none()
            && let Step::Item(due) = index.next()?
        {
            let entry = || (due.expire_ms, due.incarnation, KeyName::from_slice(due.name));
            if generations.binary_search(&due.incarnation).is_ok() && !is_marker(due.name) {
                eligible += 1;
                if picked.len() < INDEX_ROWS {
                    picked.push(entry());
                } else if let Some(replaced) = picked.get_mut(fastrand::usize(..eligible)) {
                    *replaced = entry();
                }
            }
            passed += 1;
            sample.next_in_index = (passed == INDEX_ENTRIES_MAX).then(entry);
        }
        let read = uncached();
        let mut sizes = RowSizes::default();
        for (expire_ms, generation, name) in picked {
            // The entry may be stale, or be that of a field.
            if let Cached::Found(row) =
                get_row(&self.open.db, &Lost::default(), &read, &row_key(generation, &name))?
                && row.expire_ms == Some(expire_ms)
            {
                sample.rows.push(self.sampled(generation, &name, &row, &mut sizes).0);
            }
        }
        Ok(sizes.add_to(sample, compression))
    }

    /// Leaves the size of the row itself to `sizes`. Also returns the work that it was to read the row, in bytes.
    fn sampled(
        &self,
        generation: Generation,
        name: &[u8],
        row: &Row,
        sizes: &mut RowSizes,
    ) -> (SampledRow, usize) {
        let row_bytes = HEAD_BYTES + name.len() + row.weight();
        sizes.add(name, row, row_bytes);
        let elements = row.version().map(|version| {
            self.element_bytes(&DeadElements { incarnation: generation, name: name.into(), version })
        });
        let sampled = SampledRow {
            generation,
            name: KeyName::from_slice(name),
            bytes: elements.unwrap_or(0),
            expire_ms: row.expire_ms,
            large_version: row
                .large_version()
                .or(row.version().filter(|_| elements > Some(GARBAGE_MIN_STRING_BYTES))),
        };
        (sampled, row_bytes + elements.map_or(0, |_| ELEMENTS_COST_BYTES))
    }
}
