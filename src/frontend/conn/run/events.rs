//! What a core does when something happens to its commands or connections: a reply comes from a shard or another node,
//! a connection comes or goes, the slot map changes, a pause begins or ends, time passes.

use super::{distribute, link_events};
use crate::conn::client::connection::{ConnIndex, Connection, Flow};
use crate::conn::client::counts;
use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::conn::core::Core;
use crate::conn::distributed::watching::watch;
use crate::conn::forward::batch::{EncodedReplies, ForwardBatch};
use crate::conn::forward::forwarder::{Forwarder, Outcome};
use crate::conn::forward::links::{Passed, Received};
use crate::conn::forward::replies;
use crate::conn::forward::{tracking, waiting, watching};
use crate::conn::pubsub::tracking::Invalidations;
use crate::conn::scope::after;
use crate::conn::state::assigning::{end_unconfirmed, has_lost_slots, has_new_slots};
use crate::conn::state::holding::{Holder, Pause};
use crate::conn::stats::command_log::{may_be_large, note_cause};
use crate::request::session::Hears;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::flag;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{self, Answer, ClientId, CoreRequest, CoreResponse, Message};
use haypile_storage::binlog::Lsn;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

impl Core {
    /// Adds a connection and gives it a new id.
    pub fn insert(&mut self, connection: Connection) -> ConnIndex {
        self.owner.context.stats.connections_now += 1;
        let link = connection.session.link;
        let index = self.connections.insert(connection);
        if let Some(link) = link
            && !link_events::connected(self, link, self.connections[index].id)
        {
            self.connections.close_now(index);
        }
        index
    }

    /// Removes a closed connection from the state of all features.
    pub fn forget(&mut self, connection: &Connection) {
        self.owner.context.stats.connections_now -= 1;
        self.shared.clients.fetch_sub(1, Ordering::Relaxed);
        self.stop_hearing(connection.id, connection.session.hears(), Hears::default());
        if let Some(link) = connection.session.link {
            link_events::lost(self, link, "it has closed the connection");
        }
        self.pubsub.listeners.forget(connection.id);
        self.distributed.sessions.forget(connection.id);
        self.forget_forwarded(connection);
        self.end_wait(connection.id, None);
        self.holding.forget(connection.id);
        self.scripts.forget(connection.id);
        if connection.pending.awaited() > 0 {
            let client = ClientId { core: self.node.core, conn: connection.id };
            self.post.send_all(|| Message::Disconnected(client));
        }
        if connection.pending.running_here().any(|name| self.commands.may_write(name, 0)) {
            // The request follows the client's writes. The responses show that the writes have reached their cores, where
            // a pause can see them.
            let write = self.holding.begin_write();
            self.ask_then(None, CoreRequest::LogEnds, move |_, _| drop(write));
        }
        if connection.pending.awaits_replicas() {
            self.stop_awaiting_replicas(connection.session.id, None);
        }
        if connection.session.transaction.watches {
            self.forget_watches_of(connection.session.id);
        }
    }

    /// Takes a map that the replication thread has sent. Confirmed with `Assigned`: with `drain` when no earlier
    /// command uses slots as the map forbids it, else at once.
    pub fn take_map(&mut self, ticket: u64, map: SlotMap, drain: bool) {
        let before = std::mem::replace(&mut self.node.map, map.clone());
        self.owner.take_map(map);
        self.distributed.sessions.note_map(&before, &self.node.map);
        if before.placement() != self.node.map.placement() {
            self.announce_moved(&before);
        }
        if self.consensus_level() > 0 && has_lost_slots(&before, &self.node.map) {
            end_unconfirmed(&mut self.connections, &self.commands, &self.execs, &self.node);
        }
        match drain {
            true => self.assigning.begin(ticket, &self.node.map, self.coordination.next_number()),
            false => self.assigning.confirm(ticket, &self.node, &mut self.post),
        }
        if self.node.map.assigned().is_some() {
            self.connections.await_forwarded();
        }
        self.connections.await_fences(|| has_new_slots(&before, &self.node.map));
        // From now on, keys may change on cores that do not know which clients cache them.
        if self.owner.tracking.is_on() {
            self.post.send(self.node.core, Message::Tracking(messages::Tracking::AllChanged));
        }
        self.connections.retry_blocked();
        self.recheck_waits();
        watching::recheck_watches(&mut self.cluster.watches, &self.connections, &self.owner.context);
        waiting::recheck_writes(&mut self.connections, &before, &self.node.map);
    }

    /// Ends what a connection no longer listens to: MONITOR, messages or invalidations. The connection may be
    /// closed already.
    pub fn stop_hearing(&mut self, conn: u64, before: Hears, now: Hears) {
        if before.commands && !now.commands {
            self.stop_monitoring(conn);
        }
        if before.messages && !now.messages {
            self.pubsub.end(conn);
        }
        if before.changes && !now.changes {
            self.stop_tracking_at_nodes(conn);
            let client = ClientId { core: self.node.core, conn };
            self.ask(None, CoreRequest::Track { client, tracker: None });
        }
    }

    /// Delivers replies of this core's own commands that could not be answered at once.
    pub fn deliver(&mut self) {
        self.owner.tasks.long_waits.own.drain(..).for_each(|wait| note_cause(&mut self.connections, wait));
        for finished in self.owner.tasks.take_finished() {
            let log_wait = LogWait { shard: finished.shard, lsn: finished.lsn };
            self.answer(finished.answer, (log_wait.lsn > Lsn::ZERO).then_some(log_wait));
        }
    }

    #[inline]
    pub fn answer(&mut self, answer: Answer, log_wait: Option<LogWait>) {
        let is_final = !self.waits.takes_answers() && !self.scripts.takes_answers() && self.execs.is_empty();
        if is_final && !matches!(answer.reply, Reply::Noted(_)) {
            return self.reply(answer, log_wait);
        }
        let Some(answer) = self.after_waiters(answer, log_wait) else { return };
        let Some(answer) = self.final_answer(answer) else { return };
        if self.runs_again(ReplyTicket::new(answer.conn, answer.seq), &answer.reply) {
            return;
        }
        let Some(answer) = self.notify_subscribers(answer, log_wait) else { return };
        let Some(answer) = self.exec_answered(answer, log_wait) else { return };
        self.reply(answer, log_wait);
    }

    fn reply(&mut self, answer: Answer, log_wait: Option<LogWait>) {
        let Some(index) = self.connections.by_id(answer.conn) else { return };
        let (session, stats) = (&self.connections[index].session, &mut self.owner.context.stats);
        counts::note_forwarded_reply(&answer.reply, session, stats);
        let failed = counts::note_reply(&answer.reply, session, stats);
        if may_be_large(&answer.reply, &self.timing)
            && let Some(timer) = self.connections[index].pending.timer(answer.seq)
        {
            let words = timer.words.clone();
            self.logger(index).reply(answer.seq, &answer.reply, || words);
        }
        let timer = self.connections[index].pending.answer(answer.seq, answer.reply, log_wait);
        self.record_deferred(index, &timer, failed);
        self.timing.recycle(timer);
        self.go_on(index);
    }

    /// Lets a connection continue after one of its commands was answered.
    pub fn go_on(&mut self, index: ConnIndex) {
        let connection = &mut self.connections[index];
        if connection.pending.is_empty() {
            connection.barrier = false;
        }
        if connection.blocked {
            let id = connection.id;
            self.connections.retry(id);
        }
        self.connections.queue_output(index);
        let connection = &self.connections[index];
        if connection.barrier {
            self.retries.answered(connection.id, |seq| connection.pending.is_next(seq));
            self.run_behind(connection.id);
        }
    }

    pub fn answer_ticket(&mut self, ticket: ReplyTicket, reply: Reply) {
        self.answer(Answer { conn: ticket.conn(), seq: ticket.seq(), reply }, None);
    }

    /// Retries blocked connections; returns whether there were any.
    pub fn retry_runnable(&mut self) -> bool {
        let count = self.connections.begin_retries();
        for _ in 0..count {
            if let Some(index) = self.connections.next_retry() {
                self.resume(index);
                self.connections.queue_output(index);
            }
        }
        count > 0
    }

    pub fn tick(&mut self) {
        let monotonic_ms = self.owner.context.clock.monotonic_ms();
        self.end_pause(monotonic_ms);
        self.answer_delayed(monotonic_ms);
        self.forward_delayed(monotonic_ms);
        self.tick_scripts();
        self.distributed.tick(&self.owner.context, &mut self.connections, &mut self.post);
        self.tick_listening(monotonic_ms);
        self.assigning.end_cut_off(monotonic_ms, &mut self.connections);
        self.assigning.end_stuck(monotonic_ms, &self.owner, &mut self.connections);
        self.end_waits_to_write();
        self.end_timed_out_waits(monotonic_ms);
        if self.invalidations.any_behind() {
            self.with_invalidations(Invalidations::tick);
        }
        self.node.note_work(monotonic_ms, &self.owner.context.stats);
    }

    /// CLIENT PAUSE, or with None CLIENT UNPAUSE.
    pub fn pause(&mut self, pause: Option<Pause>) {
        self.end_pause(self.owner.context.clock.monotonic_ms());
        let Some(pause) = pause else { return self.unpause() };
        self.holding.pause(pause);
        self.owner.context.paused_writes = true;
    }

    fn unpause(&mut self) {
        self.holding.unpause();
        self.owner.context.paused_writes = false;
        self.release_held();
    }

    /// Ends a pause that has timed out.
    fn end_pause(&mut self, monotonic_ms: u64) {
        if self.holding.is_over(monotonic_ms) {
            self.unpause();
        }
    }

    /// Stops new writes on this core, or lets them run again.
    pub fn hold_writes(&mut self, by: Holder, hold: bool) -> CoreResponse {
        self.holding.hold_writes(by, hold);
        self.owner.context.keeps_expired = self.holding.holds_writes();
        if !self.owner.context.keeps_expired {
            self.release_held();
        }
        CoreResponse::Done
    }

    fn release_held(&mut self) {
        self.connections.retry_blocked();
        self.wake_held();
    }
}

/// Forwarded commands.
impl Core {
    /// Does what a step of forwarding has left to do. The result matters for a command that was to start.
    pub(crate) fn take_outcome(&mut self, outcome: Outcome) -> Flow {
        if let Outcome::RunHere(index, ticket, call) = &outcome {
            self.note_reads_again(*index, *ticket, &call.call());
        }
        match outcome {
            Outcome::UnderWay => {}
            Outcome::Blocked => return Flow::Blocked,
            Outcome::Answer(answer, log_wait) => self.answer(answer, log_wait),
            Outcome::Published(number) => {
                if let Some(program) = self.pubsub.take_program(number) {
                    self.answer(program.answer, program.log_wait);
                }
            }
            Outcome::RunHere(_, ticket, call) | Outcome::Distribute(ticket, call)
                if call.command.spec.has(flag::BLOCKING) =>
            {
                self.begin_waiting(ticket, call);
            }
            Outcome::RunHere(_, ticket, call) => self.run_for_ticket(ticket, call),
            Outcome::Distribute(ticket, call) => distribute::start(self, ticket, call),
            Outcome::Split(index, ticket, call) => self.plan_large_command(index, ticket, call),
            Outcome::Watch(ticket, keys) => {
                after(&mut self.tasks, watch(ticket, keys), move |core, reply| {
                    core.answer_ticket(ticket, reply)
                });
            }
            Outcome::Track(ticket, reply) => self.announce_tracking(ticket, reply),
        }
        Flow::Next
    }

    /// Takes a step of forwarding, and does what that leaves to do.
    pub(crate) fn forward_with(&mut self, step: impl FnOnce(&mut Forwarder<'_>) -> Outcome) {
        let outcome = step(&mut self.forwarder());
        self.take_outcome(outcome);
    }

    /// Ends what other nodes do or keep for a client that has disconnected.
    fn forget_forwarded(&mut self, connection: &Connection) {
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
                Passed::One(forwarded) => {
                    self.forward_with(|forwarder| forwarder.forwarded_answered(forwarded, replies.bytes))
                }
                Passed::Batch(batch) => self.batch_answered(&batch, &replies),
            }
        }
        if let Some(why) = broken {
            self.link_lost(link, &why);
        }
    }

    pub fn forward_delayed(&mut self, monotonic_ms: u64) {
        for (link, conn) in self.forwarder().silent_links(monotonic_ms) {
            self.connections.close_link(conn);
            self.give_up_link(link, "it does not answer", true);
        }
        self.forwarding.close_idle(monotonic_ms, &mut self.connections);
        for forwarded in self.retries.due(monotonic_ms) {
            self.forward_with(|forwarder| forwarder.forward_again(forwarded, None));
        }
    }

    /// Sends the retries whose earlier commands are answered, and then all that this turn has for other
    /// nodes.
    pub fn send_forwarded(&mut self) {
        let now_ms = self.owner.context.clock.monotonic_ms();
        while let Some((forwarded, redirect)) = self.retries.next() {
            self.forward_with(|forwarder| match now_ms < forwarded.until_ms {
                true => forwarder.forward_again(forwarded, redirect.as_ref()),
                false => forwarder.forward_later(forwarded),
            });
        }
        self.forwarding.send(&mut self.connections);
        self.distributed.flush(&mut self.connections, now_ms);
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
                self.forward_with(|forwarder| {
                    forwarder.forwarded_answered(forwarded, replies.bytes.slice(range))
                });
                continue;
            }
            self.connections[index].pending.answer_in_batch(seq, &replies.bytes, range);
            self.note_times([command.spec.name, ""], nanos, false);
        }
        self.go_on(index);
    }

    /// Handles a link that has broken, or could not be made.
    pub fn link_lost(&mut self, link: u64, why: &str) {
        self.give_up_link(link, why, false);
    }

    /// `is_silent`: the link is intact, but the other node does not answer.
    fn give_up_link(&mut self, link: u64, why: &str, is_silent: bool) {
        // The other node no longer tracks what was read on it.
        let tracked =
            self.forwarding.tracking_link(link).filter(|link| link.is_connected || link.is_broadcast);
        if let Some(conn) = tracked.map(|link| link.conn) {
            self.invalidate_all_of(conn);
        }
        let Some(mut lost) = self.forwarding.lost(link) else { return };
        let mut written = BTreeSet::new();
        for forwarded in replies::unanswered(&mut lost, why, &mut self.connections).into_iter().rev() {
            self.forward_with(|forwarder| forwarder.lost(forwarded, &lost, is_silent, &mut written));
        }
    }

    /// Looks after the links that bring other nodes' events and invalidations, and opens those that BCAST clients lack.
    fn tick_listening(&mut self, monotonic_ms: u64) {
        self.pubsub.listeners.tick(monotonic_ms, &self.node, &mut self.connections);
        if self.pubsub.reports.is_due(monotonic_ms) {
            self.pubsub.follow_nodes(monotonic_ms, &self.node, (&mut self.connections, &mut self.post));
            link_events::answer_confirmed(self);
        }
        let at_nodes = &mut self.cluster.tracking;
        if !self.owner.tracking.is_on() && at_nodes.broadcasts.is_empty()
            || monotonic_ms < at_nodes.check_at_ms
        {
            return;
        }
        at_nodes.check_at_ms = monotonic_ms + limits::TRACKING_LINK_CHECK_MS;
        let is_lapsed = self.assigning.is_lapsed();
        if !std::mem::replace(&mut at_nodes.was_lapsed, is_lapsed) && is_lapsed {
            // Other nodes may elect new primaries for this one's slots, and it would not hear of their writes.
            self.handle_tracking(messages::Tracking::AllChanged);
        }
        if self.cluster.tracking.broadcasts.is_empty() && self.forwarding.tracking_links().next().is_none() {
            return;
        }
        let primaries = tracking::other_primaries(&self.node.map);
        for conn in tracking::deaf_clients(&self.forwarding, &self.cluster.tracking, &self.node, &primaries) {
            self.invalidate_all_of(conn);
        }
        for conn in self.cluster.tracking.broadcasts.iter().copied().collect::<Vec<_>>() {
            self.forward_with(|forwarder| tracking::finish_start(forwarder, conn));
            tracking::track_at_primaries(&mut self.forwarder(), conn, &primaries);
        }
    }

    pub(crate) fn stop_tracking_at_nodes(&mut self, conn: u64) {
        if let Some(ticket) = tracking::stop_tracking_at_nodes(&mut self.forwarding, &mut self.cluster, conn)
        {
            // The client is gone, but its EXEC still has to run to its end.
            self.answer_ticket(ticket, Reply::Silent);
        }
    }
}
