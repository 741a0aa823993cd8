//! The body of a log frame: what a command did, as effects that mean the same on every node.
//!
//! A body contains no generation, and nothing that a replay could compute differently. "Log body" in
//! FORMAT.md has the layout. This module knows nothing of frames, positions or RocksDB.

use super::key::{Generation, NAME_MAX_BYTES};
use super::patch;
use super::row::{Row, Version};
use super::tx::{Change, Effect, Unprepared};
use super::varint;
use bytes::{Buf, Bytes};
use haypile_base::limits::patches::PATCHES_PER_RECORD_MAX;
use haypile_base::slot::{Slot, TableId};
use haypile_base::value::{Blob, copied};
use smallvec::SmallVec;

/// Version of the layout; any other is refused.
const BODY_FORMAT: u8 = 1;
/// The same layout, in a body that has patches.
const WITH_PATCHES: u8 = 2;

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
    /// Internal: a standby cluster becomes a source. See `skips_indexes`.
    #[doc(hidden)]
    pub const PROMOTION: Origin = Origin(18);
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
    /// Internal: an effect whose `patch::value` is a patch for the value that it replaces.
    #[doc(hidden)]
    Patch(Effect),
}

const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;
const OP_PUT_ELEMENT: u8 = 3;
const OP_DELETE_ELEMENT: u8 = 4;
const OP_FLUSH: u8 = 5;
const OP_SWAP_TABLES: u8 = 6;
const OP_SWAP_SLOTS: u8 = 7;
const OP_ADOPT: u8 = 8;
const OP_PATCH: u8 = 9;
const OP_PATCH_ELEMENT: u8 = 10;
const OP_MASK: u8 = 0x0f;
/// The operation's key is that of the previous effect.
const SAME_KEY: u8 = 0x10;
const EXISTED_KNOWN: u8 = 0x20;
const EXISTED: u8 = 0x40;

/// Appends an encoded body to a buffer, one operation at a time.
pub struct BodyWriter<'a> {
    out: &'a mut Vec<u8>,
    /// Where the body begins in `out`.
    start: usize,
    last: Option<(TableId, Slot, &'a [u8])>,
}

impl<'a> BodyWriter<'a> {
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, origin: Origin) -> BodyWriter<'a> {
        let start = out.len();
        out.extend_from_slice(&[BODY_FORMAT, origin.0]);
        BodyWriter { out, start, last: None }
    }

    #[inline]
    pub fn effects(&mut self, effects: &'a [Effect]) {
        for effect in effects {
            self.effect(effect);
        }
    }

    /// Internal.
    #[doc(hidden)]
    pub fn operation(&mut self, operation: &'a Operation) {
        match operation {
            Operation::Effect(effect) => self.effect(effect),
            Operation::SlotWide(wide) => self.slot_wide(wide),
            Operation::Patch(effect) => self.write_patch(effect, &effect.change),
        }
    }

    /// Internal: writes an effect with a patch in place of its value.
    #[doc(hidden)]
    pub fn patch(&mut self, effect: &'a Effect, patch: Bytes) {
        self.write_patch(effect, &patch::with_value(effect, patch).change);
    }

    fn write_patch(&mut self, effect: &'a Effect, change: &Change) {
        self.out[self.start] = WITH_PATCHES;
        self.write(
            if matches!(change, Change::Put(_)) { OP_PATCH } else { OP_PATCH_ELEMENT },
            effect,
            change,
        );
    }

    pub fn effect(&mut self, effect: &'a Effect) {
        let op = match &effect.change {
            Change::Put(_) => OP_PUT,
            Change::Delete => OP_DELETE,
            Change::Element { value: Some(_), .. } => OP_PUT_ELEMENT,
            Change::Element { value: None, .. } => OP_DELETE_ELEMENT,
        };
        self.write(op, effect, &effect.change);
    }

    #[inline(always)]
    fn write(&mut self, op: u8, effect: &'a Effect, change: &Change) {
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
        match change {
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

/// Internal: the body with these operations.
#[doc(hidden)]
pub fn encode(origin: Origin, operations: &[Operation]) -> Vec<u8> {
    let mut body = Vec::new();
    let mut writer = BodyWriter::new(&mut body, origin);
    operations.iter().for_each(|operation| writer.operation(operation));
    body
}

/// Internal: whether a body has an `Operation::Patch`.
#[doc(hidden)]
#[inline]
pub fn has_patches(body: &[u8]) -> bool {
    body.first() == Some(&WITH_PATCHES)
}

/// Internal: turns the patches of a record into effects. `stored` finds a base that no earlier operation of the record
/// has written. A patch stays as it is if its base is missing. Returns whether none has stayed.
#[doc(hidden)]
pub fn resolve_patches<E>(
    operations: &mut [Operation],
    mut stored: impl FnMut(&Effect) -> Result<Option<Bytes>, E>,
) -> Result<bool, E> {
    let mut is_whole = true;
    for at in 0..operations.len() {
        let Operation::Patch(effect) = &operations[at] else { continue };
        let earlier = operations[..at].iter().rev().find_map(|operation| match operation {
            Operation::Effect(earlier) if patch::is_same_place(earlier, effect) => Some(earlier),
            _ => None,
        });
        let found = if earlier.is_none() { stored(effect)? } else { None };
        let base = earlier.map_or(found.as_deref(), patch::value);
        match base.zip(patch::value(effect)).and_then(|(base, steps)| patch::apply(base, steps)) {
            Some(new) => operations[at] = Operation::Effect(patch::with_value(effect, new)),
            None => is_whole = false,
        }
    }
    Ok(is_whole)
}

/// Appends the operations of one body to another, which may still be empty. Neither may have patches.
pub fn append_body(body: &mut Vec<u8>, other: &[u8]) {
    const HEAD_BYTES: usize = 2;
    body.extend_from_slice(&other[if body.is_empty() { 0 } else { HEAD_BYTES }..]);
}

/// A body that cannot be decoded: it is damaged, or was written by a newer program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("log body: {0}")]
pub struct BodyError(pub &'static str);

/// Internal: whether this record may have any higher index than the one before it in its term. The versions of values are
/// made from indexes, so a standby that is promoted must go on above those of its source.
#[doc(hidden)]
pub fn skips_indexes(body: &[u8]) -> bool {
    origin(body) == Some(Origin::PROMOTION)
}

/// The origin of a body, without decoding the rest.
pub fn origin(body: &[u8]) -> Option<Origin> {
    match body {
        [BODY_FORMAT | WITH_PATCHES, origin, ..] => Some(Origin(*origin)),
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
    let [BODY_FORMAT | WITH_PATCHES, _, rest @ ..] = body else { return Err(BodyError("unknown format")) };
    let (mut rest, mut outline) = (rest, Outline::default());
    while let Some((&tag, after)) = rest.split_first() {
        rest = after;
        let op = tag & OP_MASK;
        let (numbers, texts) = match op {
            OP_PUT | OP_PATCH => (0, 1),
            OP_DELETE => (0, 0),
            OP_PUT_ELEMENT | OP_PATCH_ELEMENT => (1, 2),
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
    /// How many more patches the body may have.
    patches_left: usize,
}

impl BodyReader {
    pub fn new(body: Bytes) -> Result<BodyReader, BodyError> {
        match body.as_ref() {
            [BODY_FORMAT | WITH_PATCHES, origin, ..] => {
                let patches_left = if has_patches(&body) { PATCHES_PER_RECORD_MAX } else { 0 };
                Ok(BodyReader {
                    origin: Origin(*origin),
                    len: body.len(),
                    rest: body.slice(2..),
                    last: None,
                    patches_left,
                })
            }
            [_, _, ..] => Err(BodyError("unknown format")),
            _ => Err(BodyError("shorter than its head")),
        }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    fn operation(&mut self, tag: u8) -> Result<Operation, BodyError> {
        match tag & OP_MASK {
            OP_PUT | OP_DELETE | OP_PUT_ELEMENT | OP_DELETE_ELEMENT => {
                self.effect(tag).map(Operation::Effect)
            }
            OP_PATCH | OP_PATCH_ELEMENT => {
                self.patches_left = self.patches_left.checked_sub(1).ok_or(BodyError("too many patches"))?;
                let effect = self.effect(tag)?;
                patch::value(&effect).and_then(patch::steps).ok_or(BodyError("a patch is malformed"))?;
                Ok(Operation::Patch(effect))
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
            OP_PUT | OP_PATCH => {
                Change::Put(Row::decode(&self.value()?).map_err(|error| BodyError(error.0))?)
            }
            OP_DELETE => Change::Delete,
            op => {
                let version = Version(self.number()?);
                let sub = SmallVec::from_slice(&self.bytes()?);
                let value = if op == OP_DELETE_ELEMENT { None } else { Some(self.value()?) };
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
        let tag = self.rest.try_get_u8().ok()?;
        let operation = self.operation(tag);
        if operation.is_err() {
            self.rest = Bytes::new();
        }
        Some(operation)
    }
}

#[cfg(test)]
mod tests;
