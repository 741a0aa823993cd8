//! Socket options that the standard library does not offer.

use super::{SocketId, SocketRing};
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

impl SocketRing {
    /// Whether the peer has closed its side or the connection is broken. While a socket is not read, no event says so.
    pub fn has_peer_closed(&self, id: SocketId) -> io::Result<bool> {
        has_peer_closed(&self.known(id)?.stream)
    }

    /// Internal: closes this side of a connection, and goes on receiving. No send may be in flight.
    #[doc(hidden)]
    pub fn half_close(&self, id: SocketId) -> io::Result<()> {
        self.known(id)?.stream.shutdown(Shutdown::Write)
    }
}

/// Probes a silent peer after `idle` and gives up after about twice that time, as Redis does (anet.c). Zero
/// disables it; the kernel takes no more than nine hours.
pub(super) fn set_keepalive(socket: impl AsFd, idle: Duration) -> io::Result<()> {
    const MAX_SECS: u64 = 32_767;
    let socket = socket.as_fd();
    let secs = idle.as_secs().min(MAX_SECS) as i32;
    set(socket, libc::SOL_SOCKET, libc::SO_KEEPALIVE, i32::from(secs > 0))?;
    if secs > 0 {
        set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, secs)?;
        set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, (secs / 3).max(1))?;
        set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 3)?;
    }
    Ok(())
}

/// How long ago data was last sent. Window probes to a peer that reads nothing do not count.
pub(super) fn last_sent(socket: impl AsFd) -> io::Result<Duration> {
    Ok(Duration::from_millis(u64::from(tcp_info(socket)?.tcpi_last_data_sent)))
}

fn has_peer_closed(socket: impl AsFd) -> io::Result<bool> {
    let mut watched = libc::pollfd { fd: socket.as_fd().as_raw_fd(), events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the pointer is to one pollfd that lives on this stack frame, and the count says one.
    let ready = unsafe { libc::poll(&raw mut watched, 1, 0) };
    if ready < 0 { Err(io::Error::last_os_error()) } else { Ok(ready > 0) }
}

/// What becomes of the bytes that the kernel has taken for a TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendQueue {
    Empty,
    Unacknowledged,
    /// The peer's machine answers, but has no room for them.
    WindowClosed,
}

pub(super) fn send_queue(socket: impl AsFd) -> io::Result<SendQueue> {
    let info = tcp_info(socket)?;
    // The answer to the last window probe may be on its way.
    let answers = info.tcpi_probes <= 1;
    Ok(match (info.tcpi_unacked, info.tcpi_notsent_bytes, info.tcpi_snd_wnd) {
        (0, 0, _) => SendQueue::Empty,
        // With nothing in flight, the rest waits for a window, although a small one may be open.
        (0, _, _) | (_, _, 0) if answers => SendQueue::WindowClosed,
        _ => SendQueue::Unacknowledged,
    })
}

fn tcp_info(socket: impl AsFd) -> io::Result<libc::tcp_info> {
    let fd = socket.as_fd().as_raw_fd();
    let mut info = std::mem::MaybeUninit::<libc::tcp_info>::zeroed();
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `info`; the descriptor is
    // borrowed. `tcp_info` contains only integers and was zeroed before, so it is initialised whatever the
    // kernel has written.
    let (result, info) = unsafe {
        let place = info.as_mut_ptr().cast();
        (libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, place, &raw mut length), info.assume_init())
    };
    if result == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
}

fn set(socket: impl AsFd, level: i32, option: i32, value: i32) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the option's value is an int, read from `value` with its own size; the descriptor is borrowed.
    let result =
        unsafe { libc::setsockopt(fd, level, option, (&raw const value).cast(), size_of::<i32>() as u32) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
