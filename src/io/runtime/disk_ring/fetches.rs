//! The disk ring's io_uring: fetches ranges of files, and joins those that lie close together into one request.

use super::buffer::Buffer;
use super::files::Descriptor;
use crate::runtime::doorbell::Doorbell;
use crate::runtime::enter::{Until, builder, enter};
use crate::runtime::nowait::Part;
use io_uring::types::{Fd, Timespec};
use io_uring::{IoUring, opcode, squeue};
use slab::Slab;
use smallvec::{SmallVec, smallvec};
use std::io;
use std::ops::Range;

/// The lengths of the kernel's queues.
pub(in crate::runtime) const ENTRIES: u32 = 32;
pub(in crate::runtime) const COMPLETIONS: u32 = 256;
/// Ranges are joined across a gap of this size: reading it costs less than another request.
const GAP_MAX_BYTES: u64 = 8 << 10;
const JOINED_MAX_BYTES: u64 = 128 << 10;
/// The user data of the timer.
const TIMER: u64 = u64::MAX;
static SECOND: Timespec = Timespec::new().sec(1);

/// A range of a file, and the reads that wait for it.
struct Request {
    from: Descriptor,
    range: Range<u64>,
    reads: SmallVec<[usize; 2]>,
}

/// What has arrived of a file. It is less than was asked for if the file ends earlier, and empty after an error.
pub(super) struct Fetched {
    pub from: Descriptor,
    offset: u64,
    buffer: Buffer,
}

impl Fetched {
    pub fn part(&self) -> Part {
        Part { offset: self.offset, len: self.buffer.filled().len() }
    }

    pub fn bytes_of(&self, part: Part) -> Option<&[u8]> {
        let start = usize::try_from(part.offset.checked_sub(self.offset)?).ok()?;
        self.buffer.filled().get(start..)?.get(..part.len)
    }
}

pub(super) enum Event {
    Arrived { fetched: Fetched, reads: SmallVec<[usize; 2]>, errno: Option<i32> },
    SecondPassed,
}

pub(super) struct Fetches {
    ring: IoUring,
    /// The ring belongs to the thread that enables it.
    is_enabled: bool,
    requested: Vec<Request>,
    in_flight: Slab<(Request, Buffer)>,
    is_timer_set: bool,
}

impl Fetches {
    /// The kernel rings `bell` when there are events.
    pub fn new(bell: &Doorbell) -> io::Result<Fetches> {
        let ring = builder(COMPLETIONS).setup_r_disabled().build(ENTRIES)?;
        ring.submitter().register_eventfd(bell.raw_fd())?;
        let (requested, in_flight) = Default::default();
        Ok(Fetches { ring, is_enabled: false, requested, in_flight, is_timer_set: false })
    }

    /// Asks for a range on behalf of a read, which gets one event for it. Nothing begins before `submit`.
    pub fn request(&mut self, read: usize, from: Descriptor, range: Range<u64>) {
        let range = range.start - range.start % from.align..range.end.next_multiple_of(from.align);
        self.requested.push(Request { from, range, reads: smallvec![read] });
    }

    /// Hands the requests to the kernel. With `timer`, `Event::SecondPassed` follows.
    pub fn submit(&mut self, timer: bool) -> io::Result<()> {
        self.requested.sort_unstable_by_key(|request| (request.from, request.range.start));
        self.requested.dedup_by(|next, last| {
            let end = last.range.end.max(next.range.end);
            let joins = last.from == next.from
                && next.range.start <= last.range.end + GAP_MAX_BYTES
                && end - last.range.start <= JOINED_MAX_BYTES;
            if joins {
                last.range.end = end;
                last.reads.append(&mut next.reads);
            }
            joins
        });
        while !self.requested.is_empty() && self.has_room()? {
            let request = self.requested.pop().expect("it is not empty");
            let len = (request.range.end - request.range.start) as usize;
            let mut buffer = Buffer::with_capacity(len);
            let read = opcode::Read::new(Fd(request.from.fd), buffer.target(), len as u32);
            let entry = read.offset(request.range.start).build();
            let id = self.in_flight.insert((request, buffer));
            self.queue(&entry.user_data(id as u64));
        }
        if timer && !self.is_timer_set && self.has_room()? {
            self.queue(&opcode::Timeout::new(&raw const SECOND).build().user_data(TIMER));
            self.is_timer_set = true;
        }
        if self.ring.submission().is_empty() { Ok(()) } else { self.enter(Until::Submitted) }
    }

    /// Whether `submit` or `next` has work that the doorbell may not announce. The kernel rings only once for what it
    /// has not posted yet, and one call may post only a part of that.
    pub fn has_work(&mut self) -> bool {
        let has_unsubmitted = !self.requested.is_empty() || !self.ring.submission().is_empty();
        let has_posted = !self.ring.completion().is_empty();
        has_unsubmitted || has_posted || self.has_unposted()
    }

    pub fn next(&mut self) -> io::Result<Option<Event>> {
        if self.ring.completion().is_empty() && self.has_unposted() {
            self.enter(Until::Posted)?;
        }
        let Some(completion) = self.ring.completion().next() else { return Ok(None) };
        if completion.user_data() == TIMER {
            self.is_timer_set = false;
            return Ok(Some(Event::SecondPassed));
        }
        let (Request { from, range, reads }, mut buffer) =
            self.in_flight.remove(completion.user_data() as usize);
        let result = completion.result();
        // SAFETY: the kernel has finished this read, and has written as many bytes as it says.
        unsafe { buffer.set_filled(result.max(0) as usize) };
        let fetched = Fetched { from, offset: range.start, buffer };
        Ok(Some(Event::Arrived { fetched, reads, errno: (result < 0).then_some(-result) }))
    }

    fn has_unposted(&mut self) -> bool {
        let queue = self.ring.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    /// Makes room for an entry. The kernel may take none while it is short of memory.
    fn has_room(&mut self) -> io::Result<bool> {
        if self.ring.submission().is_full() {
            self.enter(Until::Submitted)?;
        }
        Ok(!self.ring.submission().is_full())
    }

    fn enter(&mut self, until: Until) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_enabled, true) {
            self.ring.submitter().register_enable_rings()?;
        }
        enter(&mut self.ring, until)
    }

    fn queue(&mut self, entry: &squeue::Entry) {
        // SAFETY: entries name only `SECOND` and the buffers of `in_flight`, which are neither read nor freed before
        // their completion has come.
        let queued = unsafe { self.ring.submission().push(entry) };
        queued.expect("the caller has made room");
    }
}

impl Drop for Fetches {
    /// The kernel may still write to these buffers.
    fn drop(&mut self) {
        self.in_flight.drain().for_each(|(_, buffer)| std::mem::forget(buffer));
    }
}
