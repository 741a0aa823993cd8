//! The sockets of a ring: their state, the table that holds them, and the descriptors they own.
//!
//! The ring decides what to do with them and when.

use super::SocketId;
use super::kernel::Kernel;
use super::op::Op;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

pub(super) struct Socket {
    /// Owns the descriptor, also for sockets that are not TCP.
    pub stream: TcpStream,
    pub phase: Phase,
    pub receive: Receive,
    /// False while the owner has paused receiving.
    pub receive_wanted: bool,
    send: Option<Sending>,
    /// The end of the stream or an error was seen.
    pub receive_over: bool,
    pub eof_reported: bool,
    pub error_reported: bool,
    /// The ring's count of receives when this socket last brought more than a small request.
    pub last_filled: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    Closing,
    Detaching,
}

/// State of the multishot receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receive {
    Idle,
    InFlight,
    /// In flight, and its cancellation has been requested.
    Ending,
    /// Ended for want of buffers; the socket is in the ring's queue for them.
    Starved,
}

struct Sending {
    buf: Vec<u8>,
    done: usize,
    /// The value of `done` when `stuck_for` first saw it, and the time of that call.
    looked: Option<(usize, Instant)>,
}

impl Socket {
    /// Makes the descriptor blocking: on non-blocking ones io_uring returns an error instead of waiting.
    pub fn new(fd: OwnedFd) -> io::Result<Socket> {
        let stream = TcpStream::from(fd);
        stream.set_nonblocking(false)?;
        Ok(Socket::accepted(stream))
    }

    fn accepted(stream: TcpStream) -> Socket {
        Socket {
            stream,
            phase: Phase::Open,
            receive: Receive::Idle,
            receive_wanted: true,
            send: None,
            receive_over: false,
            eof_reported: false,
            error_reported: false,
            last_filled: 0,
        }
    }

    /// The socket of an accepted connection. `fd` must come from the completion of the accept.
    pub fn from_accept(fd: RawFd) -> Socket {
        // SAFETY: the kernel made this descriptor for the accept whose completion named it, once, and nothing
        // else in the process knows its number.
        Socket::accepted(TcpStream::from(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    pub fn fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }

    pub fn sending(&self) -> bool {
        self.send.is_some()
    }

    /// For how long no part of what is being sent has gone, since this was first asked.
    pub fn stuck_for(&mut self) -> Duration {
        let Some(send) = &mut self.send else { return Duration::ZERO };
        match send.looked {
            Some((done, since)) if done == send.done => since.elapsed(),
            _ => {
                send.looked = Some((send.done, Instant::now()));
                Duration::ZERO
            }
        }
    }

    /// Whether no operation of this socket is in flight.
    pub fn quiet(&self) -> bool {
        self.send.is_none() && !matches!(self.receive, Receive::InFlight | Receive::Ending)
    }

    pub fn start_send(&mut self, kernel: &mut Kernel, id: SocketId, buf: Vec<u8>) -> io::Result<()> {
        assert!(self.send.is_none(), "one send in flight per socket");
        assert!(!buf.is_empty(), "an empty send would tell of nothing");
        self.send = Some(Sending { buf, done: 0, looked: None });
        self.submit_send(kernel, id)
    }

    /// Notes how many bytes were sent, and sends the rest; returns the buffer when nothing is left.
    pub fn sent(&mut self, kernel: &mut Kernel, id: SocketId, bytes: usize) -> io::Result<Option<Vec<u8>>> {
        let send = self.send.as_mut().expect("a completion of a send has its buffer");
        send.done += bytes;
        if send.done < send.buf.len() {
            return self.submit_send(kernel, id).map(|()| None);
        }
        Ok(self.send_ended())
    }

    /// Ends the send whose completion has come, and returns its buffer.
    pub fn send_ended(&mut self) -> Option<Vec<u8>> {
        self.send.take().map(|send| send.buf)
    }

    fn submit_send(&mut self, kernel: &mut Kernel, id: SocketId) -> io::Result<()> {
        let send = self.send.as_ref().expect("set by the callers");
        let fd = self.stream.as_raw_fd();
        // SAFETY: the buffer is owned by `self.send`, never touched there, and leaves it only in `sent` and
        // `send_ended`, which run on the completion of this entry. A socket is dropped only when it is quiet;
        // moving the socket does not move the bytes, which are on the heap. A ring that cannot wait for its
        // completions at its end leaks its sockets (`SocketRing::drop`).
        unsafe { kernel.send(fd, &send.buf[send.done..], Op::Send(id)) }
    }
}

/// Sockets by index. A reused index gets another generation.
#[derive(Default)]
pub(super) struct Sockets {
    entries: Vec<Entry>,
    free: Vec<u32>,
}

struct Entry {
    generation: u32,
    socket: Option<Socket>,
}

/// Indexes have 24 bits in the user data of an entry (see `op`).
const INDEX_MAX: usize = 1 << 24;

impl Sockets {
    pub fn insert(&mut self, socket: Socket) -> SocketId {
        let index = self.free.pop().unwrap_or_else(|| {
            assert!(self.entries.len() < INDEX_MAX, "the limit on descriptors is far below this");
            self.entries.push(Entry { generation: 0, socket: None });
            self.entries.len() as u32 - 1
        });
        let entry = &mut self.entries[index as usize];
        entry.generation = entry.generation.wrapping_add(1);
        entry.socket = Some(socket);
        SocketId(u64::from(index) << 32 | u64::from(entry.generation))
    }

    pub fn get(&self, id: SocketId) -> Option<&Socket> {
        let entry = self.entries.get(id.index())?;
        if entry.generation == id.generation() { entry.socket.as_ref() } else { None }
    }

    pub fn get_mut(&mut self, id: SocketId) -> Option<&mut Socket> {
        let entry = self.entries.get_mut(id.index())?;
        if entry.generation == id.generation() { entry.socket.as_mut() } else { None }
    }

    pub fn remove(&mut self, id: SocketId) -> Option<Socket> {
        self.get(id)?;
        self.free.push(id.index() as u32);
        self.entries[id.index()].socket.take()
    }

    pub fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub fn ids(&self) -> Vec<SocketId> {
        let used = self.entries.iter().enumerate().filter(|(_, entry)| entry.socket.is_some());
        used.map(|(index, entry)| SocketId((index as u64) << 32 | u64::from(entry.generation))).collect()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Socket> {
        self.entries.iter_mut().filter_map(|entry| entry.socket.as_mut())
    }
}

impl SocketId {
    fn index(self) -> usize {
        (self.0 >> 32) as usize
    }

    fn generation(self) -> u32 {
        self.0 as u32
    }
}
