//! Cold reads: data that commands did not find in memory is read by the core's disk ring, or else on the pool, and
//! handed back to them.

use haypile_io::runtime::disk_ring::Read;
use haypile_storage::store::{Block, ColdRead, FetchedValue, StoreError};
use std::time::{Duration, Instant};

/// A read that takes longer has waited for the device. Then each read is a job of its own, so that the device has many
/// at once. Quicker ones come from the kernel's page cache: waking a thread for each, and the core for each result,
/// would cost more than the reads.
const QUICK_NS: u64 = 30_000;
/// Quick reads that are one job.
const TOGETHER: usize = 8;
/// No single read counts as longer than this.
const NOTED_MAX: Duration = Duration::from_millis(1);

/// One row, element or range that was missed.
pub struct TaskRead {
    /// The number under which its result is awaited.
    pub task: usize,
    pub read: ColdRead,
}

/// The result of a `TaskRead`.
pub struct ColdReadResult {
    pub task: usize,
    pub result: Result<Option<FetchedValue>, StoreError>,
}

impl Read for TaskRead {
    type Output = ColdReadResult;

    fn run(&self) -> ColdReadResult {
        ColdReadResult { task: self.task, result: self.read.read() }
    }

    fn finish_with(&self, offset: u64, bytes: &[u8], salt: u32) -> Option<ColdReadResult> {
        let fetched = self.read.found_in(Block { offset, bytes }, salt)?;
        Some(ColdReadResult { task: self.task, result: Ok(Some(fetched)) })
    }

    fn read_ahead(&self) -> i64 {
        self.read.read_ahead()
    }

    fn needs_thread(len: usize) -> bool {
        ColdRead::opens_file(len)
    }

    /// RocksDB has checked the block with the salt in the file's footer, so that need not be read again.
    fn learn(offset: u64, bytes: &[u8], found: &ColdReadResult) -> Option<u32> {
        Block { offset, bytes }.salt().filter(|_| found.result.is_ok())
    }
}

/// The reads of one core that its disk ring does not take.
#[derive(Default)]
pub struct ColdReads {
    /// The reads of this turn, until `take_jobs` makes jobs of them.
    waiting: Vec<TaskRead>,
    /// What a read takes: a moving average, nanoseconds.
    average_ns: u64,
}

/// What one job has read, for each task.
pub struct ReadTogether {
    found: Vec<ColdReadResult>,
    took: Duration,
}

/// Some reads that are one job.
pub struct ReadJob(Vec<TaskRead>);

impl ReadJob {
    pub fn run(self) -> ReadTogether {
        let began = Instant::now();
        let found = self.0.iter().map(TaskRead::run).collect();
        ReadTogether { found, took: began.elapsed() }
    }
}

impl ColdReads {
    pub fn push(&mut self, read: TaskRead) {
        self.waiting.push(read);
    }

    /// Makes jobs of what the turn has missed.
    pub fn take_jobs(&mut self) -> impl Iterator<Item = ReadJob> {
        let together = if self.average_ns < QUICK_NS { TOGETHER } else { 1 };
        let mut reads = self.waiting.drain(..);
        std::iter::from_fn(move || {
            (reads.len() > 0).then(|| ReadJob(reads.by_ref().take(together).collect()))
        })
    }

    /// Takes what a job has read, by task.
    pub fn found(&mut self, read: ReadTogether) -> Vec<ColdReadResult> {
        let each = (read.took / read.found.len() as u32).min(NOTED_MAX);
        self.average_ns = self.average_ns - self.average_ns / 8 + each.as_nanos() as u64 / 8;
        read.found
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use super::*;
    use haypile_io::runtime::disk_ring::{Bypass, DiskRing};
    use haypile_io::runtime::sleeper::Sleeper;
    use haypile_storage::store::testing::{MIB, TestStore, compact, options};
    use haypile_storage::store::{Cached, Generation, Row, SharedMemory, Store, Wanted};
    use std::path::Path;

    const OF: Generation = Generation::FIRST;
    const KEYS: usize = 6_000;

    /// Some are beginnings of others, and some are long.
    fn name(at: usize) -> Vec<u8> {
        format!("{}{at}", "k".repeat(if at.is_multiple_of(50) { 200 } else { 1 })).into_bytes()
    }

    /// `letters` is the size of the alphabet. A small one compresses well.
    fn row(at: usize, flush: usize, letters: u8) -> Row {
        let mut random = fastrand::Rng::with_seed((at * 3 + flush) as u64);
        let run = if letters < u8::MAX { 8 } else { 1 };
        let runs = (0..random.usize(..400 / run)).flat_map(|_| vec![random.u8(..=letters); run]);
        Row::string(runs.collect::<Vec<_>>())
    }

    /// Writes keys again and deletes them: within one file, and in a newer one. Returns what each has become.
    fn fill(dir: &Path, letters: u8) -> Vec<Cached<Row>> {
        let (mut filled, mut all) = (TestStore::open(dir), vec![Cached::Absent; KEYS + 100]);
        let mut pins = Vec::new();
        for (flush, step) in [1, 3, 7].into_iter().enumerate() {
            for at in (0..KEYS).step_by(step) {
                if flush > 0 && at % 2 == flush % 2 {
                    filled.delete(OF, &name(at));
                    all[at] = Cached::Absent;
                } else {
                    filled.put(OF, &name(at), row(at, flush, letters));
                    all[at] = Cached::Found(row(at, flush, letters));
                }
            }
            filled.flush(flush as u64 + 1);
            pins.push(filled.store.pin(true));
            if flush == 1 {
                compact(&filled.store);
            }
        }
        all
    }

    /// Tells offset, bytes and salt of the block in which a key was found, if RocksDB has not searched again.
    struct Reporting(TaskRead);

    type Reported = (ColdReadResult, Option<(u64, Vec<u8>, u32)>);

    impl Read for Reporting {
        type Output = Reported;

        fn run(&self) -> Reported {
            (self.0.run(), None)
        }

        fn finish_with(&self, offset: u64, bytes: &[u8], salt: u32) -> Option<Reported> {
            Some((self.0.finish_with(offset, bytes, salt)?, Some((offset, bytes.to_vec(), salt))))
        }

        fn learn(offset: u64, bytes: &[u8], (found, _): &Reported) -> Option<u32> {
            TaskRead::learn(offset, bytes, found)
        }
    }

    fn read_of(store: &Store, at: usize) -> TaskRead {
        TaskRead { task: at, read: store.cold_read(Wanted::row(OF, &name(at))) }
    }

    /// None: the file system has no direct reads.
    fn read_all(store: &Store, dir: &Path, keys: usize) -> Option<Vec<Reported>> {
        use rustix::fs::{Mode, OFlags, open};
        if open(dir.join("CURRENT"), OFlags::DIRECT, Mode::empty()).is_err() {
            haypile_tests::left_out("the file system has no direct reads");
            return None;
        }
        let mut ring =
            DiskRing::start("disk".into(), Sleeper::new().unwrap().doorbell(), Bypass::Always).unwrap();
        let (mut all, mut left, began) = (Vec::new(), 0..keys, Instant::now());
        while all.len() < keys {
            while let Some(at) = ring.has_capacity().then(|| left.next()).flatten() {
                ring.push(Reporting(read_of(store, at * 37 % keys)));
            }
            ring.submit();
            all.extend(ring.completed().map(|outcome| outcome.unwrap_or_else(|read| read.run())));
            assert!(began.elapsed() < Duration::from_secs(120), "{} have ended", all.len());
            std::thread::sleep(Duration::from_millis(1));
        }
        Some(all)
    }

    /// With none of the files in the page cache, from where the core would read them.
    fn open_cold(dir: &Path, cache_bytes: usize) -> Store {
        let store = Store::open(dir, &options(), &SharedMemory::new(cache_bytes, 1).unwrap()).unwrap();
        for file in std::fs::read_dir(dir).unwrap().flatten().flat_map(|of| std::fs::File::open(of.path())) {
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }
        store
    }

    #[test]
    fn direct_reads_find_the_newest_of_each_key_and_mostly_search_once() {
        // Indexes and filters do not stay in the smaller cache, so they are read directly, too.
        let all = KEYS + 100;
        for (letters, cache_bytes, keys) in [(u8::MAX, 64 * MIB, all), (3, 64 * MIB, all), (3, 1 << 10, 500)]
        {
            let dir = tempfile::tempdir().unwrap();
            let expected = fill(dir.path(), letters);
            let store = open_cold(dir.path(), cache_bytes);
            let Some(all) = read_all(&store, dir.path(), keys) else { return };
            let mut compressions = std::collections::BTreeSet::new();
            let once = all.iter().flat_map(|(_, block)| block);
            let once = once.inspect(|(_, bytes, _)| _ = compressions.insert(bytes[bytes.len() - 5])).count();
            for (ColdReadResult { task: at, result }, _) in all {
                assert_eq!(result.unwrap().unwrap().row(OF, &name(at)).unwrap(), expected[at], "key {at}");
            }
            if cache_bytes > MIB {
                assert!(once > KEYS / 2, "{once}");
                assert!(compressions.len() >= if letters == 3 { 2 } else { 1 }, "{compressions:?}");
            }
        }
    }

    #[test]
    fn direct_reads_do_not_take_a_base_for_the_value() {
        let dir = tempfile::tempdir().unwrap();
        let (mut filled, keys) = (TestStore::open_for_patches(dir.path()), 1_000);
        let value = |at: usize, changes: usize| {
            let mut random = fastrand::Rng::with_seed(at as u64);
            Row::string(Vec::from_iter((0..3_000 + changes).map(|_| random.u8(..))))
        };
        for changes in 0..3 {
            (0..keys)
                .filter(|at| at % 3 >= changes)
                .for_each(|at| filled.change(OF, &name(at), value(at, changes)));
            filled.flush(changes as u64 + 1);
        }
        drop(filled);
        let Some(all) = read_all(&open_cold(dir.path(), 64 * MIB), dir.path(), keys) else { return };
        assert!(all.iter().any(|(_, block)| block.is_some()), "the others are still searched once");
        for (ColdReadResult { task: at, result }, _) in all {
            let found = result.unwrap().unwrap().row(OF, &name(at)).unwrap();
            assert!(found == Cached::Found(value(at, at % 3)), "key {at}");
        }
    }

    #[test]
    fn nothing_is_found_in_a_block_that_is_damaged_or_from_another_place() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), u8::MAX);
        let store = open_cold(dir.path(), 64 * MIB);
        let Some(all) = read_all(&store, dir.path(), KEYS) else { return };
        let mut blocks = all.into_iter().filter_map(|(found, block)| Some((found.task, block?)));
        let (at, (offset, mut bytes, salt)) = blocks.next().unwrap();
        let (read, len) = (read_of(&store, at), bytes.len());
        assert!(read.finish_with(offset, &bytes, salt).is_some());
        assert!(read.finish_with(offset + 1, &bytes, salt).is_none());
        assert!(read.finish_with(offset, &bytes, salt + 1).is_none());
        for flipped in 0..len {
            bytes[flipped] ^= 1 << (flipped % 8);
            assert!(read.finish_with(offset, &bytes, salt).is_none(), "byte {flipped} of {len}");
            bytes[flipped] ^= 1 << (flipped % 8);
        }
    }
}
