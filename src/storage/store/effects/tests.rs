//! Writes bodies and reads them back.

use super::super::row::{Body, Form, Kind};
use super::*;
use haypile_base::util::damage::damaged;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..max).prop_map(Bytes::from)
}

fn row() -> impl Strategy<Value = Row> {
    let body = prop_oneof![
        bytes(300).prop_map(|value| Body::Inline(value.into())),
        (any::<u64>(), any::<u64>())
            .prop_map(|(version, len)| Body::Pieces { version: Version(version), len }),
    ];
    let form = prop_oneof![Just(Form::Plain), Just(Form::Text), Just(Form::Raw)];
    (form, option::of(any::<u64>()), body).prop_map(|(form, expire_ms, body)| Row {
        form,
        expire_ms,
        ..Row::new(Kind::String, body)
    })
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        row().prop_map(Change::Put),
        Just(Change::Delete),
        (any::<u64>(), vec(any::<u8>(), 0..20), option::of(bytes(200))).prop_map(|(version, sub, value)| {
            Change::Element { version: Version(version), sub: SmallVec::from_vec(sub), value }
        }),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let name = prop_oneof![Just(Bytes::from_static(b"same")), bytes(40)];
    let effect = (0..3u32, 0..3u16, name, change(), option::of(any::<bool>()), any::<bool>()).prop_map(
        |(table, slot, name, change, existed, is_patch)| {
            let existed = existed.filter(|_| !matches!(change, Change::Element { .. }));
            let effect =
                Effect { table: TableId(table), slot: Slot(slot), name: name.into(), change, existed };
            match patch::value(&effect)
                .filter(|_| is_patch)
                .and_then(|value| patch::between(value, value, 99))
            {
                Some(patch) => Operation::Patch(patch::with_value(&effect, patch.into())),
                None => Operation::Effect(effect),
            }
        },
    );
    let range = (any::<u16>(), any::<u16>())
        .prop_map(|(a, b)| SlotRange { first: Slot(a.min(b)), last: Slot(a.max(b)) });
    let ranges = vec(range, 0..5);
    let flush = (any::<u32>(), ranges.clone())
        .prop_map(|(table, slots)| SlotWide::Flush { table: TableId(table), slots });
    let swap = (any::<u32>(), any::<u32>(), ranges).prop_map(|(a, b, slots)| SlotWide::SwapTables {
        a: TableId(a),
        b: TableId(b),
        slots,
    });
    let numbers = (any::<u64>(), any::<u64>(), any::<u64>());
    let adopt = (any::<u32>(), any::<u16>(), 0..u32::MAX - 1, numbers).prop_map(
        |(table, slot, generation, (index, term, keys_estimate))| SlotWide::Adopt {
            table: TableId(table),
            slot: Slot(slot),
            adopted: Adopted { incarnation: Generation(generation), index, term, keys_estimate },
        },
    );
    let wide = prop_oneof![flush, swap, adopt].prop_map(Operation::SlotWide);
    prop_oneof![8 => effect, 2 => wide]
}

fn encode(operations: &[Operation]) -> Vec<u8> {
    super::encode(Origin::TRANSACTION, operations)
}

proptest! {
    #[test]
    fn bodies_survive_encoding(operations in vec(operation(), 0..12)) {
        let reader = BodyReader::new(Bytes::from(encode(&operations))).unwrap();
        prop_assert_eq!(reader.origin(), Origin::TRANSACTION);
        prop_assert_eq!(reader.collect::<Result<Vec<_>, _>>(), Ok(operations));
    }

    #[test]
    fn an_outline_says_what_a_body_has(operations in vec(operation(), 0..12)) {
        let wide = |operation: &&Operation| matches!(operation, Operation::SlotWide(_));
        let first: Vec<_> = operations.iter().take_while(|operation| !wide(operation)).collect();
        let element = |operation: &&Operation| {
            matches!(operation, Operation::Effect(of) | Operation::Patch(of) if matches!(of.change, Change::Element { .. }))
        };
        let expected = Outline {
            operations: first.len(),
            elements: first.iter().any(element),
            slot_wide: first.len() < operations.len(),
        };
        prop_assert_eq!(outline(&encode(&operations)), Ok(expected));
    }

    #[test]
    fn any_bytes_end_in_operations_or_an_error(mut body in vec(any::<u8>(), 0..200)) {
        if let Some(first) = body.first_mut() {
            *first = BODY_FORMAT;
        }
        let len = body.len();
        let _either = outline(&body);
        if let Ok(reader) = BodyReader::new(Bytes::from(body)) {
            prop_assert!(reader.take(len + 1).count() <= len);
        }
    }

    #[test]
    fn damaged_bodies_never_panic(operations in vec(operation(), 1..6), at: usize, to: u8, keep: usize) {
        let mut body = encode(&operations);
        let at = 2 + at % (body.len() - 2).max(1);
        if at < body.len() {
            body[at] = to;
        }
        body.truncate(2 + keep % (body.len() - 1));
        let reader = BodyReader::new(Bytes::from(body)).unwrap();
        prop_assert!(reader.count() < 1000);
    }
}

#[test]
fn no_damaged_body_does_harm() {
    let (mut runner, of) = (TestRunner::deterministic(), vec(operation(), 1..8));
    let body = |_| encode(&of.new_tree(&mut runner).expect("nothing is left out").current());
    let valid: Vec<Vec<u8>> = (0..100).map(body).collect();
    damaged(&valid, |body| {
        let _either = outline(body);
        if let Ok(reader) = BodyReader::new(Bytes::copy_from_slice(body)) {
            assert!(reader.count() <= body.len());
        }
    });
}

#[test]
fn a_small_write_is_small() {
    let effect = Effect {
        table: TableId(0),
        slot: Slot(12182),
        name: Blob::from("foo"),
        change: Change::Put(Row::string(Bytes::from_static(b"bar"))),
        existed: None,
    };
    let one = encode(&[Operation::Effect(effect.clone())]);
    assert_eq!(one.len(), 2 + 1 + 1 + 2 + 4 + 1 + 4 + 3);
    let two = encode(&[Operation::Effect(effect.clone()), Operation::Effect(effect)]);
    assert_eq!(two.len() - one.len(), 1 + 1 + 4 + 3, "the key is not said twice");
}

#[test]
fn a_name_that_no_key_can_have_is_refused() {
    for (len, is_valid) in [(NAME_MAX_BYTES, true), (NAME_MAX_BYTES + 1, false)] {
        let (table, slot, name) = (TableId(0), Slot(0), Bytes::from(vec![b'n'; len]).into());
        let effect = Effect { table, slot, name, change: Change::Delete, existed: None };
        let body = encode(&[Operation::Effect(effect)]);
        assert_eq!(BodyReader::new(body.into()).unwrap().all(|read| read.is_ok()), is_valid, "{len}");
    }
}

#[test]
fn strangers_are_refused() {
    for body in [&[][..], &[1], &[3, 1]] {
        assert!(BodyReader::new(Bytes::copy_from_slice(body)).is_err(), "{body:?}");
    }
    for operation in [
        &[0][..],
        &[11],
        &[OP_PATCH_ELEMENT, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0],
        &[OP_SWAP_SLOTS, 0, 1, 0],
        &[OP_FLUSH | SAME_KEY],
        &[OP_DELETE | SAME_KEY],
        &[OP_DELETE | EXISTED],
    ] {
        let body = [&[BODY_FORMAT, 1], operation].concat();
        let read: Vec<_> = BodyReader::new(Bytes::from(body)).unwrap().collect();
        assert!(matches!(read[..], [Err(_)]), "{operation:?}");
    }
}
