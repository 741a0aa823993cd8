//! A blocking replication link to the captured node: the handshake, then messages.
//!
//! A read waits for one tick at most, and a write for a longer timeout. Must not know the meaning of messages.

use dial::access::Server;
use dial::client::{Failure, ask_for_status};
use dial::refusal::Refusal;
use dial::stream::Stream;
use haypile_base::limits::{REPLICA_MESSAGE_MAX_BYTES, REPLICA_TICK};
use haypile_engine::routing::placement::Placement;
use haypile_replication::protocol::PROTOCOL;
use haypile_replication::protocol::decode::{Decoder, WireError};
use haypile_replication::protocol::encode::Encoder;
use haypile_replication::protocol::handshake::Subscriber;
use haypile_replication::protocol::wire::{Identity, Message, SlotCounts};
use std::io::{self, Read, Write};
use std::time::Duration;

const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// Timeout for writes.
const SEND_WAIT: Duration = Duration::from_secs(60);
/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;

/// A connection to the captured node.
pub struct Link {
    stream: Stream,
    decoder: Decoder,
    encoder: Encoder,
    read: Vec<u8>,
}

/// What a capture tells a primary about itself: it has one shard, and takes every table and slot.
pub(crate) fn identity() -> Identity {
    let (placement, slot_counts) = (Placement::even(u16::MAX, 1), SlotCounts::new());
    Identity { placement, tables: u32::MAX, crc16: false, node: [b'0'; 40], slot_counts }
}

impl Link {
    /// Connects, logs in, and sends HAYPILE-FOLLOW.
    pub fn connect(server: &Server, peer: Subscriber) -> Result<Link, Failure> {
        Link::connect_with(server, peer, &[])
    }

    /// The same with option words.
    pub(crate) fn connect_with(server: &Server, peer: Subscriber, options: &[&str]) -> Result<Link, Failure> {
        let stream = server.connect()?;
        stream.tcp().set_read_timeout(Some(ANSWER_WAIT))?;
        stream.tcp().set_write_timeout(Some(SEND_WAIT))?;
        let words = ["HAYPILE-FOLLOW", &PROTOCOL.to_string(), &peer.word(), ""];
        match ask_for_status(&stream, &[&words[..if options.is_empty() { 3 } else { 4 }], options].concat()) {
            // The first releases know no further words.
            Err(Failure::Refused(why)) if Refusal::of(&why).is_of_arguments() => {
                ask_for_status(&stream, &words[..3])?
            }
            answer => answer?,
        };
        stream.tcp().set_read_timeout(Some(REPLICA_TICK))?;
        let (decoder, encoder) = (Decoder::new(REPLICA_MESSAGE_MAX_BYTES), Encoder::default());
        Ok(Link { stream, decoder, encoder, read: vec![0; READ_BYTES] })
    }

    pub fn queue(&mut self, message: &Message) {
        self.encoder.push(message);
    }

    /// Sends the queued messages.
    pub fn send(&mut self) -> io::Result<()> {
        self.encoder.take().iter().try_for_each(|piece| self.stream.write_all(piece))
    }

    /// Reads what arrives within a tick. False if there was nothing.
    pub fn receive(&mut self) -> io::Result<bool> {
        match self.stream.read(&mut self.read) {
            Ok(0) => {
                Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed by the node"))
            }
            Ok(count) => {
                self.decoder.feed(&self.read[..count]);
                Ok(true)
            }
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted => Ok(false),
                _ => Err(error),
            },
        }
    }

    /// The next complete message that was read.
    pub fn next_message(&mut self) -> Result<Option<Message>, WireError> {
        self.decoder.next_message()
    }
}
