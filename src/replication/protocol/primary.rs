//! The primary's state machine for one replica: what the replica lacks, in which order it is sent, and how
//! much at a time.
//!
//! Turns events into actions. Must not know other replicas, sockets, files or clocks.

use super::diverged::DivergedSlots;
use super::handshake::Subscriber;
use super::history::History;
use super::openings::Openings;
use super::position::{Position, SlotName};
use super::read::{Collector, Read, Unsent};
use super::rewind_keys::Rewind;
use super::stream::{OutgoingCopy, Phase, Stream};
use super::wire::{Identity, Message, Rows, SlotCounts, Subscribe};
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits::REPLICA_HEARTBEAT_MS;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::messages::replication::TransactionNumbers;
use haypile_storage::binlog::Lsn;
use marks::Marks;
use rustc_hash::{FxHashMap, FxHashSet};
use sent::Sent;
use smallvec::SmallVec;
use split_transactions::SplitTransactions;
use start::ShardPlan;
use std::collections::BTreeMap;
use std::sync::Arc;

mod marks;
mod offer;
mod participants;
mod pump;
mod sent;
mod split_transactions;
mod start;

pub use super::log_contents::{LogRecord, SegmentIndex, SegmentSlot};
pub use super::plan::LogCheck;
pub use super::stream::Lag;

/// Settings of one link.
#[derive(Clone, Debug)]
pub struct Settings {
    pub own: Identity,
    /// In sharding mode, the slots that may be replicated from this node. None in classic mode: all slots.
    pub offers: Option<TableSlots>,
    /// In classic mode: this node is itself still receiving a full copy. Anything that a replica has would
    /// count as diverged.
    pub is_incomplete: bool,
    pub peer: Subscriber,
    /// The replica can make several records visible at once, and knows marks.
    pub takes_together: bool,
    /// How many bytes of records one stream may have sent and not acknowledged. A single larger record is
    /// sent all the same.
    pub window_bytes: u64,
    /// The replica refuses longer messages. A slot whose next record would exceed this is copied instead.
    pub message_max_bytes: usize,
    /// The link ends when the replica has been silent for so long.
    pub timeout_ms: u64,
}

/// Input of the state machine.
#[derive(Debug)]
pub enum Event {
    /// A message from the replica. A message that only a primary sends ends the link.
    Received(Message),
    /// Bytes have been received, whether or not they complete a message.
    Heard,
    /// Answer to `AskState`: the positions of the shard's slots after all records up to `upto`, which may not
    /// be published yet.
    State { shard: ShardId, positions: Vec<SlotPosition>, upto: Lsn },
    /// May come between `Locate` and its answer. Without it, a transaction that has latched this shard before
    /// the stream's first record is sent in pieces.
    Numbers { shard: ShardId, numbers: TransactionNumbers },
    /// Answer to `Locate`: the segments of the log, oldest first, with the records up to `upto`.
    Located { shard: ShardId, segments: Vec<SegmentIndex>, upto: Lsn },
    /// Answer to `Check`: it has noted all its records.
    Checked { shard: ShardId, check: LogCheck },
    /// Answer to `Trace`: the histories of the slots, as far as the log holds them. A slot without records in
    /// the log is missing.
    Traced { shard: ShardId, histories: FxHashMap<SlotName, History> },
    /// Answer to `Copy`: the snapshot contains exactly the records up to `upto`. The slots are in the order
    /// in which they are going to be sent, with their positions; index 0 means that a slot was never written.
    CopyBegun { shard: ShardId, slots: Vec<SlotPosition>, upto: Lsn },
    /// Only these keys of the slot are going to be sent. Comes before the slot's `CopyRows`, at most once,
    /// and only for slots that can be rewound.
    CopyKeys { shard: ShardId, table: TableId, slot: Slot, keys: Vec<Bytes> },
    /// Answer to `CopyMore`.
    CopyRows { shard: ShardId, table: TableId, slot: Slot, rows: Rows },
    /// The first `upto` slots of the copy are complete. Comes before the next answer to `CopyMore`.
    CopyMark { shard: ShardId, upto: u32 },
    /// Answer to `CopyMore`: the copy is complete.
    CopyEnd { shard: ShardId },
    /// Answer to `Read`: the next records.
    Read { shard: ShardId, records: Vec<LogRecord> },
    /// Answer to `Read`, which ends it: all records up to this LSN have been delivered.
    ReadUpTo { shard: ShardId, lsn: Lsn },
    /// Answer to `Check`, or to `Read`, which ends it: the log no longer holds these records.
    Gone { shard: ShardId },
    /// Replicas may be sent the shard's log up to this LSN.
    Published { shard: ShardId, lsn: Lsn },
    /// The last `Published` events, one for each shard whose log has grown, were of one moment.
    AllPublished,
    /// In sharding mode: the slots of this node, or those that may be replicated from it, have changed. See
    /// `Settings`.
    Assigned { here: TableSlots, offers: TableSlots, slot_counts: SlotCounts },
    /// Comes at least ten times a second. Milliseconds since the epoch.
    Tick { now_ms: u64 },
    /// Internal: whole answers to the `Read` of several shards, each made with `Primary::collector`.
    #[doc(hidden)]
    Reads(Vec<Read>),
}

/// Output of the state machine. Actions are performed in order; answers may come at any later time.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Send(Message),
    /// Ask the shard's owner for the positions of its slots. Answered by `State`.
    AskState {
        shard: ShardId,
    },
    /// Find out which segments of the shard's log hold records of which slots. Answered by `Located`.
    Locate {
        shard: ShardId,
    },
    /// Have `check` note the records of the shard's log that it names. Answered by `Checked` or `Gone`.
    Check {
        shard: ShardId,
        check: LogCheck,
    },
    /// Read the histories of slots from the shard's log. Answered by `Traced`.
    Trace {
        shard: ShardId,
        slots: Vec<SlotName>,
    },
    /// Take a snapshot of the shard, to copy these slots. For the slots in `rewinds` the keys that differ
    /// behind the fork suffice, if they are few. Answered by `CopyBegun`.
    Copy {
        shard: ShardId,
        slots: Vec<SlotName>,
        rewinds: Vec<Rewind>,
        /// The replica has never had data of these slots. Only then an older snapshot may be used: otherwise
        /// it could lack records that the replica has acknowledged.
        are_new: bool,
    },
    /// Read the next piece of the snapshot. Answered by one `CopyRows`, or by `CopyEnd`; not repeated before
    /// the answer.
    CopyMore {
        shard: ShardId,
    },
    /// Read published records of the shard's log from the LSN `from` on: about `bytes` bytes, at least one
    /// record. Answered by any number of `Read` events and then `ReadUpTo` or `Gone`; not repeated before
    /// that.
    Read {
        shard: ShardId,
        from: Lsn,
        bytes: usize,
    },
    /// The replica may still need the shard's log from this LSN on, but nothing before it. Replaces the
    /// previous value, and may go back if an older snapshot is used. Stays valid for a while after `Close`.
    KeepLog {
        shard: ShardId,
        from: Lsn,
    },
    /// Send the queued messages and close the connection. The machine ignores all later events.
    Close {
        why: String,
    },
}

/// State of the link to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The replica has not sent its positions yet, or it is not decided yet what it lacks.
    Handshake,
    /// Slots of at least one shard are being copied.
    Copying,
    /// All shards send their records as they are published.
    Online,
    Closed,
}

/// The primary's state machine for one replica.
pub struct Primary {
    settings: Settings,
    /// The replica's positions. None for a slot that must be copied. Empty once every stream has started.
    claims: FxHashMap<SlotName, Option<Position>>,
    rewinds: FxHashMap<SlotName, Rewind>,
    /// By slot, the index of the last record that the log has without the rest of its command.
    split_records: Arc<BTreeMap<SlotName, u64>>,
    openings: Arc<Openings>,
    /// The replica has asked for copies in place of records that it has.
    replaces_slots: bool,
    takes_runs: bool,
    /// By shard.
    streams: Vec<Stream>,
    /// All streams flow and have caught up, as they then do for good.
    has_caught_up: bool,
    /// Of the streams that have not started.
    plans: BTreeMap<ShardId, ShardPlan>,
    /// The slots that the replica is sent. None: all.
    slots: Option<Arc<TableSlots>>,
    /// Slots that the replica asked for and this node does not offer.
    missing: TableSlots,
    /// Number of slots of the replica's tables, where it differs from the default.
    slot_counts: SlotCounts,
    /// None until the replica has subscribed.
    node: Option<NodeId>,
    /// Why the replica cannot store what it is sent, as it says.
    blocked: Option<String>,
    diverged: DivergedSlots,
    split_transactions: SplitTransactions,
    marks: Marks,
    sent: Sent,
    closed: bool,
    now_ms: u64,
    /// Bytes have been received since the last tick.
    heard: bool,
    heard_ms: u64,
    heartbeat_ms: u64,
    slots_copied: u64,
    slots_rewound: u64,
    slots_continued: u64,
}

impl Primary {
    /// A replica that has just connected.
    pub fn new(settings: Settings, now_ms: u64) -> Primary {
        let placement = Arc::new(settings.own.placement.clone());
        let stream = |shard| Stream::new(shard, placement.clone());
        Primary {
            claims: FxHashMap::default(),
            rewinds: FxHashMap::default(),
            split_records: Arc::default(),
            openings: Arc::default(),
            streams: settings.own.placement.shards().map(stream).collect(),
            takes_runs: false,
            has_caught_up: false,
            plans: BTreeMap::new(),
            replaces_slots: false,
            slots: None,
            missing: TableSlots::new(),
            slot_counts: SlotCounts::new(),
            node: None,
            blocked: None,
            diverged: DivergedSlots::default(),
            split_transactions: SplitTransactions::default(),
            marks: Marks::default(),
            sent: Sent::default(),
            settings,
            closed: false,
            now_ms,
            heard: false,
            heard_ms: now_ms,
            heartbeat_ms: now_ms,
            slots_copied: 0,
            slots_rewound: 0,
            slots_continued: 0,
        }
    }

    /// A replica that lacks the record with one of these indexes copies that slot, or it would get a command in part.
    pub fn with_split_records(self, split_records: Arc<BTreeMap<SlotName, u64>>) -> Primary {
        Primary { split_records, ..self }
    }

    /// Internal: must be called before the replica subscribes, once the offered slots have their opening records.
    #[doc(hidden)]
    pub fn set_openings(&mut self, openings: Arc<Openings>) {
        self.openings = openings;
    }

    /// Internal: whether the replica may have a version that knows no unprepared elements.
    #[doc(hidden)]
    pub fn set_earlier(&mut self, may_be: bool) {
        let is_node = matches!(self.settings.peer, Subscriber::Node { .. });
        self.streams.iter_mut().for_each(|stream| stream.is_to_earlier = may_be && is_node);
    }

    /// Internal: the replica cannot apply patches.
    #[doc(hidden)]
    pub fn send_no_patches(&mut self) {
        self.streams.iter_mut().for_each(|stream| stream.needs_whole_values = true);
    }

    /// Internal: the replica accepts runs, which are not compared with `Settings::message_max_bytes`.
    #[doc(hidden)]
    pub fn send_runs(&mut self) {
        self.takes_runs = matches!(self.settings.peer, Subscriber::Node { .. });
    }

    /// Internal: collects the records for a `Read` of this shard.
    #[doc(hidden)]
    pub fn collector(&self, shard: ShardId) -> Collector {
        self.streams[usize::from(shard.0)].collector(self.takes_runs)
    }

    /// Internal: the size of the records that were read and not sent. One event may send them all.
    #[doc(hidden)]
    pub fn held_bytes(&self) -> u64 {
        self.streams.iter().map(Stream::held_bytes).sum()
    }

    /// Replaces the time in `Settings`.
    pub fn set_timeout(&mut self, timeout_ms: u64) {
        self.settings.timeout_ms = timeout_ms;
    }

    /// Handles an event and appends the resulting actions.
    pub fn handle(&mut self, event: Event, actions: &mut Vec<Action>) {
        if self.closed {
            return;
        }
        let earlier = actions.len();
        self.step(event, actions);
        if knobs::are_on() && !self.closed {
            self.check(&actions[earlier..]);
        }
    }

    /// `actions`: those of the last event.
    fn check(&mut self, actions: &[Action]) {
        for stream in &self.streams {
            let shard = stream.shard;
            stream.check();
            self.marks.check(shard, stream.published);
            let is_planned = matches!(stream.phase, Phase::Checking | Phase::Checked);
            invariant!(is_planned == self.plans.contains_key(&shard), "{shard:?} has a plan until it starts");
            let could_read = stream.may_read(self.settings.window_bytes, false);
            invariant!(!could_read || self.diverged.any(), "{shard:?} reads whenever it can");
        }
        // A capture gets the records as they are in the logs.
        if matches!(self.settings.peer, Subscriber::Node { .. }) {
            let undecided = self.streams.iter().filter(|stream| stream.is_undecided()).count();
            invariant!([0, self.streams.len()].contains(&undecided), "streams start when all are checked");
            for action in actions {
                if let Action::Send(message) = action {
                    self.sent.check(message, self.slots.as_deref());
                }
            }
            invariant!(
                self.sent.is_together != self.split_transactions.is_empty() || self.has_diverged(),
                "the replica holds records back exactly while pieces of transactions are missing"
            );
        }
    }

    fn step(&mut self, event: Event, actions: &mut Vec<Action>) {
        match event {
            Event::Read { shard, records } => {
                self.stream(shard).hold(records.into_iter().map(Unsent::Record).collect());
                self.pump(shard, actions);
            }
            Event::Reads(reads) => {
                for Read { shard, unsent, upto } in reads {
                    self.stream(shard).hold(unsent);
                    self.stream(shard).hold_end(upto);
                }
                self.pump_all(actions);
            }
            Event::ReadUpTo { shard, lsn } => {
                self.stream(shard).hold_end(lsn);
                self.pump(shard, actions);
            }
            Event::Published { shard, lsn } => {
                let now_ms = self.now_ms;
                if let Some(stream) = self.streams.get_mut(usize::from(shard.0)) {
                    stream.publish(lsn, now_ms);
                    self.locate(shard, actions);
                    self.read(shard, actions);
                }
            }
            Event::AllPublished => self.mark(actions),
            Event::Received(message) => {
                self.heard = true;
                self.received(message, actions);
            }
            Event::Heard => self.heard = true,
            Event::State { shard, positions, upto } => {
                self.stream(shard).phase = Phase::Locating { positions, upto, asked: false };
                self.locate(shard, actions);
            }
            Event::Numbers { shard, numbers } => self.stream(shard).numbers = Some(numbers),
            Event::Located { shard, segments, upto } => self.located(shard, &segments, upto, actions),
            Event::Checked { shard, check } => self.checked(shard, &check, actions),
            Event::Traced { shard, histories } => {
                self.diverged.note_histories(shard, histories);
                self.end_if_diverged(actions);
            }
            Event::CopyBegun { shard, slots, upto } => self.copy_begun(shard, slots, upto, actions),
            Event::CopyKeys { shard, table, slot, keys } => {
                self.slots_copied -= 1;
                self.slots_rewound += 1;
                actions.push(Action::Send(Message::CopyKeys { stream: shard, table, slot, keys }));
            }
            Event::CopyRows { shard, table, slot, rows } => {
                if let Phase::Copying(copy) = &mut self.stream(shard).phase {
                    copy.note_chunk();
                }
                actions.push(Action::Send(Message::CopyRows { stream: shard, table, slot, rows }));
                self.copy_more(shard, actions);
            }
            Event::CopyMark { shard, upto } => {
                actions.push(Action::Send(Message::CopyMark { stream: shard, upto }));
            }
            Event::CopyEnd { shard } => self.copy_ended(shard, actions),
            Event::Gone { .. } => self.close("the log no longer holds the records it needs".into(), actions),
            Event::Assigned { here, offers, slot_counts } => {
                self.assigned(&here, offers, slot_counts, actions);
            }
            Event::Tick { now_ms } => self.tick(now_ms, actions),
        }
    }

    pub fn stage(&self) -> Stage {
        if self.closed {
            Stage::Closed
        } else if self.streams.iter().any(Stream::is_undecided) {
            Stage::Handshake
        } else if self.streams.iter().all(Stream::is_flowing) {
            Stage::Online
        } else {
            Stage::Copying
        }
    }

    /// Whether the replica is known to have no records but those of this node's history. That is so at the latest when
    /// an acknowledgement counts.
    pub fn has_joined_history(&self) -> bool {
        let counts = |stream: &Stream| self.lag(stream.shard).applied > Lsn::ZERO;
        !self.replaces_slots && !self.streams.iter().any(Stream::is_undecided)
            || self.streams.iter().any(counts)
    }

    /// The slots that the replica is sent. None: all, or it has not subscribed yet.
    pub fn slots(&self) -> Option<&Arc<TableSlots>> {
        self.slots.as_ref()
    }

    /// Internal: the position that the replica has named for a slot, until all streams flow.
    #[doc(hidden)]
    pub fn claimed(&self, slot: SlotName) -> Option<Position> {
        self.claims.get(&slot).copied().flatten()
    }

    /// Internal: the slots that the replica asks to be sent by their keys, until all streams flow.
    #[doc(hidden)]
    pub fn rewinds(&self) -> impl Iterator<Item = &Rewind> {
        self.rewinds.values()
    }

    /// The replica's node id, once it has subscribed.
    pub fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Why the replica cannot store what it is sent. None: it can.
    pub fn blocked(&self) -> Option<&str> {
        self.blocked.as_deref()
    }

    pub fn lag(&self, shard: ShardId) -> Lag {
        let lag = self.streams.get(usize::from(shard.0)).map(|stream| stream.lag(self.now_ms));
        let mut lag = lag.unwrap_or_default();
        if self.settings.takes_together {
            let reached = self.marks.reached(shard);
            (lag.applied, lag.durable) = (lag.applied.min(reached), lag.durable.min(reached));
        }
        lag
    }

    /// Slots that this link has copied, or is going to.
    pub fn slots_copied(&self) -> u64 {
        self.slots_copied
    }

    /// Slots for which only the keys that differ were copied.
    pub fn slots_rewound(&self) -> u64 {
        self.slots_rewound
    }

    /// Slots that were continued from the log, without a copy.
    pub fn slots_continued(&self) -> u64 {
        self.slots_continued
    }

    fn stream(&mut self, shard: ShardId) -> &mut Stream {
        &mut self.streams[usize::from(shard.0)]
    }

    fn close(&mut self, why: String, actions: &mut Vec<Action>) {
        self.closed = true;
        actions.push(Action::Close { why });
    }

    fn received(&mut self, message: Message, actions: &mut Vec<Action>) {
        let stream_of = |stream: ShardId| usize::from(stream.0);
        match message {
            Message::Subscribe(subscribe) if self.node.is_none() => self.subscribed(subscribe, actions),
            Message::Ack { stream, applied, durable } => {
                let known = self.streams.get_mut(stream_of(stream));
                let waited = known.as_ref().is_some_and(|of| of.awaits_window(self.settings.window_bytes));
                if known.is_some_and(|stream| stream.acknowledge(applied, durable)) {
                    let told: SmallVec<[_; 32]> = self.streams.iter().map(Stream::told).collect();
                    self.streams.iter_mut().for_each(|stream| stream.count_acknowledged(&told, self.now_ms));
                    if waited {
                        self.pump(stream, actions);
                    }
                } else {
                    self.close("it acknowledges records that it was not sent".into(), actions);
                }
            }
            Message::CopyAck { stream, chunks } => {
                let right = match self.streams.get_mut(stream_of(stream)).map(|stream| &mut stream.phase) {
                    Some(Phase::Copying(copy)) => copy.acknowledge(chunks),
                    // Acknowledges the last chunks of a copy that is complete.
                    Some(Phase::Flowing) => true,
                    _ => false,
                };
                if right {
                    self.copy_more(stream, actions);
                } else {
                    self.close("it acknowledges records that it was not sent".into(), actions);
                }
            }
            Message::Reached { marks } if self.marks.reach(marks) => self.mark(actions),
            Message::Alive { blocked } => self.blocked = blocked,
            _ => self.close("it sends an unexpected message".into(), actions),
        }
    }

    fn subscribed(&mut self, subscribe: Subscribe, actions: &mut Vec<Action>) {
        if let Some(why) = offer::refusal(&self.settings, &subscribe) {
            actions.push(Action::Send(Message::Refused { why: why.into() }));
            return self.close(why.into(), actions);
        }
        let claim = |at: &SlotPosition| {
            let position = Position { index: at.index, term: at.term };
            ((at.table, at.slot), (at.index > 0).then_some(position))
        };
        self.claims = subscribe.positions.iter().map(claim).collect();
        self.rewinds = subscribe.rewinds.into_iter().map(|rewind| (rewind.slot, rewind)).collect();
        self.node = Some(subscribe.node);
        self.slot_counts = subscribe.slot_counts;
        if let (Some(wanted), Some(offers)) = (&subscribe.slots, &self.settings.offers) {
            self.missing = set::without(wanted, &offer::fitting(&self.settings, &self.slot_counts, offers));
        }
        self.slots = subscribe.slots.map(|wanted| Arc::new(set::without(&wanted, &self.missing)));
        if let Some(slots) = &self.slots {
            self.claims.retain(|(table, slot), _| set::holds(slots, *table, *slot));
            let slots: Arc<FxHashSet<SlotName>> = Arc::new(set::each(slots).collect());
            self.streams.iter_mut().for_each(|stream| stream.only(slots.clone()));
        }
        self.replaces_slots = self.claims.values().any(Option::is_none);
        actions.push(Action::Send(Message::Welcome {
            streams: self.settings.own.placement.shard_count(),
            node: self.settings.own.node,
            time_ms: self.now_ms,
            missing: self.missing.clone(),
        }));
        self.mark(actions);
        actions.extend(self.settings.own.placement.shards().map(|shard| Action::AskState { shard }));
    }

    /// The slots of a link are fixed when it begins. So it must begin anew when one of them leaves this node,
    /// and when one that was missing arrives.
    fn assigned(
        &mut self,
        here: &TableSlots,
        offers: TableSlots,
        slot_counts: SlotCounts,
        actions: &mut Vec<Action>,
    ) {
        let gone = self.slots.as_ref().is_some_and(|slots| !set::without(slots, here).is_empty());
        self.settings.own.slot_counts = slot_counts;
        let come = set::meet(&self.missing, &offer::fitting(&self.settings, &self.slot_counts, &offers));
        self.settings.offers = Some(offers);
        if gone {
            self.close("slots that it replicates have left this node".into(), actions);
        } else if come {
            self.close("slots that it lacked have come to this node".into(), actions);
        }
    }

    /// Sends a mark of this moment, unless nothing is new or the replica still has too many to reach.
    fn mark(&mut self, actions: &mut Vec<Action>) {
        if self.node.is_none() || !self.settings.takes_together {
            return;
        }
        let published: Vec<Lsn> = self.streams.iter().map(|stream| stream.published).collect();
        if self.marks.add(&published) {
            actions.push(Action::Send(Message::Mark { published }));
        }
    }

    fn copy_begun(&mut self, shard: ShardId, slots: Vec<SlotPosition>, upto: Lsn, actions: &mut Vec<Action>) {
        let stream = self.stream(shard);
        if let Phase::Copying(copy) = &mut stream.phase {
            invariant!(copy.upto.is_none(), "a copy of {shard:?} has one snapshot");
            invariant!(slots.len() == copy.slots.len(), "a copy of {shard:?} has all planned slots");
            copy.upto = Some(upto);
            let from = upto.next();
            if from < stream.keep_from {
                (stream.keep_from, stream.reported_keep_from) = (from, from);
                actions.push(Action::KeepLog { shard, from });
            }
            actions.push(Action::Send(Message::CopyBegin { stream: shard, slots }));
            self.copy_more(shard, actions);
            // Others may have waited for this stream.
            self.pump(shard, actions);
        }
    }

    fn copy_more(&mut self, shard: ShardId, actions: &mut Vec<Action>) {
        if let Phase::Copying(copy) = &mut self.stream(shard).phase
            && copy.request_chunk()
        {
            actions.push(Action::CopyMore { shard });
        }
    }

    fn copy_ended(&mut self, shard: ShardId, actions: &mut Vec<Action>) {
        let stream = self.stream(shard);
        let Phase::Copying(OutgoingCopy { slots, upto: Some(upto), .. }) = &stream.phase else {
            unreachable!("a copy ends after it has begun");
        };
        let catch_up = stream.catch_up.as_mut().expect("set when the stream was started");
        slots.iter().for_each(|slot| catch_up.has_upto(*slot, *upto));
        let from = stream.next.min(upto.next());
        actions.push(Action::Send(Message::CopyEnd { stream: shard }));
        self.flow(shard, from, actions);
    }

    fn flow(&mut self, shard: ShardId, from: Lsn, actions: &mut Vec<Action>) {
        self.stream(shard).flow_from(from);
        actions.push(Action::Send(Message::StreamFrom { stream: shard, next: from }));
        self.pump(shard, actions);
        if self.streams.iter().all(Stream::is_flowing) {
            self.claims = FxHashMap::default();
            self.rewinds = FxHashMap::default();
        }
    }

    /// Ends the link once every shard has found all of its diverged slots: each reconnection costs the
    /// replica a pause.
    fn end_if_diverged(&mut self, actions: &mut Vec<Action>) {
        let finds_out = |stream: &Stream| match stream.phase {
            _ if self.diverged.affects(stream.shard) => false,
            Phase::AwaitingPositions | Phase::Locating { .. } | Phase::Checking => true,
            // A stream that waits for another one may wait for a diverged one, and never continue.
            Phase::Flowing => stream.catch_up.is_some() && !self.waits(stream.shard),
            Phase::Checked | Phase::Copying(_) => false,
        };
        if !self.diverged.any() || self.streams.iter().any(finds_out) {
            return;
        }
        actions.extend(self.diverged.take_untraced().map(|(shard, slots)| Action::Trace { shard, slots }));
        if let Some(mut slots) = self.diverged.take_histories() {
            slots.iter_mut().for_each(|(slot, history)| self.openings.extend(*slot, &mut history.ends));
            actions.push(Action::Send(Message::Forget { slots }));
            let why = "it must copy slots: this node has other records of them, or one too long to be sent";
            self.close(why.into(), actions);
        }
    }

    fn tick(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        self.now_ms = self.now_ms.max(now_ms);
        if std::mem::take(&mut self.heard) {
            self.heard_ms = self.now_ms;
        }
        if self.now_ms - self.heard_ms > self.settings.timeout_ms {
            return self.close("nothing was received from it for too long".into(), actions);
        }
        for stream in &mut self.streams {
            if stream.keep_from > stream.reported_keep_from {
                stream.reported_keep_from = stream.keep_from;
                actions.push(Action::KeepLog { shard: stream.shard, from: stream.keep_from });
            }
        }
        if self.node.is_some() && self.now_ms - self.heartbeat_ms >= REPLICA_HEARTBEAT_MS {
            self.heartbeat_ms = self.now_ms;
            let published = self.streams.iter().map(|stream| stream.published).collect();
            actions.push(Action::Send(Message::Beat { published, time_ms: self.now_ms }));
        }
    }
}
