//! Reads that may wait for the disk, and so run on other threads. They see the files, optionally overlaid
//! with memtables.

use super::blobs::bytes_of_generations;
use super::damage::lost::Lost;
use super::key::{Family, Generation, Key, prefix, row_key};
use super::memtable::Memtables;
use super::open_db::{OpenDb, Pin};
use super::pins::Keeps;
use super::scan::View;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::util::locked;
use rocksdb::{Range, ReadTier};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};

/// The readers created between two flushes. However late they start to read, they see the files without later
/// memtables, so no flush has to wait for them.
#[derive(Clone, Default)]
pub struct ReadersBefore(Arc<Mutex<Option<Pin>>>);

impl ReadersBefore {
    /// Must be called before RocksDB is given a later memtable.
    pub(super) fn keep_state(&self, open: &Arc<OpenDb>) {
        let mut kept = locked(&self.0);
        // No reader joins any more.
        let has_readers = Arc::strong_count(&self.0) > 1;
        // After a repair, these readers read an instance that gets no more files, unless they have a state already.
        kept.take_if(|pin| !pin.is_of(open) && !has_readers);
        // A busy shard flushes most of the time, so without readers no garbage may be kept. The snapshot still gives the
        // new files a sequence number, without which RocksDB would not rewrite them in the last level.
        let nothing = || Keeps::Used { rows: Some(Vec::new()), memtables: Memtables::default() };
        kept.get_or_insert_with(|| {
            Pin::new(open.clone(), if has_readers { Keeps::Everything } else { nothing() })
        });
    }

    fn pin(&self, open: &Arc<OpenDb>, keeps: Keeps) -> Pin {
        // Under the lock: no later memtable comes in between.
        let kept = locked(&self.0);
        match &*kept {
            Some(state) if state.is_of(open) => state.share(keeps),
            _ => Pin::new(open.clone(), keeps),
        }
    }
}

/// Reads that may wait for the disk, for the pool.
pub struct Reader {
    pub(super) open: Arc<OpenDb>,
    pub(super) memtables: Memtables,
    /// The group that this reader belongs to, until its first read. With None it sees the current files.
    among: Mutex<Option<ReadersBefore>>,
    /// The pinned snapshot, from the first read on.
    state: OnceLock<Pin>,
    generations: Vec<Generation>,
    lost: Lost,
}

impl Reader {
    pub(super) fn new(open: Arc<OpenDb>, memtables: Memtables, among: Option<ReadersBefore>) -> Reader {
        Reader {
            lost: open.db.lost.get(),
            open,
            memtables,
            among: Mutex::new(among),
            state: OnceLock::new(),
            generations: Vec::new(),
        }
    }

    /// Names the generations that it reads, for the assertion that they are not erased meanwhile.
    pub fn of_generations(self, generations: Vec<Generation>) -> Reader {
        Reader { generations, ..self }
    }

    /// A view of the files as they are, without memtables. What it reads stays in the block cache.
    pub fn view(&self) -> View<'_> {
        View::new(&self.open.db, ReadTier::All, None, true)
    }

    /// The approximate size of these generations in the files. Reads no data.
    pub fn file_bytes(&self, mut of: Vec<Generation>) -> u64 {
        of.sort_unstable();
        // Slots that were filled one after the other lie side by side.
        let runs = of.chunk_by(|one, other| one.next() == *other);
        let ends = runs.filter_map(|run| Some((prefix(*run.first()?), prefix(run.last()?.next()))));
        self.bytes_between(&ends.collect::<Vec<_>>()).into_iter().sum()
    }

    /// As `file_bytes`, for each generation separately.
    pub fn bytes_of_each(&self, of: impl Iterator<Item = Generation>) -> Vec<u64> {
        self.bytes_between(&of.map(|of| (prefix(of), prefix(of.next()))).collect::<Vec<_>>())
    }

    fn bytes_between(&self, ends: &[(Key, Key)]) -> Vec<u64> {
        let ranges: Vec<Range<'_>> = ends.iter().map(|(from, to)| Range::new(from, to)).collect();
        let bytes = |family| self.open.db.get_approximate_sizes_cf(self.open.family(family), &ranges);
        let mut families: Vec<_> = self.open.db.existing(Family::OF_SLOTS).map(bytes).collect();
        // Under a bound on the disk, an estimate that is too high would have keys evicted. Blobs count there once they
        // are back in place.
        if self.open.blobs.are_allowed.load(Relaxed) {
            families.push(bytes_of_generations(&self.open.db, ends));
        }
        (0..ranges.len()).map(|at| families.iter().map(|bytes| bytes[at]).sum()).collect()
    }

    /// Runs `job` over the state in which this reader was created. Long scans do not fill the block cache.
    pub fn with_snapshot<R>(&self, job: impl FnOnce(&View<'_>) -> R) -> R {
        self.with_snapshot_of(None, job)
    }

    /// As `with_snapshot`, for a job that may take long and reads only these rows and their elements.
    pub fn with_snapshot_of<R>(
        &self,
        rows: Option<&[(Generation, Bytes)]>,
        job: impl FnOnce(&View<'_>) -> R,
    ) -> R {
        let keys = |rows: &[(Generation, Bytes)]| rows.iter().map(|(of, name)| row_key(*of, name)).collect();
        let state = self.state.get_or_init(|| {
            let keeps = Keeps::Used { rows: rows.map(keys), memtables: self.memtables.clone() };
            let among = locked(&self.among).take();
            match among {
                Some(readers) => readers.pin(&self.open, keeps),
                None => Pin::new(self.open.clone(), keeps),
            }
        });
        let view = View::new(&self.open.db, ReadTier::All, Some(state.snapshot()), false);
        let result = job(&view.with(&self.memtables, self.lost.clone()));
        let is_read = |of: &&Generation| rows.is_none_or(|rows| rows.iter().any(|(row, _)| row == *of));
        invariant!(
            !self.open.filter_state.was_erased(self.generations.iter().filter(is_read).copied().collect()),
            "no generation is erased before its readers have ended"
        );
        result
    }
}
