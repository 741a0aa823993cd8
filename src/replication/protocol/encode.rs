//! Encodes messages, and packs them into frames: `length | checksum | payload`.
//!
//! Length: u32, of the payload. Checksum: crc32 (zlib's) of length and payload. The concatenated payloads are
//! a sequence of messages, each preceded by its length, u32; a message may span frames. A message is a kind,
//! u8, followed by its fields: numbers as LEB128, byte strings preceded by their length, except one that ends
//! the message. Does not know which side sends what.

use super::history::History;
use super::rewind_keys::Rewind;
use super::wire::{Message, Record, Rows, Subscribe};
use bytes::{Bytes, BytesMut};
use haypile_base::keyevent::Publication;
use haypile_base::knobs::Knob;
use haypile_base::limits::{
    REPLICA_CHUNK_BYTES, REPLICA_CHUNK_ENTRIES, REPLICA_FRAME_MAX_BYTES, REPLICA_SHARE_MIN_BYTES,
};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::util::entropy;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::messages::replication::run::{Run, RunSlot};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::varint;

pub(super) const FRAME_HEAD_BYTES: usize = 8;
pub(super) const LENGTH_BYTES: usize = 4;
/// The capacity that is allocated at once for small messages.
const SMALL_BYTES: usize = 64 << 10;

/// The first byte of a message.
pub(super) mod kind {
    pub const SUBSCRIBE: u8 = 1;
    pub const ACK: u8 = 2;
    pub const COPY_ACK: u8 = 3;
    pub const ALIVE: u8 = 4;
    pub const WELCOME: u8 = 5;
    pub const REFUSED: u8 = 6;
    pub const COPY_BEGIN: u8 = 7;
    pub const COPY_ROWS: u8 = 8;
    pub const COPY_MARK: u8 = 9;
    pub const COPY_END: u8 = 10;
    pub const STREAM_FROM: u8 = 11;
    pub const RECORD: u8 = 12;
    pub const UPTO: u8 = 13;
    pub const FORGET: u8 = 14;
    pub const HEARTBEAT: u8 = 15;
    pub const COPY_KEYS: u8 = 16;
    pub const FUNCTIONS: u8 = 17;
    pub const PUBLISH: u8 = 18;
    pub const TOGETHER: u8 = 19;
    pub const MARK: u8 = 20;
    pub const REACHED: u8 = 21;
    pub const RUN: u8 = 22;
}

/// Flags of a record.
pub(super) mod record_flag {
    pub const EXACT: u8 = 1;
    /// The record includes participant records. They are listed before the touches.
    pub const PARTS: u8 = 2;
}

/// Collects encoded messages until they can be sent.
#[derive(Default)]
pub struct Encoder {
    /// Complete frames.
    ready: Vec<Bytes>,
    /// The small frames that follow `ready`, and the frame that is being filled.
    small: BytesMut,
    /// Offset in `small` of the frame that is being filled.
    begins: usize,
    /// Buffer for the message that is being encoded, except a body that ends it.
    head: Vec<u8>,
}

impl Encoder {
    /// Bytes that are encoded and not taken yet.
    pub fn len(&self) -> usize {
        self.ready.iter().map(Bytes::len).sum::<usize>() + self.small.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.small.is_empty()
    }

    /// Takes all frames, in order.
    pub fn take(&mut self) -> Vec<Bytes> {
        self.end_frame();
        self.end_small();
        std::mem::take(&mut self.ready)
    }

    /// Appends a message. A long body is not copied, but sent from where it lies.
    pub fn push(&mut self, message: &Message) {
        let mut head = std::mem::take(&mut self.head);
        head.clear();
        head.extend_from_slice(&[0; LENGTH_BYTES]);
        let body = Fields(&mut head).message(message).unwrap_or_default();
        let length =
            u32::try_from(head.len() - LENGTH_BYTES + body.len()).expect("a message is shorter than 4 GiB");
        head[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        self.copy(&head);
        if body.len() < REPLICA_SHARE_MIN_BYTES {
            self.copy(&body);
        } else {
            self.share(body);
        }
        self.head = head;
    }

    fn copy(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.begins == self.small.len() {
                if self.small.is_empty() && self.small.capacity() < SMALL_BYTES / 2 {
                    // Reuses the whole buffer if all of it has been sent.
                    self.small.reserve(SMALL_BYTES);
                }
                self.small.extend_from_slice(&[0; FRAME_HEAD_BYTES]);
            }
            let free = self.begins + FRAME_HEAD_BYTES + REPLICA_FRAME_MAX_BYTES - self.small.len();
            let (here, rest) = bytes.split_at(free.min(bytes.len()));
            self.small.extend_from_slice(here);
            bytes = rest;
            if here.len() == free {
                self.end_frame();
            }
        }
    }

    fn share(&mut self, mut bytes: Bytes) {
        self.end_frame();
        while !bytes.is_empty() {
            let payload = bytes.split_to(bytes.len().min(REPLICA_FRAME_MAX_BYTES));
            self.small.extend_from_slice(&frame_head(&payload));
            self.end_small();
            self.ready.push(payload);
        }
    }

    fn end_frame(&mut self) {
        if let Some((head, payload)) = self.small[self.begins..].split_first_chunk_mut::<FRAME_HEAD_BYTES>() {
            *head = frame_head(payload);
        }
        self.begins = self.small.len();
    }

    fn end_small(&mut self) {
        if !self.small.is_empty() {
            self.ready.push(self.small.split().freeze());
        }
        self.begins = 0;
    }
}

/// Length and checksum.
pub fn frame_head(payload: &[u8]) -> [u8; FRAME_HEAD_BYTES] {
    let length = (payload.len() as u32).to_le_bytes();
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&length);
    hasher.update(payload);
    let [a, b, c, d] = length;
    let [e, f, g, h] = hasher.finalize().to_le_bytes();
    [a, b, c, d, e, f, g, h]
}

/// Builds `Rows` from entries, encoding each as it is added.
#[derive(Default)]
pub struct RowsBuilder {
    /// The encoded entries. The first `COUNT_BYTES` are reserved for their number.
    bytes: Vec<u8>,
    count: usize,
}

impl RowsBuilder {
    /// The longest LEB128.
    const COUNT_BYTES: usize = 10;

    pub fn push(&mut self, element: bool, key: &[u8], value: &[u8]) {
        if self.count == 0 {
            // Include space for the entry that crosses the limit, unless that entry is long.
            self.bytes.reserve(REPLICA_CHUNK_BYTES + REPLICA_CHUNK_BYTES / 8);
            self.bytes.resize(Self::COUNT_BYTES, 0);
        }
        self.count += 1;
        Fields(&mut self.bytes).flag(element).bytes(key).bytes(value);
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn is_full(&self) -> bool {
        self.bytes.len() >= REPLICA_CHUNK_BYTES
            || self.count >= Knob::ReplicaChunkEntries.lower(REPLICA_CHUNK_ENTRIES)
    }

    /// `may_compress`: they are compressed, unless that would make them longer.
    pub fn finish(mut self, may_compress: bool) -> Rows {
        let (count, len) = varint::encoded(self.count as u64);
        let begin = Self::COUNT_BYTES - len;
        self.bytes.resize(self.bytes.len().max(Self::COUNT_BYTES), 0);
        self.bytes[begin..Self::COUNT_BYTES].copy_from_slice(&count[..len]);
        let plain_bytes = self.bytes.len() - begin;
        if may_compress && entropy::compresses(std::iter::once(&self.bytes[begin..])) {
            let packed = lz4_flex::block::compress(&self.bytes[begin..]);
            if packed.len() < plain_bytes {
                return Rows { plain_bytes, is_packed: true, bytes: packed.into() };
            }
        }
        if self.bytes.len() < REPLICA_CHUNK_BYTES {
            // Otherwise these few bytes would keep the allocation of a full chunk alive.
            self.bytes.shrink_to_fit();
        }
        Rows { plain_bytes, is_packed: false, bytes: Bytes::from(self.bytes).slice(begin..) }
    }
}

impl Rows {
    #[cfg(test)]
    pub fn pack(entries: &[haypile_storage::store::Entry]) -> Rows {
        let mut builder = RowsBuilder::default();
        entries.iter().for_each(|entry| builder.push(entry.element, &entry.key, &entry.value));
        builder.finish(true)
    }

    /// Uncompressed length.
    pub fn plain_bytes(&self) -> usize {
        self.plain_bytes
    }
}

struct Fields<'a>(&'a mut Vec<u8>);

impl Fields<'_> {
    /// Encodes a message; a body that ends it is returned instead.
    fn message(&mut self, message: &Message) -> Option<Bytes> {
        match message {
            Message::Subscribe(subscribe) => self.byte(kind::SUBSCRIBE).subscribe(subscribe),
            Message::Ack { stream, applied, durable } => {
                self.byte(kind::ACK).stream(*stream).lsn(*applied).lsn(*durable)
            }
            Message::CopyAck { stream, chunks } => self.byte(kind::COPY_ACK).stream(*stream).number(*chunks),
            Message::Alive { blocked } => {
                self.byte(kind::ALIVE).raw(blocked.as_deref().unwrap_or_default().as_bytes())
            }
            Message::Welcome { streams, node, time_ms, missing } => {
                self.byte(kind::WELCOME).number(u64::from(*streams)).number(*time_ms).raw(node).slots(missing)
            }
            Message::Refused { why } => self.byte(kind::REFUSED).raw(why.as_bytes()),
            Message::CopyBegin { stream, slots } => {
                self.byte(kind::COPY_BEGIN).stream(*stream).positions(slots)
            }
            Message::CopyKeys { stream, table, slot, keys } => {
                self.byte(kind::COPY_KEYS).stream(*stream).slot(*table, *slot).names(keys)
            }
            Message::CopyRows { stream, table, slot, rows } => {
                self.byte(kind::COPY_ROWS).stream(*stream).slot(*table, *slot);
                self.number(rows.plain_bytes as u64).flag(rows.is_packed);
                return Some(rows.bytes.clone());
            }
            Message::CopyMark { stream, upto } => {
                self.byte(kind::COPY_MARK).stream(*stream).number(u64::from(*upto))
            }
            Message::CopyEnd { stream } => self.byte(kind::COPY_END).stream(*stream),
            Message::StreamFrom { stream, next } => self.byte(kind::STREAM_FROM).stream(*stream).lsn(*next),
            Message::Record(record) => return Some(self.byte(kind::RECORD).record(record)),
            Message::Run(run) => return Some(self.byte(kind::RUN).run(run)),
            Message::Together { begin } => self.byte(kind::TOGETHER).flag(*begin),
            Message::Upto { stream, lsn } => self.byte(kind::UPTO).stream(*stream).lsn(*lsn),
            Message::Forget { slots } => self
                .byte(kind::FORGET)
                .list(slots, |fields, ((table, slot), history)| fields.slot(*table, *slot).history(history)),
            Message::Beat { published, time_ms } => {
                self.byte(kind::HEARTBEAT).number((*time_ms).max(1)).lsns(published)
            }
            Message::EarlyBeat { published } => self.byte(kind::HEARTBEAT).number(0).lsns(published),
            Message::Mark { published } => self.byte(kind::MARK).lsns(published),
            Message::Reached { marks } => self.byte(kind::REACHED).number(*marks),
            Message::Functions { dump } => {
                self.byte(kind::FUNCTIONS);
                return Some(dump.clone());
            }
            Message::Publish(Publication { sharded, channel, payload }) => {
                self.byte(kind::PUBLISH).flag(*sharded).bytes(channel);
                return Some(payload.clone());
            }
        };
        None
    }

    fn subscribe(&mut self, subscribe: &Subscribe) -> &mut Self {
        self.number(u64::from(subscribe.tables)).number(u64::from(subscribe.slots_per_table));
        self.flag(subscribe.crc16).raw(&subscribe.node);
        self.number(subscribe.slot_counts.len() as u64);
        for (table, slots) in &subscribe.slot_counts {
            self.number(u64::from(table.0)).number(u64::from(*slots));
        }
        self.flag(subscribe.slots.is_some());
        if let Some(slots) = &subscribe.slots {
            self.slots(slots);
        }
        self.positions(&subscribe.positions);
        self.list(&subscribe.rewinds, |fields, Rewind { slot: (table, slot), fork, keys }| {
            fields.slot(*table, *slot).number(fork.index).number(fork.term).names(keys)
        })
    }

    fn lsns(&mut self, lsns: &[Lsn]) -> &mut Self {
        self.list(lsns, |fields, lsn| fields.lsn(*lsn))
    }

    fn names(&mut self, names: &[Bytes]) -> &mut Self {
        self.list(names, |fields, name| fields.bytes(name))
    }

    fn record(&mut self, record: &Record) -> Bytes {
        self.stream(record.stream).lsn(record.lsn).number(record.time_ms);
        let has_parts = !record.parts.is_empty();
        let exact = if record.exact { record_flag::EXACT } else { 0 };
        self.byte(exact | if has_parts { record_flag::PARTS } else { 0 });
        if has_parts {
            self.list(&record.parts[..], |fields, (stream, lsn)| fields.stream(*stream).lsn(*lsn));
        }
        self.list(&record.touches[..], |fields, of| {
            fields.slot(of.table, of.slot).number(of.index).number(of.term)
        });
        record.body.clone()
    }

    fn run(&mut self, run: &Run) -> Bytes {
        self.stream(run.stream).lsn(run.first).lsn(run.last);
        self.number(run.operations_max as u64).number(run.body_max_bytes as u64);
        self.list(&run.slots[..], |fields, RunSlot { first, more }| {
            fields.slot(first.table, first.slot).number(first.index).number(first.term).number(*more)
        });
        run.records.clone()
    }

    /// Runs of adjacent slots: the first slot, and how many follow it.
    fn slots(&mut self, tables: &TableSlots) -> &mut Self {
        let runs = |(table, slots)| set::ranges(slots).into_iter().map(move |run| (table, run));
        let runs: Vec<(&TableId, (Slot, Slot))> = tables.iter().flat_map(runs).collect();
        self.list(&runs, |fields, &(table, (first, last))| {
            fields.slot(*table, first).number(u64::from(last.0 - first.0))
        })
    }

    fn positions(&mut self, positions: &[SlotPosition]) -> &mut Self {
        self.list(positions, |fields, at| fields.slot(at.table, at.slot).number(at.index).number(at.term))
    }

    fn history(&mut self, history: &History) -> &mut Self {
        self.flag(history.whole).list(&history.ends, |fields, end| fields.number(end.index).number(end.term))
    }

    /// The number of items, and then each of them.
    fn list<T>(&mut self, items: &[T], one: impl for<'f> Fn(&'f mut Self, &T) -> &'f mut Self) -> &mut Self {
        self.number(items.len() as u64);
        for item in items {
            one(self, item);
        }
        self
    }

    fn byte(&mut self, byte: u8) -> &mut Self {
        self.0.push(byte);
        self
    }

    fn flag(&mut self, flag: bool) -> &mut Self {
        self.byte(u8::from(flag))
    }

    fn stream(&mut self, stream: ShardId) -> &mut Self {
        self.number(u64::from(stream.0))
    }

    fn lsn(&mut self, lsn: Lsn) -> &mut Self {
        self.number(lsn.0)
    }

    fn slot(&mut self, table: TableId, slot: Slot) -> &mut Self {
        self.number(u64::from(table.0)).number(u64::from(slot.0))
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64).raw(bytes)
    }

    /// Without their length.
    fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn number(&mut self, number: u64) -> &mut Self {
        varint::put(self.0, number);
        self
    }
}
