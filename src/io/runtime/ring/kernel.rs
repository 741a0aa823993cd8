//! The kernel interface of the socket ring: io_uring, or epoll on hosts that do not allow it.
//!
//! Both backends take the same operations and return the same completions. Neither knows the state of sockets.

mod epoll;
mod uring;

use super::buffers::RecvBuffers;
use super::op::Op;
use epoll::Epoll;
use std::io;
use std::os::fd::RawFd;
use std::time::Duration;
use uring::Uring;

pub(super) use uring::ring_bytes;
pub(in crate::runtime) use uring::{PROBE_ENTRIES, probe, queue_bytes};

/// How a core waits for its sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    Uring,
    Epoll,
}

/// What has come of an operation.
#[derive(Clone, Copy)]
pub(super) struct Completion {
    pub op: Op,
    /// As system calls return it: an error is its negative number.
    pub result: i32,
    /// The operation goes on, and more completions follow.
    pub more: bool,
    /// Where received bytes are.
    pub buffer: Option<u16>,
}

/// How soon the next tick is due.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Busy,
    Idle,
}

pub(super) enum Kernel {
    Uring(Uring),
    Epoll(Epoll),
}

/// Calls the same method of whichever there is.
macro_rules! either {
    ($self:ident, $kernel:ident => $call:expr) => {
        match $self {
            Kernel::Uring($kernel) => $call,
            Kernel::Epoll($kernel) => $call,
        }
    };
}

impl Kernel {
    pub fn new(on: Backend, entries: u32, busy_tick: Duration, idle_tick: Duration) -> io::Result<Kernel> {
        match on {
            Backend::Uring => Uring::new(entries, busy_tick, idle_tick).map(Kernel::Uring),
            Backend::Epoll => Epoll::new(busy_tick, idle_tick).map(Kernel::Epoll),
        }
    }

    /// Lends the receive buffers to the kernel.
    ///
    /// # Safety
    /// Their memory must stay mapped until `take_buffers_back` has succeeded.
    pub unsafe fn lend_buffers(&self, buffers: &RecvBuffers) -> io::Result<()> {
        match self {
            // SAFETY: the same as this function's.
            Kernel::Uring(uring) => unsafe { uring.lend_buffers(buffers) },
            Kernel::Epoll(_) => Ok(()),
        }
    }

    /// No receive may be in flight.
    pub fn take_buffers_back(&self) -> io::Result<()> {
        match self {
            Kernel::Uring(uring) => uring.take_buffers_back(),
            Kernel::Epoll(_) => Ok(()),
        }
    }

    /// Whether listeners must return an error instead of waiting for a connection.
    pub fn wants_nonblocking_listeners(&self) -> bool {
        matches!(self, Kernel::Epoll(_))
    }

    pub fn accept(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        either!(self, kernel => kernel.accept(fd, op))
    }

    pub fn receive(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        either!(self, kernel => kernel.receive(fd, op))
    }

    /// Makes new receives fill one buffer in a turn, as they always do with epoll. Returns whether those in flight may
    /// fill more.
    pub fn receive_once(&mut self, on: bool) -> bool {
        match self {
            Kernel::Uring(uring) => !std::mem::replace(&mut uring.receives_once, on) && on,
            Kernel::Epoll(_) => false,
        }
    }

    /// # Safety
    /// `bytes` must stay where they are, unchanged, until the completion of `op` has come.
    pub unsafe fn send(&mut self, fd: RawFd, bytes: &[u8], op: Op) -> io::Result<()> {
        match self {
            // SAFETY: the same as this function's.
            Kernel::Uring(uring) => unsafe { uring.send(fd, bytes, op) },
            Kernel::Epoll(epoll) => epoll.send(fd, bytes, op),
        }
    }

    /// Requests the cancellation of `target`, which completes as cancelled, or normally if it was faster.
    pub fn cancel(&mut self, target: Op, op: Op) -> io::Result<()> {
        match self {
            Kernel::Uring(uring) => uring.cancel(target, op),
            Kernel::Epoll(epoll) => epoll.cancel(target),
        }
    }

    pub fn cancel_everything(&mut self) -> io::Result<()> {
        either!(self, kernel => kernel.cancel_everything())
    }

    /// Has every write to an eventfd end a `wait`.
    pub fn watch(&mut self, eventfd: RawFd, op: Op) -> io::Result<()> {
        either!(self, kernel => kernel.watch(eventfd, op))
    }

    pub fn tick(&mut self, pace: Pace) -> io::Result<()> {
        either!(self, kernel => kernel.tick(pace))
    }

    /// Reschedules the pending tick, if it has not fired yet.
    pub fn move_tick(&mut self, pace: Pace) -> io::Result<()> {
        match self {
            Kernel::Uring(uring) => uring.move_tick(pace),
            Kernel::Epoll(epoll) => epoll.tick(pace),
        }
    }

    /// Does what was asked for since the last turn, as far as it can be done at once.
    pub fn enter(&mut self, buffers: &mut RecvBuffers) -> io::Result<()> {
        match self {
            Kernel::Uring(uring) => uring.enter(),
            Kernel::Epoll(epoll) => epoll.enter(buffers),
        }
    }

    /// Blocks until something completes, for at most `limit`.
    pub fn wait(&mut self, limit: Duration) -> io::Result<()> {
        either!(self, kernel => kernel.wait(limit))
    }

    pub fn drain(&mut self, into: &mut Vec<Completion>) {
        either!(self, kernel => kernel.drain(into));
    }

    /// System calls of turns and sleeps.
    pub fn enters(&self) -> u64 {
        either!(self, kernel => kernel.enters)
    }
}
