//! Translates log records into commands that bring a Redis replica to the same state.
//!
//! A record says what rows and elements have become, not which command changed them. So most commands replace
//! a whole small value or set single elements of a large one. If a record has all elements of a value, the
//! value is recreated. Only commands of Redis 5.0 are used, unless the replica is known to be newer. This
//! file knows no sockets. Where a record is not enough, the caller sends the key with `full_value`.

use super::changes::{Age, Changes, OfVersion, OwnedKey, by_key};
use super::command_buffer::CommandBuffer;
use super::field_expiry::FieldExpiries;
use super::recorded::Recorded;
use super::source::reading;
use super::{lists, streams};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::resp::encode;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_base::value::Blob;
use haypile_commands::types::any;
use haypile_commands::types::dump::{self, Reader};
use haypile_commands::types::names;
use haypile_commands::types::packed::damaged;
use haypile_commands::types::value::Stored;
use haypile_commands::types::zset::{stored_score, without_pages};
use haypile_storage::store::effects::{Operation, Origin, SlotRange, SlotWide};
use haypile_storage::store::row::{Body, Extra, Kind, Row, STRING_PIECE_BYTES, Version};
use haypile_storage::store::tx::{Effect, OwnChanges, Tx};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// How many long strings and streams are remembered, to recognise new ones.
const BEGUN_MAX: usize = 200_000;
/// Why the stream cannot go on: the Redis needs a new copy.
#[derive(Debug, thiserror::Error)]
pub enum TranslateError {
    #[error("a record cannot be read: {0}")]
    Record(String),
    #[error("only some slots of a database were emptied or replaced")]
    Slots,
}

impl From<Stop> for TranslateError {
    fn from(stop: Stop) -> TranslateError {
        TranslateError::Record(format!("{stop:?}"))
    }
}

/// Translates one record after the other, and remembers what the replica has of large values.
pub struct Translator {
    pub reader: Reader,
    hash: SlotHash,
    /// This node may have other slots than those that a record is about.
    is_sharded: bool,
    /// The index of each slot's last record in the full copy. A version that began later is new to the
    /// replica.
    copied: FxHashMap<(TableId, Slot), u64>,
    /// The versions of long strings and streams that have begun since, and that the Redis has.
    begun: FxHashMap<(TableId, Blob), Version>,
    pub lists: lists::Lists,
}

/// A record of the log.
pub struct Record {
    pub origin: Origin,
    pub operations: Vec<Operation>,
    /// The index that the record has in each slot.
    pub indexes: FxHashMap<(TableId, Slot), u64>,
    /// It has the operations of all shards of its command.
    pub is_whole: bool,
}

impl Translator {
    pub fn new(
        reader: Reader,
        hash: SlotHash,
        is_sharded: bool,
        copied: FxHashMap<(TableId, Slot), u64>,
        lists: lists::Lists,
    ) -> Translator {
        Translator { reader, hash, is_sharded, copied, begun: FxHashMap::default(), lists }
    }

    /// Appends the commands for a record. Returns the keys for which the record is not enough, and whose full
    /// values must be sent.
    pub fn record(
        &mut self,
        record: Record,
        out: &mut CommandBuffer,
    ) -> Result<Vec<OwnedKey>, TranslateError> {
        let Record { origin, operations, indexes, is_whole } = record;
        if origin == Origin::UNPREPARED {
            return Ok(Vec::new());
        }
        let operations = without_pages(origin, operations)?;
        let patched = operations
            .iter()
            .filter_map(|of| if let Operation::Patch(effect) = of { Some(effect.clone()) } else { None });
        let mut need_full_value: Vec<_> =
            by_key(patched.collect()).into_iter().map(|changes| changes.key).collect();
        need_full_value.iter().for_each(|key| self.forget(key));
        let mut effects = self.wide(operations, is_whole, out)?;
        effects.retain(|effect| {
            !need_full_value.iter().any(|key| key.table == effect.table && key.name == effect.name)
        });
        for changes in by_key(effects) {
            let index = indexes.get(&(changes.key.table, changes.key.slot)).copied().unwrap_or_default();
            let before = (out.bytes.len(), out.selected);
            match self.key(&changes, index, origin, out) {
                Ok(()) => {}
                Err(Stop::Cold) => {
                    out.bytes.truncate(before.0);
                    out.selected = before.1;
                    self.forget(&changes.key);
                    need_full_value.push(changes.key);
                }
                Err(stop) => return Err(stop.into()),
            }
        }
        Ok(need_full_value)
    }

    /// Forgets what is known of a key that gets another value.
    fn forget(&mut self, key: &OwnedKey) {
        if !self.begun.is_empty() {
            self.begun.remove(&(key.table, key.name.clone()));
        }
        self.lists.forget(key.table, &key.name);
    }

    /// Appends commands for operations on whole tables. Returns the effects that remain after these.
    fn wide(
        &mut self,
        operations: Vec<Operation>,
        is_whole: bool,
        out: &mut CommandBuffer,
    ) -> Result<Vec<Effect>, TranslateError> {
        let (mut effects, mut swapped) = (Vec::new(), None);
        let mut flushed: BTreeMap<TableId, Vec<SlotRange>> = BTreeMap::new();
        for operation in operations {
            match operation {
                Operation::Effect(effect) => effects.push(effect),
                Operation::Patch(_) => {}
                Operation::SlotWide(SlotWide::Flush { table, slots }) if is_whole => {
                    let is_gone = |slot: Slot| slots.iter().any(|range| range.holds(slot));
                    effects.retain(|effect: &Effect| effect.table != table || !is_gone(effect.slot));
                    flushed.entry(table).or_default().extend(slots);
                }
                // There is one for each shard, all alike. A transaction with several swaps needs a new copy.
                Operation::SlotWide(SlotWide::SwapTables { a, b, .. })
                    if is_whole && swapped.is_none_or(|pair| pair == (a, b)) =>
                {
                    swapped = Some((a, b))
                }
                Operation::SlotWide(_) => return Err(TranslateError::Slots),
            }
        }
        // In sharding mode, the rest of a database may belong to another node.
        if !flushed.values().all(|ranges| are_all(ranges, self.hash.slots())) {
            return Err(TranslateError::Slots);
        }
        if let Some((a, b)) = swapped {
            if self.is_sharded || !(flushed.is_empty() && effects.is_empty()) {
                return Err(TranslateError::Slots);
            }
            self.forget_tables(&[a, b]);
            self.swap_copied(a, b);
            out.command(a, &[b"SWAPDB", a.0.to_string().as_bytes(), b.0.to_string().as_bytes()]);
        }
        let flushed: Vec<TableId> = flushed.into_keys().collect();
        self.forget_tables(&flushed);
        flushed.iter().for_each(|table| out.command(*table, &[b"FLUSHDB"]));
        Ok(effects)
    }

    fn forget_tables(&mut self, tables: &[TableId]) {
        if !tables.is_empty() {
            self.begun.retain(|(table, _), _| !tables.contains(table));
            self.lists.forget_tables(tables);
        }
    }

    /// Versions go with the data.
    fn swap_copied(&mut self, a: TableId, b: TableId) {
        let moved = |table| {
            if table == a {
                b
            } else if table == b {
                a
            } else {
                table
            }
        };
        let all = std::mem::take(&mut self.copied).into_iter();
        self.copied = all.map(|((table, slot), index)| ((moved(table), slot), index)).collect();
    }

    fn key(
        &mut self,
        changes: &Changes,
        index: u64,
        origin: Origin,
        out: &mut CommandBuffer,
    ) -> Result<(), Stop> {
        let OwnedKey { table, name, .. } = &changes.key;
        let row = match &changes.row {
            None => return self.elements_alone(changes, out),
            Some(None) => {
                self.forget(&changes.key);
                out.command(*table, &[b"UNLINK", name]);
                return Ok(());
            }
            Some(Some(row)) => row,
        };
        if origin == Origin::LARGE_VALUE && row.version().is_some_and(Version::is_unprepared) {
            return Err(Stop::Cold);
        }
        match &row.body {
            Body::Inline(_) => {
                self.forget(&changes.key);
                return self.small(&changes.key, row, out);
            }
            Body::Pieces { version, len } => self.pieces(changes, (*version, *len), index, out)?,
            // Redis has no commands that would write the chunks of a document, or the counts of a filter.
            Body::Elements { extra: Extra::Header(_), .. } => return Err(Stop::Cold),
            Body::Elements { version, count, extra } => {
                let elements = OfVersion::new(changes, *version);
                match (row.kind, extra) {
                    (Kind::List, Extra::List(ends)) => {
                        self.lists.change(&changes.key, (*count, *ends), &elements, out)?;
                    }
                    (Kind::Stream, Extra::Stream(head)) => {
                        let age = match changes.existed {
                            Some(false) => None,
                            _ => Some(self.age(&changes.key, *version, index)),
                        };
                        streams::change(&changes.key, (*count, head), age, &elements, self.reader, out)?;
                        if age != Some(Age::Known) {
                            self.note_begun(&changes.key, *version);
                        }
                    }
                    (kind, _) => named(&changes.key, kind, Some(*count), &elements, self.reader, out)?,
                }
            }
        }
        match row.expire_ms {
            Some(at) => out.command(*table, &[b"PEXPIREAT", name, at.to_string().as_bytes()]),
            None if may_end_expiry(origin) => out.command(*table, &[b"PERSIST", name]),
            None => {}
        }
        Ok(())
    }

    /// A value that is in its row.
    fn small(&self, key: &OwnedKey, row: &Row, out: &mut CommandBuffer) -> Result<(), Stop> {
        let OwnedKey { table, name, .. } = key;
        if let (Body::Inline(value), Kind::String, None) = (&row.body, row.kind, row.expire_ms) {
            out.command(*table, &[b"SET", name, value]);
            return Ok(());
        }
        let (mut source, mut changes) =
            (Recorded { row: Some(row.clone()), ..Recorded::default() }, OwnChanges::default());
        // At time 0 nothing counts as expired. The replica is sent a deletion when a key expires.
        let mut tx = Tx::new(reading(*table, self.hash, 0), &mut source, &mut changes);
        let payload = dump::encode_for(self.reader, &any::export(&mut tx, key.to_ref(), row)?);
        let ends = row.expire_ms.unwrap_or(0).to_string();
        out.command(*table, &[b"RESTORE", name, ends.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
        Ok(())
    }

    /// A long string: those of its pieces that were written.
    fn pieces(
        &mut self,
        changes: &Changes,
        (version, len): (Version, u64),
        index: u64,
        out: &mut CommandBuffer,
    ) -> Result<(), Stop> {
        let written = changes.elements.iter().filter(|(of, ..)| *of == version).count() as u64;
        let has_all = written == len.div_ceil(STRING_PIECE_BYTES as u64);
        match self.age(&changes.key, version, index) {
            Age::Unsure if !has_all => return Err(Stop::Cold),
            Age::Known => {}
            Age::New | Age::Unsure => {
                out.command(changes.key.table, &[b"UNLINK", &changes.key.name]);
                self.note_begun(&changes.key, version);
            }
        }
        set_pieces(changes, version, out)
    }

    /// Whether the Redis has this version of a key. `index`: of the record that has written it.
    fn age(&self, key: &OwnedKey, version: Version, index: u64) -> Age {
        let begun = version.0 >> 16;
        let copied = self.copied.get(&(key.table, key.slot)).copied().unwrap_or_default();
        match begun {
            _ if begun == index => Age::New,
            _ if begun <= copied => Age::Known,
            _ if self.begun.get(&(key.table, key.name.clone())) == Some(&version) => Age::Known,
            // A slow command begins a version earlier than its record is logged.
            _ => Age::Unsure,
        }
    }

    /// The Redis has this version of a long string or stream.
    pub fn note_begun(&mut self, key: &OwnedKey, version: Version) {
        if self.begun.len() >= BEGUN_MAX {
            self.begun.clear();
        }
        self.begun.insert((key.table, key.name.clone()), version);
    }

    /// The row is as it was. What kind of value it is follows from its elements.
    fn elements_alone(&mut self, changes: &Changes, out: &mut CommandBuffer) -> Result<(), Stop> {
        let newest = changes.elements.iter().map(|(version, ..)| *version).max();
        let version = newest.ok_or_else(damaged)?;
        let elements = OfVersion::new(changes, version);
        match kind_of(&elements)? {
            None => set_pieces(changes, version, out),
            Some(Kind::List) => self.lists.change_inside(&changes.key, &elements, out),
            Some(Kind::Stream) => {
                streams::change_groups(&changes.key, false, &elements, self.reader, out)?;
                streams::change_idempotency(&changes.key, &elements, |_| true, self.reader, out)
            }
            Some(kind) => named(&changes.key, kind, None, &elements, self.reader, out),
        }
    }
}

/// Whether these ranges have all slots from 0 on.
fn are_all(ranges: &[SlotRange], slots: u16) -> bool {
    let mut ranges: Vec<_> = ranges.iter().map(|range| (range.first.0, range.last.0)).collect();
    ranges.sort_unstable();
    let next = |next: u16, (first, last): (u16, u16)| match first <= next {
        true => next.max(last.saturating_add(1)),
        false => next,
    };
    ranges.into_iter().fold(0, next) >= slots
}

/// Commands on one collection never change the expiry time of their key. Other commands may have removed it.
fn may_end_expiry(origin: Origin) -> bool {
    ![Origin::HASH, Origin::LIST, Origin::SET, Origin::SORTED_SET, Origin::STREAM].contains(&origin)
}

/// What kind of collection has elements like these, where a change leaves the row as it is. None: a long string.
fn kind_of(elements: &OfVersion<'_>) -> Result<Option<Kind>, Stop> {
    let Some((sub, value)) = elements.tagged(1).next() else {
        // The number of a piece. No string is so long that its first byte is used, and elements of streams have their tag there.
        let is_piece = elements.iter().all(|(sub, _)| sub.len() == size_of::<u32>() && sub[0] == 0);
        return Ok((!is_piece).then_some(Kind::Stream));
    };
    let name = names::name_of(sub)?;
    if names::sub(name)[..] != *sub {
        return Ok(Some(Kind::List));
    }
    // A member of a sorted set is there by its score, too.
    let by_score = value.map(|score| [&[2][..], score, name].concat());
    let is_scored = by_score.is_some_and(|place| elements.tagged(2).any(|(sub, _)| sub == place));
    Ok(Some(if is_scored { Kind::SortedSet } else { Kind::Hash }))
}

fn set_pieces(changes: &Changes, version: Version, out: &mut CommandBuffer) -> Result<(), Stop> {
    for (_, sub, piece) in changes.elements.iter().filter(|(of, ..)| *of == version) {
        let number = sub[..].try_into().map(u32::from_be_bytes).map_err(|_| damaged())?;
        let offset = (u64::from(number) * STRING_PIECE_BYTES as u64).to_string();
        let Some(piece) = piece else { return Err(Stop::Cold) };
        out.command(changes.key.table, &[b"SETRANGE", &changes.key.name, offset.as_bytes(), piece]);
    }
    Ok(())
}

/// Hashes, sets and sorted sets: what was set, then what was removed. `count`: of the elements, if the row was written.
fn named(
    key: &OwnedKey,
    kind: Kind,
    count: Option<u64>,
    elements: &OfVersion<'_>,
    reader: Reader,
    out: &mut CommandBuffer,
) -> Result<(), Stop> {
    let (mut set, mut gone, mut expiries) = (Vec::new(), Vec::new(), FieldExpiries::new(reader));
    let mut number = 0;
    for (sub, value) in elements.tagged(1) {
        let name = Bytes::copy_from_slice(names::name_of(sub)?);
        let Some(value) = value else {
            gone.push(name);
            continue;
        };
        number += 1;
        match kind {
            Kind::Hash => {
                expiries.add(&name, Stored::decode(value)?.expire_ms);
                set.extend([name, elements.read(key, value)?]);
            }
            Kind::SortedSet => {
                let score = stored_score(value)?;
                set.extend([encode::double(score).into(), name]);
            }
            _ => set.push(name),
        }
    }
    if count == Some(number) {
        // The record has all elements, so nothing of an earlier value remains.
        out.command(key.table, &[b"UNLINK", &key.name]);
        gone.clear();
    }
    let (add, remove, each): (&[u8], &[u8], _) = match kind {
        Kind::Hash => (b"HSET", b"HDEL", 2),
        Kind::SortedSet => (b"ZADD", b"ZREM", 2),
        _ => (b"SADD", b"SREM", 1),
    };
    out.with_all(key.table, &[add, &key.name], &set, each);
    expiries.send(key, out);
    out.with_all(key.table, &[remove, &key.name], &gone, 1);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_empty_only_if_all_of_its_slots_are() {
        let are_all = |ranges: &[(u16, u16)]| {
            let range = |(first, last): &(u16, u16)| SlotRange { first: Slot(*first), last: Slot(*last) };
            are_all(&ranges.iter().map(range).collect::<Vec<_>>(), 1024)
        };
        assert!(are_all(&[(512, 1023), (0, 511)]));
        assert!(are_all(&[(0, 1023), (3, 4)]));
        assert!(!are_all(&[(0, 511)]) && !are_all(&[(512, 1023)]) && !are_all(&[]));
        assert!(!are_all(&[(0, 510), (512, 1023)]));
    }
}
