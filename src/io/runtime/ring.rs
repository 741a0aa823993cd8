//! The socket ring: all sockets of a core on one io_uring, driven in turns. Where a host has none for us, epoll does the
//! same (`Backend`).
//!
//! A turn submits the queued operations and collects the completions with one system call. The core repeats
//! turns while they find work. When one finds nothing, the owner may sleep:
//!
//! 1. `prepare_sleep()`: from now on, doorbells write to an eventfd that the ring watches.
//! 2. The owner checks its lanes, pools and queues once more. If there is work, it calls `cancel_sleep()` and
//!    makes another turn.
//! 3. `sleep()` blocks in the ring until something completes, at the latest until the next tick.
//!
//! A core sleeps here and not in glommio's reactor, and never yields to it: glommio 0.9 can go to sleep with
//! a task queued, and then nothing wakes it (seen about once in a million turns under load).
//!
//! This module does not know what the bytes mean. A ring is created, used and dropped on one thread.

mod buffers;
mod kernel;
mod limits;
mod op;
mod options;
mod socket;
#[cfg(test)]
mod tests;

pub use buffers::RecvBuf;
pub use kernel::Backend;
pub use limits::RingLimits;
pub use options::SendQueue;

use super::doorbell::Doorbell;
use buffers::RecvBuffers;
use haypile_base::limits::pacing::SMALL_REQUEST_BYTES;
use kernel::{Completion, Kernel, Pace};
use op::Op;
use socket::{Phase, Receive, Socket, Sockets};
use std::collections::VecDeque;
use std::io;
use std::marker::PhantomData;
use std::mem;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::time::{Duration, Instant};

pub(super) use kernel::{PROBE_ENTRIES, probe, queue_bytes};

/// Identifies a socket of one ring while it is open there. Never reused, so a stale id is simply unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SocketId(u64);

impl SocketId {
    /// For a socket that is in no ring yet.
    pub const NOWHERE: SocketId = SocketId(u64::MAX);
}

/// A listener of one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ListenerId(u32);

/// What has happened on the ring's sockets.
#[derive(Debug)]
pub enum RingEvent {
    Accepted {
        listener: ListenerId,
        socket: SocketId,
    },
    /// Accepting failed, for instance for want of descriptors. It is tried again at the next tick.
    AcceptFailed {
        listener: ListenerId,
        error: io::Error,
    },
    /// Bytes were received: read them with `bytes`, then return the buffer with `recycle`.
    Received {
        socket: SocketId,
        data: RecvBuf,
    },
    /// A `send` is complete. Returns its buffer for reuse.
    Sent {
        socket: SocketId,
        buf: Vec<u8>,
    },
    /// Without an error: the peer has closed its side; data being sent still goes out. With an error: the
    /// connection is broken, and no `Sent` follows for an unfinished send. Each comes at most once, the one
    /// with the error last. The owner must call `close`.
    Closed {
        socket: SocketId,
        error: Option<io::Error>,
    },
    /// Completes a `detach`: no operation of the socket is in flight, and its id is unknown from now on.
    Detached {
        socket: SocketId,
        fd: OwnedFd,
    },
    Tick,
}

/// Counters since the ring was created; `sockets` and `lent_buffers` are current numbers.
#[derive(Clone, Copy, Debug, Default)]
pub struct RingStats {
    /// System calls of turns and sleeps.
    pub enters: u64,
    pub sleeps: u64,
    pub accepts: u64,
    pub accept_errors: u64,
    pub recvs: u64,
    pub recv_bytes: u64,
    pub sends: u64,
    pub sent_bytes: u64,
    /// Receives that ended because no buffer was free.
    pub starved: u64,
    pub sockets: usize,
    pub lent_buffers: u16,
}

struct Listener {
    /// Owns the descriptor, also of one that is not TCP.
    socket: TcpListener,
    accepting: bool,
    stopped: bool,
}

/// The sockets of one core.
pub struct SocketRing {
    kernel: Kernel,
    buffers: RecvBuffers,
    sockets: Sockets,
    /// Indexes are not reused: there are few listeners, all opened at the start.
    listeners: Vec<Option<Listener>>,
    /// Sockets that wait for a free receive buffer. Each is in the queue at most once; ids may be stale.
    starved: VecDeque<SocketId>,
    /// Sockets that had nothing in flight when they were to be detached.
    detached: Vec<SocketId>,
    doorbell: Doorbell,
    completions: Vec<Completion>,
    pace: Pace,
    busy_since_tick: bool,
    stats: RingStats,
    /// The kernel accepts operations only from the thread that created the ring.
    not_send: PhantomData<*const ()>,
}

impl SocketRing {
    /// Creates a ring for the calling thread.
    pub fn new(on: Backend, limits: RingLimits) -> io::Result<SocketRing> {
        let ms = |ms: u32| Duration::from_millis(u64::from(ms.max(1)));
        let doorbell = Doorbell::new()?;
        let (tick, idle_tick) = (ms(limits.tick_ms), ms(limits.idle_tick_ms));
        let mut kernel = Kernel::new(on, limits.entries, tick, idle_tick)?;
        let mut buffers = RecvBuffers::new(limits.recv_buffers, limits.recv_buffer_bytes)?;
        // SAFETY: they are unmapped only when the kernel has not taken them, here, or has given them back, in `shut_down`.
        unsafe { kernel.lend_buffers(&buffers).inspect_err(|_| buffers.unmap())? };
        kernel.tick(Pace::Busy)?;
        kernel.watch(doorbell.raw_fd(), Op::Doorbell)?;
        Ok(SocketRing {
            kernel,
            buffers,
            sockets: Sockets::default(),
            listeners: Vec::new(),
            starved: VecDeque::new(),
            detached: Vec::new(),
            doorbell,
            completions: Vec::new(),
            pace: Pace::Busy,
            busy_since_tick: true,
            stats: RingStats::default(),
            not_send: PhantomData,
        })
    }

    /// Accepts from `listener` until `stop_listening`.
    pub fn listen(&mut self, listener: impl Into<OwnedFd>) -> io::Result<ListenerId> {
        let listener = TcpListener::from(listener.into());
        listener.set_nonblocking(self.kernel.wants_nonblocking_listeners())?;
        let index = self.listeners.len() as u32;
        self.kernel.accept(listener.as_raw_fd(), Op::Accept(index))?;
        self.listeners.push(Some(Listener { socket: listener, accepting: true, stopped: false }));
        Ok(ListenerId(index))
    }

    /// Stops accepting and closes the listener. Connections accepted before the kernel has handled this are
    /// closed.
    pub fn stop_listening(&mut self, id: ListenerId) -> io::Result<()> {
        let Some(listener) = self.listeners.get_mut(id.0 as usize).and_then(Option::as_mut) else {
            return Ok(());
        };
        listener.stopped = true;
        if listener.accepting {
            return self.kernel.cancel(Op::Accept(id.0), Op::CancelAccept);
        }
        self.listeners[id.0 as usize] = None;
        Ok(())
    }

    pub fn stop_all_listening(&mut self) -> io::Result<()> {
        (0..self.listeners.len() as u32).try_for_each(|index| self.stop_listening(ListenerId(index)))
    }

    /// Takes over a connected stream socket and starts receiving from it.
    pub fn adopt(&mut self, fd: OwnedFd) -> io::Result<SocketId> {
        self.start(Socket::new(fd)?)
    }

    fn start(&mut self, socket: Socket) -> io::Result<SocketId> {
        let id = self.sockets.insert(socket);
        self.receive_if_wanted(id)?;
        Ok(id)
    }

    pub fn peer_addr(&self, id: SocketId) -> io::Result<SocketAddr> {
        self.known(id)?.stream.peer_addr()
    }

    pub fn local_addr(&self, id: SocketId) -> io::Result<SocketAddr> {
        self.known(id)?.stream.local_addr()
    }

    /// Enables TCP keepalive: probes the peer after `idle_secs` seconds of silence and gives up after about
    /// twice that time. 0 disables it.
    pub fn set_keepalive(&self, id: SocketId, idle_secs: u32) -> io::Result<()> {
        options::set_keepalive(&self.known(id)?.stream, Duration::from_secs(u64::from(idle_secs)))
    }

    /// How long the peer may leave data unacknowledged, or its window closed. With None, closing the socket drops
    /// what is unsent, which could otherwise arrive minutes later.
    pub fn set_user_timeout(&self, id: SocketId, timeout: Option<Duration>) -> io::Result<()> {
        let socket = socket2::SockRef::from(&self.known(id)?.stream);
        socket.set_linger(timeout.is_none().then_some(Duration::ZERO))?;
        socket.set_tcp_user_timeout(timeout)
    }

    pub fn send_queue(&self, id: SocketId) -> io::Result<SendQueue> {
        options::send_queue(&self.known(id)?.stream)
    }

    /// Keeps the connection open until the process has ended, even if the socket is closed.
    pub fn keep_open(&self, id: SocketId) -> io::Result<()> {
        // This descriptor is leaked on purpose: the kernel closes it when the process ends.
        let _fd = self.known(id)?.stream.try_clone()?.into_raw_fd();
        Ok(())
    }

    /// How long ago anything was last sent to the peer. Only TCP sockets report that. For others it is the time since
    /// this was first called, if nothing has been sent since.
    pub fn last_sent(&mut self, id: SocketId) -> io::Result<Duration> {
        let reported = options::last_sent(&self.known(id)?.stream);
        Ok(reported.unwrap_or_else(|_| self.sockets.get_mut(id).map(Socket::stuck_for).unwrap_or_default()))
    }

    /// The descriptor's number for display; -1 if the socket is gone.
    pub fn fd(&self, id: SocketId) -> i32 {
        self.sockets.get(id).map_or(-1, Socket::fd)
    }

    fn known(&self, id: SocketId) -> io::Result<&Socket> {
        self.sockets.get(id).ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))
    }

    /// Stops receiving from this peer. `Received` may still come for data that the kernel has read already.
    pub fn pause_recv(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        socket.receive_wanted = false;
        self.end_receive(id)
    }

    pub fn resume_recv(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        socket.receive_wanted = true;
        self.receive_if_wanted(id)
    }

    /// While this is on, a socket fills at most one buffer in a turn. Otherwise it may have filled megabytes by the time
    /// that `pause_recv` stops it.
    pub fn receive_slowly(&mut self, on: bool) -> io::Result<()> {
        let restarted = if self.kernel.receive_once(on) { self.sockets.ids() } else { Vec::new() };
        restarted.into_iter().try_for_each(|id| self.end_receive(id))
    }

    fn end_receive(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        if socket.receive != Receive::InFlight {
            return Ok(());
        }
        socket.receive = Receive::Ending;
        self.kernel.cancel(Op::Receive(id), Op::CancelReceive(id))
    }

    fn receive_if_wanted(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        let wanted = socket.phase == Phase::Open && socket.receive_wanted && !socket.receive_over;
        if !wanted || socket.receive != Receive::Idle {
            return Ok(());
        }
        socket.receive = Receive::InFlight;
        self.kernel.receive(socket.fd(), Op::Receive(id))
    }

    /// Sends all of `buf`, which must not be empty. Only one send per socket may be in flight; `Sent` returns
    /// the buffer.
    pub fn send(&mut self, id: SocketId, buf: Vec<u8>) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        assert!(socket.phase == Phase::Open, "a socket that is being given up sends no more");
        socket.start_send(&mut self.kernel, id, buf)
    }

    pub fn sending(&self, id: SocketId) -> bool {
        self.sockets.get(id).is_some_and(Socket::sending)
    }

    /// Closes the socket. No more events come for its id, and a send in flight is abandoned.
    pub fn close(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        if socket.phase == Phase::Closing {
            return Ok(());
        }
        socket.phase = Phase::Closing;
        if socket.quiet() {
            self.sockets.remove(id);
            return Ok(());
        }
        if socket.sending() {
            self.kernel.cancel(Op::Send(id), Op::CancelSend(id))?;
        }
        self.end_receive(id)
    }

    /// Releases the socket from the ring without losing a byte. `Received` and `Sent` continue until
    /// `Detached`, which waits for a send in flight.
    pub fn detach(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        if socket.phase != Phase::Open {
            return Ok(());
        }
        socket.phase = Phase::Detaching;
        if socket.quiet() {
            self.detached.push(id);
        }
        self.end_receive(id)
    }

    /// The bytes of a `Received`.
    pub fn bytes<'a>(&'a self, data: &'a RecvBuf) -> &'a [u8] {
        self.buffers.bytes(data)
    }

    pub fn recycle(&mut self, data: RecvBuf) {
        self.buffers.recycle(data);
    }

    /// Submits the queued operations and appends what has happened to `events`. After an error the ring
    /// cannot be used.
    pub fn turn(&mut self, events: &mut Vec<RingEvent>) -> io::Result<()> {
        self.feed_starved()?;
        self.kernel.enter(&mut self.buffers)?;
        self.handle_completions(events)?;
        for id in mem::take(&mut self.detached) {
            self.finish_detach(id, events);
        }
        self.update_pace()
    }

    fn handle_completions(&mut self, events: &mut Vec<RingEvent>) -> io::Result<()> {
        let mut completions = mem::take(&mut self.completions);
        self.kernel.drain(&mut completions);
        for completion in completions.drain(..) {
            self.handle(completion, events)?;
        }
        self.completions = completions;
        Ok(())
    }

    fn handle(&mut self, completion: Completion, events: &mut Vec<RingEvent>) -> io::Result<()> {
        match completion.op {
            Op::Receive(id) => self.received(id, completion, events),
            Op::Send(id) => self.sent(id, completion, events),
            Op::Accept(listener) => self.accepted(listener, completion, events),
            Op::CancelReceive(id) | Op::CancelSend(id) if completion.result < 0 => self.cancel_missed(id),
            Op::Tick if completion.result == -libc::ETIME => self.ticked(events),
            Op::Doorbell if !completion.more => self.kernel.watch(self.doorbell.raw_fd(), Op::Doorbell),
            _ => Ok(()),
        }
    }

    fn received(&mut self, id: SocketId, done: Completion, events: &mut Vec<RingEvent>) -> io::Result<()> {
        let len = u32::try_from(done.result).unwrap_or(0);
        let data = done.buffer.map(|buffer| self.buffers.take(buffer, len));
        let socket = self.sockets.get_mut(id).expect("a socket outlives what it has in flight");
        match data {
            Some(data) if done.result > 0 && socket.phase != Phase::Closing => {
                self.stats.recvs += 1;
                self.stats.recv_bytes += data.len() as u64;
                if data.len() >= SMALL_REQUEST_BYTES {
                    socket.last_filled = self.stats.recvs;
                }
                self.busy_since_tick = true;
                events.push(RingEvent::Received { socket: id, data });
            }
            Some(data) => self.buffers.recycle(data),
            None => {}
        }
        if done.more {
            return Ok(());
        }
        socket.receive = Receive::Idle;
        match -done.result {
            0 => self.end_of_stream(id, events),
            libc::ENOBUFS => self.starve(id),
            result if result < 0 || matches!(result, libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            error => self.broken(id, io::Error::from_raw_os_error(error), events),
        }
        self.continue_socket(id, events)
    }

    fn end_of_stream(&mut self, id: SocketId, events: &mut Vec<RingEvent>) {
        let Some(socket) = self.sockets.get_mut(id) else { return };
        socket.receive_over = true;
        // For a socket that is being detached, the next owner sees the end of the stream itself.
        if socket.phase == Phase::Open
            && !mem::replace(&mut socket.eof_reported, true)
            && !socket.error_reported
        {
            events.push(RingEvent::Closed { socket: id, error: None });
        }
    }

    fn broken(&mut self, id: SocketId, error: io::Error, events: &mut Vec<RingEvent>) {
        let Some(socket) = self.sockets.get_mut(id) else { return };
        socket.receive_over = true;
        if socket.phase == Phase::Open && !mem::replace(&mut socket.error_reported, true) {
            events.push(RingEvent::Closed { socket: id, error: Some(error) });
        }
    }

    fn starve(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(id) else { return };
        self.stats.starved += 1;
        if socket.phase == Phase::Open {
            socket.receive = Receive::Starved;
            self.starved.push_back(id);
        }
    }

    /// Restarts receives that ended for want of buffers, at most as many as there are free buffers.
    fn feed_starved(&mut self) -> io::Result<()> {
        if self.starved.len() > 1 {
            // The first socket may take all free buffers, so it must not be the same one each time.
            self.starved.make_contiguous().sort_by_key(|id| self.sockets.get(*id).map(|of| of.last_filled));
        }
        for _ in 0..self.buffers.free() {
            let Some(id) = self.starved.pop_front() else { break };
            let Some(socket) = self.sockets.get_mut(id) else { continue };
            socket.receive = Receive::Idle;
            self.receive_if_wanted(id)?;
        }
        Ok(())
    }

    fn sent(&mut self, id: SocketId, done: Completion, events: &mut Vec<RingEvent>) -> io::Result<()> {
        let socket = self.sockets.get_mut(id).expect("a socket outlives what it has in flight");
        let closing = socket.phase == Phase::Closing;
        match done.result {
            bytes if bytes >= 0 && !closing => {
                self.stats.sent_bytes += bytes as u64;
                if let Some(buf) = socket.sent(&mut self.kernel, id, bytes as usize)? {
                    self.stats.sends += 1;
                    self.busy_since_tick = true;
                    events.push(RingEvent::Sent { socket: id, buf });
                }
            }
            error if !closing && matches!(-error, libc::EINTR | libc::EAGAIN) => {
                socket.sent(&mut self.kernel, id, 0)?;
            }
            error => {
                socket.send_ended();
                self.broken(id, io::Error::from_raw_os_error(-error.min(0)), events);
            }
        }
        self.continue_socket(id, events)
    }

    /// After an operation of the socket has ended: continues with what its owner has requested.
    fn continue_socket(&mut self, id: SocketId, events: &mut Vec<RingEvent>) -> io::Result<()> {
        let Some(socket) = self.sockets.get(id) else { return Ok(()) };
        match socket.phase {
            Phase::Open => return self.receive_if_wanted(id),
            Phase::Closing if socket.quiet() => drop(self.sockets.remove(id)),
            Phase::Detaching => self.finish_detach(id, events),
            Phase::Closing => {}
        }
        Ok(())
    }

    fn finish_detach(&mut self, id: SocketId, events: &mut Vec<RingEvent>) {
        let ready = |socket: &Socket| socket.phase == Phase::Detaching && socket.quiet();
        if self.sockets.get(id).is_some_and(ready)
            && let Some(socket) = self.sockets.remove(id)
        {
            events.push(RingEvent::Detached { socket: id, fd: OwnedFd::from(socket.stream) });
        }
    }

    /// Handles a cancellation that failed, usually because its target was just being executed.
    fn cancel_missed(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(id) else { return Ok(()) };
        if socket.quiet() {
            return Ok(());
        }
        if socket.phase == Phase::Closing {
            // Operations that cannot be cancelled end when the socket is shut down. NotConnected means that
            // the connection is broken already: then they end as well.
            return match socket.stream.shutdown(std::net::Shutdown::Both) {
                Err(e) if e.kind() != io::ErrorKind::NotConnected => Err(e),
                _ => Ok(()),
            };
        }
        if socket.receive == Receive::Ending {
            self.kernel.cancel(Op::Receive(id), Op::CancelReceive(id))?;
        }
        Ok(())
    }

    fn accepted(&mut self, index: u32, done: Completion, events: &mut Vec<RingEvent>) -> io::Result<()> {
        let listener = self.listeners[index as usize].as_mut().expect("a listener outlives its accept");
        if !done.more {
            listener.accepting = false;
        }
        let stopped = listener.stopped;
        if done.result >= 0 {
            let socket = Socket::from_accept(done.result);
            if !stopped {
                self.stats.accepts += 1;
                self.busy_since_tick = true;
                let socket = self.start(socket)?;
                events.push(RingEvent::Accepted { listener: ListenerId(index), socket });
            }
        } else if !stopped {
            self.stats.accept_errors += 1;
            let error = io::Error::from_raw_os_error(-done.result);
            events.push(RingEvent::AcceptFailed { listener: ListenerId(index), error });
            return Ok(());
        }
        self.accept_again(index)
    }

    fn accept_again(&mut self, index: u32) -> io::Result<()> {
        let Some(listener) = &mut self.listeners[index as usize] else { return Ok(()) };
        if listener.accepting {
            return Ok(());
        }
        if listener.stopped {
            self.listeners[index as usize] = None;
            return Ok(());
        }
        listener.accepting = true;
        self.kernel.accept(listener.socket.as_raw_fd(), Op::Accept(index))
    }

    fn ticked(&mut self, events: &mut Vec<RingEvent>) -> io::Result<()> {
        events.push(RingEvent::Tick);
        self.pace = if mem::take(&mut self.busy_since_tick) { Pace::Busy } else { Pace::Idle };
        self.kernel.tick(self.pace)?;
        for index in 0..self.listeners.len() as u32 {
            self.accept_again(index)?;
        }
        Ok(())
    }

    /// Something waits for time to pass: makes the next tick come as soon as on a busy ring.
    pub fn tick_soon(&mut self) -> io::Result<()> {
        self.busy_since_tick = true;
        self.update_pace()
    }

    /// On the first work after an idle period, moves the next tick forward.
    fn update_pace(&mut self) -> io::Result<()> {
        if self.busy_since_tick && self.pace == Pace::Idle {
            self.pace = Pace::Busy;
            self.kernel.move_tick(Pace::Busy)?;
        }
        Ok(())
    }

    /// First step of going to sleep; see the head of this file.
    pub fn prepare_sleep(&self) {
        self.doorbell.prepare_sleep();
    }

    pub fn cancel_sleep(&self) {
        self.doorbell.wake();
    }

    /// Sleeps until something happens on the ring, a doorbell is rung, or the tick is due; may also return
    /// early. Call `prepare_sleep` before. Blocks the thread: a core's executor has no other task.
    pub fn sleep(&mut self) -> io::Result<()> {
        self.stats.sleeps += 1;
        self.kernel.wait(SLEEP_MAX)?;
        self.doorbell.wake();
        Ok(())
    }

    /// The doorbell that wakes this ring's core from any thread.
    pub fn doorbell(&self) -> Doorbell {
        self.doorbell.clone()
    }

    pub fn stats(&self) -> RingStats {
        RingStats {
            enters: self.kernel.enters(),
            sockets: self.sockets.len(),
            lent_buffers: self.buffers.lent,
            ..self.stats
        }
    }

    /// Ends all operations. Returns true if the kernel no longer uses any of our memory.
    fn shut_down(&mut self) -> io::Result<bool> {
        for listener in self.listeners.iter_mut().flatten() {
            listener.stopped = true;
        }
        for socket in self.sockets.iter_mut() {
            socket.phase = Phase::Closing;
        }
        self.kernel.cancel_everything()?;
        let deadline = Instant::now() + SHUT_DOWN_MAX;
        let mut events = Vec::new();
        while !self.sockets.iter_mut().all(|socket| socket.quiet()) {
            if Instant::now() > deadline {
                return Ok(false);
            }
            self.kernel.wait(Duration::from_millis(10))?;
            self.kernel.enter(&mut self.buffers)?;
            self.handle_completions(&mut events)?;
            events.clear();
        }
        self.kernel.take_buffers_back()?;
        // SAFETY: the kernel has given them back, and the ring is being dropped.
        unsafe { self.buffers.unmap() };
        Ok(true)
    }
}

/// Upper bound of a sleep; the tick ends it earlier.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// How long dropping a ring waits for its operations to end.
const SHUT_DOWN_MAX: Duration = Duration::from_secs(2);

impl Drop for SocketRing {
    fn drop(&mut self) {
        let outcome = self.shut_down();
        if matches!(outcome, Ok(true)) {
            return;
        }
        // The kernel may still read from the buffers of sends and write to the receive buffers, so neither is
        // freed.
        mem::forget(mem::take(&mut self.sockets));
        tracing::error!(?outcome, "a socket ring ended with operations in flight; its memory is leaked");
    }
}
