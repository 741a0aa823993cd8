//! A connection under load: its buffers, and the replies that it waits for. Knows operations and their replies,
//! not when to send them.

use crate::measure::Tally;
use crate::reply;
use crate::template::{Expect, write_digits};
use dial::decode::{Extent, Kind, ReplyEnds};
use dial::stream::Stream;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::RangeInclusive;

/// Initial size of a receive buffer, bytes; it grows for longer replies.
const RECEIVE_BYTES: usize = 16 << 10;
/// A longer reply is regarded as a protocol error, bytes.
const LONGEST_REPLY: usize = 1 << 30;

/// A reply that has not come yet.
pub struct Awaited {
    /// When its operation was due, nanoseconds since the start of the run.
    pub due_ns: u64,
    /// The key that the command named, the last one if there were several; for `--verify`.
    pub key: u64,
    /// Index of the operation in the workload.
    pub operation: u16,
    /// What the reply must be.
    pub expect: Expect,
    /// Whether it is the last reply of its operation.
    pub last: bool,
}

/// A connection and its buffers.
pub struct Connection {
    stream: Stream,
    /// The cluster slots that its node serves; empty if keys are not routed.
    pub slots: Vec<RangeInclusive<u16>>,
    /// Bytes to send.
    pub out: Vec<u8>,
    sent: usize,
    received: Vec<u8>,
    filled: usize,
    ends: ReplyEnds,
    /// Outstanding replies, oldest first.
    pub awaited: VecDeque<Awaited>,
}

/// How replies are checked.
pub struct Check {
    /// Number of digits at the start of each value that name its key, fewer in shorter ones; `None` if values are not
    /// checked.
    pub marked_digits: Option<usize>,
    /// The key after the last one of the key space is the first.
    pub keyspace: u64,
    /// Whether a missing value is an error.
    pub no_misses: bool,
}

impl Connection {
    /// Wraps a connected stream, which must be non-blocking.
    pub fn new(stream: Stream, slots: Vec<RangeInclusive<u16>>) -> Connection {
        let (received, ends) = (vec![0; RECEIVE_BYTES], ReplyEnds::default());
        Connection {
            stream,
            slots,
            out: Vec::new(),
            sent: 0,
            received,
            filled: 0,
            ends,
            awaited: VecDeque::new(),
        }
    }

    /// For its socket, to be registered with epoll.
    pub fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Sends as much as the socket takes; the rest is sent when it is writable again.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn flush(&mut self) -> io::Result<()> {
        while self.sent < self.out.len() {
            match self.stream.write(&self.out[self.sent..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(sent) => self.sent += sent,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.out.clear();
        self.sent = 0;
        match self.stream.flush() {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads all that has arrived, and calls `ended` for each completed operation.
    ///
    /// # Errors
    /// The connection is broken, or the bytes are no expected reply.
    pub fn receive(
        &mut self,
        check: &Check,
        tally: &mut Tally,
        mut ended: impl FnMut(&mut Tally, &Awaited),
    ) -> io::Result<()> {
        loop {
            if self.filled == self.received.len() {
                if self.received.len() >= LONGEST_REPLY {
                    return Err(io::Error::new(ErrorKind::InvalidData, "a reply without end"));
                }
                self.received.resize(self.received.len() * 2, 0);
            }
            let free = self.received.len() - self.filled;
            match self.stream.read(&mut self.received[self.filled..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => {
                    self.filled += read;
                    self.take_replies(check, tally, &mut ended)?;
                    // The socket is registered edge-triggered; a read that did not fill the buffer has emptied
                    // it (epoll(7)).
                    if read < free {
                        return Ok(());
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn take_replies(
        &mut self,
        check: &Check,
        tally: &mut Tally,
        ended: &mut impl FnMut(&mut Tally, &Awaited),
    ) -> io::Result<()> {
        let mut at = 0;
        while at < self.filled {
            let bytes = &self.received[at..self.filled];
            let not_resp = |_| io::Error::new(ErrorKind::InvalidData, "bytes that are not RESP");
            let Some(reply) = self.ends.next_extent(bytes).map_err(not_resp)? else { break };
            let unasked = || io::Error::new(ErrorKind::InvalidData, "a reply without a request");
            let awaited = self.awaited.pop_front().ok_or_else(unasked)?;
            if !fits(&reply, bytes, &awaited, check) {
                tally.wrong(|| describe(&reply, bytes, &awaited));
            } else if check.no_misses && reply::has_miss(&reply, bytes) {
                tally.wrong(|| format!("a value is missing: {}", describe(&reply, bytes, &awaited)));
            }
            if awaited.last {
                ended(tally, &awaited);
            }
            at += reply.length;
        }
        self.received.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(())
    }
}

fn fits(reply: &Extent, bytes: &[u8], awaited: &Awaited, check: &Check) -> bool {
    match awaited.expect {
        Expect::Status => reply.kind == Kind::Status,
        Expect::Integer => reply.kind == Kind::Integer,
        Expect::Bulk => matches!(reply.kind, Kind::Bulk | Kind::Nil),
        Expect::Value => {
            matches!(reply.kind, Kind::Bulk | Kind::Nil) && check.marks_fit(reply, bytes, awaited)
        }
        Expect::Many => matches!(reply.kind, Kind::Many | Kind::Nil),
        Expect::Values => reply.kind == Kind::Many && check.marks_fit(reply, bytes, awaited),
        Expect::Any => reply.kind != Kind::Error,
    }
}

impl Check {
    /// Whether every value begins with the number of its key.
    fn marks_fit(&self, reply: &Extent, bytes: &[u8], awaited: &Awaited) -> bool {
        let Some(digits) = self.marked_digits else { return true };
        let (mut values, mut mark, mut key) = (Vec::new(), Vec::with_capacity(digits), awaited.key);
        reply::flatten(&bytes[..reply.length], &mut values);
        // `awaited.key` is the key of the last value, so the check goes backwards.
        values.iter().rev().all(|value| {
            mark.clear();
            write_digits(&mut mark, key, digits.min(value.len()));
            key = key.checked_sub(1).unwrap_or(self.keyspace - 1);
            value.starts_with(&mark)
        })
    }
}

fn describe(reply: &Extent, bytes: &[u8], awaited: &Awaited) -> String {
    let shown = &bytes[..reply.length.min(120)];
    format!("expected {:?} for key {}, got {:?}", awaited.expect, awaited.key, String::from_utf8_lossy(shown))
}
