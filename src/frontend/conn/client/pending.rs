//! The replies of one connection, put in request order, and the encoded bytes that may be sent.
//!
//! A reply that is ready before an earlier one waits here. Encoded bytes wait until the writes that they
//! depend on are acknowledgeable. This file knows no socket.

use super::timer::CommandTimer;
use bytes::Bytes;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::metrics::slow::LoggedArgs;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::resp::stream::{Progress, Sending};
use haypile_base::slot::ShardId;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;
use std::ops::Range;

/// How to send a command's reply. Fixed when the command arrives, since a later command may change the
/// connection's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyOptions {
    pub protocol: Protocol,
    /// CLIENT REPLY OFF or SKIP: nothing is sent.
    pub silent: bool,
}

/// Identifies an outstanding reply of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyTicket {
    conn: u64,
    seq: u64,
}

impl ReplyTicket {
    pub fn new(conn: u64, seq: u64) -> ReplyTicket {
        ReplyTicket { conn, seq }
    }

    pub fn conn(self) -> u64 {
        self.conn
    }

    pub fn seq(self) -> u64 {
        self.seq
    }
}

/// A reply may not be sent before this LSN of this shard's log is acknowledgeable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogWait {
    pub shard: ShardId,
    pub lsn: Lsn,
}

enum ReplyEntry {
    Waiting(ReplyOptions, Box<CommandTimer>),
    /// The command of this name was forwarded in a batch, which has one timer for all its commands.
    Sent(ReplyOptions, &'static str),
    Ready(ReplyOptions, Reply, Option<LogWait>),
}

/// Encoded replies in order. Bytes behind a `LogWait` may not be sent before its LSN is acknowledgeable.
#[derive(Default)]
pub struct Out {
    /// Buffers to send before `bytes`. Long values are kept here as they are, so that they are copied only
    /// once, when sent.
    front: VecDeque<Bytes>,
    front_bytes: usize,
    /// How much of the first buffer has been sent. Its memory is freed only with the rest.
    front_sent_bytes: usize,
    bytes: Vec<u8>,
    /// Offsets from which the output depends on a log, ascending.
    log_waits: VecDeque<(usize, LogWait)>,
    /// A long reply that is being produced in parts, and the replies behind it.
    long: Option<Sending>,
    behind: VecDeque<(ReplyOptions, Reply, Option<LogWait>)>,
    behind_bytes: usize,
    /// The long reply ended early and cannot be completed, or replies were discarded.
    broken: bool,
}

impl Out {
    /// Output of which nothing is sent: the connection is closed instead.
    pub fn broken() -> Out {
        let mut out = Out::default();
        out.broken = true;
        out
    }

    pub fn len(&self) -> usize {
        self.front_bytes + self.bytes.len()
    }

    /// Number of buffers that hold the bytes.
    pub fn pieces(&self) -> usize {
        self.front.len() + usize::from(!self.bytes.is_empty())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.long.is_none()
    }

    /// Whether a long reply is being sent, so that more bytes come without another command being answered.
    pub fn is_long(&self) -> bool {
        self.long.is_some()
    }

    /// Whether a reply that was partly sent cannot be completed: the connection must be closed.
    pub fn is_broken(&self) -> bool {
        self.broken
    }

    /// Encodes the parts of a long reply that have been produced; after the last one, the replies behind it.
    /// Returns the commands and sizes of those that have ended.
    pub fn advance(&mut self) -> Vec<(LoggedArgs, u64)> {
        let mut ended = Vec::new();
        while let Some(long) = &mut self.long {
            match long.pull(&mut self.bytes, Knob::SendBytes.lower(limits::SEND_MAX_BYTES)) {
                Progress::More => break,
                Progress::Broken => {
                    self.broken = true;
                    break;
                }
                Progress::Done => ended.extend(self.long.take().and_then(|long| long.for_log())),
            }
            while self.long.is_none()
                && let Some((options, reply, log_wait)) = self.behind.pop_front()
            {
                self.behind_bytes -= reply.about_bytes();
                self.push(options, reply, log_wait);
            }
        }
        ended
    }

    /// What the next bytes wait for.
    pub fn log_wait(&self) -> Option<LogWait> {
        self.log_waits.front().map(|(_, log_wait)| *log_wait)
    }

    /// Whether `take` would return any bytes.
    pub(super) fn has_sendable(&self, acknowledgeable: impl Fn(ShardId) -> Lsn) -> bool {
        let first = self.log_waits.iter().find(|(_, wait)| wait.lsn > acknowledgeable(wait.shard));
        first.map_or(self.len(), |(at, _)| *at) > 0
    }

    fn push(&mut self, options: ReplyOptions, reply: Reply, log_wait: Option<LogWait>) {
        if options.silent || self.broken {
            return;
        }
        if self.long.is_some() {
            self.behind_bytes += reply.about_bytes();
            return self.behind.push_back((options, reply, log_wait));
        }
        if let Some(log_wait) = log_wait {
            let end = self.len();
            // Consecutive waits for the same shard can be merged: LSNs only grow.
            match self.log_waits.back_mut() {
                // Whatever is behind the first reply to a record waits for it anyway.
                Some((_, last)) if last.shard == log_wait.shard && last.lsn >= log_wait.lsn => {}
                Some((at, last)) if *at == end && last.shard == log_wait.shard => last.lsn = log_wait.lsn,
                _ => self.log_waits.push_back((end, log_wait)),
            }
        }
        self.put(reply, options.protocol);
    }

    fn put(&mut self, reply: Reply, protocol: Protocol) {
        match reply {
            Reply::Long(long) => self.long = Some(Sending::new(long, protocol)),
            Reply::Ready(bytes) if bytes.len() >= limits::REPLY_SHARE_MIN_BYTES => self.share(bytes),
            Reply::Bulk(text) if text.len() >= limits::REPLY_SHARE_MIN_BYTES => {
                encode::bulk_header(text.len(), &mut self.bytes);
                self.share(text.to_bytes());
                self.bytes.extend_from_slice(b"\r\n");
            }
            Reply::Array(items) if items.iter().any(is_long) => {
                encode::array_header(items.len(), &mut self.bytes);
                items.into_iter().for_each(|item| self.put(item, protocol));
            }
            reply => encode::encode(&reply, protocol, &mut self.bytes),
        }
    }

    fn share(&mut self, bytes: Bytes) {
        if !self.bytes.is_empty() {
            let before = std::mem::take(&mut self.bytes);
            self.front_bytes += before.len();
            self.front.push_back(before.into());
        }
        self.front_bytes += bytes.len();
        self.front.push_back(bytes);
    }

    /// Takes the bytes that may be sent now. `acknowledgeable` returns the last acknowledgeable LSN of a
    /// shard's log. `spare` becomes the next buffer.
    pub fn take(&mut self, mut acknowledgeable: impl FnMut(ShardId) -> Lsn, spare: &mut Vec<u8>) -> Vec<u8> {
        while let Some((_, log_wait)) = self.log_waits.front()
            && log_wait.lsn <= acknowledgeable(log_wait.shard)
        {
            self.log_waits.pop_front();
        }
        let open = self.log_waits.front().map_or(self.len(), |(at, _)| *at);
        let taken = match open {
            0 => return Vec::new(),
            _ if !self.front.is_empty() => self
                .take_front(open.min(Knob::SendBytes.lower(limits::SEND_MAX_BYTES)), std::mem::take(spare)),
            _ if open == self.bytes.len() => std::mem::replace(&mut self.bytes, std::mem::take(spare)),
            _ => {
                let rest = self.bytes.split_off(open);
                std::mem::replace(&mut self.bytes, rest)
            }
        };
        for (at, _) in &mut self.log_waits {
            *at -= taken.len();
        }
        taken
    }

    fn take_front(&mut self, bytes_max: usize, mut taken: Vec<u8>) -> Vec<u8> {
        taken.reserve(bytes_max);
        while taken.len() < bytes_max
            && let Some(first) = self.front.front_mut()
        {
            let part = first.split_to(first.len().min(bytes_max - taken.len()));
            taken.extend_from_slice(&part);
            self.front_bytes -= part.len();
            let was_begun = self.front_sent_bytes > 0;
            self.front_sent_bytes = if first.is_empty() { 0 } else { self.front_sent_bytes + part.len() };
            if first.is_empty() && self.front.pop_front().is_some() && was_begun {
                // This may be the last reference to a value that is longer than a send.
                reaper::free(part);
            }
        }
        if self.front.is_empty() && taken.len() + self.bytes.len() <= bytes_max {
            taken.append(&mut self.bytes);
        }
        taken
    }
}

impl Drop for Out {
    fn drop(&mut self) {
        if !self.front.is_empty() {
            reaper::free(std::mem::take(&mut self.front));
        }
    }
}

fn is_long(reply: &Reply) -> bool {
    matches!(reply, Reply::Bulk(text) if text.len() >= limits::REPLY_SHARE_MIN_BYTES)
}

/// The outstanding replies of a connection.
pub struct Pending {
    first: u64,
    entries: VecDeque<ReplyEntry>,
    waiting: usize,
    /// Approximate size of the replies in `entries`, bytes.
    ready_bytes: usize,
    /// How many of the ready replies in `entries` wait for a log.
    log_waits: usize,
    /// How many commands may be outstanding at once. The length of a reply is unknown before it is there, so
    /// the window starts small, grows with every short reply, and after a long one shrinks to what fits the
    /// output bound.
    window: usize,
    /// Unsent replies at which the next command waits, bytes.
    pub output_max: usize,
    pub out: Out,
}

/// Initial window: the length of a usual pipeline.
const WINDOW_FIRST: usize = 16;

impl Default for Pending {
    fn default() -> Pending {
        Pending {
            first: 0,
            entries: VecDeque::new(),
            waiting: 0,
            ready_bytes: 0,
            log_waits: 0,
            window: WINDOW_FIRST,
            output_max: limits::OUTPUT_PAUSE_BYTES,
            out: Out::default(),
        }
    }
}

impl Pending {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether this command is the next to be answered: all before it are.
    pub fn is_next(&self, seq: u64) -> bool {
        self.first == seq
    }

    /// Names of the commands that have not been answered.
    pub fn unanswered(&self) -> impl Iterator<Item = &'static str> {
        self.entries.iter().filter_map(|entry| match entry {
            ReplyEntry::Waiting(_, timer) => Some(timer.name()),
            ReplyEntry::Sent(_, name) => Some(*name),
            ReplyEntry::Ready(..) => None,
        })
    }

    /// Names of what this node runs for the unanswered commands.
    pub fn running_here(&self) -> impl Iterator<Item = &'static str> {
        self.entries.iter().filter_map(|entry| match entry {
            ReplyEntry::Waiting(_, timer) => timer.runs_here,
            ReplyEntry::Sent(..) | ReplyEntry::Ready(..) => None,
        })
    }

    /// Notes what this node runs for an unanswered command from now on. `None`: it waits for another node.
    pub fn note_runs_here(&mut self, seq: u64, name: Option<&'static str>) {
        if let Some(timer) = self.timer(seq) {
            timer.runs_here = name;
        }
    }

    /// Whether a command whose name `is_meant` accepts is running. Commands that block on purpose do not
    /// count.
    pub fn runs(&self, is_meant: impl Fn(&'static str) -> bool) -> bool {
        self.entries.iter().any(|entry| match entry {
            ReplyEntry::Waiting(_, timer) => !timer.is_paused() && is_meant(timer.name()),
            ReplyEntry::Sent(_, name) => is_meant(name),
            ReplyEntry::Ready(..) => false,
        })
    }

    /// The number and the timer of the oldest unanswered command, unless it has left in a batch.
    pub(crate) fn oldest(&self) -> Option<(u64, &CommandTimer)> {
        match self.entries.front() {
            Some(ReplyEntry::Waiting(_, timer)) => Some((self.first, &**timer)),
            _ => None,
        }
    }

    /// The timer of WAIT or WAITAOF, if their reply is the next.
    fn replica_wait(&self) -> Option<&CommandTimer> {
        let (_, timer) = self.oldest()?;
        matches!(timer.name(), "wait" | "waitaof" | "haypile-wait").then_some(timer)
    }

    /// Whether the next reply is that of WAIT or WAITAOF, which may never come.
    pub fn awaits_replicas(&self) -> bool {
        self.replica_wait().is_some()
    }

    /// Whether the next reply only waits for replicas.
    pub fn is_blocked(&self) -> bool {
        self.replica_wait().is_some_and(CommandTimer::is_paused)
    }

    /// Whether a reply to an earlier command waits for a log.
    pub fn awaits_log(&self) -> bool {
        self.log_waits > 0 || self.out.log_wait().is_some()
    }

    /// Whether the next command must wait until a reply has come or has been sent.
    pub fn is_full(&self) -> bool {
        self.waiting >= self.window
            || self.out.is_long()
            || self.entries.len() >= Knob::PendingReplies.lower(limits::PENDING_REPLIES_PER_CONNECTION_MAX)
            || self.out.len() + self.ready_bytes >= self.output_max
    }

    /// Size of the replies that are ready and not sent yet, bytes.
    pub fn unsent_bytes(&self) -> usize {
        self.out.len() + self.out.behind_bytes + self.ready_bytes
    }

    /// The memory that these replies take, with the unused capacity of their buffer.
    pub fn held_bytes(&self) -> usize {
        self.unsent_bytes() + self.out.front_sent_bytes + self.out.bytes.capacity() - self.out.bytes.len()
    }

    /// Frees the memory of an empty buffer.
    pub fn trim(&mut self) {
        if self.out.bytes.is_empty() {
            self.out.bytes = Vec::new();
        }
    }

    /// Drops the unsent replies, and those that are still to come. The connection must be closed.
    pub fn discard(&mut self) {
        // Free the long values here, not on the reaper thread, which may not keep up if many clients are disconnected.
        self.out.front.clear();
        self.out = Out::broken();
    }

    /// The number of commands that are not answered yet.
    pub fn awaited(&self) -> usize {
        self.waiting
    }

    /// Whether the counters agree with the entries, and no reply is kept although all before it have left.
    pub(super) fn is_consistent(&self) -> bool {
        let awaits_log = |entry: &&ReplyEntry| matches!(entry, ReplyEntry::Ready(.., Some(_)));
        self.waiting == self.unanswered().count()
            && self.log_waits == self.entries.iter().filter(awaits_log).count()
            && !matches!(self.entries.front(), Some(ReplyEntry::Ready(..)))
    }

    /// The sequence number of the next command's reply.
    pub fn next_seq(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Adds the reply of a command that was answered at once.
    pub fn reply(&mut self, options: ReplyOptions, reply: Reply, log_wait: Option<LogWait>) {
        if self.entries.is_empty() {
            self.first += 1;
            self.out.push(options, reply, log_wait);
        } else {
            self.ready_bytes += reply.about_bytes();
            self.log_waits += usize::from(log_wait.is_some());
            self.entries.push_back(ReplyEntry::Ready(options, reply, log_wait));
        }
    }

    /// Adds a push message, or other bytes that answer no command. They may stand between any two replies.
    pub fn interject(&mut self, what: Reply) {
        let options = ReplyOptions { protocol: Protocol::Resp2, silent: false };
        self.out.push(options, what, None);
    }

    /// As `interject`, for short bytes that may leave at once.
    pub fn interject_short(&mut self, what: &[u8]) {
        debug_assert!(self.out.long.is_none());
        self.out.bytes.extend_from_slice(what);
    }

    /// As `interject`, for bytes that many connections receive.
    pub fn interject_shared(&mut self, what: &Bytes) {
        if self.out.long.is_some() || what.len() >= limits::REPLY_SHARE_MIN_BYTES {
            return self.interject(Reply::Ready(what.clone()));
        }
        self.out.bytes.extend_from_slice(what);
    }

    /// Holds the replies that are here by now until this log has reached this position.
    pub fn hold(&mut self, log_wait: LogWait) {
        if !self.out.is_empty() {
            self.out.log_waits.push_front((0, log_wait));
        }
        for entry in &mut self.entries {
            if let ReplyEntry::Ready(.., wait @ None) = entry {
                *wait = Some(log_wait);
                self.log_waits += 1;
            }
        }
    }

    /// Reserves an entry for the reply of the command numbered `next_seq()`.
    pub fn wait(&mut self, options: ReplyOptions, timer: Box<CommandTimer>) {
        self.waiting += 1;
        self.entries.push_back(ReplyEntry::Waiting(options, timer));
    }

    /// As `wait`, for a command that is forwarded in a batch.
    pub fn wait_in_batch(&mut self, options: ReplyOptions, name: &'static str) {
        self.waiting += 1;
        self.entries.push_back(ReplyEntry::Sent(options, name));
    }

    /// Gives a command that was sent in a batch a timer of its own.
    pub fn take_apart(&mut self, seq: u64, timer: Box<CommandTimer>) {
        if let Some(entry) = seq.checked_sub(self.first).and_then(|at| self.entries.get_mut(at as usize))
            && let ReplyEntry::Sent(options, _) = *entry
        {
            *entry = ReplyEntry::Waiting(options, timer);
        }
    }

    /// Whether the command with this sequence number is unanswered.
    pub fn awaits(&self, seq: u64) -> bool {
        let entry = seq.checked_sub(self.first).and_then(|at| self.entries.get(at as usize));
        matches!(entry, Some(ReplyEntry::Waiting(..) | ReplyEntry::Sent(..)))
    }

    /// The timer of the command with this sequence number, if it is still unanswered.
    pub fn timer(&mut self, seq: u64) -> Option<&mut CommandTimer> {
        let at = seq.checked_sub(self.first)? as usize;
        match self.entries.get_mut(at)? {
            ReplyEntry::Waiting(_, timer) => Some(timer),
            _ => None,
        }
    }

    /// Sets the reply of an earlier command and returns that command's timer. Replies that this one held up
    /// move to `out`.
    pub fn answer(&mut self, seq: u64, reply: Reply, log_wait: Option<LogWait>) -> Box<CommandTimer> {
        match self.settle(seq, reply, log_wait) {
            ReplyEntry::Waiting(_, timer) => timer,
            _ => panic!("commands of a batch are answered with it"),
        }
    }

    /// As `answer`, for a command of a batch: its reply is this part of what has arrived.
    pub fn answer_in_batch(&mut self, seq: u64, arrived: &Bytes, part: Range<usize>) {
        let is_short = part.len() < limits::REPLY_SHARE_MIN_BYTES && self.out.long.is_none();
        match self.entries.front() {
            // Usually this reply is the next to be sent, and can be copied straight to the output.
            Some(ReplyEntry::Sent(options, _)) if seq == self.first && is_short => {
                if !options.silent {
                    self.out.bytes.extend_from_slice(&arrived[part.clone()]);
                }
                self.entries.pop_front();
                self.first += 1;
                self.note_answered(part.len().max(1));
                self.release();
            }
            _ => drop(self.settle(seq, Reply::Ready(arrived.slice(part)), None)),
        }
    }

    /// Adjusts the window after a deferred reply of this many bytes.
    fn note_answered(&mut self, bytes: usize) {
        self.waiting -= 1;
        let fit = (limits::OUTPUT_PAUSE_BYTES.min(self.output_max) / bytes).max(1);
        self.window = (self.window + 1).min(fit).min(limits::PENDING_REPLIES_PER_CONNECTION_MAX);
    }

    fn settle(&mut self, seq: u64, reply: Reply, log_wait: Option<LogWait>) -> ReplyEntry {
        let at = seq.checked_sub(self.first).expect("each command is answered once") as usize;
        let entry = self.entries.get_mut(at).expect("only commands that wait are answered");
        let (ReplyEntry::Waiting(options, _) | ReplyEntry::Sent(options, _)) = *entry else {
            panic!("each command is answered once")
        };
        let bytes = reply.about_bytes();
        let before = std::mem::replace(entry, ReplyEntry::Ready(options, reply, log_wait));
        self.ready_bytes += bytes;
        self.log_waits += usize::from(log_wait.is_some());
        self.note_answered(bytes);
        if at == 0 {
            self.release();
        }
        before
    }

    /// Lets the ready entries behind the next reply pass it on their way to `out`. This is only for a
    /// barrier, so that none of these entries is the reply to a command.
    pub fn pass_first(&mut self) {
        let next = self.entries.pop_front();
        let first = self.first;
        self.release();
        self.first = first;
        if let Some(next) = next {
            self.entries.push_front(next);
        }
    }

    /// Moves to `out` the replies for which no earlier one is missing.
    fn release(&mut self) {
        while let Some(ReplyEntry::Ready(..)) = self.entries.front() {
            let Some(ReplyEntry::Ready(options, reply, log_wait)) = self.entries.pop_front() else {
                unreachable!("checked above");
            };
            self.first += 1;
            self.ready_bytes -= reply.about_bytes();
            self.log_waits -= usize::from(log_wait.is_some());
            self.out.push(options, reply, log_wait);
        }
    }
}

#[cfg(test)]
mod tests;
