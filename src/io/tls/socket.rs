//! An asynchronous connection to another server, or from one that a core has handed over. It may be encrypted.

use super::rules::to_others;
use super::stream::Stream;
use dial::session::Session;
use dial::trust::ClientRules;
use haypile_base::clock::steady_ms;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A handshake that takes longer has failed: perhaps the other side does not speak TLS, and waits for a command.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(5);
/// What is encrypted before the kernel takes it.
const AHEAD_BYTES: usize = 256 << 10;
/// Read from the kernel at once.
const READ_BYTES: usize = 128 << 10;

pub struct Socket {
    tcp: TcpStream,
    tls: Option<Encrypted>,
}

struct Encrypted {
    stream: Box<Stream>,
    /// For what the kernel gives.
    received: Box<[u8]>,
    /// There is more to read, although the kernel may have nothing.
    has_more: bool,
}

/// Reads what has arrived. If that does not fill the buffer, the kernel has no more: `ready` then waits, which saves
/// the caller one more system call for each message.
fn read(tcp: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let (mut count, capacity) = (0, buffer.len());
    let read = tcp.try_io(Interest::READABLE, || {
        count = rustix::io::read(tcp, &mut *buffer)?;
        // This clears tokio's readiness flag.
        if 0 < count && count < capacity { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
    });
    if count > 0 { Ok(count) } else { read.map(|()| 0) }
}

impl Encrypted {
    fn new(stream: Box<Stream>) -> Encrypted {
        Encrypted { stream, received: vec![0; READ_BYTES].into(), has_more: false }
    }

    /// Takes some of what has arrived. False: the connection has ended.
    fn receive(&mut self, tcp: &TcpStream) -> io::Result<bool> {
        let count = read(tcp, &mut self.received)?;
        self.stream.tls.receive(&self.received[..count]);
        Ok(count > 0)
    }

    fn has_unsent(&self) -> bool {
        !self.stream.tls.unsent().is_empty()
    }

    /// Sends what is encrypted.
    fn send(&mut self, tcp: &TcpStream) -> io::Result<()> {
        while self.has_unsent() {
            let count = tcp.try_write(self.stream.tls.unsent())?;
            self.stream.tls.sent(count);
        }
        Ok(())
    }

    /// Fills the buffer as far as possible.
    fn read(&mut self, tcp: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = 0;
        self.has_more = false;
        while count < buffer.len() {
            let error = match self.stream.tls.read(&mut buffer[count..]) {
                Ok(0) => break,
                Ok(more) => {
                    count += more;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => match self.receive(tcp) {
                    Ok(true) => continue,
                    // The peer closed without a TLS close_notify. The reader can tell from the content whether it is
                    // complete.
                    Ok(false) => break,
                    Err(error) => error,
                },
                Err(error) => {
                    // Tells the other side why, if the kernel takes it.
                    let _ = self.send(tcp);
                    error
                }
            };
            // The error is reported by the next call, after the data that came before it.
            self.has_more = error.kind() != ErrorKind::WouldBlock;
            return if count > 0 { Ok(count) } else { Err(error) };
        }
        // It may be only the end of the stream, which the next call finds again.
        self.has_more = true;
        Ok(count)
    }

    fn write(&mut self, tcp: &TcpStream, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.stream.tls.unsent().len() >= AHEAD_BYTES {
            self.send(tcp)?;
        }
        let capacity = AHEAD_BYTES - self.stream.tls.unsent().len();
        // Written separately, each piece would become a TLS record.
        let mut joined = Vec::with_capacity(capacity.min(pieces.iter().map(|piece| piece.len()).sum()));
        for piece in pieces {
            joined.extend_from_slice(&piece[..piece.len().min(capacity - joined.len())]);
        }
        self.stream.tls.write(&joined)?;
        match self.send(tcp) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(joined.len()),
        }
    }
}

impl Socket {
    /// Connects. `encrypted`: by the rules for connections to others.
    pub async fn connect(host: &str, port: u16, encrypted: bool) -> io::Result<Socket> {
        let rules = if encrypted { Some(to_others()?) } else { None };
        Socket::connect_by(host, port, rules).await
    }

    pub async fn connect_by(host: &str, port: u16, rules: Option<Arc<ClientRules>>) -> io::Result<Socket> {
        let tcp = TcpStream::connect((host, port)).await?;
        tcp.set_nodelay(true)?;
        let Some(rules) = rules else { return Ok(Socket { tcp, tls: None }) };
        let stream = Stream { tls: Session::connecting(&rules, host)?, since_ms: steady_ms() };
        let tls = Encrypted::new(Box::new(stream));
        let mut socket = Socket { tcp, tls: Some(tls) };
        let done = timeout(HANDSHAKE_WAIT, socket.shake_hands()).await;
        done.map_err(|_| {
            io::Error::new(ErrorKind::TimedOut, "the other side does not answer the TLS handshake")
        })??;
        Ok(socket)
    }

    async fn shake_hands(&mut self) -> io::Result<()> {
        let Socket { tcp, tls: Some(tls) } = self else { return Ok(()) };
        loop {
            if let Err(error) = tls.stream.tls.shake_hands()
                && error.kind() != ErrorKind::WouldBlock
            {
                // Tells the other side why, if the kernel takes it.
                let _ = tls.send(tcp);
                return Err(error);
            }
            match tls.send(tcp) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    tcp.writable().await?;
                    continue;
                }
                sent => sent?,
            }
            if !tls.stream.is_handshaking() {
                tls.has_more = tls.stream.tls.has_received();
                return Ok(());
            }
            match tls.receive(tcp) {
                Ok(true) => {}
                Ok(false) => {
                    let why = "the other side has closed the connection during the TLS handshake";
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => tcp.readable().await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes over a connection from a core. `stream`: if it is encrypted.
    pub fn taken_over(fd: OwnedFd, stream: Option<Box<Stream>>) -> io::Result<Socket> {
        let tcp = std::net::TcpStream::from(fd);
        tcp.set_nonblocking(true)?;
        tcp.set_nodelay(true)?;
        Ok(Socket { tcp: TcpStream::from_std(tcp)?, tls: stream.map(Encrypted::new) })
    }

    /// Takes the connection apart, to hand it to a core.
    pub fn into_parts(self) -> io::Result<(std::net::TcpStream, Option<Box<Stream>>)> {
        Ok((self.tcp.into_std()?, self.tls.map(|tls| tls.stream)))
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// What the other side has not got when this is dropped, or the process ends, is never sent.
    pub fn abort_when_closed(&self) -> io::Result<()> {
        socket2::SockRef::from(&self.tcp).set_linger(Some(Duration::ZERO))
    }

    /// Waits until something can be read. `writes`: or written.
    pub async fn ready(&self, writes: bool) -> io::Result<()> {
        let (has_more, has_unsent) =
            self.tls.as_ref().map_or((false, false), |tls| (tls.has_more, tls.has_unsent()));
        if has_more {
            return Ok(());
        }
        let both = Interest::READABLE | Interest::WRITABLE;
        self.tcp.ready(if writes || has_unsent { both } else { Interest::READABLE }).await.map(drop)
    }

    /// Reads what has arrived. Also sends what is encrypted and was not taken yet.
    pub fn try_read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return read(&self.tcp, buffer) };
        match tls.send(&self.tcp) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => tls.read(&self.tcp, buffer),
        }
    }

    /// Writes as much as is taken.
    pub fn try_write(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.write(&self.tcp, pieces),
            None => self.tcp.try_write_vectored(pieces),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Socket { tcp, tls } = self.get_mut();
        let Some(tls) = tls else { return Pin::new(tcp).poll_read(cx, buffer) };
        // The caller may never write again, so send what is encrypted and still waiting.
        while let Err(error) = tls.send(tcp) {
            if error.kind() != ErrorKind::WouldBlock {
                return Poll::Ready(Err(error));
            }
            if tcp.poll_write_ready(cx)?.is_pending() {
                break;
            }
        }
        loop {
            match tls.read(tcp, buffer.initialize_unfilled()) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => ready!(tcp.poll_read_ready(cx))?,
                read => {
                    buffer.advance(read?);
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Socket { tcp, tls } = self.get_mut();
        let Some(tls) = tls else { return Pin::new(tcp).poll_write(cx, bytes) };
        loop {
            match tls.write(tcp, &[IoSlice::new(bytes)]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => ready!(tcp.poll_write_ready(cx))?,
                written => return Poll::Ready(written),
            }
        }
    }

    /// Waits until the kernel has everything.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Socket { tcp, tls } = self.get_mut();
        let Some(tls) = tls else { return Poll::Ready(Ok(())) };
        loop {
            match tls.send(tcp) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => ready!(tcp.poll_write_ready(cx))?,
                sent => return Poll::Ready(sent),
            }
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(tls) = &mut self.tls {
            tls.stream.tls.close()?;
        }
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.get_mut().tcp).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn it_is_not_ready_again_once_a_read_has_taken_everything() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut socket, mut other) = (Socket { tcp, tls: None }, listener.accept().await.unwrap().0);
        let mut buffer = [0; 4];
        let is_silent =
            async |socket: &Socket| timeout(Duration::from_millis(20), socket.ready(false)).await.is_err();
        for _ in 0..2 {
            other.write_all(b"seven b").await.unwrap();
            for part in [&b"seve"[..], b"n b"] {
                assert!(!is_silent(&socket).await);
                let count = socket.try_read(&mut buffer).unwrap();
                assert_eq!(&buffer[..count], part);
            }
            assert!(is_silent(&socket).await);
        }
        other.write_all(b"end").await.unwrap();
        drop(other);
        for count in [3, 0] {
            socket.ready(false).await.unwrap();
            assert_eq!(socket.try_read(&mut buffer).unwrap(), count);
        }
    }
}
