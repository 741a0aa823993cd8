//! A blocking connection to a server, perhaps encrypted. One thread may read while another one writes.

use crate::session::Session;
use crate::trust::ClientRules;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// What is read from the kernel at once, if it is encrypted.
const READ_BYTES: usize = 64 << 10;
/// What one write encrypts.
const WRITE_BYTES: usize = 64 << 10;

pub struct Stream {
    tcp: TcpStream,
    tls: Option<Encrypted>,
}

struct Encrypted {
    state: Mutex<Session>,
    /// Encrypted, and not taken by the kernel yet. Locked before `state`.
    unsent: Mutex<Vec<u8>>,
    never_waits: AtomicBool,
    /// For what the kernel gives. Locked before the others, by the thread that reads.
    received: Mutex<Box<[u8]>>,
}

/// Connects to the first address of the host that answers.
pub fn connect(host: &str, port: u16, wait: Duration) -> io::Result<TcpStream> {
    let mut failed = io::Error::new(ErrorKind::NotFound, "the name has no address");
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, wait) {
            Ok(tcp) => {
                tcp.set_nodelay(true)?;
                return Ok(tcp);
            }
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

impl Stream {
    pub fn plain(tcp: TcpStream) -> Stream {
        Stream { tcp, tls: None }
    }

    /// Does the TLS handshake. `name` is the server name to send.
    pub fn encrypted(
        tcp: TcpStream,
        rules: Arc<ClientRules>,
        name: &str,
        wait: Duration,
    ) -> io::Result<Stream> {
        let mut state = Session::connecting(&rules, name)?;
        let mut received: Box<[u8]> = vec![0; READ_BYTES].into();
        let until = Instant::now() + wait;
        loop {
            let done = state.shake_hands();
            // After an error, this tells the server why.
            let sent = (&tcp).write_all(&state.take_unsent());
            match done {
                Ok(()) => break sent?,
                Err(error) if error.kind() == ErrorKind::WouldBlock => sent?,
                Err(error) => return Err(error),
            }
            let left = until.saturating_duration_since(Instant::now());
            tcp.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            let count = (&tcp).read(&mut received).map_err(|error| match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                    io::Error::new(ErrorKind::TimedOut, "the server does not answer the TLS handshake")
                }
                _ => error,
            })?;
            if count == 0 {
                let why = "the server has closed the connection during the TLS handshake";
                return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
            }
            state.receive(&received[..count]);
        }
        tcp.set_read_timeout(None)?;
        let tls = Encrypted {
            state: Mutex::new(state),
            unsent: Mutex::default(),
            never_waits: AtomicBool::new(false),
            received: Mutex::new(received),
        };
        Ok(Stream { tcp, tls: Some(tls) })
    }

    /// The socket, for timeouts and for epoll.
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.peer_addr()
    }

    /// Makes the stream non-blocking. Written bytes may then be sent only by `flush`.
    pub fn never_wait(&self) -> io::Result<()> {
        if let Some(tls) = &self.tls {
            tls.never_waits.store(true, Ordering::Relaxed);
        }
        self.tcp.set_nonblocking(true)
    }
}

fn locked<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Encrypted {
    fn send(&self, mut tcp: &TcpStream, unsent: &mut Vec<u8>) -> io::Result<()> {
        let mut sent = 0;
        let done = loop {
            if sent == unsent.len() {
                break Ok(());
            }
            match tcp.write(&unsent[sent..]) {
                Ok(0) => break Err(ErrorKind::WriteZero.into()),
                Ok(count) => sent += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => break Err(error),
            }
        };
        unsent.drain(..sent);
        done
    }

    fn write(&self, tcp: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        let mut unsent = locked(&self.unsent);
        self.send(tcp, &mut unsent)?;
        let taken = bytes.len().min(WRITE_BYTES);
        *unsent = {
            let mut state = locked(&self.state);
            state.write(&bytes[..taken])?;
            state.take_unsent()
        };
        match self.send(tcp, &mut unsent) {
            Err(error)
                if error.kind() == ErrorKind::WouldBlock && self.never_waits.load(Ordering::Relaxed) =>
            {
                Ok(taken)
            }
            sent => sent.map(|()| taken),
        }
    }

    fn read(&self, tcp: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        let (mut count, mut received) = (0, locked(&self.received));
        while count < buffer.len() {
            let read = locked(&self.state).read(&mut buffer[count..]);
            let goes_on = match read {
                Ok(more) => {
                    count += more;
                    // Return all that is decrypted, as the kernel would: epoll does not report the rest again to a
                    // non-blocking caller.
                    Ok(more > 0 && self.never_waits.load(Ordering::Relaxed))
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.receive(tcp, &mut received),
                Err(error) => Err(error),
            };
            match goes_on {
                Ok(true) => {}
                Err(error) if count == 0 => return Err(error),
                // The next call finds the error again, after the bytes before it are returned.
                Ok(false) | Err(_) => break,
            }
        }
        Ok(count)
    }

    /// Takes some of what has arrived. False: the connection has ended without TLS's close_notify, and the reader must
    /// tell from the content whether it is complete.
    fn receive(&self, mut tcp: &TcpStream, received: &mut [u8]) -> io::Result<bool> {
        let has_unsent = !locked(&self.state).unsent().is_empty();
        // Otherwise the thread that writes sends it.
        if has_unsent && let Ok(mut unsent) = self.unsent.try_lock() {
            unsent.append(&mut locked(&self.state).take_unsent());
            self.send(tcp, &mut unsent)?;
        }
        // No other lock is held, so another thread may write meanwhile.
        let count = tcp.read(received)?;
        locked(&self.state).receive(&received[..count]);
        Ok(count > 0)
    }
}

impl Read for &Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.read(&self.tcp, buffer),
            None => (&self.tcp).read(buffer),
        }
    }
}

impl Write for &Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(&self.tcp, bytes),
            None => (&self.tcp).write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &self.tls {
            Some(tls) => tls.send(&self.tcp, &mut locked(&tls.unsent)),
            None => Ok(()),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&*self).flush()
    }
}
