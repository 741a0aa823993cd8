//! Decides on which node a command runs, and forwards the commands on other nodes' slots, singly or in
//! batches.
//!
//! A command that the other node has not run is retried, here or on a third node. `links.rs` knows how
//! commands and replies travel, and `multi_node.rs` has the commands that several nodes run.

use super::batch::{BatchCommand, EncodedReplies, ForwardBatch};
use super::judge::Judge;
use super::links::{LostLink, Passed, Received, is_not_served, moved_to};
use super::multi_node::{self, NO_CLIENT, has_slots};
use super::spread::{self, Share};
use super::work::{Forwarded, ForwardedWork, Takes};
use super::{tracking, waiting, watching};
use crate::conn::client::connection::{ConnIndex, Connection, Connections, Flow};
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::nodes::distributed::coordinator;
use crate::conn::nodes::{link_events, subscribers};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId};
use haypile_base::{limits, sometimes};
use haypile_commands::command::stream::read::ids_from_node;
use haypile_commands::command::{Group, KeyArgs, KeyCommand, Keys, ONE_KEY, Spec, flag};
use haypile_commands::program::block;
use haypile_engine::routing::access::{APART, Elsewhere, SlotAccess, Verdict, judge};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::messages::{Answer as Answered, Call, Message, OwnedCall};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A node that keeps a blocking command for longer has not refused it, but has let it wait.
const REFUSAL_MS: u64 = 500;
const NO_ANSWER: &str = "it does not answer";

/// The table of a script that names no key, or of the first script in a block that names none.
fn table_of_keyless_script(call: &Call<'_>) -> Option<TableId> {
    let table = match call.command.spec.group {
        Group::Scripting => call.table,
        Group::Transactions => block::table_of_script(&call.args)?,
        _ => return None,
    };
    call.command.spec.keys.of(&call.args).ok()?.is_empty().then_some(table)
}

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

/// Splits batches into single commands. Those of clients that have disconnected are left out.
fn apart(passed: Vec<Passed>, connections: &mut Connections) -> Vec<Forwarded> {
    let mut all = Vec::new();
    for passed in passed {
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

impl Core {
    /// Whether a command of this connection may run on this node now.
    pub fn verdict(&self, index: ConnIndex, call: &Call<'_>) -> Verdict {
        let verdict = self.judge(index).verdict(&self.node.map, call.table, &call.command.spec, &call.args);
        if self.node.map.own().is_none() || verdict != Verdict::Serve {
            return verdict;
        }
        let table = table_of_keyless_script(call);
        table.and_then(|table| self.table_verdict(index, table, call.writes())).unwrap_or(verdict)
    }

    /// In a cluster: as `verdict`, for a command that may use any key of a table. `None`: the table has
    /// several primaries, or the client finds the right node itself.
    pub(crate) fn table_verdict(&self, index: ConnIndex, table: TableId, writes: bool) -> Option<Verdict> {
        const ANY_KEY: Spec =
            Spec { keys: Keys::Beyond { find: |_| Ok(KeyArgs::new()), beyond: |_| true }, ..ONE_KEY };
        let (map, access) = (&self.node.map, SlotAccess { readonly: false, ..self.slot_access(index) });
        map.own()?;
        let is_forwarded = self.connections[index].session.is_forwarded;
        if !is_forwarded && (access.elsewhere != Elsewhere::Forward || !map.has_table(table, 0)) {
            return None;
        }
        let spec = Spec { flags: if writes { flag::WRITE } else { 0 }, ..ANY_KEY };
        let verdict = judge(map, self.node.hash, access, table, &spec, &Args::new(&[], &[]));
        (verdict != Verdict::Refuse(APART)).then_some(verdict)
    }

    pub(crate) fn judge(&self, index: ConnIndex) -> Judge {
        let incomplete = self.owner.context.incomplete().slots().cloned();
        Judge::new(&self.node, &self.connections[index].session, self.slot_access(index), incomplete)
    }

    pub fn slot_access(&self, index: ConnIndex) -> SlotAccess {
        let (session, config) = (&self.connections[index].session, &self.node.config);
        let elsewhere = match () {
            // A command is forwarded at most once. On a core's own port, clients find the right node
            // themselves.
            () if session.is_forwarded => Elsewhere::Redirect,
            () if config.slot_redirect && (session.shard_aware || !config.slot_forward) => {
                Elsewhere::Redirect
            }
            () if config.slot_forward => Elsewhere::Forward,
            () => Elsewhere::Refuse,
        };
        SlotAccess {
            elsewhere,
            readonly: session.readonly,
            // Only a cluster has leases.
            lapsed: session.awaits_fence || self.gate(index).is_fenced && self.node.map.own().is_some(),
            lacks_copies: self.owner.context.published.lacks_quorum(self.consensus_level())
                && !self.owner.context.is_async(session.table),
            ports_apart: config.ports_apart(session.encrypted),
        }
    }

    /// Notes that a command from another node was refused because of its slots. That node may retry it here, and the
    /// commands that it has already sent behind it must not run first. If the error names this node, the link refuses
    /// them from now on, until a fence arrives. Otherwise this node lacks the slot and refuses its commands anyway, so
    /// the link waits for a fence only once this node gains slots.
    pub fn note_refused(&mut self, index: ConnIndex, error: &ClientError) {
        let session = &mut self.connections[index].session;
        let is_retried = error.0.starts_with("MOVED ") || error.0.starts_with("ERR Partition not found");
        if !session.sends_fences || !is_retried {
            return;
        }
        match self.node.map.own() {
            Some(own) if error.0.ends_with(&format!(" {own}")) => session.awaits_fence = true,
            Some(_) => session.was_refused = true,
            None => session.was_refused = session.knows_awaits_fence,
        }
    }

    /// As `forward_target`, but `None` for a command with so many arguments that only the pool may locate its
    /// keys.
    pub fn is_elsewhere(&self, index: ConnIndex, call: &Call<'_>) -> Option<Arc<Peer>> {
        if call.args.len() <= limits::ARGS_PER_TURN_MAX { self.forward_target(index, call) } else { None }
    }

    /// The node that is to run a command, if it is another one.
    pub(crate) fn forward_target(&self, index: ConnIndex, call: &Call<'_>) -> Option<Arc<Peer>> {
        match self.node.config.slot_forward.then(|| self.verdict(index, call)) {
            Some(Verdict::Forward(peer)) => Some(peer),
            _ => None,
        }
    }

    fn slot_of(&self, work: &ForwardedWork) -> Option<Slot> {
        match work {
            ForwardedWork::Call(call) => self.first_slot(&call.call()),
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => commands.slot,
        }
    }

    /// Whether the cluster's map has the slot of this work on another node than `peer`.
    fn has_left(&self, work: &ForwardedWork, peer: &Arc<Peer>) -> bool {
        let map = &self.node.map;
        map.own().is_some() && self.slot_of(work).is_some_and(|slot| map.node_of(work.table(), slot) != *peer)
    }

    /// The slot of a command's first key.
    pub fn first_slot(&self, call: &Call<'_>) -> Option<Slot> {
        let key = call.command.spec.keys.of(&call.args).ok()?.into_iter().next()?;
        Some(self.owner.context.hash_of(call.table).slot_of(call.args.get(key.arg)))
    }

    /// Forwards a command to another node.
    pub fn forward(&mut self, index: ConnIndex, call: &Call<'_>, peer: &Arc<Peer>) -> Flow {
        let spec = &call.command.spec;
        let connection = &self.connections[index];
        let takes = match () {
            () if call.command.may_wait(&call.args) => Takes::UntilServed,
            () if spec.keys.of(&call.args).is_ok_and(|keys| keys.len() > 1) => Takes::Long,
            () => Takes::Little,
        };
        if takes != Takes::Little && !connection.pending.is_empty() {
            return Flow::Blocked;
        }
        if connection.has_waited_in_vain && self.node.status().silent.contains(peer) {
            self.refuse(index, coordinator::UNREACHABLE, Some(spec.called(&call.args)));
            return Flow::Next;
        }
        let connection = &mut self.connections[index];
        if self.forwarding.is_full(peer, call.table, &self.node.config) {
            return Flow::Starved;
        }
        let owned = call.to_owned();
        let ticket = match takes {
            Takes::Little => {
                // A node forwards a command to itself in order to retry it, as with a write while replicas are missing.
                // That needs a barrier, or the client's later reads would run here at once and overtake the command.
                connection.barrier |= self.node.map.own() == Some(peer);
                let ticket = ReplyTicket::new(connection.id, connection.pending.next_seq());
                let options = connection.take_reply_options();
                self.wait_for_one(index, options, call, Stage::Hop);
                ticket
            }
            _ => self.wait_for_call(index, &owned, Stage::Hop),
        };
        self.forward_for_ticket(ticket, ForwardedWork::Call(owned), peer, takes);
        Flow::Next
    }

    /// Forwards work whose reply has been reserved. If it may take long, no other command of the connection
    /// is under way.
    pub fn forward_for_ticket(
        &mut self,
        ticket: ReplyTicket,
        work: ForwardedWork,
        peer: &Arc<Peer>,
        takes: Takes,
    ) {
        let Some(index) = self.connections.by_id(ticket.conn()) else { return };
        let protocol = self.connections[index].session.protocol;
        let clock = &self.owner.context.clock;
        let until_ms = clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        let times_out_ms = work.timeout_ms().map(|timeout_ms| clock.monotonic_after(timeout_ms));
        let forwarded = Forwarded {
            ticket,
            protocol,
            work,
            takes,
            tries: 0,
            sent_ms: 0,
            until_ms,
            times_out_ms,
            share: None,
        };
        self.pass(index, forwarded, peer);
    }

    pub(super) fn pass(&mut self, index: ConnIndex, mut forwarded: Forwarded, peer: &Arc<Peer>) {
        forwarded.sent_ms = self.owner.context.clock.monotonic_ms();
        let (ticket, takes) = (forwarded.ticket, forwarded.takes);
        if takes != Takes::Little || forwarded.tries > 0 {
            self.connections.check_runs_alone(ticket);
        }
        if forwarded.work.writes() {
            waiting::note_forwarded_write(self, index, &forwarded, peer);
        }
        // A script goes on here when its query is answered.
        if !self.scripts.is_query(ticket) {
            self.connections[index].pending.note_runs_here(ticket.seq(), None);
        }
        match takes {
            // Time spent blocked does not count as running time, and the other node measures the command's runs.
            Takes::UntilServed => self.pause_timer(ticket),
            // An earlier try may have gone to another node.
            Takes::Watch => self.forwarding.release(ticket.conn()),
            _ => {}
        }
        let (config, post) = (&self.node.config, &mut self.post);
        // With BCAST, this node's own cores tell the client what changes here.
        let tracking = self.connections[index].session.tracking.as_deref();
        let tracking = tracking.filter(|of| of.prefixes.is_none() || self.node.map.own() != Some(peer));
        let link = if let Some(tracking) = tracking {
            let tracks_reads = tracking.tracks_command(ticket.seq());
            self.forwarding.pass_tracked(forwarded, peer, (tracking, tracks_reads), (config, post))
        } else if matches!(takes, Takes::Watch | Takes::Watched) {
            self.forwarding.pass_on_own(forwarded, peer, config, post)
        } else {
            let before = self.connections[index].link_in_use(peer).filter(|_| takes == Takes::Little);
            self.forwarding.pass(forwarded, peer, before, config, post)
        };
        if takes == Takes::Watch {
            self.cluster.watches.by_conn.entry(ticket.conn()).and_modify(|watch| watch.link = Some(link));
        }
        self.connections[index].note_forwarded(peer, link, ticket.seq(), takes == Takes::UntilServed);
    }

    /// Ends what other nodes do or keep for a client that has disconnected.
    pub(crate) fn forget_forwarded(&mut self, connection: &Connection) {
        let conn = connection.id;
        for of in connection.forwarded.iter().filter(|of| connection.pending.awaits(of.seq)) {
            self.forwarding.abandon(of.link, conn, &mut self.connections);
            self.execs.forget(conn);
            self.scripts.under_way.remove(&(conn, of.seq));
            self.scripts.querying.remove(&(conn, of.seq));
        }
        self.forwarding.close_own(conn, &mut self.connections);
        self.cluster.forget(conn);
        self.retries.forget(conn);
        self.spreads.forget(conn);
    }

    /// Handles bytes that another node has sent on a link.
    pub fn link_received(&mut self, link: u64, bytes: &[u8]) {
        let Received { answered, broken } = self.forwarding.received(link, bytes, &mut self.connections);
        for (passed, replies) in answered {
            match passed {
                Passed::One(forwarded) => self.forwarded_answered(forwarded, replies.bytes),
                Passed::Batch(batch) => self.batch_answered(&batch, &replies),
            }
        }
        if let Some(why) = broken {
            self.link_lost(link, &why);
        }
    }

    /// Makes a blocking XREAD wait from explicit ids on. `$` would stand for other ids after a move of the
    /// slot.
    fn wait_from(&mut self, mut forwarded: Forwarded, call: OwnedCall) {
        let index = self.connections.by_id(forwarded.ticket.conn());
        let Some(index) = index.filter(|_| !self.close_if_left(&forwarded)) else { return };
        let verdict = self.verdict(index, &call.call());
        forwarded.work = ForwardedWork::Call(call);
        match verdict {
            Verdict::Forward(peer) => self.pass(index, forwarded, &peer),
            _ => self.forward_again(forwarded, None),
        }
    }

    fn forwarded_answered(&mut self, mut forwarded: Forwarded, reply: Bytes) {
        forwarded.restart_deadline(self.owner.context.clock.monotonic_ms(), REFUSAL_MS);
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
            None if multi_node::is_uneven(self, &mut forwarded, &reply) => self.forward_later(forwarded),
            None => self.answer_forwarded(&forwarded, Reply::Ready(reply)),
        }
    }

    /// Handles a link that has broken, or could not be made.
    pub fn link_lost(&mut self, link: u64, why: &str) {
        tracking::tracking_lost(self, link);
        let Some(lost) = self.forwarding.lost(link) else { return };
        let LostLink { peer, unanswered, was_connected, is_first } = lost;
        if is_first && !unanswered.is_empty() {
            tracing::warn!(%peer, why, commands = unanswered.len(), "a link to another node is lost");
        }
        // The last commands come first: a read is not retried if it could see a later write of its client.
        let mut written = BTreeSet::new();
        for mut forwarded in apart(unanswered, &mut self.connections).into_iter().rev() {
            if self.close_if_left(&forwarded) {
                continue;
            }
            // Each try at a node that does not answer takes long, and must not lead to more tries there.
            let failure_ms = match was_connected && why != NO_ANSWER || self.has_left(&forwarded.work, &peer)
            {
                true => REFUSAL_MS,
                false => 2 * limits::FORWARD_SILENCE.as_millis() as u64 + limits::FORWARD_WAIT_MS,
            };
            forwarded.restart_deadline(self.owner.context.clock.monotonic_ms(), failure_ms);
            let target = (forwarded.ticket.conn(), self.slot_of(&forwarded.work));
            if forwarded.work.writes() {
                written.insert(target);
            }
            let is_optional = forwarded.share.as_ref().is_some_and(|share| self.spreads.is_for_all(share.of));
            if is_optional {
                self.answer_forwarded(&forwarded, Reply::Ready(Bytes::from_static(b":0\r\n")));
            } else if was_connected && written.contains(&target) {
                if why == NO_ANSWER && !self.has_left(&forwarded.work, &peer) {
                    self.connections.note_waited_in_vain(forwarded.ticket);
                }
                let error =
                    format!("ERR {peer} has this slot, and was lost: the command may have run there or not");
                self.answer_forwarded(&forwarded, Reply::Error(ClientError::new(error)));
            } else if forwarded.takes == Takes::Watched {
                let reply = watching::watches_are_gone(&mut self.cluster.watches, &forwarded, true);
                self.answer_forwarded(&forwarded, reply);
            } else {
                self.forward_later(forwarded);
            }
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

    fn forward_later(&mut self, forwarded: Forwarded) {
        let now_ms = self.owner.context.clock.monotonic_ms();
        // A blocking command may have been sent on long after the command that waited.
        let is_hopeless =
            forwarded.takes != Takes::UntilServed && self.connections.has_waited_in_vain(forwarded.ticket);
        if now_ms < forwarded.until_ms && !is_hopeless {
            self.connections.make_barrier(forwarded.ticket);
            // A slot that moves is served again soon. Before each pause, nodes may have redirected the
            // command a few times.
            let pause_ms = limits::FORWARD_PAUSE_MS.min(1 << (forwarded.tries / 4).min(10));
            let pause_ms = forwarded.share.as_ref().map_or(pause_ms, Share::pause_ms);
            return self.retries.wait_until(now_ms + pause_ms, forwarded);
        }
        self.connections.note_waited_in_vain(forwarded.ticket);
        self.answer_forwarded(&forwarded, Reply::Error(coordinator::UNREACHABLE));
    }

    /// Gives a reply to the client, or merges it with the replies of other nodes to the same command.
    fn answer_forwarded(&mut self, forwarded: &Forwarded, reply: Reply) {
        let Some(share) = &forwarded.share else { return self.answer_whole(forwarded, reply) };
        match self.spreads.answered(share, reply) {
            Some((ticket, _)) if ticket.conn() == NO_CLIENT => {
                if let Some(program) = self.pubsub.take_program(ticket.seq()) {
                    self.answer(program.answer, program.log_wait);
                }
            }
            Some((ticket, replies)) if replies.are_long() => {
                let to = self.node.core;
                let job = move || {
                    let (conn, seq) = (ticket.conn(), ticket.seq());
                    let answer = Answered { conn, seq, reply: replies.into_one() };
                    JobResult::Told { to, message: Box::new(Message::Answers(vec![answer])) }
                };
                self.owner.context.jobs.run(true, job);
            }
            Some((ticket, replies)) => self.answer_ticket(ticket, replies.into_one()),
            None => {}
        }
    }

    /// Takes the final reply to work that one node has run.
    fn answer_whole(&mut self, forwarded: &Forwarded, reply: Reply) {
        self.retries.large.remove(&forwarded.ticket.conn());
        let Some(reply) = multi_node::continue_scan(self, forwarded, reply) else { return };
        let reply = match (&forwarded.work, forwarded.takes) {
            (ForwardedWork::Block(_, skipped), _) => Some(reply_of_block(reply, skipped)),
            (_, Takes::Watch | Takes::Watched) => Some(watching::watch_answered(self, forwarded, reply)),
            _ => waiting::primary_answered(self, forwarded.ticket, reply),
        };
        reply.into_iter().for_each(|reply| self.answer_ticket(forwarded.ticket, reply));
    }

    /// Gives up links to nodes that do not answer. Such a node may be suspended, and then its connections
    /// stay open.
    fn end_silent_links(&mut self, monotonic_ms: u64) {
        let (map, own) = (&self.node.map, self.node.map.own());
        let is_there = |peer: &Peer| !self.node.status().silent.iter().any(|silent| **silent == *peer);
        // Only in a cluster do other nodes replace a silent one.
        let has_no_slots = |peer: &Peer| own.is_some_and(|own| *peer != **own) && !has_slots(map, peer);
        if own.is_none() {
            // In a cluster, heartbeats between the nodes make probes unnecessary.
            self.forwarding.probe_health(monotonic_ms, &self.node.config, &mut self.post);
        }
        let silent = self.forwarding.silent(monotonic_ms, has_no_slots, is_there);
        for (link, conn) in silent {
            self.connections.close_link(conn);
            self.link_lost(link, NO_ANSWER);
        }
    }

    pub fn forward_delayed(&mut self, monotonic_ms: u64) {
        self.end_silent_links(monotonic_ms);
        self.forwarding.close_idle(monotonic_ms, &mut self.connections);
        for forwarded in self.retries.due(monotonic_ms) {
            self.forward_again(forwarded, None);
        }
    }

    /// Sends the retries whose earlier commands are answered, and then all that this turn has for other
    /// nodes.
    pub fn send_forwarded(&mut self) {
        let now_ms = self.owner.context.clock.monotonic_ms();
        while let Some((forwarded, redirect)) = self.retries.next() {
            match now_ms < forwarded.until_ms {
                true => self.forward_again(forwarded, redirect.as_ref()),
                false => self.forward_later(forwarded),
            }
        }
        self.forwarding.send(&mut self.connections);
        self.distributed.flush(&mut self.connections, now_ms);
    }

    /// Retries a command that the other node has not run: on the node that its MOVED error names, or else
    /// where the map has the slot.
    fn forward_again(&mut self, mut forwarded: Forwarded, redirect: Option<&Arc<Peer>>) {
        let ticket = forwarded.ticket;
        if self.close_if_left(&forwarded) {
            return;
        }
        // The command may be answered by now, if this is a share of a round that was given up.
        let Some(index) = self.connections.make_barrier(ticket) else { return };
        if !self.connections[index].pending.is_next(ticket.seq()) {
            // The retry must not overtake what the client has sent before.
            sometimes!(RetryBehindEarlierCommand);
            forwarded.until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
            return self.retries.wait_for_turn(forwarded, redirect.cloned());
        }
        if let Some(share) = forwarded.share.take() {
            return multi_node::share_again(self, index, &share, forwarded);
        }
        if let ForwardedWork::Call(call) = &forwarded.work {
            let args = call.call().args;
            if let Err(refused) = self.connections[index].session.user.check_in(call.table, &args) {
                return self.answer_ticket(ticket, refused.error(&args).into());
            }
        }
        forwarded.tries += 1;
        forwarded.work.time_out_at(forwarded.times_out_ms, self.owner.context.clock.monotonic_ms());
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
                forwarded.until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
                return self.forward_later(forwarded);
            }
            self.connections[index].pending.note_runs_here(ticket.seq(), Some(call.command.spec.name));
            self.note_reads_again(index, ticket, &call.call());
        }
        match (known, redirect, forwarded.work) {
            (Verdict::Serve | Verdict::Distribute, _, ForwardedWork::Call(call))
                if call.command.spec.has(flag::BLOCKING) =>
            {
                self.begin_waiting(ticket, call);
            }
            (Verdict::Distribute, _, ForwardedWork::Call(call)) => coordinator::start(self, ticket, call),
            (Verdict::Serve, _, ForwardedWork::Call(call)) => self.run_for_ticket(ticket, call),
            // Its keys were on one node, and are on several now.
            (Verdict::Refuse(error), _, ForwardedWork::Call(call))
                if error == APART && spread::by_keys(call.command.spec.name).is_some() =>
            {
                self.plan_large_command(index, ticket, call);
            }
            (Verdict::Refuse(error), None, _) => self.answer_ticket(ticket, Reply::Error(error)),
            // While a slot moves, two nodes may each take the other for its primary.
            (Verdict::Forward(known), redirect, work) if !forwarded.tries.is_multiple_of(4) => {
                self.pass(index, Forwarded { work, ..forwarded }, redirect.unwrap_or(&known));
            }
            (_, _, work) => self.forward_later(Forwarded { work, ..forwarded }),
        }
    }

    /// A connection's large command that was forwarded whole, if no single node has its keys any more.
    fn take_large_if_apart(&mut self, index: ConnIndex) -> Option<OwnedCall> {
        let conn = self.connections[index].id;
        let verdict = self.verdict(index, &self.retries.large.get(&conn)?.call());
        [Verdict::Distribute, Verdict::Refuse(APART)]
            .contains(&verdict)
            .then(|| self.retries.large.remove(&conn))?
    }

    /// Where work is to run now. A transaction or script whose keys have come apart becomes a call again.
    fn verdict_again(&self, index: ConnIndex, ticket: ReplyTicket, work: &mut ForwardedWork) -> Verdict {
        let commands = match work {
            ForwardedWork::Call(call) => return self.verdict(index, &call.call()),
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
        match program.filter(|call| self.verdict(index, &call.call()) == Verdict::Distribute) {
            Some(call) => {
                *work = ForwardedWork::Call(call.clone());
                Verdict::Distribute
            }
            None => Verdict::Forward(peer),
        }
    }
}

/// Commands that leave in batches.
impl Core {
    /// Forwards a command on one key in a batch. `bytes` is the command as the client has sent it.
    pub fn forward_plain(
        &mut self,
        index: ConnIndex,
        command: &'static KeyCommand,
        bytes: &[u8],
        peer: &Arc<Peer>,
    ) -> Flow {
        let connection = &mut self.connections[index];
        let before = connection.link_in_use(peer);
        if before.is_none() && self.forwarding.is_full(peer, connection.session.table, &self.node.config) {
            return Flow::Starved;
        }
        let seq = connection.pending.next_seq();
        let (ticket, options) = (ReplyTicket::new(connection.id, seq), connection.take_reply_options());
        connection.pending.wait_in_batch(options, command.spec.name);
        let (table, protocol) = (connection.session.table, connection.session.protocol);
        let plain = BatchCommand { command, bytes, ticket, table, protocol };
        let times = (self.timing.skip(), self.owner.context.clock.monotonic_ms());
        let link = self.forwarding.join(&plain, peer, before, times, (&self.node.config, &mut self.post));
        connection.note_forwarded(peer, link, seq, false);
        connection.session.written.elsewhere |= command.spec.has(flag::WRITE);
        Flow::Next
    }

    /// Another node has answered commands of a batch.
    fn batch_answered(&mut self, batch: &ForwardBatch, replies: &EncodedReplies) {
        let Some(index) = self.connections.by_id(batch.conn) else { return };
        let nanos = batch.began.elapsed();
        let is_slow = self.is_slow(nanos);
        for (at, ((seq, command), range)) in batch.commands().zip(replies.ranges()).enumerate() {
            if is_slow || replies.bytes[range.start] == b'-' {
                // The command may have to be retried, or entered in the slow log.
                let forwarded = batch.take_out(at, &mut self.connections[index].pending);
                self.forwarded_answered(forwarded, replies.bytes.slice(range));
                continue;
            }
            self.connections[index].pending.answer_in_batch(seq, &replies.bytes, range);
            self.note_times([command.spec.name, ""], nanos, false);
        }
        self.go_on(index);
    }
}

/// Wrappers for `core.rs`. It cannot import the modules that do the work, because they import `core.rs`.
impl Core {
    /// After the map has changed: notes the watched keys and the written slots that have another primary.
    pub(crate) fn recheck_primaries(&mut self, before: &SlotMap) {
        watching::recheck_watches(self);
        waiting::recheck_writes(&mut self.connections, before, &self.node.map);
    }

    /// Looks after the links that bring other nodes' events and invalidations.
    pub(crate) fn tick_listening(&mut self, monotonic_ms: u64) {
        subscribers::tick_subscribers(self, monotonic_ms);
        tracking::check_tracking(self, monotonic_ms);
    }

    pub(crate) fn stop_tracking_at_nodes(&mut self, conn: u64) {
        tracking::stop_tracking_at_nodes(self, conn);
    }

    pub(crate) fn any_link_connected(&mut self, link: u64, conn: u64) -> bool {
        link_events::connected(self, link, conn)
    }

    pub(crate) fn any_link_lost(&mut self, link: u64, why: &str) {
        link_events::lost(self, link, why);
    }
}
