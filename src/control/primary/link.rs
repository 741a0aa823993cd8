//! A primary's link to one replica or change capture. It performs the actions of the primary's protocol state
//! machine, using a socket, the logs and the shards.

use super::attached::AttachedReplica;
use super::committed::{self, FirstBeat};
use super::context::PrimaryContext;
use super::failed_disk;
use super::hold::unless_held;
use super::{lost_slots, replica_list};
use crate::common::cores::Answer;
use crate::common::earlier_releases::EarlierReplica;
use crate::common::log_reader::{self, LogCursor, ReadEnd};
use crate::common::relay::Messages;
use crate::common::wire::{LinkError, Wire};
use crate::common::workers::Lendable;
use crate::full_sync::copies::{CopyRequester, CopyWanted, StartedCopy};
use crate::full_sync::reader::Chunk;
use crate::full_sync::shared_copy::Consumer;
use haypile_base::clock::steady_ms;
use haypile_base::invariant;
use haypile_base::knobs::{self, Knob};
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_commands::program::registry;
use haypile_commands::script::Libraries;
use haypile_engine::scheduler::messages::{Replicate, Replicated, ReplicationSnapshot, SlotPosition};
use haypile_replication::protocol::handshake::{Extras, Subscriber};
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::primary::{Action, Event, LogCheck, Primary, Settings, Stage};
use haypile_replication::protocol::read::{Read, Unsent};
use haypile_replication::protocol::status::ReplicaStatus;
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::{LogError, Lsn};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{Receiver, UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

mod ahead;
mod logs;
mod offers;
mod patches;
mod report;

/// Takes over a connection on which HAYPILE-FOLLOW was received. `ip` is the host that is shown for the
/// replica, and `from_port` the port that it connects from.
pub fn attach(
    context: &Rc<PrimaryContext>,
    wire: Wire,
    (peer, extras): (Subscriber, Extras),
    (ip, from_port): (String, u16),
) {
    let (what, port) = match peer {
        Subscriber::Node { port } => ("a node", port),
        Subscriber::Capture(_) => ("a capture", from_port),
    };
    let context = context.clone();
    tokio::task::spawn_local(async move {
        let is_earlier = matches!(peer, Subscriber::Node { .. }) && !extras.pages;
        let _earlier =
            if is_earlier { Some(EarlierReplica::connected(&context.cores.node).await) } else { None };
        let _whole = patches::stop(&context, peer, extras).await;
        context.cores.repair_split_records().await;
        // While slots move between shards, the cores may not agree yet on where they lie.
        context.cores.placements.wait_until_settled().await;
        let (ticket, answers) = context.cores.route();
        tracing::info!(ip, port, "{what} has begun to replicate");
        let facts =
            ReplicaStatus { ip: ip.clone(), port, acknowledged_ms: steady_ms(), ..ReplicaStatus::default() };
        let mut link = ReplicaLink::new(context.clone(), ticket, wire, (peer, extras), facts);
        if !extras.patches {
            link.machine.send_no_patches();
        }
        let why = link.run(answers).await.unwrap_or_else(|error| error.to_string());
        tracing::info!(ip, port, why, "{what} has stopped replicating");
        context.cores.end_route(ticket);
        context.replicas.forget(ticket);
    });
}

/// The pieces of a copy.
type Chunks = Consumer<Chunk>;

/// Result of a task of this link.
enum TaskResult {
    Searched(ShardId, Result<Event, LogError>),
    MayCopy(ShardId),
    /// Whether the damaged slots of this shard can be sent by their keys.
    TriedRewinds(ShardId, Result<(), String>),
    Chunk(ShardId, Chunks, Option<Chunk>),
    Read(logs::ReadDone),
    Committed(Vec<Lsn>),
}

/// A copy in progress.
struct Copy {
    chunks: Option<Chunks>,
    done: u32,
    slots: u32,
    /// Bytes of fully copied slots since the last mark.
    unmarked_bytes: usize,
    /// The slots that have records, and the last one that was sent by its keys.
    with_data: TableSlots,
    rewound: Option<SlotName>,
    /// At least one slot is copied in full, so the copy has been counted.
    counted: bool,
}

struct ReplicaLink {
    context: Rc<PrimaryContext>,
    ticket: u64,
    wire: Lendable<Wire>,
    machine: Lendable<Primary>,
    logs: logs::LogReader,
    /// They wait for `send_records`, since they may open the window for many records.
    acknowledgements: Vec<Event>,
    published: Vec<Lsn>,
    /// Slots that are to be copied, until their shard's snapshot arrives.
    wanted: FxHashMap<ShardId, CopyWanted>,
    copies: FxHashMap<ShardId, Copy>,
    /// No copy takes its next chunk before this moment, to respect `copy-bytes-per-second`.
    copy_not_before: Instant,
    result_sender: UnboundedSender<TaskResult>,
    results: UnboundedReceiver<TaskResult>,
    attached: AttachedReplica,
    /// `Placements::count` when the link began.
    placed: u64,
    /// The shards whose disks had failed by then.
    failed: BTreeSet<ShardId>,
    /// Bytes have been received since the last `note`.
    heard: bool,
    /// The replica is in the list of those to recover from after a power failure.
    is_listed: bool,
    /// The replica is refused if it has diverged in one of these slots, which this node has lost.
    only_there: BTreeSet<SlotName>,
    ahead: ahead::Ahead,
    /// The damaged slots that it does not offer.
    withheld: TableSlots,
    /// `Replicas` knows which slots the replica has.
    noted_slots: bool,
    /// `Replicas` knows from which LSNs the replica needs the logs.
    noted_needs: bool,
    first_beat: FirstBeat,
    /// Why the link ends, once it does.
    closed: Option<String>,
    sent_functions: Option<Arc<Libraries>>,
}

impl ReplicaLink {
    fn new(
        context: Rc<PrimaryContext>,
        ticket: u64,
        wire: Wire,
        (peer, extras): (Subscriber, Extras),
        facts: ReplicaStatus,
    ) -> ReplicaLink {
        let node = &context.cores.node;
        let settings = Settings {
            own: node.identity(),
            offers: context.offer.slots(None),
            is_incomplete: context.offer.may_lack_copies(),
            peer,
            takes_together: extras.together,
            window_bytes: Knob::ReplicaWindowBytes.lower(limits::REPLICA_WINDOW_BYTES) as u64,
            message_max_bytes: limits::REPLICA_MESSAGE_MAX_BYTES,
            timeout_ms: context.cores.silence_max_ms(),
        };
        let (shards, is_capture) = (node.logs.len(), matches!(peer, Subscriber::Capture(_)));
        let (result_sender, results) = unbounded_channel();
        let mut machine =
            Primary::new(settings, steady_ms()).with_split_records(context.cores.split_records.last());
        machine.set_earlier(context.cores.published.has_earlier_peers());
        if extras.runs {
            machine.send_runs();
        }
        let failed = context.cores.published.disks.failed_shards();
        ReplicaLink {
            machine: Lendable::new(machine),
            logs: logs::LogReader::new(context.clone(), result_sender.clone(), failed.len()),
            acknowledgements: Vec::new(),
            published: vec![Lsn::ZERO; shards],
            wanted: FxHashMap::default(),
            copies: FxHashMap::default(),
            copy_not_before: Instant::now(),
            result_sender,
            results,
            attached: AttachedReplica {
                facts,
                is_capture,
                applied: vec![Lsn::ZERO; shards],
                durable: vec![Lsn::ZERO; shards],
                needs: vec![None; shards],
                wants_side_messages: extras.news,
                ..AttachedReplica::default()
            },
            placed: context.cores.placements.count(),
            failed,
            heard: false,
            // A node that is loading serves only primaries that recover their own slots, and so have nothing of its.
            is_listed: is_capture || context.cores.published.is_loading(),
            only_there: BTreeSet::new(),
            ahead: ahead::Ahead::default(),
            withheld: TableSlots::new(),
            noted_slots: false,
            noted_needs: false,
            first_beat: if is_capture { FirstBeat::Sent } else { FirstBeat::NotDue },
            closed: None,
            sent_functions: None,
            context,
            ticket,
            wire: Lendable::new(wire),
        }
    }

    /// Runs until the link ends, and returns why.
    async fn run(&mut self, mut answers: UnboundedReceiver<Answer>) -> Result<String, LinkError> {
        let growth = self.attached.growth.clone();
        let mut changes = self.context.cores.slot_changes();
        let mut relayed = self.context.relay.subscribe();
        let mut tick = interval(limits::REPLICA_TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.context.replicas.note(self.ticket, self.attached.clone());
        self.take_messages()?;
        self.check_logs();
        while self.closed.is_none() {
            tokio::select! {
                ready = self.wire.ready() => {
                    ready?;
                    if self.wire.read()? {
                        self.take_messages()?;
                    }
                }
                answer = answers.recv() => {
                    let (shard, what) = answer.expect("the route lives as long as the link");
                    self.answered(shard, what);
                }
                result = self.results.recv() => self.task_ended(result.expect("the link holds a sender")),
                () = growth.notified() => self.check_logs(),
                changed = changes.changed() => {
                    changed.expect("the link holds the sender");
                    self.offer_slots(self.machine.node());
                }
                // A message must not overtake the records before it.
                messages = unless_held(&self.context.replicas, &mut relayed) => self.relay(messages, &mut relayed).await?,
                _ = tick.tick() => {
                    self.machine.set_timeout(self.context.cores.silence_max_ms());
                    self.machine.set_earlier(self.context.cores.published.has_earlier_peers());
                    self.handle(Event::Tick { now_ms: steady_ms() });
                    self.offer_healed_slots();
                }
            }
            self.send_records().await?;
            self.send_functions();
            self.flush().await?;
            if !self.is_listed && self.machine.has_joined_history() {
                // List the replica before its acknowledgements count for a client in WAIT.
                self.context.replicas.listed.add(replica_list::peer(&self.attached.facts)).await;
                self.is_listed = true;
                if let Some(node) = self.machine.node() {
                    self.context.replicas.lost.note_joined(&node).await;
                }
            }
            self.note();
        }
        self.wire.finish().await?;
        Ok(self.closed.take().expect("checked above"))
    }

    fn takes_side_messages(&self) -> bool {
        self.attached.wants_side_messages && self.machine.stage() != Stage::Handshake
    }

    /// Sends what clients have published, after what they wrote before. It takes all that waits, since more comes while
    /// a worker has the link.
    async fn relay(&mut self, first: Messages, more: &mut Receiver<Messages>) -> Result<(), LinkError> {
        let all = Vec::from_iter(std::iter::successors(Some(first), |_| more.try_recv().ok()));
        self.check_logs();
        self.send_records().await?;
        for message in all.iter().flat_map(|messages| messages.iter()) {
            if self.takes_side_messages() && self.wire.unsent_bytes() < limits::RELAYED_BEHIND_MAX_BYTES {
                self.wire.queue(&Message::Publish(message.clone()));
            }
        }
        Ok(())
    }

    /// Sends the function libraries, if the replica does not have the current ones.
    fn send_functions(&mut self) {
        let now = registry::libraries();
        if self.takes_side_messages()
            && self.sent_functions.as_ref().is_none_or(|told| !Arc::ptr_eq(told, &now))
        {
            self.wire.queue(&Message::Functions { dump: now.dump().into() });
            self.sent_functions = Some(now);
        }
    }

    fn take_messages(&mut self) -> Result<(), LinkError> {
        self.heard = true;
        self.handle(Event::Heard);
        while let Some(mut message) = self.wire.next()? {
            if let Message::Subscribe(subscribe) = &message {
                self.offer_slots(Some(subscribe.node));
                self.machine.set_openings(self.context.cores.openings.get());
                self.only_there = self.context.replicas.lost.kept_by(&subscribe.node, &subscribe.positions);
                self.ahead = ahead::Ahead::new(&self.context.cores, &subscribe.positions);
            }
            if let Message::Subscribe(subscribe) = &mut message
                && let Err(why) = failed_disk::admit(&self.context.cores, subscribe, self.attached.is_capture)
            {
                self.refuse(why.into());
            }
            match message {
                Message::Ack { .. } => self.acknowledgements.push(Event::Received(message)),
                message => self.handle(Event::Received(message)),
            }
        }
        Ok(())
    }

    fn refuse(&mut self, why: String) {
        self.wire.queue(&Message::Refused { why: why.clone() });
        self.closed = Some(why);
    }

    fn check_logs(&mut self) {
        let mut has_grown = false;
        for shard in self.context.cores.shards() {
            let lsn = self.context.replicas.sendable_upto(shard);
            let known = &mut self.published[usize::from(shard.0)];
            if *known != lsn {
                invariant!(
                    *known < lsn,
                    "what may be sent of {shard:?} does not fall from {known:?} to {lsn:?}"
                );
                (*known, has_grown) = (lsn, true);
                self.handle(Event::Published { shard, lsn });
            }
        }
        if has_grown {
            self.handle(Event::AllPublished);
        }
    }

    fn handle(&mut self, event: Event) {
        let mut events = vec![event];
        let mut actions = Vec::new();
        while let Some(event) = events.pop() {
            if self.must_end() {
                return;
            }
            self.machine.handle(event, &mut actions);
            let mut answers = Vec::new();
            for action in actions.drain(..) {
                self.perform(action, &mut answers);
            }
            // The next event is taken from the end.
            events.extend(answers.into_iter().rev());
        }
    }

    fn perform(&mut self, action: Action, events: &mut Vec<Event>) {
        match action {
            _ if self.would_copy_damage(&action) => self.refuse(offers::DAMAGED.into()),
            Action::Send(message) => {
                let message = self.first_beat.instead_of(message);
                self.wire.queue(&message);
                if matches!(message, Message::StreamFrom { .. })
                    && self.machine.stage() == Stage::Online
                    && self.first_beat.becomes_due()
                {
                    let cores = self.context.cores.clone();
                    self.spawn(async move { TaskResult::Committed(committed::ends(&cores).await) });
                }
            }
            // The replica is sent none of its slots, and its log is not read.
            Action::AskState { shard } if self.failed.contains(&shard) => {
                let upto = self.context.cores.published_upto(shard);
                events.push(Event::State { shard, positions: Vec::new(), upto });
            }
            Action::Locate { shard } if self.failed.contains(&shard) => {
                let upto = self.context.cores.published_upto(shard);
                events.push(Event::Located { shard, segments: Vec::new(), upto });
            }
            Action::AskState { shard } => self.ask_state(shard),
            // `locate` follows the answer.
            Action::Locate { shard } => self.context.cores.ask(self.ticket, shard, Replicate::Numbers),
            Action::Check { shard, check } => self.check(shard, check),
            Action::Trace { slots, .. } if slots.iter().any(|slot| self.only_there.contains(slot)) => {
                self.refuse(lost_slots::refusal(self.machine.slots().is_some()));
            }
            Action::Trace { slots, .. } if self.ahead.has_any(&slots) => {
                self.closed = Some(ahead::IS_AHEAD.into())
            }
            Action::Trace { shard, slots } => self.trace(shard, slots),
            Action::Copy { shard, slots, rewinds, are_new } => {
                super::audit::log_copied(&slots, &rewinds);
                let openings = self.context.cores.openings.get();
                self.wanted.insert(shard, CopyWanted { slots, rewinds, openings, are_new });
                self.prepare_copy(shard);
            }
            Action::CopyMore { shard } => self.read_chunk(shard),
            Action::Read { shard, from, bytes } => self.request_read(shard, from, bytes),
            Action::KeepLog { shard, from } => {
                self.attached.needs[usize::from(shard.0)] = Some(from);
                self.noted_needs = false;
            }
            Action::Close { why } => self.closed = Some(why),
        }
    }

    /// Runs a task until it has its result, or the link ends.
    fn spawn(&self, task: impl Future<Output = TaskResult> + 'static) {
        let result_sender = self.result_sender.clone();
        tokio::task::spawn_local(async move {
            tokio::select! {
                // The link may have ended.
                result = task => drop(result_sender.send(result)),
                () = result_sender.closed() => {}
            }
        });
    }

    /// Has a thread read a shard's log, and answers the state machine.
    fn search(&self, shard: ShardId, read: impl FnOnce(&Path) -> Result<Event, LogError> + Send + 'static) {
        let dir = self.context.cores.node.log_dir(shard);
        let path = dir.clone();
        self.spawn(async move {
            let found = tokio::task::spawn_blocking(move || read(&dir)).await;
            let failed = |error| LogError::Io { doing: "reading", path, source: io::Error::other(error) };
            TaskResult::Searched(shard, found.map_err(failed).flatten())
        });
    }

    fn locate(&self, shard: ShardId) {
        let damaged = self.context.replicas.damaged.borrow()[usize::from(shard.0)].clone();
        let upto = self.context.cores.published_upto(shard);
        self.search(shard, move |dir| {
            Ok(Event::Located { shard, segments: log_reader::index(dir, &damaged, upto)?, upto })
        });
    }

    fn check(&self, shard: ShardId, check: LogCheck) {
        self.search(shard, move |dir| match log_reader::check(dir, check) {
            Err(LogError::Gone(_)) => Ok(Event::Gone { shard }),
            checked => checked.map(|check| Event::Checked { shard, check }),
        });
    }

    fn trace(&self, shard: ShardId, slots: Vec<SlotName>) {
        let upto = self.context.cores.published_upto(shard);
        self.search(shard, move |dir| {
            let histories = log_reader::trace(dir, upto, &slots).unwrap_or_else(|why| {
                tracing::error!(shard = shard.0, why, "searching the log for a replica failed");
                // The replica is then told that no history is known.
                FxHashMap::default()
            });
            Ok(Event::Traced { shard, histories })
        });
    }

    /// Nothing is recovered from a replica in a full sync, so what it has confirmed must be durable here before that.
    fn prepare_copy(&self, shard: ShardId) {
        let cores = self.context.cores.clone();
        self.spawn(async move {
            // A cluster has an election instead.
            if cores.node.cluster.is_none() {
                cores.sync_logs().await;
            }
            TaskResult::MayCopy(shard)
        });
    }

    fn request_read(&mut self, shard: ShardId, from: Lsn, bytes: usize) {
        let at = usize::from(shard.0);
        invariant!(
            self.attached.needs[at].is_some_and(|kept| kept <= from),
            "{from:?} is retained while it is read"
        );
        self.logs.request(shard, (from, self.published[at]), bytes, self.machine.collector(shard));
    }

    /// Sends all that the windows allow, but for what must be read from the disk. Few records are only queued.
    async fn send_records(&mut self) -> Result<(), LinkError> {
        while !self.logs.is_idle() || !self.acknowledgements.is_empty() {
            let (mut events, mut reads) = (std::mem::take(&mut self.acknowledgements), Vec::new());
            for (shard, unsent, end) in self.logs.read().await {
                if knobs::are_on() {
                    self.check_read(shard, &unsent);
                }
                match end {
                    Ok(ReadEnd::UpTo(upto)) => reads.push(Read { shard, unsent, upto }),
                    Ok(ReadEnd::Gone) => self.handle(Event::Gone { shard }),
                    Err(error) => self.cannot_read(shard, &error),
                }
            }
            let read_bytes: u64 = reads.iter().flat_map(|read| &read.unsent).map(Unsent::size_bytes).sum();
            events.extend((!reads.is_empty()).then_some(Event::Reads(reads)));
            if self.must_end() {
                break;
            }
            let bytes = (read_bytes + self.machine.held_bytes()) as usize;
            let (mut machine, mut wire) = (self.machine.lend(), self.wire.lend());
            let short_bytes = self.context.workers.short_job_bytes();
            let job = move || (logs::send(&mut machine, &mut wire, events, short_bytes), machine, wire);
            let left;
            (left, self.machine, self.wire) = self.context.workers.run(bytes, job).await;
            let mut answers = Vec::new();
            left?.into_iter().for_each(|action| self.perform(action, &mut answers));
            answers.into_iter().for_each(|event| self.handle(event));
        }
        Ok(())
    }

    /// Writes as much as the socket takes.
    async fn flush(&mut self) -> Result<(), LinkError> {
        let (bytes, mut wire) = (self.wire.unsent_bytes(), self.wire.lend());
        let result;
        (result, self.wire) = self.context.workers.run(bytes, move || (wire.flush(), wire)).await;
        result
    }

    /// Ends the link. The next link will copy what this one could not read from the log.
    fn cannot_read(&mut self, shard: ShardId, error: &LogError) {
        self.context.cores.leave_segment(shard, error);
        // By name, since the log may move to another disk.
        if let Some(path) = error.unreadable().and_then(Path::file_name).map(Path::new) {
            let known = &mut self.context.replicas.damaged.borrow_mut()[usize::from(shard.0)];
            *known = path.max(known).to_path_buf();
        }
        self.closed = Some(format!("reading the log failed: {error}"));
    }

    fn read_chunk(&mut self, shard: ShardId) {
        let copy = self.copies.get_mut(&shard).expect("chunks are only requested for a copy in progress");
        let mut chunks = copy.chunks.take().expect("only one chunk is requested at a time");
        let not_before = self.copy_not_before;
        self.spawn(async move {
            sleep_until(not_before).await;
            let chunk = chunks.next().await;
            TaskResult::Chunk(shard, chunks, chunk)
        });
    }

    fn task_ended(&mut self, result: TaskResult) {
        match result {
            TaskResult::Searched(_, Ok(event)) => self.handle(event),
            TaskResult::Searched(shard, Err(error)) => self.cannot_read(shard, &error),
            TaskResult::MayCopy(shard) => {
                self.context.cores.ask(self.ticket, shard, Replicate::Lend { hidden: false });
            }
            TaskResult::TriedRewinds(shard, Ok(())) => {
                self.context.cores.ask(self.ticket, shard, Replicate::State)
            }
            TaskResult::TriedRewinds(_, Err(why)) => self.refuse(why),
            TaskResult::Chunk(shard, chunks, chunk) => self.copied(shard, chunks, chunk),
            TaskResult::Committed(ends) => self.wire.queue(&self.first_beat.with_ends(ends)),
            TaskResult::Read(read) => self.logs.note_done(read),
        }
    }

    fn copied(&mut self, shard: ShardId, chunks: Chunks, chunk: Option<Chunk>) {
        let copy = self.copies.get_mut(&shard).expect("chunks only arrive for a copy in progress");
        copy.chunks = Some(chunks);
        match chunk {
            Some(Chunk::Entries { slot: SlotPosition { table, slot, .. }, rows }) => {
                let bytes = rows.plain_bytes();
                copy.unmarked_bytes += bytes;
                let per_second = self.context.cores.config().copy_bytes_per_second;
                if per_second > 0 {
                    let takes = Duration::from_secs_f64(bytes as f64 / per_second as f64);
                    self.copy_not_before = self.copy_not_before.max(Instant::now()) + takes;
                }
                if copy.rewound != Some((table, slot)) {
                    self.note_copied(&set::of([(table, slot)]));
                }
                self.handle(Event::CopyRows { shard, table, slot, rows });
            }
            Some(Chunk::Rewindable(slots)) => {
                let whole = set::without(&copy.with_data, &slots);
                self.note_copied(&whole);
                self.read_chunk(shard);
            }
            Some(Chunk::Keys { slot: SlotPosition { table, slot, .. }, keys }) => {
                copy.rewound = Some((table, slot));
                self.handle(Event::CopyKeys { shard, table, slot, keys });
                self.read_chunk(shard);
            }
            Some(Chunk::Done { whole }) => {
                if whole && !std::mem::replace(&mut copy.counted, true) {
                    self.context.replicas.counts.note_copy(false);
                }
                copy.done += 1;
                let upto = copy.done;
                invariant!(upto <= copy.slots, "a copy of {shard:?} has only the announced slots");
                if copy.unmarked_bytes >= Knob::ReplicaMarkBytes.lower(limits::REPLICA_MARK_BYTES)
                    && upto < copy.slots
                {
                    copy.unmarked_bytes = 0;
                    self.handle(Event::CopyMark { shard, upto });
                }
                self.read_chunk(shard);
            }
            Some(Chunk::Failed(why)) => self.copy_failed(shard, why),
            None => {
                let upto = copy.slots;
                if copy.done < upto {
                    self.closed = Some("a copy ended before it was complete".into());
                    return;
                }
                self.copies.remove(&shard);
                self.handle(Event::CopyMark { shard, upto });
                self.handle(Event::CopyEnd { shard });
            }
        }
    }

    fn answered(&mut self, shard: ShardId, what: Replicated) {
        match what {
            Replicated::State { positions, upto } => {
                self.ahead.note_own(&positions);
                self.handle(Event::State { shard, positions, upto: Lsn(upto) });
            }
            Replicated::Numbers(numbers) => {
                self.handle(Event::Numbers { shard, numbers });
                self.locate(shard);
            }
            Replicated::Lent(snapshot) => self.begin_copy(shard, *snapshot),
            _ => unreachable!("this link asks for nothing else"),
        }
    }

    fn begin_copy(&mut self, shard: ShardId, snapshot: ReplicationSnapshot) {
        let wanted = self.wanted.remove(&shard).expect("the snapshot was requested for a copy");
        let by_keys: FxHashSet<SlotName> = wanted.rewinds.iter().map(|rewind| rewind.slot).collect();
        let node = self.machine.node().expect("a replica that is sent copies has subscribed");
        let (asking, context) = (CopyRequester { shard, node, placed: self.placed }, self.context.clone());
        let log = context.cores.node.log_dir(shard);
        let begun =
            context.replicas.copies.begin(&asking, wanted, snapshot, log, |from| self.log_has(shard, from));
        let StartedCopy { chunks, slots, upto, joined } = match begun {
            Ok(begun) => begun,
            Err(error) => return self.closed = Some(format!("starting a thread for a copy: {error}")),
        };
        invariant!(
            joined || self.attached.needs[usize::from(shard.0)] <= Some(upto.next()),
            "a new snapshot of {shard:?} is not older than the plan"
        );
        let is_full_copy = |at: &SlotPosition| at.index > 0 && !by_keys.contains(&(at.table, at.slot));
        let counted = slots.iter().any(is_full_copy);
        self.note_copied(&set::of(slots.iter().filter(|at| is_full_copy(at)).map(|at| (at.table, at.slot))));
        let with_data = set::of(slots.iter().filter(|at| at.index > 0).map(|at| (at.table, at.slot)));
        if counted {
            context.replicas.counts.note_copy(joined);
        }
        let (chunks, count) = (Some(chunks), slots.len() as u32);
        let copy =
            Copy { chunks, done: 0, slots: count, unmarked_bytes: 0, with_data, rewound: None, counted };
        self.copies.insert(shard, copy);
        self.handle(Event::CopyBegun { shard, slots, upto });
    }

    /// Whether the shard's log can be read from this LSN on.
    fn log_has(&self, shard: ShardId, from: Lsn) -> bool {
        let published = self.context.cores.published_upto(shard);
        let mut log = LogCursor::new(self.context.cores.node.logs[usize::from(shard.0)].clone());
        from > published || matches!(log.read(from, 0, published, |_| {}), Ok(ReadEnd::UpTo(_)))
    }
}
