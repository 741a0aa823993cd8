//! The event loop of one core. Each turn handles the events of the socket ring and the messages of other
//! cores, runs commands, commits once, and sends replies.
//!
//! The core owns all of its state: nothing is shared or locked except what `Shared` holds.

use super::accept::Listeners;
use super::client::affinity::MoveBudget;
use super::client::backpressure::MemoryWaits;
use super::client::connection::{ConnIndex, Connection};
use super::client::{counts, encrypted, reserve};
use super::core::Core;
use super::distributed;
use super::forward::links::windows;
use super::lane::LaneMessage;
use super::run::{fairness, link_events};
use super::stats::timing::Stages;
use haypile_base::clock::Moment;
use haypile_base::error::Fault;
use haypile_base::knobs::{self, Knob};
use haypile_base::limits;
use haypile_base::metrics::TurnStage;
use haypile_base::resp::args::Args;
use haypile_base::resp::parse::short_command;
use haypile_base::slot::CoreId;
use haypile_base::util::time_slice::TimeSlice;
use haypile_commands::program::registry;
use haypile_engine::scheduler::prefetch::{self, Prefetch};
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::lanes::Lanes;
use haypile_io::runtime::ring::{ListenerId, RingEvent, SocketRing};
use haypile_io::runtime::supervisor;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

mod checks;
mod departure;
mod moving;
mod sending;

/// Progress of a core's shutdown.
#[derive(Clone, Copy)]
pub struct Stopping {
    /// The core stops at this time at the latest, whatever is still under way.
    by: Instant,
    /// All cores are quiet, and the memtables are being written to files.
    flushing: bool,
}

/// A core with its socket ring.
pub struct Serving {
    pub ring: SocketRing,
    pub listeners: Listeners<ListenerId>,
    pub core: Core,
    pub moves: MoveBudget,
    memory_waits: MemoryWaits,
    pub stopping: Option<Stopping>,
    /// No further warning about failed accepts before this time, by the monotonic clock.
    accept_warning_ms: u64,
}

/// Failed accepts are retried at every tick and logged this often.
const ACCEPT_WARNING_EVERY_MS: u64 = 10_000;

/// How often connections are checked against the `timeout` parameter.
const IDLE_CHECK_EVERY_MS: u64 = 1000;

/// A core's connections to the other cores and service threads.
pub struct Links {
    pub lanes: Lanes<LaneMessage>,
    pub doorbells: Vec<Doorbell>,
}

impl Serving {
    pub fn new(ring: SocketRing, listeners: Listeners<ListenerId>, core: Core) -> Serving {
        let (moves, memory_waits) = Default::default();
        Serving { ring, listeners, core, moves, memory_waits, stopping: None, accept_warning_ms: 0 }
    }

    /// Runs until the process is to stop. Never yields: the executor has no other task. An error is fatal to
    /// the whole process; the caller ends it.
    pub fn run(mut self, mut links: Links) -> Result<(), Fault> {
        let ring_failed = |error| Fault::new("the socket ring", error);
        let (mut events, mut waiting, mut idle_check_ms) = (Vec::new(), VecDeque::new(), 0);
        let (replication_lane, mut records_first) = (usize::from(self.core.node.replication_lane().0), false);
        // No core comes here before all have recovered their shards.
        if self.core.node.core == CoreId(0) {
            supervisor::notify(supervisor::READY);
        }
        self.core.tasks.doorbell = Some(links.doorbells[usize::from(self.core.node.core.0)].clone());
        self.core.tasks.spawn(distributed::unprepared::serve());
        loop {
            let mut stages = Stages::begin();
            self.ring.turn(&mut events).map_err(ring_failed)?;
            stages.end(TurnStage::Ring);
            self.core.owner.context.clock.tick();
            self.core.check_lease();
            if self.core.node.update_slot_copies() {
                self.core.recheck_waits();
            }
            waiting.extend(events.drain(..));
            let mut busy = !waiting.is_empty();
            let (began, starved) = (Moment::now(), self.core.connections.starved_count());
            // A primary's records are applied at the end of a turn. A read that has come with them should see them.
            records_first = !records_first && links.lanes.waiting_from(replication_lane);
            let ticked = !records_first && self.take_events(&mut waiting, began).map_err(ring_failed)?;
            self.core.owner.end_batches();
            self.core.note_client_memory();
            busy |= self.take_messages(&mut links)?;
            self.core.start_waiting_reads();
            busy |= self.core.retry_runnable();
            busy |= fairness::retry_starved(&mut self.core, starved, began);
            if ticked {
                self.tick(&mut idle_check_ms)?;
            }
            if self.core.has_woken_tasks() {
                distributed::events::run_tasks(&mut self.core);
                busy = true;
            }
            stages.end(TurnStage::Run);
            self.core.owner.commit()?;
            stages.end(TurnStage::Commit);
            busy |= self.core.owner.large_commits_moved;
            self.core.deliver();
            self.core.publish_collected();
            self.core.advance_assigning();
            self.core.send_forwarded();
            if self.core.pubsub.has_unreported() {
                self.report_subscribers();
            }
            self.send_replies().map_err(ring_failed)?;
            busy |= self.send_messages(&mut links);
            if self.stopped()? {
                return Ok(());
            }
            if busy {
                stages.end(TurnStage::Send);
                stages.note(&mut self.core.owner);
            } else if self.core.owner.local.is_expiry_behind() {
                // The ticks of an idle ring are too rare to catch up.
                waiting.push_back(RingEvent::Tick);
            } else {
                self.sleep(&links).map_err(ring_failed)?;
            }
        }
    }

    fn report_subscribers(&mut self) {
        let Core { pubsub, node, connections, post, owner, .. } = &mut self.core;
        pubsub.report(node, connections);
        pubsub.follow_nodes(owner.context.clock.monotonic_ms(), node, (connections, post));
        link_events::answer_confirmed(&mut self.core);
    }

    /// Handles the events that fit a turn, and leaves the others. Returns whether a tick was among them.
    fn take_events(&mut self, waiting: &mut VecDeque<RingEvent>, began: Moment) -> std::io::Result<bool> {
        let (mut ticked, mut received, mut prefetched) = (false, 0, 0);
        let (mut slice, mut deferred) = (TimeSlice::begin(began), fairness::Deferred::default());
        while !waiting.is_empty() {
            if prefetched == 0 {
                prefetched = self.look_ahead(waiting);
            }
            prefetched -= 1;
            let Some(event) = waiting.pop_front() else { break };
            let Some(event) = deferred.offer(event, &self.core.connections, &self.core.node.config) else {
                continue;
            };
            ticked |= matches!(event, RingEvent::Tick);
            if let RingEvent::Received { data, .. } = &event {
                received += data.len();
            }
            self.event(event)?;
            let is_full = received >= limits::RECEIVED_PER_TURN_MAX_BYTES;
            if !deferred.is_turn_over && (is_full || slice.is_over(self.core.timing.last_moment())) {
                (deferred.is_turn_over, received) = (true, 0);
            } else if is_full {
                break;
            }
        }
        deferred.events.into_iter().rev().for_each(|event| waiting.push_front(event));
        Ok(ticked)
    }

    /// `idle_check_ms`: when connections are next checked for being idle.
    fn tick(&mut self, idle_check_ms: &mut u64) -> Result<(), Fault> {
        let Core { holding, connections, owner, .. } = &mut self.core;
        holding.limiter.retry_due(owner.context.clock.monotonic_ms(), connections);
        self.core.owner.tick()?;
        self.core.tick();
        self.core.observer().tick();
        let monotonic_ms = self.core.owner.context.clock.monotonic_ms();
        if monotonic_ms >= *idle_check_ms {
            *idle_check_ms = monotonic_ms + IDLE_CHECK_EVERY_MS;
            self.core.connections.queue_paused();
            windows::adjust_timeouts(&mut self.core.forwarding, &self.core.connections, &self.ring);
            self.end_idle(monotonic_ms);
        }
        Ok(())
    }

    fn sleep(&mut self, links: &Links) -> std::io::Result<()> {
        if self.core.waits_for_time() || self.core.holding.limiter.has_waiting() {
            self.ring.tick_soon()?;
        }
        self.ring.prepare_sleep();
        let work = links.lanes.waiting()
            || links.lanes.any_congested()
            || self.core.owner.context.jobs.has_results()
            || self.core.owner.is_confirmed_further()
            || self.core.has_work();
        if work {
            self.ring.cancel_sleep();
            return Ok(());
        }
        if knobs::are_on() {
            checks::before_sleep(&self.core);
        }
        self.ring.sleep()
    }

    /// Prefetches what the next commands of several connections use, as each connection does for a pipeline
    /// of its own. Returns the number of events that were examined.
    fn look_ahead(&self, events: &VecDeque<RingEvent>) -> usize {
        let Core { connections, owner, node, .. } = &self.core;
        if !prefetch::is_worth_it(&owner.local) {
            return events.len();
        }
        let (mut prefetched, mut table, mut spans) =
            (0, None, Vec::with_capacity(4 * limits::LOOK_AHEAD_COMMANDS));
        let mut commands = SmallVec::<[_; limits::LOOK_AHEAD_COMMANDS]>::new();
        for event in events {
            prefetched += 1;
            let RingEvent::Received { socket, data } = event else { continue };
            let Some(index) = connections.by_socket(*socket) else { continue };
            if data.len() >= limits::pacing::SMALL_REQUEST_BYTES {
                continue;
            }
            let (of, bytes, begin) = (connections[index].session.table, self.ring.bytes(data), spans.len());
            let is_one = short_command(bytes, &mut spans) == Some(bytes.len()) && spans.len() > begin + 1;
            if is_one && *table.get_or_insert(of) == of {
                commands.push((bytes, begin..spans.len()));
                if commands.len() == limits::LOOK_AHEAD_COMMANDS {
                    break;
                }
            }
        }
        if let Some(table) = table.filter(|_| commands.len() > 1) {
            let (hash, mut ahead) = (owner.context.hash_of(table), Prefetch::default());
            for (bytes, of) in commands {
                ahead.note(&Args::new(bytes, &spans[of]), hash);
            }
            ahead.touch(table, &owner.local, |slot| node.map.shard_of(slot));
        }
        prefetched
    }

    fn event(&mut self, event: RingEvent) -> std::io::Result<()> {
        if !matches!(event, RingEvent::Received { .. }) {
            self.core.owner.end_batches();
        }
        match event {
            RingEvent::Accepted { listener, socket } => {
                self.listeners.accepted(listener, socket, &mut self.ring, &mut self.core)?;
            }
            RingEvent::Received { socket, data } => {
                if let Some(index) = self.core.connections.by_socket(socket) {
                    self.note_use(index);
                    let mut plain = Vec::new();
                    let bytes = self.ring.bytes(&data);
                    let bytes = encrypted::decrypt(&mut self.core.connections, index, bytes, &mut plain);
                    self.core.received(index, bytes);
                }
                self.ring.recycle(data);
            }
            RingEvent::Sent { socket, buf } => {
                if let Some(index) = self.core.connections.by_socket(socket) {
                    self.note_use(index);
                    let connection = &mut self.core.connections[index];
                    connection.sending_bytes = 0;
                    connection.keep_spare(buf);
                    if !connection.is_served() {
                        self.core.connections.queue_output(index);
                    }
                    self.move_if_quiet(index)?;
                } else {
                    // A connection that was refused: the error has been sent.
                    self.ring.close(socket)?;
                }
            }
            RingEvent::Closed { socket, error } => match self.core.connections.by_socket(socket) {
                Some(index) if error.is_none() => {
                    let Core { connections, spreads, owner, .. } = &mut self.core;
                    departure::half_closed(connections, index, spreads, owner.context.clock.monotonic_ms());
                }
                Some(index) => {
                    if departure::broken(&mut self.core, &mut self.ring, index)? {
                        self.close(index)?;
                    }
                }
                None => self.ring.close(socket)?,
            },
            RingEvent::AcceptFailed { error, .. } => {
                let monotonic_ms = self.core.owner.context.clock.monotonic_ms();
                if monotonic_ms >= self.accept_warning_ms {
                    self.accept_warning_ms = monotonic_ms + ACCEPT_WARNING_EVERY_MS;
                    tracing::warn!(%error, "accepting connections fails");
                }
            }
            RingEvent::Detached { socket, fd } => match self.core.connections.by_socket(socket) {
                Some(index) => self.detached(index, fd),
                None => drop(fd),
            },
            RingEvent::Tick => {}
        }
        Ok(())
    }

    /// The client is not idle.
    fn note_use(&mut self, index: ConnIndex) {
        let monotonic_ms = self.core.owner.context.clock.monotonic_ms();
        self.core.connections[index].session.last_command_ms = monotonic_ms;
    }

    pub fn close(&mut self, index: ConnIndex) -> std::io::Result<()> {
        let mut connection = self.core.connections.remove(index);
        counts::count_commands(&mut connection, &mut self.core.owner.context.stats);
        self.core.forget(&connection);
        connection.input.free();
        self.ring.close(connection.socket)
    }

    fn take_messages(&mut self, links: &mut Links) -> Result<bool, Fault> {
        let mut busy = false;
        while let Some(message) = self.core.post.next_own() {
            busy = true;
            self.core.handle_message(message);
        }
        let core = &mut self.core;
        // No command may run with a time from before it was sent: its keys would expire early, or be seen too long.
        if links.lanes.count_waiting(Knob::MessagesPerTurn.lower(limits::MESSAGES_PER_TURN_MAX)) > 0 {
            core.owner.context.clock.tick();
        }
        let mut arrived = Vec::new();
        let take = |_, parcel| match parcel {
            LaneMessage::Message(message) => core.handle_message(message),
            LaneMessage::Connection(moving) => arrived.push(moving),
        };
        busy |= links.lanes.receive_counted(take) > 0;
        for moving in arrived {
            self.arrived(*moving).map_err(|error| Fault::new("taking a connection over", error))?;
        }
        let core = &mut self.core;
        busy |= core.owner.take_results()?;
        Ok(busy)
    }

    fn send_messages(&mut self, links: &mut Links) -> bool {
        let core = &mut self.core;
        core.post.hand_over(&mut core.owner.context.outgoing, &mut links.lanes);
        let doorbells = &links.doorbells;
        if std::mem::take(&mut core.owner.log_grown) {
            doorbells[usize::from(core.node.replication_lane().0)].ring();
        }
        links.lanes.flush(|to| doorbells[to].ring());
        core.post.note_congestion(&links.lanes);
        core.owner.tasks.postponed.note_taken(|to| links.lanes.is_empty(usize::from(to.0)));
        core.post.has_own()
    }

    fn end_idle(&mut self, monotonic_ms: u64) {
        reserve::end_idle(&mut self.core.connections, monotonic_ms, &mut self.core.owner.context.stats);
        if !self.listeners.tls.is_empty() {
            encrypted::end_handshakes(&mut self.core.connections, monotonic_ms);
        }
        let timeout_s = u64::from(self.core.node.config.timeout_s);
        if timeout_s == 0 {
            return;
        }
        let idle = |connection: &Connection| {
            connection.pending.is_empty()
                && !connection.session.is_primary
                && connection.session.link.is_none()
                && !connection.session.is_forwarded
                && !connection.session.subscriptions.any()
                && !connection.session.monitoring
                && !self.core.holding.is_held(connection.id)
                && monotonic_ms.saturating_sub(connection.session.last_command_ms) > timeout_s * 1000
        };
        for index in self.core.connections.select(idle) {
            let socket = self.core.connections[index].socket;
            if !self.ring.sending(socket) {
                self.core.connections.close_gracefully(vec![index]);
                continue;
            }
            // A client that slowly reads a long reply is not idle.
            if self.ring.last_sent(socket).is_ok_and(|ago| ago > Duration::from_secs(timeout_s)) {
                self.core.connections.close_now(index);
            }
        }
    }

    /// Advances the shutdown, if the process is to stop. Returns whether this core has finished.
    fn stopped(&mut self) -> Result<bool, Fault> {
        let core = &mut self.core;
        if !core.shared.stopping.load(Ordering::Acquire) {
            return Ok(false);
        }
        let Some(stopping) = &mut self.stopping else {
            // The shutdown does not wait for DEBUG SLEEP.
            core.answer_delayed(u64::MAX);
            if core.node.core == CoreId(0) {
                supervisor::notify(supervisor::STOPPING);
            }
            self.ring.stop_all_listening().map_err(|error| Fault::new("closing the listeners", error))?;
            self.stopping = Some(Stopping { by: Instant::now() + limits::SHUTDOWN_WAIT, flushing: false });
            for (_, connection) in core.connections.iter().filter(|(_, of)| of.asked_to_stop && !of.is_broken)
            {
                self.ring
                    .keep_open(connection.socket)
                    .map_err(|error| Fault::new("keeping a connection", error))?;
            }
            // Links stay open, so clients still get the replies of other nodes. If this node has given all
            // its slots away, the links of other nodes stay open too: they learn here where the slots are.
            let is_emptied = core.node.map.assigned().is_some_and(|assigned| assigned.own().is_empty());
            let is_client =
                |of: &Connection| of.session.link.is_none() && !(of.session.is_forwarded && is_emptied);
            core.connections.close_gracefully(core.connections.select(is_client));
            return Ok(false);
        };
        let is_late = Instant::now() >= stopping.by;
        if is_late || core.shared.skip_flush.load(Ordering::Acquire) {
            registry::end_scripts();
        }
        if is_late {
            tracing::warn!("stopping with something still under way");
            return Ok(true);
        }
        if !stopping.flushing {
            let quiet = core.coordination.is_empty()
                && !core.holding.has_guarded_writes()
                && core.owner.is_quiet()
                && core.owner.is_stable()
                && core.connections.iter().all(|(_, connection)| connection.pending.is_empty());
            core.shared.quiet[usize::from(core.node.core.0)].store(quiet, Ordering::Release);
            if !core.shared.quiet.iter().all(|quiet| quiet.load(Ordering::Acquire)) {
                return Ok(false);
            }
            stopping.flushing = true;
            core.owner.flush_all();
            return Ok(core.shared.skip_flush.load(Ordering::Acquire));
        }
        Ok(core.owner.is_maintenance_idle() || core.shared.skip_flush.load(Ordering::Acquire))
    }
}
