//! Simulated environment of both state machines: the local shards of a replica, the network, and a primary's
//! logs and snapshots.

use super::super::model::{Content, Entry as LogRecord, Shard};
use super::{Link, Server, TABLES, TIMEOUT_MS, Task, World};
use crate::protocol::decode::Decoder;
use crate::protocol::encode::Encoder;
use crate::protocol::handshake::Subscriber;
use crate::protocol::position::{Positions, SlotName};
use crate::protocol::primary::{self, Primary, Stage};
use crate::protocol::read::Read;
use crate::protocol::replica;
use crate::protocol::rewind_keys::{DifferingKeys, Rewind};
use crate::protocol::wire::{Identity, Message, Rows, SlotCounts};
use bytes::Bytes;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::Entry;
use haypile_storage::store::effects::Origin;
use rand::RngExt;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

impl World {
    // Performs the actions of a replica.

    pub(super) fn handle_event(&mut self, at: usize, event: replica::Event) {
        let mut actions = Vec::new();
        self.nodes[at].machine.handle(event, &mut actions);
        for action in actions {
            self.replica_does(at, action);
        }
    }

    fn replica_does(&mut self, at: usize, action: replica::Action) {
        use crate::protocol::replica::Action;
        let now_ms = self.now_ms;
        let delay = self.rng.random_range(1..30);
        let node = &mut self.nodes[at];
        match action {
            Action::AskPositions => {
                node.ticket += 1;
                node.asked = Some((node.shards.len(), Vec::new(), Vec::new()));
                let ticket = node.ticket;
                node.tasks.iter_mut().for_each(|tasks| tasks.push_back(Task::State(ticket)));
            }
            Action::KeepDropped { slots, ends } => {
                self.nodes[at].tasks[0].push_back(Task::KeepDropped(slots, ends));
            }
            Action::Connect => {
                let id = self.next_link;
                self.next_link += 1;
                node.link = Some(id);
                (node.encoder, node.decoder) = (Encoder::default(), Decoder::new(1 << 20));
                let primary = node.primary_node.unwrap();
                let (to_primary, to_replica) = (VecDeque::new(), VecDeque::new());
                self.links.push(Link {
                    id,
                    replica: at,
                    primary,
                    opened: false,
                    opens_at_ms: now_ms + delay,
                    cut: false,
                    closed: false,
                    to_primary,
                    to_replica,
                    server: None,
                    together: false,
                });
            }
            Action::Send(message) => {
                node.encoder.push(&message);
                let bytes = node.encoder.take();
                let link = node.link;
                if let Some(link) = self.links.iter_mut().find(|of| Some(of.id) == link) {
                    link.to_primary.extend(bytes.into_iter().map(|bytes| (now_ms + delay, bytes)));
                }
            }
            Action::Apply { shard, portion } => node.task(shard, Task::Apply(portion)),
            Action::ApplyRun { shard, run } => {
                self.runs_applied += 1;
                run.batches().unwrap().into_iter().for_each(|batch| node.task(shard, Task::Apply(batch)));
            }
            Action::Copy { shard, table, slot, entries } => {
                node.task(shard, Task::Copy((table, slot), entries))
            }
            Action::Adopt { shard, slots } => node.task(shard, Task::Adopt(slots)),
            Action::Rewind { shard, slots } => node.task(shard, Task::Rewind(slots)),
            Action::Disconnect => {
                let link = node.link.take();
                if let Some(link) = self.links.iter_mut().find(|of| Some(of.id) == link) {
                    link.cut = true;
                }
            }
        }
    }

    /// The local shards process some of their requests.
    pub(super) fn local(&mut self, at: usize) {
        for shard in 0..self.nodes[at].shards.len() {
            while self.chance(self.weather.pace) {
                let Some(task) = self.nodes[at].tasks[shard].pop_front() else { break };
                self.do_task(at, ShardId(shard as u16), task);
            }
        }
        self.handle_event(at, replica::Event::Idle);
    }

    pub(super) fn do_task(&mut self, at: usize, id: ShardId, task: Task) {
        let (now, always) = (self.now_ms, self.weather.always);
        let node = &mut self.nodes[at];
        let shard = &mut node.shards[usize::from(id.0)];
        let (event, own) = match task {
            Task::State(ticket) => {
                shard.staged.clear();
                // Answers to earlier actions must not reach the next connection.
                node.unreplicable.retain(|(of, ..)| *of != id);
                if ticket != node.ticket {
                    return;
                }
                let Some((waiting, positions, ends)) = &mut node.asked else { return };
                *waiting -= 1;
                positions.extend(shard.positions());
                ends.push((id, shard.last));
                if *waiting == 0
                    && let Some((_, positions, ends)) = node.asked.take()
                {
                    self.handle_event(at, replica::Event::Positions { positions, ends });
                }
                return;
            }
            Task::KeepDropped(slots, ends) => {
                let event = self.keep_dropped(at, slots, &ends);
                return self.handle_event(at, event);
            }
            Task::Apply(portion) => {
                let (stream, lsn) = (portion.stream, Lsn(portion.lsn));
                match shard.apply(portion, now) {
                    Ok(own) => {
                        self.check_print(at, id);
                        (replica::Event::Applied { shard: id, stream, lsn, own }, own)
                    }
                    Err(why) => panic!("node {at} refuses a record: {why}"),
                }
            }
            Task::Copy(slot, entries) => {
                let content: &mut Content = shard.staged.entry(slot).or_default();
                content.extend(entries.into_iter().map(|entry| (entry.key, entry.value)));
                (replica::Event::Copied { shard: id }, Lsn::ZERO)
            }
            Task::Rewind(slots) if self.rng.random_bool(0.03) => {
                let at_slot = slots[0].at;
                let (slot, why) = ((at_slot.table, at_slot.slot), "it is too large".into());
                // Requests behind this one wait until it is done.
                let asked = |task: &Task| matches!(task, Task::State(_) | Task::KeepDropped(..));
                self.nodes[at].tasks[usize::from(id.0)].retain(asked);
                return self.handle_event(at, replica::Event::NotRewound { slot, why });
            }
            Task::Rewind(slots) => {
                self.rewound += slots.len() as u64;
                self.keys += slots.iter().map(|rewound| rewound.keys.len() as u64).sum::<u64>();
                for rewound in slots {
                    self.nodes[at].shards[usize::from(id.0)].rewind(rewound, now);
                    self.check_print(at, id);
                }
                let own = self.nodes[at].shards[usize::from(id.0)].last;
                (replica::Event::Rewound { shard: id, own }, own)
            }
            Task::Adopt(slots) => {
                let own = shard.adopt(slots, now);
                self.check_print(at, id);
                (replica::Event::Adopted { shard: id, own }, own)
            }
        };
        let node = &mut self.nodes[at];
        if always && own > node.shards[usize::from(id.0)].durable {
            node.unreplicable.push((id, event, own, node.ticket));
        } else {
            self.handle_event(at, event);
        }
    }

    /// Checks that the slots touched by the last record have the same content as on other nodes at the same
    /// position.
    fn check_print(&self, at: usize, id: ShardId) {
        let shard = &self.nodes[at].shards[usize::from(id.0)];
        for (slot, position) in &shard.log.last().unwrap().after {
            let expected = self.oracle.get(&(*slot, position.term, position.index));
            let print = (position.index > 0).then(|| shard.get(*slot).print());
            assert_eq!(print.as_ref(), expected, "node {at}, {slot:?} at {position:?}");
        }
    }

    // Simulates the network and performs the actions of a primary.

    pub(super) fn carry(&mut self, id: u64) {
        let Some(at) = self.links.iter().position(|link| link.id == id) else { return };
        let (replica, primary) = (self.links[at].replica, self.links[at].primary);
        if self.is_parted(replica, primary) {
            return;
        }
        if self.links[at].cut {
            // Some of the bytes in transit may still arrive. Then each end notices that the connection is
            // cut.
            if self.nodes[replica].link == Some(id) {
                if self.chance(300) {
                    self.deliver(id, false);
                }
                if self.nodes[replica].link == Some(id) {
                    self.nodes[replica].link = None;
                    self.handle_event(replica, replica::Event::Lost { why: "cut".into() });
                }
            }
            if self.chance(200)
                && let Some(link) = self.links.iter_mut().find(|link| link.id == id)
            {
                link.server = None;
            }
            return;
        }
        if !self.links[at].opened {
            if self.now_ms < self.links[at].opens_at_ms || self.nodes[replica].link != Some(id) {
                return;
            }
            let serves = self.head == primary || self.power.from == Some(primary);
            if !self.nodes[primary].up || !serves {
                self.links[at].cut = true;
                return;
            }
            self.links[at].opened = true;
            self.links[at].server = Some(self.server(primary));
            return self.handle_event(replica, replica::Event::Connected);
        }
        while self.chance(self.weather.pace) && self.deliver(id, true) {}
        while self.chance(self.weather.pace) && self.deliver(id, false) {}
        self.serve(id);
        if let Some(link) = self.link(id) {
            link.cut |= link.closed && link.to_replica.is_empty();
        }
    }

    fn server(&self, primary: usize) -> Server {
        let settings = primary::Settings {
            peer: Subscriber::Node { port: 0 },
            own: Identity {
                placement: self.nodes[primary].placement.clone(),
                tables: TABLES,
                crc16: false,
                node: [b'0' + primary as u8; 40],
                slot_counts: SlotCounts::new(),
            },
            offers: None,
            is_incomplete: false,
            takes_together: true,
            window_bytes: self.weather.window_bytes,
            message_max_bytes: self.weather.message_max_bytes,
            timeout_ms: TIMEOUT_MS,
        };
        let mut machine = Primary::new(settings, self.now_ms);
        // Some replicas are of an earlier release.
        if self.weather.message_max_bytes == usize::MAX && !self.now_ms.is_multiple_of(4) {
            machine.send_runs();
        }
        Server {
            machine,
            encoder: Encoder::default(),
            decoder: Decoder::new(1 << 20),
            questions: VecDeque::new(),
            copies: FxHashMap::default(),
            claims: Positions::default(),
            wants: Vec::new(),
        }
    }

    fn link(&mut self, id: u64) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.id == id)
    }

    /// Delivers some of the bytes in transit. False if there are none.
    fn deliver(&mut self, id: u64, to_primary: bool) -> bool {
        let (now_ms, cut) = (self.now_ms, self.rng.random_range(1..200usize));
        let Some(link) = self.link(id) else { return false };
        let pipe = if to_primary { &mut link.to_primary } else { &mut link.to_replica };
        let Some((due_ms, bytes)) = pipe.front_mut().filter(|(due_ms, _)| *due_ms <= now_ms) else {
            return false;
        };
        let piece = bytes.split_to(cut.min(bytes.len()));
        if bytes.is_empty() {
            pipe.pop_front();
        } else {
            *due_ms = now_ms;
        }
        let replica = link.replica;
        if to_primary {
            let Some(server) = &mut link.server else { return true };
            server.decoder.feed(&piece);
            while let Some(message) = self
                .link(id)
                .and_then(|link| link.server.as_mut())
                .and_then(|server| server.decoder.next_message().unwrap())
            {
                self.heard_from_replica(id, message);
            }
        } else {
            self.nodes[replica].decoder.feed(&piece);
            while self.nodes[replica].link == Some(id)
                && let Some(message) = self.nodes[replica].decoder.next_message().unwrap()
            {
                self.handle_event(replica, replica::Event::Received(message));
            }
        }
        true
    }

    fn heard_from_replica(&mut self, id: u64, message: Message) {
        let link = self.link(id).unwrap();
        let (replica, primary) = (link.replica, link.primary);
        let server = link.server.as_mut().unwrap();
        if let Message::Subscribe(subscribe) = &message {
            server.claims = subscribe.positions.iter().copied().collect();
            let wanted = subscribe.positions.iter().filter(|at| at.index == 0);
            server.wants = wanted.map(|at| (at.table, at.slot)).collect();
        }
        self.tell_primary(id, primary::Event::Received(message));
        let (shards, head) = (self.nodes[primary].placement.shards(), self.head);
        let server = self.link(id).and_then(|link| link.server.as_ref()).filter(|_| primary == head);
        let Some(server) = server else { return };
        if server.machine.stage() == Stage::Online {
            self.power.joined.insert(replica);
        }
        let Some(server) = self.link(id).and_then(|link| link.server.as_ref()) else { return };
        let applied: Vec<_> = shards.map(|shard| (shard, server.machine.lag(shard).applied)).collect();
        for (shard, applied) in applied {
            let before = self.acknowledged.entry((replica, shard)).or_default();
            *before = applied.max(*before);
        }
    }

    fn tell_primary(&mut self, id: u64, event: primary::Event) {
        let mut actions = Vec::new();
        let Some(server) = self.link(id).and_then(|link| link.server.as_mut()) else { return };
        server.machine.handle(event, &mut actions);
        for action in actions {
            self.primary_does(id, action);
        }
    }

    fn primary_does(&mut self, id: u64, action: primary::Action) {
        use crate::protocol::primary::Action;
        let (now_ms, delay) = (self.now_ms, self.rng.random_range(1..30));
        match &action {
            Action::Send(Message::Forget { slots }) => {
                self.forgotten += slots.len() as u64;
                for (slot, _) in slots.clone() {
                    self.check_needless(id, slot, "forgotten");
                }
            }
            Action::Copy { slots, .. } => {
                self.slots_copied += slots.len() as u64;
                for slot in slots.clone() {
                    self.check_needless(id, slot, "copied");
                }
            }
            Action::Send(Message::Record(record)) if self.power.from.is_none() => {
                self.records_sent += 1;
                let Link { replica, together, .. } = *self.link(id).unwrap();
                if !together {
                    self.note_sent(replica, record);
                }
            }
            Action::Send(Message::Run(run)) if self.power.from.is_none() => {
                self.records_sent += run.batches().unwrap().len() as u64;
            }
            Action::Send(Message::Together { begin }) => {
                self.transactions.together += u64::from(*begin);
                self.link(id).unwrap().together = *begin;
            }
            _ => {}
        }
        let link = self.link(id).unwrap();
        let Some(server) = &mut link.server else { return };
        match action {
            Action::Send(message) => {
                server.encoder.push(&message);
                let bytes = server.encoder.take();
                link.to_replica.extend(bytes.into_iter().map(|bytes| (now_ms + delay, bytes)));
            }
            Action::KeepLog { .. } => {}
            Action::Close { .. } => (link.closed, link.server) = (true, None),
            question => server.questions.push_back(question),
        }
    }

    /// Checks that a slot which the log could continue is not copied.
    fn check_needless(&self, id: u64, slot: SlotName, what: &str) {
        let link = self.links.iter().find(|link| link.id == id).unwrap();
        let server = link.server.as_ref().unwrap();
        let has = server.claims.get(slot);
        let node = &self.nodes[link.primary];
        let shard = &node.shards[usize::from(node.placement.shard_of(slot.1).0)];
        let copied = |entry: &&LogRecord| entry.logged.body[1] == Origin::COPY.0;
        let adopted =
            shard.log.iter().filter(copied).any(|entry| entry.after.iter().any(|(of, _)| *of == slot));
        let may_be_long = self.weather.message_max_bytes < usize::MAX;
        if has.index == 0 || adopted || may_be_long || server.wants.contains(&slot) {
            return;
        }
        let mut positions = shard.log.iter().flat_map(|entry| &entry.after).filter(|(of, _)| *of == slot);
        let here = positions.any(|(_, position)| *position == has);
        assert!(!here, "{slot:?} is {what} by node {} though it holds {has:?}", link.primary);
    }

    /// Answers some of the requests of the primary's state machine.
    fn serve(&mut self, id: u64) {
        let (now_ms, always) = (self.now_ms, self.weather.always);
        let Some(primary) = self.link(id).map(|link| link.primary) else { return };
        if !self.nodes[primary].up {
            return;
        }
        for at in 0..self.nodes[primary].shards.len() {
            let shard = &self.nodes[primary].shards[at];
            let lsn = if always { shard.durable } else { shard.last };
            self.tell_primary(id, primary::Event::Published { shard: ShardId(at as u16), lsn });
        }
        self.tell_primary(id, primary::Event::AllPublished);
        while self.chance(self.weather.pace) {
            let Some(link) = self.link(id) else { return };
            let Some(question) = link.server.as_mut().and_then(|server| server.questions.pop_front()) else {
                break;
            };
            for event in self.answer(id, primary, question) {
                self.tell_primary(id, event);
            }
        }
        self.tell_primary(id, primary::Event::Tick { now_ms });
    }

    fn answer(&mut self, id: u64, primary: usize, question: primary::Action) -> Vec<primary::Event> {
        use crate::protocol::primary::{Action, Event};
        let always = self.weather.always;
        let published = |shard: &Shard| if always { shard.durable } else { shard.last };
        let count = self.rng.random_range(1..8);
        match question {
            Action::AskState { shard } => {
                let of = self.shard(primary, shard);
                vec![Event::State { shard, positions: of.positions(), upto: of.last }]
            }
            Action::Locate { shard } => {
                let of = self.shard(primary, shard);
                let upto = published(of);
                vec![Event::Located { shard, segments: of.index(upto), upto }]
            }
            Action::Check { shard, mut check } => {
                let of = self.shard(primary, shard);
                if check.from < of.first() {
                    return vec![Event::Gone { shard }];
                }
                let wanted = check.from..=check.upto;
                for record in of.log.iter().map(|entry| &entry.logged).filter(|of| wanted.contains(&of.lsn)) {
                    check.note(record.lsn, &record.touches, &record.body);
                }
                vec![Event::Checked { shard, check }]
            }
            Action::Trace { shard, slots } => {
                let of = self.shard(primary, shard);
                let upto = published(of);
                vec![Event::Traced { shard, histories: of.trace(upto, &slots) }]
            }
            Action::Copy { shard, slots, rewinds, are_new } => {
                let replica = self.link(id).unwrap().replica;
                self.transactions.tear(replica);
                let of = self.snapshot(id, primary, shard, are_new);
                let (begun, rest) = copy(&of, &slots, rewinds);
                self.link(id).and_then(|link| link.server.as_mut()).unwrap().copies.insert(shard, rest);
                vec![begun]
            }
            Action::CopyMore { shard } => {
                let copies = &mut self.link(id).and_then(|link| link.server.as_mut()).unwrap().copies;
                let rest = copies.get_mut(&shard).unwrap();
                let mut events = Vec::new();
                while let Some(event) = rest.pop_front() {
                    let last = !matches!(event, Event::CopyMark { .. } | Event::CopyKeys { .. });
                    events.push(event);
                    if last {
                        break;
                    }
                }
                events
            }
            Action::Read { shard, from, .. } => {
                let of = self.shard(primary, shard);
                if from < of.first() {
                    return vec![Event::Gone { shard }];
                }
                let upto = published(of);
                let ready =
                    of.log.iter().filter(|entry| entry.logged.lsn >= from && entry.logged.lsn <= upto);
                let records: Vec<_> = ready.take(count).map(|entry| entry.logged.clone()).collect();
                let end = if records.len() < count { upto } else { records[count - 1].lsn };
                if self.chance(800) {
                    let server = self.link(id).and_then(|link| link.server.as_ref()).unwrap();
                    let mut collector = server.machine.collector(shard);
                    for of in &records {
                        collector.push((of.lsn, &of.touches, of.txn.as_ref()), &of.body, || of.clone());
                    }
                    return vec![Event::Reads(vec![Read { shard, unsent: collector.finish(), upto: end }])];
                }
                let read = records.into_iter().map(|record| Event::Read { shard, records: vec![record] });
                read.chain([Event::ReadUpTo { shard, lsn: end }]).collect()
            }
            other => unreachable!("{other:?} is no question"),
        }
    }

    /// The snapshot for a copy: the shard's current state, or its state when another replica's copy began.
    fn snapshot(&mut self, id: u64, primary: usize, shard: ShardId, are_new: bool) -> Shard {
        let (replica, joins) = (self.link(id).unwrap().replica, are_new && self.chance(700));
        let now = self.shard(primary, shard).clone();
        if let Some((old, replicas)) = self.snapshots.get_mut(&(primary, shard))
            && joins
            && !replicas.contains(&replica)
            && now.first() <= old.last.next()
        {
            replicas.push(replica);
            self.joined += u64::from(old.last < now.last);
            return old.clone();
        }
        self.snapshots.insert((primary, shard), (now.clone(), vec![replica]));
        now
    }
}

/// A snapshot of some slots, as events.
fn copy(
    shard: &Shard,
    slots: &[SlotName],
    rewinds: Vec<Rewind>,
) -> (primary::Event, VecDeque<primary::Event>) {
    use crate::protocol::primary::Event;
    let mut branches = DifferingKeys::new(rewinds);
    for entry in &shard.log {
        branches.note_record(&entry.logged.touches, &entry.logged.body, entry.is_copy());
    }
    let mut keys = branches.find();
    let id = shard.id;
    let mut rest = VecDeque::new();
    let mut begun = Vec::new();
    for (at, slot) in slots.iter().enumerate() {
        let data = shard.get(*slot);
        let (table, number) = *slot;
        begun.push(SlotPosition { table, slot: number, index: data.index, term: data.term });
        let keys = keys.remove(slot).filter(|_| data.index > 0);
        if let Some(keys) = keys.clone() {
            rest.push_back(Event::CopyKeys { shard: id, table, slot: number, keys });
        }
        let comes = |key: &Bytes| keys.as_ref().is_none_or(|keys| keys.contains(key));
        for (key, value) in data.content.into_iter().filter(|(key, _)| comes(key)) {
            let entries = vec![Entry { element: false, key, value }];
            rest.push_back(Event::CopyRows { shard: id, table, slot: number, rows: Rows::pack(&entries) });
        }
        rest.push_back(Event::CopyMark { shard: id, upto: at as u32 + 1 });
    }
    rest.push_back(Event::CopyEnd { shard: id });
    (Event::CopyBegun { shard: id, slots: begun, upto: shard.last }, rest)
}
