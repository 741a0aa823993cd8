//! Translates changes of streams into commands. Pending entries are sent as XCLAIM, as Redis sends them to
//! its replicas.

use super::changes::{Age, OfVersion, OwnedKey};
use super::command_buffer::CommandBuffer;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_commands::types::dump::{self, Reader};
use haypile_commands::types::stream::{Changed, GroupHead, Pending, texts};
use haypile_storage::store::row::{StreamHead, StreamId};
use std::collections::BTreeMap;

/// A change with a new row: `len` entries, and `head`. `age`: None if there was no such key before.
pub fn change(
    key: &OwnedKey,
    (len, head): (u64, &StreamHead),
    age: Option<Age>,
    elements: &OfVersion<'_>,
    reader: Reader,
    out: &mut CommandBuffer,
) -> Result<(), Stop> {
    let OwnedKey { table, name, .. } = key;
    let mut added: BTreeMap<StreamId, &Bytes> = BTreeMap::new();
    let (mut deleted, mut trimmed) = (Vec::new(), false);
    for (sub, value) in elements.iter() {
        match Changed::of(sub, value)? {
            Changed::Entry { id, stored: Some(stored) } => drop(added.insert(id, stored)),
            // Trimming does not count as deleting. With ACKED it may leave older entries, which XTRIM cannot say.
            Changed::Entry { id, stored: None }
                if id > head.max_deleted_id && (len == 0 || id < head.first_id) =>
            {
                trimmed = true;
            }
            Changed::Entry { id, stored: None } => deleted.push(id.to_string()),
            _ => {}
        }
    }
    match age {
        None | Some(Age::Known) => {}
        // The stream has replaced another value, and the record has all of it.
        Some(Age::New) if head.groups == 0 => out.command(*table, &[b"UNLINK", name]),
        Some(Age::New | Age::Unsure) => return Err(Stop::Cold),
    }
    for (id, stored) in &added {
        let fields = texts(*id, elements.read(key, stored)?)?;
        let id = id.to_string();
        let words =
            [&b"XADD"[..], name, id.as_bytes()].into_iter().chain(fields.iter().map(|text| &text[..]));
        out.command(*table, &words.collect::<Vec<_>>());
    }
    // An entry that is gone cannot be claimed.
    change_groups(key, age.is_none(), elements, reader, out)?;
    out.with_all(*table, &[b"XDEL", name], &deleted, 1);
    if trimmed {
        out.command(*table, &[b"XTRIM", name, b"MAXLEN", len.to_string().as_bytes()]);
    }
    if len == 0 && head.groups == 0 && age != Some(Age::Known) {
        // Nothing else makes an empty stream.
        let id = head.last_id.max(StreamId { ms: 0, seq: 1 }).to_string();
        out.command(*table, &[b"XADD", name, b"MAXLEN", b"0", id.as_bytes(), b"x", b"y"]);
    }
    let is_there = |entry| len > 0 && (added.is_empty() || added.contains_key(&entry));
    change_idempotency(key, elements, is_there, reader, out)?;
    if added.last_key_value().is_none_or(|(last, _)| *last != head.last_id) {
        out.command(*table, &[b"XSETID", name, head.last_id.to_string().as_bytes()]);
    }
    Ok(())
}

/// Idempotent ids and their limits, for a Redis that knows them. It takes an id only if it has its entry: `is_there`.
pub fn change_idempotency(
    key: &OwnedKey,
    elements: &OfVersion<'_>,
    is_there: impl Fn(StreamId) -> bool,
    reader: Reader,
    out: &mut CommandBuffer,
) -> Result<(), Stop> {
    if reader != Reader::Redis88 {
        return Ok(());
    }
    let mut ids = Vec::new();
    for (sub, value) in elements.iter() {
        match Changed::of(sub, value)? {
            Changed::IdempotencyLimits { duration_s, max_size } => set_limits(key, duration_s, max_size, out),
            Changed::IdempotentId { producer, id, entry } if is_there(entry) => {
                ids.push((entry, producer, id))
            }
            _ => {}
        }
    }
    ids.sort_unstable();
    ids.into_iter().for_each(|(entry, producer, id)| record_id(key, producer, id, entry, out));
    Ok(())
}

/// As `change_idempotency`, for all idempotent ids of a stream.
pub fn make_idempotency(key: &OwnedKey, stream: &dump::Stream, reader: Reader, out: &mut CommandBuffer) {
    if reader != Reader::Redis88 || stream.idempotency.is_unused() {
        return;
    }
    set_limits(key, stream.idempotency.head.duration_s, stream.idempotency.head.max_size, out);
    for producer in &stream.idempotency.producers {
        let ids = producer.ids.iter().filter(|(_, entry)| stream.length > 0 && *entry >= stream.first_id);
        ids.for_each(|(id, entry)| record_id(key, &producer.name, id, *entry, out));
    }
}

/// Redis forgets the ids only if the limits change.
fn set_limits(key: &OwnedKey, duration_s: u64, max_size: u64, out: &mut CommandBuffer) {
    let (duration, size) = (duration_s.to_string(), max_size.to_string());
    out.command(
        key.table,
        &[b"XCFGSET", &key.name, b"IDMP-DURATION", duration.as_bytes(), b"IDMP-MAXSIZE", size.as_bytes()],
    );
}

fn record_id(key: &OwnedKey, producer: &[u8], id: &[u8], entry: StreamId, out: &mut CommandBuffer) {
    out.command(key.table, &[b"XIDMPRECORD", &key.name, producer, id, entry.to_string().as_bytes()]);
}

/// What a record says of one group.
#[derive(Default)]
struct OfGroup<'e> {
    head: Option<Option<GroupHead>>,
    consumers: BTreeMap<&'e [u8], bool>,
    /// Consumers that have nothing pending.
    idle: Vec<&'e [u8]>,
    pending: Vec<(StreamId, Option<Pending>)>,
}

/// Groups, consumers and what is pending. `is_new`: there was no such key before.
pub fn change_groups(
    key: &OwnedKey,
    is_new: bool,
    elements: &OfVersion<'_>,
    reader: Reader,
    out: &mut CommandBuffer,
) -> Result<(), Stop> {
    let mut groups: BTreeMap<&[u8], OfGroup<'_>> = BTreeMap::new();
    for (sub, value) in elements.iter() {
        match Changed::of(sub, value)? {
            Changed::Group { name, head } => groups.entry(name).or_default().head = Some(head),
            Changed::Consumer { group, name, consumer } => {
                let group = groups.entry(group).or_default();
                group.consumers.insert(name, consumer.is_some());
                if consumer.is_some_and(|consumer| consumer.pending == 0) {
                    group.idle.push(name);
                }
            }
            Changed::Pending { group, id, pending } => {
                groups.entry(group).or_default().pending.push((id, pending));
            }
            _ => {}
        }
    }
    groups.iter().for_each(|(name, group)| group.send(key, is_new, name, reader, out));
    Ok(())
}

impl OfGroup<'_> {
    fn send(&self, key: &OwnedKey, is_new: bool, group: &[u8], reader: Reader, out: &mut CommandBuffer) {
        let OwnedKey { table, name, .. } = key;
        match &self.head {
            Some(None) => return out.command(*table, &[b"XGROUP", b"DESTROY", name, group]),
            Some(Some(head)) => {
                let there = self.consumers.values().filter(|is_there| **is_there).count() as u64;
                let pending = self.pending.iter().filter(|(_, pending)| pending.is_some()).count() as u64;
                let last = head.last_id.to_string();
                if (there, pending) == (head.consumers, head.pending) {
                    // All of the group is here, so it may be new.
                    if !is_new {
                        out.command(*table, &[b"XGROUP", b"DESTROY", name, group]);
                    }
                    out.command(*table, &[b"XGROUP", b"CREATE", name, group, last.as_bytes(), b"MKSTREAM"]);
                } else {
                    out.command(*table, &[b"XGROUP", b"SETID", name, group, last.as_bytes()]);
                }
            }
            None => {}
        }
        let gone: Vec<String> = self
            .pending
            .iter()
            .filter(|(_, pending)| pending.is_none())
            .map(|(id, _)| id.to_string())
            .collect();
        out.with_all(*table, &[b"XACK", name, group], &gone, 1);
        for (consumer, _) in self.consumers.iter().filter(|(_, is_there)| !**is_there) {
            out.command(*table, &[b"XGROUP", b"DELCONSUMER", name, group, consumer]);
        }
        for (id, pending) in &self.pending {
            if let Some(Pending { delivered_ms, deliveries, consumer }) = pending {
                claim(key, group, consumer.as_deref(), (*id, *delivered_ms, *deliveries), reader, out);
            }
        }
        self.idle.iter().for_each(|consumer| make_consumer(key, group, consumer, out));
    }
}

/// Makes an entry pending: its id, when it was delivered last, and how often. One that XNACK has released gets a
/// consumer with an empty name, unless the reader knows XNACK.
fn claim(
    key: &OwnedKey,
    group: &[u8],
    consumer: Option<&[u8]>,
    entry: (StreamId, u64, u64),
    reader: Reader,
    out: &mut CommandBuffer,
) {
    let numbers = [entry.0.to_string(), entry.1.to_string(), entry.2.to_string()];
    let [id, delivered, deliveries] = numbers.each_ref().map(String::as_bytes);
    if consumer.is_none() && reader == Reader::Redis88 {
        let release =
            [&b"XNACK"[..], &key.name, group, b"FAIL", b"IDS", b"1", id, b"RETRYCOUNT", deliveries, b"FORCE"];
        return out.command(key.table, &release);
    }
    let consumer = consumer.unwrap_or_default();
    let claim = [&b"XCLAIM"[..], &key.name, group, consumer, b"0", id, b"TIME", delivered];
    out.command(key.table, &[&claim[..], &[b"RETRYCOUNT", deliveries, b"FORCE", b"JUSTID"]].concat());
}

/// Reading what is pending makes a consumer, in every version.
fn make_consumer(key: &OwnedKey, group: &[u8], consumer: &[u8], out: &mut CommandBuffer) {
    let read = [&b"XREADGROUP"[..], b"GROUP", group, consumer, b"COUNT", b"1", b"STREAMS", &key.name, b"0"];
    out.command(key.table, &read);
}

/// Makes a group that is not there yet.
pub fn make_group(key: &OwnedKey, group: &dump::Group, reader: Reader, out: &mut CommandBuffer) {
    let last = group.last_id.to_string();
    out.command(key.table, &[b"XGROUP", b"CREATE", &key.name, &group.name, last.as_bytes(), b"MKSTREAM"]);
    group.consumers.iter().for_each(|consumer| make_consumer(key, &group.name, &consumer.name, out));
    for entry in &group.pending {
        let consumer = entry.owner().map(|at| &group.consumers[at].name[..]);
        claim(key, &group.name, consumer, (entry.id, entry.delivered_ms, entry.deliveries), reader, out);
    }
}
