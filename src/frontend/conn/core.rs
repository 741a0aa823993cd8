//! `Core`: everything that commands run on, without the sockets.
//!
//! Each feature keeps its state in a part of its own, which does not know `Core`. This file puts the parts together,
//! and has what concerns several of them without running or answering a command. What does that is in `run/`.

use super::client::connection::{ConnIndex, Connection, Connections};
use super::client::counts;
use super::client::memory::BufferMemory;
use super::client::pending::{LogWait, ReplyTicket};
use super::client::timer::CommandTimer;
use super::forward::cluster::ClusterState;
use super::forward::forwarder::Forwarder;
use super::forward::links::Forwarding;
use super::forward::retries::Retries;
use super::forward::routing::Routing;
use super::forward::spread::Spreads;
use super::post::Post;
use super::pubsub::messages::PubSub;
use super::pubsub::tracking::{Delivery, Invalidations};
use super::shared::Shared;
use super::state::assigning::{Assigning, end_unconfirmed};
use super::state::coordination::Coordination;
use super::state::execs::Execs;
use super::state::gate::Gate;
use super::state::holding::Holding;
use super::state::reruns::Scripts;
use super::state::waits::Waits;
use super::stats::command_log::{Logger, exceeds};
use super::stats::monitor::Monitor;
use super::stats::observe::Observer;
use super::stats::timing::{Timing, note_latency};
use super::tasks::{Mailbox, Tasks};
use super::transactions::state::Distributed;
use crate::admin::command_table::CommandTable;
use crate::admission;
use crate::request::Run;
use crate::request::node::Node;
use haypile_base::keyevent::{Note, Publication};
use haypile_base::metrics::commands::CommandNames;
use haypile_base::metrics::slow::{CommandLog, LoggedArgs, Stage};
use haypile_base::resp::args::Args;
use haypile_base::resp::parse::ParseLimits;
use haypile_base::resp::pipeline::Pipeline;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::CoreId;
use haypile_base::util::fast_paths::FastPath;
use haypile_base::{invariant, limits};
use haypile_commands::acl::users;
use haypile_commands::command::{Spec, flag};
use haypile_commands::program::registry;
use haypile_engine::scheduler::messages::{self, Answer, ClientId, CoreRequest, CoreResponse, Message};
use haypile_engine::scheduler::owner::Owner;
use haypile_engine::scheduler::tracking::Tracking;
use haypile_engine::scheduler::window::Window;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub struct Core {
    pub owner: Owner,
    pub node: Node,
    pub commands: CommandTable,
    pub limits: ParseLimits,
    /// The next commands of a pipeline, parsed ahead.
    pub pipeline: Pipeline,
    pub shared: Arc<Shared>,
    pub connections: Connections,
    pub post: Post,
    pub coordination: Coordination,
    pub execs: Execs,
    pub scripts: Scripts,
    pub assigning: Assigning,
    pub forwarding: Forwarding,
    pub retries: Retries,
    pub spreads: Spreads,
    pub(crate) tasks: Tasks,
    pub(crate) cluster: ClusterState,
    pub(crate) distributed: Distributed,
    pub holding: Holding,
    pub monitor: Monitor,
    pub pubsub: PubSub,
    pub invalidations: Invalidations,
    /// Blocking commands (BLPOP and the like), by connection id.
    pub waits: Waits,
    pub timing: Timing,
    /// False only in tests that compare results with and without the plain path.
    pub(super) has_plain_path: bool,
}

impl Core {
    pub fn new(mut owner: Owner, mut node: Node, shared: Arc<Shared>) -> Core {
        node.published = Some(owner.context.published.clone());
        node.hot_keys = shared.hot_keys.clone();
        owner.context.events.threshold_ms = node.config.latency_monitor_threshold_ms;
        owner.configure(&node.config);
        let tracked_max = node.config.tracking_table_max_keys as usize;
        owner.tracking = Tracking::new(shared.tracked_keys.clone(), tracked_max);
        let limits = ParseLimits {
            bulk_max_bytes: node.config.proto_max_bulk_len.min(owner.context.setting.value_max_bytes),
            ..ParseLimits::default()
        };
        let forwarding = Forwarding::new(owner.context.published.clone());
        let mut connections = Connections::default();
        let buffers_max = node.config.maxmemory_clients.bytes(node.config.memory_budget);
        connections.memory = BufferMemory::new(shared.buffers.clone(), node.cores, buffers_max);
        let mut coordination = Coordination::default();
        coordination.window = Window::new(owner.tasks.postponed.max_bytes());
        Core {
            owner,
            commands: CommandTable::default(),
            limits,
            pipeline: Pipeline::default(),
            shared,
            connections,
            post: Post::new(node.core, node.cores),
            coordination,
            execs: Execs::default(),
            scripts: Scripts::default(),
            assigning: Assigning::default(),
            forwarding,
            retries: Retries::default(),
            spreads: Spreads::default(),
            tasks: Tasks::default(),
            cluster: ClusterState::default(),
            distributed: Distributed::default(),
            holding: Holding::new(&node.config),
            monitor: Monitor::default(),
            pubsub: PubSub::new(&node),
            invalidations: Invalidations::default(),
            waits: Waits::default(),
            timing: Timing::new(&node.config),
            has_plain_path: FastPath::PlainCommands.is_on(),
            node,
        }
    }

    #[inline]
    pub(crate) fn routing(&self, index: ConnIndex) -> Routing<'_> {
        let Core { connections, node, owner, assigning, .. } = self;
        Routing { session: &connections[index].session, node, context: &owner.context, assigning }
    }

    #[inline]
    pub(crate) fn forwarder(&mut self) -> Forwarder<'_> {
        Forwarder {
            forwarding: &mut self.forwarding,
            retries: &mut self.retries,
            spreads: &mut self.spreads,
            cluster: &mut self.cluster,
            connections: &mut self.connections,
            post: &mut self.post,
            timing: &mut self.timing,
            scripts: &mut self.scripts,
            context: &mut self.owner.context,
            node: &self.node,
            assigning: &self.assigning,
            holding: &self.holding,
            execs: &self.execs,
        }
    }

    #[inline]
    pub(super) fn observer(&mut self) -> Observer<'_> {
        let Core { monitor, timing, owner, post, connections, commands, node, .. } = self;
        Observer { monitor, timing, context: &mut owner.context, post, connections, commands, node }
    }

    /// Sends a request to one thread, or with None to every core. The returned mailbox gets the responses.
    pub(crate) fn ask(&mut self, to: Option<CoreId>, request: CoreRequest) -> Mailbox<Vec<CoreResponse>> {
        let (from, expected) = (self.node.core, if to.is_some() { 1 } else { usize::from(self.node.cores) });
        let (ticket, responses) = self.coordination.open_request(&request, expected);
        match to {
            Some(to) => self.post.send(to, Message::Ask { from, ticket, ask: request }),
            None => self.post.send_all(|| Message::Ask { from, ticket, ask: request.clone() }),
        }
        responses
    }

    /// Makes every core forget which keys a session watches.
    pub fn forget_watches_of(&mut self, client: u64) {
        self.ask(None, CoreRequest::StopWatchingKeys(client));
    }

    /// The error for nearly all commands while a script that may use any key is busy.
    #[cold]
    pub fn busy_error(&self) -> Option<&'static str> {
        let busy = registry::all_busy(self.node.config.busy_reply_threshold_ms);
        busy.iter().find(|script| script.keys.is_empty()).map(|script| script.busy())
    }

    /// Tells the shards whether long replies should wait.
    #[inline]
    pub fn note_client_memory(&mut self) {
        self.owner.context.set_memory_wait(self.connections.memory.reply_wait_ms());
        if self.owner.tasks.postponed.count() > limits::PENDING_REPLIES_PER_CONNECTION_MAX {
            self.connections.memory.note_crowded();
        }
    }

    /// How many replicas must have a write of some table before it is acknowledged.
    pub fn consensus_level(&self) -> u32 {
        self.owner.context.published.level(self.node.config.consensus_level)
    }

    /// Checks whether this node may still answer as a primary.
    pub fn check_lease(&mut self) {
        let level = self.consensus_level();
        self.node.update_full_replicas();
        let (configured, context) = (self.node.config.consensus_level, &mut self.owner.context);
        let needs_replicas = |table: &_| !context.published.is_async(*table, configured);
        let takes_only_deletions =
            context.published.has_quorum_for_deletions() && context.published.lacks_quorum(level);
        context.disk.note_full_replicas(takes_only_deletions.then_some(needs_replicas));
        if self.assigning.check_lease(&self.owner.context, level) {
            self.connections.await_all();
        }
        if self.assigning.has_stepped_down(&self.owner.context.published, level) {
            end_unconfirmed(&mut self.connections, &self.commands, &self.execs, &self.node);
        }
    }

    /// Advances the pending change of the map; called every turn after the messages.
    pub fn advance_assigning(&mut self) {
        let Core { assigning, coordination, distributed, owner, node, post, .. } = self;
        let has_older = |number, with_key_scans| {
            coordination.has_older(number, with_key_scans)
                || distributed.sessions.use_forbidden_slots(&node.map)
        };
        if let Some(ticket) = assigning.ticket() {
            assigning.advance(has_older, owner, node, post);
            if assigning.is_quiet() {
                owner.note_drained(ticket);
            }
        }
    }

    /// What the next command of this connection has to take into account.
    #[inline]
    pub(super) fn gate(&self, index: ConnIndex) -> Gate {
        let Connection { session, is_in_reserve, has_waited_in_vain, .. } = &self.connections[index];
        Gate {
            is_in_reserve: *is_in_reserve,
            has_waited_in_vain: *has_waited_in_vain,
            in_transaction: session.transaction.queue.is_some(),
            tracks_keys: session.tracking.is_some(),
            is_monitored: self.monitor.is_watched(),
            holds_commands: self.holding.holds_any(),
            is_limited: self.holding.limiter.is_on,
            slots_paused: self.node.map.pause().is_some(),
            is_fenced: self.assigning.is_lapsed() || session.awaits_fence,
        }
    }

    /// Whether a large command, or an EXEC of several steps, may start. No earlier command of the connection
    /// may be under way, and no slot may be paused: its later steps do not wait for a pause.
    pub(super) fn may_start_alone(&self, index: ConnIndex) -> bool {
        !self.gate(index).slots_paused && self.connections[index].pending.is_empty()
    }

    /// The state of this node that admission depends on.
    pub fn node_state(&self) -> admission::NodeState {
        let (config, published) = (&self.node.config, &self.owner.context.published);
        // In a cluster a write waits for replicas on the primary of its slot, which may be another node.
        let refuses = published.is_replica() || self.node.map.own().is_none();
        admission::NodeState {
            must_log_in: users::must_log_in(),
            follows: published.is_read_only(),
            is_incomplete: published.incomplete.is_node(),
            is_sharded: self.node.map.assigned().is_some(),
            lacks_followers: published.good_replicas() < config.min_replicas_to_write,
            lacks_quorum: refuses && published.lacks_quorum(published.level(config.consensus_level)),
            busy: if registry::any_running() { self.busy_error() } else { None },
        }
    }

    /// As `holds_back`, for a command that may have subcommands: FUNCTION LOAD writes, FUNCTION LIST does not.
    pub fn holds_call(&mut self, index: ConnIndex, run: Run, args: &Args<'_>) -> bool {
        let spec = self.commands.spec_of(run, args).unwrap_or(run.spec());
        self.holds_back(index, spec)
    }

    /// Whether a command of this connection must not start now.
    pub fn holds_back(&mut self, index: ConnIndex, spec: &Spec) -> bool {
        if !self.gate(index).holds_commands {
            return false;
        }
        let Connection { id, session, .. } = &self.connections[index];
        !self.holding.exempts(session, spec, self.node.map.assigned().is_some())
            && self.holding.holds_back(*id, spec)
    }

    /// Queues a client's message for the replicas of this node. As in Redis, a node that is a replica itself
    /// relays only what its primary sends, and not what its own clients publish.
    pub fn relay(&mut self, conn: u64, message: &Publication) {
        let is_primary = |index| self.connections[index].session.is_primary;
        let published = &self.owner.context.published;
        if published.relays()
            && (!published.is_replica() || self.connections.by_id(conn).is_some_and(is_primary))
        {
            self.pubsub.relay(message);
        }
    }

    /// Delivers a client's message at once, if that is possible; returns the number of its receivers.
    pub fn publish_now(&mut self, index: ConnIndex, message: &Publication) -> Option<u32> {
        if self.connections[index].session.subscriptions.any() {
            // The client may receive the message itself, and must get its reply first.
            return None;
        }
        let overtakes = !self.connections[index].pending.awaits_log();
        let notices = &self.owner.context.notices;
        self.pubsub.publish_now(message, overtakes, notices, &mut self.connections)
    }

    /// Publishes a message at the end of the turn, and then answers `ticket` with the number of its receivers.
    pub fn publish(&mut self, message: Publication, ticket: ReplyTicket) {
        let overtakes = !self.awaits_log(ticket.conn());
        self.pubsub.publish(message, overtakes, ticket, &mut self.owner.context.notices);
    }

    fn awaits_log(&self, conn: u64) -> bool {
        self.connections.by_id(conn).is_some_and(|index| self.connections[index].pending.awaits_log())
    }

    /// Publishes the messages and keyspace events of a script or transaction. `None`: the client is answered
    /// when they have been delivered.
    pub fn notify_subscribers(&mut self, answer: Answer, log_wait: Option<LogWait>) -> Option<Answer> {
        if let Reply::Noted(noted) = &answer.reply {
            for note in &noted.1 {
                if let Note::Message(message) = note {
                    self.relay(answer.conn, message);
                }
            }
        }
        let (overtakes, classes) = (!self.awaits_log(answer.conn), self.owner.context.setting.notify);
        let conn = answer.conn;
        let answer =
            self.pubsub.publish_notes(answer, log_wait, overtakes, classes, &mut self.owner.context.notices);
        if answer.is_none()
            && self.node.map.own().is_some()
            && let Some(index) = self.connections.by_id(conn)
        {
            // The client's next messages may take other links to the other nodes, and must not overtake the messages of
            // this script or transaction.
            self.connections[index].barrier = true;
        }
        answer
    }

    pub fn stop_monitoring(&mut self, conn: u64) {
        self.monitor.stop(ClientId { core: self.node.core, conn }, &mut self.post);
    }

    pub fn has_work(&self) -> bool {
        self.post.has_own()
            || self.connections.has_work()
            || self.retries.has_next()
            || self.owner.tasks.awaits_cores()
            || self.pubsub.has_unreported()
            || self.has_woken_tasks()
    }

    #[inline]
    pub(crate) fn has_woken_tasks(&self) -> bool {
        self.tasks.has_woken() || !self.distributed.sessions.unserved.is_empty()
    }

    /// Whether something is waiting for time to pass, so that the next tick must come soon.
    pub fn waits_for_time(&self) -> bool {
        let stopping = self.shared.stopping.load(Ordering::Acquire);
        stopping
            || self.holding.is_paused()
            || !self.assigning.is_quiet()
            || self.coordination.window.waiting() > 0
            || self.retries.has_delayed()
            || !self.waits.is_empty()
            || self.connections.awaits_output()
            || self.pubsub.holds_messages()
            || self.invalidations.any_behind()
            || self.tasks.waits_for_time(self.owner.context.clock.monotonic_ms(), self.node.cores)
            || self.owner.waits_for_time()
    }

    /// Whether a command that has begun on this core may still write on this node. A blocking command that is
    /// asleep does not, as long as writes are held back; nor does a forwarded one. `pausing`: the client whose
    /// CLIENT PAUSE asks, which waits neither for its own transaction nor for commands that wait for the pause.
    pub fn has_writes(&self, pausing: Option<u64>) -> bool {
        let except = if pausing.is_some() { flag::PAUSABLE } else { 0 };
        let connections = self.connections.iter().map(|(_, connection)| connection);
        let mut running = connections
            .filter(|of| Some(of.session.id) != pausing && !self.waits.sleeps(of.id))
            .flat_map(|of| of.pending.running_here().chain(self.execs.trailing(of.id)));
        self.check_write_guards();
        // Commands on one shard hold no guard: each that hops or waits would pay for one, while pauses are rare. Their
        // reserved replies stand for them, and so do their tasks, which go on when the client has disconnected. A reply
        // counts from the start, so a new way to run a command is seen here unless it calls `note_runs_here` with None.
        self.holding.has_guarded_writes()
            || self.owner.tasks.any(|call| call.command.spec.has(flag::WRITE))
            || running.any(|name| self.commands.may_write(name, except))
    }

    pub(super) fn check_write_guards(&self) {
        let is_guarded = self.holding.has_guarded_writes();
        let is_found = || self.coordination.writes() || self.distributed.sessions.may_write();
        invariant!(is_guarded || !is_found(), "every transaction that may write holds a guard");
        invariant!(
            !is_guarded || is_found() || self.coordination.has_requests(),
            "no guard outlives its write"
        );
    }

    /// Records a command that was answered at once.
    pub fn record_immediate<'a>(
        &mut self,
        index: ConnIndex,
        called: CommandNames,
        failed: bool,
        count: usize,
        word: impl Fn(usize) -> &'a [u8],
    ) {
        self.logger(index).request(count, &word);
        self.record_run(index, called, failed, count, word);
    }

    /// As `record_immediate`, without the log of large requests.
    #[inline]
    pub(super) fn record_run<'a>(
        &mut self,
        index: ConnIndex,
        called: CommandNames,
        failed: bool,
        count: usize,
        word: impl Fn(usize) -> &'a [u8],
    ) {
        let nanos = self.timing.lap();
        self.record_times(index, called, nanos, failed);
        if self.is_slow(nanos) {
            let words = LoggedArgs::of(count, word);
            self.logger(index).command(CommandLog::Slow, nanos / 1000, words, Stage::Run);
        }
    }

    /// Starts the timer of a command that will be answered later.
    pub fn start_timer<'a>(
        &mut self,
        called: CommandNames,
        stage: Stage,
        count: usize,
        word: impl Fn(usize) -> &'a [u8],
    ) -> Box<CommandTimer> {
        self.timing.start_timer_with_words(&self.node.config, called, stage, (count, word))
    }

    /// Records a command whose deferred reply has come.
    pub(super) fn record_deferred(&mut self, index: ConnIndex, timer: &CommandTimer, failed: bool) {
        if failed && timer.is_forbidden {
            return self.timing.commands.rejected(timer.called);
        }
        let nanos = timer.took();
        self.record_times(index, timer.called, nanos, failed);
        let bytes = timer.words.request_bytes;
        if exceeds(bytes, self.node.config.commandlog_request_larger_than) {
            self.logger(index).command(CommandLog::LargeRequest, bytes, timer.words.clone(), timer.stage);
        }
        if self.is_slow(nanos) {
            self.logger(index).command(CommandLog::Slow, nanos / 1000, timer.words.clone(), timer.stage);
        }
    }

    fn record_times(&mut self, index: ConnIndex, called: CommandNames, nanos: u64, failed: bool) {
        match counts::is_counted_elsewhere(&self.node, &self.connections[index].session) {
            true => note_latency(&mut self.owner, &self.commands, called, nanos),
            false => self.note_times(called, nanos, failed),
        }
    }

    pub fn note_times(&mut self, called: CommandNames, nanos: u64, failed: bool) {
        self.timing.commands.ran(called, nanos, failed);
        note_latency(&mut self.owner, &self.commands, called, nanos);
    }

    pub fn is_slow(&self, nanos: u64) -> bool {
        let slower_than_us = self.node.config.slowlog_log_slower_than_us;
        slower_than_us >= 0 && self.node.config.slowlog_max_len > 0 && nanos / 1000 >= slower_than_us as u64
    }

    pub(super) fn logger(&mut self, index: ConnIndex) -> Logger<'_> {
        let (session, now_ms) = (&self.connections[index].session, self.owner.context.clock.now_ms());
        let (next_id, recorder) = (&self.shared.next_slow_id, &self.owner.context.recorders.core);
        Logger { timing: &mut self.timing, session, config: &self.node.config, next_id, recorder, now_ms }
    }

    pub fn handle_tracking(&mut self, message: messages::Tracking) {
        match message {
            messages::Tracking::Reads { client, names } => self.owner.track_reads(client, names),
            messages::Tracking::WritesFirst { client, names } => {
                self.owner.tracking.writes_first(client, names)
            }
            message => self.with_invalidations(|invalidations, around| invalidations.handle(message, around)),
        }
    }

    /// Tells a client that tracks keys to forget all values, behind the replies that it waits for.
    pub(crate) fn invalidate_all_of(&mut self, conn: u64) {
        if let Some(index) = self.connections.by_id(conn) {
            self.with_invalidations(|invalidations, around| invalidations.changed(index, None, around));
        }
    }

    pub(super) fn with_invalidations(&mut self, run: impl FnOnce(&mut Invalidations, &mut Delivery<'_>)) {
        let Core { node, invalidations, connections, post, waits, .. } = self;
        let waits = |of: &Connection| waits.sleeps(of.id) || of.may_wait_forever();
        run(invalidations, &mut Delivery { core: node.core, connections, post, waits: &waits });
    }
}
