//! The disk ring: runs the cold reads of one core on that core, and waits for the disk for all of them together in an
//! io_uring.
//!
//! On a pool, a thread sleeps and wakes for each read, and the disk gets only as many reads at a time as there are
//! threads. Here, a read that needs a *part* (a byte range of a file) from the disk fails instead of waiting
//! (`nowait.rs`). The ring fetches the part, through the page cache or past it (`disk_ring/page_cache.rs`). Then the read
//! finishes with that part alone, or runs again and is handed the part when it asks for it.

mod buffer;
mod fetches;
mod files;
mod page_cache;

use super::doorbell::Doorbell;
use super::nowait::{self, Part, PreadCall};
pub(super) use fetches::{COMPLETIONS, ENTRIES};
use fetches::{Event, Fetched, Fetches};
use files::{Descriptor, FileId, Files};
pub use page_cache::Bypass;
use page_cache::{PageCache, Way};
use slab::Slab;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// Reads files with `pread`.
pub trait Read: Send + 'static {
    type Output: Send;

    /// May run several times. Only a run that got all its parts counts.
    fn run(&self) -> Self::Output;

    /// The output, if it can be computed from this part alone, the only one that the last run was refused. Called only
    /// when `learn` has returned `known` for the part's file.
    fn finish_with(&self, offset: u64, bytes: &[u8], known: u32) -> Option<Self::Output>;

    /// What can be learnt about a file from a part that a run has used to produce this output, such as the salt of its
    /// checksums.
    fn learn(offset: u64, bytes: &[u8], output: &Self::Output) -> Option<u32>;

    /// Internal: whether a `pread` of this length begins work that must not fail halfway, such as opening a file. The read is
    /// then given back.
    #[doc(hidden)]
    fn needs_thread(_len: usize) -> bool {
        false
    }

    /// How many bytes after a missing part the read will probably need too; if negative, before it.
    fn read_ahead(&self) -> i64 {
        0
    }
}

/// The output; or the read itself, if it needs too much, the disk has failed it, or no descriptor is left. A thread
/// that may block must then run it.
pub type Returned<R> = Result<<R as Read>::Output, R>;

/// Reads that one core may have here.
const READS_MAX: usize = 4096;
/// No further read begins while this many wait for the disk, or while those have asked for this many bytes.
const DEPTH: usize = 128;
const REQUESTED_MAX_BYTES: u64 = 4 << 20;
/// A read is given back if it needs more runs, more parts in one run, or a longer part.
const RUNS_MAX: u8 = 16;
const PARTS_MAX: usize = 48;
const PART_MAX_BYTES: usize = 256 << 10;
const READ_AHEAD_MAX_BYTES: u64 = 96 << 10;

/// The reads of one core. The thread that first submits one owns the ring from then on.
pub struct DiskRing<R: Read>(RefCell<Reads<R>>);

impl<R: Read> DiskRing<R> {
    /// `core` is rung when there are outcomes. `name` is for the log.
    pub fn start(name: String, core: Doorbell, bypass: Bypass) -> io::Result<DiskRing<R>> {
        tracing::debug!(name, ?bypass, "starting a disk ring");
        Ok(DiskRing(RefCell::new(Reads {
            queued: VecDeque::new(),
            at_disk: Slab::new(),
            outcomes: Vec::new(),
            requested_bytes: 0,
            fetches: Fetches::new(&core)?,
            files: Files::default(),
            page_cache: PageCache::new(bypass),
        })))
    }

    pub fn has_capacity(&self) -> bool {
        self.0.borrow().count() < READS_MAX
    }

    /// Queues a read; the caller has checked `has_capacity`. The read does not begin before `submit`.
    pub fn push(&mut self, read: R) {
        self.0.get_mut().queued.push_back(read);
    }

    /// Runs new reads, and asks the disk for all that the turn's reads lack.
    pub fn submit(&self) {
        let reads = &mut *self.0.borrow_mut();
        for _ in 0..DEPTH {
            let Some(read) = reads.has_room().then(|| reads.queued.pop_front()).flatten() else { break };
            reads.begin(read);
        }
        reads.fetches.submit(!reads.files.is_empty()).expect("the kernel takes the reads of its own ring");
    }

    /// Whether another turn has something to do. To be checked before the core sleeps.
    pub fn waiting(&self) -> bool {
        let reads = &mut *self.0.borrow_mut();
        !reads.outcomes.is_empty() || !reads.queued.is_empty() && reads.has_room() || reads.fetches.has_work()
    }

    /// Continues the reads whose parts have arrived, and takes the outcomes.
    pub fn completed(&mut self) -> impl Iterator<Item = Returned<R>> {
        let reads = self.0.get_mut();
        while let Some(event) = reads.fetches.next().expect("the kernel reports on the reads of its own ring")
        {
            reads.handle(event);
        }
        reads.outcomes.drain(..)
    }
}

/// A read that has begun.
struct Running<R> {
    read: R,
    way: Way,
    runs: u8,
    /// The parts that its last run was refused, and how many of them have not arrived.
    missing: SmallVec<[(Descriptor, Part); 1]>,
    awaited: usize,
    fetched: SmallVec<[Arc<Fetched>; 1]>,
    requested_bytes: u64,
}

impl<R> Running<R> {
    fn bytes_of(&self, file: FileId, part: Part) -> Option<&[u8]> {
        self.fetched
            .iter()
            .filter(|fetched| fetched.from.file == file)
            .find_map(|fetched| fetched.bytes_of(part))
    }
}

/// How a run has ended.
enum Run<O> {
    Done(O),
    Lacks(SmallVec<[(Descriptor, Part); 1]>),
    GivenUp,
}

struct Reads<R: Read> {
    queued: VecDeque<R>,
    at_disk: Slab<Running<R>>,
    outcomes: Vec<Returned<R>>,
    /// By the reads of `at_disk`.
    requested_bytes: u64,
    fetches: Fetches,
    files: Files,
    page_cache: PageCache,
}

impl<R: Read> Reads<R> {
    fn count(&self) -> usize {
        self.queued.len() + self.at_disk.len() + self.outcomes.len()
    }

    fn has_room(&self) -> bool {
        self.at_disk.len() < DEPTH && self.requested_bytes < REQUESTED_MAX_BYTES
    }

    fn begin(&mut self, read: R) {
        let (way, (missing, fetched)) = (self.page_cache.way(), Default::default());
        let running = Running { read, way, runs: 0, missing, awaited: 0, fetched, requested_bytes: 0 };
        let run = self.run(&running);
        if way == Way::Cached {
            self.page_cache.note_search(matches!(run, Run::Done(_)));
        }
        self.go_on(running, run);
    }

    fn handle(&mut self, event: Event) {
        let Event::Arrived { fetched, reads, errno } = event else {
            self.page_cache.check(&self.files);
            return self.files.close_unused();
        };
        match (fetched.from.is_direct, errno) {
            (false, None) => self.page_cache.note_filled(fetched.from.file, fetched.part()),
            (true, Some(libc::EINVAL)) => self.page_cache.note_refused_direct_read(),
            // A read that is given back meets the error once more, and says what it means.
            _ => {}
        }
        let fetched = Arc::new(fetched);
        for id in reads {
            let running = &mut self.at_disk[id];
            running.fetched.push(fetched.clone());
            running.awaited -= 1;
            if running.awaited == 0 {
                let running = self.at_disk.remove(id);
                self.requested_bytes -= running.requested_bytes;
                let run = self.resume(&running);
                self.go_on(running, run);
            }
        }
    }

    /// Continues a read for which nothing is under way any more.
    fn resume(&mut self, running: &Running<R>) -> Run<R::Output> {
        if running.missing.iter().any(|(from, part)| running.bytes_of(from.file, *part).is_none()) {
            return Run::GivenUp;
        }
        if let [(from, part)] = running.missing[..]
            && let Some((known, bytes)) = self.files.known(from.file).zip(running.bytes_of(from.file, part))
            && let Some(output) = running.read.finish_with(part.offset, bytes, known)
        {
            return Run::Done(output);
        }
        self.run(running)
    }

    fn run(&mut self, running: &Running<R>) -> Run<R::Output> {
        let (mut missing, mut taken, mut may_fetch) = (SmallVec::new(), None, running.runs < RUNS_MAX);
        let answer = |call: &PreadCall<'_>| {
            let part = call.part();
            let is_short = part.len <= PART_MAX_BYTES && !R::needs_thread(part.len);
            let is_cached =
                || is_short && running.way == Way::Cached && call.try_cache(self.page_cache.probe());
            // Most first runs need not know which file it is.
            if running.runs == 0 && is_cached() {
                return true;
            }
            let file = FileId::of(call.file);
            if let Some((file, bytes)) = file.and_then(|file| Some((file, running.bytes_of(file, part)?))) {
                taken = Some((file, part.offset, bytes));
                return call.fill(bytes);
            }
            if running.runs > 0 && is_cached() {
                return true;
            }
            let file = file.filter(|_| is_short && missing.len() < PARTS_MAX);
            if file.is_some_and(|file| !self.files.has(file)) {
                self.page_cache.note_file(call.file);
            }
            match file.and_then(|file| self.files.open(file, call.file, running.way == Way::Direct)) {
                Some(from) => missing.push((from, part)),
                None => may_fetch = false,
            }
            false
        };
        let Some(output) = nowait::attempt(answer, || running.read.run()) else {
            return if may_fetch && !missing.is_empty() { Run::Lacks(missing) } else { Run::GivenUp };
        };
        if let Some((file, offset, bytes)) = taken
            && let Some(known) = R::learn(offset, bytes, &output)
        {
            self.files.learn(file, known);
        }
        Run::Done(output)
    }

    fn go_on(&mut self, mut running: Running<R>, run: Run<R::Output>) {
        let missing = match run {
            Run::Done(output) => return self.outcomes.push(Ok(output)),
            Run::GivenUp => return self.outcomes.push(Err(running.read)),
            Run::Lacks(missing) => missing,
        };
        let (id, ahead) = (self.at_disk.vacant_key(), running.read.read_ahead());
        self.requested_bytes += running.requested_bytes;
        for (from, part) in &missing {
            let has_memory = self.requested_bytes < REQUESTED_MAX_BYTES;
            let more = if has_memory { ahead.unsigned_abs().min(READ_AHEAD_MAX_BYTES) } else { 0 };
            let (before, after) = if ahead < 0 { (more, 0) } else { (0, more) };
            let range = part.offset.saturating_sub(before)..part.offset + part.len as u64 + after;
            running.requested_bytes += range.end - range.start;
            self.requested_bytes += range.end - range.start;
            self.fetches.request(id, *from, range);
        }
        self.at_disk.insert(Running { runs: running.runs + 1, awaited: missing.len(), missing, ..running });
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests;
