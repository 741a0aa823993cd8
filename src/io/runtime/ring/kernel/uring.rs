//! The io_uring: takes entries, returns completions, with one system call for both.
//!
//! This module does not know sockets or their state.

use super::{Completion, Pace};
use crate::runtime::enter::{Until, builder, enter, ignore_transient};
use crate::runtime::ring::buffers::{RecvBuffers, in_pages};
use crate::runtime::ring::op::Op;
use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

/// The one group of provided receive buffers of a ring.
const BUFFER_GROUP: u16 = 0;

pub struct Uring {
    uring: IoUring,
    /// Entries that did not fit the submission queue even after a submit. Bounded by the number of operations in
    /// flight: a few per socket.
    waiting: VecDeque<squeue::Entry>,
    /// Boxed, because the kernel reads them when an entry is submitted, and `Uring` may have moved by then.
    ticks: Box<Ticks>,
    pub enters: u64,
    /// New receives end after one buffer.
    pub receives_once: bool,
}

struct Ticks {
    busy: Timespec,
    idle: Timespec,
}

/// Completion queues are longer, because one entry may bring many completions: accepts and receives are multishot.
const COMPLETIONS_PER_ENTRY: u32 = 4;

/// Length of the ring by which the host is checked.
pub const PROBE_ENTRIES: u32 = 8;

/// Checks whether this host allows such a ring.
pub fn probe() -> io::Result<()> {
    build(PROBE_ENTRIES).map(drop)
}

/// Creates a ring with the flags that the sockets need.
fn build(entries: u32) -> io::Result<IoUring> {
    builder(entries.saturating_mul(COMPLETIONS_PER_ENTRY)).build(entries)
}

/// Memory of the ring that `build` makes.
pub fn ring_bytes(entries: u32) -> u64 {
    queue_bytes(entries, entries * COMPLETIONS_PER_ENTRY)
}

/// Memory of a ring with queues of these lengths, which must be powers of two. The kernel allocates two areas of whole
/// pages: one has a head, the completions and the order of the entries, the other the entries.
pub fn queue_bytes(entries: u32, completions: u32) -> u64 {
    const HEAD_BYTES: u64 = 64;
    let (entries, completions) = (u64::from(entries), u64::from(completions));
    in_pages(HEAD_BYTES + 16 * completions + 4 * entries) + in_pages(64 * entries)
}

impl Uring {
    pub fn new(entries: u32, busy_tick: Duration, idle_tick: Duration) -> io::Result<Uring> {
        Ok(Uring {
            uring: build(entries)?,
            waiting: VecDeque::new(),
            ticks: Box::new(Ticks { busy: busy_tick.into(), idle: idle_tick.into() }),
            enters: 0,
            receives_once: false,
        })
    }

    /// # Safety
    /// The memory of the buffers must stay mapped until `take_buffers_back` has succeeded.
    pub unsafe fn lend_buffers(&self, buffers: &RecvBuffers) -> io::Result<()> {
        let (list, count) = buffers.list();
        // SAFETY: the list is page-aligned and has `count` entries; the caller vouches for the rest. If this fails, the
        // kernel has kept nothing of it.
        unsafe { self.uring.submitter().register_buf_ring_with_flags(list, count, BUFFER_GROUP, 0) }
    }

    pub fn take_buffers_back(&self) -> io::Result<()> {
        self.uring.submitter().unregister_buf_ring(BUFFER_GROUP)
    }

    pub fn accept(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        self.push(opcode::AcceptMulti::new(Fd(fd)).flags(libc::SOCK_CLOEXEC).build(), op)
    }

    pub fn receive(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        if self.receives_once {
            let receive = opcode::Recv::new(Fd(fd), std::ptr::null_mut(), 0).buf_group(BUFFER_GROUP);
            return self.push(receive.build().flags(squeue::Flags::BUFFER_SELECT), op);
        }
        self.push(opcode::RecvMulti::new(Fd(fd), BUFFER_GROUP).build(), op)
    }

    /// # Safety
    /// `bytes` must stay where they are, unchanged, until the completion of `op` has come.
    pub unsafe fn send(&mut self, fd: RawFd, bytes: &[u8], op: Op) -> io::Result<()> {
        // The rest of a longer buffer is sent like the rest after a short send.
        let len = u32::try_from(bytes.len()).unwrap_or(1 << 30);
        let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        self.push(opcode::Send::new(Fd(fd), bytes.as_ptr(), len).flags(flags).build(), op)
    }

    pub fn cancel(&mut self, target: Op, op: Op) -> io::Result<()> {
        self.push(opcode::AsyncCancel::new(target.user_data()).build(), op)
    }

    pub fn cancel_everything(&mut self) -> io::Result<()> {
        self.push(opcode::AsyncCancel2::new(CancelBuilder::any()).build(), Op::CancelEverything)
    }

    /// Completes once for every write to the eventfd.
    pub fn watch(&mut self, eventfd: RawFd, op: Op) -> io::Result<()> {
        self.push(opcode::PollAdd::new(Fd(eventfd), libc::POLLIN as u32).multi(true).build(), op)
    }

    pub fn tick(&mut self, pace: Pace) -> io::Result<()> {
        let after = self.after(pace);
        self.push(opcode::Timeout::new(after).build(), Op::Tick)
    }

    pub fn move_tick(&mut self, pace: Pace) -> io::Result<()> {
        let after = self.after(pace);
        self.push(opcode::TimeoutUpdate::new(Op::Tick.user_data(), after).build(), Op::MoveTick)
    }

    fn after(&self, pace: Pace) -> *const Timespec {
        match pace {
            Pace::Busy => &self.ticks.busy,
            Pace::Idle => &self.ticks.idle,
        }
    }

    fn push(&mut self, entry: squeue::Entry, op: Op) -> io::Result<()> {
        let entry = entry.user_data(op.user_data());
        if self.waiting.is_empty()
            && (self.try_push(&entry) || {
                self.system_call(Until::Submitted)?;
                self.try_push(&entry)
            })
        {
            return Ok(());
        }
        self.waiting.push_back(entry);
        Ok(())
    }

    fn try_push(&mut self, entry: &squeue::Entry) -> bool {
        // SAFETY: every entry is made by the functions above. Descriptors are only numbers to the kernel; the
        // timespecs are boxed and live as long as the ring; sent bytes are vouched for by the caller of
        // `send`; received bytes go to the registered buffers, which outlive the ring's use (`buffers.rs`).
        unsafe { self.uring.submission().push(entry).is_ok() }
    }

    /// Submits the queued entries and runs the work that the kernel has deferred to this thread: the one
    /// system call of a turn. Without either, no call is made.
    pub fn enter(&mut self) -> io::Result<()> {
        while let Some(entry) = self.waiting.pop_front() {
            if !self.try_push(&entry) {
                self.waiting.push_front(entry);
                break;
            }
        }
        let queue = self.uring.submission();
        if queue.is_empty() && !queue.taskrun() && !queue.cq_overflow() {
            return Ok(());
        }
        drop(queue);
        self.system_call(Until::Posted)
    }

    fn system_call(&mut self, until: Until) -> io::Result<()> {
        self.enters += 1;
        enter(&mut self.uring, until)
    }

    /// Submits the queued entries and blocks until something completes, for at most `limit`.
    pub fn wait(&mut self, limit: Duration) -> io::Result<()> {
        self.enters += 1;
        let limit = Timespec::from(limit);
        ignore_transient(self.uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&limit)))
    }

    pub fn drain(&mut self, into: &mut Vec<Completion>) {
        into.extend(self.uring.completion().map(|entry: cqueue::Entry| Completion {
            op: Op::from_user_data(entry.user_data()),
            result: entry.result(),
            more: cqueue::more(entry.flags()),
            buffer: cqueue::buffer_select(entry.flags()),
        }));
    }
}
