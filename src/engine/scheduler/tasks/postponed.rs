//! Commands that wait because too many replies are on their way to clients.
//!
//! `maxmemory-clients` counts a reply once its connection has it, but nobody knows its length before it is made. So a
//! core bounds what is in between: the replies that their cores have not taken yet, the reads from disk, and the long
//! commands on the pool. While clients have many long replies left to read, further ones wait.

use crate::scheduler::context::Context;
use crate::scheduler::window::Window;
use crate::shard::call::ClientId;
use haypile_base::slot::CoreId;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::VecDeque;

/// What a read from disk is taken to bring, and how many may always be under way.
const READ_BYTES: usize = 16 << 10;
const READS_MIN: usize = 256;

/// The ids of the postponed tasks, and what they wait for.
#[derive(Default)]
pub struct Postponed {
    /// The replies that each core has not taken yet, and their sum.
    untaken: Vec<usize>,
    untaken_bytes: usize,
    /// Tasks that hold what they have read so far.
    begun: Vec<usize>,
    short: RoundRobin,
    /// Reads with a long reply that wait for clients to read theirs, with the time since which they do.
    for_memory: VecDeque<(usize, u64)>,
    /// Long commands on their way to the pool.
    pub(super) long: Window<usize>,
    /// Clients that have disconnected while something was postponed.
    gone: FxHashSet<ClientId>,
}

/// A queue in which clients take turns, so that one command does not wait for all of a long pipeline.
#[derive(Default)]
struct RoundRobin {
    turns: VecDeque<ClientId>,
    /// No queue is empty.
    queues: FxHashMap<ClientId, VecDeque<usize>>,
    count: usize,
}

impl RoundRobin {
    fn push(&mut self, client: ClientId, id: usize) {
        let queue = self.queues.entry(client).or_default();
        if queue.is_empty() {
            self.turns.push_back(client);
        }
        queue.push_back(id);
        self.count += 1;
    }

    fn pop(&mut self) -> Option<usize> {
        let client = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&client).expect("only clients with tasks take turns");
        let id = queue.pop_front();
        match queue.is_empty() {
            true => drop(self.queues.remove(&client)),
            false => self.turns.push_back(client),
        }
        self.count -= 1;
        id
    }
}

impl Postponed {
    /// Replies of up to twice `max_bytes` may be on their way.
    pub fn new(max_bytes: usize) -> Postponed {
        Postponed { long: Window::new(max_bytes), ..Postponed::default() }
    }

    #[inline]
    pub fn max_bytes(&self) -> usize {
        self.long.max_bytes
    }

    pub fn count(&self) -> usize {
        self.begun.len() + self.short.count + self.for_memory.len() + self.long.waiting()
    }

    #[inline]
    pub(super) fn note_reply(&mut self, to: CoreId, bytes: usize) {
        let to = usize::from(to.0);
        if to >= self.untaken.len() {
            self.untaken.resize(to + 1, 0);
        }
        self.untaken[to] += bytes;
        self.untaken_bytes += bytes;
    }

    /// Called between turns. `has_taken_all` says whether a core has taken all that was sent to it.
    #[inline]
    pub fn note_taken(&mut self, has_taken_all: impl Fn(CoreId) -> bool) {
        // Looking at another core's end of a lane is a cache miss.
        if self.untaken_bytes < self.max_bytes() / 2 {
            return;
        }
        for (core, bytes) in self.untaken.iter_mut().enumerate() {
            if *bytes > 0 && has_taken_all(CoreId(core as u16)) {
                self.untaken_bytes -= std::mem::take(bytes);
            }
        }
    }

    /// Whether no more replies may be made. Postponed commands already stop at `max_bytes`, half of this limit, which
    /// leaves room for new clients.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.untaken_bytes >= 2 * self.max_bytes()
    }

    /// Whether more may be read from disk while so many reads are under way.
    pub(super) fn may_read(&self, reads: usize) -> bool {
        reads < READS_MIN.max(self.max_bytes() / READ_BYTES)
    }

    /// `has_begun`: the task holds what it has read so far, so it must end before others begin.
    pub(super) fn push(&mut self, id: usize, client: ClientId, has_begun: bool) {
        if has_begun { self.begun.push(id) } else { self.short.push(client, id) }
    }

    pub(super) fn push_for_memory(&mut self, id: usize, now_ms: u64) {
        self.for_memory.push_back((id, now_ms));
    }

    /// The next task to retry. The first of a turn goes on even if new commands use up half of the bytes.
    pub(super) fn pop(&mut self, reads: usize, is_first: bool, context: &Context) -> Option<usize> {
        let has_room = if is_first { !self.is_full() } else { self.untaken_bytes < self.max_bytes() };
        if !has_room || !self.may_read(reads) {
            return None;
        }
        let is_due =
            |(_, since_ms): &(usize, u64)| context.clock.monotonic_ms() >= *since_ms + context.memory_wait_ms;
        self.begun.pop().or_else(|| self.short.pop()).or_else(|| {
            self.for_memory.front().filter(|first| is_due(first))?;
            self.for_memory.pop_front().map(|(id, _)| id)
        })
    }

    /// Whether tasks may be waiting only for other cores to take their replies. This core must then poll, because a
    /// core that takes replies does not wake their sender.
    pub(super) fn awaits_cores(&self, reads: usize) -> bool {
        self.count() > 0
            && (self.untaken_bytes >= self.max_bytes()
                || self.begun.len() + self.short.count > 0 && self.may_read(reads))
    }

    /// The postponed reads of this client need not run any more.
    pub fn note_gone(&mut self, client: ClientId) {
        if self.count() > 0 {
            self.gone.insert(client);
        }
    }

    pub(super) fn is_gone(&self, client: ClientId) -> bool {
        self.gone.contains(&client)
    }

    /// Keeps the set of disconnected clients from growing. Forgetting one only costs work that is in vain.
    pub(super) fn forget_gone(&mut self) {
        if !self.gone.is_empty() && (self.count() == 0 || self.gone.len() > 1 << 16) {
            self.gone = FxHashSet::default();
        }
    }
}
