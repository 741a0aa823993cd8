//! Adds commands to a core's logs of slow commands, large requests and large replies.

use super::timing::Timing;
use crate::conn::client::connection::Connections;
use crate::request::session::Session;
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::metrics::recording::Recorder;
use haypile_base::metrics::slow::{Cause, CommandLog, LoggedArgs, SlowEntry, Stage, request_bytes};
use haypile_base::resp::encode;
use haypile_base::resp::reply::Reply;
use haypile_commands::program;
use haypile_engine::scheduler::messages::Call;
use std::sync::atomic::{AtomicU64, Ordering};

/// Whether a size exceeds a threshold. The cast turns -1, which means "off", into `u64::MAX`.
#[inline]
pub(crate) fn exceeds(bytes: u64, threshold: i64) -> bool {
    bytes > threshold.cast_unsigned()
}

/// Whether `Logger::reply` has to look at a reply. This is quicker than finding its size.
#[inline]
pub(crate) fn may_be_large(reply: &Reply, timing: &Timing) -> bool {
    /// No part of a reply takes more than so many times the estimate of its memory.
    const UNDERESTIMATE: u64 = 8;
    /// What a number or the head of a string takes at most.
    const SHORT_BYTES: u64 = 32;
    let at_most = match reply {
        Reply::Ok | Reply::Int(_) => SHORT_BYTES,
        Reply::Bulk(text) => SHORT_BYTES + text.len() as u64,
        Reply::Long(_) => return true,
        _ => UNDERESTIMATE * reply.about_bytes() as u64,
    };
    exceeds(at_most, timing.reply_threshold)
}

/// Whether a command on keys that runs within a turn can be a large request. By default none is.
#[inline]
pub(crate) fn logs_short_requests(config: &Config) -> bool {
    exceeds(limits::COMMAND_PER_TURN_MAX_BYTES as u64, config.commandlog_request_larger_than)
}

/// Logs a command of one connection.
pub(crate) struct Logger<'c> {
    pub timing: &'c mut Timing,
    pub session: &'c Session,
    pub config: &'c Config,
    pub next_id: &'c AtomicU64,
    pub recorder: &'c Recorder,
    pub now_ms: u64,
}

impl Logger<'_> {
    /// `amount`: microseconds or bytes.
    #[cold]
    pub fn command(&mut self, log: CommandLog, amount: u64, words: LoggedArgs, stage: Stage) {
        let entry = SlowEntry {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            at_s: self.now_ms / 1000,
            micros: amount,
            words,
            addr: self.session.addr.clone(),
            name: self.session.name.clone(),
            stage,
        };
        self.timing.log(log).push(entry, self.config.command_log_max_len(log));
    }

    #[inline(never)]
    pub fn request<'a>(&mut self, count: usize, word: impl Fn(usize) -> &'a [u8]) {
        let bytes = request_bytes(count, &word);
        if exceeds(bytes, self.config.commandlog_request_larger_than) {
            self.command(CommandLog::LargeRequest, bytes, LoggedArgs::of(count, word), Stage::Run);
        }
    }

    /// `seq`: the number of the reply.
    #[cold]
    pub fn reply(&mut self, seq: u64, reply: &Reply, words: impl FnOnce() -> LoggedArgs) {
        if let Reply::Long(long) = reply {
            // The size of a long reply is known only when it has been sent. Keep the command's arguments until then.
            long.request.get_or_init(words);
        } else {
            let bytes = encode::len(reply, self.session.protocol);
            self.timing.traffic.note_reply((self.session.id, seq), bytes, self.recorder);
            self.reply_of(bytes, words);
        }
    }

    /// A command on keys that was answered at once.
    #[cold]
    pub fn call(&mut self, seq: u64, call: &Call<'_>, reply: &Reply) {
        let (count, word) = program::shown(call.command, &call.args);
        self.request(count, &word);
        self.reply(seq, reply, || LoggedArgs::of(count, word));
    }

    pub fn long_reply(&mut self, bytes: u64, words: LoggedArgs) {
        self.timing.traffic.note_long_reply(self.session.id, bytes, self.recorder);
        self.reply_of(bytes, || words);
    }

    fn reply_of(&mut self, bytes: u64, words: impl FnOnce() -> LoggedArgs) {
        if exceeds(bytes, self.config.commandlog_reply_larger_than) {
            self.command(CommandLog::LargeReply, bytes, words(), Stage::Run);
        }
    }
}

/// Notes for the slow log what an unanswered command has waited for.
pub(crate) fn note_cause(connections: &mut Connections, (conn, seq, cause): (u64, u64, Cause)) {
    if let Some(timer) = connections.by_id(conn).and_then(|index| connections[index].pending.timer(seq)) {
        timer.stage = timer.stage.because_of(cause);
    }
}
