//! Streams with their consumer groups in RDB: entries are stored in listpacks of up to a hundred.
//!
//! An entry stores its ID relative to the ID of its listpack, and omits its field names if they equal those of
//! the listpack's first entry. Source: t_stream.c and rdb.c of Redis 7.0, and of 7.2 for the time at which
//! consumers were last active; for the later forms, what Redis 8.8 writes.

use super::item::Item;
use super::listpack::{self, Builder};
use super::rest::Source;
use super::{Refused, put_length, put_text};
use crate::types::producers::{DURATION_MAX_S, IdempotencyHead, MAX_SIZE_MAX, Producer, Producers};
use haypile_storage::store::row::StreamId;
use std::collections::HashSet;

/// Redis's default limits of a listpack.
const NODE_ENTRIES_MAX: usize = 100;
const NODE_BYTES_MAX: usize = 4096;

/// Memory that an entry takes beside its fields.
const ENTRY_BYTES: u64 = 64;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// RDB's encoding of an unknown `entries_read`.
const UNKNOWN: u64 = u64::MAX;

/// The least ID that an entry can have.
const ID_MIN: StreamId = StreamId { ms: 0, seq: 1 };

/// An entry's fields and values, in order; a field may occur more than once.
pub type Fields = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// Sorted by ID.
    pub entries: Vec<(StreamId, Fields)>,
    /// Number of entries.
    pub length: u64,
    /// The last ID that was assigned; no entry has a greater one.
    pub last_id: StreamId,
    /// As Redis recorded it. Meaningless if there are no entries.
    pub first_id: StreamId,
    /// The greatest ID that XDEL has deleted; zero if none.
    pub max_deleted_id: StreamId,
    /// Number of entries ever added: at least `length`, and below 2^63.
    pub entries_added: u64,
    /// Their names are unique.
    pub groups: Vec<Group>,
    pub idempotency: Producers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub name: Vec<u8>,
    /// The last ID that was delivered.
    pub last_id: StreamId,
    /// Number of entries read, counted from the first one ever added, below 2^63; `None` if unknown.
    pub entries_read: Option<u64>,
    /// Sorted by ID, each ID once. The entry itself may have been deleted.
    pub pending: Vec<Pending>,
    /// Their names are unique.
    pub consumers: Vec<Consumer>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending {
    pub id: StreamId,
    /// Time of the last delivery, milliseconds since the epoch.
    pub delivered_ms: u64,
    /// Below 2^63.
    pub deliveries: u64,
    /// Index into the group's consumers; `Pending::RELEASED` if XNACK has released it.
    pub consumer: usize,
}

impl Pending {
    pub const RELEASED: usize = usize::MAX;

    /// Index of its consumer, if it has one.
    pub fn owner(&self) -> Option<usize> {
        (self.consumer != Pending::RELEASED).then_some(self.consumer)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    pub name: Vec<u8>,
    /// When it last sent a command, milliseconds since the epoch.
    pub seen_ms: u64,
    /// When it last received an entry; `None` for never. Redis 7.0 does not record it, so `seen_ms` is used.
    pub active_ms: Option<u64>,
}

impl Stream {
    /// Whether the entries are those that the other fields speak of.
    pub fn is_whole(&self) -> bool {
        self.length == self.entries.len() as u64
            && self.entries_added >= self.length
            && self.entries.last().is_none_or(|(id, _)| *id <= self.last_id)
    }

    /// The oldest form, from Redis 7.0 on, that can hold the entries released by XNACK and the idempotent
    /// ids.
    pub fn form(&self) -> Form {
        let has_released = self.groups.iter().any(Group::has_released);
        if has_released || !self.idempotency.is_unused() { Form::Fifth } else { Form::Second }
    }
}

impl Group {
    fn has_released(&self) -> bool {
        self.pending.iter().any(|entry| entry.owner().is_none())
    }

    /// The group for a server that knows no XNACK: released entries belong to a consumer with an empty name.
    fn without_released(&self) -> Group {
        let mut group = self.clone();
        let nameless = group.consumers.iter().position(|consumer| consumer.name.is_empty());
        let nameless = nameless.unwrap_or_else(|| {
            group.consumers.push(Consumer::default());
            self.consumers.len()
        });
        group.pending.iter_mut().for_each(|entry| entry.consumer = entry.owner().unwrap_or(nameless));
        group
    }
}

/// Version of RDB's stream encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Form {
    /// Redis 5.0.
    First,
    /// Redis 7.0: adds the numbers of added and deleted entries.
    Second,
    /// Redis 7.2: adds the time at which consumers were last active.
    Third,
    /// Redis 8.6: adds idempotent ids.
    Fourth,
    /// Redis 8.8: adds the entries that XNACK has released.
    Fifth,
}

pub fn read(source: &mut Source<'_>, form: Form) -> Result<Stream, Refused> {
    let mut stream = Stream { entries: entries(source)?, ..Stream::default() };
    stream.length = source.counter()?;
    stream.last_id = id(source)?;
    if form == Form::First {
        stream.entries_added = stream.length;
        stream.first_id = match stream.entries.first() {
            // The first entries are in other parts.
            _ if stream.length > stream.entries.len() as u64 => ID_MIN,
            first => first.map_or(StreamId::MAX, |(id, _)| *id),
        };
    } else {
        stream.first_id = id(source)?;
        stream.max_deleted_id = id(source)?;
        stream.entries_added = source.counter()?;
    }
    let mut names = HashSet::new();
    for _ in 0..source.length()? {
        let group = group(source, form, &stream)?;
        if !names.insert(group.name.clone()) {
            return Err(Refused::Content);
        }
        stream.groups.push(group);
    }
    if form >= Form::Fourth {
        stream.idempotency = idempotency(source)?;
    }
    Ok(stream)
}

fn idempotency(source: &mut Source<'_>) -> Result<Producers, Refused> {
    let (duration_s, max_size) = (source.counter()?, source.counter()?);
    let (mut producers, mut names) = (Vec::new(), HashSet::new());
    for _ in 0..source.length()? {
        let name = source.element()?;
        let ids = (0..source.length()?).map(|_| Ok((source.element()?, id(source)?)));
        let ids = ids.collect::<Result<_, Refused>>()?;
        if !names.insert(name.clone()) {
            return Err(Refused::Content);
        }
        producers.push(Producer { name, ids });
    }
    let (added, duplicates) = (source.counter()?, source.counter()?);
    if !(1..=DURATION_MAX_S).contains(&duration_s) || !(1..=MAX_SIZE_MAX).contains(&max_size) {
        return Err(Refused::Content);
    }
    Ok(Producers { head: IdempotencyHead { duration_s, max_size, added, duplicates }, producers })
}

fn id(source: &mut Source<'_>) -> Result<StreamId, Refused> {
    Ok(StreamId { ms: source.length()?, seq: source.length()? })
}

fn raw_id(source: &mut Source<'_>) -> Result<StreamId, Refused> {
    Ok(StreamId::from_be_bytes(source.rest.array()?))
}

fn entries(source: &mut Source<'_>) -> Result<Vec<(StreamId, Fields)>, Refused> {
    let mut entries = Vec::new();
    let mut last_id = None;
    for _ in 0..source.length()? {
        let master_id = source.text()?.as_ref().try_into().map_err(|_| Refused::Content)?;
        let blob = source.text()?;
        let mut node = Node {
            items: listpack::open(&blob)?,
            master_id: StreamId::from_be_bytes(master_id),
            master_fields: Vec::new(),
        };
        for _ in 0..node.header()? {
            let (id, fields) = node.entry(source)?;
            if last_id >= Some(id) {
                return Err(Refused::Content);
            }
            last_id = Some(id);
            entries.extend(fields.map(|fields| (id, fields)));
        }
        if node.items.next().is_some() {
            return Err(Refused::Content);
        }
    }
    Ok(entries)
}

/// A listpack of entries.
struct Node<'b> {
    items: listpack::Elements<'b>,
    master_id: StreamId,
    master_fields: Vec<Item<'b>>,
}

impl<'b> Node<'b> {
    fn item(&mut self) -> Result<Item<'b>, Refused> {
        self.items.next().unwrap_or(Err(Refused::Content))
    }

    fn int(&mut self) -> Result<i64, Refused> {
        self.item()?.int()
    }

    fn count(&mut self) -> Result<u64, Refused> {
        u64::try_from(self.int()?).map_err(|_| Refused::Content)
    }

    /// Reads the header before the entries, and returns the number of entries, deleted ones included.
    fn header(&mut self) -> Result<u64, Refused> {
        let entries = self.count()? + self.count()?;
        self.master_fields = (0..self.count()?).map(|_| self.item()).collect::<Result<_, _>>()?;
        if self.int()? == 0 { Ok(entries) } else { Err(Refused::Content) }
    }

    /// Reads an entry: its ID, and its fields unless it is deleted.
    fn entry(&mut self, source: &mut Source<'_>) -> Result<(StreamId, Option<Fields>), Refused> {
        let flags = self.int()?;
        // Differences of 2^63 and more are written as negative numbers.
        let id = StreamId {
            ms: self.master_id.ms.wrapping_add(self.int()?.cast_unsigned()),
            seq: self.master_id.seq.wrapping_add(self.int()?.cast_unsigned()),
        };
        let same_fields = flags & SAME_FIELDS != 0;
        let deleted = flags & DELETED != 0;
        let pairs = if same_fields { self.master_fields.len() as u64 } else { self.count()? };
        let mut fields = Fields::new();
        for at in 0..pairs {
            let name = if same_fields { self.master_fields[at as usize] } else { self.item()? };
            let value = self.item()?;
            if !deleted {
                fields.push((source.keep(name.text())?, source.keep(value.text())?));
            }
        }
        if self.count()? != elements(pairs, same_fields) {
            return Err(Refused::Content);
        }
        source.spend(ENTRY_BYTES)?;
        Ok((id, (!deleted).then_some(fields)))
    }
}

/// Number of listpack elements that an entry takes: flags, the two parts of its ID, the values, and, unless the
/// fields are the same as the first entry's, the names and their number.
fn elements(pairs: u64, same_fields: bool) -> u64 {
    if same_fields { 3 + pairs } else { 3 + 1 + 2 * pairs }
}

fn group(source: &mut Source<'_>, form: Form, stream: &Stream) -> Result<Group, Refused> {
    let (name, last_id) = (source.element()?, id(source)?);
    let entries_read = match form {
        Form::First => entries_read(stream, last_id),
        _ => match source.length()? {
            UNKNOWN => None,
            read if read >> 63 == 0 => Some(read),
            _ => return Err(Refused::Content),
        },
    };
    let (pending, consumers) = pending(source, form)?;
    Ok(Group { name, last_id, entries_read, pending, consumers })
}

/// Number of entries up to `id`, for a stream whose encoding does not record deletions; `None` if unknown.
/// Source: streamEstimateDistanceFromFirstEverEntry of Redis 7.0.
fn entries_read(stream: &Stream, id: StreamId) -> Option<u64> {
    match stream.length {
        0 => Some(0),
        length if id == stream.last_id => Some(length),
        _ if id < stream.first_id => Some(0),
        _ if id == stream.first_id => Some(1),
        _ => None,
    }
}

/// Reads a group's pending entries and consumers. Each consumer is followed by the IDs that are pending for it.
fn pending(source: &mut Source<'_>, form: Form) -> Result<(Vec<Pending>, Vec<Consumer>), Refused> {
    let mut pending: Vec<Pending> = (0..source.length()?)
        .map(|_| {
            let id = raw_id(source)?;
            let delivered_ms = source.time_ms()?.ok_or(Refused::Content)?;
            Ok(Pending { id, delivered_ms, deliveries: source.counter()?, consumer: Pending::RELEASED })
        })
        .collect::<Result<_, _>>()?;
    if !pending.is_sorted_by(|a, b| a.id < b.id) {
        return Err(Refused::Content);
    }
    let mut consumers = Vec::new();
    let mut names = HashSet::new();
    for index in 0..source.length()? as usize {
        let (name, seen_ms) = (source.element()?, source.time_ms()?.ok_or(Refused::Content)?);
        let active_ms = if form < Form::Third { Some(seen_ms) } else { source.time_ms()? };
        for _ in 0..source.length()? {
            let id = raw_id(source)?;
            let at = pending.binary_search_by_key(&id, |entry| entry.id).map_err(|_| Refused::Content)?;
            if std::mem::replace(&mut pending[at].consumer, index) != Pending::RELEASED {
                return Err(Refused::Content);
            }
        }
        if !names.insert(name.clone()) {
            return Err(Refused::Content);
        }
        consumers.push(Consumer { name, seen_ms, active_ms });
    }
    let mut released = Vec::new();
    if form >= Form::Fifth {
        released = (0..source.length()?).map(|_| raw_id(source)).collect::<Result<_, _>>()?;
        released.sort_unstable();
    }
    let unowned = pending.iter().filter(|entry| entry.owner().is_none()).map(|entry| entry.id);
    if unowned.eq(released) { Ok((pending, consumers)) } else { Err(Refused::Content) }
}

/// Writes a stream. Older forms lack some of it.
pub fn put(payload: &mut Vec<u8>, stream: &Stream, form: Form) {
    put_length(payload, count_nodes(&stream.entries));
    put_nodes(payload, &stream.entries);
    put_rest(payload, stream, form);
}

/// In how many nodes `put_nodes` writes these entries.
pub fn count_nodes(entries: &[(StreamId, Fields)]) -> u64 {
    nodes(entries).len() as u64
}

/// Writes entries without the number of nodes, which stands before all of them.
pub fn put_nodes(payload: &mut Vec<u8>, entries: &[(StreamId, Fields)]) {
    for node in nodes(entries) {
        put_text(payload, &node[0].0.to_be_bytes());
        put_text(payload, &node_listpack(node));
    }
}

/// Writes what stands behind the entries. Older forms lack some of it.
pub fn put_rest(payload: &mut Vec<u8>, stream: &Stream, form: Form) {
    put_length(payload, stream.length);
    put_id(payload, stream.last_id);
    if form > Form::First {
        [stream.first_id, stream.max_deleted_id].into_iter().for_each(|id| put_id(payload, id));
        put_length(payload, stream.entries_added);
    }
    put_length(payload, stream.groups.len() as u64);
    stream.groups.iter().for_each(|group| put_group(payload, group, form));
    if form >= Form::Fourth {
        put_idempotency(payload, &stream.idempotency);
    }
}

fn put_idempotency(payload: &mut Vec<u8>, Producers { head, producers }: &Producers) {
    [head.duration_s, head.max_size, producers.len() as u64].into_iter().for_each(|n| put_length(payload, n));
    for Producer { name, ids } in producers {
        put_text(payload, name);
        put_length(payload, ids.len() as u64);
        for (id, entry) in ids {
            put_text(payload, id);
            put_id(payload, *entry);
        }
    }
    [head.added, head.duplicates].into_iter().for_each(|n| put_length(payload, n));
}

fn put_id(payload: &mut Vec<u8>, id: StreamId) {
    put_length(payload, id.ms);
    put_length(payload, id.seq);
}

/// Splits entries into nodes. None is empty, and only a single entry may exceed the size limit.
fn nodes(entries: &[(StreamId, Fields)]) -> Vec<&[(StreamId, Fields)]> {
    let (mut nodes, mut start, mut node_bytes) = (Vec::new(), 0, 0);
    for (at, (_, fields)) in entries.iter().enumerate() {
        let bytes = fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        if at > start && (at - start == NODE_ENTRIES_MAX || node_bytes + bytes > NODE_BYTES_MAX) {
            nodes.push(&entries[start..at]);
            (start, node_bytes) = (at, 0);
        }
        node_bytes += bytes;
    }
    if start < entries.len() {
        nodes.push(&entries[start..]);
    }
    nodes
}

fn node_listpack(entries: &[(StreamId, Fields)]) -> Vec<u8> {
    let (master_id, master_fields) = &entries[0];
    let mut node = Builder::new();
    node.int(entries.len() as i64);
    node.int(0);
    node.int(master_fields.len() as i64);
    master_fields.iter().for_each(|(name, _)| node.text(name));
    node.int(0);
    for (id, fields) in entries {
        let same_fields = fields.iter().map(|(name, _)| name).eq(master_fields.iter().map(|(name, _)| name));
        node.int(if same_fields { SAME_FIELDS } else { 0 });
        node.int(id.ms.wrapping_sub(master_id.ms).cast_signed());
        node.int(id.seq.wrapping_sub(master_id.seq).cast_signed());
        if !same_fields {
            node.int(fields.len() as i64);
        }
        for (name, value) in fields {
            if !same_fields {
                node.text(name);
            }
            node.text(value);
        }
        node.int(elements(fields.len() as u64, same_fields) as i64);
    }
    node.finish()
}

fn put_group(payload: &mut Vec<u8>, group: &Group, form: Form) {
    if form < Form::Fifth && group.has_released() {
        return put_group(payload, &group.without_released(), form);
    }
    put_text(payload, &group.name);
    put_id(payload, group.last_id);
    if form > Form::First {
        put_length(payload, group.entries_read.unwrap_or(UNKNOWN));
    }
    put_length(payload, group.pending.len() as u64);
    let (mut held, mut released) = (vec![Vec::new(); group.consumers.len()], Vec::new());
    for entry in &group.pending {
        entry.owner().map_or(&mut released, |at| &mut held[at]).push(entry.id);
        payload.extend_from_slice(&entry.id.to_be_bytes());
        payload.extend_from_slice(&entry.delivered_ms.to_le_bytes());
        put_length(payload, entry.deliveries);
    }
    put_length(payload, group.consumers.len() as u64);
    for (consumer, held) in group.consumers.iter().zip(held) {
        put_text(payload, &consumer.name);
        payload.extend_from_slice(&consumer.seen_ms.to_le_bytes());
        if form >= Form::Third {
            payload.extend_from_slice(&consumer.active_ms.unwrap_or(UNKNOWN).to_le_bytes());
        }
        put_raw_ids(payload, &held);
    }
    if form >= Form::Fifth {
        put_raw_ids(payload, &released);
    }
}

fn put_raw_ids(payload: &mut Vec<u8>, ids: &[StreamId]) {
    put_length(payload, ids.len() as u64);
    ids.iter().for_each(|id| payload.extend_from_slice(&id.to_be_bytes()));
}
