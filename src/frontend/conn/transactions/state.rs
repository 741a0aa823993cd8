//! What a core keeps for distributed transactions, as their coordinator and as a participant.

use super::links::{Links, Remote};
use super::records::Decision;
use super::sessions::{Coordinator, Phase, Sessions};
use crate::conn::client::connection::Connections;
use crate::conn::post::Post;
use crate::conn::tasks::Mailbox;
use haypile_base::error::ClientError;
use haypile_base::metrics::CoreStats;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::TableSlots;
use haypile_base::util::latest::LatestCopy;
use haypile_base::{invariant, knobs, limits};
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::{ClientId, Message, Step, StepDone};
use haypile_storage::store::transaction_records::RecordNames;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

const IN_DOUBT: ClientError =
    ClientError::fixed("CLUSTERDOWN the key belongs to a transaction that waits for other nodes");

/// Sessions and links are looked after this often.
const CHECK_EVERY_MS: u64 = 100;

#[derive(Default)]
pub(crate) struct Distributed {
    pub links: Links,
    pub sessions: Sessions,
    /// Where the answers of shards go, by the number of their step.
    pub(crate) steps: FxHashMap<u64, Mailbox<StepDone>>,
    pub(crate) names: RecordNames,
    /// The decisions that this core is to delete, by the time from which it may try, and their ids.
    pub(crate) decisions: BTreeMap<(u64, u64), Decision>,
    /// The task that deletes `decisions` is running.
    pub(crate) is_forgetting: bool,
    pub(crate) without_majority: LatestCopy<Arc<TableSlots>>,
    random: RandomState,
    last_number: u64,
    check_at_ms: u64,
}

impl Distributed {
    pub(crate) fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// An id for a transaction or session. It has 62 random bits, so no other that exists at the same time has it.
    pub(crate) fn new_id(&mut self) -> u64 {
        let number = self.number();
        ClientId::DISTRIBUTED | self.random.hash_one(number) >> 2
    }

    /// Opens a session on a node, which may be this one.
    pub(crate) fn open(&mut self, peer: &Arc<Peer>, id: u64, context: &Context, post: &mut Post) -> Remote {
        if context.map.own() != Some(peer) {
            return self.links.open(peer, id, post, context.clock.monotonic_ms());
        }
        let responses = Mailbox::default();
        Remote::here(id, self.sessions.open(id, Coordinator::Here(responses.clone())), responses)
    }

    /// Takes a shard's answer. Nothing waits for it if the session has stopped waiting for copies.
    pub fn step_done(&mut self, done: StepDone) {
        if let Some(answers) = self.steps.get(&done.gather().number) {
            answers.send(done);
        }
    }

    /// Gives this turn's messages to the connections.
    #[inline]
    pub fn flush(&self, connections: &mut Connections, monotonic_ms: u64) {
        if !self.links.is_empty() || self.sessions.has_streams() {
            self.links.flush(connections, monotonic_ms);
            self.sessions.flush(connections, monotonic_ms);
        }
    }

    pub fn tick(&mut self, context: &Context, connections: &mut Connections, post: &mut Post) {
        let monotonic_ms = context.clock.monotonic_ms();
        if monotonic_ms < self.check_at_ms {
            return;
        }
        self.check_at_ms = monotonic_ms + CHECK_EVERY_MS;
        if knobs::are_on() {
            self.sessions.check(&context.map);
        }
        self.links.close_silent(connections, monotonic_ms);
        self.sessions.close_silent(connections, monotonic_ms);
        // Refuse the commands that wait for the keys of a transaction that began to write long ago. Only other nodes
        // can end that transaction, so the commands might wait for ever.
        let is_stuck = |since_ms| monotonic_ms >= since_ms + limits::FORWARD_WAIT_MS;
        let states = self.sessions.iter().map(|session| session.state.borrow());
        for state in states.filter(|state| state.writes_since_ms.is_some_and(is_stuck)) {
            for (shard, key) in state.held.iter().filter_map(|held| Some((held.shard, held.key()?))) {
                post.send(context.owner_of(shard), Message::Step(Step::TurnAway { key, error: IN_DOUBT }));
            }
        }
    }

    pub fn check(&self, has_tasks: bool) {
        invariant!(
            has_tasks || self.sessions.iter().next().is_none(),
            "each session has a task that will end it"
        );
        invariant!(has_tasks || self.steps.is_empty(), "no step outlives its task");
        invariant!(
            self.decisions.is_empty() || self.is_forgetting && has_tasks,
            "a task will delete the decisions"
        );
    }

    pub fn fill_stats(&self, stats: &mut CoreStats, context: &Context) {
        let states = self.sessions.iter().map(|session| session.state.borrow());
        let in_doubt = states.filter_map(|state| match state.phase {
            Phase::InDoubt(id, home) => Some((state.writes_since_ms?, (id, home))),
            _ => None,
        });
        let mut all: Vec<_> = in_doubt.collect();
        all.sort_unstable();
        stats.distributed_in_doubt = all.len() as u64;
        for (since_ms, (id, (table, slot))) in all.into_iter().take(limits::distributed::IN_DOUBT_SHOWN_MAX) {
            let (seconds, table, slot) = ((context.clock.monotonic_ms() - since_ms) / 1000, table.0, slot.0);
            stats.oldest_in_doubt.push(format!(
                "transaction {id:x} is in doubt for {seconds} s: its keys wait for the primary of slot {slot} in table {table}"
            ));
        }
    }
}
