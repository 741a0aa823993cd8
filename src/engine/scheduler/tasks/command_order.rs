//! The order of one connection's commands at one owner: a read may overtake waiting reads, nothing overtakes a
//! waiting write, and a write waits for everything before it.
//!
//! This module does not know what a command waits for.

use crate::scheduler::messages::{ClientId, OwnedCall};
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

/// One connection with waiting commands.
#[derive(Default)]
struct Waiting {
    reads: u32,
    writes: u32,
    /// Commands that may not begin yet, each with its sequence number.
    queue: VecDeque<(u64, OwnedCall)>,
}

impl Waiting {
    fn holds_back(&self, write: bool) -> bool {
        self.writes > 0 || (write && self.reads > 0)
    }

    fn count(&mut self, write: bool) -> &mut u32 {
        if write { &mut self.writes } else { &mut self.reads }
    }
}

/// Connections with waiting commands; one whose commands all run at once has no entry.
#[derive(Default)]
pub struct CommandOrder {
    clients: FxHashMap<ClientId, Waiting>,
}

impl CommandOrder {
    /// Whether a new command must queue behind earlier ones of its connection.
    pub fn must_queue(&self, client: ClientId, write: bool) -> bool {
        if self.clients.is_empty() {
            return false;
        }
        let waiting = self.clients.get(&client);
        waiting.is_some_and(|waiting| !waiting.queue.is_empty() || waiting.holds_back(write))
    }

    /// The numbers of reads and of writes that hold back each connection.
    pub(super) fn begun(&self) -> FxHashMap<ClientId, [u32; 2]> {
        self.clients.iter().map(|(client, waiting)| (*client, [waiting.reads, waiting.writes])).collect()
    }

    pub fn any_queued(&self, matches: impl Fn(&OwnedCall) -> bool) -> bool {
        self.clients.values().any(|waiting| waiting.queue.iter().any(|(_, call)| matches(call)))
    }

    pub fn queue(&mut self, client: ClientId, seq: u64, call: OwnedCall) {
        self.clients.entry(client).or_default().queue.push_back((seq, call));
    }

    /// A command of this connection has begun and waits for something.
    pub fn begin(&mut self, client: ClientId, write: bool) {
        *self.clients.entry(client).or_default().count(write) += 1;
    }

    /// A command has ended that was counted by `begin` or `next`.
    pub fn end(&mut self, client: ClientId, write: bool) {
        let waiting = self.clients.get_mut(&client).expect("a command that waits is counted");
        *waiting.count(write) -= 1;
        if waiting.reads == 0 && waiting.writes == 0 && waiting.queue.is_empty() {
            self.clients.remove(&client);
        }
    }

    /// The next queued command that may run now; it counts as begun.
    pub fn next(&mut self, client: ClientId) -> Option<(u64, OwnedCall)> {
        let waiting = self.clients.get_mut(&client)?;
        let write = waiting.queue.front()?.1.call().writes();
        if waiting.holds_back(write) {
            return None;
        }
        *waiting.count(write) += 1;
        waiting.queue.pop_front()
    }
}
