//! The replica's state machine: its connection to the primary, the positions of its slots, and what to do
//! with each message.
//!
//! It turns events into actions, and is the only writer of the slots that it replicates. It knows no sockets,
//! files or clocks.

use super::history::{Diverged, History};
use super::incoming::{Durability, IncomingStream, Rewound};
use super::openings::Opening;
use super::position::{Position, Positions, SlotName, slot_position};
use super::rewind_keys::Rewind;
use super::status::Link;
use super::wire::{Identity, Message, Subscribe};
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits::{REPLICA_HEARTBEAT_MS, REPLICA_PAUSE_MAX_MS, REPLICA_PAUSE_MIN_MS};
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::replication::run::Run;
use haypile_engine::scheduler::messages::{ShardBatch, SlotPosition};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::Entry;
use rustc_hash::FxHashSet;
use std::collections::{BTreeMap, VecDeque};

mod received;

/// Internal: what a replica with a full disk tells its primary.
#[doc(hidden)]
pub const DISK_FULL: &str = "no space left on the disk: what the primary sends waits until there is";

/// Settings of a replica.
#[derive(Clone, Debug)]
pub struct Settings {
    pub own: Identity,
    /// The slots to replicate. None: all.
    pub slots: Option<TableSlots>,
    /// The connection ends when the primary has been silent for so long.
    pub timeout_ms: u64,
    /// Seed for the random part of the pauses between attempts.
    pub seed: u64,
}

/// Input of the state machine.
#[derive(Debug)]
pub enum Event {
    /// Start replicating.
    Start,
    /// Stop replicating. Results in `Disconnect`.
    Stop,
    /// Answer to `AskPositions`: the positions of all slots that have records, and the last LSN of each local
    /// log.
    Positions { positions: Vec<SlotPosition>, ends: Vec<(ShardId, Lsn)> },
    /// Answer to `KeepDropped`: the records to be dropped are saved on disk. `rewinds` lists the slots for
    /// which all changed keys are known.
    Kept { rewinds: Vec<Rewind> },
    /// Answer to `KeepDropped`: saving failed, so nothing may be dropped.
    NotKept { why: String },
    /// Answer to `KeepDropped`: this primary never had the local data, so nothing may be dropped for it.
    Stranger { why: String },
    /// Answer to `Connect`: HAYPILE-FOLLOW was accepted.
    Connected,
    /// The connection has ended, or could not be made. Does not come after `Disconnect`.
    Lost { why: String },
    /// A message from the primary. A message that only a replica sends ends the connection.
    Received(Message),
    /// Bytes have been received, whether or not they complete a message.
    Heard,
    /// Answer to `Apply`: the record is at LSN `own` of the local log and visible, and the `appendfsync`
    /// policy would let a reply leave. For each shard in the order of the `Apply` actions.
    Applied { shard: ShardId, stream: ShardId, lsn: Lsn, own: Lsn },
    /// The local log of a shard is durable up to this LSN.
    Durable { shard: ShardId, own: Lsn },
    /// Answer to `Copy`, for each shard in order.
    Copied { shard: ShardId },
    /// Answer to `Adopt`, for each shard in order. The last record of it is at LSN `own` of the local log.
    Adopted { shard: ShardId, own: Lsn },
    /// Answer to `Rewind`, for each shard in order. The last record of it is at LSN `own` of the local log.
    Rewound { shard: ShardId, own: Lsn },
    /// Answer to `Rewind`, or to an `Apply` whose patch lacks its base: this slot needs a full copy.
    NotRewound { slot: SlotName, why: String },
    /// A shard has refused an action: it does not continue what the shard has, or a copy could not be stored.
    Refused { shard: ShardId, why: String },
    /// Whether the disk of the local shards is full. While it is, the shards queue all actions.
    DiskFull(bool),
    /// All pending events have been delivered, so acknowledgements can be sent. Comes after every batch of
    /// events.
    Idle,
    /// Comes at least ten times a second. Milliseconds since the epoch, or of any monotonic clock.
    Tick { now_ms: u64 },
}

/// Output of the state machine, to be performed in order.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Discard everything that was copied and not adopted, and ask all local shards for their positions,
    /// after they have processed all previous actions. Answered by one `Positions`. Answers to earlier
    /// actions must not be delivered any more.
    AskPositions,
    /// Save the records of these slots that are not in the primary's history: the slots are about to be
    /// replaced. `ends`: the last LSNs of the local logs. Answered by `Kept`, `NotKept` or `Stranger`.
    KeepDropped {
        slots: Vec<Diverged>,
        ends: Vec<(ShardId, Lsn)>,
    },
    /// Connect to the primary. Answered by `Connected` or `Lost`.
    Connect,
    Send(Message),
    /// Log a shard batch and make it visible. Answered by `Applied`. All actions for one shard are performed
    /// in order.
    Apply {
        shard: ShardId,
        portion: ShardBatch,
    },
    /// Store entries of a slot without making them visible. Answered by `Copied`.
    Copy {
        shard: ShardId,
        table: TableId,
        slot: Slot,
        entries: Vec<Entry>,
    },
    /// Make copied slots visible, at these positions. A slot without copied entries is empty; at index 0 it
    /// has no record. Answered by `Adopted`.
    Adopt {
        shard: ShardId,
        slots: Vec<SlotPosition>,
    },
    /// Replace only the keys that differ, with one record for each slot, which brings the slot to this
    /// position. Answered by `Rewound` or `NotRewound`.
    Rewind {
        shard: ShardId,
        slots: Vec<Rewound>,
    },
    /// Close the connection, or abort the attempt to connect.
    Disconnect,
    /// Internal: like an `Apply` for each record of the run. None of them needs latches.
    #[doc(hidden)]
    ApplyRun {
        shard: ShardId,
        run: Run,
    },
}

/// State of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Stopped,
    /// The local shards have been asked for their positions.
    ReadingPositions,
    /// Records that the primary does not have are being saved.
    SavingDropped,
    Connecting,
    /// Subscribed; the primary has not answered yet.
    Handshake,
    Running,
    /// Waits for the next attempt.
    Pausing {
        until_ms: u64,
    },
}

/// The replica's state machine.
pub struct Replica {
    settings: Settings,
    phase: Phase,
    positions: Positions,
    /// Slots that must be copied, whatever this node has of them.
    lost: FxHashSet<SlotName>,
    /// The slots in `lost` whose records after the fork must be saved first, each with the primary's history.
    to_save: BTreeMap<SlotName, History>,
    /// The slots in `lost` for which the keys that differ suffice.
    rewinds: BTreeMap<SlotName, Rewind>,
    /// The opening records that have arrived since `take_openings`.
    openings: Vec<(SlotName, Opening)>,
    streams: Vec<IncomingStream>,
    /// `marks` are the marks not yet reached, oldest first. `reached` counts those that were, and `offset` is
    /// the last of them, as the number of records in all streams.
    marks: VecDeque<Vec<Lsn>>,
    reached: u64,
    offset: Option<u64>,
    /// The ends of the primary's logs in its first heartbeat on this connection.
    first_published: Option<Vec<Lsn>>,
    /// The same in its first heartbeat after all streams have begun.
    whole_at: Option<Vec<Lsn>>,
    holds_marks: bool,
    /// Shard batches that are held back until the rest of their group has arrived. None: no group is open.
    together: Option<Vec<(ShardId, ShardBatch)>>,
    /// About how much memory the open group takes.
    together_bytes: usize,
    /// By local shard, the streams to which unanswered Copy, Adopt and Rewind actions belong.
    copying: Vec<VecDeque<ShardId>>,
    adopting: Vec<VecDeque<ShardId>>,
    rewinding: Vec<VecDeque<ShardId>>,
    durability: Durability,
    now_ms: u64,
    heard: bool,
    heard_ms: u64,
    sent_ms: u64,
    pause_ms: u64,
    rng: fastrand::Rng,
    last_error: Option<String>,
    disk_full: bool,
    /// Why a shard last refused data. Cleared when a shard has stored a copy, or when everything is stored.
    refused: Option<String>,
    /// Requested slots that the primary does not have.
    missing: TableSlots,
    primary: Option<NodeId>,
    /// A primary from which this node refuses to replicate, and the reason.
    rejected_primary: Option<(NodeId, String)>,
}

impl Replica {
    pub fn new(settings: Settings) -> Replica {
        let shards = usize::from(settings.own.placement.shard_count());
        Replica {
            phase: Phase::Stopped,
            positions: Positions::default(),
            lost: FxHashSet::default(),
            to_save: BTreeMap::new(),
            rewinds: BTreeMap::new(),
            openings: Vec::new(),
            streams: Vec::new(),
            marks: VecDeque::new(),
            reached: 0,
            offset: None,
            first_published: None,
            whole_at: None,
            holds_marks: false,
            together: None,
            together_bytes: 0,
            copying: vec![VecDeque::new(); shards],
            adopting: vec![VecDeque::new(); shards],
            rewinding: vec![VecDeque::new(); shards],
            durability: Durability::default(),
            now_ms: 0,
            heard: false,
            heard_ms: 0,
            sent_ms: 0,
            pause_ms: REPLICA_PAUSE_MIN_MS,
            rng: fastrand::Rng::with_seed(settings.seed),
            last_error: None,
            disk_full: false,
            refused: None,
            missing: TableSlots::new(),
            primary: None,
            rejected_primary: None,
            settings,
        }
    }

    /// Replaces the time in `Settings`.
    pub fn set_timeout(&mut self, timeout_ms: u64) {
        self.settings.timeout_ms = timeout_ms;
    }

    /// Handles an event and appends the resulting actions.
    pub fn handle(&mut self, event: Event, actions: &mut Vec<Action>) {
        let earlier = actions.len();
        self.step(event, actions);
        if knobs::are_on() {
            self.check(&actions[earlier..]);
        }
    }

    /// `actions`: those of the last event.
    fn check(&self, actions: &[Action]) {
        let phase = self.phase;
        if phase != Phase::Running {
            let is_pausing = matches!(phase, Phase::Pausing { .. });
            invariant!(is_pausing || self.streams.is_empty(), "no stream lasts into {phase:?}");
            invariant!(
                self.to_save.keys().chain(self.rewinds.keys()).all(|slot| self.lost.contains(slot)),
                "a slot that has diverged is not offered as part of the primary's history"
            );
            return;
        }
        self.durability.check();
        for (id, stream) in self.streams().zip(&self.streams) {
            stream.check();
            let asked = self.adopting.iter().chain(&self.rewinding).flatten().filter(|of| **of == id).count();
            invariant!(asked == stream.adopting, "stream {id:?} waits for its {asked} adoptions");
        }
        invariant!(self.reached == 0 || self.has_its_copies(), "no mark is reached before the copies");
        if let Some((_, held)) = self.together.iter().flatten().next() {
            let (applied, _) = self.streams[usize::from(held.stream.0)].acknowledged;
            invariant!(applied.0 < held.lsn, "record {} is not acknowledged while it is held back", held.lsn);
        }
        for action in actions {
            let (shard, touches) = match action {
                Action::Apply { shard, portion: batch } => (shard, batch.touches.clone()),
                Action::ApplyRun { shard, run } => (shard, run.slots.iter().map(|slot| slot.first).collect()),
                _ => continue,
            };
            invariant!(self.together.is_none(), "no record overtakes those that are held back");
            for touch in &touches {
                invariant!(
                    self.settings.own.placement.shard_of(touch.slot) == *shard,
                    "{touch:?} is applied by its own shard"
                );
            }
        }
    }

    fn step(&mut self, event: Event, actions: &mut Vec<Action>) {
        match (event, self.phase) {
            (Event::Tick { now_ms }, _) => self.tick(now_ms, actions),
            (Event::Start, Phase::Stopped) => self.request_positions(actions),
            (Event::Stop, _) => self.stop(actions),
            (Event::Positions { positions, ends }, Phase::ReadingPositions) => {
                let is_wanted = |at: &SlotPosition| {
                    self.settings.slots.as_ref().is_none_or(|slots| set::holds(slots, at.table, at.slot))
                };
                self.positions = positions.into_iter().filter(is_wanted).collect();
                let shards = usize::from(self.settings.own.placement.shard_count());
                self.durability = Durability::new(shards, &ends);
                self.save_or_connect(ends, actions);
            }
            (Event::Kept { rewinds }, Phase::SavingDropped) => {
                self.to_save.clear();
                self.rewinds.extend(rewinds.into_iter().map(|rewind| (rewind.slot, rewind)));
                self.connect(actions);
            }
            (Event::NotKept { why }, Phase::SavingDropped) => {
                self.pause(format!("records that the primary does not have cannot be saved: {why}"));
            }
            (Event::Stranger { why }, Phase::SavingDropped) => self.refuse_primary(why),
            (Event::Connected, Phase::Connecting) => self.connected(actions),
            (Event::Lost { why }, Phase::Connecting | Phase::Handshake | Phase::Running) => self.pause(why),
            (Event::Heard, _) => self.heard = true,
            (Event::DiskFull(full), _) => self.disk_full = full,
            (Event::Received(message), Phase::Handshake | Phase::Running) => {
                self.heard = true;
                if let Err(why) = self.received(message, actions) {
                    self.fail(why, actions);
                }
            }
            (Event::Refused { shard, why }, Phase::Running) => {
                let why = format!("shard {} refuses data of the primary: {why}", shard.0);
                self.refused = Some(why.clone());
                self.fail(why, actions);
            }
            (Event::Applied { shard, stream, lsn, own }, Phase::Running) => {
                self.durability.note(shard, own);
                if let Some(stream) = self.streams.get_mut(usize::from(stream.0)) {
                    stream.applied(shard, lsn);
                }
            }
            (Event::Durable { shard, own }, _) => self.durability.durable(shard, own),
            (Event::Copied { shard }, Phase::Running) => {
                if let Some(stream) = self.copying[usize::from(shard.0)].pop_front() {
                    self.streams[usize::from(stream.0)].chunks += 1;
                }
            }
            (Event::Adopted { shard, own }, Phase::Running) => {
                self.refused = None;
                let stream = self.adopting[usize::from(shard.0)].pop_front();
                self.adopted(shard, own, stream);
            }
            (Event::Rewound { shard, own }, Phase::Running) => {
                let stream = self.rewinding[usize::from(shard.0)].pop_front();
                self.adopted(shard, own, stream);
            }
            (Event::NotRewound { slot, why }, Phase::Running) => {
                self.rewinds.remove(&slot);
                self.lost.insert(slot);
                self.fail(format!("a slot must be copied whole: {why}"), actions);
            }
            (Event::Idle, Phase::Running) => self.acknowledge(actions),
            // An event that belongs to a connection which has just ended.
            _ => {}
        }
    }

    pub fn positions(&self) -> impl Iterator<Item = SlotPosition> + '_ {
        self.positions.iter()
    }

    /// Internal: this node needs them if it becomes the primary.
    #[doc(hidden)]
    pub fn take_openings(&mut self) -> Vec<(SlotName, Opening)> {
        std::mem::take(&mut self.openings)
    }

    pub fn link(&self) -> Link {
        match self.phase {
            Phase::Stopped | Phase::ReadingPositions | Phase::SavingDropped | Phase::Pausing { .. } => {
                Link::Connect
            }
            Phase::Connecting => Link::Connecting,
            Phase::Handshake => Link::Handshake,
            Phase::Running if self.disk_full => Link::Blocked,
            Phase::Running if self.has_its_copies() => Link::Connected,
            Phase::Running => Link::Sync,
        }
    }

    /// Requested slots that the primary did not have at the last handshake.
    pub fn missing(&self) -> &TableSlots {
        &self.missing
    }

    /// The primary's streams, once it has answered.
    pub fn streams(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.streams.len() as u16).map(ShardId)
    }

    /// When bytes were last received; 0: never.
    pub fn last_heard_ms(&self) -> u64 {
        self.heard_ms
    }

    /// Nothing is left to be copied, as far as the primary has said by now.
    pub fn has_its_copies(&self) -> bool {
        self.streams.iter().all(IncomingStream::has_its_copies)
    }

    /// Why the link is blocked, or why the last connection ended.
    pub fn last_error(&self) -> Option<&str> {
        if self.disk_full { Some(DISK_FULL) } else { self.last_error.as_deref() }
    }

    /// Why this node cannot store what the primary sends. None: it can.
    fn blocked(&self) -> Option<String> {
        if self.disk_full { Some(DISK_FULL.into()) } else { self.refused.clone() }
    }

    /// Node id of the primary that answered last.
    pub fn primary(&self) -> Option<NodeId> {
        self.primary
    }

    /// How many of the primary's records are applied here, summed over all streams. Of two replicas of one
    /// primary, the one with the higher offset has everything that the other has acknowledged. None if the
    /// offset is not known at the moment.
    pub fn offset(&self) -> Option<u64> {
        if self.reached > 0 || !self.marks.is_empty() {
            return self.offset;
        }
        // Either the primary was never written to, or it is an older version that sends no marks.
        let applied = self.streams.iter().map(|stream| stream.acknowledged.0);
        (!self.streams.is_empty() && self.has_its_copies()).then(|| offset_of(applied))
    }

    /// Internal: the offset of what the primary had published at its last heartbeat.
    #[doc(hidden)]
    pub fn published_offset(&self) -> u64 {
        offset_of(self.streams.iter().map(|stream| stream.published))
    }

    /// By local shard: up to which LSN its log has what is applied.
    pub fn own_ends(&self) -> &[Lsn] {
        self.durability.ends()
    }

    /// Everything that was received before this moment is applied, or the stream has not begun.
    pub fn has_applied(&self, received: &[Lsn]) -> bool {
        self.streams.iter().zip(received).all(|(stream, received)| stream.acknowledged.0 >= *received)
    }

    /// Whether everything is applied that the primary had shortly after this node connected.
    pub fn has_caught_up(&self) -> bool {
        self.has_its_copies() && self.first_published.as_ref().is_some_and(|told| self.has_applied(told))
    }

    /// Whether the transactions are complete of which copies, made at different moments, had only a part.
    pub fn has_whole_transactions(&self) -> bool {
        self.has_its_copies() && self.whole_at.as_ref().is_some_and(|ends| self.has_applied(ends))
    }

    /// While `hold` is true no mark is reached, so the primary does not count this replica for any write.
    pub fn hold_marks(&mut self, hold: bool) {
        self.holds_marks = hold;
    }

    /// By stream, the last LSN that was received.
    pub fn received_upto(&self) -> Vec<Lsn> {
        self.streams.iter().map(|stream| stream.next.map_or(Lsn::ZERO, Lsn::before)).collect()
    }

    /// The end of the primary's log, as last reported.
    pub fn published(&self, stream: ShardId) -> Lsn {
        self.streams.get(usize::from(stream.0)).map_or(Lsn::ZERO, |stream| stream.published)
    }

    /// Slots copied on this connection, and slots that are to be copied in all.
    pub fn slots_copied(&self) -> (u64, u64) {
        let sum = |of: fn(&IncomingStream) -> u64| self.streams.iter().map(of).sum();
        (sum(|stream| stream.slots_adopted), sum(|stream| stream.slots_begun))
    }

    fn save_or_connect(&mut self, ends: Vec<(ShardId, Lsn)>, actions: &mut Vec<Action>) {
        if self.to_save.is_empty() {
            return self.connect(actions);
        }
        self.phase = Phase::SavingDropped;
        let diverged = |(slot, primarys): (&SlotName, &History)| {
            let (slot, has, primarys) = (*slot, self.positions.get(*slot), primarys.clone());
            Diverged { slot, has, primarys }
        };
        let slots = self.to_save.iter().map(diverged).collect();
        actions.push(Action::KeepDropped { slots, ends });
    }

    fn connect(&mut self, actions: &mut Vec<Action>) {
        (self.phase, self.heard_ms) = (Phase::Connecting, self.now_ms);
        actions.push(Action::Connect);
    }

    fn forget_streams(&mut self) {
        self.streams.clear();
        self.together = None;
        self.marks.clear();
        (self.reached, self.offset, self.first_published, self.whole_at) = (0, None, None, None);
    }

    fn request_positions(&mut self, actions: &mut Vec<Action>) {
        self.phase = Phase::ReadingPositions;
        self.forget_streams();
        let asked = self.copying.iter_mut().chain(&mut self.adopting).chain(&mut self.rewinding);
        asked.for_each(VecDeque::clear);
        actions.push(Action::AskPositions);
    }

    fn stop(&mut self, actions: &mut Vec<Action>) {
        if self.phase != Phase::Stopped {
            actions.push(Action::Disconnect);
        }
        self.phase = Phase::Stopped;
        self.forget_streams();
        self.lost.clear();
        self.to_save.clear();
        self.rewinds.clear();
        self.last_error = None;
        self.pause_ms = REPLICA_PAUSE_MIN_MS;
    }

    fn fail(&mut self, why: String, actions: &mut Vec<Action>) {
        actions.push(Action::Disconnect);
        self.pause(why);
    }

    /// The connection has ended. The next attempt follows after a pause.
    fn pause(&mut self, why: String) {
        self.last_error = Some(why);
        let until_ms = self.now_ms + self.pause_ms / 2 + self.rng.u64(0..=self.pause_ms / 2);
        self.phase = Phase::Pausing { until_ms };
        self.pause_ms = (2 * self.pause_ms).min(REPLICA_PAUSE_MAX_MS);
    }

    /// Leaves the slots as they are. The attempts go on, as the right node may come back to this address.
    fn refuse_primary(&mut self, why: String) {
        for slot in std::mem::take(&mut self.to_save).into_keys() {
            self.lost.remove(&slot);
        }
        self.rejected_primary = self.primary.map(|primary| (primary, why.clone()));
        self.pause_ms = REPLICA_PAUSE_MAX_MS;
        self.pause(why);
    }

    fn connected(&mut self, actions: &mut Vec<Action>) {
        assert!(self.to_save.is_empty(), "records are saved before a copy is asked for in their place");
        (self.phase, self.heard_ms, self.sent_ms) = (Phase::Handshake, self.now_ms, self.now_ms);
        let Identity { placement, tables, crc16, node, slot_counts } = &self.settings.own;
        let (tables, crc16, node, slot_counts) = (*tables, *crc16, *node, slot_counts.clone());
        let lost = self.lost.iter().map(|slot| slot_position(*slot, Position::default()));
        let kept = self.positions.iter().filter(|at| !self.lost.contains(&(at.table, at.slot)));
        let mut positions: Vec<SlotPosition> = kept.chain(lost).collect();
        positions.sort_unstable_by_key(|at| (at.table, at.slot));
        let slots_per_table = placement.slots();
        let slots = self.settings.slots.clone();
        let rewinds =
            self.rewinds.values().filter(|rewind| self.lost.contains(&rewind.slot)).cloned().collect();
        let subscribe =
            Subscribe { tables, slots_per_table, crc16, node, slot_counts, slots, positions, rewinds };
        actions.push(Action::Send(Message::Subscribe(subscribe)));
        if let Some(why) = self.blocked() {
            actions.push(Action::Send(Message::Alive { blocked: Some(why) }));
        }
    }

    fn tick(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        self.now_ms = self.now_ms.max(now_ms);
        if std::mem::take(&mut self.heard) {
            self.heard_ms = self.now_ms;
        }
        match self.phase {
            Phase::Pausing { until_ms } if self.now_ms >= until_ms => self.request_positions(actions),
            Phase::Connecting | Phase::Handshake | Phase::Running
                if self.now_ms - self.heard_ms > self.settings.timeout_ms =>
            {
                self.fail("nothing was received from the primary for too long".into(), actions);
            }
            Phase::Handshake | Phase::Running if self.now_ms - self.sent_ms >= REPLICA_HEARTBEAT_MS => {
                self.sent_ms = self.now_ms;
                if self.link() == Link::Connected {
                    self.refused = None;
                }
                actions.push(Action::Send(Message::Alive { blocked: self.blocked() }));
            }
            _ => {}
        }
    }
}

/// The sum of the primary's LSNs. The decoder bounds each of them, but not how many there are.
fn offset_of(lsns: impl IntoIterator<Item = Lsn>) -> u64 {
    lsns.into_iter().map(|lsn| lsn.0).fold(0, u64::saturating_add)
}
