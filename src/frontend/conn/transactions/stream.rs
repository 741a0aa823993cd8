//! One end of a connection that carries the messages of many sessions, in both directions and in any order.
//!
//! A message is its length in four bytes, the id of its session and its content. The bytes travel in pieces: as the
//! argument of HAYPILE-TRANSACTION one way, and as arrays of one string the other way. An empty piece is a sign of
//! life.

use super::wire::Wire;
use crate::conn::client::connection::Connections;
use bytes::{Buf, Bytes, BytesMut};
use haypile_base::limits::INPUT_KEEP_BYTES;
use haypile_base::limits::distributed::{BYTES_MAX, PING_MS, SILENCE_MS};
use haypile_base::resp::encode;
use smallvec::SmallVec;

/// Far below the least `proto-max-bulk-len`.
pub(crate) const PIECE_BYTES: usize = 64 << 10;
const MESSAGE_MAX_BYTES: usize = 2 * BYTES_MAX;

pub(crate) struct Stream {
    /// None until it is connected.
    pub conn: Option<u64>,
    /// This end has opened the connection, and so sends commands.
    is_client: bool,
    unsent: Vec<u8>,
    received: BytesMut,
    /// By the monotonic clock.
    heard_ms: u64,
    sent_ms: u64,
}

impl Stream {
    pub fn new(conn: Option<u64>, monotonic_ms: u64) -> Stream {
        let (unsent, received, is_client) = (Vec::new(), BytesMut::new(), conn.is_none());
        Stream { conn, is_client, unsent, received, heard_ms: monotonic_ms, sent_ms: monotonic_ms }
    }

    pub fn put(&mut self, id: u64, message: &impl Wire) {
        let start = self.unsent.len();
        self.unsent.extend_from_slice(&[0; 4]);
        id.put(&mut self.unsent);
        message.put(&mut self.unsent);
        let len = (self.unsent.len() - start - 4) as u32;
        self.unsent[start..start + 4].copy_from_slice(&len.to_be_bytes());
    }

    /// Gives what has been put to the connection, or a sign of life if one is due.
    pub fn flush(&mut self, connections: &mut Connections, monotonic_ms: u64) {
        if self.unsent.is_empty() && monotonic_ms < self.sent_ms + PING_MS {
            return;
        }
        let Some(index) = self.conn.and_then(|conn| connections.by_id(conn)) else { return };
        let mut encoded = Vec::with_capacity(self.unsent.len() + 64);
        for piece in self.unsent.chunks(PIECE_BYTES).chain(self.unsent.is_empty().then_some(&[][..])) {
            let name = self.is_client.then_some(&b"HAYPILE-TRANSACTION"[..]);
            let words: SmallVec<[&[u8]; 2]> = name.into_iter().chain([piece]).collect();
            encode::command(words.into_iter(), &mut encoded);
        }
        connections[index].pending.interject_shared(&encoded.into());
        connections.queue_output(index);
        self.unsent.clear();
        self.unsent.shrink_to(INPUT_KEEP_BYTES);
        self.sent_ms = monotonic_ms;
    }

    /// Adds a piece that has arrived. Returns the messages that are complete now, or None if one is invalid.
    pub fn take<T: Wire>(&mut self, piece: &[u8], monotonic_ms: u64) -> Option<Vec<(u64, T)>> {
        self.heard_ms = monotonic_ms;
        self.received.extend_from_slice(piece);
        let mut messages = Vec::new();
        while let Some(len) = self.received.first_chunk().map(|len| u32::from_be_bytes(*len) as usize) {
            if len > MESSAGE_MAX_BYTES {
                return None;
            }
            let Some(message) = self.received.get(4..4 + len) else { break };
            // A copy, because values of the message may stay in memory for long.
            messages.push(Wire::take(&mut Bytes::copy_from_slice(message))?);
            self.received.advance(4 + len);
            if len > PIECE_BYTES {
                self.received = BytesMut::from(&self.received[..]);
            }
        }
        Some(messages)
    }

    pub fn is_silent(&self, monotonic_ms: u64) -> bool {
        monotonic_ms >= self.heard_ms + SILENCE_MS
    }
}
