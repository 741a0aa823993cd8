//! The disk ring: a thread that runs the small cold reads of one core, and waits for the disk for all of them together
//! in an io_uring.
//!
//! On a pool, a thread sleeps and wakes for each read, and the disk gets only as many reads at a time as there are
//! threads. Here, a read that needs a *part* (a byte range of a file) from the disk fails instead of waiting
//! (`nowait.rs`). The ring fetches that part into the page cache, and the read runs again. Or the ring reads the part
//! directly (`direct.rs`), and the read finishes with it. Waking this thread and then the core takes longer than a read
//! from the page cache, so the core tries a few reads itself.

use super::direct::{Direct, DirectRead, FileId};
use super::doorbell::Doorbell;
use super::enter::{Until, builder, enter};
use super::nowait::{self, Part, PreadCall};
use crossbeam_channel::{Receiver, Sender, bounded};
use haypile_base::util::hit_rate::HitRateEstimate;
use io_uring::types::{Fd, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use slab::Slab;
use smallvec::SmallVec;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::thread::{self, JoinHandle};

/// Reads files with `pread`.
pub trait Read: Send + 'static {
    type Output: Send;

    /// Changes nothing, so it may run several times.
    fn run(&self) -> Self::Output;

    /// The output, if it can be computed from this part alone, the first that the last run was refused. Called only
    /// after a direct read, and only when `learn` has returned `known` for the part's file.
    fn finish_with(&self, offset: u64, bytes: &[u8], known: u32) -> Option<Self::Output>;

    /// What can be learnt about a file from a part that a run has used to produce this output, such as the salt of its
    /// checksums.
    fn learn(offset: u64, bytes: &[u8], output: &Self::Output) -> Option<u32>;
}

/// The output; or the read itself, if it needs too many parts, the disk has failed it, or no descriptor is left. A
/// thread that may block must then run it.
pub type Returned<R> = Result<<R as Read>::Output, R>;

/// Which parts are read past the page cache.
#[derive(Clone, Copy, Debug)]
pub enum Bypass {
    Never,
    Always,
    /// Once this many bytes have gone through the page cache, whenever its hit rate is very low. Until then the cache
    /// may still be filling.
    After(u64),
}

/// Reads that one core may have here.
const DEPTH: usize = 128;
/// This many reads are run before their parts are submitted to the disk and their results passed to the core.
const TOGETHER: usize = 8;
/// This many reads a core tries itself in one turn. Its other clients wait for them, 10 to 20 µs each.
const HELD_MAX: usize = 4;
/// A read is given back if it needs more parts, or a longer one.
const PARTS_MAX: u8 = 8;
const PART_MAX_BYTES: usize = 256 << 10;
/// The lengths of the kernel's queues.
pub(super) const ENTRIES: u32 = 2 * TOGETHER as u32;
pub(super) const COMPLETIONS: u32 = 2 * DEPTH as u32;
/// As user data: the doorbell was rung; it is time to close files.
const BELL: u64 = u64::MAX;
const TIMER: u64 = u64::MAX - 1;
static CLOSE_EVERY: Timespec = Timespec::new().sec(1);

/// A core's end of its ring. The thread ends with it.
pub struct DiskRing<R: Read> {
    /// None ends the thread.
    reads: Sender<Option<Handed<R>>>,
    outcomes: Receiver<Returned<R>>,
    bell: Doorbell,
    in_flight: usize,
    /// The reads that the core tries itself when it next takes outcomes, and how often that succeeds.
    held: Vec<R>,
    hit_rate: HitRateEstimate,
    thread: Option<JoinHandle<()>>,
}

impl<R: Read> DiskRing<R> {
    /// `core`: is rung when there are outcomes.
    pub fn start(name: String, core: Doorbell, bypass: Bypass) -> io::Result<DiskRing<R>> {
        let ((reads, requests), (done, outcomes), (report, made)) =
            (bounded(DEPTH + 1), bounded(DEPTH), bounded(1));
        let bell = Doorbell::new()?;
        let ends = Ends { requests, done, bell: bell.clone(), core };
        let thread = thread::Builder::new().name(name).spawn(move || {
            // A ring belongs to the thread that has made it.
            let (worker, started) = match Worker::new(ends, bypass) {
                Ok(worker) => (Some(worker), Ok(())),
                Err(error) => (None, Err(error)),
            };
            report.send(started).expect("`start` waits for it");
            if let Some(worker) = worker {
                worker.run().expect("the kernel takes the reads of a ring that it has made");
            }
        })?;
        made.recv().map_err(io::Error::other)??;
        let (held, hit_rate) = Default::default();
        Ok(DiskRing { reads, outcomes, bell, in_flight: 0, held, hit_rate, thread: Some(thread) })
    }

    pub fn has_capacity(&self) -> bool {
        self.in_flight < DEPTH
    }

    /// Queues a read; the caller has checked `has_capacity`. The read may not begin before `submit`.
    pub fn push(&mut self, read: R) {
        self.in_flight += 1;
        if self.held.len() < HELD_MAX && self.hit_rate.should_search() {
            self.held.push(read);
        } else {
            self.hand_over(read);
        }
    }

    fn hand_over(&self, read: R) {
        let handed = Handed { read, is_cache_of_use: !self.hit_rate.is_hopeless() };
        assert!(
            self.reads.try_send(Some(handed)).is_ok(),
            "it has capacity, and its thread lives as long as it does"
        );
    }

    /// Wakes the thread, once for all reads of a turn.
    pub fn submit(&self) {
        if !self.reads.is_empty() {
            self.bell.ring();
        }
    }

    /// Whether `completed` has something to do. To be checked before the core sleeps.
    pub fn waiting(&self) -> bool {
        !self.held.is_empty() || !self.outcomes.is_empty()
    }

    /// Tries the reads that the core holds, and takes the thread's outcomes.
    pub fn completed(&mut self) -> impl Iterator<Item = Returned<R>> {
        let mut here = SmallVec::<[_; HELD_MAX]>::new();
        while let Some(read) = self.held.pop() {
            let result = nowait::at_once(|| read.run());
            self.hit_rate.note(result.is_none());
            match result {
                Some(result) => here.push(Ok(result)),
                None => {
                    self.hand_over(read);
                    self.submit();
                }
            }
        }
        here.into_iter().chain(self.outcomes.try_iter()).inspect(|_| self.in_flight -= 1)
    }
}

impl<R: Read> Drop for DiskRing<R> {
    /// Waits for the reads that are under way: they may hold a database open.
    fn drop(&mut self) {
        if let (Ok(()), Some(thread)) = (self.reads.try_send(None), self.thread.take()) {
            self.bell.ring();
            thread.join().expect("a panic ends the process");
        }
    }
}

struct Handed<R> {
    read: R,
    /// Judged by the reads that the core has tried itself. With few reads, the thread gets only those that missed.
    is_cache_of_use: bool,
}

/// The thread's ends of what it shares with the core.
struct Ends<R: Read> {
    requests: Receiver<Option<Handed<R>>>,
    done: Sender<Returned<R>>,
    bell: Doorbell,
    core: Doorbell,
}

/// How a read gets its parts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    /// From the page cache, into which the ring fetches missing parts. A read that finds its parts there needs no
    /// second run.
    Cached,
    /// The ring fetches all parts into the page cache. Probing it in vain would start a read, which costs more alone
    /// than in a batch.
    Filling,
    /// Past that cache, where that is possible.
    Direct,
}

/// A read whose part is being fetched.
struct AtDisk<R> {
    read: R,
    way: Way,
    /// Parts asked for so far, this one included.
    parts: u8,
    part: Part,
    /// None if the part is fetched into the page cache.
    direct: Option<DirectRead>,
}

/// A part that has arrived. Earlier parts are not kept: either the read has cached them itself, or it is given back
/// after `PARTS_MAX`.
#[derive(Clone, Copy)]
enum Arrived<'b> {
    Cached(Part),
    Direct(Part, FileId, &'b [u8]),
}

impl Arrived<'_> {
    fn answers(self, call: &PreadCall<'_>) -> bool {
        match self {
            Arrived::Cached(part) => call.part() == part && call.read(),
            Arrived::Direct(part, file, bytes) => {
                call.part() == part && FileId::of(call.file) == Some(file) && call.fill(bytes)
            }
        }
    }
}

/// What the ring needs to fetch a part.
enum Fetch {
    /// A descriptor of our own, since the reader's may be closed by now.
    Cached(OwnedFd),
    Direct(DirectRead),
}

struct Worker<R: Read> {
    ends: Ends<R>,
    ring: IoUring,
    at_disk: Slab<AtDisk<R>>,
    /// Descriptors of queued reads, kept open until the kernel has taken them.
    files: Vec<OwnedFd>,
    /// The buffer into which all parts for the page cache are read, overwriting each other. Its contents are never
    /// used. It is never freed, because the kernel may still write there.
    sink: *mut u8,
    bypass: Bypass,
    direct: Direct,
    is_bell_watched: bool,
    is_timer_set: bool,
    /// The core has outcomes of which it may not know.
    has_new_outcomes: bool,
    is_ending: bool,
    /// The share of reads that need nothing from the disk.
    hit_rate: HitRateEstimate,
}

impl<R: Read> Worker<R> {
    fn new(ends: Ends<R>, bypass: Bypass) -> io::Result<Worker<R>> {
        Ok(Worker {
            ends,
            ring: builder(COMPLETIONS).build(ENTRIES)?,
            at_disk: Slab::new(),
            files: Vec::new(),
            sink: vec![0; PART_MAX_BYTES].leak().as_mut_ptr(),
            bypass,
            direct: Direct::default(),
            is_bell_watched: false,
            is_timer_set: false,
            has_new_outcomes: false,
            is_ending: false,
            hit_rate: HitRateEstimate::default(),
        })
    }

    fn run(mut self) -> io::Result<()> {
        loop {
            let mut ran = 0;
            while ran < TOGETHER && self.ring.submission().len() < TOGETHER && (self.go_on() || self.begin())
            {
                ran += 1;
            }
            if std::mem::take(&mut self.has_new_outcomes) {
                self.ends.core.ring();
            }
            self.watch();
            if self.is_ending && self.at_disk.is_empty() {
                return Ok(());
            }
            let sleeps = ran < TOGETHER && {
                self.ends.bell.prepare_sleep();
                self.ends.requests.is_empty()
            };
            let entered = enter(&mut self.ring, if sleeps { Until::Completion } else { Until::Posted });
            self.ends.bell.wake();
            entered?;
            if self.ring.submission().is_empty() {
                self.files.clear();
            }
        }
    }

    /// Has the ring wake the thread for the doorbell, and for files to close.
    fn watch(&mut self) {
        if !self.is_bell_watched {
            let watch = opcode::PollAdd::new(Fd(self.ends.bell.raw_fd()), libc::POLLIN as u32);
            self.queue(&watch.multi(true).build().user_data(BELL));
            self.is_bell_watched = true;
        }
        if !self.is_timer_set && self.direct.has_files() {
            self.queue(&opcode::Timeout::new(&raw const CLOSE_EVERY).build().user_data(TIMER));
            self.is_timer_set = true;
        }
    }

    /// Continues a read whose part has arrived. Returns false if there is none.
    fn go_on(&mut self) -> bool {
        loop {
            let Some(completion) = self.ring.completion().next() else { return false };
            match completion.user_data() {
                BELL => self.is_bell_watched = cqueue::more(completion.flags()),
                // The kernel has taken all entries before the timer's, and files of later ones count as used.
                TIMER => {
                    self.is_timer_set = false;
                    self.direct.close_unused();
                }
                id => {
                    let at_disk = self.at_disk.remove(id as usize);
                    self.arrived(at_disk, completion.result());
                    return true;
                }
            }
        }
    }

    fn arrived(&mut self, AtDisk { read, way, parts, part, direct }: AtDisk<R>, result: i32) {
        let arrived = usize::try_from(result).ok().and_then(|len| match &direct {
            Some(direct) => Some(Arrived::Direct(part, direct.file, direct.bytes_of(part, len)?)),
            None => Some(Arrived::Cached(part)),
        });
        if let Some(Arrived::Direct(_, file, bytes)) = arrived
            && let Some(known) = self.direct.known(file)
            && let Some(output) = read.finish_with(part.offset, bytes, known)
        {
            self.finish(Ok(output));
        } else if arrived.is_some() {
            self.attempt(read, way, parts, arrived);
        } else {
            // The read meets the error once more, and says what it means.
            self.finish(Err(read));
        }
        if let Some(direct) = direct {
            self.direct.recycle(direct);
            if result == -libc::EINVAL && !matches!(self.bypass, Bypass::Never) {
                tracing::warn!("the file system refuses direct reads: all go through the kernel's cache");
                self.bypass = Bypass::Never;
            }
        }
    }

    /// Runs a new read. False: there is none.
    fn begin(&mut self) -> bool {
        let Ok(request) = self.ends.requests.try_recv() else { return false };
        let Some(Handed { read, is_cache_of_use }) = request else {
            self.is_ending = true;
            return false;
        };
        let way = match self.bypass {
            Bypass::Always => Way::Direct,
            _ if self.hit_rate.should_search() => Way::Cached,
            Bypass::After(0) if !is_cache_of_use => Way::Direct,
            _ => Way::Filling,
        };
        let is_finished = self.attempt(read, way, 0, None);
        if way == Way::Cached {
            self.hit_rate.note(!is_finished);
        }
        true
    }

    /// Passes the output on and returns true, or fetches the missing part. `parts` is the number of parts fetched
    /// before.
    fn attempt(&mut self, read: R, way: Way, parts: u8, arrived: Option<Arrived<'_>>) -> bool {
        let (mut taken, mut missing) = (None, None);
        let answer = |call: &PreadCall<'_>| {
            if arrived.is_some_and(|arrived| arrived.answers(call)) {
                taken = arrived;
                return true;
            }
            if way == Way::Cached && call.try_cache() {
                return true;
            }
            let part = call.part();
            if part.len <= PART_MAX_BYTES && parts < PARTS_MAX {
                let direct = (way == Way::Direct).then(|| self.direct.read(call.file, part)).flatten();
                let cached = || call.file.try_clone_to_owned().ok().map(Fetch::Cached);
                missing = direct.map(Fetch::Direct).or_else(cached).map(|fetch| (part, fetch));
            }
            false
        };
        if let Some(output) = nowait::attempt(answer, || read.run()) {
            if let Some(Arrived::Direct(part, file, bytes)) = taken
                && let Some(known) = R::learn(part.offset, bytes, &output)
            {
                self.direct.learn(file, known);
            }
            self.finish(Ok(output));
            return true;
        }
        match missing {
            Some((part, fetch)) => self.fetch(read, way, parts + 1, part, fetch),
            None => self.finish(Err(read)),
        }
        false
    }

    fn fetch(&mut self, read: R, way: Way, parts: u8, part: Part, fetch: Fetch) {
        let (entry, direct) = match fetch {
            Fetch::Cached(file) => {
                let Part { offset, len, .. } = part;
                if let Bypass::After(left) = &mut self.bypass {
                    *left = left.saturating_sub(len as u64);
                }
                let entry = opcode::Read::new(Fd(file.as_raw_fd()), self.sink, len as u32).offset(offset);
                self.files.push(file);
                (entry, None)
            }
            Fetch::Direct(mut direct) => {
                let (fd, offset, buffer) = (Fd(direct.fd), direct.offset, direct.buffer_mut());
                (opcode::Read::new(fd, buffer.as_mut_ptr(), buffer.len() as u32).offset(offset), Some(direct))
            }
        };
        let id = self.at_disk.insert(AtDisk { read, way, parts, part, direct });
        self.queue(&entry.build().user_data(id as u64));
    }

    fn finish(&mut self, outcome: Returned<R>) {
        assert!(self.ends.done.try_send(outcome).is_ok(), "the channel holds every read's outcome");
        self.has_new_outcomes = true;
    }

    fn queue(&mut self, entry: &squeue::Entry) {
        // SAFETY: the only memory that entries name is `sink`, the buffer of a direct read and `CLOSE_EVERY`. None of
        // it is ever freed, and a buffer is not accessed before its read has completed.
        let queued = unsafe { self.ring.submission().push(entry) };
        queued.expect("the queue holds `TOGETHER` reads, the doorbell and the timer");
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests;
