//! Streams replies that are too long to hold in memory. The number of entries is known from the start, and
//! the entries are produced in parts while the client reads.
//!
//! The producer waits when the client does not read.

use super::encode::{self, Protocol};
use super::logged::LoggedArgs;
use super::reply::{LongReply, Reply, Shape};
use crate::limits;
use crossbeam_channel::{Sender, TryRecvError, bounded};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// The sending end of a long reply.
pub struct Parts(Sender<Vec<Reply>>);

/// Why a part was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The connection is closed.
    Gone,
    /// The client has read nothing for too long.
    Slow,
}

/// Both ends of a long reply of `count` entries; of maps and pairs, `count` pairs.
pub fn long_reply(shape: Shape, count: u64) -> (LongReply, Parts) {
    let (sender, receiver) = bounded(limits::LONG_REPLY_PARTS_MAX);
    (LongReply { shape, count, parts: Mutex::new(receiver), request: OnceLock::new() }, Parts(sender))
}

impl Parts {
    /// Sends a part. Waits while the queue is full, for at most `patience`.
    pub fn send(&self, part: Vec<Reply>, patience: Duration) -> Result<(), Refused> {
        self.0
            .send_timeout(part, patience)
            .map_err(|error| if error.is_timeout() { Refused::Slow } else { Refused::Gone })
    }
}

/// Progress of sending a long reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// More comes later.
    More,
    Done,
    /// The producer ended early: what the client has received cannot be completed.
    Broken,
}

/// The state of sending a long reply to a client.
#[derive(Debug)]
pub struct Sending {
    reply: Arc<LongReply>,
    protocol: Protocol,
    begun: bool,
    sent: u64,
    bytes: u64,
}

impl Sending {
    pub fn new(reply: Arc<LongReply>, protocol: Protocol) -> Sending {
        Sending { reply, protocol, begun: false, sent: 0, bytes: 0 }
    }

    /// The command, if it is known, and how many bytes of its reply have been encoded.
    pub fn for_log(&self) -> Option<(LoggedArgs, u64)> {
        self.reply.request.get().map(|request| (request.clone(), self.bytes))
    }

    /// Encodes the parts that are available, until `out` holds `enough` bytes.
    pub fn pull(&mut self, out: &mut Vec<u8>, enough: usize) -> Progress {
        let before = out.len();
        let progress = self.encode_parts(out, enough);
        self.bytes += (out.len() - before) as u64;
        progress
    }

    fn encode_parts(&mut self, out: &mut Vec<u8>, enough: usize) -> Progress {
        let LongReply { shape, count, parts, .. } = &*self.reply;
        if !self.begun {
            self.begun = true;
            header(*shape, *count, self.protocol, out);
        }
        let entries = count * shape.group();
        let parts = parts.lock().unwrap_or_else(PoisonError::into_inner);
        while out.len() < enough && self.sent < entries {
            match parts.try_recv() {
                Ok(part) => {
                    for entry in part {
                        if *shape == Shape::Pairs
                            && self.protocol == Protocol::Resp3
                            && self.sent.is_multiple_of(2)
                        {
                            encode::array_header(2, out);
                        }
                        encode::encode(&entry, self.protocol, out);
                        self.sent += 1;
                    }
                }
                Err(TryRecvError::Empty) => return Progress::More,
                Err(TryRecvError::Disconnected) => return Progress::Broken,
            }
        }
        match self.sent.cmp(&entries) {
            std::cmp::Ordering::Less => Progress::More,
            std::cmp::Ordering::Equal => Progress::Done,
            std::cmp::Ordering::Greater => Progress::Broken,
        }
    }
}

fn header(shape: Shape, count: u64, protocol: Protocol, out: &mut Vec<u8>) {
    let count = usize::try_from(count).expect("what is counted was stored");
    match (shape, protocol) {
        (Shape::Array, _) | (Shape::Set, Protocol::Resp2) => encode::array_header(count, out),
        (Shape::Set, Protocol::Resp3) => encode::set_header(count, out),
        (Shape::Map, _) | (Shape::Pairs, Protocol::Resp2) => encode::map_header(count, protocol, out),
        (Shape::Pairs, Protocol::Resp3) => encode::array_header(count, out),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_become_the_same_bytes_as_the_whole() {
        for shape in [Shape::Array, Shape::Set, Shape::Map, Shape::Pairs] {
            for protocol in [Protocol::Resp2, Protocol::Resp3] {
                let entries: Vec<_> = (0..1000).map(Reply::Int).collect();
                let count = 1000 / shape.group();
                let (long, parts) = long_reply(shape, count);
                let mut sending = Sending::new(Arc::new(long), protocol);
                let mut out = Vec::new();
                assert_eq!(sending.pull(&mut out, 1 << 20), Progress::More);
                for part in entries.chunks(7) {
                    parts.send(part.to_vec(), Duration::ZERO).unwrap();
                    let progress = sending.pull(&mut out, 1 << 20);
                    let done = sending.sent == 1000;
                    assert_eq!(progress, if done { Progress::Done } else { Progress::More });
                }
                let mut whole = Vec::new();
                encode::encode(&shape.reply(entries), protocol, &mut whole);
                assert_eq!(out, whole);
            }
        }
    }

    #[test]
    fn a_source_that_goes_away_is_noticed_and_so_is_a_client() {
        let (long, parts) = long_reply(Shape::Array, 3);
        parts.send(vec![Reply::Int(1)], Duration::ZERO).unwrap();
        drop(parts);
        let mut sending = Sending::new(Arc::new(long), Protocol::Resp2);
        assert_eq!(sending.pull(&mut Vec::new(), 1000), Progress::Broken);
        let (long, parts) = long_reply(Shape::Array, 3);
        for _ in 0..limits::LONG_REPLY_PARTS_MAX {
            parts.send(Vec::new(), Duration::ZERO).unwrap();
        }
        assert_eq!(parts.send(Vec::new(), Duration::from_millis(1)), Err(Refused::Slow));
        drop(long);
        assert_eq!(parts.send(Vec::new(), Duration::from_millis(1)), Err(Refused::Gone));
    }
}
