//! Tracks writes to keys that a blocked command with several keys waits for.
//!
//! The owner of a ready key keeps other commands off it. But such a blocked command also reads or writes
//! other keys, which the writer's next commands must not reach first. So the writer is answered only when the
//! blocked clients have been served.

use crate::conn::client::pending::{LogWait, ReplyTicket};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::Answer;
use haypile_engine::shard::latch::LatchTarget;
use rustc_hash::{FxBuildHasher, FxHashMap};
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

const COUNTERS: usize = 1 << 16;

/// The keys that blocked commands with several keys wait for, on all cores, counted by the hash of their
/// names. A hash collision only makes a write take the slower path.
pub struct AwaitedKeys {
    total: AtomicU32,
    counters: Box<[AtomicU32]>,
}

impl Default for AwaitedKeys {
    fn default() -> AwaitedKeys {
        AwaitedKeys { total: AtomicU32::new(0), counters: (0..COUNTERS).map(|_| AtomicU32::new(0)).collect() }
    }
}

impl AwaitedKeys {
    fn counter(&self, name: &[u8]) -> &AtomicU32 {
        &self.counters[FxBuildHasher.hash_one(name) as usize % COUNTERS]
    }

    pub fn add(&self, name: &[u8]) {
        self.counter(name).fetch_add(1, Ordering::Relaxed);
        self.total.fetch_add(1, Ordering::Relaxed);
    }

    pub fn remove(&self, name: &[u8]) {
        self.counter(name).fetch_sub(1, Ordering::Relaxed);
        self.total.fetch_sub(1, Ordering::Relaxed);
    }

    #[inline]
    pub fn any(&self) -> bool {
        self.total.load(Ordering::Relaxed) > 0
    }

    pub fn may_have(&self, name: &[u8]) -> bool {
        self.counter(name).load(Ordering::Relaxed) > 0
    }
}

/// The awaited keys that a command may write, and when the command began.
pub struct AwaitedWrite {
    pub names: Vec<(ShardId, LatchTarget)>,
    pub began: Instant,
}

struct HeldAnswer {
    answer: Answer,
    log_wait: Option<LogWait>,
    /// Shards that still serve blocked clients.
    outstanding: usize,
}

/// The writes to awaited keys that one core's connections have under way, by connection and number of the
/// reply.
#[derive(Default)]
pub struct Writers {
    running: FxHashMap<(u64, u64), AwaitedWrite>,
    held: FxHashMap<(u64, u64), HeldAnswer>,
}

impl Writers {
    #[inline]
    pub(crate) fn any_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub fn begin(&mut self, ticket: ReplyTicket, names: Vec<(ShardId, LatchTarget)>) {
        if !names.is_empty() {
            self.running.insert((ticket.conn(), ticket.seq()), AwaitedWrite { names, began: Instant::now() });
        }
    }

    /// A command has run. Returns what it may have written, if its answer has to be held.
    #[inline]
    pub fn end(&mut self, answer: &Answer) -> Option<AwaitedWrite> {
        if self.running.is_empty() {
            return None;
        }
        let written = self.running.remove(&(answer.conn, answer.seq))?;
        // A blocked client whose run a busy script has refused goes on waiting, and must keep its position in
        // the queue.
        let has_run = !matches!(answer.reply, Reply::Again(_) | Reply::Blocked(_)) && !answer.reply.is_busy();
        has_run.then_some(written)
    }

    /// Holds an answer until `served` has been called `outstanding` times.
    pub fn hold(&mut self, answer: Answer, log_wait: Option<LogWait>, outstanding: usize) {
        self.held.insert((answer.conn, answer.seq), HeldAnswer { answer, log_wait, outstanding });
    }

    pub fn served(&mut self, conn: u64, seq: u64) -> Option<(Answer, Option<LogWait>)> {
        let held = self.held.get_mut(&(conn, seq)).expect("it is held until all shards have answered");
        held.outstanding -= 1;
        if held.outstanding > 0 {
            return None;
        }
        self.held.remove(&(conn, seq)).map(|held| (held.answer, held.log_wait))
    }
}
