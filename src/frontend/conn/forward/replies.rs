//! Takes the replies of other nodes. A command that the other node has not run is retried, here or on a third node.

use super::forwarder::{Forwarder, Outcome};
use super::links::{LostLink, Passed, is_not_served, moved_to};
use super::multi_node::{NO_CLIENT, has_slots};
use super::routing::first_slot;
use super::spread::{self, Share};
use super::work::{Forwarded, ForwardedWork, Takes, UNREACHABLE};
use super::{waiting, watching};
use crate::conn::client::connection::{ConnIndex, Connections};
use crate::conn::client::pending::ReplyTicket;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::Slot;
use haypile_base::slot::assignment::Peer;
use haypile_base::{limits, sometimes};
use haypile_commands::command::stream::read::ids_from_node;
use haypile_engine::routing::access::{APART, Verdict};
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::messages::{Answer, Message, OwnedCall};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A node that keeps a blocking command for longer has not refused it, but has let it wait.
const REFUSAL_MS: u64 = 500;

/// The reply of a forwarded block, as if it had run here. `skipped`: see `ForwardedWork::Block`.
fn reply_of_block(reply: Reply, skipped: &[usize]) -> Reply {
    let items = match &reply {
        Reply::Ready(bytes) if !bytes.starts_with(b"*-") => spread::items_of(bytes),
        _ => None,
    };
    let Some(items) = items else { return reply };
    let kept = items.into_iter().enumerate().filter(|(at, _)| skipped.binary_search(at).is_err());
    Reply::Array(kept.map(|(_, item)| Reply::Ready(item)).collect())
}

/// Takes the commands of a lost link, and splits its batches. Those of clients that have disconnected are left out.
pub(crate) fn unanswered(lost: &mut LostLink, why: &str, connections: &mut Connections) -> Vec<Forwarded> {
    if lost.is_first && !lost.unanswered.is_empty() {
        tracing::warn!(peer = %lost.peer, why, commands = lost.unanswered.len(), "a link to another node is lost");
    }
    let mut all = Vec::new();
    for passed in lost.unanswered.drain(..) {
        match passed {
            Passed::One(forwarded) => all.push(forwarded),
            Passed::Batch(batch) => {
                let Some(index) = connections.by_id(batch.conn) else { continue };
                all.extend((0..batch.count()).map(|at| batch.take_out(at, &mut connections[index].pending)));
            }
        }
    }
    all
}

impl Forwarder<'_> {
    fn slot_of(&self, work: &ForwardedWork) -> Option<Slot> {
        match work {
            ForwardedWork::Call(call) => first_slot(self.context, &call.call()),
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => commands.slot,
        }
    }

    /// Whether the cluster's map has the slot of this work on another node than `peer`.
    fn has_left(&self, work: &ForwardedWork, peer: &Arc<Peer>) -> bool {
        let map = &self.node.map;
        map.own().is_some() && self.slot_of(work).is_some_and(|slot| map.node_of(work.table(), slot) != *peer)
    }

    /// Makes a blocking XREAD wait from explicit ids on. `$` would stand for other ids after a move of the
    /// slot.
    fn wait_from(&mut self, mut forwarded: Forwarded, call: OwnedCall) -> Outcome {
        let index = self.connections.by_id(forwarded.ticket.conn());
        let Some(index) = index.filter(|_| !self.close_if_left(&forwarded)) else { return Outcome::UnderWay };
        let verdict = self.routing(index).verdict(&call.call());
        forwarded.work = ForwardedWork::Call(call);
        match verdict {
            Verdict::Forward(peer) => {
                self.pass(index, forwarded, &peer);
                Outcome::UnderWay
            }
            _ => self.forward_again(forwarded, None),
        }
    }

    pub fn forwarded_answered(&mut self, mut forwarded: Forwarded, reply: Bytes) -> Outcome {
        forwarded.restart_deadline(self.context.clock.monotonic_ms(), REFUSAL_MS);
        if let ForwardedWork::Call(call) = &forwarded.work
            && call.command.spec.name == "xread"
            && let Some(ids) = ids_from_node(&reply)
        {
            let call = call.with(&ids);
            return self.wait_from(forwarded, call);
        }
        if forwarded.takes == Takes::Watched && is_not_served(&reply) {
            let reply = watching::watches_are_gone(&mut self.cluster.watches, &forwarded, false);
            return self.answer_forwarded(&forwarded, reply);
        }
        match moved_to(&reply) {
            // The node named by MOVED may not have all keys of the share.
            Some(_) if forwarded.share.is_some() => self.forward_later(forwarded),
            Some(peer) => self.forward_again(forwarded, Some(&peer)),
            None if is_not_served(&reply) => self.forward_later(forwarded),
            None if self.is_uneven(&mut forwarded, &reply) => self.forward_later(forwarded),
            None => self.answer_forwarded(&forwarded, Reply::Ready(reply)),
        }
    }

    /// Retries or answers a command of a lost link. The last commands must come first: a read is not retried if it could
    /// see a later write of its client. `written` collects these writes.
    pub fn lost(
        &mut self,
        mut forwarded: Forwarded,
        LostLink { peer, was_connected, .. }: &LostLink,
        is_silent: bool,
        written: &mut BTreeSet<(u64, Option<Slot>)>,
    ) -> Outcome {
        if self.close_if_left(&forwarded) {
            return Outcome::UnderWay;
        }
        // Each try at a node that does not answer takes long, and must not lead to more tries there.
        let failure_ms = match *was_connected && !is_silent || self.has_left(&forwarded.work, peer) {
            true => REFUSAL_MS,
            false => 2 * limits::FORWARD_SILENCE.as_millis() as u64 + limits::FORWARD_WAIT_MS,
        };
        forwarded.restart_deadline(self.context.clock.monotonic_ms(), failure_ms);
        let target = (forwarded.ticket.conn(), self.slot_of(&forwarded.work));
        if forwarded.work.writes() {
            written.insert(target);
        }
        let is_optional = forwarded.share.as_ref().is_some_and(|share| self.spreads.is_for_all(share.of));
        if is_optional {
            self.answer_forwarded(&forwarded, Reply::Ready(Bytes::from_static(b":0\r\n")))
        } else if *was_connected && written.contains(&target) {
            if is_silent && !self.has_left(&forwarded.work, peer) {
                self.connections.note_waited_in_vain(forwarded.ticket);
            }
            let error =
                format!("ERR {peer} has this slot, and was lost: the command may have run there or not");
            self.answer_forwarded(&forwarded, Reply::Error(ClientError::new(error)))
        } else if forwarded.takes == Takes::Watched {
            let reply = watching::watches_are_gone(&mut self.cluster.watches, &forwarded, true);
            self.answer_forwarded(&forwarded, reply)
        } else {
            self.forward_later(forwarded)
        }
    }

    /// Returns true for a blocking command whose client has left. It is not sent again, because it could take an item that
    /// was pushed since.
    fn close_if_left(&mut self, forwarded: &Forwarded) -> bool {
        let index = self.connections.by_id(forwarded.ticket.conn());
        let index =
            index.filter(|index| forwarded.takes == Takes::UntilServed && self.connections[*index].ended);
        index.map(|index| self.connections.close_gracefully(vec![index])).is_some()
    }

    pub fn forward_later(&mut self, forwarded: Forwarded) -> Outcome {
        let now_ms = self.context.clock.monotonic_ms();
        // A blocking command may have been sent on long after the command that waited.
        let is_hopeless =
            forwarded.takes != Takes::UntilServed && self.connections.has_waited_in_vain(forwarded.ticket);
        if now_ms < forwarded.until_ms && !is_hopeless {
            self.connections.make_barrier(forwarded.ticket);
            // A slot that moves is served again soon. Before each pause, nodes may have redirected the
            // command a few times.
            let pause_ms = limits::FORWARD_PAUSE_MS.min(1 << (forwarded.tries / 4).min(10));
            let pause_ms = forwarded.share.as_ref().map_or(pause_ms, Share::pause_ms);
            self.retries.wait_until(now_ms + pause_ms, forwarded);
            return Outcome::UnderWay;
        }
        self.connections.note_waited_in_vain(forwarded.ticket);
        self.answer_forwarded(&forwarded, Reply::Error(UNREACHABLE))
    }

    /// Gives a reply to the client, or merges it with the replies of other nodes to the same command.
    fn answer_forwarded(&mut self, forwarded: &Forwarded, reply: Reply) -> Outcome {
        let Some(share) = &forwarded.share else { return self.answer_whole(forwarded, reply) };
        match self.spreads.answered(share, reply) {
            Some((ticket, _)) if ticket.conn() == NO_CLIENT => Outcome::Published(ticket.seq()),
            Some((ticket, replies)) if replies.are_long() => {
                let to = self.node.core;
                let job = move || {
                    let (conn, seq) = (ticket.conn(), ticket.seq());
                    let answer = Answer { conn, seq, reply: replies.into_one() };
                    JobResult::Told { to, message: Box::new(Message::Answers(vec![answer])) }
                };
                self.context.jobs.run(true, job);
                Outcome::UnderWay
            }
            Some((ticket, replies)) => Outcome::reply(ticket, replies.into_one()),
            None => Outcome::UnderWay,
        }
    }

    /// Takes the final reply to work that one node has run.
    fn answer_whole(&mut self, forwarded: &Forwarded, reply: Reply) -> Outcome {
        self.retries.large.remove(&forwarded.ticket.conn());
        let Some(reply) = self.continue_scan(forwarded, reply) else { return Outcome::UnderWay };
        let reply = match (&forwarded.work, forwarded.takes) {
            (ForwardedWork::Block(_, skipped), _) => reply_of_block(reply, skipped),
            (_, Takes::Watch | Takes::Watched) => watching::watch_answered(self, forwarded, reply),
            _ => return waiting::primary_answered(self, forwarded.ticket, reply),
        };
        Outcome::reply(forwarded.ticket, reply)
    }

    /// The links to nodes that do not answer, and their connections. Such a node may be suspended, and then these stay
    /// open.
    pub fn silent_links(&mut self, monotonic_ms: u64) -> Vec<(u64, Option<u64>)> {
        let (map, own) = (&self.node.map, self.node.map.own());
        let is_there = |peer: &Peer| !self.node.status().silent.iter().any(|silent| **silent == *peer);
        // Only in a cluster do other nodes replace a silent one.
        let has_no_slots = |peer: &Peer| own.is_some_and(|own| *peer != **own) && !has_slots(map, peer);
        if own.is_none() {
            // In a cluster, heartbeats between the nodes make probes unnecessary.
            self.forwarding.probe_health(monotonic_ms, &self.node.config, self.post);
        }
        self.forwarding.silent(monotonic_ms, has_no_slots, is_there)
    }

    /// Retries a command that the other node has not run: on the node that its MOVED error names, or else
    /// where the map has the slot.
    pub fn forward_again(&mut self, mut forwarded: Forwarded, redirect: Option<&Arc<Peer>>) -> Outcome {
        let ticket = forwarded.ticket;
        if self.close_if_left(&forwarded) {
            return Outcome::UnderWay;
        }
        // The command may be answered by now, if this is a share of a round that was given up.
        let Some(index) = self.connections.make_barrier(ticket) else { return Outcome::UnderWay };
        if !self.connections[index].pending.is_next(ticket.seq()) {
            // The retry must not overtake what the client has sent before.
            sometimes!(RetryBehindEarlierCommand);
            forwarded.until_ms = self.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
            self.retries.wait_for_turn(forwarded, redirect.cloned());
            return Outcome::UnderWay;
        }
        if let Some(share) = forwarded.share.take() {
            return self.share_again(index, &share, forwarded);
        }
        if let ForwardedWork::Call(call) = &forwarded.work {
            let args = call.call().args;
            if let Err(refused) = self.connections[index].session.user.check_in(call.table, &args) {
                return Outcome::reply(ticket, refused.error(&args).into());
            }
        }
        forwarded.tries += 1;
        forwarded.work.time_out_at(forwarded.times_out_ms, self.context.clock.monotonic_ms());
        // Locating the keys of a large command takes long, so only every fourth try checks if they are on several
        // nodes.
        if forwarded.tries.is_multiple_of(4)
            && let Some(call) = self.take_large_if_apart(index)
        {
            forwarded.work = ForwardedWork::Call(call);
        }
        let known = self.verdict_again(index, ticket, &mut forwarded.work);
        if let (Verdict::Serve, ForwardedWork::Call(call)) = (&known, &forwarded.work) {
            if self.holding.holds(&call.command.spec) {
                // A pause that began while the command was at another node has not waited for it, so it must not run
                // now. Like any held command, it waits as long as the pause lasts.
                forwarded.until_ms = self.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
                return self.forward_later(forwarded);
            }
            self.connections[index].pending.note_runs_here(ticket.seq(), Some(call.command.spec.name));
        }
        match (known, redirect, forwarded.work) {
            (Verdict::Distribute, _, ForwardedWork::Call(call)) => Outcome::Distribute(ticket, call),
            (Verdict::Serve, _, ForwardedWork::Call(call)) => Outcome::RunHere(index, ticket, call),
            // Its keys were on one node, and are on several now.
            (Verdict::Refuse(error), _, ForwardedWork::Call(call))
                if error == APART && spread::by_keys(call.command.spec.name).is_some() =>
            {
                Outcome::Split(index, ticket, call)
            }
            (Verdict::Refuse(error), None, _) => Outcome::reply(ticket, Reply::Error(error)),
            // While a slot moves, two nodes may each take the other for its primary.
            (Verdict::Forward(known), redirect, work) if !forwarded.tries.is_multiple_of(4) => {
                self.pass(index, Forwarded { work, ..forwarded }, redirect.unwrap_or(&known));
                Outcome::UnderWay
            }
            (_, _, work) => self.forward_later(Forwarded { work, ..forwarded }),
        }
    }

    /// A connection's large command that was forwarded whole, if no single node has its keys any more.
    fn take_large_if_apart(&mut self, index: ConnIndex) -> Option<OwnedCall> {
        let conn = self.connections[index].id;
        let verdict = self.routing(index).verdict(&self.retries.large.get(&conn)?.call());
        [Verdict::Distribute, Verdict::Refuse(APART)]
            .contains(&verdict)
            .then(|| self.retries.large.remove(&conn))?
    }

    /// Where work is to run now. A transaction or script whose keys have come apart becomes a call again.
    fn verdict_again(&self, index: ConnIndex, ticket: ReplyTicket, work: &mut ForwardedWork) -> Verdict {
        let commands = match work {
            ForwardedWork::Call(call) => return self.routing(index).verdict(&call.call()),
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => commands,
        };
        let peer = match commands.slot {
            Some(slot) if self.node.map.own().is_some() => self.node.map.node_of(commands.table, slot),
            _ => commands.peer.clone(),
        };
        let program = self
            .scripts
            .under_way
            .get(&(ticket.conn(), ticket.seq()))
            .or_else(|| self.execs.forwarded_block(ticket));
        match program.filter(|call| self.routing(index).verdict(&call.call()) == Verdict::Distribute) {
            Some(call) => {
                *work = ForwardedWork::Call(call.clone());
                Verdict::Distribute
            }
            None => Verdict::Forward(peer),
        }
    }
}
