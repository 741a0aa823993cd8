//! Replies as plain data, before they are encoded as RESP2 or RESP3.

use super::logged::LoggedArgs;
use crate::error::{Again, ClientError};
use crate::keyevent::Note;
use crate::value::Blob;
use bytes::Bytes;
use crossbeam_channel::Receiver;
use std::sync::{Arc, Mutex, OnceLock};

/// The reply to a command. Owns its data, so that it can be sent to another core.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Ok,
    /// `$-1` in RESP2, `_` in RESP3.
    Nil,
    /// `*-1` in RESP2, `_` in RESP3.
    NilArray,
    Int(i64),
    /// A simple string: never holds CR or LF.
    Simple(&'static str),
    Bulk(Blob),
    Error(ClientError),
    Array(Vec<Reply>),
    /// A map; a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// Pairs; an array of arrays in RESP3, a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map; an array of arrays in RESP2.
    Keyed(Vec<(Reply, Reply)>),
    /// An array in RESP2.
    Set(Vec<Reply>),
    /// A bulk string in RESP2.
    Double(f64),
    /// A double that the caller has formatted itself; a bulk string in RESP2. Only users of the library need it.
    Digits(Bytes),
    /// `:0` and `:1` in RESP2.
    Bool(bool),
    /// Text for a human (`INFO`): bulk in RESP2, `=N txt:` in RESP3.
    Verbatim(Bytes),
    /// Out-of-band in RESP3, an array in RESP2.
    Push(Vec<Reply>),
    /// The first in RESP2, the second in RESP3.
    ByProtocol(Box<[Reply; 2]>),
    /// Bytes that are encoded already, in the protocol of the receiving connection.
    Ready(Bytes),
    /// A reply whose entries are produced while the client reads.
    Long(Arc<LongReply>),
    /// There is nothing to answer yet: a blocking command waits. Where waiting is not possible, the command
    /// is answered as after its timeout.
    Blocked(Box<Blocked>),
    /// A program must run again. Never reaches a client.
    Again(Again),
    /// Nothing at all is sent (`CLIENT REPLY OFF`).
    Silent,
    /// A reply together with the command's notifications for subscribers. The shard's owner publishes them
    /// when it accepts the command's effects. If an error replaces the reply, they are dropped.
    Noted(Box<(Reply, Vec<Note>)>),
}

/// What a blocking command waits for.
#[derive(Clone, Debug, PartialEq)]
pub struct Blocked {
    /// 0: forever.
    pub timeout_ms: u64,
    /// The reply after the timeout.
    pub otherwise: Reply,
    /// The reply where blocking is not allowed: in a transaction and in a script.
    pub at_once: Reply,
    /// Indexes of the arguments that are the awaited keys.
    pub keys: Vec<usize>,
    /// Arguments whose meaning changes with time (`$` of XREAD), with their current value.
    pub rewritten: Vec<(usize, Bytes)>,
    /// The command may find something after so many milliseconds, even if no key is written.
    pub retry_ms: Option<u64>,
}

impl Reply {
    pub fn bulk(text: impl Into<Blob>) -> Reply {
        Reply::Bulk(text.into())
    }

    /// Whether the command was refused because a script has run for too long. Like a Redis client, this goes
    /// by the error code.
    pub fn is_busy(&self) -> bool {
        matches!(self, Reply::Error(error) if error.0.starts_with("BUSY "))
    }

    /// `Reply::Blocked` without rewritten arguments. `keys`: indexes of arguments.
    pub fn waits(timeout_ms: u64, otherwise: Reply, keys: impl IntoIterator<Item = usize>) -> Reply {
        let keys = keys.into_iter().collect();
        let (at_once, rewritten) = (otherwise.clone(), Vec::new());
        Reply::Blocked(Box::new(Blocked { timeout_ms, otherwise, at_once, keys, rewritten, retry_ms: None }))
    }

    pub fn by_protocol(resp2: Reply, resp3: Reply) -> Reply {
        Reply::ByProtocol(Box::new([resp2, resp3]))
    }

    pub fn noting(self, notes: Vec<Note>) -> Reply {
        if notes.is_empty() { self } else { Reply::Noted(Box::new((self, notes))) }
    }

    /// Approximate size in memory, in bytes; never 0.
    pub fn about_bytes(&self) -> usize {
        const HEAD_BYTES: usize = 16;
        let sum = |items: &[Reply]| items.iter().map(Reply::about_bytes).sum();
        HEAD_BYTES
            + match self {
                Reply::Bulk(text) => text.len(),
                Reply::Digits(text) | Reply::Verbatim(text) | Reply::Ready(text) => text.len(),
                Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => sum(items),
                Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Keyed(pairs) => {
                    pairs.iter().map(|(key, value)| key.about_bytes() + value.about_bytes()).sum()
                }
                Reply::ByProtocol(both) => sum(&both[..]),
                Reply::Noted(noted) => noted.0.about_bytes(),
                _ => 0,
            }
    }

    /// A count as an integer reply.
    pub fn count(count: u64) -> Reply {
        Reply::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    pub fn bulks(texts: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(texts.into_iter().map(Reply::bulk).collect())
    }

    /// The reply of a command of the SCAN family.
    pub fn scanned(cursor: u64, found: Vec<Reply>) -> Reply {
        Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(found)])
    }

    /// The reply of Pika's commands on ranges: the name to continue with, empty at the end, and what was
    /// found.
    pub fn ranged(next: Option<Bytes>, found: Vec<Reply>) -> Reply {
        Reply::Array(vec![Reply::bulk(next.unwrap_or_default()), Reply::Array(found)])
    }

    pub fn text(text: &str) -> Reply {
        Reply::copied(text.as_bytes())
    }

    pub fn copied(text: &[u8]) -> Reply {
        Reply::Bulk(Blob::copied(text))
    }
}

impl From<ClientError> for Reply {
    fn from(e: ClientError) -> Reply {
        Reply::Error(e)
    }
}

/// The type of a long reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Array,
    /// An array in RESP2.
    Set,
    /// Keys and values, one after the other; an array of both in RESP2.
    Map,
    /// Pairs; one flat array in RESP2.
    Pairs,
}

impl Shape {
    /// Entries per counted element.
    pub fn group(self) -> u64 {
        match self {
            Shape::Array | Shape::Set => 1,
            Shape::Map | Shape::Pairs => 2,
        }
    }

    /// The reply made from all of its entries, for one that is held in memory after all.
    pub fn reply(self, entries: Vec<Reply>) -> Reply {
        match self {
            Shape::Array => Reply::Array(entries),
            Shape::Set => Reply::Set(entries),
            Shape::Map => Reply::Map(paired(entries)),
            Shape::Pairs => Reply::Pairs(paired(entries)),
        }
    }
}

fn paired(entries: Vec<Reply>) -> Vec<(Reply, Reply)> {
    let mut pairs = Vec::with_capacity(entries.len() / 2);
    let mut entries = entries.into_iter();
    while let (Some(one), Some(other)) = (entries.next(), entries.next()) {
        pairs.push((one, other));
    }
    pairs
}

/// The receiving end of a long reply, read by the client's connection.
#[derive(Debug)]
pub struct LongReply {
    pub(super) shape: Shape,
    pub(super) count: u64,
    /// Only one connection ever locks this, so the lock never waits.
    pub(super) parts: Mutex<Receiver<Vec<Reply>>>,
    /// The command, for the log of large replies.
    pub request: OnceLock<LoggedArgs>,
}

impl PartialEq for LongReply {
    fn eq(&self, other: &LongReply) -> bool {
        std::ptr::eq(self, other)
    }
}
