//! The body of a log frame: what a command did, as effects that mean the same on every node.
//!
//! A body contains no generation, and nothing that a replay could compute differently. "Log body" in
//! FORMAT.md has the layout. This module knows nothing of frames, positions or RocksDB.

use super::key::{Generation, NAME_MAX_BYTES};
use super::row::{Row, Version};
use super::tx::{Change, Effect, Unprepared};
use super::varint;
use bytes::{Buf, Bytes};
use haypile_base::slot::{Slot, TableId};
use haypile_base::value::{Blob, copied};
use smallvec::SmallVec;

/// Version of the layout; any other is refused.
const BODY_FORMAT: u8 = 1;

/// What kind of command produced a frame's effects; shown when a log is inspected. Unknown values are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin(pub u8);

impl Origin {
    pub const STRING: Origin = Origin(1);
    pub const GENERIC: Origin = Origin(2);
    pub const SERVER: Origin = Origin(3);
    /// The primary deleted an expired key.
    pub const EXPIRY: Origin = Origin(4);
    pub const TRANSACTION: Origin = Origin(5);
    pub const SCRIPT: Origin = Origin(6);
    pub const HASH: Origin = Origin(7);
    pub const LIST: Origin = Origin(8);
    pub const SET: Origin = Origin(9);
    pub const SORTED_SET: Origin = Origin(10);
    pub const STREAM: Origin = Origin(11);
    /// A slot was copied from another node: no record of the slot's own history contains this data.
    pub const COPY: Origin = Origin(12);
    pub const EVICTION: Origin = Origin(13);
    pub const JSON: Origin = Origin(14);
    pub const BLOOM: Origin = Origin(15);
    /// Internal: elements of a large value that no row refers to yet.
    #[doc(hidden)]
    pub const UNPREPARED: Origin = Origin(16);
    /// Internal: the command that has written such elements commits.
    #[doc(hidden)]
    pub const LARGE_VALUE: Origin = Origin(17);
}

impl Unprepared {
    /// The origin of the command's record, if it is not the usual one.
    pub fn origin(&self) -> Option<Origin> {
        self.has_written().then_some(Origin::LARGE_VALUE)
    }
}

/// Slots from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    pub first: Slot,
    pub last: Slot,
}

impl SlotRange {
    pub fn holds(self, slot: Slot) -> bool {
        self.first <= slot && slot <= self.last
    }
}

/// An operation on whole slots: it changes the slot table and no row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotWide {
    /// Empties these slots: each gets a new generation.
    Flush { table: TableId, slots: Vec<SlotRange> },
    /// Exchanges those slots of two tables that the record touches in both: all that are in use in either
    /// table, and those that the record writes. A replica lists them in `slots`; a primary does not.
    SwapTables { a: TableId, b: TableId, slots: Vec<SlotRange> },
    /// Replaces a slot's data by a copy from another node. Valid only in this shard's own log: a replica has
    /// to copy the slot too.
    Adopt { table: TableId, slot: Slot, adopted: Adopted },
}

/// The state of a slot after it was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adopted {
    /// The generation that holds the copy; `Generation::SYSTEM` if the slot is empty.
    pub incarnation: Generation,
    /// Index of the slot's last record that the copy includes; 0 if none.
    pub index: u64,
    pub term: u64,
    pub keys_estimate: u64,
}

/// One operation of a frame. The order matters: an EXEC may write, run FLUSHDB and write again.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    Effect(Effect),
    SlotWide(SlotWide),
}

const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;
const OP_PUT_ELEMENT: u8 = 3;
const OP_DELETE_ELEMENT: u8 = 4;
const OP_FLUSH: u8 = 5;
const OP_SWAP_TABLES: u8 = 6;
const OP_SWAP_SLOTS: u8 = 7;
const OP_ADOPT: u8 = 8;
const OP_MASK: u8 = 0x0f;
/// The operation's key is that of the previous effect.
const SAME_KEY: u8 = 0x10;
const EXISTED_KNOWN: u8 = 0x20;
const EXISTED: u8 = 0x40;

/// Appends an encoded body to a buffer, one operation at a time.
pub struct BodyWriter<'a> {
    out: &'a mut Vec<u8>,
    last: Option<(TableId, Slot, &'a [u8])>,
}

impl<'a> BodyWriter<'a> {
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, origin: Origin) -> BodyWriter<'a> {
        out.extend_from_slice(&[BODY_FORMAT, origin.0]);
        BodyWriter { out, last: None }
    }

    #[inline]
    pub fn effects(&mut self, effects: &'a [Effect]) {
        for effect in effects {
            self.effect(effect);
        }
    }

    pub fn effect(&mut self, effect: &'a Effect) {
        let op = match &effect.change {
            Change::Put(_) => OP_PUT,
            Change::Delete => OP_DELETE,
            Change::Element { value: Some(_), .. } => OP_PUT_ELEMENT,
            Change::Element { value: None, .. } => OP_DELETE_ELEMENT,
        };
        let existed = match effect.existed {
            // The log omits this flag for elements, because it would be wrong when replayed over files that
            // hold later writes.
            _ if matches!(effect.change, Change::Element { .. }) => 0,
            None => 0,
            Some(false) => EXISTED_KNOWN,
            Some(true) => EXISTED_KNOWN | EXISTED,
        };
        let key = (effect.table, effect.slot, &effect.name[..]);
        if self.last == Some(key) {
            self.out.push(op | existed | SAME_KEY);
        } else {
            self.out.push(op | existed);
            self.number(u64::from(effect.table.0));
            self.number(u64::from(effect.slot.0));
            self.bytes(&effect.name);
            self.last = Some(key);
        }
        match &effect.change {
            Change::Put(row) => self.row(row),
            Change::Delete => {}
            Change::Element { version, sub, value } => {
                self.number(version.0);
                self.bytes(sub);
                if let Some(value) = value {
                    self.bytes(value);
                }
            }
        }
    }

    pub fn slot_wide(&mut self, change: &SlotWide) {
        match change {
            SlotWide::Flush { table, slots } => {
                self.out.push(OP_FLUSH);
                self.number(u64::from(table.0));
                self.ranges(slots);
            }
            SlotWide::SwapTables { a, b, slots } => {
                self.out.push(if slots.is_empty() { OP_SWAP_TABLES } else { OP_SWAP_SLOTS });
                self.number(u64::from(a.0));
                self.number(u64::from(b.0));
                if !slots.is_empty() {
                    self.ranges(slots);
                }
            }
            SlotWide::Adopt { table, slot, adopted } => {
                self.out.push(OP_ADOPT);
                self.number(u64::from(table.0));
                self.number(u64::from(slot.0));
                self.number(u64::from(adopted.incarnation.0));
                self.number(adopted.index);
                self.number(adopted.term);
                self.number(adopted.keys_estimate);
            }
        }
    }

    fn ranges(&mut self, ranges: &[SlotRange]) {
        self.number(ranges.len() as u64);
        for range in ranges {
            assert!(range.first <= range.last, "a range of slots goes upward");
            self.number(u64::from(range.first.0));
            self.number(u64::from(range.last.0 - range.first.0));
        }
    }

    /// Appends a row, prefixed by its length. The length is known only afterwards, and rarely takes more than
    /// one byte.
    fn row(&mut self, row: &Row) {
        let at = self.out.len();
        self.out.push(0);
        row.encode_into(self.out);
        let (prefix, len) = varint::encoded((self.out.len() - at - 1) as u64);
        self.out[at] = prefix[0];
        if len > 1 {
            self.out.splice(at + 1..at + 1, prefix[1..len].iter().copied());
        }
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    fn number(&mut self, number: u64) {
        varint::put(self.out, number);
    }
}

/// Appends the operations of one body to another, which may still be empty.
pub fn append_body(body: &mut Vec<u8>, other: &[u8]) {
    const HEAD_BYTES: usize = 2;
    body.extend_from_slice(&other[if body.is_empty() { 0 } else { HEAD_BYTES }..]);
}

/// A body that cannot be decoded: it is damaged, or was written by a newer program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("log body: {0}")]
pub struct BodyError(pub &'static str);

/// The origin of a body, without decoding the rest.
pub fn origin(body: &[u8]) -> Option<Origin> {
    match body {
        [BODY_FORMAT, origin, ..] => Some(Origin(*origin)),
        _ => None,
    }
}

/// A summary of a body, made without decoding values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outline {
    pub operations: usize,
    /// Whether some operations are on elements.
    pub elements: bool,
    /// Whether there are slot-wide operations. Operations after the first of them are not counted.
    pub slot_wide: bool,
}

/// Summarises a body without decoding its values.
pub fn outline(body: &[u8]) -> Result<Outline, BodyError> {
    let [BODY_FORMAT, _, rest @ ..] = body else { return Err(BodyError("unknown format")) };
    let (mut rest, mut outline) = (rest, Outline::default());
    while let Some((&tag, after)) = rest.split_first() {
        rest = after;
        let op = tag & OP_MASK;
        let (numbers, texts) = match op {
            OP_PUT => (0, 1),
            OP_DELETE => (0, 0),
            OP_PUT_ELEMENT => (1, 2),
            OP_DELETE_ELEMENT => (1, 1),
            _ => return Ok(Outline { slot_wide: true, ..outline }),
        };
        if tag & SAME_KEY == 0 {
            skip(&mut rest, 2, 1)?;
        }
        skip(&mut rest, numbers, texts)?;
        outline.operations += 1;
        outline.elements |= numbers > 0;
    }
    Ok(outline)
}

fn skip(rest: &mut &[u8], numbers: usize, texts: usize) -> Result<(), BodyError> {
    for _ in 0..numbers {
        number(rest)?;
    }
    for _ in 0..texts {
        let len = usize::try_from(number(rest)?).map_err(|_| ENDS)?;
        *rest = rest.get(len..).ok_or(ENDS)?;
    }
    Ok(())
}

fn number(rest: &mut impl Buf) -> Result<u64, BodyError> {
    varint::take(rest).map_err(|bad| match bad {
        varint::Bad::Short => ENDS,
        varint::Bad::TooLarge => BodyError("number too large"),
    })
}

const ENDS: BodyError = BodyError("ends within an operation");

/// In a larger body, a value of less than an eighth of the body is copied, so that it does not keep the whole
/// body in memory.
const SHARED_MAX: usize = 4096;

/// Decodes a body, one operation at a time; returns nothing after an error. Most values share the body's memory, but a
/// small one does not keep a large body.
pub struct BodyReader {
    rest: Bytes,
    /// Of the whole body, in bytes.
    len: usize,
    origin: Origin,
    last: Option<(TableId, Slot, Blob)>,
}

impl BodyReader {
    pub fn new(body: Bytes) -> Result<BodyReader, BodyError> {
        match body.as_ref() {
            [BODY_FORMAT, origin, ..] => {
                Ok(BodyReader { origin: Origin(*origin), len: body.len(), rest: body.slice(2..), last: None })
            }
            [_, _, ..] => Err(BodyError("unknown format")),
            _ => Err(BodyError("shorter than its head")),
        }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    fn operation(&mut self) -> Result<Operation, BodyError> {
        let tag = self.byte()?;
        match tag & OP_MASK {
            OP_PUT | OP_DELETE | OP_PUT_ELEMENT | OP_DELETE_ELEMENT => {
                self.effect(tag).map(Operation::Effect)
            }
            OP_FLUSH if tag == OP_FLUSH => self.flush().map(Operation::SlotWide),
            OP_SWAP_TABLES if tag == OP_SWAP_TABLES => {
                let (a, b) = (self.table()?, self.table()?);
                Ok(Operation::SlotWide(SlotWide::SwapTables { a, b, slots: Vec::new() }))
            }
            OP_SWAP_SLOTS if tag == OP_SWAP_SLOTS => self.swap_slots().map(Operation::SlotWide),
            OP_ADOPT if tag == OP_ADOPT => self.adopt().map(Operation::SlotWide),
            _ => Err(BodyError("unknown operation")),
        }
    }

    fn adopt(&mut self) -> Result<SlotWide, BodyError> {
        let (table, slot) = (self.table()?, self.slot()?);
        let generation = u32::try_from(self.number()?).ok().filter(|number| *number < u32::MAX - 1);
        let adopted = Adopted {
            incarnation: Generation(generation.ok_or(BodyError("generation too large"))?),
            index: self.number()?,
            term: self.number()?,
            keys_estimate: self.number()?,
        };
        Ok(SlotWide::Adopt { table, slot, adopted })
    }

    fn effect(&mut self, tag: u8) -> Result<Effect, BodyError> {
        let existed = match tag & !(OP_MASK | SAME_KEY) {
            0 => None,
            EXISTED_KNOWN => Some(false),
            both if both == EXISTED_KNOWN | EXISTED => Some(true),
            _ => return Err(BodyError("unknown flag")),
        };
        if tag & SAME_KEY == 0 {
            let (table, slot, name) = (self.table()?, self.slot()?, self.bytes()?);
            if name.len() > NAME_MAX_BYTES {
                return Err(BodyError("a name is too long"));
            }
            self.last = Some((table, slot, Blob::compact(name)));
        }
        let (table, slot, name) = self.last.clone().ok_or(BodyError("no key before"))?;
        let change = match tag & OP_MASK {
            OP_PUT => Change::Put(Row::decode(&self.value()?).map_err(|error| BodyError(error.0))?),
            OP_DELETE => Change::Delete,
            op => {
                let version = Version(self.number()?);
                let sub = SmallVec::from_slice(&self.bytes()?);
                let value = if op == OP_PUT_ELEMENT { Some(self.value()?) } else { None };
                Change::Element { version, sub, value }
            }
        };
        Ok(Effect { table, slot, name, change, existed })
    }

    fn flush(&mut self) -> Result<SlotWide, BodyError> {
        Ok(SlotWide::Flush { table: self.table()?, slots: self.ranges()? })
    }

    fn swap_slots(&mut self) -> Result<SlotWide, BodyError> {
        let (a, b, slots) = (self.table()?, self.table()?, self.ranges()?);
        if slots.is_empty() {
            return Err(BodyError("a swap of no slots"));
        }
        Ok(SlotWide::SwapTables { a, b, slots })
    }

    fn ranges(&mut self) -> Result<Vec<SlotRange>, BodyError> {
        let count = self.number()?;
        let mut slots = Vec::new();
        for _ in 0..count {
            let first = self.slot()?;
            let more = u16::try_from(self.number()?).map_err(|_| BodyError("slot too large"))?;
            let last = Slot(first.0.checked_add(more).ok_or(BodyError("slot too large"))?);
            slots.push(SlotRange { first, last });
        }
        Ok(slots)
    }

    fn table(&mut self) -> Result<TableId, BodyError> {
        u32::try_from(self.number()?).map(TableId).map_err(|_| BodyError("table too large"))
    }

    fn slot(&mut self) -> Result<Slot, BodyError> {
        u16::try_from(self.number()?).map(Slot).map_err(|_| BodyError("slot too large"))
    }

    fn byte(&mut self) -> Result<u8, BodyError> {
        if self.rest.is_empty() { Err(ENDS) } else { Ok(self.rest.get_u8()) }
    }

    fn bytes(&mut self) -> Result<Bytes, BodyError> {
        let len = self.number()?;
        match usize::try_from(len) {
            Ok(len) if len <= self.rest.len() => Ok(self.rest.split_to(len)),
            _ => Err(ENDS),
        }
    }

    fn value(&mut self) -> Result<Bytes, BodyError> {
        let value = self.bytes()?;
        let shares = self.len <= SHARED_MAX || value.len() >= self.len / 8;
        Ok(if shares { value } else { copied(&value) })
    }

    fn number(&mut self) -> Result<u64, BodyError> {
        number(&mut self.rest)
    }
}

impl Iterator for BodyReader {
    type Item = Result<Operation, BodyError>;

    fn next(&mut self) -> Option<Result<Operation, BodyError>> {
        if self.rest.is_empty() {
            return None;
        }
        let operation = self.operation();
        if operation.is_err() {
            self.rest = Bytes::new();
        }
        Some(operation)
    }
}

#[cfg(test)]
mod tests {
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
            (any::<u64>(), vec(any::<u8>(), 0..20), option::of(bytes(200))).prop_map(
                |(version, sub, value)| {
                    Change::Element { version: Version(version), sub: SmallVec::from_vec(sub), value }
                }
            ),
        ]
    }

    fn operation() -> impl Strategy<Value = Operation> {
        let name = prop_oneof![Just(Bytes::from_static(b"same")), bytes(40)];
        let effect = (0..3u32, 0..3u16, name, change(), option::of(any::<bool>())).prop_map(
            |(table, slot, name, change, existed)| {
                let existed = existed.filter(|_| !matches!(change, Change::Element { .. }));
                Operation::Effect(Effect {
                    table: TableId(table),
                    slot: Slot(slot),
                    name: name.into(),
                    change,
                    existed,
                })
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
        let mut out = Vec::new();
        let mut body = BodyWriter::new(&mut out, Origin::TRANSACTION);
        for operation in operations {
            match operation {
                Operation::Effect(effect) => body.effect(effect),
                Operation::SlotWide(change) => body.slot_wide(change),
            }
        }
        out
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
                matches!(operation, Operation::Effect(Effect { change: Change::Element { .. }, .. }))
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
        for body in [&[][..], &[1], &[2, 1]] {
            assert!(BodyReader::new(Bytes::copy_from_slice(body)).is_err(), "{body:?}");
        }
        for operation in [
            &[0][..],
            &[9],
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
}
