//! Coordinates what involves several shards or cores, on the core of the connection: multi-shard
//! transactions, large commands, requests to all cores, and published messages. Messages of other cores
//! arrive here, too.
//!
//! For a transaction, `request/multi_shard.rs` is the state machine. This file sends its steps to the shards,
//! runs its jobs on the pool, and answers the client.

use super::{core_requests, distribute, link_events};
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::pending::{ReplyOptions, ReplyTicket};
use crate::conn::client::timer::CommandTimer;
use crate::conn::core::Core;
use crate::conn::forward::judge::Judge;
use crate::conn::forward::{spread, tracking};
use crate::conn::pubsub::messages::{Published, ReplyTarget};
use crate::conn::scope::{self, after, sleep, sleep_unless_stopping};
use crate::conn::state::coordination::{Planning, RunningMultiShard};
use crate::conn::stats::command_log::note_cause;
use crate::request::compute::Copies;
use crate::request::large_command::{self, is_large_command};
use crate::request::multi_shard::{CoordinatorContext, MultiShardTransaction, Next};
use crate::request::node::Node;
use crate::request::non_atomic::has_different_replicas;
use crate::request::route::{self, Route};
use crate::request::tracking::Tracking;
use crate::request::{Answer, Ctx, Fold, Later, Then};
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId};
use haypile_commands::command::KeyArgs;
use haypile_commands::program;
use haypile_engine::routing::access::Verdict;
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::messages::{
    Call, Calls, ClientId, CoreRequest, CoreResponse, LargeCommandRoute, Message, MultiShardId, OwnedCall,
    ReplicationRequest, Step,
};
use haypile_engine::scheduler::owner::Owner;
use haypile_engine::shard::latch::LatchTarget;
use haypile_replication::protocol::handshake::Subscriber;
use haypile_storage::binlog::Lsn;

/// Makes a `Then` of a function that needs no further request.
fn folded(fold: Fold) -> Then {
    Box::new(move |ctx, responses| Ok(Answer::Reply(fold(ctx, responses))))
}

fn coordinator_context<'n>(owner: &Owner, node: &'n Node) -> CoordinatorContext<'n> {
    let scope = owner.context.scope_of_multi_shard(node.hash);
    let (tables, follows) = (owner.context.setting.tables, owner.context.published.is_replica());
    CoordinatorContext { map: &node.map, scope, tables, follows }
}

impl Core {
    pub fn multi_shard_command(&mut self, index: ConnIndex, call: OwnedCall, keys: &KeyArgs) {
        let ticket = self.wait_for_call(index, &call, Stage::Gather);
        let protocol = self.connections[index].session.protocol;
        self.multi_shard_for_ticket(ticket, |id, context| {
            MultiShardTransaction::command(id, call, keys, protocol, context)
        });
    }

    /// Starts a large command whose reply has been reserved: the pool locates its keys first.
    pub fn plan_large_command(&mut self, index: ConnIndex, ticket: ReplyTicket, call: OwnedCall) {
        self.plan(index, ticket, call, self.routing(index).judge());
    }

    /// As `plan_large_command`, but never as a distributed transaction. If the keys are on several nodes, each node
    /// runs its part by itself, so the command is not atomic.
    pub(crate) fn plan_in_parts(&mut self, index: ConnIndex, ticket: ReplyTicket, call: OwnedCall) {
        self.plan(index, ticket, call, self.routing(index).judge().without_distributing());
    }

    fn plan(&mut self, index: ConnIndex, ticket: ReplyTicket, call: OwnedCall, judge: Judge) {
        let protocol = self.connections[index].session.protocol;
        let planning = Planning { ticket, protocol, _write: self.holding.begin_write() };
        let number = self.coordination.begin_planning(planning);
        self.owner.context.stats.long_commands += 1;
        let (to, map) = (self.node.core, self.node.map.clone());
        let hash = self.owner.context.hash_of(call.table);
        let non_atomic = self.node.non_atomic_writes.clone();
        let job = move || {
            let (spec, args) = (&call.command.spec, call.call().args);
            let verdict = judge.verdict(&map, call.table, spec, &args);
            if verdict == Verdict::Serve
                && !spec.keys.go_beyond(&args)
                && judge.has_different_replicas(&map, call.table, spec, &args)
            {
                non_atomic.note(spec.name);
            }
            invariant!(verdict != Verdict::Wait, "no large command begins on paused slots");
            let planned = match verdict {
                Verdict::Wait => Err(ClientError::MOVING),
                Verdict::Serve => large_command::plan(call, &map, hash).map(LargeCommandRoute::Here),
                Verdict::Distribute => Ok(LargeCommandRoute::Distributed(call)),
                verdict => spread::parts(&call, &map, hash, verdict)
                    .map(|parts| LargeCommandRoute::There(call, parts)),
            };
            let message = Message::Planned { number, planned };
            JobResult::Told { to, message: Box::new(message) }
        };
        self.owner.context.jobs.run(true, job);
    }

    fn planned(&mut self, number: u64, planned: Result<LargeCommandRoute, ClientError>) {
        let Planning { ticket, protocol, .. } = self.coordination.end_planning(number);
        if !matches!(planned, Ok(LargeCommandRoute::Here(_))) {
            self.coordination.end_large_command(&mut self.connections);
        }
        match planned {
            Ok(LargeCommandRoute::There(call, parts)) => self.forwarder().send_parts(ticket, call, parts),
            Ok(LargeCommandRoute::Distributed(call)) => distribute::start(self, ticket, call),
            Ok(LargeCommandRoute::Here(planned)) => {
                let id = MultiShardId { core: self.node.core, number, conn: ticket.conn() };
                let transaction = MultiShardTransaction::large_command(id, planned, protocol);
                self.begin_multi_shard(id, ticket, transaction, true);
            }
            Err(error) => self.answer_ticket(ticket, Reply::Error(error)),
        }
    }

    /// As `multi_shard_command`, for a command whose reply has been reserved.
    pub fn multi_shard_for_ticket(
        &mut self,
        ticket: ReplyTicket,
        make: impl FnOnce(MultiShardId, &CoordinatorContext<'_>) -> MultiShardTransaction,
    ) {
        let id = self.coordination.multi_shard_id(self.node.core, ticket);
        let transaction = make(id, &coordinator_context(&self.owner, &self.node));
        self.begin_multi_shard(id, ticket, transaction, false);
    }

    fn begin_multi_shard(
        &mut self,
        id: MultiShardId,
        ticket: ReplyTicket,
        mut transaction: MultiShardTransaction,
        is_large: bool,
    ) {
        self.connections.check_runs_alone(ticket);
        transaction.followed = self.owner.context.published.is_replica();
        let index = self.connections.by_id(ticket.conn());
        transaction.names_slots = index.is_some_and(|at| self.connections[at].session.is_forwarded);
        self.mind_waiters(ticket, || transaction.written());
        let (reads_table, reads_values) = (transaction.reads_table(), transaction.reads_values());
        let write = transaction.writes().then(|| self.holding.begin_write());
        let running = RunningMultiShard { ticket, transaction, is_large, _write: write };
        self.coordination.transactions.insert(id.number, running);
        match reads_table {
            true => self.coordination.start_table_read(id.number, &self.node.map, &mut self.post),
            false if reads_values => {
                self.coordination.window.push(id.number, self.owner.context.clock.monotonic_ms());
                self.start_waiting_reads();
            }
            false => self.coordination.start(id.number, &self.node.map, &mut self.post),
        }
    }

    /// Must be called for a command that runs here without a two-phase commit. One that may use more keys than it names
    /// is judged by its effects instead (`Compute::run_in_cluster`).
    #[inline]
    pub(crate) fn note_if_not_atomic(&self, call: &Call<'_>) {
        let (node, spec) = (&self.node, &call.command.spec);
        if has_different_replicas(
            node.slot_copies.as_deref(),
            (&node.map, node.hash),
            call.table,
            spec,
            &call.args,
        ) && !spec.keys.go_beyond(&call.args)
        {
            node.non_atomic_writes.note(spec.name);
        }
    }

    /// As `note_if_not_atomic`, unless the command has to be dispatched again.
    #[inline]
    pub(crate) fn note_if_begun(&self, flow: Flow, call: &Call<'_>) -> Flow {
        if self.node.slot_copies.is_some() && flow == Flow::Next {
            self.note_if_not_atomic(call);
        }
        flow
    }

    /// Runs a command whose reply has been reserved.
    pub fn run_for_ticket(&mut self, ticket: ReplyTicket, call: OwnedCall) {
        self.connections.check_runs_alone(ticket);
        self.keep_script(ticket, &call);
        let index = self.connections.by_id(ticket.conn());
        if let Some(index) = index.filter(|_| is_large_command(call.spans.len(), call.bytes.len())) {
            return self.plan_large_command(index, ticket, call);
        }
        let hash = self.owner.context.hash_of(call.table);
        let borrowed = call.call();
        self.note_if_not_atomic(&borrowed);
        let protocol = index.map_or(Protocol::Resp2, |index| self.connections[index].session.protocol);
        match route::route(&self.node.map, hash, &call.command.spec, &borrowed.args) {
            Err(error) => self.answer_ticket(ticket, Reply::Error(error)),
            Ok(Route::One(shard)) => {
                if borrowed.writes() {
                    self.mind_waiters(ticket, || vec![(shard, LatchTarget::Keys(borrowed.key_names()))]);
                }
                self.send_call(ticket, &Call { shard, ..borrowed });
            }
            Ok(Route::Table) => {
                self.multi_shard_for_ticket(ticket, |id, context| {
                    MultiShardTransaction::over_table(id, call, protocol, context)
                });
            }
            Ok(Route::Several(keys)) => {
                self.multi_shard_for_ticket(ticket, |id, context| {
                    MultiShardTransaction::command(id, call, &keys, protocol, context)
                });
            }
        }
    }

    /// Sends a command whose reply has been reserved to its shard.
    pub(crate) fn send_call(&mut self, ticket: ReplyTicket, call: &Call<'_>) {
        let mut calls = Calls::new(ClientId { core: self.node.core, conn: ticket.conn() });
        calls.push(call, ticket.seq());
        self.post.send(self.node.map.owner(call.shard), Message::Calls(calls));
    }

    /// Starts the commands that fetch values from several shards, as far as there is room for their replies.
    pub fn start_waiting_reads(&mut self) {
        let context = &self.owner.context;
        let (wait_ms, now_ms) = (context.memory_wait_ms, context.clock.monotonic_ms());
        while let Some(number) = self.coordination.window.next(wait_ms, now_ms) {
            self.coordination.start(number, &self.node.map, &mut self.post);
        }
    }

    pub fn wait_for_call(&mut self, index: ConnIndex, call: &OwnedCall, stage: Stage) -> ReplyTicket {
        let args = call.call().args;
        let (count, word) = program::shown(call.command, &args);
        let timer = self.start_timer(call.command.spec.called(&args), stage, count, word);
        let options = self.connections[index].take_reply_options();
        let ticket = self.wait_behind_barrier(index, options, timer);
        self.keep_script(ticket, call);
        ticket
    }

    /// Reserves the reply of the command that starts now, and blocks the later commands until it is answered.
    pub fn wait_behind_barrier(
        &mut self,
        index: ConnIndex,
        options: ReplyOptions,
        timer: Box<CommandTimer>,
    ) -> ReplyTicket {
        self.connections[index].barrier = true;
        self.reserve_reply(index, options, timer)
    }

    /// Reserves the reply of the command that starts now.
    pub fn reserve_reply(
        &mut self,
        index: ConnIndex,
        options: ReplyOptions,
        timer: Box<CommandTimer>,
    ) -> ReplyTicket {
        let connection = &mut self.connections[index];
        let seq = connection.pending.next_seq();
        connection.pending.wait(options, timer);
        ReplyTicket::new(connection.id, seq)
    }

    /// Continues a command whose reply has been reserved, as its handler's answer says.
    pub fn continue_command(&mut self, ticket: ReplyTicket, answer: Result<Answer, ClientError>) {
        let table = self.connections.by_id(ticket.conn()).map(|index| self.connections[index].session.table);
        match self.assigning.unless_lapsed((&self.node.map, table.unwrap_or_default()), answer) {
            Err(error) => self.answer_ticket(ticket, Reply::Error(error)),
            Ok(Answer::Reply(reply)) => self.answer_ticket(ticket, reply),
            Ok(Answer::Close(reply)) => {
                // Set `closing` before answering, so that the remaining commands of an EXEC do not run.
                let index = self.connections.by_id(ticket.conn());
                index.into_iter().for_each(|index| self.connections[index].closing = true);
                self.answer_ticket(ticket, reply);
                index.into_iter().for_each(|index| self.connections.queue_output(index));
            }
            Ok(Answer::AskAll(request, fold)) => self.ask_for(ticket, None, request, folded(fold)),
            Ok(Answer::AskThen(request, then)) => self.ask_for(ticket, None, request, then),
            Ok(Answer::AskAtTick(request, then)) => {
                after(&mut self.tasks, sleep(1), move |core, ()| core.ask_for(ticket, None, request, then));
            }
            Ok(Answer::AskOne(core, mut request, fold)) => {
                self.note_wait(ticket, &mut request);
                self.ask_for(ticket, Some(core), request, folded(fold));
            }
            Ok(Answer::Background(reply, request, later)) => {
                if matches!(request, CoreRequest::StopWatchingKeys(_)) {
                    self.cluster.watches.end(ticket.conn(), &mut self.forwarding);
                }
                self.answer_ticket(ticket, reply);
                self.request_in_background(request, later);
            }
            Ok(Answer::WholeTables(change)) => {
                self.multi_shard_for_ticket(ticket, |id, context| {
                    MultiShardTransaction::tables(id, change, context)
                });
            }
            Ok(Answer::AtTime { until_ms, reply }) => {
                let at_ms = self.owner.context.clock.monotonic_past(until_ms);
                after(&mut self.tasks, sleep_unless_stopping(at_ms), move |core, ()| {
                    core.answer_ticket(ticket, reply)
                });
            }
            Ok(Answer::Monitor) => self.begin_monitoring(ticket),
            Ok(Answer::Track(tracking)) => self.track(ticket, tracking),
            Ok(
                Answer::Subscriptions(_) | Answer::Subscribers(_) | Answer::Distributed | Answer::Publish(_),
            ) => {
                unreachable!("these commands send no request, and are answered when they run")
            }
            Ok(Answer::Follower(peer)) => self.give_to_replication(ticket, Some(peer), Reply::Ok),
            // A Redis that waits for a full sync skips empty lines. One is sent because a connection moves
            // only after a send.
            Ok(Answer::RedisFollower) => {
                self.give_to_replication(ticket, None, Reply::Ready(bytes::Bytes::from_static(b"\n")));
            }
            Ok(Answer::Exec | Answer::Script(_) | Answer::Wrapped) => {
                unreachable!("what runs on keys is started where it arrives")
            }
            Ok(Answer::Shutdown { skip_flush }) => {
                match skip_flush {
                    true => self.shared.stop_at_once(),
                    false => drop(self.shared.stop()),
                }
                // As in Redis, there is no reply, and nothing runs behind it: the connection just ends.
                self.answer_ticket(ticket, Reply::Silent);
                if let Some(index) = self.connections.by_id(ticket.conn()) {
                    let connection = &mut self.connections[index];
                    (connection.asked_to_stop, connection.barrier) = (true, true);
                }
            }
        }
    }

    /// Hands the connection of a replica to the replication thread, after this reply. `peer` is `None` for a
    /// Redis.
    fn give_to_replication(&mut self, ticket: ReplyTicket, peer: Option<Subscriber>, reply: Reply) {
        if let Some(index) = self.connections.by_id(ticket.conn()) {
            let connection = &mut self.connections[index];
            if connection.session.is_on_unix_socket() {
                let why = "ERR replicas connect to `port` or `tls-port`";
                return self.answer_ticket(ticket, ClientError::fixed(why).into());
            }
            connection.move_to = Some(self.node.replication_lane());
            connection.session.follower = peer.or(connection.session.follower.take());
        }
        self.answer_ticket(ticket, reply);
    }

    /// WAIT, WAITAOF and HAYPILE-TOP wait on purpose, so their timer stops. Inside an EXEC or a script the first
    /// two only report what replicas have now, as in Redis.
    fn note_wait(&mut self, ticket: ReplyTicket, request: &mut CoreRequest) {
        use ReplicationRequest::{TopOfCluster, TopOfNode};
        if let CoreRequest::Replication(TopOfNode { .. } | TopOfCluster { .. }) = request {
            return self.connections.pause_timer(ticket);
        }
        let CoreRequest::Replication(ReplicationRequest::Wait { durable, replicas, .. }) = request else {
            return;
        };
        match self.execs.any_of(ticket.conn()) || self.scripts.is_query(ticket) {
            true => (*durable, *replicas) = (durable.map(|_| false), 0),
            false => self.connections.pause_timer(ticket),
        }
    }

    /// MONITOR: makes every core show its commands to this connection.
    fn begin_monitoring(&mut self, ticket: ReplyTicket) {
        // Set at once, not when all cores have answered: the connection may close before, and the cores must
        // then be told.
        if let Some(index) = self.connections.by_id(ticket.conn()) {
            self.connections[index].session.monitoring = true;
        }
        let watcher = ClientId { core: self.node.core, conn: ticket.conn() };
        let done = folded(Box::new(|_, _| Reply::Ok));
        self.ask_for(ticket, None, CoreRequest::Watch(watcher), done);
    }

    /// CLIENT TRACKING: makes every core start or stop sending invalidations to this connection.
    fn track(&mut self, ticket: ReplyTicket, tracking: Option<Box<Tracking>>) {
        let Some(index) = self.connections.by_id(ticket.conn()) else {
            return self.answer_ticket(ticket, Reply::Silent);
        };
        // Set at once, for the same reason as in `begin_monitoring`.
        self.connections[index].session.tracking = tracking;
        if self.connections[index].session.tracking.is_none() {
            self.stop_tracking_at_nodes(ticket.conn());
        }
        self.forward_with(|forwarder| tracking::track_at_nodes(forwarder, index, ticket));
    }

    /// Tells every core of a client's tracking settings, and then gives the client this reply.
    pub(crate) fn announce_tracking(&mut self, ticket: ReplyTicket, reply: Reply) {
        let session = self.connections.by_id(ticket.conn()).map(|index| &self.connections[index].session);
        let tracker = session.and_then(|session| session.tracking.as_deref()).map(Tracking::tracker);
        let client = ClientId { core: self.node.core, conn: ticket.conn() };
        let done = folded(Box::new(|_, _| reply));
        self.ask_for(ticket, None, CoreRequest::Track { client, tracker }, done);
    }

    /// Sends a request to every core without waiting for the responses.
    pub fn request_in_background(&mut self, request: CoreRequest, later: Later) {
        self.ask_then(None, request, |core, responses| {
            later(&mut core.node, core.owner.context.clock.now_ms(), responses);
        });
    }

    /// Ends the WAIT of a client: as after its timeout, or with this error.
    pub fn stop_awaiting_replicas(&mut self, client: u64, error: Option<ClientError>) {
        let request = CoreRequest::Replication(ReplicationRequest::StopWaiting { client, error });
        self.ask(Some(self.node.replication_lane()), request);
    }

    /// Polls the tasks whose deadline is at most this time. A delayed reply leaves when the clock has reached its
    /// time, or the process is stopping.
    pub fn answer_delayed(&mut self, monotonic_ms: u64) {
        self.tasks.tick(monotonic_ms);
        scope::poll_woken(self);
    }

    fn advance_multi_shard(
        &mut self,
        number: u64,
        advance: impl FnOnce(
            &mut MultiShardTransaction,
            &CoordinatorContext<'_>,
            &mut dyn FnMut(ShardId, Step),
        ) -> Next,
    ) {
        let Some(running) = self.coordination.transactions.get_mut(&number) else {
            unreachable!("a coordinator outlives its steps");
        };
        let mut send = |shard, step| self.post.send(self.node.map.owner(shard), Message::Step(step));
        match advance(&mut running.transaction, &coordinator_context(&self.owner, &self.node), &mut send) {
            Next::Done(reply) => {
                let running = self.coordination.transactions.remove(&number).expect("it was found above");
                if running.is_large {
                    self.coordination.end_large_command(&mut self.connections);
                }
                if running.transaction.reads_table() {
                    self.coordination.end_table_read(&self.node.map, &mut self.post);
                } else if running.transaction.reads_values() {
                    let now_ms = self.owner.context.clock.monotonic_ms();
                    self.coordination.window.end(Some(reply.about_bytes()), now_ms);
                }
                self.owner.context.stats.note_look_ups(running.transaction.look_ups);
                let reply = self.owner.context.note_events(ShardId(0), reply, Lsn::ZERO);
                self.answer_ticket(running.ticket, reply);
            }
            Next::Compute(compute) => {
                let to = self.node.core;
                running.transaction.has_read(&mut send);
                let (followed, is_long) = (running.transaction.followed, running.transaction.is_long());
                let undeclared = running.transaction.undeclared_keys();
                if !undeclared.is_empty() {
                    let (ticket, written) = (running.ticket, running.transaction.written());
                    self.note_undeclared(ticket, written);
                }
                let copies = self.node.slot_copies.clone().map(|copies| Copies {
                    copies,
                    requires_atomic: self.node.config.cluster_require_atomic_writes,
                    non_atomic: self.node.non_atomic_writes.clone(),
                });
                let (fits_turn, context) = (compute.fits_turn(), &mut self.owner.context);
                let meter = match fits_turn {
                    true => context.recorders.meter_on_core(&compute.call.call()),
                    false => context.recorders.meter_of_job(&compute.call.call()),
                };
                let unprepared = (compute.scope.steps_max == u32::MAX)
                    .then(|| context.unprepared(&compute.call.call(), followed))
                    .flatten();
                let is_full = context.published.any_full();
                let run = move || Message::Computed {
                    number,
                    computed: meter
                        .run(|| compute.run_in_cluster(copies.as_ref(), &undeclared, unprepared, is_full)),
                };
                if fits_turn {
                    context.send(to, run());
                } else {
                    let job = move || JobResult::Told { to, message: Box::new(run()) };
                    context.jobs.run(is_long, job);
                }
            }
            Next::Wait => {}
        }
    }

    pub(crate) fn ask_then(
        &mut self,
        to: Option<CoreId>,
        request: CoreRequest,
        then: impl FnOnce(&mut Core, Vec<CoreResponse>) + 'static,
    ) {
        let responses = self.ask(to, request);
        after(&mut self.tasks, responses.only_item(), then);
    }

    /// As `ask_then`, for a command whose reply has been reserved.
    fn ask_for(&mut self, ticket: ReplyTicket, to: Option<CoreId>, request: CoreRequest, then: Then) {
        self.ask_then(to, request, move |core, responses| {
            let Some(index) = core.connections.by_id(ticket.conn()) else {
                // The client is gone, but its EXEC still has to run to its end.
                return core.answer_ticket(ticket, Reply::Silent);
            };
            let (session, now_ms) = (&mut core.connections[index].session, core.owner.context.clock.now_ms());
            let answer = then(&mut Ctx { session, node: &mut core.node, now_ms }, responses);
            core.continue_command(ticket, answer);
        });
    }

    /// Publishes the messages that were collected in this turn. Called after the turn's commit.
    pub fn publish_collected(&mut self) {
        let relayed = self.pubsub.take_relayed();
        if !relayed.is_empty() {
            self.post.send(self.node.replication_lane(), Message::Relay(relayed));
        }
        loop {
            let Core { pubsub, owner, connections, post, .. } = self;
            let (monotonic_ms, mut notices) =
                (owner.context.clock.monotonic_ms(), std::mem::take(&mut owner.context.notices));
            let acknowledgeable = |shard| owner.shard(shard).decided(monotonic_ms);
            let published = pubsub.send_collected(&mut notices, acknowledgeable, connections, post);
            self.owner.context.notices = notices;
            if published.is_empty() {
                return;
            }
            // An answer may let its EXEC go on, which may publish more.
            self.answer_published(published);
        }
    }

    /// Answers the commands whose messages have been delivered on this node.
    pub fn answer_published(&mut self, published: Published) {
        for (target, receivers) in published {
            match target {
                ReplyTarget::Publisher(ticket) => {
                    self.answer_ticket(ticket, Reply::count(u64::from(receivers)))
                }
                ReplyTarget::Program(program) if program.for_nodes.is_empty() => {
                    self.answer(program.answer, program.log_wait)
                }
                ReplyTarget::Program(mut program) => {
                    let ticket = ReplyTicket::new(program.answer.conn, program.answer.seq);
                    let messages = std::mem::take(&mut program.for_nodes);
                    let number = self.pubsub.keep_program(program);
                    self.forward_with(|forwarder| forwarder.publish_at_nodes(ticket, &messages, number));
                }
            }
        }
    }

    /// Handles a message from another core, from a service thread or from this core itself.
    #[inline]
    pub fn handle_message(&mut self, message: Message) {
        match message {
            Message::Calls(calls) => self.owner.run_all(&calls),
            Message::Answers(answers) => answers.into_iter().for_each(|answer| self.answer(answer, None)),
            Message::Waited { conn, seq, cause } => note_cause(&mut self.connections, (conn, seq, cause)),
            Message::Paced { conn, until_ms } => self.connections.pace(conn, until_ms),
            Message::Step(step) => self.owner.step(step),
            Message::StepDone(done) if ClientId::is_distributed(done.gather().conn) => {
                self.distributed.step_done(done)
            }
            Message::StepDone(done) => self.advance_multi_shard(done.gather().number, |of, context, send| {
                of.on_step_done(done, context, send)
            }),
            Message::Ask { from, ticket, ask: request } => {
                core_requests::handle_request(self, from, ticket, request)
            }
            Message::Tell { ticket, core, tell: response } => {
                if self.coordination.take_response(ticket, core, response) {
                    // The asker goes on before the next message, which may bring another map than the responses are for.
                    scope::poll_woken(self);
                }
            }
            Message::Waiting(message) => self.handle_waiting(message),
            Message::Tracking(message) => self.handle_tracking(message),
            Message::Monitoring(message) => self.monitor.handle(message, &mut self.connections),
            Message::PubSub(message) => {
                let published = self.pubsub.handle(message, &mut self.connections, &mut self.post);
                self.answer_published(published);
            }
            Message::Replicate { from, shard, what } => self.owner.replicate(from, shard, what),
            Message::Slots { ticket, map, drain } => {
                self.node.update_slot_copies();
                self.take_map(ticket, map, drain);
            }
            Message::Barrier { ticket } => self.assigning.note_barrier(ticket),
            Message::Disconnected(client) => self.owner.tasks.postponed.note_gone(client),
            Message::Unreachable { link, why } => link_events::lost(self, link, &why),
            Message::Replicated { .. }
            | Message::Configured(_)
            | Message::Connect { .. }
            | Message::Assigned { .. }
            | Message::Relay(_) => {
                unreachable!("these go only to the replication thread")
            }
            Message::Planned { number, planned } => self.planned(number, planned),
            Message::Computed { number, computed } => {
                self.advance_multi_shard(number, |of, context, send| of.computed(computed, context, send))
            }
        }
    }
}
