//! Tests of the replica's state machine, event by event.

use crate::protocol::history::{Diverged, History};
use crate::protocol::position::Position;
use crate::protocol::replica::{Action, Event, Replica, Settings};
use crate::protocol::rewind_keys::Rewind;
use crate::protocol::status::Link;
use crate::protocol::wire::{Identity, Message, Record, Rows, SlotCounts, Subscribe};
use bytes::Bytes;
use haypile_base::limits::REPLICA_MESSAGE_MAX_BYTES;
use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{BodyWriter, Origin};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Entry, Row};
use smallvec::smallvec;

const TERM: u64 = 5 << 20;
const TABLE: TableId = TableId(0);
const STREAM: ShardId = ShardId(0);

struct Bench {
    replica: Replica,
    now_ms: u64,
}

impl Bench {
    fn new() -> Bench {
        let placement = Placement::even(8, 2);
        let settings = Settings {
            own: Identity {
                placement,
                tables: 2,
                crc16: false,
                node: [b'f'; 40],
                slot_counts: SlotCounts::new(),
            },
            slots: None,
            timeout_ms: 1000,
            seed: 7,
        };
        Bench { replica: Replica::new(settings), now_ms: 0 }
    }

    /// A replica with one record of slot 1 that is connected to a primary with one shard and lacks nothing
    /// up to LSN 10.
    fn flowing() -> Bench {
        let mut bench = Bench::new();
        assert_eq!(bench.handle(Event::Start), [Action::AskPositions]);
        bench.connect();
        bench.hear(Message::Welcome { streams: 1, node: [b'p'; 40], time_ms: 0, missing: TableSlots::new() });
        bench.hear(Message::StreamFrom { stream: STREAM, next: Lsn(11) });
        assert_eq!(bench.replica.link(), Link::Connected);
        bench
    }

    /// The positions in its Subscribe message.
    fn connect(&mut self) -> Vec<SlotPosition> {
        let positions = vec![at(1, 1)];
        let ends = vec![(ShardId(0), Lsn(3)), (ShardId(1), Lsn(0))];
        assert_eq!(self.handle(Event::Positions { positions, ends }), [Action::Connect]);
        self.subscribed().positions
    }

    fn subscribed(&mut self) -> Subscribe {
        match &self.handle(Event::Connected)[..] {
            [Action::Send(Message::Subscribe(subscribe))] => subscribe.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.replica.handle(event, &mut actions);
        actions
    }

    fn hear(&mut self, message: Message) -> Vec<Action> {
        self.handle(Event::Received(message))
    }

    /// The acknowledgements that it sends when nothing else is to be done.
    fn acknowledged(&mut self) -> Option<(u64, u64)> {
        let actions = self.handle(Event::Idle);
        match actions[..] {
            [] => None,
            [Action::Send(Message::Ack { applied, durable, .. })] => Some((applied.0, durable.0)),
            _ => panic!("{actions:?}"),
        }
    }

    /// How long it pauses before the next attempt.
    fn pause_ms(&mut self) -> u64 {
        let from = self.now_ms;
        while !self.handle(Event::Tick { now_ms: self.now_ms }).contains(&Action::AskPositions) {
            self.now_ms += 1;
        }
        self.now_ms - from
    }
}

fn at(slot: u16, index: u64) -> SlotPosition {
    SlotPosition { table: TABLE, slot: Slot(slot), index, term: if index > 0 { TERM } else { 0 } }
}

fn record(lsn: u64, slot: u16, index: u64) -> Message {
    let change = Change::Put(Row::string(Bytes::from_static(b"value")));
    let (slot, name) = (Slot(slot), Bytes::from_static(b"name"));
    let effect = Effect { table: TABLE, slot, name: name.into(), change, existed: None };
    let mut body = Vec::new();
    BodyWriter::new(&mut body, Origin::STRING).effect(&effect);
    let touches = smallvec![Touch { table: TABLE, slot, index, term: TERM }];
    Message::Record(Record {
        stream: STREAM,
        lsn: Lsn(lsn),
        parts: smallvec![],
        time_ms: 0,
        touches,
        exact: true,
        body: body.into(),
    })
}

fn applied(shard: u16, lsn: u64, own: u64) -> Event {
    Event::Applied { shard: ShardId(shard), stream: STREAM, lsn: Lsn(lsn), own: Lsn(own) }
}

#[test]
fn what_is_applied_is_acknowledged_up_to_the_first_record_that_is_not() {
    let mut bench = Bench::flowing();
    assert_eq!(bench.acknowledged(), Some((10, 0)), "as far as it was told to have everything");
    bench.hear(record(11, 1, 2));
    bench.hear(record(12, 6, 1));
    bench.hear(record(14, 1, 3));
    bench.handle(applied(1, 12, 1));
    assert_eq!(bench.acknowledged(), None, "another shard has not applied what came first");
    bench.handle(applied(0, 11, 4));
    assert_eq!(bench.acknowledged(), Some((11, 0)), "its last is applied, its next is not");
    bench.handle(applied(0, 14, 5));
    assert_eq!(bench.acknowledged(), Some((14, 0)));
}

#[test]
fn what_belongs_together_is_applied_when_all_of_it_is_here() {
    let mut bench = Bench::flowing();
    bench.acknowledged();
    assert_eq!(bench.hear(Message::Together { begin: true }), []);
    assert_eq!([bench.hear(record(11, 1, 2)), bench.hear(record(12, 6, 1))], [[], []]);
    assert_eq!(bench.acknowledged(), None);
    let actions = bench.hear(Message::Together { begin: false });
    let applied = |action: &Action| match action {
        Action::Apply { shard, portion } => Some((shard.0, portion.lsn, portion.shared)),
        _ => None,
    };
    let applied: Vec<_> = actions.iter().filter_map(applied).collect();
    assert_eq!(applied, [(0, 11, true), (1, 12, true)]);
    // If the link ends in between, nothing has happened.
    bench.hear(Message::Together { begin: true });
    assert_eq!(bench.hear(record(13, 1, 3)), []);
    bench.handle(Event::Lost { why: "cut".into() });
    bench.pause_ms();
    bench.connect();
    bench.hear(Message::Welcome { streams: 1, node: [b'p'; 40], time_ms: 0, missing: TableSlots::new() });
    bench.hear(Message::StreamFrom { stream: STREAM, next: Lsn(11) });
    assert!(matches!(bench.hear(record(11, 1, 2))[..], [Action::Apply { .. }]), "it is sent again");
}

#[test]
fn its_offset_is_that_of_the_last_mark_up_to_which_it_has_everything() {
    let mut bench = Bench::flowing();
    bench.acknowledged();
    assert_eq!(bench.replica.offset(), Some(10));
    [11, 12].into_iter().for_each(|lsn| drop(bench.hear(record(lsn, 1, lsn - 9))));
    for lsn in [11, 12, 13] {
        bench.hear(Message::Mark { published: vec![Lsn(lsn)] });
    }
    assert_eq!(bench.replica.offset(), None);
    bench.handle(applied(0, 12, 5));
    let reached = Action::Send(Message::Reached { marks: 2 });
    assert!(bench.handle(Event::Idle).contains(&reached));
    assert_eq!(bench.replica.offset(), Some(12));
}

#[test]
fn it_has_caught_up_when_it_has_what_the_primary_first_told_of() {
    let mut bench = Bench::flowing();
    let heartbeat = |lsn| Message::Beat { published: vec![Lsn(lsn)], time_ms: 0 };
    bench.acknowledged();
    assert!(!bench.replica.has_caught_up(), "it is connected, and knows nothing of the primary's log");
    bench.hear(heartbeat(12));
    bench.hear(record(11, 1, 2));
    bench.handle(applied(0, 11, 4));
    bench.acknowledged();
    assert!(!bench.replica.has_caught_up());
    bench.hear(record(12, 1, 3));
    bench.handle(applied(0, 12, 5));
    bench.acknowledged();
    bench.hear(heartbeat(99));
    assert!(bench.replica.has_caught_up(), "what came since, it has not confirmed before");
}

#[test]
fn what_was_there_before_is_durable_only_when_the_logs_are() {
    let mut bench = Bench::flowing();
    assert_eq!(bench.acknowledged(), Some((10, 0)));
    bench.handle(Event::Durable { shard: ShardId(0), own: Lsn(2) });
    assert_eq!(bench.acknowledged(), None);
    bench.handle(Event::Durable { shard: ShardId(0), own: Lsn(3) });
    assert_eq!(bench.acknowledged(), Some((10, 10)));
}

#[test]
fn a_gap_is_not_applied_and_its_slot_is_asked_for_whole() {
    let mut bench = Bench::flowing();
    assert_eq!(bench.hear(record(11, 1, 3)), [Action::Disconnect]);
    assert!(bench.replica.last_error().is_some_and(|why| why.contains("slot 1 of table 0")));
    bench.pause_ms();
    assert_eq!(bench.connect(), [at(1, 0)], "at 0: it must be copied");
}

#[test]
fn what_the_primary_has_not_is_kept_before_it_is_asked_for_whole() {
    let mut bench = Bench::flowing();
    let slot = (TABLE, Slot(1));
    let primarys = History { whole: true, ends: Vec::new() };
    let forget = Message::Forget { slots: vec![(slot, primarys.clone())] };
    assert_eq!(bench.hear(forget), [Action::Disconnect]);
    bench.pause_ms();
    let asked = || {
        let ends = vec![(ShardId(0), Lsn(3)), (ShardId(1), Lsn(0))];
        Event::Positions { positions: vec![at(1, 1)], ends }
    };
    let diverged = Diverged { slot, has: Position { index: 1, term: TERM }, primarys };
    let keep = |actions: &[Action]| matches!(actions, [Action::KeepDropped { slots, .. }] if *slots == [diverged.clone()]);
    assert!(keep(&bench.handle(asked())));
    assert_eq!(bench.handle(Event::NotKept { why: "the disk is full".into() }), []);
    assert!(bench.replica.last_error().is_some_and(|why| why.contains("the disk is full")));
    bench.pause_ms();
    assert!(keep(&bench.handle(asked())), "it is tried again, and nothing is forgotten");
    assert_eq!(bench.handle(Event::Kept { rewinds: Vec::new() }), [Action::Connect]);
    let said = bench.handle(Event::Connected);
    let [Action::Send(Message::Subscribe(subscribe))] = &said[..] else { panic!("{said:?}") };
    assert_eq!(subscribe.positions, [at(1, 0)], "at 0: it must be copied");
    bench.handle(Event::Lost { why: "cut".into() });
    bench.pause_ms();
    assert_eq!(bench.handle(asked()), [Action::Connect], "once is enough");
}

/// A replica that asks for only some keys of slot 1; returns its Subscribe message.
fn rewinding() -> (Bench, Subscribe) {
    let mut bench = Bench::flowing();
    let slot = (TABLE, Slot(1));
    bench.hear(Message::Forget { slots: vec![(slot, History { whole: true, ends: Vec::new() })] });
    bench.pause_ms();
    let ends = vec![(ShardId(0), Lsn(3)), (ShardId(1), Lsn(0))];
    bench.handle(Event::Positions { positions: vec![at(1, 1)], ends });
    let rewind = Rewind { slot, fork: Position::default(), keys: vec!["ours".into()] };
    assert_eq!(bench.handle(Event::Kept { rewinds: vec![rewind] }), [Action::Connect]);
    let subscribe = bench.subscribed();
    bench.hear(Message::Welcome { streams: 1, node: [b'p'; 40], time_ms: 0, missing: TableSlots::new() });
    bench.hear(Message::CopyBegin { stream: STREAM, slots: vec![at(1, 7), at(2, 5)] });
    (bench, subscribe)
}

fn keys(slot: u16) -> Message {
    let keys = vec!["ours".into(), "theirs".into()];
    Message::CopyKeys { stream: STREAM, table: TABLE, slot: Slot(slot), keys }
}

fn rows(slot: u16) -> Message {
    let entry = Entry { element: false, key: "theirs".into(), value: "v".into() };
    Message::CopyRows { stream: STREAM, table: TABLE, slot: Slot(slot), rows: Rows::pack(&[entry]) }
}

#[test]
fn a_slot_comes_back_by_its_keys_before_anything_that_follows_is_acknowledged() {
    let (mut bench, subscribe) = rewinding();
    assert_eq!(subscribe.positions, [at(1, 0)]);
    assert_eq!(subscribe.rewinds.len(), 1);
    assert_eq!(bench.hear(keys(1)), []);
    assert_eq!(bench.hear(rows(1)), [], "it is held until it is complete");
    let ack = Message::CopyAck { stream: STREAM, chunks: 1 };
    assert_eq!(bench.handle(Event::Idle), [Action::Send(ack)]);
    let actions = bench.hear(Message::CopyMark { stream: STREAM, upto: 1 });
    let [Action::Rewind { shard: ShardId(0), slots }] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!((slots[0].at, slots[0].keys.len(), slots[0].entries.len()), (at(1, 7), 2, 1));
    assert!(matches!(bench.hear(rows(2))[..], [Action::Copy { .. }]), "the other comes whole");
    bench.handle(Event::Copied { shard: ShardId(0) });
    bench.hear(Message::CopyMark { stream: STREAM, upto: 2 });
    let adopt = Action::Adopt { shard: ShardId(0), slots: vec![at(2, 5)] };
    assert_eq!(bench.hear(Message::CopyEnd { stream: STREAM }), [adopt]);
    bench.hear(Message::StreamFrom { stream: STREAM, next: Lsn(11) });
    bench.handle(Event::Idle);
    bench.handle(Event::Adopted { shard: ShardId(0), own: Lsn(5) });
    assert_eq!(bench.acknowledged(), None, "one of the two is not here yet");
    bench.handle(Event::Rewound { shard: ShardId(0), own: Lsn(4) });
    assert_eq!(bench.acknowledged(), Some((10, 0)));
    assert!(matches!(bench.hear(record(11, 1, 8))[..], [Action::Apply { .. }]), "it goes on from there");
}

#[test]
fn a_slot_that_cannot_come_back_by_its_keys_is_asked_for_whole() {
    let (mut bench, _) = rewinding();
    bench.hear(keys(1));
    bench.hear(Message::CopyMark { stream: STREAM, upto: 1 });
    let not = Event::NotRewound { slot: (TABLE, Slot(1)), why: "too much".into() };
    assert_eq!(bench.handle(not), [Action::Disconnect]);
    bench.pause_ms();
    let ends = vec![(ShardId(0), Lsn(3)), (ShardId(1), Lsn(0))];
    assert_eq!(bench.handle(Event::Positions { positions: vec![at(1, 1)], ends }), [Action::Connect]);
    let subscribe = bench.subscribed();
    assert_eq!((subscribe.positions, subscribe.rewinds), (vec![at(1, 0)], vec![]));
}

#[test]
fn keys_that_were_not_asked_for_or_come_twice_end_the_link() {
    assert_eq!(rewinding().0.hear(keys(2)), [Action::Disconnect]);
    let (mut bench, _) = rewinding();
    bench.hear(keys(1));
    assert_eq!(bench.hear(keys(1)), [Action::Disconnect]);
    let (mut bench, _) = rewinding();
    bench.hear(keys(1));
    bench.hear(Message::CopyMark { stream: STREAM, upto: 1 });
    assert_eq!(bench.hear(rows(1)), [Action::Disconnect], "it is complete");
}

#[test]
fn a_record_that_is_here_already_is_left_out() {
    let mut bench = Bench::flowing();
    assert_eq!(bench.hear(record(11, 1, 1)), []);
    assert_eq!(bench.acknowledged(), Some((11, 0)));
}

#[test]
fn a_primary_that_speaks_out_of_turn_is_left() {
    for message in [
        Message::Alive { blocked: None },
        Message::Upto { stream: ShardId(1), lsn: Lsn(20) },
        Message::Upto { stream: STREAM, lsn: Lsn(9) },
        Message::CopyEnd { stream: STREAM },
        Message::Together { begin: false },
        Message::StreamFrom { stream: STREAM, next: Lsn(11) },
        record(11, 8, 1),
    ] {
        assert_eq!(Bench::flowing().hear(message.clone()), [Action::Disconnect], "{message:?}");
    }
}

#[test]
fn pauses_grow_until_a_link_has_come_to_something() {
    let mut bench = Bench::flowing();
    let mut pauses = Vec::new();
    for _ in 0..8 {
        bench.handle(Event::Lost { why: "cut".into() });
        pauses.push(bench.pause_ms());
        bench.connect();
    }
    assert!((50..=100).contains(&pauses[0]) && (2500..=5000).contains(&pauses[7]), "{pauses:?}");
    bench.hear(Message::Welcome { streams: 1, node: [b'p'; 40], time_ms: 0, missing: TableSlots::new() });
    bench.hear(Message::StreamFrom { stream: STREAM, next: Lsn(11) });
    bench.handle(Event::Lost { why: "cut".into() });
    assert!(bench.pause_ms() <= 100);
}

#[test]
fn a_silent_primary_is_left() {
    let mut bench = Bench::flowing();
    bench.handle(Event::Tick { now_ms: 1000 });
    assert!(bench.handle(Event::Tick { now_ms: 1900 }).iter().all(|action| *action != Action::Disconnect));
    bench.handle(Event::Heard);
    bench.handle(Event::Tick { now_ms: 2000 });
    assert!(!bench.handle(Event::Tick { now_ms: 3000 }).contains(&Action::Disconnect));
    assert!(bench.handle(Event::Tick { now_ms: 3001 }).contains(&Action::Disconnect));
    let mut bench = Bench::flowing();
    bench.replica.set_timeout(500);
    bench.handle(Event::Tick { now_ms: 1000 });
    assert!(bench.handle(Event::Tick { now_ms: 1501 }).contains(&Action::Disconnect), "as it is now");
}

#[test]
fn a_slot_that_cannot_exist_is_not_forgotten() {
    let mut bench = Bench::flowing();
    let slots = vec![((TABLE, Slot(8)), History { whole: true, ends: Vec::new() })];
    assert_eq!(bench.hear(Message::Forget { slots }), [Action::Disconnect]);
    bench.pause_ms();
    assert_eq!(bench.connect(), [at(1, 1)]);
}

#[test]
fn a_record_whose_keys_cannot_be_latched_ends_the_link() {
    let (Message::Record(good), Message::Record(beyond)) = (record(11, 1, 2), record(11, 8, 1)) else {
        panic!("both are records")
    };
    let mut unknown_flag = good.body.to_vec();
    unknown_flag[2] |= 0x80;
    for body in [Bytes::from(unknown_flag), beyond.body] {
        let mut bench = Bench::flowing();
        bench.hear(Message::Together { begin: true });
        assert_eq!(bench.hear(Message::Record(Record { body, ..good.clone() })), [Action::Disconnect]);
    }
}

#[test]
fn the_sum_of_huge_lsns_does_not_overflow() {
    let (mut bench, huge) = (Bench::new(), Lsn(1 << 61));
    bench.handle(Event::Start);
    bench.connect();
    bench.hear(Message::Welcome { streams: 9, node: [b'p'; 40], time_ms: 0, missing: TableSlots::new() });
    for stream in (0..9).map(ShardId) {
        bench.hear(Message::StreamFrom { stream, next: huge.next() });
    }
    bench.hear(Message::EarlyBeat { published: vec![huge; 9] });
    bench.handle(Event::Idle);
    assert_eq!((bench.replica.offset(), bench.replica.published_offset()), (Some(u64::MAX), u64::MAX));
    bench.hear(Message::Mark { published: vec![huge; 9] });
    bench.handle(Event::Idle);
    assert_eq!(bench.replica.offset(), Some(u64::MAX));
}

#[test]
fn a_group_that_is_too_large_to_hold_is_copied_instead() {
    let change = Change::Put(Row::string(vec![7_u8; 60_000]));
    let name = Bytes::from_static(b"name");
    let effect = Effect { table: TABLE, slot: Slot(1), name: name.into(), change, existed: None };
    let mut body = Vec::new();
    BodyWriter::new(&mut body, Origin::STRING).effect(&effect);
    // All records share this body, so the test needs little memory.
    let body = Bytes::from(body);
    let largest = (REPLICA_MESSAGE_MAX_BYTES / body.len()) as u64;
    let large = |number: u64| {
        let Message::Record(small) = record(11 + number, 1, 2 + number) else { panic!("it is a record") };
        Message::Record(Record { body: body.clone(), ..small })
    };
    let mut bench = Bench::flowing();
    bench.hear(Message::Together { begin: true });
    assert!((0..largest).all(|number| bench.hear(large(number)).is_empty()));
    assert_eq!(bench.hear(Message::Together { begin: false }).len() as u64, largest);
    // The next group is counted by itself.
    bench.hear(Message::Together { begin: true });
    let last =
        (0..=2 * largest + 2).find(|number| bench.hear(large(largest + number)) == [Action::Disconnect]);
    assert!(last.is_some_and(|last| last > largest * 3 / 2), "{last:?}");
    bench.pause_ms();
    assert_eq!(bench.connect(), [at(1, 0)]);
}
