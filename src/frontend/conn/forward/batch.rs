//! Batches of commands that one client has sent for one other node. They are forwarded together, as the
//! client's own bytes.
//!
//! Each command has its own entry among the client's replies, but they share one timer. A command that has to
//! be retried leaves the batch and continues alone.

use super::work::{Forwarded, ForwardedWork, Takes};
use crate::conn::client::pending::{Pending, ReplyTicket};
use crate::conn::client::timer::CommandTimer;
use bytes::Bytes;
use haypile_base::clock::Moment;
use haypile_base::limits;
use haypile_base::metrics::slow::{LoggedArgs, Stage};
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_base::slot::{ShardId, TableId};
use haypile_commands::command::KeyCommand;
use haypile_engine::scheduler::messages::OwnedCall;
use smallvec::SmallVec;
use std::ops::Range;

/// A command on one key, as its client has sent it.
pub struct BatchCommand<'a> {
    pub command: &'static KeyCommand,
    pub bytes: &'a [u8],
    pub ticket: ReplyTicket,
    pub table: TableId,
    pub protocol: Protocol,
}

struct BatchEntry {
    seq: u64,
    command: &'static KeyCommand,
    /// Where the command ends in `ForwardBatch::bytes`.
    end: usize,
}

/// A new batch reserves space for further commands of the first one's length, up to this many bytes each.
const FEW_BYTES: usize = 256;

pub struct ForwardBatch {
    pub conn: u64,
    pub began: Moment,
    table: TableId,
    pub protocol: Protocol,
    /// The commands are not retried after this time, by the monotonic clock.
    pub until_ms: u64,
    entries: Vec<BatchEntry>,
    bytes: Vec<u8>,
}

/// Complete replies, one after the other.
pub struct EncodedReplies {
    pub bytes: Bytes,
    pub ends: SmallVec<[usize; limits::LOOK_AHEAD_COMMANDS]>,
}

impl EncodedReplies {
    pub fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        let mut begin = 0;
        self.ends.iter().map(move |end| std::mem::replace(&mut begin, *end)..*end)
    }
}

impl ForwardBatch {
    pub fn new(first: &BatchCommand<'_>, began: Moment, monotonic_ms: u64) -> ForwardBatch {
        ForwardBatch {
            conn: first.ticket.conn(),
            began,
            table: first.table,
            protocol: first.protocol,
            until_ms: monotonic_ms + limits::FORWARD_WAIT_MS,
            entries: Vec::with_capacity(limits::LOOK_AHEAD_COMMANDS),
            bytes: Vec::with_capacity(limits::LOOK_AHEAD_COMMANDS * first.bytes.len().min(FEW_BYTES)),
        }
    }

    pub fn add(&mut self, plain: &BatchCommand<'_>) {
        self.bytes.extend_from_slice(plain.bytes);
        let (seq, command, end) = (plain.ticket.seq(), plain.command, self.bytes.len());
        self.entries.push(BatchEntry { seq, command, end });
    }

    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Keeps the first `answered` commands, and returns the others as a new batch. `None`: there are no
    /// others.
    pub fn split(&mut self, answered: usize) -> Option<ForwardBatch> {
        if answered == self.entries.len() {
            return None;
        }
        let mut rest = self.entries.split_off(answered);
        let begin = self.entries.last().map_or(0, |last| last.end);
        rest.iter_mut().for_each(|entry| entry.end -= begin);
        Some(ForwardBatch { entries: rest, bytes: self.bytes.split_off(begin), ..*self })
    }

    /// The number of each command's reply, and the command.
    pub fn commands(&self) -> impl Iterator<Item = (u64, &'static KeyCommand)> {
        self.entries.iter().map(|entry| (entry.seq, entry.command))
    }

    /// One of the commands by itself, and the ticket for its reply.
    pub fn one(&self, at: usize) -> (ReplyTicket, OwnedCall) {
        let BatchEntry { seq, command, end } = self.entries[at];
        let begin = at.checked_sub(1).map_or(0, |before| self.entries[before].end);
        let (bytes, mut parser) = (Bytes::copy_from_slice(&self.bytes[begin..end]), Parser::new());
        let parsed = parser.parse(&bytes, &ParseLimits::default());
        assert_eq!(parsed, Ok(Some(bytes.len())), "it was parsed before it came here");
        let spans = parser.take_spans();
        let call = OwnedCall { command, table: self.table, shard: ShardId(0), bytes, spans };
        (ReplyTicket::new(self.conn, seq), call)
    }

    /// Continues one of the commands by itself. `pending`: the replies of its client.
    pub(crate) fn take_out(&self, at: usize, pending: &mut Pending) -> Forwarded {
        let (ticket, call) = self.one(at);
        let args = call.call().args;
        let words = LoggedArgs::of(args.len(), |at| args.get(at));
        let timer = CommandTimer::since(self.began, [call.command.spec.name, ""], Stage::Hop, words);
        pending.take_apart(ticket.seq(), timer);
        pending.note_runs_here(ticket.seq(), None);
        Forwarded::new(ticket, self.protocol, ForwardedWork::Call(call), Takes::Little, self.until_ms)
    }
}
