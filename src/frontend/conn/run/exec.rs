//! MULTI and EXEC on the core of the connection: commands are queued, and run as one block.
//!
//! Commands about the connection or the server that need more than data are not part of the block. Those that
//! change nothing run before it, and so does SELECT, which the block depends on. The others run after it,
//! since no data depends on them. If another node has the keys, only the block is forwarded.

use super::distribute;
use crate::admission;
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::counts::is_counted_elsewhere;
use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::conn::core::Core;
use crate::conn::forward::watches::Abort;
use crate::conn::forward::work::Takes;
use crate::conn::forward::{blocks, spread, waiting};
use crate::conn::state::execs::{AwaitedStep, Exec, TrailingCommand};
use crate::conn::state::rights;
use crate::request::large_command::is_large_command;
use crate::request::session::Session;
use crate::request::transaction::Queue;
use crate::request::{self, Ctx, FrontCommand, Run, route};
use bytes::Bytes;
use dial::refusal::Refusal;
use haypile_base::error::ClientError;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, ShardId, TableId};
use haypile_commands::command::{KeyCommand, Spec, flag};
use haypile_commands::program::block::{Block, Mark};
use haypile_commands::program::{self, OwnArgs};
use haypile_commands::pubsub::Space;
use haypile_engine::routing::access::{APART, Verdict};
use haypile_engine::scheduler::messages::{Answer, Call, ClientId, Message, OwnedCall, Tracking};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Redis's errors for commands that it queues, and refuses only when EXEC runs them.
const NO_MONITOR: ClientError = ClientError::fixed("ERR MONITOR isn't allowed for DENY BLOCKING client");
const NO_SHARD_CHANNELS: ClientError =
    ClientError::fixed("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client");
const NOT_ALLOWED: ClientError = ClientError::fixed("ERR Command not allowed inside a transaction");
const WATCHED_HERE: ClientError =
    ClientError::fixed("ERR another node has these keys: outside a cluster, WATCH works only at that node");
const TOO_LONG: ClientError =
    ClientError::fixed("ERR the transaction is longer than client-query-buffer-limit allows");
const ABORTED: ClientError =
    ClientError::fixed("EXECABORT Transaction discarded because of previous errors.");

fn discarded(why: &ClientError) -> ClientError {
    let why = why.0.strip_prefix("ERR ").unwrap_or(&why.0);
    ClientError::new(format!("EXECABORT Transaction discarded because of: {why}"))
}

/// How a queued command runs: as part of a block, if it can.
fn within_block(run: Run) -> Run {
    match run {
        Run::Front(command) if !runs_first(command) => {
            program::within(command.spec.name).map_or(run, Run::Keys)
        }
        run => run,
    }
}

/// Whether a command about the connection or the server runs before the block. SELECT does, because the block
/// depends on it.
fn runs_first(command: &FrontCommand) -> bool {
    command.spec.has(flag::LOOKS_ONLY) || command.spec.name == "select"
}

/// The keys that a transaction reads only after its last write of them. Empty if it may use keys that it does
/// not name.
fn written_then_read(queue: &Queue) -> Vec<Bytes> {
    let (mut written, mut read, mut outdated) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (run, args) in queue.iter() {
        let spec = run.spec();
        if program::runs_script(spec) || spec.keys.go_beyond(&args) {
            return Vec::new();
        }
        for name in spec.keys.of(&args).unwrap_or_default().into_iter().map(|key| args.get(key.arg)) {
            match spec.has(flag::WRITE) {
                true if read.contains(name) => outdated.insert(name),
                true => written.insert(name),
                false => read.insert(name),
            };
        }
    }
    let names = written.intersection(&read).filter(|name| !outdated.contains(*name));
    names.map(|name| Bytes::copy_from_slice(name)).collect()
}

/// The keys that a transaction reads after it may have written them. With NOLOOP, its own write would silently end
/// their tracking.
fn read_after_write(queue: &Queue) -> Vec<Bytes> {
    let (mut written, mut read, mut may_be_any) = (BTreeSet::new(), BTreeSet::new(), false);
    for (run, args) in queue.iter() {
        let spec = run.spec();
        for name in spec.keys.of(&args).unwrap_or_default().into_iter().map(|key| args.get(key.arg)) {
            if spec.has(flag::WRITE) {
                written.insert(name);
            } else if may_be_any || written.contains(name) {
                read.insert(name);
            }
        }
        may_be_any |= program::runs_script(spec) || spec.keys.go_beyond(&args);
    }
    read.into_iter().map(Bytes::copy_from_slice).collect()
}

/// The usual case: one block, and nothing that must be done before or after it.
fn only_block(session: &Session, queue: &Queue) -> Option<Block> {
    let writes_first = session.tracking.as_ref().is_some_and(|tracking| tracking.writes_first);
    if queue.is_empty() || session.transaction.watches || writes_first {
        return None;
    }
    let mut block = Block::with_capacity(session.table, queue.block_capacity());
    for (run, args) in queue.iter() {
        session.user.check(&args).ok()?;
        let Run::Keys(command) = run else { return None };
        block.push(command, session.table, &args);
    }
    let args = block.args();
    (!is_large_command(args.spans.len(), args.bytes.len())).then_some(block)
}

/// What an EXEC has to do. `positions`: where the block's commands are in the queue.
struct ExecSteps {
    block: Block,
    positions: Vec<usize>,
    trailing: VecDeque<TrailingCommand>,
    replies: Vec<Reply>,
}

/// Where a block runs.
enum Place {
    Here,
    There(Arc<Peer>, Takes),
    Distributed,
}

impl Core {
    /// Keeps a command for EXEC.
    pub fn queue_command(&mut self, index: ConnIndex, run: Run, args: &Args<'_>) -> Flow {
        let called = Some(run.spec().called(args));
        let spec = self.commands.spec_of(run, args).unwrap_or(run.spec());
        let bytes: usize = args.iter(0).map(<[u8]>::len).sum();
        let queue = &self.connections[index].session.transaction.queue;
        let queued_bytes = queue.as_ref().map_or(0, Queue::size_bytes);
        let refused = match run {
            _ if spec.has(flag::NO_MULTI) => Some(NOT_ALLOWED),
            // A transaction of a Redis primary is bounded by the replication thread that receives it.
            _ if (queued_bytes + bytes) as u64 > self.node.config.client_query_buffer_limit
                && !self.connections[index].session.is_primary =>
            {
                Some(TOO_LONG)
            }
            Run::Keys(command) => self.refusal_in_queue(index, command, args),
            Run::Front(_) => None,
        };
        if let Some(error) = refused {
            self.refuse(index, error, called);
            return Flow::Next;
        }
        // As in Redis, a command that a pause holds back is not even queued. Scripts are held too, because what they
        // write is not known before EXEC.
        if self.holds_back(index, &Spec { flags: spec.flags & !flag::LOOKS_ONLY, ..*spec }) {
            return Flow::Blocked;
        }
        let connection = &mut self.connections[index];
        let queue = connection.session.transaction.queue.get_or_insert_default();
        queue.push(within_block(run), args);
        queue.selects |= matches!(run, Run::Front(command) if command.spec.name == "select");
        connection.reply(Reply::Simple("QUEUED"));
        Flow::Next
    }

    /// The error, if another node serves the keys of a command, or it would add data to a full table of this one.
    fn refusal_in_queue(
        &self,
        index: ConnIndex,
        command: &'static KeyCommand,
        args: &Args<'_>,
    ) -> Option<ClientError> {
        let session = &self.connections[index].session;
        if session.transaction.queue.as_ref().is_some_and(|queue| queue.selects) {
            return None;
        }
        let (table, spec) = (session.table, &command.spec);
        let call = Call { command, table, shard: ShardId(0), slot: None, args: *args };
        match self.node.map.assigned().map_or(Verdict::Serve, |_| self.routing(index).verdict(&call)) {
            Verdict::Refuse(error) => Some(error),
            Verdict::Serve if self.owner.context.disk.is_full(table) && !session.is_primary => {
                (spec.has(flag::DENYOOM) && !program::runs_script(spec)).then_some(ClientError::OOM)
            }
            Verdict::Serve | Verdict::Wait | Verdict::Forward(_) | Verdict::Distribute => None,
        }
    }

    /// Runs what the connection has queued.
    pub fn exec(&mut self, index: ConnIndex, client: ClientId) -> Flow {
        let queue = self.connections[index].session.transaction.queue.take().unwrap_or_default();
        self.note_queued_reads(index, &queue);
        if let Some(error) = self.refusal_to_exec(index, &queue) {
            self.answer_refused(index, error);
            return Flow::Next;
        }
        let table = self.connections[index].session.table;
        let flow = match self.exec_queue(index, client, &queue) {
            Ok(flow) => flow,
            Err(abort) => {
                self.answer_aborted(index, abort);
                return Flow::Next;
            }
        };
        if matches!(flow, Flow::Blocked | Flow::Starved) {
            self.connections[index].session.transaction.queue = Some(queue);
        } else {
            self.note_executed(index, &queue, table);
        }
        flow
    }

    /// Notes what a transaction reads, for a client that tracks keys. What scripts read is known only when
    /// they run.
    fn note_queued_reads(&mut self, index: ConnIndex, queue: &Queue) {
        let Some(tracking) = self.connections[index].session.tracking.clone() else { return };
        let mut chosen = tracking.chosen;
        if tracking.prefixes.is_none() {
            let names = if tracking.noloop { read_after_write(queue) } else { written_then_read(queue) };
            self.note_writes_first(index, names);
        }
        for (run, args) in queue.iter() {
            let spec = self.commands.spec_of(run, &args).unwrap_or(run.spec());
            if spec.has(flag::READONLY) && !program::runs_script(run.spec()) {
                self.note_reads(index, spec, &args, chosen);
            }
            chosen |= tracking.is_choice(&args);
        }
    }

    /// Tells the owners which keys a transaction writes before it reads them. An empty list tells them that
    /// it has ended.
    fn note_writes_first(&mut self, index: ConnIndex, names: Vec<Bytes>) {
        let client = ClientId { core: self.node.core, conn: self.connections[index].id };
        let Some(tracking) = &mut self.connections[index].session.tracking else { return };
        if !std::mem::replace(&mut tracking.writes_first, !names.is_empty()) && names.is_empty() {
            return;
        }
        for core in (0..self.node.cores).map(CoreId) {
            let message = Tracking::WritesFirst { client, names: names.clone() };
            match core == self.node.core {
                true => self.handle_tracking(message),
                false => self.post.send(core, Message::Tracking(message)),
            }
        }
    }

    /// Why nothing of the queue may run, if so.
    fn refusal_to_exec(&self, index: ConnIndex, queue: &Queue) -> Option<ClientError> {
        if queue.failed {
            return Some(ABORTED);
        }
        let (session, node_state) = (&self.connections[index].session, self.node_state());
        // The node may have begun a full sync, or have become a replica, since the commands were queued.
        if node_state.is_incomplete
            && let Some(error) =
                queue.iter().find_map(|(run, _)| admission::may_use_keys(node_state, run).err())
        {
            return Some(discarded(&error));
        }
        admission::refuses_writes(session, node_state)?;
        let error = queue.iter().find_map(|(run, args)| {
            admission::may_write(session, node_state, &self.commands, run, &args).err()
        })?;
        Some(discarded(&error))
    }

    /// EXEC itself is refused. That ends the transaction.
    pub fn abort_exec(&mut self, index: ConnIndex, error: ClientError) {
        let queue = self.connections[index].session.transaction.queue.take();
        self.answer_refused(index, if queue.is_some() { discarded(&error) } else { error });
    }

    fn answer_refused(&mut self, index: ConnIndex, error: ClientError) {
        self.refuse(index, error, Some(["exec", ""]));
        self.stop_watching_keys(index);
    }

    fn answer_aborted(&mut self, index: ConnIndex, abort: Abort) {
        let Abort::Error(error) = abort else {
            self.connections[index].reply(Reply::NilArray);
            self.record_immediate(index, ["exec", ""], false, 1, |_| b"exec");
            return self.stop_watching_keys(index);
        };
        // Whoever has sent the transaction sends it again, to where the slots are now.
        let refusal = Refusal::of(&error.0);
        let is_retried = refusal == Refusal::Moved
            || self.connections[index].session.is_forwarded && refusal.is_not_served();
        self.answer_refused(index, if is_retried { error } else { discarded(&error) });
    }

    fn exec_queue(&mut self, index: ConnIndex, client: ClientId, queue: &Queue) -> Result<Flow, Abort> {
        if self.connections[index].session.transaction.watches {
            self.cluster.watches.why_aborted(client.conn, &self.forwarding).map_or(Ok(()), Err)?;
        }
        if queue.iter().any(|(run, args)| self.holds_call(index, run, &args)) {
            return Ok(Flow::Blocked);
        }
        let may_publish = || queue.iter().any(|(run, _)| run.spec().has(flag::MAY_REPLICATE));
        if !self.pubsub.may_begin_program(&self.connections[index]) && may_publish() {
            return Ok(Flow::Blocked);
        }
        if let Some(block) = only_block(&self.connections[index].session, queue) {
            let (command, args) = (block.command(), block.args().args());
            let table = self.connections[index].session.table;
            let call = Call { command, table, shard: ShardId(0), slot: None, args };
            if let Place::Here = self.place_of(index, &call)? {
                return Ok(self.key_command(index, client, command, &args));
            }
        }
        if !self.may_start_alone(index) {
            return Ok(Flow::Blocked);
        }
        self.exec_in_steps(index, queue)
    }

    /// Which node runs a block.
    fn place_of(&self, index: ConnIndex, block: &Call<'_>) -> Result<Place, Abort> {
        if !self.node.config.slot_forward || self.node.map.assigned().is_none() {
            return Ok(Place::Here);
        }
        let connection = &self.connections[index];
        let watching_node = self.cluster.watches.watching_node(connection.id, &self.forwarding);
        match (self.routing(index).verdict(block), watching_node) {
            (Verdict::Refuse(error), _) => Err(Abort::Error(error)),
            (Verdict::Distribute, _) => Ok(Place::Distributed),
            _ if self.cluster.watches.is_distributed(connection.id) => Ok(Place::Distributed),
            (_, Some(peer)) => Ok(Place::There(peer, Takes::Watched)),
            (Verdict::Serve | Verdict::Wait, None) => Ok(Place::Here),
            (Verdict::Forward(peer), None) if !connection.session.transaction.watches => {
                Ok(Place::There(peer, Takes::Long))
            }
            (Verdict::Forward(_), None) if self.node.map.own().is_some() => Err(Abort::Moved),
            (Verdict::Forward(_), None) => Err(Abort::Error(WATCHED_HERE)),
        }
    }

    fn exec_in_steps(&mut self, index: ConnIndex, queue: &Queue) -> Result<Flow, Abort> {
        let main = self.connections[index].session.table;
        let ExecSteps { block, positions, trailing, replies } = self.steps_of(index, queue);
        let command = block.command();
        let OwnArgs { bytes, spans } = block.into_args();
        let call = OwnedCall { command, table: main, shard: ShardId(0), bytes: bytes.into(), spans };
        let selected = std::mem::replace(&mut self.connections[index].session.table, main);
        let place = self.place_of(index, &call.call())?;
        if matches!(place, Place::Here)
            && let Some(flow) = self.stopped(index, &call.call())
        {
            if flow == Flow::Next {
                self.stop_watching_keys(index);
            }
            return Ok(flow);
        }
        let stage = if matches!(place, Place::Here) { Stage::Wait } else { Stage::Hop };
        let timer = self.start_timer(["exec", ""], stage, 1, |_| b"exec");
        let options = self.connections[index].take_reply_options();
        let ticket = self.wait_behind_barrier(index, options, timer);
        let session = &mut self.connections[index].session;
        session.table = selected;
        let has_block = !positions.is_empty() || !session.transaction.watched.is_empty();
        let awaited = if has_block { AwaitedStep::Block(positions) } else { AwaitedStep::Nothing };
        let forwarded = matches!(place, Place::There(..)).then(|| call.clone());
        self.execs.begin(Exec { ticket, main, trailing, awaited, replies, log_wait: None, forwarded });
        match place {
            _ if !has_block => self.next_exec_step(ticket.conn()),
            Place::Here => self.run_for_ticket(ticket, call),
            Place::Distributed => distribute::start(self, ticket, call),
            Place::There(peer, takes) => {
                blocks::forward_block(&mut self.forwarder(), index, ticket, &call.call(), (&peer, takes))
            }
        }
        Ok(Flow::Next)
    }

    fn check_queued(&self, index: ConnIndex, args: &Args<'_>) -> Result<(), ClientError> {
        rights::check_queued(&self.connections[index].session, args, &self.owner.context.clock)
    }

    /// Runs the commands that come before the block, and sorts the others into the block and those after it.
    fn steps_of(&mut self, index: ConnIndex, queue: &Queue) -> ExecSteps {
        let session = &self.connections[index].session;
        // The block checks whether one of the watched keys has changed.
        let mut block = Block::new(session.table, &session.transaction.watched);
        let mut positions = Vec::new();
        let mut trailing = VecDeque::new();
        let mut replies = vec![Reply::Nil; queue.len()];
        let mut chosen = false;
        for (at, (run, args)) in queue.iter().enumerate() {
            let session = &self.connections[index].session;
            let table = session.table;
            chosen |= session.tracking.as_ref().is_some_and(|tracking| tracking.is_choice(&args));
            if let Err(error) = self.check_queued(index, &args) {
                replies[at] = error.into();
                continue;
            }
            match run {
                Run::Keys(command) => {
                    block.push(command, table, &args);
                    positions.push(at);
                }
                Run::Front(command) if !runs_first(command) => {
                    trailing.push_back(TrailingCommand { command, args: OwnArgs::of(&args), at });
                }
                Run::Front(command) => match self.run_queued(index, command, &args) {
                    Ok(request::Answer::Reply(reply)) => replies[at] = reply,
                    Ok(request::Answer::Script(called)) => {
                        let (command, own) = self.program_of(index, &called, &args, chosen);
                        block.push(command, table, &own.args());
                        positions.push(at);
                    }
                    Ok(_) => trailing.push_back(TrailingCommand { command, args: OwnArgs::of(&args), at }),
                    Err(error) => replies[at] = error.into(),
                },
            }
        }
        ExecSteps { block, positions, trailing, replies }
    }

    /// Runs a command about the connection or the server that is part of an EXEC or a script.
    pub fn run_queued(
        &mut self,
        index: ConnIndex,
        command: &'static FrontCommand,
        args: &Args<'_>,
    ) -> Result<request::Answer, ClientError> {
        let (map, table) = (&self.node.map, self.connections[index].session.table);
        if map.own().is_some() && !map.has_all(table) && spread::over_nodes(command.spec.name, args).is_some()
        {
            // The command would find only the keys of this node.
            return Err(APART);
        }
        let now_ms = self.owner.context.clock.now_ms();
        let session = &mut self.connections[index].session;
        // The reply becomes a part of the reply to EXEC or the script. No node merges it with those of other nodes, so
        // it must not name its slots.
        let wants_slots = std::mem::take(&mut session.wants_slots);
        let answer = (command.run)(&mut Ctx { session, node: &mut self.node, now_ms }, args);
        session.wants_slots |= wants_slots;
        answer
    }

    /// Starts a command after the block, if other nodes have to answer it. Returns whether they have.
    fn forward_step(&mut self, index: ConnIndex, ticket: ReplyTicket, step: &TrailingCommand) -> bool {
        let (spec, args) = (&step.command.spec, step.args.args());
        if let Some(wanted) = waiting::wait_for_others(&self.routing(index), spec, &args) {
            self.forward_with(|forwarder| waiting::ask_primaries(forwarder, index, ticket, wanted.at_once()));
            return true;
        }
        if !matches!(spec.name, "scanx" | "pkscanrange" | "pkrscanrange" | "pkpatternmatchdel") {
            return false;
        }
        let table = self.connections[index].session.table;
        let Some(Verdict::Forward(peer)) = self.routing(index).table_verdict(table, spec.has(flag::WRITE))
        else {
            return false;
        };
        self.execs.of(ticket.conn()).expect("it is under way").awaited = AwaitedStep::Forwarded(step.at);
        blocks::forward_after_block(&mut self.forwarder(), index, ticket, (spec, &args), &peer);
        true
    }

    /// Runs the next command after the block, or answers the EXEC if there is none.
    fn next_exec_step(&mut self, conn: u64) {
        // As after a command that closes the connection, nothing more is done for one that is closing.
        let index = self.connections.by_id(conn).filter(|index| !self.connections[*index].closing);
        let exec = self.execs.of(conn).expect("it is under way");
        let ticket = exec.ticket;
        let Some((index, step)) = index.zip(exec.trailing.pop_front()) else {
            let replies = std::mem::take(&mut exec.replies);
            return self.end_exec(conn, Reply::Array(replies));
        };
        exec.awaited = AwaitedStep::Server(step.at);
        self.connections[index].pending.note_runs_here(ticket.seq(), Some(step.command.spec.name));
        // An earlier command of the transaction may have changed the user's rights.
        let checked = self.check_queued(index, &step.args.args());
        if checked.is_ok() && self.forward_step(index, ticket, &step) {
            return;
        }
        match checked.and_then(|()| self.run_queued(index, step.command, &step.args.args())) {
            Ok(request::Answer::Subscriptions(change))
                if change.space != Space::ShardChannels || !change.subscribe =>
            {
                let notices = self.pubsub.change(&mut self.connections[index], change);
                match self.pubsub.has_unreported() {
                    true => {
                        self.pubsub.reports.hold(ticket, notices, self.owner.context.clock.monotonic_ms())
                    }
                    false => self.answer_ticket(ticket, notices),
                }
            }
            Ok(request::Answer::Subscriptions(_)) => self.answer_ticket(ticket, NO_SHARD_CHANNELS.into()),
            // Slots were paused after EXEC began, and the pause does not wait for commands that begin now.
            Ok(answer) if self.node.map.pause().is_some() && answer.is_about_all_keys() => {
                self.answer_ticket(ticket, ClientError::MOVING.into());
            }
            Ok(request::Answer::Monitor) => self.answer_ticket(ticket, NO_MONITOR.into()),
            Ok(request::Answer::Follower(_) | request::Answer::RedisFollower) => {
                self.answer_ticket(ticket, NOT_ALLOWED.into())
            }
            answer => self.continue_command(ticket, answer),
        }
    }

    /// Takes the answer to a step of an EXEC, and continues the EXEC. Returns the answer if it belongs to no
    /// such step.
    pub fn exec_answered(&mut self, answer: Answer, log_wait: Option<LogWait>) -> Option<Answer> {
        let is_step = |exec: &&mut Exec| {
            exec.ticket.seq() == answer.seq && !matches!(exec.awaited, AwaitedStep::Nothing)
        };
        let Some(exec) = self.execs.of(answer.conn).filter(is_step) else { return Some(answer) };
        exec.log_wait = log_wait.or(exec.log_wait);
        match (std::mem::replace(&mut exec.awaited, AwaitedStep::Nothing), answer.reply) {
            (AwaitedStep::Block(positions), Reply::Array(replies)) => {
                positions.into_iter().zip(replies).for_each(|(at, reply)| exec.replies[at] = reply);
            }
            // A watched key has changed, or the block as a whole could not run.
            (AwaitedStep::Block(_), reply) => {
                let main = exec.main;
                if let Some(index) = self.connections.by_id(answer.conn) {
                    self.connections[index].session.table = main;
                }
                let is_oom = matches!(&reply, Reply::Error(error) if *error == ClientError::OOM);
                self.end_exec(answer.conn, if is_oom { discarded(&ClientError::OOM).into() } else { reply });
                return None;
            }
            (AwaitedStep::Forwarded(at), Reply::Array(mut replies)) if !replies.is_empty() => {
                exec.replies[at] = match replies.swap_remove(0) {
                    // A node of an earlier version names its slots here, too.
                    Reply::Ready(bytes) => Reply::Ready(bytes.slice_ref(spread::behind_slots(&bytes))),
                    reply => reply,
                };
            }
            (AwaitedStep::Server(at) | AwaitedStep::Forwarded(at), reply) => exec.replies[at] = reply,
            (AwaitedStep::Nothing, _) => unreachable!("checked above"),
        }
        self.next_exec_step(answer.conn);
        None
    }

    fn end_exec(&mut self, conn: u64, reply: Reply) {
        let Exec { ticket, log_wait, .. } = self.execs.end(conn);
        if let Some(index) = self.connections.by_id(conn) {
            self.stop_watching_keys(index);
            // A CLIENT CACHING inside the transaction applied to this transaction only.
            self.connections[index].session.tracking.iter_mut().for_each(|tracking| tracking.chosen = false);
        }
        self.answer(Answer { conn, seq: ticket.seq(), reply }, log_wait);
    }

    /// Counts the commands of an EXEC, and shows them to MONITOR.
    fn note_executed(&mut self, index: ConnIndex, queue: &Queue, mut table: TableId) {
        for (run, args) in queue.iter() {
            let session = &self.connections[index].session;
            session.audit_flush(run.spec().name, (!queue.selects).then_some(session.table));
            if !is_counted_elsewhere(&self.node, session) {
                self.timing.commands.ran(run.spec().called(&args), 0, false);
            }
            if self.monitor.is_watched() {
                self.observer().executed(index, run, &args, &mut table);
            }
        }
    }

    /// WATCH: from now on notes changes of those keys that are on this core. `moves`: see
    /// `CoreRequest::WatchKeys`.
    pub fn watch_keys(
        &mut self,
        client: u64,
        table: TableId,
        names: &[Bytes],
        moves: bool,
    ) -> Vec<(usize, Mark)> {
        let hash = self.owner.context.hash_of(table);
        let mut watched = Vec::new();
        for (at, name) in names.iter().enumerate() {
            let shard = route::shard_of(&self.node.map, hash, name);
            if self.node.map.owner(shard) == self.node.core {
                watched.push((at, self.owner.watch_key(shard, client, (table, name), moves)));
            }
        }
        watched
    }

    /// A transaction has ended: the connection watches no key any more.
    fn stop_watching_keys(&mut self, index: ConnIndex) {
        self.note_writes_first(index, Vec::new());
        let session = &mut self.connections[index].session;
        session.transaction.watched.clear();
        if std::mem::take(&mut session.transaction.watches) {
            let client = session.id;
            self.forget_watches_of(client);
            self.cluster.watches.end(self.connections[index].id, &mut self.forwarding);
        }
    }
}
