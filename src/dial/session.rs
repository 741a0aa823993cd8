//! The state of one encrypted connection. It has no socket: bytes go in and come out, so it can go from thread to thread.

use crate::trust::{ClientRules, explained};
use openssl::error::ErrorStack;
use openssl::ssl::{self, ErrorCode, Ssl, SslContext, SslStream};
use std::io::{self, ErrorKind, Read, Write};

/// A fatal `decode_error`. OpenSSL answers nothing to what is not TLS; by this alert, a plain client can tell what is wrong.
const NOT_TLS_ALERT: &[u8] = b"\x15\x03\x03\x00\x02\x02\x32";

pub struct Session {
    ssl: SslStream<Wire>,
    is_handshaking: bool,
    /// What was written while OpenSSL had to hear from the other side first.
    held: Vec<u8>,
    /// The other side has been told that nothing more comes.
    is_closed: bool,
    /// OpenSSL must not be called again after an error.
    failure: Option<String>,
}

/// What OpenSSL takes for a socket.
#[derive(Default)]
struct Wire {
    received: Vec<u8>,
    /// How much of `received` it has read.
    read: usize,
    unsent: Vec<u8>,
}

impl Read for Wire {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() {
            return Err(ErrorKind::WouldBlock.into());
        }
        let count = (&self.received[self.read..]).read(buffer)?;
        self.read += count;
        if self.read == self.received.len() {
            (self.received, self.read) = (Vec::new(), 0);
        }
        Ok(count)
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unsent.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Session {
    /// A server's session.
    pub fn accepting(rules: &SslContext) -> io::Result<Session> {
        let mut ssl = Ssl::new(rules)?;
        ssl.set_accept_state();
        Session::new(ssl)
    }

    /// A client's session. `name` is the server's name or address.
    pub fn connecting(rules: &ClientRules, name: &str) -> io::Result<Session> {
        Session::new(rules.connection(name)?)
    }

    fn new(ssl: Ssl) -> io::Result<Session> {
        let ssl = SslStream::new(ssl, Wire::default())?;
        Ok(Session { ssl, is_handshaking: true, held: Vec::new(), is_closed: false, failure: None })
    }

    pub fn is_handshaking(&self) -> bool {
        self.is_handshaking
    }

    /// After an error, `unsent` tells the other side why, and nothing else is of any use.
    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Takes bytes from the socket. They are kept until they are read.
    pub fn receive(&mut self, bytes: &[u8]) {
        if !self.has_failed() {
            self.ssl.get_mut().received.extend_from_slice(bytes);
        }
    }

    /// Whether some received bytes have not been processed yet.
    pub fn has_received(&self) -> bool {
        !self.ssl.get_ref().received.is_empty()
    }

    /// The bytes for the socket.
    pub fn unsent(&self) -> &[u8] {
        &self.ssl.get_ref().unsent
    }

    /// The socket has taken so many of them.
    pub fn sent(&mut self, count: usize) {
        self.ssl.get_mut().unsent.drain(..count);
    }

    pub fn take_unsent(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.ssl.get_mut().unsent)
    }

    /// Goes on with the handshake. `WouldBlock`: more must be received.
    pub fn shake_hands(&mut self) -> io::Result<()> {
        if !self.is_handshaking {
            return Ok(());
        }
        let had_failed = self.has_failed();
        let done = self.attempt(SslStream::do_handshake);
        self.is_handshaking = done.is_err();
        if self.has_failed() && !had_failed && self.ssl.ssl().is_server() && self.unsent().is_empty() {
            self.ssl.get_mut().unsent.extend_from_slice(NOT_TLS_ALERT);
        }
        done
    }

    /// Decrypts some of what was received. 0: the other side has said that nothing more comes. `WouldBlock`: more must be
    /// received.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.shake_hands()?;
        let read = match self.attempt(|ssl| ssl.ssl_read(buffer)) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(0),
            read => read,
        };
        if !self.held.is_empty() {
            let held = std::mem::take(&mut self.held);
            self.write(&held)?;
        }
        read
    }

    /// Encrypts all of these bytes, into `unsent`; during a handshake, when that has ended.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.check()?;
        if !self.is_handshaking && self.held.is_empty() && !bytes.is_empty() {
            match self.attempt(|ssl| ssl.ssl_write(bytes)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // `Wire` takes everything, so OpenSSL does.
                written => return written.map(drop),
            }
        }
        self.held.extend_from_slice(bytes);
        Ok(())
    }

    /// Tells the other side that nothing more comes, if there is a connection to speak of.
    pub fn close(&mut self) -> io::Result<()> {
        if self.is_handshaking || self.has_failed() || std::mem::replace(&mut self.is_closed, true) {
            return Ok(());
        }
        self.attempt(SslStream::shutdown).map(drop)
    }

    fn check(&self) -> io::Result<()> {
        self.failure.as_ref().map_or(Ok(()), |why| Err(io::Error::new(ErrorKind::InvalidData, why.clone())))
    }

    fn attempt<T>(
        &mut self,
        work: impl FnOnce(&mut SslStream<Wire>) -> Result<T, ssl::Error>,
    ) -> io::Result<T> {
        self.check()?;
        // OpenSSL keeps errors for each thread, and would take one that other work has left there for ours.
        drop(ErrorStack::get());
        let error = match work(&mut self.ssl) {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let why = match (error.code(), error.ssl_error()) {
            (ErrorCode::WANT_READ, _) => return Err(ErrorKind::WouldBlock.into()),
            (ErrorCode::ZERO_RETURN, _) => {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    "the other side has closed the connection",
                ));
            }
            (_, Some(errors)) => explained(errors, self.ssl.ssl().verify_result()),
            (_, None) => format!("TLS: {error}"),
        };
        self.failure = Some(why.clone());
        Err(io::Error::new(ErrorKind::InvalidData, why))
    }
}
