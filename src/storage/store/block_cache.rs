//! RocksDB's block cache, which all stores of a node share. Its capacity follows what their files need.
//!
//! While the data is not much larger than the cache's line of the memory budget, the cache may take all of that line.
//! Beyond that, most of a cached block would never be read. The cache then holds little more than the indexes and
//! filters, and the shards use the rest for the rows and elements that clients ask for. What RocksDB keeps of each open file
//! outside the cache comes out of the same line.

use haypile_base::util::locked;
use rocksdb::Cache;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The capacity changes in steps of this fraction of the line.
const STEPS: usize = 16;
/// The capacity beside indexes and filters, and the largest capacity, in steps.
const DATA_STEPS: usize = 2;
const MAX_STEPS: usize = 20;
/// Open files do not take the capacity below this.
const MIN_STEPS: usize = 4;
/// The reader and the metadata of a file, as measured.
const OPEN_FILE_BYTES: usize = 13 << 10;

/// The sizes of files' contents in memory.
#[derive(Clone, Copy, Default)]
pub(super) struct FileContents {
    /// Of indexes and filters.
    pub index_bytes: usize,
    /// Of keys and values.
    pub data_bytes: usize,
    pub files: usize,
}

pub(super) struct BlockCache {
    pub cache: Cache,
    line_bytes: usize,
    /// Of all stores. Only threads that may block lock it.
    contents: Mutex<FileContents>,
    capacity: AtomicUsize,
    files: AtomicUsize,
}

impl BlockCache {
    pub fn new(line_bytes: usize) -> BlockCache {
        // Its hash table is sized for the first capacity.
        let mut cache = Cache::new_hyper_clock_cache(line_bytes * MAX_STEPS / STEPS, 0);
        let capacity = capacity(line_bytes, FileContents::default());
        cache.set_capacity(capacity);
        BlockCache {
            cache,
            line_bytes,
            contents: Mutex::default(),
            capacity: capacity.into(),
            files: 0.into(),
        }
    }

    /// Notes that the files of one store have changed.
    pub fn resize(&self, before: FileContents, after: FileContents) {
        let mut all = locked(&self.contents);
        all.index_bytes = all.index_bytes + after.index_bytes - before.index_bytes;
        all.data_bytes = all.data_bytes + after.data_bytes - before.data_bytes;
        all.files = all.files + after.files - before.files;
        self.files.store(all.files, Relaxed);
        let capacity = capacity(self.line_bytes, *all);
        self.capacity.store(capacity, Relaxed);
        self.cache.clone().set_capacity(capacity);
    }

    /// Whether the cache can hold a good part of all data.
    pub fn holds_data(&self) -> bool {
        holds_data(self.line_bytes, *locked(&self.contents))
    }

    /// The part of its line that the cache and the open files take, which may be more than 1. A cache whose capacity was
    /// lowered evicts only when it is given new blocks.
    pub fn share_of_line(&self) -> f64 {
        let step = (self.line_bytes / STEPS).max(1);
        let steps = (self.cache.get_usage() / step).max(self.capacity.load(Relaxed) / step);
        (steps + self.files.load(Relaxed) * OPEN_FILE_BYTES / step).min(MAX_STEPS) as f64 / STEPS as f64
    }
}

fn holds_data(line_bytes: usize, contents: FileContents) -> bool {
    contents.data_bytes <= 2 * line_bytes
}

fn capacity(line_bytes: usize, contents: FileContents) -> usize {
    let step = (line_bytes / STEPS).max(1);
    let steps = |bytes: usize| bytes.div_ceil(step) + DATA_STEPS;
    let max_steps = MAX_STEPS.saturating_sub(contents.files * OPEN_FILE_BYTES / step).max(MIN_STEPS);
    let wanted = match holds_data(line_bytes, contents) {
        true => steps(contents.index_bytes + contents.data_bytes).min(STEPS),
        false => steps(contents.index_bytes),
    };
    step * wanted.min(max_steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_takes_its_line_for_small_data_and_what_the_indexes_need_for_large() {
        let cache = BlockCache::new(16 << 20);
        let mut before = FileContents::default();
        for (index_mib, data_mib, steps) in
            [(0, 0, 2), (1, 5, 8), (1, 30, 16), (3, 300, 5), (30, 3_000, 20), (0, 0, 2)]
        {
            let after = FileContents { index_bytes: index_mib << 20, data_bytes: data_mib << 20, files: 1 };
            cache.resize(std::mem::replace(&mut before, after), after);
            assert_eq!(cache.share_of_line() * 16.0, f64::from(steps), "{data_mib} MiB of data");
            assert_eq!(cache.holds_data(), data_mib <= 32);
        }
    }

    #[test]
    fn open_files_take_their_memory_from_the_same_line() {
        for (index_mib, files, capacity_mib, steps) in
            [(3, 400, 5, 10), (30, 400, 15, 20), (30, 9_000, 4, 20)]
        {
            let cache = BlockCache::new(16 << 20);
            let contents = FileContents { index_bytes: index_mib << 20, data_bytes: 3_000 << 20, files };
            cache.resize(FileContents::default(), contents);
            assert_eq!(cache.capacity.load(Relaxed), capacity_mib << 20, "{files} files");
            assert_eq!(cache.share_of_line() * 16.0, f64::from(steps), "{files} files");
        }
    }
}
