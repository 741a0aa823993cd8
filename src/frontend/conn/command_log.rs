//! Adds commands to a core's logs of slow commands, large requests and large replies.

use super::timing::Timing;
use crate::request::session::Session;
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::metrics::slow::{CommandLog, LoggedArgs, SlowEntry, Stage, request_bytes};
use haypile_base::resp::encode;
use haypile_base::resp::reply::Reply;
use std::sync::atomic::{AtomicU64, Ordering};

/// Whether a size exceeds a threshold. One of -1 becomes the greatest.
#[inline]
pub(super) fn exceeds(bytes: u64, threshold: i64) -> bool {
    bytes > threshold.cast_unsigned()
}

/// Whether `Logger::reply` has to look at a reply. This is quicker than finding its size.
#[inline]
pub(super) fn may_be_large(reply: &Reply, config: &Config) -> bool {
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
    exceeds(at_most, config.commandlog_reply_larger_than)
}

/// Whether a command on keys that runs within a turn can be a large request. By default none is.
#[inline]
pub(super) fn logs_short_requests(config: &Config) -> bool {
    exceeds(limits::COMMAND_PER_TURN_MAX_BYTES as u64, config.commandlog_request_larger_than)
}

/// Logs a command of one connection.
pub(super) struct Logger<'c> {
    pub timing: &'c mut Timing,
    pub session: &'c Session,
    pub config: &'c Config,
    pub next_id: &'c AtomicU64,
    pub now_ms: u64,
}

impl Logger<'_> {
    /// `amount`: microseconds or bytes.
    #[cold]
    pub fn command(self, log: CommandLog, amount: u64, words: LoggedArgs, stage: Stage) {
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
    pub fn request<'a>(self, count: usize, word: impl Fn(usize) -> &'a [u8]) {
        let bytes = request_bytes(count, &word);
        if exceeds(bytes, self.config.commandlog_request_larger_than) {
            self.command(CommandLog::LargeRequest, bytes, LoggedArgs::of(count, word), Stage::Run);
        }
    }

    #[cold]
    pub fn reply(self, reply: &Reply, words: LoggedArgs) {
        if let Reply::Long(long) = reply {
            // Its size is known when it has been sent.
            long.request.get_or_init(|| words);
        } else {
            let bytes = encode::len(reply, self.session.protocol);
            self.reply_of(bytes, words);
        }
    }

    pub fn reply_of(self, bytes: u64, words: LoggedArgs) {
        if exceeds(bytes, self.config.commandlog_reply_larger_than) {
            self.command(CommandLog::LargeReply, bytes, words, Stage::Run);
        }
    }
}
