//! One encrypted connection, from its handshake to its end.

use dial::session::Session;
use openssl::ssl::SslContext;
use std::io::{self, ErrorKind};
use std::sync::Arc;

/// What is decrypted at once.
const PIECE_BYTES: usize = 4 << 10;

pub struct Stream {
    pub(super) tls: Session,
    /// By the monotonic clock.
    pub since_ms: u64,
}

impl Stream {
    pub fn new(rules: Arc<SslContext>, since_ms: u64) -> io::Result<Stream> {
        Ok(Stream { tls: Session::accepting(&rules)?, since_ms })
    }

    pub fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    /// Decrypts these bytes and appends the result to `plain`. Returns whether the peer has announced the end of the
    /// stream. After an error the connection is unusable, and the next `encrypt` returns an alert that tells the peer
    /// why.
    pub fn decrypt(&mut self, bytes: &[u8], plain: &mut Vec<u8>) -> io::Result<bool> {
        self.tls.receive(bytes);
        let mut piece = [0; PIECE_BYTES];
        loop {
            match self.tls.read(&mut piece) {
                Ok(0) => return Ok(true),
                Ok(count) => plain.extend_from_slice(&piece[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the bytes to send: pending protocol messages, and `plain` encrypted. `is_last` closes the stream after
    /// them.
    pub fn encrypt(&mut self, plain: &[u8], is_last: bool) -> io::Result<Vec<u8>> {
        if !self.tls.has_failed() {
            self.tls.write(plain)?;
        }
        if is_last {
            self.tls.close()?;
        }
        Ok(self.tls.take_unsent())
    }
}
