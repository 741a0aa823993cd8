//! A replica's link to its primary. It performs the actions of the replica's protocol state machine, using a
//! socket and the shards.

use super::discard::Discard;
use super::dropped::Dropped;
use super::incomplete::{Accepted, IncompleteFile};
use super::primaries::Primaries;
use super::rewind::REWIND_STREAM;
use super::saved_offset::SavedOffset;
use crate::common::cores::{Answer, Cores, ShardState};
use crate::common::latches::{Latches, MultiShardRecords};
use crate::common::relay::Relay;
use crate::common::wire::{LinkError, Wire};
use crate::common::workers::{Lendable, Workers};
use crate::redis::from_redis;
use connect::{Attempt, Greeted, NoLink};
use divergence::KnownPrimary;
use haypile_base::clock::steady_ms;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{Replicate, Replicated, SlotPosition};
use haypile_io::peer::CONNECT_WAIT;
use haypile_replication::protocol::replica::{Action, Event, Replica, Settings};
use haypile_replication::protocol::status::{self, PrimaryLinkStatus};
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::Lsn;
use partition::Partition;
use receive::{Pending, READ_MAX_BYTES, Received};
use requests::{Queued, RewindRecords, ShardRequests};
use side_messages::SideMessages;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

mod connect;
mod divergence;
mod partition;
mod receive;
mod requests;
mod side_messages;

pub(crate) const HAS_FEWER: &str = "it has fewer records than this node by now";

/// The result of a task of this link.
enum TaskResult {
    Connected(Box<Attempt>),
    /// The answer to `Action::KeepDropped`, and what a restart must know of it.
    Saved(Event, Option<Accepted>),
    Latched(Latches),
    Rewind(RewindRecords),
    Synced,
}

/// The steps of one connection that the link waits for, in their order.
enum Awaits {
    Nothing,
    /// By shard, until all have answered.
    Positions(Vec<Option<ShardState>>),
    Connection(JoinHandle<()>),
    /// The sync of the logs that ends a full sync.
    Sync(JoinHandle<()>),
}

/// What all links to primaries share.
#[derive(Clone)]
pub struct LinkContext {
    pub cores: Rc<Cores>,
    pub relay: Rc<Relay>,
    pub workers: Workers,
    pub dropped: Arc<Dropped>,
    pub incomplete: Rc<IncompleteFile>,
}

/// The task that replicates from a primary.
pub(super) struct PrimaryLink {
    cores: Rc<Cores>,
    relay: Rc<Relay>,
    workers: Workers,
    dropped: Arc<Dropped>,
    incomplete: Rc<IncompleteFile>,
    facts: Rc<RefCell<PrimaryLinkStatus>>,
    /// See `Link::has_fewer`.
    has_fewer: Rc<Cell<bool>>,
    machine: Lendable<Replica>,
    /// Reused buffer for actions of the machine.
    actions: Vec<Action>,
    ticket: u64,
    answers: UnboundedReceiver<Answer>,
    wire: Option<Wire>,
    awaits: Awaits,
    /// Each result comes with the ticket under which its task began.
    result_sender: UnboundedSender<(u64, TaskResult)>,
    results: UnboundedReceiver<(u64, TaskResult)>,
    known_primary: KnownPrimary,
    /// By shard.
    requests: Vec<ShardRequests>,
    /// The number of replicated slots that had a record before this connection.
    slots_here: usize,
    pending: Pending,
    shared_records: MultiShardRecords,
    /// Multi-shard records of a connection that has ended, until the shards have applied them.
    abandoned: MultiShardRecords,
    /// The last time at which no latches were held up by a full disk.
    unhindered_ms: u64,
    /// While this node is needed although its disk is full: multi-shard records have not fitted, and are not tried again.
    is_out_of_space: bool,
    partition: Partition,
    durable: Vec<Lsn>,
    side_messages: SideMessages,
    /// The primary has turned out to be a Redis.
    is_redis: bool,
    /// The slots that are replicated. None means all.
    slots: Option<TableSlots>,
    primaries: Primaries,
    /// None unless the entire node is a replica. Only then do sentinels compare it with others.
    saved_offset: Option<SavedOffset>,
}

impl PrimaryLink {
    /// `named` says that a command has just named this primary (see `LinkTo::named`).
    pub(super) fn new(
        context: LinkContext,
        facts: Rc<RefCell<PrimaryLinkStatus>>,
        has_fewer: Rc<Cell<bool>>,
        slots: Option<TableSlots>,
        named: bool,
        primaries: Primaries,
    ) -> PrimaryLink {
        let LinkContext { cores, relay, workers, dropped, incomplete } = context;
        let node = &cores.node;
        let settings = Settings {
            own: node.identity(),
            slots: slots.clone(),
            timeout_ms: cores.silence_max_ms(),
            seed: fastrand::u64(..),
        };
        let shards = node.logs.len();
        let (ticket, answers) = cores.route();
        let (result_sender, results) = unbounded_channel();
        let is_replica = slots.is_none() && cores.published.is_replica() && !cores.published.is_loading();
        let PrimaryLinkStatus { host, port, .. } = facts.borrow().clone();
        PrimaryLink {
            saved_offset: is_replica.then(|| SavedOffset::new(&node.data_dir, host, port)),
            machine: Lendable::new(Replica::new(settings)),
            actions: Vec::new(),
            facts,
            has_fewer,
            ticket,
            answers,
            wire: None,
            awaits: Awaits::Nothing,
            result_sender,
            results,
            known_primary: KnownPrimary { named, ..KnownPrimary::default() },
            requests: (0..shards).map(|_| ShardRequests::default()).collect(),
            slots_here: 0,
            pending: Pending::new(shards),
            shared_records: MultiShardRecords::Idle,
            unhindered_ms: steady_ms(),
            is_out_of_space: false,
            partition: Partition::default(),
            abandoned: MultiShardRecords::Idle,
            durable: vec![Lsn::ZERO; shards],
            side_messages: SideMessages::begin(),
            is_redis: false,
            slots,
            primaries,
            cores,
            relay,
            workers,
            dropped,
            incomplete,
        }
    }

    pub(super) async fn run(mut self, mut stopped: oneshot::Receiver<()>, discard: Discard) {
        let mut is_stopped = false;
        if self.slots.is_none() {
            // Writes that clients began before this node became a replica are part of its history.
            tokio::select! {
                () = self.cores.writes_end() => {}
                _ = &mut stopped => is_stopped = true,
            }
        }
        self.discard(discard).await;
        let (mut tick, mut syncs) = (interval(limits::REPLICA_TICK), self.cores.syncs.subscribe());
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The machine needs the time before it sets its first deadline.
        self.handle(Event::Tick { now_ms: steady_ms() });
        self.handle(Event::Start);
        while !self.is_redis && !is_stopped {
            tokio::select! {
                // Nothing is ever sent: the sender is dropped.
                _ = &mut stopped => break,
                ready = ready(self.wire.as_ref()) => match ready {
                    Ok(()) => self.take_messages().await,
                    Err(error) => self.lost(&LinkError::from(error).to_string()),
                },
                answer = self.answers.recv() => {
                    let (shard, what) = answer.expect("the route lives as long as the link");
                    self.answered(shard, what);
                    while let Ok((shard, what)) = self.answers.try_recv() {
                        self.answered(shard, what);
                    }
                }
                result = self.results.recv() => self.task_ended(result.expect("the link holds a sender")).await,
                refusal = requests::commit_ended(&mut self.shared_records) => self.committed(refusal),
                Ok(()) = syncs.changed() => self.check_durable(),
                _ = tick.tick() => self.tick().await,
            }
            self.cores.openings.save(self.machine.take_openings()).await;
            self.end_batch();
        }
        self.handle(Event::Stop);
        self.end_batch();
        self.stop_waiting();
        self.end_commit().await;
        // This must come after all other requests to the shards.
        self.abandon();
        self.cores.ask_each(|_| Replicate::State).await;
        self.cores.end_route(self.ticket);
        if self.is_redis && self.slots.is_none() {
            self.replicate_from_redis(stopped).await;
        }
    }

    fn spawn(&self, task: impl Future<Output = TaskResult> + 'static) -> JoinHandle<()> {
        let (sender, ticket) = (self.result_sender.clone(), self.ticket);
        // If the link has ended, dropping the result releases its latches.
        tokio::task::spawn_local(async move { drop(sender.send((ticket, task.await))) })
    }

    async fn task_ended(&mut self, (ticket, result): (u64, TaskResult)) {
        match result {
            // The task was for an earlier connection.
            _ if ticket != self.ticket => {}
            TaskResult::Connected(attempt) => self.connected(*attempt).await,
            TaskResult::Saved(event, accepted) => self.dropped_saved(event, accepted).await,
            TaskResult::Latched(latches) => {
                let batches = self.shared_records.latched(latches);
                self.send_batches(batches);
            }
            TaskResult::Rewind(records) => self.rewind_made(records),
            TaskResult::Synced => self.end_full_sync().await,
        }
    }

    fn wait_for(&mut self, next: Awaits) {
        invariant!(matches!(self.awaits, Awaits::Nothing), "a link waits for one step at a time");
        self.awaits = next;
    }

    fn stop_waiting(&mut self) {
        if let Awaits::Connection(task) | Awaits::Sync(task) = &self.awaits {
            task.abort();
        }
        self.awaits = Awaits::Nothing;
    }

    /// Runs after each batch of events.
    fn check(&self) {
        let link = self.machine.link();
        let is_down = matches!(link, status::Link::Connect | status::Link::Connecting);
        invariant!(self.wire.is_none() == is_down, "the socket is as the state {link:?} says");
        invariant!(
            matches!(self.awaits, Awaits::Connection(_)) == (link == status::Link::Connecting)
                || self.is_redis,
            "a task connects exactly while the state machine waits for that: {link:?}"
        );
        if let Some((saved, node)) = self.saved_offset.as_ref().zip(self.machine.primary())
            && let Some(offset) = self.machine.offset()
        {
            invariant!(
                saved.offset() == Some(offset) && !saved.is_of_other(&node),
                "the offset {offset} is saved when the primary learns of it"
            );
        }
        self.check_requests();
    }

    async fn tick(&mut self) {
        self.check_durable();
        self.check_free_space();
        if self.partition.has_ended(&self.facts.borrow(), &self.cores.status) {
            self.lost("the primary has not answered for a while, so the connection is replaced");
        }
        if self.wire.is_none() {
            self.end_commit().await;
        }
        self.machine.set_timeout(self.cores.silence_max_ms());
        self.handle(Event::Tick { now_ms: steady_ms() });
    }

    /// Discards slots that were copied and not adopted.
    fn abandon(&self) {
        self.cores.shards().for_each(|shard| self.cores.ask(self.ticket, shard, Replicate::Abandon));
    }

    /// Replicates from a Redis primary. Its commands are run here like those of a client.
    async fn replicate_from_redis(&mut self, stopped: oneshot::Receiver<()>) {
        if let Some(saved) = &mut self.saved_offset {
            saved.forget();
        }
        // The Redis replaces all data, by commands that must be admitted.
        self.incomplete.remove(None).await;
        let PrimaryLinkStatus { host, port, .. } = self.facts.borrow().clone();
        let following = from_redis::RedisPrimary::new(self.cores.clone(), self.facts.clone(), host, port);
        following.run(stopped).await;
    }

    /// Must be called before data that the saved offset counts is dropped or replaced.
    fn forget_offset(&mut self) {
        if let Some(saved) = &mut self.saved_offset {
            saved.forget();
            self.facts.borrow_mut().offset = 0;
        }
    }

    /// Must be called before the offset is acknowledged to the primary.
    fn save_offset(&mut self) {
        if let Some(saved) = &mut self.saved_offset
            && let Some((node, offset)) = self.machine.primary().zip(self.machine.offset())
        {
            saved.note(&node, offset, self.machine.own_ends());
        }
    }

    async fn take_messages(&mut self) {
        if let Err(error) = self.read_messages().await {
            self.lost(&error.to_string());
        }
    }

    async fn read_messages(&mut self) -> Result<(), LinkError> {
        let Some(wire) = &mut self.wire else { return Ok(()) };
        let count = wire.read_at_most(self.workers.short_job_bytes())?;
        if count == 0 {
            return wire.flush();
        }
        let (mut may_have_more, mut ended) = (count == self.workers.short_job_bytes(), Ok(()));
        self.handle(Event::Heard);
        while let Some(mut wire) = self.wire.take() {
            let (bytes, reads) = (wire.undecoded_bytes(), std::mem::take(&mut may_have_more));
            let (mut machine, mut pending) = (self.machine.lend(), std::mem::take(&mut self.pending));
            let job = move || {
                let mut received = Received::default();
                // An error of the socket comes after what was read before it.
                let read = if reads { wire.read_all(READ_MAX_BYTES) } else { Ok(()) };
                let taken = received.take(&mut wire, &mut machine, &mut pending);
                (received, (taken, read), machine, pending, Some(wire))
            };
            let (received, (taken, read));
            (received, (taken, read), self.machine, self.pending, self.wire) =
                self.workers.run(bytes, job).await;
            let Received { has_records, to_check, actions, message } = received;
            if has_records {
                self.forget_offset_of_other();
            }
            to_check.iter().for_each(|batch| self.check_batch(batch));
            actions.into_iter().for_each(|action| self.perform(action));
            taken?;
            ended = ended.and(read);
            let Some(message) = message else { break };
            self.take_message(message).await;
        }
        if self.wire.is_some() { ended } else { Ok(()) }
    }

    async fn take_message(&mut self, message: Message) {
        match message {
            Message::Welcome { node, .. }
                if self.slots.as_ref().is_some_and(|slots| self.primaries.rule_out(&node, slots)) =>
            {
                self.lost("another node has the address of the primary");
            }
            Message::CopyBegin { ref slots, .. } => match self.begin_copy(slots).await {
                Ok(()) => self.handle(Event::Received(message)),
                Err(why) => self.lost(&why),
            },
            Message::Functions { dump } => self.side_messages.take_functions(dump),
            Message::Publish(message) => self.side_messages.take_publication(&self.machine, message),
            message => self.handle(Event::Received(message)),
        }
    }

    /// Sends everything that the last batch of events has produced.
    fn end_batch(&mut self) {
        let is_incomplete = self.is_incomplete();
        self.machine.hold_marks(is_incomplete);
        self.handle(Event::Idle);
        self.sync_if_whole();
        self.save_offset();
        self.pass_batches();
        let messages = self.side_messages.ready(&self.machine);
        if !messages.is_empty() {
            self.relay.publish(messages);
        }
        if let Some(wire) = &mut self.wire
            && let Err(error) = wire.flush()
        {
            self.lost(&error.to_string());
        }
        self.note();
        if knobs::are_on() {
            self.check();
        }
    }

    fn lost(&mut self, why: &str) {
        self.wire = None;
        self.handle(Event::Lost { why: why.to_owned() });
    }

    fn handle(&mut self, event: Event) {
        if matches!(event, Event::Kept { .. }) {
            self.forget_offset();
        }
        let mut actions = std::mem::take(&mut self.actions);
        self.machine.handle(event, &mut actions);
        for action in actions.drain(..) {
            self.perform(action);
        }
        self.actions = actions;
    }

    fn perform(&mut self, action: Action) {
        if matches!(action, Action::Adopt { .. } | Action::Rewind { .. }) {
            self.forget_offset_of_other();
        }
        if knobs::are_on() {
            self.check_action(&action);
        }
        match action {
            Action::AskPositions => self.ask_positions(),
            Action::KeepDropped { slots, ends } => self.save_dropped(slots, ends),
            Action::Connect => self.connect(),
            Action::Send(message) => {
                if let Some(wire) = &mut self.wire {
                    wire.queue(&message);
                }
            }
            Action::Apply { .. } | Action::ApplyRun { .. } => unreachable!("`receive` takes all records"),
            Action::Copy { shard, table, slot, entries } => {
                self.request(shard, Replicate::Copy { table, slot, entries });
            }
            Action::Adopt { shard, slots } => self.request(shard, Replicate::Adopt(slots)),
            Action::Rewind { shard, slots } => {
                let of = &mut self.requests[usize::from(shard.0)];
                of.queued.push_back(Queued::Rewind(slots));
                self.send_queued(shard);
            }
            Action::Disconnect => {
                self.wire = None;
                if matches!(self.awaits, Awaits::Connection(_)) {
                    self.stop_waiting();
                }
            }
        }
    }

    /// Uses a new ticket, so that answers to earlier requests are ignored.
    fn ask_positions(&mut self) {
        let commits = matches!(self.shared_records, MultiShardRecords::Committing { .. });
        invariant!(!commits, "positions are asked for only after the link's transaction has ended");
        self.stop_waiting();
        self.abandon();
        self.cores.end_route(self.ticket);
        (self.ticket, self.answers) = self.cores.route();
        self.pending.clear();
        self.abandoned = std::mem::take(&mut self.shared_records);
        self.requests.iter_mut().for_each(|of| *of = ShardRequests::default());
        self.cores.shards().for_each(|shard| self.cores.ask(self.ticket, shard, Replicate::State));
        self.wait_for(Awaits::Positions(self.cores.shards().map(|_| None).collect()));
    }

    fn answered(&mut self, shard: ShardId, what: Replicated) {
        match what {
            Replicated::State { positions, upto } => {
                let Awaits::Positions(all) = &mut self.awaits else { return };
                all[usize::from(shard.0)] = Some((positions, Lsn(upto)));
                self.requests[usize::from(shard.0)].end_before = upto;
                if all.iter().all(Option::is_some) {
                    self.abandoned = MultiShardRecords::Idle;
                    let (positions, ends): (Vec<_>, Vec<_>) = all.drain(..).flatten().unzip();
                    self.awaits = Awaits::Nothing;
                    let ends = self.cores.shards().zip(ends).collect();
                    let positions = positions.concat();
                    let replicated = |at: &&SlotPosition| {
                        self.slots.as_ref().is_none_or(|slots| set::holds(slots, at.table, at.slot))
                    };
                    self.slots_here = positions.iter().filter(replicated).count();
                    self.handle(Event::Positions { positions, ends });
                    // The machine has forgotten what is durable, and a log that is not written would never tell it.
                    self.durable.fill(Lsn::ZERO);
                    self.check_durable();
                }
            }
            Replicated::Appended { stream: REWIND_STREAM, own, .. } => {
                // All records of a rewind are sent at once, and the machine wants one event for all of them.
                let of = &mut self.requests[usize::from(shard.0)];
                let group = of.unanswered.front_mut().expect("each record is answered once");
                *group -= 1;
                if *group == 0 {
                    of.unanswered.pop_front();
                    self.handle(Event::Rewound { shard, own: Lsn(own) });
                }
            }
            Replicated::Appended { stream, lsn, own } => {
                let before = self.requests[usize::from(shard.0)].end_before;
                invariant!(own > before, "{shard:?} answers for this connection: {own} is after {before}");
                self.shared_records.shown(shard, stream, lsn);
                self.handle(Event::Applied { shard, stream, lsn: Lsn(lsn), own: Lsn(own) });
            }
            Replicated::Prepared { own } => self.prepared(shard, Lsn(own)),
            Replicated::Copied => self.handle(Event::Copied { shard }),
            Replicated::Adopted { own } => self.handle(Event::Adopted { shard, own: Lsn(own) }),
            Replicated::Refused(why) => self.refused(shard, why),
            Replicated::LacksBase(table, slot) => {
                self.handle(Event::NotRewound {
                    slot: (table, slot),
                    why: "a value that a patch changes is not here".into(),
                });
            }
            Replicated::Lent(snapshot) => self.rewind(shard, *snapshot),
            _ => unreachable!("this link asks for no such thing"),
        }
    }

    /// Keys must not stay latched for records that wait for disk space. Only ending the connection abandons
    /// those records.
    fn check_free_space(&mut self) {
        let is_full = self.cores.published.any_full();
        self.handle(Event::DiskFull(is_full));
        self.is_out_of_space &= !self.cores.published.needed_though_full.get().is_empty();
        if !is_full || self.shared_records.is_idle() {
            self.unhindered_ms = steady_ms();
        } else if steady_ms() > self.unhindered_ms + limits::REPLICA_LATCHED_FULL_MS {
            self.is_out_of_space = true;
            self.lost("no space left on the disk");
        }
    }

    fn refused(&mut self, shard: ShardId, why: String) {
        self.is_out_of_space = true;
        self.handle(Event::Refused { shard, why });
    }

    fn check_durable(&mut self) {
        for shard in self.cores.shards() {
            let own = self.cores.stable_lsns.upto(shard);
            let known = &mut self.durable[usize::from(shard.0)];
            if *known != own {
                *known = own;
                self.handle(Event::Durable { shard, own });
            }
        }
        if let Some(saved) = &mut self.saved_offset {
            saved.tick(&self.durable);
        }
    }

    fn connect(&mut self) {
        let (cores, facts) = (self.cores.clone(), self.facts.borrow().clone());
        // Only full replicas ask for side messages. Nodes that replicate slots from each other would relay
        // the same messages for ever.
        let has_all = self.slots.is_none();
        self.wait_for(Awaits::Connection(self.spawn(async move {
            let attempt = connect::request_replication(&cores, &facts.host, facts.port, has_all);
            let silent = |_| Err(NoLink::Failed("the primary does not answer".into()));
            TaskResult::Connected(timeout(CONNECT_WAIT, attempt).await.unwrap_or_else(silent).into())
        })));
    }

    async fn connected(&mut self, attempt: Attempt) {
        // The state machine may have given up just after the task ended.
        let Awaits::Connection(_) = self.awaits else { return };
        self.awaits = Awaits::Nothing;
        match attempt {
            Ok(Greeted { stream, first, has_written }) => {
                self.known_primary.has_written = has_written;
                self.wire = Some(Wire::new(stream, &first));
                self.handle(Event::Connected);
                self.take_messages().await;
            }
            Err(NoLink::Failed(why)) => self.handle(Event::Lost { why }),
            Err(NoLink::Redis) if self.slots.is_some() => {
                self.handle(Event::Lost {
                    why: "it is a Redis, which cannot be a primary in sharding mode".into(),
                });
            }
            Err(NoLink::Redis) => self.is_redis = true,
        }
    }

    fn note(&mut self) {
        let mut facts = self.facts.borrow_mut();
        let is_incomplete = self.is_incomplete();
        let link = match self.machine.link() {
            status::Link::Connected if is_incomplete => status::Link::Sync,
            link => link,
        };
        let up = link == status::Link::Connected;
        if up {
            facts.down_since_ms = 0;
        } else if facts.down_since_ms == 0 {
            facts.down_since_ms = steady_ms();
        }
        if facts.link != link {
            tracing::info!(
                host = facts.host,
                port = facts.port,
                link = link.word(),
                "the link to the primary"
            );
        }
        let was_complete = facts.complete;
        // Before the first copy is announced, nothing is known to be missing.
        let (has_copies, (_, to_copy)) = (self.machine.has_its_copies(), self.machine.slots_copied());
        let needs_copies =
            matches!(link, status::Link::Sync | status::Link::Blocked) && !has_copies && to_copy > 0;
        facts.complete = up || was_complete && !needs_copies && !is_incomplete;
        let was_behind = facts.link == status::Link::Connected && !facts.caught_up;
        if facts.complete && !was_complete || was_behind && (!up || self.machine.has_caught_up()) {
            self.cores.note_slots_changed();
        }
        facts.link = link;
        if facts.missing != *self.machine.missing() {
            facts.missing = self.machine.missing().clone();
            log_missing(&facts);
        }
        facts.node = self.machine.primary();
        self.known_primary.first = self.known_primary.first.or(facts.node);
        facts.last_heard_ms = self.machine.last_heard_ms();
        let error = self.machine.last_error();
        if error != facts.last_error.as_deref() {
            facts.last_error = error.map(str::to_owned);
            if let Some(why) = error {
                tracing::warn!(host = facts.host, port = facts.port, why, "the link to the primary is down");
            }
        }
        // While the link is down the last offset stays, because sentinels choose the next primary by it.
        if let Some(offset) = self.machine.offset() {
            let published = self.machine.published_offset();
            (facts.offset, facts.behind) = (offset, published.saturating_sub(offset));
        }
        facts.caught_up = self.machine.has_caught_up();
        (facts.slots_copied, facts.slots_to_copy) = self.machine.slots_copied();
    }
}

fn log_missing(facts: &PrimaryLinkStatus) {
    for (table, slots) in &facts.missing {
        tracing::warn!(
            host = facts.host,
            port = facts.port,
            table = table.0,
            slots = set::shown(slots),
            "not replicated: the primary does not have these slots, or its table has another number of them"
        );
    }
}

/// Never ready while there is no connection.
async fn ready(wire: Option<&Wire>) -> std::io::Result<()> {
    match wire {
        Some(wire) => wire.ready().await,
        None => std::future::pending().await,
    }
}
