//! Blocking commands (BLPOP, XREAD BLOCK and the like), as seen by the core of their connection.
//!
//! Such a command first runs like any other. If it finds nothing, it is registered with the shards of its
//! keys and runs again, because something may have been written in between. From then on it runs whenever a
//! shard wakes it, until it finds something or times out. Other commands on the key that woke it wait for
//! that run (`shard/ready_keys.rs` in the engine).

use super::{blocking_at_nodes, distribute};
use crate::conn::client::connection::{ConnIndex, Connection, Flow};
use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::conn::core::Core;
use crate::conn::forward::work::{ForwardedWork, Takes};
use crate::conn::state::awaited::AwaitedWrite;
use crate::conn::state::waits::{Phase, Wait, moves};
use crate::conn::tasks::Mailbox;
use crate::request::Run;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::reply::{Blocked, Reply};
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::Peer;
use haypile_commands::command::flag;
use haypile_commands::command::stream::read::ids_for_node;
use haypile_engine::routing::access::Verdict;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::waiting::{BlockedUpdate, Waiting};
use haypile_engine::scheduler::messages::{Answer, Call, ClientId, Message, OwnedCall};
use haypile_engine::shard::latch::LatchTarget;
use std::sync::Arc;

/// How often a command that was woken during a full sync tries again.
const SYNC_RETRY_MS: u64 = 100;

fn too_many_keys() -> ClientError {
    ClientError::new(format!("ERR a command can wait for at most {} keys", limits::AWAITED_KEYS_MAX))
}

impl Core {
    /// Starts a blocking command.
    pub fn begin_waiting(&mut self, ticket: ReplyTicket, call: OwnedCall) {
        self.waits.begin(ticket, call);
        self.attempt_waiting(ticket.conn());
    }

    fn attempt_waiting(&mut self, conn: u64) {
        let ticket = self.waits.by_conn[&conn].ticket;
        let Some(index) = self.connections.by_id(conn) else {
            return self.answer_ticket(ticket, Reply::Silent);
        };
        let wait = &self.waits.by_conn[&conn];
        let borrowed = wait.call.call();
        // Before the first run, the caller has checked the slots, or the pool will do it.
        let verdict = match wait.phase {
            Phase::First if borrowed.args.len() > limits::ARGS_PER_TURN_MAX || !self.is_distributed(conn) => {
                Verdict::Serve
            }
            _ => self.routing(index).verdict(&borrowed),
        };
        let is_distributed = verdict == Verdict::Distribute;
        match verdict {
            Verdict::Serve | Verdict::Distribute => {}
            Verdict::Wait => {
                self.waits.of(conn).phase = Phase::Held;
                self.notify_shards(conn, &BlockedUpdate::Postponed);
                return self.connections.pause_timer(ticket);
            }
            Verdict::Refuse(error) => return self.answer_ticket(ticket, Reply::Error(error)),
            Verdict::Forward(peer) => return self.wait_elsewhere(conn, &peer),
        }
        if let Some(timer) = self.connections[index].pending.timer(ticket.seq()) {
            timer.restart();
        }
        let wait = self.waits.of(conn);
        wait.wakes_before_run.append(&mut wait.wakes);
        let call = wait.call.clone();
        // The keys may have been invalidated since the last run, which ends their tracking.
        self.note_reads_of(index, Run::Keys(call.command), &call.call().args);
        if is_distributed { distribute::start(self, ticket, call) } else { self.run_for_ticket(ticket, call) }
    }

    /// Whether the keys of this connection's command are on several nodes.
    fn is_distributed(&self, conn: u64) -> bool {
        let index = self.connections.by_id(conn).filter(|_| self.node.map.own().is_some());
        index.is_some_and(|index| {
            self.routing(index).verdict(&self.waits.by_conn[&conn].call.call()) == Verdict::Distribute
        })
    }

    /// Returns the answer if it is final. `None`: the command found nothing and goes on waiting.
    pub fn final_answer(&mut self, answer: Answer) -> Option<Answer> {
        let Some(wait) = self.waits.by_conn.get_mut(&answer.conn) else { return Some(answer) };
        if wait.ticket.seq() != answer.seq {
            return Some(answer);
        }
        // As in Redis, a blocked client goes on waiting if its key gets a value of another type. But WRONGTYPE does end
        // BLMOVE and BRPOPLPUSH, where it may be about the destination, and XREADGROUP, whose group is gone.
        let minds = moves(wait.call.command) || wait.call.command.spec.name == "xreadgroup";
        // WRONGTYPE also ends a command with several keys: another of its keys may have an item, and no other client
        // would be woken for that item.
        let is_other_type = wait.phase != Phase::First
            && !minds
            && wait.keys.len() == 1
            && answer.reply == Reply::Error(ClientError::WRONG_TYPE);
        // A busy script has caused this run to be refused. A client that was blocked before goes on waiting.
        let tries_again = answer.reply.is_busy() && wait.phase != Phase::First;
        if tries_again {
            wait.phase = Phase::Again { woken: true };
        }
        // The copy of a key has woken it, but the other keys may not have come yet.
        let awaits_sync = wait.phase != Phase::First && answer.reply == Reply::Error(ClientError::INCOMPLETE);
        let blocked = match answer.reply {
            Reply::Blocked(blocked) => Some(blocked),
            _ if is_other_type || tries_again || awaits_sync => None,
            reply => {
                self.forget_wait(answer.conn);
                return Some(Answer { reply, ..answer });
            }
        };
        if wait.ending {
            let (conn, seq, reply) = (answer.conn, answer.seq, wait.otherwise.clone());
            self.forget_wait(conn);
            return Some(Answer { conn, seq, reply });
        }
        let ticket = wait.ticket;
        self.connections.pause_timer(ticket);
        let wait = self.waits.of(answer.conn);
        match wait.phase {
            Phase::First => {
                let blocked = blocked.expect("its first run blocks it");
                if blocked.keys.len() > limits::AWAITED_KEYS_MAX {
                    self.forget_wait(answer.conn);
                    return Some(Answer { reply: Reply::Error(too_many_keys()), ..answer });
                }
                if let Some(reply) = self.for_node(answer.conn, &blocked) {
                    self.forget_wait(answer.conn);
                    return Some(Answer { reply, ..answer });
                }
                self.register_first(answer.conn, *blocked);
            }
            _ if wait.moved => self.register_again(answer.conn),
            Phase::Again { woken: true } => {
                wait.phase = Phase::Again { woken: false };
                wait.report_found_nothing(&self.node.map, &mut self.post);
                self.attempt_waiting(answer.conn);
            }
            _ => {
                (wait.phase, wait.blocked) = (Phase::Sleeping, true);
                wait.report_found_nothing(&self.node.map, &mut self.post);
                wait.check_registered(self.owner.context.hash_of(wait.call.table), &self.node.map);
                let clock = &self.owner.context.clock;
                let retry_ms = blocked.and_then(|of| of.retry_ms).or(awaits_sync.then_some(SYNC_RETRY_MS));
                self.waits.retry_at(answer.conn, retry_ms.map(|ms| clock.monotonic_after(ms)));
                self.let_messages_pass(answer.conn);
            }
        }
        None
    }

    /// The first reply to another node that has forwarded a blocking XREAD: the ids from which it waits.
    /// Wherever the streams move, that node continues from these ids and misses nothing.
    fn for_node(&self, conn: u64, blocked: &Blocked) -> Option<Reply> {
        let session = &self.connections[self.connections.by_id(conn)?].session;
        (session.wants_ids && !blocked.rewritten.is_empty()).then(|| ids_for_node(&blocked.rewritten))
    }

    /// Registers a command that found nothing on its first run with the shards of its keys.
    fn register_first(&mut self, conn: u64, blocked: Blocked) {
        let clock = &self.owner.context.clock;
        self.waits
            .time_out_at(conn, (blocked.timeout_ms > 0).then(|| clock.monotonic_after(blocked.timeout_ms)));
        let wait = self.waits.of(conn);
        wait.otherwise = blocked.otherwise;
        if !blocked.rewritten.is_empty() {
            wait.call = wait.call.with(&blocked.rewritten);
        }
        wait.keys = blocked.keys;
        wait.keys_among_several().for_each(|name| self.shared.awaited.add(name));
        let count = self.register_wait(conn);
        self.waits.of(conn).phase = Phase::Registering(count);
    }

    /// Registers a command with the shards of its keys; returns the number of shards.
    fn register_wait(&mut self, conn: u64) -> usize {
        if self.is_distributed(conn) {
            let wait = &self.waits.by_conn[&conn];
            let key = |at: &usize| (wait.call.table, Bytes::copy_from_slice(wait.call.call().args.get(*at)));
            let (ticket, keys, awaited) = (wait.ticket, wait.keys.iter().map(key).collect(), wait.awaited());
            let at_nodes = self.waits.of(conn).at_nodes.insert(Mailbox::default()).clone();
            self.tasks.spawn(blocking_at_nodes::wait(ticket, keys, awaited, at_nodes));
            return 1;
        }
        let wait = self.waits.of(conn);
        wait.register(self.owner.context.hash_of(wait.call.table), &self.node.map, &mut self.post);
        wait.shards.len()
    }

    /// Registers the commands whose keys lie in slots that have moved with the slots' new shards. They run
    /// again afterwards; a command whose run is under way is registered when that run finds nothing.
    pub fn announce_moved(&mut self, before: &SlotMap) {
        let (owner, now) = (&self.owner, &self.node.map);
        let has_moved = |wait: &&mut Wait| {
            let (args, hash) = (wait.call.call().args, owner.context.hash_of(wait.call.table));
            let destination = moves(wait.call.command).then_some(&2);
            let mut slots = wait.keys.iter().chain(destination).map(|key| hash.slot_of(args.get(*key)));
            slots.any(|slot| before.shard_of(slot) != now.shard_of(slot))
        };
        for wait in self.waits.by_conn.values_mut() {
            wait.moved |= has_moved(&wait);
        }
        let waits = self.waits.by_conn.iter().filter(|(_, wait)| wait.moved);
        let asleep = waits.filter(|(_, wait)| !wait.is_running());
        let asleep: Vec<u64> = asleep.map(|(conn, _)| *conn).collect();
        asleep.into_iter().for_each(|conn| self.register_again(conn));
    }

    /// As `register_again`. A command whose run is under way is registered when that finds nothing.
    pub(crate) fn register_again_soon(&mut self, conn: u64) {
        match self.waits.by_conn.get_mut(&conn) {
            Some(wait) if wait.is_running() => wait.moved = true,
            Some(_) => self.register_again(conn),
            None => {}
        }
    }

    fn register_again(&mut self, conn: u64) {
        self.notify_shards(conn, &BlockedUpdate::Ended);
        let wait = self.waits.of(conn);
        (wait.shards, wait.at_nodes, wait.wakes, wait.wakes_before_run) = Default::default();
        let count = self.register_wait(conn);
        let wait = self.waits.of(conn);
        // Confirmations of an earlier registration may still be on their way, and must be counted too.
        let before = if let Phase::Registering(outstanding) = wait.phase { outstanding } else { 0 };
        (wait.phase, wait.moved) = (Phase::Registering(before + count), false);
    }

    pub fn handle_waiting(&mut self, message: Waiting) {
        match message {
            Waiting::Known { conn } | Waiting::Wake { conn, .. } if ClientId::is_distributed(conn) => {
                if let Some(session) = self.distributed.sessions.get(conn) {
                    session.wakes.send(message);
                }
            }
            Waiting::Tell { client, shard, news: update } => self.owner.update_waiters(client, shard, update),
            Waiting::AwaitServed { client, seq, names, began } => {
                self.owner.await_served(client, seq, names, began);
            }
            Waiting::Known { conn } => self.wait_known(conn),
            Waiting::Wake { conn, shard, number } => {
                // If the command waits on several nodes by now, this is a late wake-up from a local shard. It must not
                // be noted, because `wakes` then holds indexes of nodes.
                if let Some(wait) = self.waits.by_conn.get_mut(&conn).filter(|wait| wait.at_nodes.is_none()) {
                    wait.wakes.insert(shard, number);
                }
                self.wake(conn);
            }
            Waiting::Served { conn, seq } => {
                if let Some((answer, log_wait)) = self.waits.writers.served(conn, seq) {
                    self.answer(answer, log_wait);
                }
            }
        }
    }

    /// A shard has confirmed the registration.
    fn wait_known(&mut self, conn: u64) {
        let Some(wait) = self.waits.by_conn.get_mut(&conn) else { return };
        let Phase::Registering(outstanding) = &mut wait.phase else { return };
        *outstanding -= 1;
        if *outstanding == 0 {
            wait.phase = Phase::Again { woken: false };
            self.attempt_waiting(conn);
        }
    }

    /// As `wake`, for a command that waits on several nodes. `node` is the index of the one that has woken it.
    pub(crate) fn wake_from_node(&mut self, conn: u64, node: ShardId) {
        self.waits.by_conn.entry(conn).and_modify(|wait| _ = wait.wakes.insert(node, 0));
        self.wake(conn);
    }

    /// One of the command's keys has been written.
    fn wake(&mut self, conn: u64) {
        self.end_waits_to_write();
        let Some(wait) = self.waits.by_conn.get_mut(&conn) else { return };
        match &mut wait.phase {
            Phase::Sleeping if self.holding.holds(&wait.call.command.spec) => {
                wait.held = true;
                self.notify_shards(conn, &BlockedUpdate::Postponed);
            }
            Phase::Sleeping => {
                wait.phase = Phase::Again { woken: false };
                self.attempt_waiting(conn);
            }
            Phase::Again { woken } => *woken = true,
            Phase::Held => self.notify_shards(conn, &BlockedUpdate::Postponed),
            // A further run is due anyway.
            Phase::First | Phase::Registering(_) => {}
        }
    }

    /// Wakes the commands whose keys were written while writes were held back.
    pub fn wake_held(&mut self) {
        let waits = self.waits.by_conn.iter_mut();
        let held: Vec<u64> =
            waits.filter_map(|(conn, wait)| std::mem::take(&mut wait.held).then_some(*conn)).collect();
        held.into_iter().for_each(|conn| self.wake(conn));
    }

    /// Whether CLIENT LIST shows this connection as blocked: by its command, or by a pause. A command that may still
    /// find existing data does not block it.
    pub fn is_blocked(&self, conn: u64) -> bool {
        let awaits_replicas = |index| self.connections[index].pending.is_blocked();
        self.waits.by_conn.get(&conn).is_some_and(|wait| wait.blocked)
            || self.holding.is_held(conn)
            || self.connections.by_id(conn).is_some_and(awaits_replicas)
    }

    /// The number of blocked connections.
    pub fn blocked_count(&self) -> usize {
        let await_replicas = self.connections.iter().filter(|(_, of)| of.pending.is_blocked());
        self.waits.by_conn.values().filter(|wait| wait.blocked).count()
            + self.holding.held_count()
            + await_replicas.count()
    }

    /// Lets messages that arrived for the client while its command ran pass the blocked command.
    fn let_messages_pass(&mut self, conn: u64) {
        if let Some(index) = self.connections.by_id(conn) {
            self.connections[index].pending.pass_first();
            // If the client has disconnected, its command must not sleep. `send_to` checks that.
            self.connections.queue_output(index);
        }
    }

    /// The slots of a blocking command have moved to another node: it waits there from now on.
    fn wait_elsewhere(&mut self, conn: u64, peer: &Arc<Peer>) {
        self.let_messages_pass(conn);
        if let Some(wait) = self.forget_wait(conn) {
            let mut work = ForwardedWork::Call(wait.call);
            work.time_out_at(wait.until_ms, self.owner.context.clock.monotonic_ms());
            self.forwarder().forward_for_ticket(wait.ticket, work, peer, Takes::UntilServed);
        }
    }

    /// Removes a command here and at the shards.
    fn forget_wait(&mut self, conn: u64) -> Option<Wait> {
        self.notify_shards(conn, &BlockedUpdate::Ended);
        let wait = self.waits.remove(conn)?;
        wait.keys_among_several().for_each(|name| self.shared.awaited.remove(name));
        Some(wait)
    }

    fn notify_shards(&mut self, conn: u64, update: &BlockedUpdate) {
        if let Some(wait) = self.waits.by_conn.get_mut(&conn) {
            wait.notify_shards(update, &self.node.map, &mut self.post);
        }
    }

    /// Ends the blocking command of a connection with this reply, or as if it had timed out. If a run is
    /// under way, the command ends when that finds nothing. Returns whether there was a command.
    pub fn end_wait(&mut self, conn: u64, reply: Option<Reply>) -> bool {
        let Some(wait) = self.waits.by_conn.get_mut(&conn) else { return false };
        if let Some(reply) = reply {
            wait.otherwise = reply;
        }
        if wait.is_running() {
            wait.ending = true;
            return true;
        }
        let wait = self.forget_wait(conn).expect("checked above");
        self.answer_ticket(wait.ticket, wait.otherwise);
        true
    }

    /// Ends the blocking command of a connection if its user may not run it any more.
    pub fn end_forbidden_wait(&mut self, index: ConnIndex) {
        let connection = &self.connections[index];
        let Connection { id, session, .. } = connection;
        if let Some(Wait { ticket, call, .. }) = self.waits.by_conn.get(id)
            && let Err(refused) = session.user.check_in(call.table, &call.call().args)
        {
            let error = refused.error(&call.call().args);
            if let Some(timer) = self.connections[index].pending.timer(ticket.seq()) {
                timer.is_forbidden = true;
            }
            self.end_wait(ticket.conn(), Some(Reply::Error(error)));
            return;
        }
        // A command that is blocked on another node can only be ended together with its connection.
        let may_not = |call: &OwnedCall| session.user.check_in(call.table, &call.call().args).is_err();
        let mut there =
            connection.forwarded.iter().filter(|of| of.waits && connection.pending.awaits(of.seq));
        if there.any(|of| self.forwarding.dedicated_call(of.link, *id).is_some_and(may_not)) {
            self.connections.close_now(index);
        }
    }

    /// After the node has become a replica, ends the blocking commands that write, as Redis does.
    pub fn end_waits_to_write(&mut self) {
        // This is done only once, since a replica starts no further blocking writes.
        let followed =
            std::mem::replace(&mut self.waits.follows, self.owner.context.published.is_read_only());
        if followed || !self.waits.follows {
            return;
        }
        let writes = |wait: &Wait| wait.call.command.spec.has(flag::WRITE);
        let writing: Vec<u64> =
            self.waits.by_conn.iter().filter(|(_, wait)| writes(wait)).map(|(conn, _)| *conn).collect();
        for conn in writing {
            self.end_wait(conn, Some(Reply::Error(ClientError::NOW_A_REPLICA)));
        }
    }

    /// After the slot assignment has changed: ends the commands whose slots are no longer served here, and
    /// runs those that were held during the change.
    pub fn recheck_waits(&mut self) {
        let all: Vec<u64> = self.waits.by_conn.keys().copied().collect();
        for conn in all {
            let wait = &self.waits.by_conn[&conn];
            // A command whose client has disconnected ends by itself.
            let Some(index) = self.connections.by_id(conn) else { continue };
            let verdict = self.routing(index).verdict(&wait.call.call());
            match (verdict, wait.phase) {
                (Verdict::Distribute, _) if wait.at_nodes.is_none() => self.register_again_soon(conn),
                (Verdict::Serve, _) if wait.at_nodes.is_some() => self.register_again_soon(conn),
                (Verdict::Forward(peer), Phase::Sleeping | Phase::Held) => self.wait_elsewhere(conn, &peer),
                // The slot is checked again when the current run has found nothing.
                (Verdict::Forward(_), _) => self.waits.of(conn).moved = true,
                (Verdict::Refuse(error), _) => drop(self.end_wait(conn, Some(Reply::Error(error)))),
                (Verdict::Serve | Verdict::Distribute, Phase::Held) => {
                    self.waits.of(conn).phase = Phase::Again { woken: false };
                    self.attempt_waiting(conn);
                }
                _ => {}
            }
        }
    }

    /// Ends the commands that have timed out, and runs those again whose `retry_at_ms` has come.
    pub fn end_timed_out_waits(&mut self, monotonic_ms: u64) {
        for (at_ms, conn) in self.waits.due(monotonic_ms) {
            if self.waits.by_conn.get(&conn).is_some_and(|wait| wait.retry_at_ms == Some(at_ms)) {
                self.waits.retry_at(conn, None);
                self.wake(conn);
            } else {
                self.end_wait(conn, None);
            }
        }
    }

    /// CLIENT UNBLOCK for a client of this core. Returns whether the client was blocked.
    pub fn unblock(&mut self, client: u64, error: bool) -> bool {
        let error = error.then_some(ClientError::fixed("UNBLOCKED client unblocked via CLIENT UNBLOCK"));
        let of_client = self.connections.iter().find(|(_, connection)| connection.session.id == client);
        let Some((_, connection)) = of_client else { return false };
        let conn = connection.id;
        if let Some(link) = connection.blocking_link() {
            // A WAIT must not block at the next primary.
            self.cluster.replica_waits.entry(conn).and_modify(|wait| wait.wanted = wait.wanted.at_once());
            return self.forwarding.unblock(link, error.is_some(), &self.node.config, &mut self.post);
        }
        if connection.pending.is_blocked() {
            self.stop_awaiting_replicas(client, error);
            return true;
        }
        self.waits.sleeps(conn) && self.end_wait(conn, error.map(Reply::Error))
    }
}

/// Writes to keys that blocked commands with several keys wait for: see `state/awaited.rs`.
impl Core {
    /// Starts a command on one shard as a barrier, if it may write a key that a blocked command with several keys waits
    /// for. `None`: it writes no such key.
    #[cold]
    pub fn write_awaited(&mut self, index: ConnIndex, call: &Call<'_>) -> Option<Flow> {
        let keys = call.writes().then(|| call.command.spec.keys.of(&call.args).ok())??;
        if !keys.iter().any(|key| self.shared.awaited.may_have(call.args.get(key.arg))) {
            return None;
        }
        if !self.connections[index].pending.is_empty() {
            return Some(Flow::Blocked);
        }
        let call = call.to_owned();
        let ticket = self.wait_for_call(index, &call, Stage::Wait);
        self.run_for_ticket(ticket, call);
        Some(Flow::Next)
    }

    /// Notes a command that begins now, and may write these keys.
    pub fn mind_waiters(
        &mut self,
        ticket: ReplyTicket,
        written: impl FnOnce() -> Vec<(ShardId, LatchTarget)>,
    ) {
        let blocked = self.waits.by_conn.get(&ticket.conn()).map(|wait| wait.call.call());
        if !self.shared.awaited.any() || blocked.is_some_and(|call| !moves(call.command)) {
            return;
        }
        // Taking an item from a key does not make it ready.
        let source = blocked.map(|call| call.args.get(1));
        let mut written = written();
        written.retain_mut(|(_, names)| {
            let LatchTarget::Keys(keys) = names else { return true };
            keys.retain(|(_, name)| source != Some(&name[..]) && self.shared.awaited.may_have(name));
            !keys.is_empty()
        });
        self.waits.writers.begin(ticket, written);
    }

    /// Returns the answer, unless it is held until blocked clients are served.
    #[inline]
    pub fn after_waiters(&mut self, answer: Answer, log_wait: Option<LogWait>) -> Option<Answer> {
        let Some(AwaitedWrite { names, began }) = self.waits.writers.end(&answer) else {
            return Some(answer);
        };
        let (client, seq) = (ClientId { core: self.node.core, conn: answer.conn }, answer.seq);
        self.notify_shards(client.conn, &BlockedUpdate::Served);
        self.waits.writers.hold(answer, log_wait, names.len());
        for (shard, names) in names {
            let message = Waiting::AwaitServed { client, seq, names, began };
            self.post.send(self.node.map.owner(shard), Message::Waiting(message));
        }
        None
    }
}
