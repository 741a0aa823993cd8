//! The blocking commands of a core, and the phase that each is in. `conn/run/blocking.rs` runs them.

use super::awaited::Writers;
use super::holding::Holding;
use crate::conn::client::connection::Connections;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::post::Post;
use crate::conn::tasks::Mailbox;
use crate::request::route;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, SlotHash, TableId};
use haypile_commands::command::stream::read::ReadOptions;
use haypile_commands::command::{Group, KeyCommand};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::waiting::BlockedUpdate;
use haypile_engine::scheduler::messages::{Call, OwnedCall};
use haypile_engine::shard::waiters::Awaited;
use haypile_storage::store::row::Kind;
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
    /// In place of `shards`, if its keys are on several nodes: see `run/blocking_at_nodes.rs`.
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

    pub fn is_running(&self) -> bool {
        matches!(self.phase, Phase::First | Phase::Again { .. })
    }

    /// What a blocking command waits for.
    pub fn awaited(&self) -> Awaited {
        let Call { command, args, .. } = self.call.call();
        let kind = match command.spec.group {
            Group::List => Kind::List,
            Group::SortedSet => Kind::SortedSet,
            Group::Stream => Kind::Stream,
            group => unreachable!("no command of {group:?} blocks"),
        };
        let options = (kind == Kind::Stream).then(|| ReadOptions::parse(&args).ok()).flatten();
        let group = options.and_then(|options| options.group).map(|(group, _)| Bytes::copy_from_slice(group));
        Awaited { kind, group, moves: moves(command), since: self.began }
    }

    /// Registers the command with the shards of its keys. Each of them confirms that.
    pub fn register(&mut self, hash: SlotHash, map: &SlotMap, post: &mut Post) {
        invariant!(self.shards.is_empty() && self.at_nodes.is_none(), "a command is in each queue once");
        let (args, awaited) = (self.call.call().args, self.awaited());
        let mut by_shard: BTreeMap<ShardId, Vec<(TableId, Bytes)>> = BTreeMap::new();
        for name in self.keys.iter().map(|key| args.get(*key)) {
            let shard = route::shard_of(map, hash, name);
            by_shard.entry(shard).or_default().push((self.call.table, Bytes::copy_from_slice(name)));
        }
        if moves(self.call.command) {
            // Register on the destination's shard too, without keys. Otherwise the command could wait there for blocked
            // clients that are in turn waiting for this command.
            by_shard.entry(route::shard_of(map, hash, args.get(2))).or_default();
        }
        self.shards = by_shard.keys().copied().collect();
        for (shard, keys) in by_shard {
            post.tell_shard(map, shard, self.ticket.conn(), BlockedUpdate::Blocked(awaited.clone(), keys));
        }
    }

    pub fn check_registered(&self, hash: SlotHash, map: &SlotMap) {
        let mut shards =
            self.keys.iter().map(|key| route::shard_of(map, hash, self.call.call().args.get(*key)));
        invariant!(
            self.at_nodes.is_some() || shards.all(|shard| self.shards.contains(&shard)),
            "a command falls asleep only when the shards of all its keys can wake it"
        );
    }

    /// Answers the wake-ups that came before the last run.
    pub fn report_found_nothing(&mut self, map: &SlotMap, post: &mut Post) {
        for (shard, number) in std::mem::take(&mut self.wakes_before_run) {
            match &self.at_nodes {
                Some(at_nodes) => at_nodes.send(shard),
                None => post.tell_shard(map, shard, self.ticket.conn(), BlockedUpdate::FoundNothing(number)),
            }
        }
    }

    pub fn notify_shards(&mut self, update: &BlockedUpdate, map: &SlotMap, post: &mut Post) {
        // The sessions on the keys' primaries cannot be postponed, so they end. A postponed command registers again if
        // its next run finds nothing.
        if let (Some(at_nodes), BlockedUpdate::Ended | BlockedUpdate::Postponed) = (&self.at_nodes, update) {
            at_nodes.close();
            self.moved = true;
        }
        self.shards.iter().for_each(|shard| post.tell_shard(map, *shard, self.ticket.conn(), update.clone()));
    }
}

/// The blocking commands of one core's connections.
#[derive(Default)]
pub struct Waits {
    pub(in crate::conn) by_conn: FxHashMap<u64, Wait>,
    /// The timeouts and the timed retries of the commands: the time, and the connection.
    timeouts: BTreeSet<(u64, u64)>,
    /// The node was a replica at the last check.
    pub(in crate::conn) follows: bool,
    pub(in crate::conn) writers: Writers,
}

impl Waits {
    pub fn is_empty(&self) -> bool {
        self.by_conn.is_empty()
    }

    /// Whether some answer may not be for its client yet.
    #[inline]
    pub(crate) fn takes_answers(&self) -> bool {
        !self.by_conn.is_empty() || self.writers.any_running()
    }

    pub(crate) fn begin(&mut self, ticket: ReplyTicket, call: OwnedCall) {
        invariant!(!self.by_conn.contains_key(&ticket.conn()), "a client has one blocking command at a time");
        let wait = Wait {
            ticket,
            call,
            phase: Phase::First,
            began: Instant::now(),
            until_ms: None,
            retry_at_ms: None,
            otherwise: Reply::NilArray,
            keys: Vec::new(),
            shards: Vec::new(),
            at_nodes: None,
            blocked: false,
            moved: false,
            held: false,
            wakes: BTreeMap::new(),
            wakes_before_run: BTreeMap::new(),
            ending: false,
        };
        self.by_conn.insert(ticket.conn(), wait);
    }

    pub(crate) fn of(&mut self, conn: u64) -> &mut Wait {
        self.by_conn.get_mut(&conn).expect("it waits until it is answered")
    }

    pub(crate) fn remove(&mut self, conn: u64) -> Option<Wait> {
        let wait = self.by_conn.remove(&conn)?;
        wait.until_ms
            .iter()
            .chain(&wait.retry_at_ms)
            .for_each(|at_ms| _ = self.timeouts.remove(&(*at_ms, conn)));
        Some(wait)
    }

    pub(crate) fn time_out_at(&mut self, conn: u64, until_ms: Option<u64>) {
        self.of(conn).until_ms = until_ms;
        self.timeouts.extend(until_ms.map(|until_ms| (until_ms, conn)));
    }

    /// The timeouts and timed retries that have come, each with its connection.
    pub(crate) fn due(&self, monotonic_ms: u64) -> Vec<(u64, u64)> {
        self.timeouts.range(..=(monotonic_ms, u64::MAX)).copied().collect()
    }

    pub(crate) fn check(&self, connections: &Connections, holding: &Holding) {
        let times = self.by_conn.values().flat_map(|wait| wait.until_ms.iter().chain(&wait.retry_at_ms));
        invariant!(times.count() == self.timeouts.len(), "each timeout belongs to a blocked command");
        for (conn, wait) in self.by_conn.iter().filter(|(_, wait)| !wait.is_running()) {
            invariant!(
                !wait.ending && connections.by_id(*conn).is_some(),
                "the command of {conn} takes no item after it was to end"
            );
            if wait.phase == Phase::Sleeping {
                invariant!(wait.wakes_before_run.is_empty(), "no ready key waits for {conn}, which sleeps");
                invariant!(
                    if wait.held { holding.holds_any() } else { wait.wakes.is_empty() },
                    "{conn} has run since its last wake-up, unless a pause holds it"
                );
            }
        }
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

    /// Whether its command sleeps, or has slept and is to run again.
    pub(crate) fn has_blocked(&self, conn: u64) -> bool {
        self.by_conn.get(&conn).is_some_and(|wait| wait.blocked || wait.phase == Phase::Sleeping)
    }

    pub fn sleeps(&self, conn: u64) -> bool {
        self.by_conn.get(&conn).is_some_and(|wait| wait.phase == Phase::Sleeping)
    }
}

/// Whether a command moves an item from its first key to its second one.
pub(crate) fn moves(command: &KeyCommand) -> bool {
    matches!(command.spec.name, "blmove" | "brpoplpush")
}
