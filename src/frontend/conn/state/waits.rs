//! The blocking commands of a core, and the phase that each is in. `conn/blocking.rs` runs them.

use super::awaited::Writers;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::distributed::tasks::Mailbox;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::ShardId;
use haypile_commands::command::KeyCommand;
use haypile_engine::scheduler::messages::OwnedCall;
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// State of a blocking command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The first run is under way.
    First,
    /// It is being registered; this many shards have not confirmed yet.
    Registering(usize),
    /// Another run is under way. `woken`: a key was written since this run started.
    Again {
        woken: bool,
    },
    Sleeping,
    /// It runs as soon as its slot is served again.
    Held,
}

/// A blocking command of one connection.
pub(crate) struct Wait {
    pub ticket: ReplyTicket,
    pub call: OwnedCall,
    pub phase: Phase,
    pub began: Instant,
    /// When it times out, by the monotonic clock. `None`: never.
    pub until_ms: Option<u64>,
    /// When it runs again although no key has been written. That is before `until_ms`.
    pub retry_at_ms: Option<u64>,
    /// The reply after a timeout.
    pub otherwise: Reply,
    /// Indexes of the arguments that are awaited keys, and the shards with which they are registered.
    pub keys: Vec<usize>,
    pub shards: Vec<ShardId>,
    /// In place of `shards`, if its keys are on several nodes: see `distributed/waiting.rs`.
    pub at_nodes: Option<Mailbox<ShardId>>,
    /// It has run since it was registered and found nothing: CLIENT LIST and INFO count it as blocked.
    pub blocked: bool,
    /// Some of its slots have moved to other shards during a run: it must be registered again.
    pub moved: bool,
    /// A key was written while writes were held back.
    pub held: bool,
    /// By shard: the number of the last wake-up that came since the last run began, and of the last one before.
    pub wakes: BTreeMap<ShardId, u64>,
    pub wakes_before_run: BTreeMap<ShardId, u64>,
    /// The command was to end during a run (client gone, timeout, change of role): it ends when that run
    /// finds nothing.
    pub ending: bool,
}

impl Wait {
    /// The keys that it waits for, if it has several.
    pub fn keys_among_several(&self) -> impl Iterator<Item = &[u8]> {
        let keys = if self.keys.len() > 1 || moves(self.call.command) { &self.keys[..] } else { &[] };
        keys.iter().map(|key| self.call.call().args.get(*key))
    }
}

/// The blocking commands of one core's connections.
#[derive(Default)]
pub struct Waits {
    pub(in crate::conn) by_conn: FxHashMap<u64, Wait>,
    /// Those that time out or run again: when, and the connection.
    pub(in crate::conn) timeouts: BTreeSet<(u64, u64)>,
    /// The node was a replica at the last check.
    pub(in crate::conn) follows: bool,
    pub(in crate::conn) writers: Writers,
}

impl Waits {
    pub fn is_empty(&self) -> bool {
        self.by_conn.is_empty()
    }

    /// Replaces the time at which a command runs again by itself.
    pub(in crate::conn) fn retry_at(&mut self, conn: u64, at_ms: Option<u64>) {
        let Some(wait) = self.by_conn.get_mut(&conn) else { return };
        let at_ms = at_ms.filter(|at_ms| wait.until_ms.is_none_or(|until_ms| *at_ms < until_ms));
        if let Some(before_ms) = std::mem::replace(&mut wait.retry_at_ms, at_ms) {
            self.timeouts.remove(&(before_ms, conn));
        }
        self.timeouts.extend(at_ms.map(|at_ms| (at_ms, conn)));
    }

    /// Whether this connection's command has run before, and is in the queues of its keys.
    pub(crate) fn is_registered(&self, conn: u64) -> bool {
        self.by_conn.get(&conn).is_some_and(|wait| wait.phase != Phase::First)
    }

    pub(crate) fn is_of(&self, ticket: ReplyTicket) -> bool {
        self.by_conn.get(&ticket.conn()).is_some_and(|wait| wait.ticket == ticket)
    }

    pub fn sleeps(&self, conn: u64) -> bool {
        self.by_conn.get(&conn).is_some_and(|wait| wait.phase == Phase::Sleeping)
    }
}

/// Whether a command moves an item from its first key to its second one.
pub(crate) fn moves(command: &KeyCommand) -> bool {
    matches!(command.spec.name, "blmove" | "brpoplpush")
}
