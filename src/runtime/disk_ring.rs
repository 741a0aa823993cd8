//! A thread that runs small reads for one core, and waits for the disk for all of them together, in an io_uring.
//!
//! A thread of the pool sleeps and is woken for each read, and the disk gets only as many at a time as there are threads.
//! Here a read that needs a part of a file fails (`nowait.rs`), the ring brings that part into the kernel's cache, and the
//! read runs again. To wake this thread, and then the core, takes longer than a read from that cache: so the core tries a few
//! itself. Must not know what is read.

use super::doorbell::Doorbell;
use super::enter::{Until, builder, enter};
use super::nowait::{self, Part, Refused};
use crate::odds::CacheOdds;
use crossbeam_channel::{Receiver, Sender, bounded};
use io_uring::types::Fd;
use io_uring::{IoUring, cqueue, opcode, squeue};
use slab::Slab;
use smallvec::SmallVec;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::thread::{self, JoinHandle};

/// Changes nothing, so it may run several times.
pub type Read<R> = Box<dyn Fn() -> R + Send>;

/// The result, or the read itself: it needs too much, the disk has failed it, or no descriptor is left. Then a thread that may
/// wait has to run it.
pub type Returned<R> = Result<R, Read<R>>;

/// Reads that one core may have here.
const DEPTH: usize = 128;
/// So many reads are run before the disk gets their parts, and the core their results.
const TOGETHER: usize = 8;
/// So many reads a core tries itself in one turn. Its other clients wait for these, 10 to 20 µs each.
const HELD_MAX: usize = 4;
/// A read is given back if it needs more parts, or a longer one.
const PARTS_MAX: u8 = 8;
const PART_MAX_BYTES: usize = 256 << 10;
/// Of the kernel's queues.
pub(super) const ENTRIES: u32 = 2 * TOGETHER as u32;
pub(super) const COMPLETIONS: u32 = 2 * DEPTH as u32;
/// As user data: the doorbell was rung.
const BELL: u64 = u64::MAX;

/// A core's end of its ring. The thread ends with it.
pub struct DiskRing<R> {
    /// None ends the thread.
    reads: Sender<Option<Read<R>>>,
    outcomes: Receiver<Returned<R>>,
    bell: Doorbell,
    in_flight: usize,
    /// Those that the core tries itself, when it next takes outcomes; and how often that succeeds.
    held: Vec<Read<R>>,
    odds: CacheOdds,
    thread: Option<JoinHandle<()>>,
}

impl<R: Send + 'static> DiskRing<R> {
    /// `core`: is rung when there are outcomes.
    pub fn start(name: String, core: Doorbell) -> io::Result<DiskRing<R>> {
        let ((reads, asked), (done, outcomes), (tell, made)) =
            (bounded(DEPTH + 1), bounded(DEPTH), bounded(1));
        let bell = Doorbell::new()?;
        let ends = Ends { asked, done, bell: bell.clone(), core };
        let thread = thread::Builder::new().name(name).spawn(move || {
            // A ring belongs to the thread that has made it.
            let (worker, told) = match Worker::new(ends) {
                Ok(worker) => (Some(worker), Ok(())),
                Err(error) => (None, Err(error)),
            };
            tell.send(told).expect("`start` waits for it");
            if let Some(worker) = worker {
                worker.run().expect("the kernel takes the reads of a ring that it has made");
            }
        })?;
        made.recv().map_err(io::Error::other)??;
        let (held, odds) = Default::default();
        Ok(DiskRing { reads, outcomes, bell, in_flight: 0, held, odds, thread: Some(thread) })
    }

    pub fn has_room(&self) -> bool {
        self.in_flight < DEPTH
    }

    /// Only if it has room. It may not begin before `submit`.
    pub fn push(&mut self, read: Read<R>) {
        self.in_flight += 1;
        if self.held.len() < HELD_MAX && self.odds.are_good() {
            self.held.push(read);
        } else {
            self.hand_over(read);
        }
    }

    fn hand_over(&self, read: Read<R>) {
        assert!(
            self.reads.try_send(Some(read)).is_ok(),
            "it has room, and its thread lives as long as it does"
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
            let result = nowait::at_once(&read);
            self.odds.note(result.is_none());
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

impl<R> Drop for DiskRing<R> {
    /// Waits for the reads that are under way: they may hold a database open.
    fn drop(&mut self) {
        if let (Ok(()), Some(thread)) = (self.reads.try_send(None), self.thread.take()) {
            self.bell.ring();
            thread.join().expect("a panic ends the process");
        }
    }
}

/// The thread's ends of what it shares with the core.
struct Ends<R> {
    asked: Receiver<Option<Read<R>>>,
    done: Sender<Returned<R>>,
    bell: Doorbell,
    core: Doorbell,
}

/// A read whose part is being brought.
struct AtDisk<R> {
    read: Read<R>,
    part: Part,
    /// Parts asked for so far, this one included.
    parts: u8,
    asks_cache: bool,
}

struct Worker<R> {
    ends: Ends<R>,
    ring: IoUring,
    at_disk: Slab<AtDisk<R>>,
    /// Descriptors of queued reads, kept open until the kernel has taken them.
    files: Vec<OwnedFd>,
    /// Where all parts are read to, over each other. Nobody looks at it. Never freed: the kernel may still write there.
    sink: *mut u8,
    is_bell_watched: bool,
    /// The core has outcomes of which it may not know.
    has_news: bool,
    is_ending: bool,
    /// Of finding parts in the kernel's cache. What is found there needs no second run. But for what is not, newer
    /// kernels begin to read at once, which costs more than together with others.
    odds: CacheOdds,
}

impl<R> Worker<R> {
    fn new(ends: Ends<R>) -> io::Result<Worker<R>> {
        let ring = builder(COMPLETIONS).build(ENTRIES)?;
        let sink = vec![0; PART_MAX_BYTES].leak().as_mut_ptr();
        let (at_disk, files) = Default::default();
        Ok(Worker {
            ends,
            ring,
            at_disk,
            files,
            sink,
            is_bell_watched: false,
            has_news: false,
            is_ending: false,
            odds: CacheOdds::default(),
        })
    }

    fn run(mut self) -> io::Result<()> {
        loop {
            let mut ran = 0;
            while ran < TOGETHER && self.files.len() < TOGETHER && (self.go_on() || self.begin()) {
                ran += 1;
            }
            if std::mem::take(&mut self.has_news) {
                self.ends.core.ring();
            }
            if !self.is_bell_watched {
                let watch = opcode::PollAdd::new(Fd(self.ends.bell.raw_fd()), libc::POLLIN as u32);
                self.queue(&watch.multi(true).build().user_data(BELL));
                self.is_bell_watched = true;
            }
            if self.is_ending && self.at_disk.is_empty() {
                return Ok(());
            }
            let sleeps = ran < TOGETHER && {
                self.ends.bell.prepare_sleep();
                self.ends.asked.is_empty()
            };
            let entered = enter(&mut self.ring, if sleeps { Until::Completion } else { Until::Posted });
            self.ends.bell.wake();
            entered?;
            if self.ring.submission().is_empty() {
                self.files.clear();
            }
        }
    }

    /// Runs a read again whose part has come. False: there is none.
    fn go_on(&mut self) -> bool {
        loop {
            let Some(completion) = self.ring.completion().next() else { return false };
            if completion.user_data() == BELL {
                self.is_bell_watched = cqueue::more(completion.flags());
                continue;
            }
            let AtDisk { read, part, parts, asks_cache } =
                self.at_disk.remove(completion.user_data() as usize);
            if completion.result() < 0 {
                // The read meets the error once more, and says what it means.
                self.finish(Err(read));
            } else {
                // Parts before this one are not allowed: the read has kept them, or it is given back after `PARTS_MAX`.
                let attempted = nowait::attempt(Some(part), asks_cache, &read);
                self.settle(read, attempted, parts, asks_cache);
            }
            return true;
        }
    }

    /// Runs a new read. False: there is none.
    fn begin(&mut self) -> bool {
        let Ok(asked) = self.ends.asked.try_recv() else { return false };
        let Some(read) = asked else {
            self.is_ending = true;
            return false;
        };
        let asks_cache = self.odds.are_good();
        let attempted = nowait::attempt(None, asks_cache, &read);
        if asks_cache {
            self.odds.note(attempted.is_err());
        }
        self.settle(read, attempted, 0, asks_cache);
        true
    }

    /// Passes a result on, or has the part brought that is missing. `parts`: so many were brought before.
    fn settle(&mut self, read: Read<R>, attempted: Result<R, Refused>, parts: u8, asks_cache: bool) {
        match attempted {
            Ok(result) => self.finish(Ok(result)),
            Err(Refused { part, file: Some(file) }) if part.len <= PART_MAX_BYTES && parts < PARTS_MAX => {
                let id = self.at_disk.insert(AtDisk { read, part, parts: parts + 1, asks_cache });
                let entry = opcode::Read::new(Fd(file.as_raw_fd()), self.sink, part.len as u32);
                self.queue(&entry.offset(part.offset).build().user_data(id as u64));
                self.files.push(file);
            }
            Err(_) => self.finish(Err(read)),
        }
    }

    fn finish(&mut self, outcome: Returned<R>) {
        assert!(self.ends.done.try_send(outcome).is_ok(), "there is room for each read's outcome");
        self.has_news = true;
    }

    fn queue(&mut self, entry: &squeue::Entry) {
        // SAFETY: the only memory that entries name is `sink`, which is never freed, and no longer than it is.
        let queued = unsafe { self.ring.submission().push(entry) };
        queued.expect("the queue is longer than `files`, with the doorbell's entry");
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use super::*;
    use rustix::fs::{Advice, fadvise};
    use std::fs::File;
    use std::io::Write;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    const PAGE: usize = 4096;
    const PAGES: usize = 256;

    /// Each page is full of its number, and none is in the kernel's cache.
    fn file() -> Arc<File> {
        let mut file = tempfile::tempfile().unwrap();
        (0..PAGES).for_each(|page| file.write_all(&[page as u8; PAGE]).unwrap());
        file.sync_all().unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        fadvise(&file, 0, None, Advice::Random).unwrap();
        Arc::new(file)
    }

    /// Reads as RocksDB does. Returns the first byte.
    fn pread(file: &File, page: usize, len: usize) -> Option<u8> {
        let mut bytes = vec![0_u8; len];
        // SAFETY: `bytes` has room for it.
        let read =
            unsafe { libc::pread(file.as_raw_fd(), bytes.as_mut_ptr().cast(), len, (page * PAGE) as i64) };
        (read == len as isize).then_some(bytes[0])
    }

    /// The outcomes of all reads that it has. It is asked only after it has rung.
    fn outcomes<R: Send + 'static>(ring: &mut DiskRing<R>, core: &Doorbell) -> Vec<Returned<R>> {
        let mut all = Vec::new();
        ring.submit();
        while ring.in_flight > 0 {
            core.prepare_sleep();
            if !ring.waiting() {
                let began = Instant::now();
                core.wait(Duration::from_secs(60)).unwrap();
                assert!(began.elapsed() < Duration::from_secs(59), "nobody has rung");
            }
            core.wake();
            all.extend(ring.completed());
        }
        all
    }

    fn started<R: Send + 'static>() -> (DiskRing<R>, Doorbell) {
        let core = Doorbell::new().unwrap();
        (DiskRing::start("disk".into(), core.clone()).unwrap(), core)
    }

    #[test]
    fn as_many_reads_as_there_is_room_for_get_all_of_their_parts() {
        let (mut ring, core) = started();
        for _ in 0..5 {
            let file = file();
            for page in 0..DEPTH {
                assert!(ring.has_room());
                let file = file.clone();
                ring.push(Box::new(move || Some((pread(&file, page, PAGE)?, page))));
            }
            assert!(!ring.has_room());
            let mut read: Vec<_> = outcomes(&mut ring, &core).into_iter().flatten().flatten().collect();
            read.sort_unstable();
            assert_eq!(read, (0..DEPTH).map(|page| (page as u8, page)).collect::<Vec<_>>());
        }
    }

    #[test]
    fn the_core_reads_only_a_few_short_parts_that_the_kernel_has() {
        const EXT4_AND_XFS: [i64; 2] = [0xef53, 0x5846_5342];
        let (file, here) = (file(), thread::current().id());
        if !EXT4_AND_XFS.contains(&rustix::fs::fstatfs(&file).unwrap().f_type) {
            return println!("skipped: this file system may not tell what the kernel has");
        }
        let (mut ring, core) = started();
        let mut read_here = |pages: std::ops::Range<usize>, len: usize| {
            for page in pages {
                let file = file.clone();
                ring.push(Box::new(move || {
                    (pread(&file, page, len) == Some(page as u8), thread::current().id())
                }));
            }
            let all: Vec<_> = outcomes(&mut ring, &core).into_iter().map(|of| of.ok().unwrap()).collect();
            assert!(all.iter().all(|(is_right, _)| *is_right));
            all.iter().filter(|(_, by)| *by == here).count()
        };
        assert_eq!(read_here(0..20, PAGE), 0);
        assert_eq!(read_here(19..20, 2 * PAGE), 0, "a half is missing");
        assert_eq!(read_here(0..1, 20 * PAGE), 0);
        assert_eq!(read_here(0..20, PAGE), HELD_MAX);
    }

    #[test]
    fn a_read_that_needs_too_much_is_given_back() {
        let (mut ring, core) = started();
        let (long, endless) = (file(), file());
        // Its end is behind that of the file: the kernel's cache never has all of it.
        ring.push(Box::new(move || pread(&long, PAGES - 1, PART_MAX_BYTES + 1).is_none()));
        ring.push(Box::new(move || {
            (0..2).filter_map(|more| pread(&endless, PAGES + more, PAGE)).count() == 0
        }));
        let outcomes = outcomes(&mut ring, &core);
        assert_eq!(outcomes.len(), 2);
        for outcome in outcomes {
            assert!(outcome.expect_err("it has no result")());
        }
    }

    #[test]
    fn its_thread_keeps_nothing_when_it_is_dropped() {
        let ((mut ring, _core), file) = (started(), file());
        for page in 0..DEPTH {
            let file = file.clone();
            ring.push(Box::new(move || pread(&file, page, PAGE)));
        }
        drop(ring);
        assert_eq!(Arc::strong_count(&file), 1);
    }
}
