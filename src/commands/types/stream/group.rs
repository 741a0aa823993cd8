//! A consumer group: how far it has read, and its pending entries.
//!
//! Each pending entry has two elements, one by id and one by consumer, so that both orders can be scanned. One
//! that XNACK has released belongs to no consumer, and has only the first.
//! Knows nothing of the entries' content.

use super::idempotency::numbers;
use super::{Elements, sub};
use crate::types::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx};
use std::collections::BTreeMap;

/// Redis's encoding of an unknown number or time.
const UNKNOWN: u64 = u64::MAX;

/// The number of deliveries does not count beyond this.
pub const DELIVERIES_MAX: u64 = i64::MAX.unsigned_abs();

/// Number of ids that are read together when the entries of one consumer are listed.
const BATCH: usize = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupHead {
    /// The last id that was delivered.
    pub last_id: StreamId,
    /// The greatest id that was ever pending. An entry above it cannot be pending, so no lookup is needed.
    highest: StreamId,
    /// Number of entries read, counted from the first one ever added; `None` if unknown.
    pub entries_read: Option<u64>,
    pub pending: u64,
    pub consumers: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// When it last sent a command, milliseconds since the epoch.
    pub seen_ms: u64,
    /// When it last received an entry, milliseconds since the epoch.
    pub active_ms: Option<u64>,
    pub pending: u64,
}

/// An entry that was delivered and not acknowledged yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    /// Time of the last delivery, milliseconds since the epoch; 0 without a consumer.
    pub delivered_ms: u64,
    pub deliveries: u64,
    /// `None` if XNACK has released it.
    pub consumer: Option<Bytes>,
}

/// A selection of pending entries.
#[derive(Clone, Copy, Debug)]
pub struct PendingRange<'c> {
    /// Only those of this consumer.
    pub consumer: Option<&'c [u8]>,
    /// Inclusive, like `to`.
    pub from: StreamId,
    pub to: StreamId,
    /// Only those last delivered at this time or earlier, milliseconds since the epoch.
    pub delivered_until_ms: u64,
    pub count: u64,
}

impl PendingRange<'static> {
    pub const ALL: PendingRange<'static> = PendingRange {
        consumer: None,
        from: StreamId::MIN,
        to: StreamId::MAX,
        delivered_until_ms: u64::MAX,
        count: u64::MAX,
    };
}

/// A group, including the changes of the current command.
pub struct Group<'k> {
    elements: Elements<'k>,
    pub name: Bytes,
    pub head: GroupHead,
    before: Option<GroupHead>,
    /// The consumers that this command has read: as stored, and as they are now.
    known: BTreeMap<Bytes, (Option<Consumer>, Consumer)>,
}

impl<'k> Group<'k> {
    pub(super) fn load(
        tx: &mut Tx<'_>,
        elements: Elements<'k>,
        name: &[u8],
    ) -> Result<Option<Group<'k>>, Stop> {
        let stored = elements.get(tx, &sub::group(name))?;
        stored.map(|stored| Group::of(elements, name, &stored)).transpose()
    }

    pub(super) fn of(elements: Elements<'k>, name: &[u8], stored: &[u8]) -> Result<Group<'k>, Stop> {
        let head = GroupHead::decode(stored)?;
        let name = Bytes::copy_from_slice(name);
        Ok(Group { elements, name, head, before: Some(head), known: BTreeMap::new() })
    }

    pub(super) fn new(
        elements: Elements<'k>,
        name: &[u8],
        last_id: StreamId,
        entries_read: Option<u64>,
    ) -> Group<'k> {
        let head = GroupHead { last_id, entries_read, ..GroupHead::default() };
        Group { elements, name: Bytes::copy_from_slice(name), head, before: None, known: BTreeMap::new() }
    }

    pub fn key(&self) -> KeyRef<'k> {
        self.elements.key
    }

    /// Stores what has changed of the group and its consumers.
    pub fn save(self, tx: &mut Tx<'_>) {
        for (name, (before, consumer)) in &self.known {
            if *before != Some(*consumer) {
                self.elements.put(tx, &sub::consumer(&self.name, name), consumer.encode());
            }
        }
        if self.before != Some(self.head) {
            self.elements.put(tx, &sub::group(&self.name), self.head.encode());
        }
    }

    /// Deletes the group with its consumers and pending entries.
    pub(super) fn delete(self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        for prefix in [sub::consumers(&self.name), sub::pending(&self.name), sub::held(&self.name)] {
            for (sub, _) in self.elements.all(tx, &prefix)? {
                self.elements.delete(tx, &sub);
            }
        }
        self.elements.delete(tx, &sub::group(&self.name));
        Ok(())
    }

    pub fn consumer(&mut self, tx: &mut Tx<'_>, name: &[u8]) -> Result<Option<&mut Consumer>, Stop> {
        if !self.known.contains_key(name) {
            let Some(stored) = self.elements.get(tx, &sub::consumer(&self.name, name))? else {
                return Ok(None);
            };
            let consumer = Consumer::decode(&stored)?;
            self.known.insert(Bytes::copy_from_slice(name), (Some(consumer), consumer));
        }
        Ok(self.known.get_mut(name).map(|(_, consumer)| consumer))
    }

    /// Records that a consumer sends a command now, and whether it gets entries. Creates it if necessary;
    /// returns true if it is new.
    pub fn open_consumer(&mut self, tx: &mut Tx<'_>, name: &[u8], gets: bool) -> Result<bool, Stop> {
        let seen_ms = tx.now_ms();
        let active_ms = gets.then_some(seen_ms);
        if let Some(consumer) = self.consumer(tx, name)? {
            consumer.seen_ms = seen_ms;
            consumer.active_ms = active_ms.or(consumer.active_ms);
            return Ok(false);
        }
        self.add_consumer(name, Consumer { seen_ms, active_ms, pending: 0 });
        Ok(true)
    }

    pub(super) fn add_consumer(&mut self, name: &[u8], consumer: Consumer) {
        self.known.insert(Bytes::copy_from_slice(name), (None, consumer));
        self.head.consumers += 1;
    }

    /// Deletes a consumer with its pending entries. Returns their number, or `None` if there is no such
    /// consumer.
    pub fn delete_consumer(&mut self, tx: &mut Tx<'_>, name: &[u8]) -> Result<Option<u64>, Stop> {
        if self.consumer(tx, name)?.is_none() {
            return Ok(None);
        }
        let held = self.elements.all(tx, &sub::held_by(&self.name, name))?;
        for (sub, _) in &held {
            self.elements.delete(tx, sub);
            self.elements.delete(tx, &sub::with_id(sub::pending(&self.name), sub::id(sub)?));
        }
        self.elements.delete(tx, &sub::consumer(&self.name, name));
        self.known.remove(name);
        let pending = held.len() as u64;
        self.head.pending = self.head.pending.checked_sub(pending).ok_or_else(damaged)?;
        self.head.consumers = self.head.consumers.checked_sub(1).ok_or_else(damaged)?;
        Ok(Some(pending))
    }

    /// All stored consumers, sorted by name.
    pub fn consumers(&self, tx: &mut Tx<'_>) -> Result<Vec<(Bytes, Consumer)>, Stop> {
        let prefix = sub::consumers(&self.name);
        let all = self.elements.all(tx, &prefix)?;
        let named = |(sub, stored): &(Sub, Bytes)| {
            Ok((Bytes::copy_from_slice(&sub[prefix.len()..]), Consumer::decode(stored)?))
        };
        all.iter().map(named).collect()
    }

    /// The pending entry with this id.
    pub fn pending_at(&self, tx: &mut Tx<'_>, id: StreamId) -> Result<Option<Pending>, Stop> {
        if self.head.pending == 0 || id > self.head.highest {
            return Ok(None);
        }
        let stored = self.elements.get(tx, &sub::with_id(sub::pending(&self.name), id))?;
        stored.map(|stored| Pending::decode(&stored)).transpose()
    }

    /// The selected pending entries, sorted by id.
    pub fn pending(
        &self,
        tx: &mut Tx<'_>,
        range: PendingRange<'_>,
    ) -> Result<Vec<(StreamId, Pending)>, Stop> {
        let mut found = Vec::new();
        if range.count == 0 || range.from > range.to {
            return Ok(found);
        }
        let Some(consumer) = range.consumer else {
            let subs = sub::between(&sub::pending(&self.name), range.from, range.to);
            self.elements.scan(tx, &subs, |sub, stored| {
                range.take(&mut found, sub::id(sub)?, Pending::decode(stored)?)
            })?;
            return Ok(found);
        };
        let mut next = Some(range.from);
        while let Some(from) = next.filter(|from| *from <= range.to) {
            let held = sub::between(&sub::held_by(&self.name, consumer), from, range.to);
            let ids = self.elements.ids(tx, &held, BATCH)?;
            for id in &ids {
                let pending = self.pending_at(tx, *id)?.ok_or_else(damaged)?;
                if !range.take(&mut found, *id, pending)? {
                    return Ok(found);
                }
            }
            next = ids.last().filter(|_| ids.len() == BATCH).and_then(|last| last.next());
        }
        Ok(found)
    }

    /// The first and the last pending id.
    pub fn pending_edges(&self, tx: &mut Tx<'_>) -> Result<Option<(StreamId, StreamId)>, Stop> {
        if self.head.pending == 0 {
            return Ok(None);
        }
        let (mut edges, all) = ([None; 2], Subs::of(&sub::pending(&self.name)));
        for (edge, subs) in edges.iter_mut().zip([all.clone(), all.backward()]) {
            self.elements.scan(tx, &subs, |sub, _| {
                *edge = Some(sub::id(sub)?);
                Ok(false)
            })?;
        }
        match edges {
            [Some(first), Some(last)] => Ok(Some((first, last))),
            _ => Err(damaged()),
        }
    }

    /// Makes entries pending for an existing consumer. `ids` are those just read from the stream, in order.
    pub fn deliver(&mut self, tx: &mut Tx<'_>, ids: &[StreamId], consumer: &[u8]) -> Result<(), Stop> {
        let (Some(first), Some(last)) = (ids.first(), ids.last()) else { return Ok(()) };
        // If the group was set back, some of the entries may be pending already.
        let mut before = BTreeMap::new();
        if *first <= self.head.highest && self.head.pending > 0 {
            before.extend(self.pending(tx, PendingRange { from: *first, to: *last, ..PendingRange::ALL })?);
        }
        let consumer = Some(Bytes::copy_from_slice(consumer));
        for id in ids {
            let now = Pending { delivered_ms: tx.now_ms(), deliveries: 1, consumer: consumer.clone() };
            self.assign(tx, *id, before.get(id), &now)?;
        }
        Ok(())
    }

    /// Makes an entry pending for an existing consumer, or for none. `before` is its previous pending entry, if it has one.
    pub fn assign(
        &mut self,
        tx: &mut Tx<'_>,
        id: StreamId,
        before: Option<&Pending>,
        now: &Pending,
    ) -> Result<(), Stop> {
        if before.is_none() {
            self.head.pending += 1;
            self.head.highest = self.head.highest.max(id);
        }
        if before.map(|before| &before.consumer) != Some(&now.consumer) {
            if let Some(before) = before {
                self.let_go(tx, id, before)?;
            }
            if let Some(consumer) = &now.consumer {
                self.consumer(tx, consumer)?.ok_or_else(damaged)?.pending += 1;
                self.elements.put(tx, &sub::with_id(sub::held_by(&self.name, consumer), id), Vec::new());
            }
        }
        self.elements.put(tx, &sub::with_id(sub::pending(&self.name), id), now.encode());
        Ok(())
    }

    /// Removes the pending entry with this id; returns whether there was one.
    pub fn acknowledge(&mut self, tx: &mut Tx<'_>, id: StreamId) -> Result<bool, Stop> {
        let Some(pending) = self.pending_at(tx, id)? else { return Ok(false) };
        self.release(tx, id, &pending)?;
        Ok(true)
    }

    /// Removes a pending entry.
    pub fn release(&mut self, tx: &mut Tx<'_>, id: StreamId, before: &Pending) -> Result<(), Stop> {
        self.let_go(tx, id, before)?;
        self.head.pending = self.head.pending.checked_sub(1).ok_or_else(damaged)?;
        self.elements.delete(tx, &sub::with_id(sub::pending(&self.name), id));
        Ok(())
    }

    fn let_go(&mut self, tx: &mut Tx<'_>, id: StreamId, pending: &Pending) -> Result<(), Stop> {
        let Some(consumer) = &pending.consumer else { return Ok(()) };
        let holder = self.consumer(tx, consumer)?.ok_or_else(damaged)?;
        holder.pending = holder.pending.checked_sub(1).ok_or_else(damaged)?;
        self.elements.delete(tx, &sub::with_id(sub::held_by(&self.name, consumer), id));
        Ok(())
    }
}

impl PendingRange<'_> {
    /// Adds an entry if it is selected; returns whether more entries are wanted.
    fn take(
        &self,
        found: &mut Vec<(StreamId, Pending)>,
        id: StreamId,
        pending: Pending,
    ) -> Result<bool, Stop> {
        if pending.delivered_ms <= self.delivered_until_ms {
            found.push((id, pending));
        }
        Ok((found.len() as u64) < self.count)
    }
}

impl GroupHead {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&self.last_id.to_be_bytes());
        out.extend_from_slice(&self.highest.to_be_bytes());
        for number in [self.entries_read.unwrap_or(UNKNOWN), self.pending, self.consumers] {
            out.extend_from_slice(&number.to_be_bytes());
        }
        out
    }

    pub(super) fn decode(stored: &[u8]) -> Result<GroupHead, Stop> {
        let [last_ms, last_seq, ms, seq, read, pending, consumers] = numbers(stored)?;
        let (last_id, highest) = (StreamId { ms: last_ms, seq: last_seq }, StreamId { ms, seq });
        Ok(GroupHead { last_id, highest, entries_read: known(read), pending, consumers })
    }
}

impl Consumer {
    fn encode(&self) -> Vec<u8> {
        let numbers = [self.seen_ms, self.active_ms.unwrap_or(UNKNOWN), self.pending];
        numbers.map(u64::to_be_bytes).concat()
    }

    pub(super) fn decode(stored: &[u8]) -> Result<Consumer, Stop> {
        let [seen_ms, active_ms, pending] = numbers(stored)?;
        Ok(Consumer { seen_ms, active_ms: known(active_ms), pending })
    }
}

impl Pending {
    /// The number of deliveries after one more.
    pub fn delivered_again(deliveries: u64) -> u64 {
        deliveries.saturating_add(1).min(DELIVERIES_MAX)
    }

    fn encode(&self) -> Vec<u8> {
        let delivered_ms = if self.consumer.is_some() { self.delivered_ms } else { UNKNOWN };
        let mut out = [delivered_ms, self.deliveries].map(u64::to_be_bytes).concat();
        out.extend_from_slice(self.consumer.as_deref().unwrap_or_default());
        out
    }

    pub(super) fn decode(stored: &[u8]) -> Result<Pending, Stop> {
        let mut packed = Packed(stored);
        let (delivered_ms, deliveries) = (known(packed.u64()?), packed.u64()?);
        let consumer = delivered_ms.map(|_| Bytes::copy_from_slice(packed.0));
        Ok(Pending { delivered_ms: delivered_ms.unwrap_or(0), deliveries, consumer })
    }
}

pub(super) fn known(number: u64) -> Option<u64> {
    (number != UNKNOWN).then_some(number)
}
