//! Emulates the socket ring's io_uring with epoll.
//!
//! A descriptor is in the epoll set exactly while an operation on it waits. So, as with io_uring, a socket may be
//! closed or move to another core as soon as none of its operations is in flight. Sends are tried at once, and wait
//! only if the socket is full. Sockets may stay blocking, because every call passes MSG_DONTWAIT.

use super::{Completion, Pace};
use crate::runtime::ring::buffers::RecvBuffers;
use crate::runtime::ring::op::Op;
use rustc_hash::FxHashMap;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};
use std::{io, mem, ptr};

/// Events taken with one call. The others come first with the next one.
const EVENTS_MAX: usize = 256;
/// Connections accepted from one listener in a turn.
const ACCEPTS_MAX: usize = 64;

pub struct Epoll {
    set: OwnedFd,
    /// What is in the set, by the number under which it is there.
    watched: FxHashMap<u64, Watched>,
    /// What the last call has returned.
    events: Vec<libc::epoll_event>,
    /// The next turn need not ask for events. `wait` has just done so, or the last turn has and there were none: then
    /// the core mostly goes to sleep, and so asks anyway.
    polled: bool,
    done: Vec<Completion>,
    busy_tick: Duration,
    idle_tick: Duration,
    tick_due: Option<Instant>,
    pub enters: u64,
}

/// A descriptor and the operations that wait for it.
#[derive(Clone, Copy)]
struct Watched {
    fd: RawFd,
    /// An accept or a receive.
    input: Option<Op>,
    send: Option<Op>,
}

impl Watched {
    fn place(&mut self, op: Op) -> &mut Option<Op> {
        if matches!(op, Op::Send(_)) { &mut self.send } else { &mut self.input }
    }

    fn events(&self) -> i32 {
        let input = match self.input {
            // The cores may have a Unix socket in common: one of them is woken, not all.
            Some(Op::Accept(_)) => libc::EPOLLIN | libc::EPOLLEXCLUSIVE,
            Some(_) => libc::EPOLLIN,
            None => 0,
        };
        if self.send.is_some() { input | libc::EPOLLOUT } else { input }
    }
}

/// A socket has one place in the set, whatever waits for it.
fn number(op: Op) -> u64 {
    match op {
        Op::Send(socket) => Op::Receive(socket).user_data(),
        op => op.user_data(),
    }
}

impl Epoll {
    pub fn new(busy_tick: Duration, idle_tick: Duration) -> io::Result<Epoll> {
        // SAFETY: epoll_create1 takes no pointers, and a descriptor it returns is new and ours alone.
        let set = unsafe {
            let fd = libc::epoll_create1(libc::EPOLL_CLOEXEC);
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(fd)
        };
        Ok(Epoll {
            set,
            watched: FxHashMap::default(),
            events: Vec::new(),
            polled: false,
            done: Vec::new(),
            busy_tick,
            idle_tick,
            tick_due: None,
            enters: 0,
        })
    }

    pub fn accept(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        self.begin(fd, op);
        Ok(())
    }

    pub fn receive(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        self.begin(fd, op);
        Ok(())
    }

    /// Sends what the socket takes. If it takes nothing, completes with EAGAIN as soon as it does.
    pub fn send(&mut self, fd: RawFd, bytes: &[u8], op: Op) -> io::Result<()> {
        // What was sent is told in 31 bits.
        let len = bytes.len().min(1 << 30);
        let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
        // SAFETY: `bytes` is borrowed and has at least `len` bytes, and the kernel keeps nothing of it.
        match outcome(unsafe { libc::send(fd, bytes.as_ptr().cast(), len, flags) }) {
            result if result == -libc::EAGAIN => self.begin(fd, op),
            result => self.complete(op, result),
        }
        Ok(())
    }

    pub fn cancel(&mut self, target: Op) -> io::Result<()> {
        // What does not wait has completed already.
        if self.watched.get_mut(&number(target)).is_some_and(|watched| watched.place(target).is_some()) {
            self.end(target, -libc::ECANCELED)?;
        }
        Ok(())
    }

    pub fn cancel_everything(&mut self) -> io::Result<()> {
        let waiting: Vec<Op> =
            self.watched.values().flat_map(|watched| [watched.input, watched.send]).flatten().collect();
        waiting.into_iter().try_for_each(|op| self.cancel(op))
    }

    /// The eventfd is never read, so only a change of it may count as an event. It is not in `watched`, because all it
    /// has to do is end a `wait`.
    pub fn watch(&mut self, eventfd: RawFd, op: Op) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, eventfd, libc::EPOLLIN | libc::EPOLLET, op.user_data())
    }

    /// There is one tick at a time: the last call holds.
    pub fn tick(&mut self, pace: Pace) -> io::Result<()> {
        let after = if pace == Pace::Busy { self.busy_tick } else { self.idle_tick };
        self.tick_due = Some(Instant::now() + after);
        Ok(())
    }

    pub fn enter(&mut self, buffers: &mut RecvBuffers) -> io::Result<()> {
        if !mem::take(&mut self.polled) {
            // No more than can be received: otherwise, under load, the first sockets would always get the buffers.
            self.poll(Duration::ZERO, usize::from(buffers.free()).clamp(1, EVENTS_MAX))?;
            self.polled = self.events.is_empty();
        }
        let mut events = mem::take(&mut self.events);
        for event in events.drain(..) {
            // An operation may have been cancelled since then.
            if let Some(watched) = self.watched.get(&{ event.u64 }) {
                self.happened(*watched, event.events as i32, buffers)?;
            }
        }
        self.events = events;
        if self.tick_due.is_some_and(|due| due <= Instant::now()) {
            self.tick_due = None;
            self.complete(Op::Tick, -libc::ETIME);
        }
        Ok(())
    }

    pub fn wait(&mut self, limit: Duration) -> io::Result<()> {
        if !self.done.is_empty() {
            return Ok(());
        }
        let until_tick = self.tick_due.map_or(limit, |due| due.saturating_duration_since(Instant::now()));
        self.poll(limit.min(until_tick), EVENTS_MAX)?;
        self.polled = true;
        Ok(())
    }

    pub fn drain(&mut self, into: &mut Vec<Completion>) {
        into.append(&mut self.done);
    }

    /// Takes up to `most` events, and waits for the first one for at most `limit`.
    fn poll(&mut self, limit: Duration, most: usize) -> io::Result<()> {
        self.enters += 1;
        // Rounded up: a core that wakes shortly before its tick would have to sleep again.
        let millis = limit.as_nanos().div_ceil(1_000_000).min(i32::MAX as u128) as i32;
        self.events.clear();
        self.events.reserve(most);
        let place = self.events.as_mut_ptr();
        // SAFETY: the vector has capacity for this many events.
        let found = unsafe { libc::epoll_wait(self.set.as_raw_fd(), place, most as i32, millis) };
        match outcome(found as isize) {
            // SAFETY: the kernel has written this many.
            found if found >= 0 => unsafe { self.events.set_len(found as usize) },
            error if error == -libc::EINTR => {}
            error => return Err(io::Error::from_raw_os_error(-error)),
        }
        Ok(())
    }

    fn happened(&mut self, watched: Watched, events: i32, buffers: &mut RecvBuffers) -> io::Result<()> {
        // The next call on a broken connection says what is wrong.
        let broken = events & (libc::EPOLLERR | libc::EPOLLHUP) != 0;
        if let Some(op) = watched.input
            && (broken || events & libc::EPOLLIN != 0)
        {
            match op {
                Op::Accept(_) => self.accept_now(watched.fd, op)?,
                _ => self.receive_now(watched.fd, op, buffers)?,
            }
        }
        if let Some(op) = watched.send
            && (broken || events & libc::EPOLLOUT != 0)
        {
            self.end(op, -libc::EAGAIN)?;
        }
        Ok(())
    }

    fn accept_now(&mut self, fd: RawFd, op: Op) -> io::Result<()> {
        for _ in 0..ACCEPTS_MAX {
            // SAFETY: without a place for the peer's address, the call writes nothing.
            let accepted = unsafe { libc::accept4(fd, ptr::null_mut(), ptr::null_mut(), libc::SOCK_CLOEXEC) };
            match outcome(accepted as isize) {
                result if result >= 0 => {
                    self.done.push(Completion { op, result, more: true, buffer: None });
                }
                result if -result == libc::EAGAIN => break,
                result => return self.end(op, result),
            }
        }
        Ok(())
    }

    fn receive_now(&mut self, fd: RawFd, op: Op, buffers: &mut RecvBuffers) -> io::Result<()> {
        let receive = |place: &mut [u8]| {
            // SAFETY: the place is borrowed, and the kernel writes no more than its length.
            outcome(unsafe { libc::recv(fd, place.as_mut_ptr().cast(), place.len(), libc::MSG_DONTWAIT) })
        };
        match buffers.fill(receive) {
            Some((buffer, result)) if result > 0 => {
                self.done.push(Completion { op, result, more: true, buffer: Some(buffer) });
                Ok(())
            }
            Some((_, result)) if !matches!(-result, libc::EAGAIN | libc::EINTR) => self.end(op, result),
            // Also if no buffer is free: the bytes are still there, so the next call tells of them again.
            _ => Ok(()),
        }
    }

    /// Lets an operation wait for its descriptor.
    fn begin(&mut self, fd: RawFd, op: Op) {
        let known = self.watched.get(&number(op)).copied();
        let mut watched = known.unwrap_or(Watched { fd, input: None, send: None });
        *watched.place(op) = Some(op);
        let change = if known.is_some() { libc::EPOLL_CTL_MOD } else { libc::EPOLL_CTL_ADD };
        match self.control(change, fd, watched.events(), number(op)) {
            Ok(()) => drop(self.watched.insert(number(op), watched)),
            // For instance, a user may have only this many descriptors in such sets.
            Err(error) => self.complete(op, -error.raw_os_error().unwrap_or(libc::EIO)),
        }
    }

    /// Ends an operation that waits.
    fn end(&mut self, op: Op, result: i32) -> io::Result<()> {
        let mut watched = self.watched.remove(&number(op)).expect("the callers have seen it there");
        *watched.place(op) = None;
        if watched.events() == 0 {
            self.control(libc::EPOLL_CTL_DEL, watched.fd, 0, 0)?;
        } else {
            self.control(libc::EPOLL_CTL_MOD, watched.fd, watched.events(), number(op))?;
            self.watched.insert(number(op), watched);
        }
        self.complete(op, result);
        Ok(())
    }

    fn complete(&mut self, op: Op, result: i32) {
        self.done.push(Completion { op, result, more: false, buffer: None });
    }

    fn control(&self, change: i32, fd: RawFd, events: i32, number: u64) -> io::Result<()> {
        let mut event = libc::epoll_event { events: events as u32, u64: number };
        // SAFETY: the event lives on this stack frame, and the kernel only reads it.
        match unsafe { libc::epoll_ctl(self.set.as_raw_fd(), change, fd, &raw mut event) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// What a system call has returned, or the negative number of its error. To be called right behind it.
fn outcome(returned: isize) -> i32 {
    match i32::try_from(returned) {
        Ok(result) if result >= 0 => result,
        _ => -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO),
    }
}
