//! A non-blocking socket that carries messages.
//!
//! Messages that cannot be sent yet are queued. The sender's window limits how many.

use bytes::{Buf, Bytes};
use haypile_base::limits::REPLICA_MESSAGE_MAX_BYTES;
use haypile_io::tls::socket::Socket;
use haypile_replication::protocol::decode::{Decoder, WireError};
use haypile_replication::protocol::encode::Encoder;
use haypile_replication::protocol::wire::Message;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;
/// Buffers written at once.
const SEND_PIECES: usize = 64;

/// A connection that carries messages.
pub struct Wire {
    /// The last message says why the link ends, and may stand behind much data.
    pub lingers: bool,
    stream: Socket,
    decoder: Decoder,
    encoder: Encoder,
    out: VecDeque<Bytes>,
    read: Vec<u8>,
}

/// Why a link has ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("the connection was closed by the other side")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Wire(#[from] WireError),
}

impl Wire {
    /// `first`: bytes that were already read from the socket.
    pub fn new(stream: Socket, first: &[u8]) -> Wire {
        let mut decoder = Decoder::new(REPLICA_MESSAGE_MAX_BYTES);
        decoder.feed(first);
        let (encoder, out) = (Encoder::default(), VecDeque::new());
        Wire { lingers: false, stream, decoder, encoder, out, read: vec![0; READ_BYTES] }
    }

    pub fn queue(&mut self, message: &Message) {
        self.encoder.push(message);
    }

    /// Sends the last messages, as far as the socket takes them. If it lingers, it waits for the other side to close.
    pub async fn finish(&mut self) -> Result<(), LinkError> {
        const LINGER: Duration = Duration::from_secs(2);
        self.flush()?;
        let until = Instant::now() + LINGER;
        while self.lingers
            && Instant::now() < until
            && matches!(timeout_at(until, self.ready()).await, Ok(Ok(())))
            && self.read().and_then(|_| self.flush()).is_ok()
        {
            while self.next()?.is_some() {}
        }
        Ok(())
    }

    pub fn unsent_bytes(&self) -> usize {
        self.out.iter().map(Bytes::len).sum::<usize>() + self.encoder.len()
    }

    /// Waits until something can be read, or written if something is queued.
    pub async fn ready(&self) -> io::Result<()> {
        self.stream.ready(!self.out.is_empty() || !self.encoder.is_empty()).await
    }

    /// Reads what has arrived. False if there was nothing.
    pub fn read(&mut self) -> Result<bool, LinkError> {
        Ok(self.read_at_most(READ_BYTES)? > 0)
    }

    /// Returns how many bytes it has read.
    pub fn read_at_most(&mut self, bytes: usize) -> Result<usize, LinkError> {
        match self.stream.try_read(&mut self.read[..bytes.min(READ_BYTES)]) {
            Ok(0) => Err(LinkError::Closed),
            Ok(count) => {
                self.decoder.feed(&self.read[..count]);
                Ok(count)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads until there is nothing more, or it has read about `max_bytes`.
    pub fn read_all(&mut self, max_bytes: usize) -> Result<(), LinkError> {
        for _ in 0..max_bytes.div_ceil(READ_BYTES) {
            if !self.read()? {
                break;
            }
        }
        Ok(())
    }

    pub fn undecoded_bytes(&self) -> usize {
        self.decoder.pending_bytes()
    }

    /// The next complete message that was read.
    pub fn next(&mut self) -> Result<Option<Message>, WireError> {
        self.decoder.next_message()
    }

    /// Writes as much as the socket takes.
    pub fn flush(&mut self) -> Result<(), LinkError> {
        self.out.extend(self.encoder.take());
        while !self.out.is_empty() {
            let pieces: Vec<IoSlice<'_>> =
                self.out.iter().take(SEND_PIECES).map(|piece| IoSlice::new(piece)).collect();
            match self.stream.try_write(&pieces) {
                Ok(count) => self.sent(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn sent(&mut self, mut count: usize) {
        while let Some(first) = self.out.front_mut()
            && count > 0
        {
            let here = count.min(first.len());
            first.advance(here);
            count -= here;
            if first.is_empty() {
                self.out.pop_front();
            }
        }
    }
}
