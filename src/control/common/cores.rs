//! The replication thread's requests to the cores, and their responses.
//!
//! This is the only file of the crate that sends and receives messages on the lanes between threads.

use super::node::NodeInfo;
use super::openings_file::OpeningsFile;
use super::placements::Placements;
use super::split_records::SplitRecords;
use haypile_base::config::Config;
use haypile_base::invariant;
use haypile_base::keyevent::Publication;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::metrics::CoreStats;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{SlotSet, TableSlots};
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::{
    CoreRequest, CoreResponse, LinkId, LogEnd, Message, Replicate, Replicated, ReplicationRequest,
    ReplicationSnapshot, SlotPosition, Step, StepDone,
};
use haypile_engine::scheduler::published::Published;
use haypile_engine::shard::stable::StableLsns;
use haypile_frontend::conn::lane::{LaneMessage, Moving};
use haypile_frontend::conn::shared::Shared;
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::lanes::Lanes;
use haypile_replication::protocol::status::SharedStatus;
use haypile_storage::binlog::{LogError, Lsn, segment};
use rustc_hash::FxHashMap;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

/// How often it is checked whether writes have ended.
const POLL_EVERY: Duration = Duration::from_millis(2);

/// The response of a shard's owner to a link's request.
pub type Answer = (ShardId, Replicated);

/// Positions of a shard's slots, and the last LSN of its log.
pub type ShardState = (Vec<SlotPosition>, Lsn);

/// Messages that the cores send on their own initiative.
pub enum Received {
    Request {
        from: CoreId,
        ticket: u64,
        ask: ReplicationRequest,
    },
    /// The connection of a node that wants to replicate from this one.
    Replica(Box<Moving>),
    /// Messages that clients have published, to be relayed to the replicas.
    Published(Vec<Publication>),
    Configured(Arc<Config>),
    /// A core wants a link to another node.
    Link {
        core: CoreId,
        link: u64,
        peer: Arc<Peer>,
    },
}

/// The cores, as this thread sees them.
pub struct Cores {
    pub node: NodeInfo,
    pub published: Arc<Published>,
    pub stable_lsns: Arc<StableLsns>,
    pub shared: Arc<Shared>,
    /// What INFO and ROLE show.
    pub status: Arc<SharedStatus>,
    pub placements: Placements,
    pub(crate) split_records: SplitRecords,
    pub(crate) openings: OpeningsFile,
    config: RefCell<Arc<Config>>,
    lanes: RefCell<Lanes<LaneMessage>>,
    doorbells: Vec<Doorbell>,
    /// Links that wait for responses of shards, by ticket. The channels are unbounded because each link
    /// limits how much it requests.
    routes: RefCell<FxHashMap<u64, UnboundedSender<Answer>>>,
    /// Tasks that wait for responses of all cores, by ticket.
    requests: RefCell<FxHashMap<u64, UnboundedSender<CoreResponse>>>,
    /// Tasks that wait for latches, by the number of their multi-shard transaction.
    latching: RefCell<FxHashMap<u64, oneshot::Sender<()>>>,
    next_ticket: Cell<u64>,
    /// The first LSN of the newest log segment of each shard that was counted as damaged.
    damaged_segments: RefCell<BTreeMap<ShardId, u64>>,
    /// The cores that have not confirmed the last assignment or placement yet.
    broadcast: RefCell<Option<Broadcast>>,
    /// How many tasks currently hold the writes of clients.
    write_holders: Cell<u32>,
    /// Notified when this node's slots change, or which of them it can offer to replicas.
    slots_changed: watch::Sender<()>,
    /// `Published::syncs`, for the links that acknowledge to their primaries what is durable.
    pub syncs: watch::Sender<u64>,
}

struct Broadcast {
    ticket: u64,
    outstanding: BTreeSet<CoreId>,
    done: oneshot::Sender<()>,
}

/// What this thread shares with the rest of the process.
pub struct Common {
    pub published: Arc<Published>,
    pub stable_lsns: Arc<StableLsns>,
    pub shared: Arc<Shared>,
    pub status: Arc<SharedStatus>,
}

impl Cores {
    pub(crate) fn new(
        node: NodeInfo,
        common: Common,
        config: Arc<Config>,
        lanes: Lanes<LaneMessage>,
        doorbells: Vec<Doorbell>,
    ) -> Cores {
        let Common { published, stable_lsns, shared, status } = common;
        Cores {
            split_records: SplitRecords::open(&node.data_dir),
            openings: OpeningsFile::open(&node.data_dir),
            node,
            published,
            stable_lsns,
            shared,
            status,
            placements: Placements::default(),
            config: RefCell::new(config),
            lanes: RefCell::new(lanes),
            doorbells,
            routes: RefCell::default(),
            requests: RefCell::default(),
            latching: RefCell::default(),
            damaged_segments: RefCell::default(),
            next_ticket: Cell::new(1),
            broadcast: RefCell::default(),
            write_holders: Cell::default(),
            slots_changed: watch::channel(()).0,
            syncs: watch::channel(0).0,
        }
    }

    pub fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    pub fn set_config(&self, config: Arc<Config>) {
        *self.config.borrow_mut() = config;
    }

    /// A replication link ends after this much silence. CONFIG SET can change it at any time.
    pub fn silence_max_ms(&self) -> u64 {
        u64::from(self.config.borrow().repl_timeout_s) * 1000
    }

    /// The lane of this thread.
    pub fn lane(&self) -> CoreId {
        CoreId(self.node.cores + 1)
    }

    pub fn next_ticket(&self) -> u64 {
        self.next_ticket.replace(self.next_ticket.get() + 1)
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.node.map.borrow().shards()
    }

    /// Replicas may be sent the shard's log up to this LSN.
    pub fn published_upto(&self, shard: ShardId) -> Lsn {
        self.published.upto(shard)
    }

    /// Number of published records, summed over the shards.
    pub fn offset(&self) -> u64 {
        self.published.records()
    }

    /// Makes the links to replicas check again which slots they can have.
    pub fn note_slots_changed(&self) {
        self.slots_changed.send_replace(());
    }

    pub fn has_new_syncs(&self) -> bool {
        *self.syncs.borrow() != self.published.syncs()
    }

    pub fn slot_changes(&self) -> watch::Receiver<()> {
        self.slots_changed.subscribe()
    }

    /// Registers a ticket. Responses of shards with this ticket arrive at the returned receiver.
    pub fn route(&self) -> (u64, UnboundedReceiver<Answer>) {
        let ticket = self.next_ticket();
        let (send, receive) = unbounded_channel();
        self.routes.borrow_mut().insert(ticket, send);
        (ticket, receive)
    }

    pub fn end_route(&self, ticket: u64) {
        self.routes.borrow_mut().remove(&ticket);
    }

    /// Sends a request to the owner of a shard.
    pub fn ask(&self, ticket: u64, shard: ShardId, what: Replicate) {
        let from = LinkId { core: self.lane(), ticket };
        let owner = self.node.map.borrow().owner(shard);
        self.send(owner, Message::Replicate { from, shard, what });
    }

    /// Sends a step of a multi-shard command to the owner of a shard.
    pub fn step(&self, shard: ShardId, step: Step) {
        let owner = self.node.map.borrow().owner(shard);
        self.send(owner, Message::Step(step));
    }

    /// Acquires latches on one shard.
    pub async fn latch(&self, acquire: Step) {
        let Step::Acquire { gather, shard, .. } = acquire else {
            unreachable!("this is how latches are asked for")
        };
        let (granted, waited) = oneshot::channel();
        let earlier = self.latching.borrow_mut().insert(gather.number, granted);
        invariant!(earlier.is_none(), "{gather:?} waits for one shard at a time");
        self.step(shard, acquire);
        waited.await.expect("the latch request is answered before it is removed");
    }

    /// Sends a request to every shard and waits for one answer of each. Answers are ordered by shard.
    pub async fn ask_each(&self, what: impl FnMut(ShardId) -> Replicate) -> Vec<Replicated> {
        let all = self.shards().collect();
        self.ask_these(&all, what).await
    }

    /// Like `ask_each`, for some shards.
    pub async fn ask_these(
        &self,
        shards: &BTreeSet<ShardId>,
        mut what: impl FnMut(ShardId) -> Replicate,
    ) -> Vec<Replicated> {
        let (ticket, mut answers) = self.route();
        shards.iter().for_each(|shard| self.ask(ticket, *shard, what(*shard)));
        let mut answered = BTreeMap::new();
        while answered.len() < shards.len() {
            let (shard, answer) = answers.recv().await.expect("the route is still registered");
            invariant!(shards.contains(&shard) && !answered.contains_key(&shard), "{shard:?} answers once");
            answered.insert(shard, answer);
        }
        self.end_route(ticket);
        answered.into_values().collect()
    }

    /// Sends a request to one shard, and waits for its answer.
    pub async fn ask_one(&self, shard: ShardId, what: Replicate) -> Replicated {
        let (ticket, mut answers) = self.route();
        self.ask(ticket, shard, what);
        let (_, answer) = answers.recv().await.expect("the route is still registered");
        self.end_route(ticket);
        answer
    }

    /// Positions and log ends of some shards, by shard.
    pub async fn states(&self, shards: &BTreeSet<ShardId>) -> Vec<ShardState> {
        let states = self.ask_these(shards, |_| Replicate::State).await.into_iter();
        let state = |answer| match answer {
            Replicated::State { positions, upto } => (positions, Lsn(upto)),
            _ => unreachable!("every shard was asked for its state"),
        };
        states.map(state).collect()
    }

    /// The last LSN of each of these shards, behind the records that wait there.
    pub async fn ends_of(&self, shards: BTreeSet<ShardId>) -> Vec<(ShardId, Lsn)> {
        let states = self.states(&shards).await;
        shards.into_iter().zip(states).map(|(shard, (_, upto))| (shard, upto)).collect()
    }

    /// Like `states`, for all shards.
    pub async fn all_states(&self) -> impl Iterator<Item = (ShardId, Vec<SlotPosition>, Lsn)> {
        let states = self.states(&self.shards().collect()).await;
        self.shards().zip(states).map(|(shard, (positions, upto))| (shard, positions, upto))
    }

    /// Must return before `split_records` is used.
    pub(crate) async fn repair_split_records(&self) {
        let positions = async || {
            let states: Vec<_> = self.all_states().await.collect();
            let all = states.iter().flat_map(|(_, positions, _)| positions);
            let ends: Vec<_> = states.iter().map(|(shard, _, end)| (*shard, *end)).collect();
            (all.map(|at| ((at.table, at.slot), at.index)).collect(), self.sync_upto(&ends).await)
        };
        self.split_records.repair(positions).await;
    }

    /// The shards on which these slots lie.
    pub fn shards_of<'s>(&self, slots: impl IntoIterator<Item = &'s Slot>) -> BTreeSet<ShardId> {
        let map = self.node.map();
        slots.into_iter().map(|slot| map.shard_of(*slot)).collect()
    }

    /// Snapshots of some shards, by shard. With `hidden`, of the slots that are hidden there.
    pub async fn snapshots(&self, shards: &BTreeSet<ShardId>, hidden: bool) -> Vec<ReplicationSnapshot> {
        let snapshot = |answer| match answer {
            Replicated::Lent(snapshot) => *snapshot,
            _ => unreachable!("every shard was asked for a snapshot"),
        };
        self.ask_these(shards, |_| Replicate::Lend { hidden }).await.into_iter().map(snapshot).collect()
    }

    /// The sum of all cores' statistics.
    pub async fn stats(&self) -> CoreStats {
        let mut total = CoreStats::default();
        for response in self.ask_cores(CoreRequest::Stats).await {
            let CoreResponse::Stats(stats) = response else {
                unreachable!("cores answer what they are asked")
            };
            total.add(&stats);
        }
        total
    }

    /// Positions of all slots that have a record.
    pub async fn positions(&self) -> Vec<SlotPosition> {
        self.all_states().await.flat_map(|(_, positions, _)| positions).collect()
    }

    /// Begins a new term in each shard, after all records that came from other nodes. Returns these terms.
    pub async fn begin_term(&self) -> Vec<u64> {
        let begun = self.ask_each(|_| Replicate::BeginTerm).await.into_iter();
        begun
            .map(|answer| match answer {
                Replicated::TermBegun(term) => term,
                _ => unreachable!("a shard answers what it is asked"),
            })
            .collect()
    }

    /// Starts a new segment because the log could not be read for a replica or for a move of slots. The
    /// reader gets a copy next time, and the records after that copy must not be in the damaged segment,
    /// since a segment is read from its beginning. The damaged one is retired once it is flushed.
    pub fn leave_segment(&self, shard: ShardId, error: &LogError) {
        tracing::error!(shard = shard.0, %error, "a log cannot be read to its end");
        self.ask(0, shard, Replicate::BeginSegment);
        if let Some(Lsn(first)) = error.unreadable().and_then(segment::first_of) {
            let mut damaged = self.damaged_segments.borrow_mut();
            let newest = damaged.entry(shard).or_default();
            self.published.damage.lock().damaged_files += u64::from(first > *newest);
            *newest = first.max(*newest);
            self.retire_segment(shard, Lsn(first));
        }
    }

    /// Has all shards flush, since a segment is needed until the participants of its commit records have.
    pub(crate) fn retire_segment(&self, shard: ShardId, Lsn(first): Lsn) {
        self.shards().for_each(|each| self.ask(0, each, Replicate::RetireSegment { shard, first }));
    }

    /// Whether a log is not stable up to this LSN, and still can be.
    pub fn awaits_sync(&self, shard: ShardId, end: Lsn) -> bool {
        self.stable_lsns.upto(shard) < end && !self.published.disks.has_failed(shard)
    }

    /// The slots that lie on disks that have failed.
    pub fn failed_slots(&self) -> SlotSet {
        let shards = self.published.disks.failed_shards().into_iter();
        shards.flat_map(|shard| self.node.map.borrow().placement().slots_of(shard)).collect()
    }

    pub fn without_failed(&self, mut slots: TableSlots) -> TableSlots {
        let failed = self.failed_slots();
        if !failed.is_empty() {
            slots.values_mut().for_each(|slots| slots.retain(|slot| !failed.contains(slot)));
            slots.retain(|_, slots| !slots.is_empty());
        }
        slots
    }

    /// Completes when a disk with shards has failed, now or earlier.
    pub async fn disk_failure(&self) -> String {
        while self.published.disks.failed_count() == 0 {
            sleep(limits::REPLICA_TICK).await;
        }
        "a disk has failed".into()
    }

    /// Waits until the records that this thread has sent so far are logged, and all logs that work are stable up to
    /// there. The records may wait long for a flush or for space. A caller that cannot wait for them uses `log_ends`.
    pub async fn sync_logs(&self) {
        self.sync_upto(&self.ends_of(self.shards().collect()).await).await;
    }

    /// Waits until these logs are stable up to these LSNs. False if one of their disks has failed.
    pub async fn sync_upto(&self, ends: &[(ShardId, Lsn)]) -> bool {
        while ends.iter().any(|(shard, end)| self.awaits_sync(*shard, *end)) {
            ends.iter().for_each(|(shard, end)| self.stable_lsns.want(*shard, *end));
            self.wake_shards().await;
        }
        !ends.iter().any(|(shard, _)| self.published.disks.has_failed(*shard))
    }

    /// Where the logs end now, by shard. The request overtakes records that wait at a shard.
    pub async fn log_ends(&self) -> Vec<(ShardId, Lsn)> {
        let mut ends = Vec::new();
        for response in self.ask_cores(CoreRequest::LogEnds).await {
            let CoreResponse::LogEnds(of_core) = response else {
                unreachable!("cores answer what they are asked")
            };
            ends.extend(of_core.into_iter().map(|end| (end.shard, Lsn(end.lsn))));
        }
        ends.sort_unstable();
        invariant!(
            ends.iter().map(|(shard, _)| *shard).eq(self.shards()),
            "each shard has one core: {ends:?}"
        );
        ends
    }

    /// Gives every core a turn, and waits a moment.
    pub async fn wake_shards(&self) {
        self.log_ends().await;
        sleep(Duration::from_millis(1)).await;
    }

    /// Sends a request to every core, and waits for all responses.
    pub async fn ask_cores(&self, ask: CoreRequest) -> Vec<CoreResponse> {
        let (ticket, (send, mut responses)) = (self.next_ticket(), unbounded_channel());
        self.requests.borrow_mut().insert(ticket, send);
        for core in (0..self.node.cores).map(CoreId) {
            self.send(core, Message::Ask { from: self.lane(), ticket, ask: ask.clone() });
        }
        let mut all = Vec::new();
        while all.len() < usize::from(self.node.cores) {
            all.push(responses.recv().await.expect("the question is still registered"));
        }
        self.requests.borrow_mut().remove(&ticket);
        all
    }

    /// Whether there is any key in these databases.
    pub async fn has_keys(&self, tables: BTreeSet<TableId>) -> bool {
        for table in tables {
            let none = |response: &CoreResponse| matches!(response, CoreResponse::RandomKey(None, _));
            if !self
                .ask_cores(CoreRequest::RandomKey { table, map: self.node.map(), seed: 0 })
                .await
                .iter()
                .all(none)
            {
                return true;
            }
        }
        false
    }

    /// Holds the writes of all clients, or releases them. They go on once every holder has released them.
    pub async fn hold_writes(&self, hold: bool) {
        let holders = self.write_holders.get();
        assert!(hold || holders > 0, "only a holder releases writes");
        self.write_holders.set(if hold { holders + 1 } else { holders - 1 });
        self.ask_cores(CoreRequest::HoldWrites(self.write_holders.get() > 0)).await;
    }

    /// The highest number of replicas that a write of any table must reach before it is acknowledged.
    pub fn consensus_level(&self) -> u32 {
        self.published.level(self.config().consensus_level)
    }

    /// The ends of the logs. None while a core still has a write of a client in progress.
    pub async fn quiet_ends(&self) -> Option<Vec<LogEnd>> {
        // Ask twice: a core that has responded may still log a write for a client of another core that has
        // not responded yet.
        self.ends_if_quiet().await?;
        self.ends_if_quiet().await
    }

    async fn ends_if_quiet(&self) -> Option<Vec<LogEnd>> {
        let mut all = Vec::new();
        let mut quiet = true;
        for response in self.ask_cores(CoreRequest::Held { by: None }).await {
            let CoreResponse::Held { quiet: core_quiet, ends } = response else {
                unreachable!("cores answer what they are asked")
            };
            quiet &= core_quiet;
            all.extend(ends);
        }
        quiet.then_some(all)
    }

    /// Waits until no core has a write of a client in progress; new ones must be refused or held. It gives up
    /// eventually, because a write that waits for replicas (`consensus-level`) may never be answered.
    pub async fn writes_end(&self) {
        let until = Instant::now() + limits::REPLICA_WRITES_WAIT;
        while self.quiet_ends().await.is_none() && Instant::now() < until {
            sleep(POLL_EVERY).await;
        }
    }

    /// Sends a message to every core and waits until all have confirmed it. Only one can be pending: if a
    /// caller gives up, the next call replaces its message.
    pub async fn broadcast_and_wait(&self, message: impl Fn(u64) -> Message) {
        let (done, waited) = oneshot::channel();
        let cores = (0..self.node.cores).map(CoreId);
        let ticket = self.next_ticket();
        invariant!(
            self.broadcast.borrow().as_ref().is_none_or(|earlier| earlier.done.is_closed()),
            "the cores are told of one change at a time"
        );
        *self.broadcast.borrow_mut() = Some(Broadcast { ticket, outstanding: cores.clone().collect(), done });
        cores.for_each(|core| self.send(core, message(ticket)));
        waited.await.expect("there is only one change at a time, and every core confirms it");
    }

    fn core_confirmed(&self, ticket: u64, core: CoreId) {
        let mut telling = self.broadcast.borrow_mut();
        let Some(waits) = telling.as_mut().filter(|telling| telling.ticket == ticket) else { return };
        waits.outstanding.remove(&core);
        if waits.outstanding.is_empty()
            && let Some(Broadcast { done, .. }) = telling.take()
        {
            // The waiting task may have given up.
            let _ = done.send(());
        }
    }

    pub fn send(&self, to: CoreId, message: Message) {
        self.lanes.borrow_mut().send(usize::from(to.0), LaneMessage::Message(message));
        self.flush();
    }

    /// Responds to a core's request.
    pub fn respond(&self, to: CoreId, ticket: u64, response: CoreResponse) {
        self.send(to, Message::Tell { ticket, core: self.lane(), tell: response });
    }

    /// Hands a connection that this thread has made to a core.
    pub fn give(&self, to: CoreId, connection: Moving) {
        self.lanes.borrow_mut().send(usize::from(to.0), LaneMessage::Connection(Box::new(connection)));
        self.flush();
    }

    pub fn flush(&self) {
        let doorbells = &self.doorbells;
        self.lanes.borrow_mut().flush(|core| {
            if let Some(bell) = doorbells.get(core) {
                bell.ring();
            }
        });
    }

    /// Wakes the cores that own these shards.
    pub fn ring_owners(&self, shards: &[ShardId]) {
        let map = self.node.map.borrow();
        shards.iter().for_each(|shard| self.doorbells[usize::from(map.owner(*shard).0)].ring());
    }

    /// Wakes all cores.
    pub fn ring(&self) {
        self.doorbells.iter().for_each(Doorbell::ring);
    }

    /// Whether anything has arrived, or a core still has an unanswered request.
    pub fn has_waiting(&self) -> bool {
        self.lanes.borrow().waiting()
    }

    /// Whether a lane is full.
    pub fn is_congested(&self) -> bool {
        self.lanes.borrow().any_congested()
    }

    /// Passes the responses that have arrived to the tasks that wait for them. Returns all other messages.
    pub fn receive(&self) -> Vec<Received> {
        let mut parcels = Vec::new();
        self.lanes
            .borrow_mut()
            .receive(Knob::MessagesPerTurn.lower(limits::MESSAGES_PER_TURN_MAX), |_, parcel| {
                parcels.push(parcel)
            });
        parcels.into_iter().filter_map(|parcel| self.received(parcel)).collect()
    }

    fn received(&self, parcel: LaneMessage) -> Option<Received> {
        let message = match parcel {
            LaneMessage::Connection(moving) => return Some(Received::Replica(moving)),
            LaneMessage::Message(message) => message,
        };
        match message {
            Message::Replicated { ticket, shard, what } => {
                let asked = self.routes.borrow().get(&ticket).map(|route| route.send((shard, what)));
                if let Some(Err(_)) = asked {
                    // The link has ended, or its task has stopped waiting.
                    self.routes.borrow_mut().remove(&ticket);
                }
            }
            Message::Tell { ticket, tell: response, .. } => {
                let asked = self.requests.borrow().get(&ticket).map(|request| request.send(response));
                if let Some(Err(_)) = asked {
                    // The waiting task has given up.
                    self.requests.borrow_mut().remove(&ticket);
                }
            }
            Message::StepDone(done) => {
                invariant!(
                    matches!(done, StepDone::Acquired { .. }) || self.published.disks.failed_count() > 0,
                    "only a failed shard refuses latches to this thread"
                );
                let granted = self.latching.borrow_mut().remove(&done.gather().number);
                // The waiting task may have ended with the process.
                let _ = granted.expect("every latch request is answered once").send(());
            }
            Message::Assigned { ticket, core } => self.core_confirmed(ticket, core),
            // Nothing needs the number of subscribers that received a relayed message.
            Message::PubSub(_) => {}
            Message::Ask { from, ticket, ask: CoreRequest::Replication(ask) } => {
                return Some(Received::Request { from, ticket, ask });
            }
            Message::Configured(config) => return Some(Received::Configured(config)),
            Message::Connect { core, link, peer } => return Some(Received::Link { core, link, peer }),
            Message::Relay(messages) => return Some(Received::Published(messages)),
            _ => unreachable!("cores send nothing else here"),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::cores_with_lanes;
    use haypile_engine::shard::stable::StableLsn;

    #[tokio::test]
    async fn a_sync_up_to_the_log_ends_waits_behind_no_record() {
        let dir = tempfile::tempdir().unwrap();
        let (cores, mut lanes) = cores_with_lanes(dir.path());
        let mut stable = StableLsn::new(ShardId(0), cores.stable_lsns.clone(), Lsn::ZERO);
        // The core answers nothing that is sent to its shard, as when a primary's records wait for a flush.
        let core = async {
            for _ in 0..1000 {
                let mut asked = None;
                lanes.receive(1, |_, message| asked = Some(message));
                if let Some(LaneMessage::Message(Message::Ask { ticket, .. })) = asked {
                    stable.advance(if stable.is_wanted() { Lsn(7) } else { Lsn::ZERO });
                    let tell = CoreResponse::LogEnds(vec![LogEnd { shard: ShardId(0), lsn: 7 }]);
                    cores.received(LaneMessage::Message(Message::Tell { ticket, core: CoreId(0), tell }));
                }
                sleep(POLL_EVERY).await;
                cores.flush();
            }
        };
        tokio::select! {
            is_synced = async { cores.sync_upto(&cores.log_ends().await).await } => assert!(is_synced),
            () = core => panic!("the sync has not ended"),
        }
        assert_eq!(stable.upto(), Lsn(7));
    }
}
