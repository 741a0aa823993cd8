//! Tests of the primary's state machine for one replica, event by event.

use crate::protocol::handshake::{CaptureMode, Subscriber};
use crate::protocol::history::History;
use crate::protocol::position::Position;
use crate::protocol::primary::{
    Action, Event, LogRecord, Primary, SegmentIndex, SegmentSlot, Settings, Stage,
};
use crate::protocol::wire::{Identity, Message, SlotCounts, Subscribe};
use bytes::Bytes;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_storage::binlog::{Lsn, Participant, Touch, Txn};
use haypile_storage::store::effects::Origin;
use rustc_hash::FxHashMap;
use smallvec::smallvec;

const SLOTS: u16 = 8;
const TERM: u64 = 5 << TERM_CHANCE_BITS;
const TABLE: TableId = TableId(0);

struct Bench {
    primary: Primary,
    actions: Vec<Action>,
}

fn bench_settings() -> Settings {
    let placement = Placement::even(SLOTS, 1);
    Settings {
        own: Identity {
            placement,
            tables: 2,
            crc16: false,
            node: [b'a'; 40],
            slot_counts: SlotCounts::new(),
        },
        offers: None,
        peer: Subscriber::Node { port: 1 },
        is_incomplete: false,
        takes_together: false,
        window_bytes: 1 << 20,
        message_max_bytes: 1 << 20,
        timeout_ms: 1000,
    }
}

/// The Subscribe message of a replica with the same settings.
fn wanting(slots: Option<TableSlots>, positions: Vec<SlotPosition>) -> Subscribe {
    Subscribe {
        tables: 2,
        slots_per_table: SLOTS,
        crc16: false,
        node: [b'b'; 40],
        slot_counts: SlotCounts::new(),
        slots,
        positions,
        rewinds: vec![],
    }
}

impl Bench {
    fn new(shards: u16, window_bytes: u64) -> Bench {
        Bench::of(Subscriber::Node { port: 1 }, false, shards, window_bytes)
    }

    fn of(peer: Subscriber, takes_together: bool, shards: u16, window_bytes: u64) -> Bench {
        let placement = Placement::even(SLOTS, shards);
        let own = Identity { placement, ..bench_settings().own };
        let settings = Settings { own, peer, takes_together, window_bytes, ..bench_settings() };
        Bench { primary: Primary::new(settings, 0), actions: Vec::new() }
    }

    fn handle(&mut self, event: Event) -> Vec<Action> {
        self.primary.handle(event, &mut self.actions);
        std::mem::take(&mut self.actions)
    }

    fn subscribe(&mut self, positions: Vec<SlotPosition>) -> Vec<Action> {
        self.subscribe_to(None, positions)
    }

    fn subscribe_to(&mut self, slots: Option<TableSlots>, positions: Vec<SlotPosition>) -> Vec<Action> {
        self.handle(Event::Received(Message::Subscribe(wanting(slots, positions))))
    }

    /// The replica and all shards have these positions, and the logs are published up to these LSNs.
    fn flowing(shards: u16, window_bytes: u64, upto: u64) -> Bench {
        Bench::flowing_to(false, shards, window_bytes, upto)
    }

    fn flowing_to(takes_together: bool, shards: u16, window_bytes: u64, upto: u64) -> Bench {
        let mut bench = Bench::of(Subscriber::Node { port: 1 }, takes_together, shards, window_bytes);
        bench.subscribe(Vec::new());
        for shard in (0..shards).map(ShardId) {
            let upto = Lsn(upto);
            bench.handle(Event::Published { shard, lsn: upto });
            bench.handle(Event::State { shard, positions: Vec::new(), upto });
            bench.handle(Event::Located { shard, segments: Vec::new(), upto });
        }
        assert_eq!(bench.primary.stage(), Stage::Online);
        bench
    }

    /// Answers the `Check` among these actions with a log that has these records.
    fn check(&mut self, actions: Vec<Action>, log: &[LogRecord]) -> Vec<Action> {
        let Some(Action::Check { shard, mut check }) = actions.into_iter().last() else { panic!("no check") };
        log.iter().for_each(|record| check.note(record.lsn, &record.touches, &record.body));
        self.handle(Event::Checked { shard, check })
    }

    fn ack(&mut self, stream: u16, applied: u64) -> Vec<Action> {
        let (applied, durable) = (Lsn(applied), Lsn(applied));
        self.handle(Event::Received(Message::Ack { stream: ShardId(stream), applied, durable }))
    }
}

fn at(slot: u16, index: u64, term: u64) -> SlotPosition {
    SlotPosition { table: TABLE, slot: Slot(slot), index, term }
}

fn logged(lsn: u64, slot: u16, index: u64, term: u64, bytes: usize) -> LogRecord {
    let touches = smallvec![Touch { table: TABLE, slot: Slot(slot), index, term }];
    let body = Bytes::from(vec![1; bytes.max(2)]);
    LogRecord { lsn: Lsn(lsn), time_ms: 0, touches, txn: None, body }
}

fn sent(actions: &[Action]) -> Vec<u64> {
    let lsn = |action: &Action| match action {
        Action::Send(Message::Record(record)) => Some(record.lsn.0),
        _ => None,
    };
    actions.iter().filter_map(lsn).collect()
}

fn is_closed(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Close { .. }))
}

#[test]
fn a_participant_record_is_not_sent_before_its_commit_record() {
    let mut bench = Bench::flowing(2, 1 << 20, 10);
    let part = Txn::Part { home: ShardId(0), home_lsn: Lsn(12), number: 1 };
    let record = LogRecord { txn: Some(part), ..logged(11, 6, 1, TERM, 9) };
    assert!(sent(&bench.handle(Event::Read { shard: ShardId(1), records: vec![record] })).is_empty());
    let after = logged(12, 7, 1, TERM, 9);
    assert!(
        sent(&bench.handle(Event::Read { shard: ShardId(1), records: vec![after] })).is_empty(),
        "it stays in order"
    );
    let other = logged(11, 1, 1, TERM, 9);
    assert_eq!(sent(&bench.handle(Event::Read { shard: ShardId(0), records: vec![other] })), [11]);
    let participants = vec![Participant { shard: ShardId(1), number: 1, after: Lsn(0) }];
    let commit = LogRecord { txn: Some(Txn::Whole { participants }), ..logged(12, 1, 2, TERM, 9) };
    let actions = bench.handle(Event::Read { shard: ShardId(0), records: vec![commit] });
    assert_eq!(sent(&actions), [12, 11, 12], "the commit record, then what waited for it");
    let Some(Action::Send(Message::Record(record))) = actions.first() else { panic!("a record") };
    assert!(!record.exact, "a commit record says what other shards do");
}

fn commit_record(lsn: u64, slot: u16, part: u16, after: u64) -> LogRecord {
    let participants = vec![Participant { shard: ShardId(part), number: 1, after: Lsn(after) }];
    LogRecord { txn: Some(Txn::Whole { participants }), ..logged(lsn, slot, 1, TERM, 9) }
}

fn participant_record(lsn: u64, slot: u16, home: u16, home_lsn: u64) -> LogRecord {
    let txn = Txn::Part { home: ShardId(home), home_lsn: Lsn(home_lsn), number: 1 };
    LogRecord { txn: Some(txn), ..logged(lsn, slot, 1, TERM, 9) }
}

/// The replica follows only the participant's slot, which has no patch. But the commit record would be sent for it.
#[test]
fn a_commit_record_with_patches_is_not_sent_to_a_replica_that_cannot_read_it() {
    [Origin::TRANSACTION, Origin::LARGE_VALUE].into_iter().for_each(assert_only_whole_values_are_sent);
}

fn assert_only_whole_values_are_sent(origin: Origin) {
    let mut bench = Bench::new(2, 1 << 20);
    bench.primary.send_no_patches();
    bench.subscribe_to(Some(TableSlots::from([(TABLE, [Slot(6)].into_iter().collect())])), Vec::new());
    for shard in [0, 1].map(ShardId) {
        let upto = Lsn(10);
        bench.handle(Event::Published { shard, lsn: upto });
        bench.handle(Event::State { shard, positions: Vec::new(), upto });
        bench.handle(Event::Located { shard, segments: Vec::new(), upto });
    }
    let mut transaction = |index: u64, format: u8| {
        let lsn = 10 + index;
        let commit = LogRecord { body: vec![format, origin.0].into(), ..commit_record(lsn, 1, 1, lsn - 1) };
        let part =
            LogRecord { txn: participant_record(lsn, 6, 0, lsn).txn, ..logged(lsn, 6, index, TERM, 9) };
        let mut actions = bench.handle(Event::Read { shard: ShardId(1), records: vec![part] });
        actions.extend(bench.handle(Event::Read { shard: ShardId(0), records: vec![commit] }));
        sent(&actions)
    };
    assert_eq!(transaction(1, 1), [11]);
    assert_eq!(transaction(2, 2), [0; 0]);
}

/// Three commands, each on two shards, stand in the logs so that each would have to be sent before the next.
#[test]
fn commands_that_wait_for_each_other_are_sent_whole() {
    let mut bench = Bench::flowing(3, 1 << 20, 10);
    let placement = Placement::even(SLOTS, 3);
    let slots = |shard| -> Vec<u16> {
        (0..SLOTS).filter(|slot| placement.shard_of(Slot(*slot)) == ShardId(shard)).collect()
    };
    let [a, b, c, d, e, f] =
        [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1)].map(|(shard, at)| slots(shard)[at]);
    let logs = [
        vec![commit_record(11, a, 1, 10), commit_record(12, b, 2, 10)],
        vec![commit_record(11, c, 2, 10), participant_record(12, d, 0, 11)],
        vec![participant_record(11, e, 0, 12), participant_record(12, f, 1, 11)],
    ];
    let mut all = Vec::new();
    for (shard, records) in (0..).map(ShardId).zip(logs) {
        all.extend(bench.handle(Event::Read { shard, records }));
        all.extend(bench.handle(Event::ReadUpTo { shard, lsn: Lsn(12) }));
    }
    let slots = all.iter().filter_map(|action| match action {
        Action::Send(Message::Record(record)) => {
            Some(record.touches.iter().map(|touch| touch.slot.0).collect())
        }
        _ => None,
    });
    let mut slots: Vec<Vec<u16>> = slots.collect();
    slots.iter_mut().for_each(|slots| slots.sort_unstable());
    slots.sort_unstable();
    let mut right = [vec![a, d], vec![b, e], vec![c, f]];
    right.iter_mut().for_each(|slots| slots.sort_unstable());
    right.sort_unstable();
    assert_eq!(slots, right);
    // The replica does not know that participant records of streams 1 and 2 came with other records.
    bench.ack(1, 12);
    bench.ack(2, 12);
    let applied = |bench: &Bench, shard| bench.primary.lag(ShardId(shard)).applied.0;
    assert!(applied(&bench, 1) < 12 || applied(&bench, 2) < 12);
    bench.ack(0, 12);
    assert_eq!([0, 1, 2].map(|shard| applied(&bench, shard)), [12; 3]);
}

/// As above, but in the same slots, so that no participant record can be sent out of order.
#[test]
fn commands_that_wait_for_each_other_in_the_same_slots_are_sent_together() {
    let second = |mut record: LogRecord| {
        record.touches[0].index = 2;
        record
    };
    // Slots 0 to 2 are on shard 0, the next three on shard 1.
    let logs = || {
        [
            vec![commit_record(11, 0, 1, 10), second(commit_record(12, 0, 2, 10)), logged(13, 0, 3, TERM, 9)],
            vec![
                commit_record(11, 3, 2, 10),
                second(participant_record(12, 3, 0, 11)),
                logged(13, 3, 3, TERM, 9),
            ],
            vec![
                participant_record(11, 6, 0, 12),
                second(participant_record(12, 6, 1, 11)),
                logged(13, 6, 3, TERM, 9),
            ],
        ]
    };
    for window_bytes in [1 << 20, 1] {
        let mut bench = Bench::flowing_to(true, 3, window_bytes, 10);
        let mut said = Vec::new();
        for (shard, records) in (0..).map(ShardId).zip(logs()) {
            said.extend(bench.handle(Event::Read { shard, records }));
            said.extend(bench.handle(Event::ReadUpTo { shard, lsn: Lsn(13) }));
        }
        let place = |what: &dyn Fn(&Message) -> bool| {
            let is_it = |action: &Action| matches!(action, Action::Send(message) if what(message));
            said.iter().enumerate().filter(|(_, action)| is_it(action)).map(|(at, _)| at).collect::<Vec<_>>()
        };
        let begins = place(&|message| *message == Message::Together { begin: true });
        let ends = place(&|message| *message == Message::Together { begin: false });
        let of_commands = place(&|message| matches!(message, Message::Record(of) if of.lsn < Lsn(13)));
        let (&[begin], &[end]) = (&begins[..], &ends[..]) else { panic!("{said:?}") };
        assert!(of_commands.iter().all(|at| (begin..end).contains(at)), "{said:?}");
        assert_eq!(
            of_commands.len(),
            4,
            "one goes in pieces, and the others whole, whatever is not acknowledged"
        );
    }
}

#[test]
fn slots_of_a_command_that_is_too_long_to_be_sent_are_copied() {
    let mut bench = Bench::flowing(2, 1 << 20, 10);
    let large = LogRecord { body: Bytes::from(vec![1; 1 << 20]), ..commit_record(11, 1, 1, 10) };
    let records = vec![large, logged(12, 1, 2, TERM, 9)];
    assert_eq!(bench.handle(Event::Read { shard: ShardId(0), records }), []);
    let actions =
        bench.handle(Event::Read { shard: ShardId(1), records: vec![participant_record(11, 6, 0, 11)] });
    let slots = [(TABLE, Slot(1)), (TABLE, Slot(6))];
    let trace = |at: u16| Action::Trace { shard: ShardId(at), slots: vec![slots[usize::from(at)]] };
    assert_eq!(actions, [trace(0), trace(1)], "neither the record is sent nor what follows it");
    assert_eq!(bench.handle(Event::Traced { shard: ShardId(0), histories: FxHashMap::default() }), []);
    let actions = bench.handle(Event::Traced { shard: ShardId(1), histories: FxHashMap::default() });
    let [Action::Send(Message::Forget { slots: told }), Action::Close { .. }] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert_eq!(told.iter().map(|(slot, _)| *slot).collect::<Vec<_>>(), slots);
}

#[test]
fn a_replica_has_what_it_acknowledges_up_to_a_mark() {
    let mut bench = Bench::flowing_to(true, 2, 1 << 20, 10);
    let applied = |bench: &Bench| [0, 1].map(|shard| bench.primary.lag(ShardId(shard)).applied.0);
    let grow = |bench: &mut Bench, ends: [u64; 2]| {
        for (shard, lsn) in (0..).map(ShardId).zip(ends.map(Lsn)) {
            bench.handle(Event::Published { shard, lsn });
            bench.handle(Event::Read { shard, records: vec![logged(lsn.0, 7 * shard.0, lsn.0, TERM, 9)] });
            bench.handle(Event::ReadUpTo { shard, lsn });
        }
        bench.handle(Event::AllPublished)
    };
    let mark = |ends: [u64; 2]| vec![Action::Send(Message::Mark { published: ends.map(Lsn).into() })];
    assert_eq!(grow(&mut bench, [11, 12]), mark([11, 12]));
    assert_eq!(grow(&mut bench, [13, 14]), mark([13, 14]));
    assert_eq!(bench.handle(Event::AllPublished), [], "nothing is new");
    bench.ack(0, 13);
    bench.ack(1, 12);
    assert_eq!(applied(&bench), [0, 0]);
    assert_eq!(bench.handle(Event::Received(Message::Reached { marks: 1 })), []);
    assert_eq!(
        applied(&bench),
        [11, 12],
        "another replica may have the other shard's last, and not this one"
    );
    bench.ack(1, 14);
    bench.handle(Event::Received(Message::Reached { marks: 2 }));
    assert_eq!(applied(&bench), [13, 14]);
    assert!(
        is_closed(&bench.handle(Event::Received(Message::Reached { marks: 3 }))),
        "it was not sent so many"
    );
}

#[test]
fn what_is_not_acknowledged_bounds_what_is_sent_and_read() {
    let mut bench = Bench::flowing(1, 1000, 0);
    let shard = ShardId(0);
    let asked = bench.handle(Event::Published { shard, lsn: Lsn(9) });
    assert!(matches!(asked[..], [Action::Read { from: Lsn(1), .. }]));
    for lsn in 1..=3 {
        let record = logged(lsn, 1, lsn, TERM, 400);
        let expected = if lsn < 3 { vec![lsn] } else { vec![] };
        assert_eq!(sent(&bench.handle(Event::Read { shard, records: vec![record] })), expected);
    }
    assert!(
        bench.handle(Event::ReadUpTo { shard, lsn: Lsn(3) }).is_empty(),
        "nothing is read while something is held"
    );
    let actions = bench.ack(0, 2);
    assert_eq!(sent(&actions), [3]);
    assert!(matches!(actions.last(), Some(Action::Read { from: Lsn(4), .. })));
    assert_eq!(bench.primary.lag(shard).bytes, 400 + 52);
    let large = logged(4, 1, 4, TERM, 100_000);
    assert!(sent(&bench.handle(Event::Read { shard, records: vec![large] })).is_empty());
    assert_eq!(sent(&bench.ack(0, 3)), [4], "one record may always be under way");
}

#[test]
fn a_replica_that_acknowledges_what_it_was_not_sent_is_closed() {
    assert!(is_closed(&Bench::flowing(1, 1000, 5).ack(0, 6)));
    assert!(is_closed(&Bench::flowing(1, 1000, 5).ack(7, 1)), "no such stream");
    assert!(!is_closed(&Bench::flowing(1, 1000, 5).ack(0, 5)));
    assert!(is_closed(&Bench::new(1, 1000).ack(0, 0)), "it has not subscribed");
}

#[test]
fn a_silent_replica_is_closed_and_one_that_is_heard_is_not() {
    let mut bench = Bench::flowing(1, 1000, 5);
    bench.handle(Event::Tick { now_ms: 900 });
    bench.handle(Event::Heard);
    assert!(!is_closed(&bench.handle(Event::Tick { now_ms: 1800 })));
    assert!(!is_closed(&bench.handle(Event::Tick { now_ms: 2800 })));
    assert!(is_closed(&bench.handle(Event::Tick { now_ms: 2801 })));
    assert_eq!(bench.primary.stage(), Stage::Closed);
    let mut bench = Bench::flowing(1, 1000, 5);
    bench.primary.set_timeout(500);
    bench.handle(Event::Tick { now_ms: 900 });
    assert!(is_closed(&bench.handle(Event::Tick { now_ms: 1401 })), "as it is now");
}

#[test]
fn nodes_that_divide_keys_differently_do_not_replicate_from_each_other() {
    let own = wanting(None, vec![]);
    for subscribe in [
        Subscribe { slots_per_table: SLOTS * 2, ..own.clone() },
        Subscribe { crc16: true, ..own.clone() },
        Subscribe { tables: 1, ..own.clone() },
        Subscribe { positions: vec![at(SLOTS, 1, TERM)], ..own.clone() },
    ] {
        let actions = Bench::new(1, 1000).handle(Event::Received(Message::Subscribe(subscribe)));
        assert!(matches!(actions[..], [Action::Send(Message::Refused { .. }), Action::Close { .. }]));
    }
}

/// The plan for a slot that the replica has at `has` and the primary at `own`, if the segments from LSN 1,
/// 11, 21... on hold these records of it.
fn plan_slot(
    has: SlotPosition,
    own: SlotPosition,
    held: &[Option<(u64, u64, u64)>],
) -> Result<u64, &'static str> {
    let mut bench = Bench::new(1, 1000);
    let shard = ShardId(0);
    bench.subscribe(vec![has]);
    let upto = Lsn(10 * held.len() as u64);
    bench.handle(Event::Published { shard, lsn: upto });
    bench.handle(Event::State { shard, positions: vec![own], upto });
    let indexed = |(at, held): (usize, &Option<(u64, u64, u64)>)| {
        let held = held.map(|(first_index, last_index, last_term)| {
            ((TABLE, Slot(1)), SegmentSlot { first_index, last_index, last_term })
        });
        SegmentIndex { first: Lsn(10 * at as u64 + 1), slots: held.into_iter().collect::<FxHashMap<_, _>>() }
    };
    let segments = held.iter().enumerate().map(indexed).collect();
    for action in bench.handle(Event::Located { shard, segments, upto }) {
        match action {
            Action::Copy { .. } => return Err("copy"),
            Action::Trace { .. } => return Err("parted"),
            Action::Check { check, .. } => return Ok(check.from.0),
            Action::Send(Message::StreamFrom { next, .. }) => return Ok(next.0),
            _ => {}
        }
    }
    Err("nothing")
}

#[test]
fn a_slot_goes_on_from_where_the_log_can_tell_what_it_has() {
    let (has, own) = (at(1, 5, TERM), at(1, 20, TERM));
    assert_eq!(plan_slot(own, own, &[Some((1, 20, TERM))]), Ok(11), "nothing is missing");
    assert_eq!(plan_slot(has, own, &[Some((1, 9, TERM)), Some((10, 20, TERM))]), Ok(1));
    assert_eq!(plan_slot(has, own, &[Some((1, 2, TERM)), None, Some((3, 20, TERM))]), Ok(21));
    assert_eq!(
        plan_slot(has, own, &[Some((1, 5, TERM)), None, Some((6, 20, TERM))]),
        Ok(11),
        "behind the last it has"
    );
    assert_eq!(
        plan_slot(has, own, &[None, Some((6, 20, TERM))]),
        Ok(11),
        "the sixth of the term follows its fifth"
    );
    assert_eq!(
        plan_slot(has, own, &[Some((6, 20, TERM + 1))]),
        Err("parted"),
        "nothing tells what stood before"
    );
    assert_eq!(plan_slot(has, own, &[Some((7, 20, TERM))]), Err("parted"), "the sixth is missing");
    assert_eq!(
        plan_slot(has, own, &[Some((1, 5, TERM + 1)), Some((6, 20, TERM + 1))]),
        Err("parted"),
        "another's fifth"
    );
    assert_eq!(plan_slot(at(1, 20, TERM + 1), own, &[Some((1, 20, TERM))]), Err("parted"), "another's last");
    assert_eq!(
        plan_slot(at(1, 21, TERM), own, &[Some((1, 20, TERM))]),
        Err("parted"),
        "a tail that was lost here"
    );
    assert_eq!(plan_slot(at(1, 0, 0), own, &[Some((1, 20, TERM))]), Err("copy"), "it wants one");
    assert_eq!(plan_slot(at(2, 3, TERM), own, &[None]), Err("parted"), "a slot that is not here");
    assert_eq!(
        plan_slot(at(1, 5, 3), at(1, 5, 3), &[Some((1, 5, 3))]),
        Err("parted"),
        "a term of before replication"
    );
}

/// The LSNs of the records that are sent while a slot at `has` catches up, and whether the slot has diverged.
fn caught_up(has: SlotPosition, records: Vec<LogRecord>) -> (Vec<u64>, bool) {
    let mut bench = Bench::new(1, 1 << 20);
    let shard = ShardId(0);
    bench.subscribe(vec![has]);
    let upto = records.last().unwrap().lsn;
    bench.handle(Event::Published { shard, lsn: upto });
    bench.handle(Event::State { shard, positions: vec![at(1, 50, TERM)], upto });
    let slots = [((TABLE, Slot(1)), SegmentSlot { first_index: 1, last_index: 50, last_term: TERM })];
    let segments = vec![SegmentIndex { first: Lsn(1), slots: slots.into_iter().collect() }];
    let located = bench.handle(Event::Located { shard, segments, upto });
    let mut actions = bench.check(located, &records);
    if actions.iter().any(|action| matches!(action, Action::Read { .. })) {
        actions.extend(bench.handle(Event::Read { shard, records }));
    }
    let forgets =
        |action: &Action| matches!(action, Action::Trace { slots, .. } if *slots == [(TABLE, Slot(1))]);
    (sent(&actions), actions.iter().any(forgets))
}

#[test]
fn a_replica_whose_slots_have_diverged_is_told_of_all_of_them_at_once_with_their_histories() {
    let mut bench = Bench::new(2, 1 << 20);
    // The log holds records of slot 1. Slot 5 lies on the other shard, and slot 6 was never written here.
    bench.subscribe(vec![at(1, 9, TERM), at(5, 9, TERM), at(6, 2, TERM)]);
    let upto = Lsn(4);
    let located = |bench: &mut Bench, shard: u16, positions| {
        let shard = ShardId(shard);
        bench.handle(Event::Published { shard, lsn: upto });
        bench.handle(Event::State { shard, positions, upto });
        let mut actions = bench.handle(Event::Located { shard, segments: Vec::new(), upto });
        actions.retain(|action| !matches!(action, Action::KeepLog { .. }));
        actions
    };
    let actions = located(&mut bench, 0, vec![at(1, 7, TERM)]);
    assert!(actions.is_empty(), "it is not known yet how the other shard's slots are: {actions:?}");
    let actions = located(&mut bench, 1, vec![at(5, 8, TERM)]);
    let slots = [vec![(TABLE, Slot(1))], vec![(TABLE, Slot(5)), (TABLE, Slot(6))]];
    let traces = [0, 1].map(|at| Action::Trace { shard: ShardId(at as u16), slots: slots[at].clone() });
    assert_eq!(actions, traces);
    let end = |index| Position { index, term: TERM };
    let history = History { whole: true, ends: vec![end(7)] };
    let known = [((TABLE, Slot(1)), history.clone())].into_iter().collect();
    assert!(bench.handle(Event::Traced { shard: ShardId(0), histories: known }).is_empty());
    let actions = bench.handle(Event::Traced { shard: ShardId(1), histories: FxHashMap::default() });
    let told = vec![
        ((TABLE, Slot(1)), history),
        ((TABLE, Slot(5)), History { whole: false, ends: vec![end(8)] }),
        ((TABLE, Slot(6)), History { whole: true, ends: Vec::new() }),
    ];
    assert!(
        matches!(&actions[..], [Action::Send(Message::Forget { slots }), Action::Close { .. }] if *slots == told),
        "{actions:?}"
    );
}

#[test]
fn slots_that_the_log_bears_out_no_more_are_found_before_a_replica_is_told_of_those_that_have_diverged() {
    let mut bench = Bench::new(1, 1 << 20);
    let (shard, upto) = (ShardId(0), Lsn(4));
    bench.subscribe(vec![at(1, 9, TERM), at(2, 1, TERM), at(3, 1, TERM + 1)]);
    bench.handle(Event::Published { shard, lsn: upto });
    let positions = vec![at(1, 7, TERM), at(2, 2, TERM), at(3, 2, TERM)];
    bench.handle(Event::State { shard, positions, upto });
    let held = SegmentSlot { first_index: 1, last_index: 2, last_term: TERM };
    let slots = [2, 3].map(|slot| ((TABLE, Slot(slot)), held));
    let segments = vec![SegmentIndex { first: Lsn(1), slots: slots.into_iter().collect() }];
    let actions = bench.handle(Event::Located { shard, segments, upto });
    assert_eq!(bench.primary.stage(), Stage::Handshake);
    let log = [(1, 2, 1), (2, 2, 2), (3, 3, 1), (4, 3, 2)];
    let actions = bench.check(actions, &log.map(|(lsn, slot, index)| logged(lsn, slot, index, TERM, 9)));
    assert_eq!(actions, [Action::Trace { shard, slots: vec![(TABLE, Slot(1)), (TABLE, Slot(3))] }]);
}

/// Otherwise it would get a transaction without the part that it seems to have.
#[test]
fn no_stream_starts_while_another_may_have_diverged() {
    let mut bench = Bench::new(2, 1 << 20);
    let (upto, newer) = (Lsn(2), TERM + (1 << TERM_CHANCE_BITS));
    // An old primary, which has written a second record to slot 5.
    bench.subscribe(vec![at(1, 1, TERM), at(5, 2, TERM)]);
    let mut checked = |shard: u16, slot: u16, last_index: u64| {
        let shard = ShardId(shard);
        bench.handle(Event::Published { shard, lsn: upto });
        bench.handle(Event::State { shard, positions: vec![at(slot, last_index, newer)], upto });
        let held = SegmentSlot { first_index: 1, last_index, last_term: newer };
        let slots = [((TABLE, Slot(slot)), held)].into_iter().collect();
        let segments = vec![SegmentIndex { first: Lsn(1), slots }];
        let located = bench.handle(Event::Located { shard, segments, upto });
        let record = |index| logged(index, slot, index, if index == 1 { TERM } else { newer }, 9);
        bench.check(located, &(1..=last_index).map(record).collect::<Vec<_>>())
    };
    assert_eq!(checked(0, 1, 2), []);
    assert_eq!(checked(1, 5, 3), [Action::Trace { shard: ShardId(1), slots: vec![(TABLE, Slot(5))] }]);
    assert!(!bench.primary.has_joined_history());
}

fn copied(lsn: u64, index: u64, term: u64) -> LogRecord {
    let body = Bytes::from_static(&[1, haypile_storage::store::effects::Origin::COPY.0]);
    LogRecord { body, ..logged(lsn, 1, index, term, 2) }
}

#[test]
fn records_that_pass_must_bear_out_what_the_replica_claims() {
    let record = |lsn, index, term| logged(lsn, 1, index, term, 9);
    let history = || vec![record(1, 1, TERM), record(2, 2, TERM), record(3, 3, TERM)];
    assert_eq!(caught_up(at(1, 2, TERM), history()), (vec![3], false));
    assert_eq!(caught_up(at(1, 2, TERM + 1), history()), (vec![], true), "the second was another's");
    // The log begins behind the replica's position.
    let begins_third = |term| vec![record(3, 3, term), record(4, 4, TERM)];
    assert_eq!(caught_up(at(1, 2, TERM), begins_third(TERM)), (vec![3, 4], false));
    assert_eq!(caught_up(at(1, 2, TERM), begins_third(TERM - 1)), (vec![], true), "it has a later term's");
    assert_eq!(caught_up(at(1, 1, TERM), begins_third(TERM)), (vec![], true), "the second is missing");
    // After a swap the slots of both tables continue behind the higher index of the two: the second record is
    // followed by the fifth.
    let swapped = || vec![record(1, 1, TERM), record(2, 2, TERM), record(3, 5, TERM)];
    assert_eq!(caught_up(at(1, 4, TERM), swapped()), (vec![3], false));
}

#[test]
fn what_stood_in_a_slot_before_it_was_copied_here_is_not_its_history() {
    let record = |lsn, index, term| logged(lsn, 1, index, term, 9);
    let old = TERM - (1 << TERM_CHANCE_BITS);
    let history = || vec![record(1, 41, old), record(2, 42, old), copied(3, 40, TERM), record(4, 41, TERM)];
    assert_eq!(caught_up(at(1, 42, old), history()), (vec![], true), "of before, and further than the copy");
    let copy_first = || history().split_off(2);
    assert_eq!(caught_up(at(1, 40, TERM), copy_first()), (vec![4], false), "of the same primary, and as far");
    assert_eq!(
        caught_up(at(1, 40, TERM), history()),
        (vec![], true),
        "careful: what comes first does not follow"
    );
    assert_eq!(caught_up(at(1, 41, old), history()), (vec![], true), "the second was dropped here");
}

fn slots(text: &str) -> TableSlots {
    TableSlots::from([(TABLE, set::parse(text.as_bytes(), SLOTS).expect("it is a set"))])
}

#[test]
fn a_replica_of_some_slots_is_sent_nothing_of_the_others() {
    let mut bench = Bench::new(1, 1 << 20);
    let shard = ShardId(0);
    bench.subscribe_to(Some(slots("1-2")), vec![at(1, 3, TERM)]);
    bench.handle(Event::Published { shard, lsn: Lsn(9) });
    let positions = vec![at(1, 3, TERM), at(2, 5, TERM), at(3, 7, TERM)];
    bench.handle(Event::State { shard, positions, upto: Lsn(9) });
    let actions = bench.handle(Event::Located { shard, segments: Vec::new(), upto: Lsn(9) });
    let copied = actions.iter().find_map(|action| match action {
        Action::Copy { slots, .. } => Some(slots.clone()),
        _ => None,
    });
    assert_eq!(copied, Some(vec![(TABLE, Slot(2))]), "slot 3 is nothing to it");
    bench.handle(Event::CopyBegun { shard, slots: vec![at(2, 5, TERM)], upto: Lsn(9) });
    bench.handle(Event::CopyEnd { shard });
    bench.handle(Event::Published { shard, lsn: Lsn(12) });
    assert!(sent(&bench.handle(Event::Read { shard, records: vec![logged(10, 3, 8, TERM, 9)] })).is_empty());
    let mut both = logged(11, 2, 6, TERM, 9);
    both.touches.push(Touch { table: TABLE, slot: Slot(3), index: 9, term: TERM });
    let actions = bench.handle(Event::Read { shard, records: vec![both] });
    let Some(Action::Send(Message::Record(record))) = actions.first() else { panic!("a record") };
    assert_eq!(record.touches.len(), 1);
    assert!(!record.exact, "the body says more than it is sent for");
    let upto = bench.handle(Event::ReadUpTo { shard, lsn: Lsn(12) });
    assert!(upto.contains(&Action::Send(Message::Upto { stream: shard, lsn: Lsn(12) })), "it lacks nothing");
}

#[test]
fn a_table_of_another_number_of_slots_is_not_replicated_and_the_others_are() {
    let other = TableId(TABLE.0 + 1);
    let both = || TableSlots::from([TABLE, other].map(|table| (table, slots("0-1")[&TABLE].clone())));
    let missing = |here: SlotCounts, there: SlotCounts| {
        let mut settings = Settings { offers: Some(both()), ..bench_settings() };
        settings.own.slot_counts = here;
        let mut bench = Bench::new(1, 1 << 20);
        bench.primary = Primary::new(settings, 0);
        let subscribe = Subscribe { slot_counts: there, ..wanting(Some(both()), Vec::new()) };
        let actions = bench.handle(Event::Received(Message::Subscribe(subscribe)));
        let Some(Action::Send(Message::Welcome { missing, .. })) = actions.first() else { panic!("welcome") };
        missing.keys().copied().collect::<Vec<_>>()
    };
    let counts = |slots| SlotCounts::from([(other, slots)]);
    assert_eq!(missing(SlotCounts::new(), SlotCounts::new()), []);
    assert_eq!(missing(counts(2), counts(2)), []);
    assert_eq!(missing(counts(2), SlotCounts::new()), [other]);
    assert_eq!(missing(SlotCounts::new(), counts(2)), [other]);
}

#[test]
fn a_link_begins_anew_when_a_slot_has_gone_or_one_that_was_missing_has_come() {
    let closes = |here: &str, offers: &str, slot_counts: SlotCounts| {
        let mut bench = Bench::new(1, 1 << 20);
        bench.primary = Primary::new(Settings { offers: Some(slots("0-1")), ..bench_settings() }, 0);
        bench.subscribe_to(Some(slots("1-2")), Vec::new());
        is_closed(&bench.handle(Event::Assigned { here: slots(here), offers: slots(offers), slot_counts }))
    };
    let usual = SlotCounts::new;
    assert!(!closes("1,3", "1,3", usual()), "it wants neither what has gone nor what has come");
    assert!(closes("0", "0", usual()));
    assert!(closes("0-2", "0-2", usual()));
    assert!(!closes("0-2", "0-1", usual()), "it is still being copied here");
    assert!(!closes("0-2", "0", usual()), "what it is sent is here");
    assert!(!closes("0-2", "0-2", SlotCounts::from([(TABLE, 4)])), "it cannot be replicated");
}

#[test]
fn slots_that_are_not_here_are_named_and_nothing_is_said_of_them() {
    let offering = |text: &str| {
        let mut bench = Bench::new(1, 1 << 20);
        let Bench { primary, .. } = &mut bench;
        *primary = Primary::new(Settings { offers: Some(slots(text)), ..bench_settings() }, 0);
        bench
    };
    let mut bench = offering("0-1");
    let actions = bench.subscribe_to(Some(slots("1-2")), vec![at(1, 3, TERM), at(2, 5, TERM)]);
    let Some(Action::Send(Message::Welcome { missing, .. })) = actions.first() else { panic!("welcome") };
    assert_eq!(*missing, slots("2"));
    assert_eq!(bench.primary.slots().map(|slots| (**slots).clone()), Some(slots("1")));
    let shard = ShardId(0);
    bench.handle(Event::Published { shard, lsn: Lsn(9) });
    bench.handle(Event::State { shard, positions: vec![at(1, 3, TERM)], upto: Lsn(9) });
    let actions = bench.handle(Event::Located { shard, segments: Vec::new(), upto: Lsn(9) });
    assert!(
        !actions.iter().any(|action| matches!(action, Action::Copy { .. })),
        "what it has of slot 2 is not taken from it: {actions:?}"
    );
    assert!(is_closed(&offering("0-1").subscribe(Vec::new())), "a replica of all slots cannot get only some");
}

/// The messages that a capture of this kind gets for slot 1, which it has up to `has` or does not name, if
/// the log begins behind that; and the records that follow.
fn captured(copies: CaptureMode, has: Option<SlotPosition>) -> Vec<Action> {
    let mut bench = Bench::of(Subscriber::Capture(copies), false, 1, 1 << 20);
    let (shard, upto) = (ShardId(0), Lsn(20));
    let node = [b'0'; 40];
    // Slot 2 lacks nothing, unless the capture does not name it.
    let known = (copies != CaptureMode::PositionsOfAll).then(|| at(2, 7, TERM));
    let positions = has.into_iter().chain(known).collect();
    let subscribe = Subscribe {
        tables: 1,
        slots_per_table: u16::MAX,
        crc16: true,
        node,
        slot_counts: SlotCounts::new(),
        slots: None,
        positions,
        rewinds: vec![],
    };
    let actions = bench.handle(Event::Received(Message::Subscribe(subscribe)));
    assert!(!is_closed(&actions), "how it would divide keys is nothing to it");
    bench.handle(Event::Published { shard, lsn: upto });
    bench.handle(Event::State { shard, positions: vec![at(1, 20, TERM), at(2, 7, TERM)], upto });
    let held = |first_index, last_index| SegmentSlot { first_index, last_index, last_term: TERM };
    let slots = [((TABLE, Slot(1)), held(11, 20)), ((TABLE, Slot(2)), held(1, 7))];
    let segments = vec![SegmentIndex { first: Lsn(5), slots: slots.into_iter().collect() }];
    let mut actions = bench.handle(Event::Located { shard, segments, upto });
    for record in [logged(20, 1, 20, TERM, 9), logged(21, 1, 21, TERM, 9)] {
        actions.extend(bench.handle(Event::Published { shard, lsn: record.lsn }));
        let wants = |action: &Action| matches!(action, Action::Read { from, .. } if *from <= record.lsn);
        if actions.iter().any(wants) {
            actions.extend(bench.handle(Event::Read { shard, records: vec![record] }));
        }
    }
    actions
}

fn copy_begun(actions: &[Action]) -> Option<Vec<SlotPosition>> {
    actions.iter().find_map(|action| match action {
        Action::Send(Message::CopyBegin { slots, .. }) => Some(slots.clone()),
        _ => None,
    })
}

#[test]
fn a_capture_is_told_where_slots_stand_that_the_log_has_no_more_and_gets_no_rows() {
    for has in [None, Some(at(1, 3, TERM)), Some(at(1, 21, TERM)), Some(at(1, 0, 0))] {
        let actions = captured(CaptureMode::Positions, has);
        assert_eq!(copy_begun(&actions), Some(vec![at(1, 20, TERM)]), "{has:?}");
        assert!(!actions.iter().any(|action| matches!(action, Action::Copy { .. })), "no shard is read");
        let marked = |action: &Action| matches!(action, Action::Send(Message::CopyMark { upto: 1, .. }));
        let ended = |action: &Action| matches!(action, Action::Send(Message::CopyEnd { .. }));
        let begins =
            |action: &Action| matches!(action, Action::Send(Message::StreamFrom { next: Lsn(21), .. }));
        let place = |what: &dyn Fn(&Action) -> bool| actions.iter().position(what).expect("it is said");
        assert!(place(&marked) < place(&ended) && place(&ended) < place(&begins), "as a copy is");
        assert_eq!(sent(&actions), [21], "the position covers what stands before");
    }
    let has = Some(at(1, 15, TERM));
    assert_eq!(copy_begun(&captured(CaptureMode::Positions, has)), None, "the log has what it lacks");
}

#[test]
fn a_capture_that_begins_now_is_told_where_every_slot_stands() {
    let actions = captured(CaptureMode::PositionsOfAll, None);
    assert_eq!(copy_begun(&actions), Some(vec![at(1, 20, TERM), at(2, 7, TERM)]));
    assert_eq!(sent(&actions), [21]);
}

#[test]
fn a_capture_that_wants_rows_is_sent_copies() {
    let actions = captured(CaptureMode::Rows, None);
    let copies =
        |action: &Action| matches!(action, Action::Copy { slots, .. } if *slots == [(TABLE, Slot(1))]);
    assert!(actions.iter().any(copies));
}

#[test]
fn a_replica_that_lacks_nothing_counts_before_anything_new_is_written() {
    let mut bench = Bench::new(1, 1000);
    let (shard, upto) = (ShardId(0), Lsn(9));
    bench.subscribe(vec![at(1, 4, TERM)]);
    bench.handle(Event::Published { shard, lsn: upto });
    bench.handle(Event::State { shard, positions: vec![at(1, 4, TERM)], upto });
    bench.handle(Event::Located { shard, segments: Vec::new(), upto });
    bench.ack(0, 9);
    assert_eq!(bench.primary.lag(shard).applied, Lsn(9));
}

#[test]
fn a_copy_of_a_snapshot_that_is_older_holds_the_log_from_there_and_goes_on_there() {
    let mut bench = Bench::new(1, 1 << 20);
    let (shard, upto) = (ShardId(0), Lsn(9));
    bench.subscribe(vec![at(1, 0, 0), at(2, 3, TERM)]);
    bench.handle(Event::Published { shard, lsn: upto });
    bench.handle(Event::State { shard, positions: vec![at(1, 4, TERM), at(2, 3, TERM)], upto });
    let planned = bench.handle(Event::Located { shard, segments: Vec::new(), upto });
    assert!(planned.contains(&Action::KeepLog { shard, from: Lsn(10) }));
    let begun = bench.handle(Event::CopyBegun { shard, slots: vec![at(1, 2, TERM)], upto: Lsn(6) });
    assert!(begun.contains(&Action::KeepLog { shard, from: Lsn(7) }), "{begun:?}");
    let ended = bench.handle(Event::CopyEnd { shard });
    assert!(ended.contains(&Action::Send(Message::StreamFrom { stream: shard, next: Lsn(7) })));
    let mut came = Vec::new();
    for record in [logged(7, 1, 3, TERM, 9), logged(8, 2, 3, TERM, 9), logged(9, 1, 4, TERM, 9)] {
        came.extend(sent(&bench.handle(Event::Read { shard, records: vec![record] })));
    }
    assert_eq!(came, [7, 9], "of the slot that was not copied it has everything");
}
