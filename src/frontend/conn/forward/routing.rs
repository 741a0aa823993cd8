//! Decides on which node a command runs, and forwards the commands on other nodes' slots, singly or in
//! batches.
//!
//! A command that the other node has not run is retried, here or on a third node. `links.rs` knows how
//! commands and replies travel, and `multi_node.rs` has the commands that several nodes run.

use super::batch::{BatchCommand, EncodedReplies, ForwardBatch};
use super::links::{EncodedCommands, Forwarded, ForwardedWork, LostLink, Passed, Received, Takes, moved_to};
use super::spread::{self, Merge, Share};
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::state::pubsub::PublishingProgram;
use crate::conn::timing::CommandTimer;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::metrics::slow::{LoggedArgs, Stage};
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::options::ScanOptions;
use haypile_commands::command::stream::read::ids_from_node;
use haypile_commands::command::{KeyCommand, Spec, flag};
use haypile_engine::routing::access::{APART, Elsewhere, SlotAccess, Verdict, judge};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::messages::{Answer as Answered, Call, Message, NodeCommand, OwnedCall};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The connection id in the tickets of pub/sub messages for other nodes. These are sent even if their client
/// disconnects.
const NO_CLIENT: u64 = 0;

fn has_slots(map: &SlotMap, peer: &Peer) -> bool {
    let is_its = |role: &Role| match role {
        Role::Moved(of) | Role::Follows(of) | Role::Leaving(of) => **of == *peer,
        Role::Primary | Role::Absent => false,
    };
    map.assigned().is_some_and(|all| all.iter().any(|(.., role)| is_its(role)))
}

impl Core {
    /// Whether a command of this connection may run on this node now.
    pub fn verdict(&self, index: ConnIndex, call: &Call<'_>) -> Verdict {
        let access = self.slot_access(index);
        judge(&self.node.map, self.node.hash, access, call.table, &call.command.spec, &call.args)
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
            lapsed: self.assigning.is_lapsed() || session.awaits_fence,
            lacks_copies: self.owner.context.published.lacks_quorum(self.consensus_level()),
            ports_apart: config.ports_apart(session.encrypted),
        }
    }

    /// Notes that a forwarded command was refused because of its slots. If it is retried here, the commands
    /// that the other node has sent behind it must not overtake it. If a third node has the slot, that can
    /// happen only once this node gets the slot.
    pub fn note_refused(&mut self, index: ConnIndex, error: &ClientError) {
        let session = &mut self.connections[index].session;
        let is_moved = session.sends_fences && error.0.starts_with("MOVED ");
        let Some(own) = self.node.map.own().filter(|_| is_moved) else { return };
        match error.0.ends_with(&format!(" {own}")) {
            true => session.awaits_fence = true,
            false => session.was_refused = true,
        }
    }

    /// As `forward_target`, but `None` for a command with so many arguments that only the pool may locate its
    /// keys.
    pub fn is_elsewhere(&self, index: ConnIndex, call: &Call<'_>) -> Option<Arc<Peer>> {
        let may_be = self.node.config.slot_forward && call.args.len() <= limits::ARGS_PER_TURN_MAX;
        match may_be.then(|| self.verdict(index, call)) {
            Some(Verdict::Forward(peer)) => Some(peer),
            _ => None,
        }
    }

    /// Forwards a command to another node.
    pub fn forward(&mut self, index: ConnIndex, call: &Call<'_>, peer: &Arc<Peer>) -> Flow {
        let spec = &call.command.spec;
        let connection = &mut self.connections[index];
        let takes = match () {
            () if call.command.may_wait(&call.args) => Takes::UntilServed,
            () if spec.keys.of(&call.args).is_ok_and(|keys| keys.len() > 1) => Takes::Long,
            () => Takes::Little,
        };
        if takes != Takes::Little && !connection.pending.is_empty() {
            return Flow::Blocked;
        }
        if self.forwarding.is_full(peer) {
            return Flow::Starved;
        }
        let owned = call.to_owned();
        let ticket = match takes {
            Takes::Long | Takes::UntilServed => self.wait_for_call(index, &owned, Stage::Hop),
            Takes::Little => {
                // The command is forwarded to this node itself, like a write that waits for replicas. Reads
                // behind it could run at once.
                connection.barrier |= self.node.map.own() == Some(peer);
                let ticket = ReplyTicket::new(connection.id, connection.pending.next_seq());
                let options = connection.take_reply_options();
                self.wait_for_one(index, options, call, Stage::Hop);
                ticket
            }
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
        let forwarded =
            Forwarded { ticket, protocol, work, takes, tries: 0, until_ms, times_out_ms, share: None };
        self.pass(index, forwarded, peer);
    }

    fn pass(&mut self, index: ConnIndex, forwarded: Forwarded, peer: &Arc<Peer>) {
        let (seq, takes) = (forwarded.ticket.seq(), forwarded.takes);
        self.connections[index].session.written.elsewhere |= forwarded.work.writes();
        let before = self.connections[index].link_in_use(peer).filter(|_| takes == Takes::Little);
        let link = self.forwarding.pass(forwarded, peer, before, &self.node.config, &mut self.post);
        self.connections[index].note_forwarded(peer, link, seq, takes == Takes::UntilServed);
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

    /// Restarts the time for retries of a command that was blocked on the other node: it begins to search for
    /// its slot only now. Attempts less than `retry_ms` apart belong to the same search.
    fn restart_deadline(&self, forwarded: &mut Forwarded, retry_ms: u64) {
        let now_ms = self.owner.context.clock.monotonic_ms();
        let is_first = forwarded.tries == 0 || now_ms > forwarded.until_ms + retry_ms;
        if forwarded.takes == Takes::UntilServed && is_first {
            forwarded.until_ms = now_ms + limits::FORWARD_WAIT_MS;
        }
    }

    /// Makes a blocking XREAD wait from explicit ids on. `$` would stand for other ids after a move of the
    /// slot.
    fn wait_from(&mut self, mut forwarded: Forwarded, call: OwnedCall) {
        let Some(index) = self.connections.by_id(forwarded.ticket.conn()) else { return };
        let verdict = self.verdict(index, &call.call());
        forwarded.work = ForwardedWork::Call(call);
        match verdict {
            Verdict::Forward(peer) => self.pass(index, forwarded, &peer),
            _ => self.forward_again(forwarded, None),
        }
    }

    fn forwarded_answered(&mut self, mut forwarded: Forwarded, reply: Bytes) {
        self.restart_deadline(&mut forwarded, limits::FORWARD_WAIT_MS);
        if let ForwardedWork::Call(call) = &forwarded.work
            && call.command.spec.name == "xread"
            && let Some(ids) = ids_from_node(&reply)
        {
            let call = call.with(&ids);
            return self.wait_from(forwarded, call);
        }
        match moved_to(&reply) {
            // The node named by MOVED may not have all keys of the share.
            Some(_) if forwarded.share.is_some() => self.forward_later(forwarded),
            Some(peer) => self.forward_again(forwarded, Some(&peer)),
            None if reply.starts_with(b"-ERR Partition not found") => self.forward_later(forwarded),
            None if self.is_uneven(&mut forwarded, &reply) => self.forward_later(forwarded),
            None => self.answer_forwarded(&forwarded, Reply::Ready(reply)),
        }
    }

    /// Handles a link that has broken, or could not be made.
    pub fn link_lost(&mut self, link: u64, why: &str) {
        let Some(lost) = self.forwarding.lost(link) else { return };
        let LostLink { peer, unanswered, was_connected, is_first } = lost;
        if is_first && !unanswered.is_empty() {
            tracing::warn!(%peer, why, commands = unanswered.len(), "a link to another node is lost");
        }
        // The last commands come first: a read is not retried if it could see a later write of its client.
        let mut written = BTreeSet::new();
        for mut forwarded in self.apart(unanswered).into_iter().rev() {
            // It may take this long to notice that a node does not answer.
            self.restart_deadline(&mut forwarded, 2 * limits::FORWARD_SILENCE.as_millis() as u64);
            let place = (forwarded.ticket.conn(), self.slot_of(&forwarded.work));
            if forwarded.work.writes() {
                written.insert(place);
            }
            let is_optional = forwarded.share.as_ref().is_some_and(|share| self.spreads.is_for_all(share.of));
            if is_optional {
                self.answer_forwarded(&forwarded, Reply::Ready(Bytes::from_static(b":0\r\n")));
            } else if was_connected && written.contains(&place) {
                let error =
                    format!("ERR {peer} has this slot, and was lost: the command may have run there or not");
                self.answer_forwarded(&forwarded, Reply::Error(ClientError::new(error)));
            } else {
                self.forward_later(forwarded);
            }
        }
    }

    fn forward_later(&mut self, forwarded: Forwarded) {
        let now_ms = self.owner.context.clock.monotonic_ms();
        if now_ms < forwarded.until_ms {
            if let Some(index) = self.connections.by_id(forwarded.ticket.conn()) {
                // What the client sends meanwhile must not overtake it.
                self.connections[index].barrier = true;
            }
            // A slot that moves is served again soon. Before each pause, nodes may have redirected the
            // command a few times.
            let pause_ms = limits::FORWARD_PAUSE_MS.min(1 << (forwarded.tries / 4).min(10));
            let pause_ms = forwarded.share.as_ref().map_or(pause_ms, Share::pause_ms);
            return self.retries.wait_until(now_ms + pause_ms, forwarded);
        }
        let error = ClientError::fixed("CLUSTERDOWN the node that has this slot cannot be reached");
        self.answer_forwarded(&forwarded, Reply::Error(error));
    }

    /// Gives a reply to the client, or merges it with the replies of other nodes to the same command.
    fn answer_forwarded(&mut self, forwarded: &Forwarded, reply: Reply) {
        let Some(share) = &forwarded.share else { return self.answer_ticket(forwarded.ticket, reply) };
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

    /// Gives up links to nodes that do not answer. Such a node may be suspended, and then its connections
    /// stay open.
    fn end_silent_links(&mut self, monotonic_ms: u64) {
        let (map, own) = (&self.node.map, self.node.map.own());
        let is_there = |peer: &Peer| !self.node.status().silent.iter().any(|silent| **silent == *peer);
        // Only in a cluster do other nodes replace a silent one.
        let is_replaced = |peer: &Peer| own.is_some_and(|own| *peer != **own) && !has_slots(map, peer);
        if own.is_none() {
            // In a cluster, heartbeats between the nodes make probes unnecessary.
            self.forwarding.probe_health(monotonic_ms, &self.node.config, &mut self.post);
        }
        let silent = self.forwarding.silent(monotonic_ms, is_replaced, is_there);
        for (link, conn) in silent {
            if let Some(index) = conn.and_then(|conn| self.connections.by_id(conn)) {
                self.connections.close_now(index);
            }
            self.link_lost(link, "it does not answer");
        }
    }

    pub fn forward_delayed(&mut self, monotonic_ms: u64) {
        self.end_silent_links(monotonic_ms);
        for forwarded in self.retries.due(monotonic_ms) {
            self.forward_again(forwarded, None);
        }
    }

    /// Sends the retries whose earlier commands are answered, and then all that this turn has for other
    /// nodes.
    pub fn send_forwarded(&mut self) {
        let now_ms = self.owner.context.clock.monotonic_ms();
        while let Some((forwarded, told)) = self.retries.next() {
            match now_ms < forwarded.until_ms {
                true => self.forward_again(forwarded, told.as_ref()),
                false => self.forward_later(forwarded),
            }
        }
        self.forwarding.send(&mut self.connections);
    }

    /// Retries a command that the other node has not run: on the node that its MOVED error names, or else
    /// where the map has the slot.
    fn forward_again(&mut self, mut forwarded: Forwarded, told: Option<&Arc<Peer>>) {
        let ticket = forwarded.ticket;
        let Some(index) = self.connections.by_id(ticket.conn()) else { return };
        // What the client sends from now on must not overtake it.
        self.connections[index].barrier = true;
        if !self.connections[index].pending.is_next(ticket.seq()) {
            // Nor may the retry overtake what the client has sent before.
            forwarded.until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
            return self.retries.wait_for_turn(forwarded, told.cloned());
        }
        if let Some(share) = forwarded.share.take() {
            return self.share_again(index, &share, forwarded);
        }
        if let ForwardedWork::Call(call) = &forwarded.work {
            let args = call.call().args;
            if let Err(refused) = self.connections[index].session.user.check_in(call.table, &args) {
                return self.answer_ticket(ticket, refused.error(&args).into());
            }
        }
        forwarded.tries += 1;
        forwarded.work.time_out_at(forwarded.times_out_ms, self.owner.context.clock.monotonic_ms());
        let known = match &forwarded.work {
            ForwardedWork::Call(call) => self.verdict(index, &call.call()),
            ForwardedWork::Commands(commands) => Verdict::Forward(match commands.slot {
                Some(slot) if self.node.map.own().is_some() => self.node.map.node_of(commands.table, slot),
                _ => commands.peer.clone(),
            }),
        };
        match (known, told, forwarded.work) {
            (Verdict::Serve, _, ForwardedWork::Call(call)) if call.command.spec.has(flag::BLOCKING) => {
                self.begin_waiting(ticket, call);
            }
            (Verdict::Serve, _, ForwardedWork::Call(call)) => self.run_for_ticket(ticket, call),
            // Its keys were on one node, and are on several now.
            (Verdict::Refuse(error), _, ForwardedWork::Call(call))
                if error == APART && spread::by_keys(call.command.spec.name).is_some() =>
            {
                self.plan_large_command(index, ticket, call);
            }
            (Verdict::Refuse(error), None, _) => self.answer_ticket(ticket, Reply::Error(error)),
            // While a slot moves, two nodes may each take the other for its primary.
            (Verdict::Forward(known), told, work) if !forwarded.tries.is_multiple_of(4) => {
                self.pass(index, Forwarded { work, ..forwarded }, told.unwrap_or(&known));
            }
            (_, _, work) => self.forward_later(Forwarded { work, ..forwarded }),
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
        if before.is_none() && self.forwarding.is_full(peer) {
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
        for (at, ((seq, command), range)) in batch.places().zip(replies.ranges()).enumerate() {
            if is_slow || replies.bytes[range.start] == b'-' {
                // The command may have to be retried, or entered in the slow log.
                let forwarded = self.take_out(index, batch, at);
                self.forwarded_answered(forwarded, replies.bytes.slice(range));
                continue;
            }
            self.connections[index].pending.answer_in_batch(seq, &replies.bytes, range);
            self.note_times([command.spec.name, ""], nanos, false);
        }
        self.go_on(index);
    }

    /// Continues a command of a batch by itself.
    fn take_out(&mut self, index: ConnIndex, batch: &ForwardBatch, at: usize) -> Forwarded {
        let (ticket, call) = batch.one(at);
        let args = call.call().args;
        let words = LoggedArgs::of(args.len(), |at| args.get(at));
        let timer = CommandTimer::since(batch.began, [call.command.spec.name, ""], Stage::Hop, words);
        self.connections[index].pending.take_apart(ticket.seq(), timer);
        let (protocol, until_ms, work) = (batch.protocol, batch.until_ms, ForwardedWork::Call(call));
        let (takes, times_out_ms) = (Takes::Little, None);
        Forwarded { ticket, protocol, work, takes, tries: 0, until_ms, times_out_ms, share: None }
    }

    /// Splits batches into single commands. Those of clients that have disconnected are left out.
    fn apart(&mut self, passed: Vec<Passed>) -> Vec<Forwarded> {
        let mut all = Vec::new();
        for passed in passed {
            match passed {
                Passed::One(forwarded) => all.push(forwarded),
                Passed::Batch(batch) => {
                    let Some(index) = self.connections.by_id(batch.conn) else { continue };
                    all.extend((0..batch.count()).map(|at| self.take_out(index, &batch, at)));
                }
            }
        }
        all
    }
}

/// Commands that several nodes of a cluster run.
impl Core {
    /// Splits a command by the nodes that have its keys, and forwards the shares. `None`: this command cannot
    /// be split.
    pub fn spread_by_keys(&mut self, index: ConnIndex, call: &Call<'_>) -> Option<Flow> {
        let spec = &call.command.spec;
        let (merge, width) = spread::by_keys(spec.name).filter(|_| self.node.map.own().is_some())?;
        let words = call.args.len() - 1;
        if !words.is_multiple_of(width) {
            self.refuse(index, ClientError::wrong_arity(spec.name), Some(spec.called(&call.args)));
            return Some(Flow::Next);
        }
        if !self.connections[index].pending.is_empty() {
            return Some(Flow::Blocked);
        }
        let (owned, keys) = (call.to_owned(), words / width);
        let ticket = self.wait_for_call(index, &owned, Stage::Hop);
        let of = self.spreads.begin(ticket, merge, Some(owned), keys);
        let until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        self.send_by_keys(index, of, 0..keys, (ticket, until_ms));
        Some(Flow::Next)
    }

    fn send_by_keys(
        &mut self,
        index: ConnIndex,
        of: u64,
        keys: impl IntoIterator<Item = usize>,
        reply_to: (ReplyTicket, u64),
    ) {
        let Some(call) = self.spreads.call(of).cloned() else { return };
        let hash = self.owner.context.hash_of(call.table);
        let parts = spread::cut_by_node(&call, &self.node.map, hash, keys);
        self.send_parts_of(index, of, &call, parts, reply_to);
    }

    fn send_parts_of(
        &mut self,
        index: ConnIndex,
        of: u64,
        call: &OwnedCall,
        parts: Vec<NodeCommand>,
        reply_to: (ReplyTicket, u64),
    ) {
        let writes = call.call().writes();
        for NodeCommand { peer, keys, encoded, .. } in parts {
            let share = self.spreads.share(of, keys);
            let commands = EncodedCommands { table: call.table, encoded, count: 1, writes, peer, slot: None };
            self.send_share(index, share, commands, reply_to);
        }
    }

    /// Forwards a large command, in the parts that the pool has made of it.
    pub fn send_parts(&mut self, ticket: ReplyTicket, call: OwnedCall, mut parts: Vec<NodeCommand>) {
        let Some(index) = self.connections.by_id(ticket.conn()) else { return };
        if let Some(whole) = parts.pop_if(|part| part.keys.is_empty()) {
            let NodeCommand { peer, slot, encoded, .. } = whole;
            let (table, writes) = (call.table, call.call().writes());
            let commands = EncodedCommands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
            return self.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
        }
        let (merge, _) = spread::by_keys(call.command.spec.name).expect("it has been cut");
        let keys = parts.iter().map(|part| part.keys.len()).sum();
        let of = self.spreads.begin(ticket, merge, Some(call.clone()), keys);
        let until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        self.send_parts_of(index, of, &call, parts, (ticket, until_ms));
    }

    fn send_share(
        &mut self,
        index: ConnIndex,
        share: Share,
        commands: EncodedCommands,
        (ticket, until_ms): (ReplyTicket, u64),
    ) {
        let (protocol, peer) = (self.connections[index].session.protocol, commands.peer.clone());
        let (work, takes, share) = (ForwardedWork::Commands(commands), Takes::Long, Some(share));
        let times_out_ms = None;
        let forwarded = Forwarded { ticket, protocol, work, takes, tries: 0, until_ms, times_out_ms, share };
        self.pass(index, forwarded, &peer);
    }

    fn slot_of(&self, work: &ForwardedWork) -> Option<Slot> {
        match work {
            ForwardedWork::Call(call) => self.first_slot(&call.call()),
            ForwardedWork::Commands(commands) => commands.slot,
        }
    }

    /// The slot of a command's first key.
    pub fn first_slot(&self, call: &Call<'_>) -> Option<Slot> {
        let key = call.command.spec.keys.of(&call.args).ok()?.into_iter().next()?;
        Some(self.owner.context.hash_of(call.table).slot_of(call.args.get(key.arg)))
    }

    /// Whether this is the last reply of a round that has left out slots or counted some twice. Then the
    /// command starts again.
    fn is_uneven(&mut self, forwarded: &mut Forwarded, last: &[u8]) -> bool {
        let (Some(share), table) = (&forwarded.share, forwarded.work.table()) else { return false };
        if !self.spreads.is_uneven(share, last, &self.node.map, table) {
            return false;
        }
        if self.spreads.note_uneven(share.of) {
            // Going through all keys may have taken longer than the time for retries.
            forwarded.until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        }
        true
    }

    /// Retries a share that its node has not run.
    fn share_again(&mut self, index: ConnIndex, share: &Share, forwarded: Forwarded) {
        let reply_to = (forwarded.ticket, forwarded.until_ms);
        match forwarded.work {
            _ if !self.spreads.withdraw(share) => {}
            ForwardedWork::Commands(commands) if share.keys.is_empty() => {
                self.send_to_nodes(index, share.of, &commands, reply_to);
            }
            _ => self.send_by_keys(index, share.of, share.keys.iter().copied(), reply_to),
        }
    }

    /// Forwards a command about the whole cluster: to all nodes, or for SCAN to the one that has the next
    /// slot. `None`: this node alone runs it.
    pub fn spread_over_nodes(&mut self, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
        let own = self.node.map.own()?.clone();
        let session = &self.connections[index].session;
        // Cluster clients ask each node themselves, but publish at one.
        if session.is_forwarded || session.is_own || session.shard_aware && !spec.has(flag::PUBSUB) {
            return None;
        }
        let table = session.table;
        let next = (spec.name == "scan").then(|| ScanOptions::cursor(args.get(1)).ok()).flatten();
        let slot = next.map(|cursor| Slot(cursor as u16));
        // While this node has no lease, it forwards the command to itself, so that it is retried.
        let is_lapsed = self.assigning.lacks_slots(&self.node.map);
        let next =
            slot.map(|slot| self.node.map.node_of(table, slot)).filter(|peer| *peer != own || is_lapsed);
        let merge = spread::over_nodes(spec.name, args);
        if next.is_none() && merge.is_none() {
            return None;
        }
        if !self.connections[index].pending.is_empty() {
            return Some(Flow::Blocked);
        }
        let mut encoded = Vec::new();
        encode::command(args.iter(0), &mut encoded);
        let (encoded, writes) = (encoded.into(), spec.has(flag::WRITE));
        let commands =
            EncodedCommands { table, encoded, count: 1, writes, peer: next.clone().unwrap_or(own), slot };
        let timer = self.start_timer(spec.called(args), Stage::Hop, args.len(), |at| args.get(at));
        let options = self.connections[index].take_reply_options();
        let ticket = self.wait_behind_barrier(index, options, timer);
        if let Some(peer) = next {
            self.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
        } else if let Some(merge) = merge {
            let of = self.spreads.begin(ticket, merge, None, 0);
            let until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
            self.send_to_nodes(index, of, &commands, (ticket, until_ms));
        }
        Some(Flow::Next)
    }

    /// Sends the messages of a script or transaction to the other nodes of the cluster, after they were
    /// published here. The client is answered when these have them, too. Nodes that have stopped answering
    /// and have lost their slots are sent the messages, but are not waited for.
    pub fn publish_at_nodes(&mut self, program: PublishingProgram) {
        if program.for_nodes.is_empty() {
            return self.answer(program.answer, program.log_wait);
        }
        let (mut encoded, count) = (Vec::new(), program.for_nodes.len());
        for message in &program.for_nodes {
            let name: &[u8] = if message.sharded { b"SPUBLISH" } else { b"PUBLISH" };
            encode::command([name, &message.channel, &message.payload].into_iter(), &mut encoded);
        }
        let (mut silent, there): (Vec<_>, Vec<_>) = {
            let status = self.node.status();
            let others = status.nodes.iter().filter(|peer| Some(*peer) != self.node.map.own());
            others.cloned().partition(|peer| status.silent.contains(peer) && !has_slots(&self.node.map, peer))
        };
        let encoded = Bytes::from(encoded);
        silent.retain(|peer| !self.forwarding.is_full(peer));
        self.send_messages(silent, (&encoded, count), 0, Takes::Little);
        if there.is_empty() {
            return self.answer(program.answer, program.log_wait);
        }
        let number = self.pubsub.keep_program(program);
        self.send_messages(there, (&encoded, count), number, Takes::Long);
    }

    /// Sends PUBLISH commands to other nodes. `number` identifies the program that waits for them.
    fn send_messages(
        &mut self,
        to: Vec<Arc<Peer>>,
        (encoded, count): (&Bytes, usize),
        number: u64,
        takes: Takes,
    ) {
        if to.is_empty() {
            return;
        }
        let ticket = ReplyTicket::new(NO_CLIENT, number);
        let of = self.spreads.begin(ticket, Merge::SumOfThere, None, 0);
        for peer in to {
            let (table, encoded, share) =
                (TableId(0), encoded.clone(), Some(self.spreads.share(of, Vec::new())));
            let work = ForwardedWork::Commands(EncodedCommands {
                table,
                encoded,
                count,
                writes: false,
                peer: peer.clone(),
                slot: None,
            });
            let protocol = Protocol::Resp2;
            let forwarded =
                Forwarded { ticket, protocol, work, takes, tries: 0, until_ms: 0, times_out_ms: None, share };
            self.forwarding.pass(forwarded, &peer, None, &self.node.config, &mut self.post);
        }
    }

    fn send_to_nodes(
        &mut self,
        index: ConnIndex,
        of: u64,
        commands: &EncodedCommands,
        reply_to: (ReplyTicket, u64),
    ) {
        let EncodedCommands { table, encoded, count, writes, .. } = commands;
        let (map, of_all_tables) = (&self.node.map, self.spreads.is_for_all_tables(of));
        let nodes: BTreeSet<Arc<Peer>> = match self.spreads.is_for_all(of) {
            // This includes the nodes without slots.
            true => self.node.status().nodes.iter().chain(map.own()).cloned().collect(),
            false => {
                let slots = map.assigned().into_iter().flat_map(|assigned| assigned.iter());
                let slots = slots.filter(|(other, ..)| other == table || of_all_tables);
                slots.map(|(table, slot, _)| map.node_of(table, slot)).collect()
            }
        };
        if nodes.is_empty() {
            self.spreads.forget(reply_to.0.conn());
            let gone = ClientError::fixed("ERR DB index is out of range");
            return self.answer_ticket(reply_to.0, Reply::Error(gone));
        }
        for peer in nodes {
            let share = self.spreads.share(of, Vec::new());
            let (encoded, count, writes) = (encoded.clone(), *count, *writes);
            self.send_share(
                index,
                share,
                EncodedCommands { table: *table, encoded, count, writes, peer, slot: None },
                reply_to,
            );
        }
    }
}
