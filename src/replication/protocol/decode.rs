//! Decodes messages from bytes that arrive in arbitrary pieces. `encode` describes the format.
//!
//! Arbitrary input yields messages or an error, never a panic. Holds at most one message and the bytes
//! received behind it. Does not know which side sends what.

use super::encode::{FRAME_HEAD_BYTES, LENGTH_BYTES, frame_head, kind, record_flag};
use super::history::History;
use super::position::{Position, SlotName};
use super::rewind_keys::Rewind;
use super::wire::{Message, Record, Rows, Subscribe};
use bytes::{Buf, Bytes, BytesMut};
use haypile_base::keyevent::Publication;
use haypile_base::limits::{
    REPLICA_CHUNK_BYTES, REPLICA_CHUNK_MAX_BYTES, REPLICA_FRAME_MAX_BYTES, REPLICA_SHARE_MIN_BYTES,
};
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::messages::replication::run::{Run, RunSlot};
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::Entry;
use haypile_storage::store::varint;
use smallvec::SmallVec;

/// The peer has violated the protocol, or bytes were damaged in transit. The link must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid data from the other node: {0}")]
pub struct WireError(pub &'static str);

/// Turns received bytes into messages.
pub struct Decoder {
    /// Received bytes that are not a whole frame yet.
    buffer: BytesMut,
    /// Payloads that are not a whole message yet.
    payloads: BytesMut,
    message_max_bytes: usize,
}

const SHORT: WireError = WireError("a message is too short");

impl Decoder {
    pub fn new(message_max_bytes: usize) -> Decoder {
        Decoder { buffer: BytesMut::new(), payloads: BytesMut::new(), message_max_bytes }
    }

    /// Adds received bytes. The caller must then call `next_message` until it returns None.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Whether all received bytes have been decoded.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty() && self.payloads.is_empty()
    }

    /// Internal: the bytes that were received and not decoded.
    #[doc(hidden)]
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len() + self.payloads.len()
    }

    /// The next complete message. After an error the decoder cannot be used any more.
    pub fn next_message(&mut self) -> Result<Option<Message>, WireError> {
        loop {
            if let Some(bytes) = self.message_bytes()? {
                return message(bytes).map(Some);
            }
            if !self.take_frame()? {
                return Ok(None);
            }
        }
    }

    fn message_bytes(&mut self) -> Result<Option<Bytes>, WireError> {
        let Some((length, rest)) = self.payloads.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > self.message_max_bytes {
            return Err(WireError("a message is too long"));
        }
        if rest.len() < length {
            // A chunk of a copy spans several frames. Reserve once, or the buffer would be reallocated for
            // each.
            self.payloads.reserve((length - rest.len()).min(2 * REPLICA_CHUNK_BYTES));
            return Ok(None);
        }
        if length >= REPLICA_SHARE_MIN_BYTES {
            self.payloads.advance(LENGTH_BYTES);
            return Ok(Some(self.payloads.split_to(length).freeze()));
        }
        let bytes = Bytes::copy_from_slice(&rest[..length]);
        self.payloads.advance(LENGTH_BYTES + length);
        Ok(Some(bytes))
    }

    /// Takes the payload of the next frame, if it is complete. It is copied, so that both buffers keep their
    /// memory.
    fn take_frame(&mut self) -> Result<bool, WireError> {
        let Some((head, rest)) = self.buffer.split_first_chunk::<FRAME_HEAD_BYTES>() else {
            return Ok(false);
        };
        let [a, b, c, d, ..] = *head;
        let bytes = u32::from_le_bytes([a, b, c, d]) as usize;
        if bytes > REPLICA_FRAME_MAX_BYTES {
            return Err(WireError("a frame is too long"));
        }
        if bytes == 0 {
            return Err(WireError("a frame is empty"));
        }
        let Some(payload) = rest.get(..bytes) else { return Ok(false) };
        if frame_head(payload) != *head {
            return Err(WireError("a frame's checksum is wrong"));
        }
        self.payloads.extend_from_slice(payload);
        self.buffer.advance(FRAME_HEAD_BYTES + bytes);
        Ok(true)
    }
}

fn message(payload: Bytes) -> Result<Message, WireError> {
    let mut fields = Fields(payload);
    let message = match fields.byte()? {
        kind::SUBSCRIBE => Message::Subscribe(fields.subscribe()?),
        kind::ACK => {
            Message::Ack { stream: fields.stream()?, applied: fields.lsn()?, durable: fields.lsn()? }
        }
        kind::COPY_ACK => Message::CopyAck { stream: fields.stream()?, chunks: fields.number()? },
        kind::ALIVE => {
            let why = String::from_utf8_lossy(&fields.rest()).into_owned();
            Message::Alive { blocked: Some(why).filter(|why| !why.is_empty()) }
        }
        kind::WELCOME => {
            let (streams, time_ms) = (fields.stream()?.0, fields.number()?);
            Message::Welcome { streams, time_ms, node: fields.node()?, missing: fields.slots()? }
        }
        kind::REFUSED => {
            let why = String::from_utf8_lossy(&fields.rest()).into_owned();
            Message::Refused { why }
        }
        kind::COPY_BEGIN => Message::CopyBegin { stream: fields.stream()?, slots: fields.positions()? },
        kind::COPY_KEYS => {
            let (stream, (table, slot)) = (fields.stream()?, fields.slot()?);
            Message::CopyKeys { stream, table, slot, keys: fields.list(Fields::bytes)? }
        }
        kind::COPY_ROWS => {
            let (stream, (table, slot)) = (fields.stream()?, fields.slot()?);
            Message::CopyRows { stream, table, slot, rows: fields.rows()? }
        }
        kind::COPY_MARK => {
            let stream = fields.stream()?;
            let upto = u32::try_from(fields.number()?).map_err(|_| WireError("a count is too large"))?;
            Message::CopyMark { stream, upto }
        }
        kind::COPY_END => Message::CopyEnd { stream: fields.stream()? },
        kind::STREAM_FROM => Message::StreamFrom { stream: fields.stream()?, next: fields.lsn()? },
        kind::RECORD => Message::Record(fields.record()?),
        kind::RUN => Message::Run(fields.run()?),
        kind::MARK => Message::Mark { published: fields.list(Fields::lsn)? },
        kind::REACHED => Message::Reached { marks: fields.number()? },
        kind::TOGETHER => Message::Together { begin: fields.flag()? },
        kind::UPTO => Message::Upto { stream: fields.stream()?, lsn: fields.lsn()? },
        kind::FORGET => {
            Message::Forget { slots: fields.list(|fields| Ok((fields.slot()?, fields.history()?)))? }
        }
        kind::HEARTBEAT => match (fields.number()?, fields.list(Fields::lsn)?) {
            (0, published) => Message::EarlyBeat { published },
            (time_ms, published) => Message::Beat { published, time_ms },
        },
        kind::FUNCTIONS => Message::Functions { dump: fields.rest() },
        kind::PUBLISH => {
            let (sharded, channel) = (fields.flag()?, fields.bytes()?);
            Message::Publish(Publication { sharded, channel, payload: fields.rest() })
        }
        _ => return Err(WireError("an unknown message")),
    };
    if fields.0.is_empty() { Ok(message) } else { Err(WireError("a message has trailing bytes")) }
}

impl Rows {
    /// Decompresses the entries.
    ///
    /// # Errors
    /// The bytes were not made by `pack`.
    pub fn unpack(self) -> Result<Vec<Entry>, WireError> {
        let mut fields = Fields(self.bytes);
        if self.is_packed {
            let plain = lz4_flex::block::decompress(&fields.0, self.plain_bytes);
            let plain = plain.ok().filter(|plain| plain.len() == self.plain_bytes);
            fields.0 = plain.ok_or(WireError("a chunk of a copy cannot be decompressed"))?.into();
        }
        let entries = fields.list(Fields::entry)?;
        if fields.0.is_empty() { Ok(entries) } else { Err(WireError("a chunk of a copy has trailing bytes")) }
    }
}

/// LSNs, indexes, terms and times must be below this limit, so that code which adds to them cannot overflow.
const NUMBERS_END: u64 = 1 << 62;
const TOO_LARGE: WireError = WireError("a number is too large");
/// The most slots that one message may name. It needs a limit because a few bytes can name all slots of a
/// table.
const SLOTS_MAX: u64 = 4 << 20;
/// Far more than any node sends. A core decodes a run in one turn.
const RUN_MAX_BYTES: usize = 1 << 20;

struct Fields(Bytes);

impl Fields {
    fn subscribe(&mut self) -> Result<Subscribe, WireError> {
        Ok(Subscribe {
            tables: self.table()?.0,
            slots_per_table: self.stream()?.0,
            crc16: self.flag()?,
            node: self.node()?,
            slot_counts: self.list(|fields| Ok((fields.table()?, fields.stream()?.0)))?.into_iter().collect(),
            slots: if self.flag()? { Some(self.slots()?) } else { None },
            positions: self.positions()?,
            rewinds: self.list(|fields| {
                let slot = fields.slot()?;
                let fork = Position { index: fields.number()?, term: fields.number()? };
                Ok(Rewind { slot, fork, keys: fields.list(Fields::bytes)? })
            })?,
        })
    }

    fn record(&mut self) -> Result<Record, WireError> {
        let (stream, lsn, time_ms, flags) = (self.stream()?, self.lsn()?, self.number()?, self.byte()?);
        if flags & !(record_flag::EXACT | record_flag::PARTS) != 0 {
            return Err(WireError("a record has an unknown flag"));
        }
        let exact = flags & record_flag::EXACT != 0;
        let mut parts = SmallVec::new();
        if flags & record_flag::PARTS != 0 {
            for _ in 0..self.number()? {
                parts.push((self.stream()?, self.lsn()?));
            }
        }
        let mut touches = SmallVec::new();
        for _ in 0..self.number()? {
            let ((table, slot), index, term) = (self.slot()?, self.number()?, self.number()?);
            touches.push(Touch { table, slot, index, term });
        }
        Ok(Record { stream, lsn, parts, time_ms, touches, exact, body: self.rest() })
    }

    fn run(&mut self) -> Result<Run, WireError> {
        if self.0.len() > RUN_MAX_BYTES {
            return Err(WireError("a run is too long"));
        }
        let (stream, first, last) = (self.stream()?, self.lsn()?, self.lsn()?);
        let mut size = || usize::try_from(self.number()?).map_err(|_| TOO_LARGE);
        let (operations_max, body_max_bytes) = (size()?, size()?);
        let slots = self.list(|fields| {
            let ((table, slot), index, term) = (fields.slot()?, fields.number()?, fields.number()?);
            let slot = RunSlot { first: Touch { table, slot, index, term }, more: fields.number()? };
            if slot.last().index < NUMBERS_END { Ok(slot) } else { Err(TOO_LARGE) }
        })?;
        Ok(Run { stream, first, last, slots, operations_max, body_max_bytes, records: self.rest() })
    }

    /// Reads to the end of the message.
    fn rows(&mut self) -> Result<Rows, WireError> {
        let (length, is_packed, bytes) = (self.number()?, self.flag()?, self.rest());
        // LZ4 makes at most 255 bytes of one.
        let most = REPLICA_CHUNK_MAX_BYTES.min(bytes.len().saturating_mul(255));
        let length = usize::try_from(length).ok().filter(|length| *length <= most);
        let plain_bytes = length.ok_or(WireError("a chunk of a copy is too long"))?;
        Ok(Rows { plain_bytes, is_packed, bytes })
    }

    fn slots(&mut self) -> Result<TableSlots, WireError> {
        let (mut tables, mut slots) = (TableSlots::new(), 0);
        for _ in 0..self.number()? {
            let ((table, first), more) = (self.slot()?, self.number()?);
            slots += more.saturating_add(1);
            if slots > SLOTS_MAX {
                return Err(WireError("too many slots"));
            }
            let last = u16::try_from(more).ok().and_then(|more| first.0.checked_add(more));
            let last = last.ok_or(WireError("a run of slots is too long"))?;
            tables.entry(table).or_default().extend((first.0..=last).map(Slot));
        }
        Ok(tables)
    }

    fn positions(&mut self) -> Result<Vec<SlotPosition>, WireError> {
        self.list(|fields| {
            let ((table, slot), index, term) = (fields.slot()?, fields.number()?, fields.number()?);
            Ok(SlotPosition { table, slot, index, term })
        })
    }

    fn history(&mut self) -> Result<History, WireError> {
        let whole = self.flag()?;
        let end = |fields: &mut Self| Ok(Position { index: fields.number()?, term: fields.number()? });
        Ok(History { whole, ends: self.list(end)? })
    }

    fn entry(&mut self) -> Result<Entry, WireError> {
        Ok(Entry { element: self.flag()?, key: self.bytes()?, value: self.bytes()? })
    }

    /// Allocates by what has been received, not by the count that the message claims.
    fn list<T>(
        &mut self,
        mut one: impl FnMut(&mut Self) -> Result<T, WireError>,
    ) -> Result<Vec<T>, WireError> {
        let count = self.number()?;
        let mut list = Vec::with_capacity(count.min(self.0.len() as u64 / 16) as usize);
        for _ in 0..count {
            list.push(one(self)?);
        }
        Ok(list)
    }

    fn stream(&mut self) -> Result<ShardId, WireError> {
        u16::try_from(self.number()?).map(ShardId).map_err(|_| WireError("a stream's number is too large"))
    }

    fn table(&mut self) -> Result<TableId, WireError> {
        u32::try_from(self.number()?).map(TableId).map_err(|_| WireError("a table's number is too large"))
    }

    fn slot(&mut self) -> Result<SlotName, WireError> {
        let table = self.table()?;
        let slot = u16::try_from(self.number()?).map_err(|_| WireError("a slot's number is too large"))?;
        Ok((table, Slot(slot)))
    }

    fn lsn(&mut self) -> Result<Lsn, WireError> {
        self.number().map(Lsn)
    }

    fn node(&mut self) -> Result<NodeId, WireError> {
        let node = *self.0.first_chunk().ok_or(SHORT)?;
        self.0.advance(std::mem::size_of::<NodeId>());
        Ok(node)
    }

    fn flag(&mut self) -> Result<bool, WireError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(WireError("a flag is neither 0 nor 1")),
        }
    }

    fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.0)
    }

    fn bytes(&mut self) -> Result<Bytes, WireError> {
        match usize::try_from(self.number()?) {
            Ok(len) if len <= self.0.len() => Ok(self.0.split_to(len)),
            _ => Err(SHORT),
        }
    }

    fn byte(&mut self) -> Result<u8, WireError> {
        if self.0.is_empty() { Err(SHORT) } else { Ok(self.0.get_u8()) }
    }

    fn number(&mut self) -> Result<u64, WireError> {
        let number = varint::take(&mut self.0).map_err(|bad| match bad {
            varint::Bad::Short => SHORT,
            varint::Bad::TooLarge => TOO_LARGE,
        })?;
        if number < NUMBERS_END { Ok(number) } else { Err(TOO_LARGE) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::encode::Encoder;
    use super::*;
    use haypile_base::util::damage::damaged;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
        vec(any::<u8>(), 0..max).prop_map(Bytes::from)
    }

    fn slot() -> impl Strategy<Value = SlotName> {
        (any::<u32>(), any::<u16>()).prop_map(|(table, slot)| (TableId(table), Slot(slot)))
    }

    fn positions() -> impl Strategy<Value = Vec<SlotPosition>> {
        let one = (slot(), 0..NUMBERS_END, 0..NUMBERS_END);
        vec(one.prop_map(|((table, slot), index, term)| SlotPosition { table, slot, index, term }), 0..9)
    }

    fn node() -> impl Strategy<Value = NodeId> {
        any::<u8>().prop_map(|byte| [byte; 40])
    }

    fn record() -> impl Strategy<Value = Message> {
        let touch = (slot(), 0..NUMBERS_END, 0..NUMBERS_END);
        let touch = touch.prop_map(|((table, slot), index, term)| Touch { table, slot, index, term });
        let body =
            prop_oneof![4 => bytes(300), 1 => (0..3usize << 20).prop_map(|len| Bytes::from(vec![7; len]))];
        let place = (any::<u16>(), 0..NUMBERS_END).prop_map(|(stream, lsn)| (ShardId(stream), Lsn(lsn)));
        let flags = (any::<bool>(), vec(place.clone(), 0..3));
        (place, 0..NUMBERS_END, vec(touch, 0..5), flags, body).prop_map(
            |((stream, lsn), time_ms, touches, (exact, parts), body)| {
                let (touches, parts) = (touches.into(), parts.into());
                Message::Record(Record { stream, lsn, parts, time_ms, touches, exact, body })
            },
        )
    }

    fn run() -> impl Strategy<Value = Message> {
        let slot = (slot(), 0..NUMBERS_END / 2, 0..NUMBERS_END, 0..NUMBERS_END / 2).prop_map(
            |((table, slot), index, term, more)| RunSlot { first: Touch { table, slot, index, term }, more },
        );
        let lsn = || (0..NUMBERS_END).prop_map(Lsn);
        (any::<u16>(), lsn(), lsn(), vec(slot, 0..5), 0..99usize, 0..99_999usize, bytes(300)).prop_map(
            |(stream, first, last, slots, operations_max, body_max_bytes, records)| {
                let stream = ShardId(stream);
                Message::Run(Run { stream, first, last, slots, operations_max, body_max_bytes, records })
            },
        )
    }

    fn entries() -> impl Strategy<Value = Vec<Entry>> {
        let entry = (any::<bool>(), bytes(40), bytes(400));
        vec(entry.prop_map(|(element, key, value)| Entry { element, key, value }), 0..9)
    }

    fn rows() -> impl Strategy<Value = Message> {
        (any::<u16>(), slot(), entries()).prop_map(|(stream, (table, slot), entries)| Message::CopyRows {
            stream: ShardId(stream),
            table,
            slot,
            rows: Rows::pack(&entries),
        })
    }

    fn small() -> impl Strategy<Value = Message> {
        let end = (0..NUMBERS_END, 0..NUMBERS_END).prop_map(|(index, term)| Position { index, term });
        let history = (any::<bool>(), vec(end, 0..4)).prop_map(|(whole, ends)| History { whole, ends });
        let slots = vec((slot(), history), 0..9);
        (0..13u8, any::<u16>(), 0..NUMBERS_END, 0..NUMBERS_END, any::<u32>(), slots).prop_map(
            |(kind, stream, a, b, upto, slots)| {
                let stream = ShardId(stream);
                match kind {
                    0 => Message::Ack { stream, applied: Lsn(a), durable: Lsn(b) },
                    1 => Message::CopyAck { stream, chunks: a },
                    2 => Message::Alive { blocked: (a > b).then(|| format!("because {a}")) },
                    3 => Message::Refused { why: format!("because {a}") },
                    4 => Message::CopyMark { stream, upto },
                    5 => Message::CopyEnd { stream },
                    6 => Message::StreamFrom { stream, next: Lsn(a) },
                    7 => Message::Upto { stream, lsn: Lsn(a) },
                    8 => Message::Forget { slots },
                    9 => Message::Together { begin: a > b },
                    10 => Message::Mark { published: vec![Lsn(a), Lsn(b)] },
                    11 => Message::Reached { marks: a },
                    _ if a % 2 == 0 => Message::EarlyBeat { published: vec![Lsn(a), Lsn(b)] },
                    _ => Message::Beat { published: vec![Lsn(a), Lsn(b)], time_ms: a },
                }
            },
        )
    }

    fn slots() -> impl Strategy<Value = TableSlots> {
        let set = proptest::collection::btree_set(any::<u16>().prop_map(Slot), 1..20);
        proptest::collection::btree_map(any::<u32>().prop_map(TableId), set, 0..4)
    }

    fn any_message() -> impl Strategy<Value = Message> {
        let welcome =
            (any::<u16>(), node(), 0..NUMBERS_END, slots()).prop_map(|(streams, node, time_ms, missing)| {
                Message::Welcome { streams, node, time_ms, missing }
            });
        let wanted = proptest::option::of(slots());
        let rewind = (slot(), 0..NUMBERS_END, 0..NUMBERS_END, vec(bytes(20), 0..4));
        let rewind = rewind.prop_map(|(slot, index, term, keys)| Rewind {
            slot,
            fork: Position { index, term },
            keys,
        });
        let counts = proptest::collection::btree_map(any::<u32>().prop_map(TableId), any::<u16>(), 0..4);
        let has = (positions(), vec(rewind, 0..4), counts);
        let subscribe = (any::<u32>(), any::<u16>(), any::<bool>(), node(), wanted, has).prop_map(
            |(tables, slots_per_table, crc16, node, slots, (positions, rewinds, slot_counts))| {
                Message::Subscribe(Subscribe {
                    tables,
                    slots_per_table,
                    crc16,
                    node,
                    slot_counts,
                    slots,
                    positions,
                    rewinds,
                })
            },
        );
        let keys = (any::<u16>(), slot(), vec(bytes(20), 0..5)).prop_map(|(stream, (table, slot), keys)| {
            Message::CopyKeys { stream: ShardId(stream), table, slot, keys }
        });
        let begin = (any::<u16>(), positions())
            .prop_map(|(stream, slots)| Message::CopyBegin { stream: ShardId(stream), slots });
        prop_oneof![4 => small(), 1 => welcome, 1 => subscribe, 1 => begin, 1 => keys, 2 => rows(), 2 => record(), 2 => run()]
    }

    fn encoded(messages: &[Message]) -> Vec<u8> {
        let mut encoder = Encoder::default();
        messages.iter().for_each(|message| encoder.push(message));
        let len = encoder.len();
        let bytes = encoder.take().concat();
        assert_eq!(bytes.len(), len);
        bytes
    }

    /// Feeds bytes in pieces. Returns the messages, and the error that ended them.
    fn decoded(bytes: &[u8], piece: usize) -> (Vec<Message>, Option<WireError>) {
        let mut decoder = Decoder::new(16 << 20);
        let mut messages = Vec::new();
        for piece in bytes.chunks(piece) {
            decoder.feed(piece);
            loop {
                match decoder.next_message() {
                    Ok(Some(message)) => messages.push(message),
                    Ok(None) => break,
                    Err(error) => return (messages, Some(error)),
                }
            }
        }
        (messages, None)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn messages_come_back_as_they_were_however_they_are_cut(
            messages in vec(any_message(), 1..6),
            piece in prop_oneof![1..40usize, 1000..3_000_000usize],
        ) {
            let bytes = encoded(&messages);
            prop_assume!(piece > 100 || bytes.len() < 100_000);
            prop_assert_eq!(decoded(&bytes, piece), (messages, None));
        }

        #[test]
        fn entries_come_back_as_they_were_packed(entries in entries()) {
            prop_assert_eq!(Rows::pack(&entries).unpack(), Ok(entries));
        }

        #[test]
        fn one_changed_byte_is_noticed(message in small(), at: usize, by in 1..=255u8) {
            let alive = Message::Alive { blocked: None };
            let mut bytes = encoded(&[message, alive.clone()]);
            let first = bytes.len() - encoded(&[alive]).len();
            let at = at % first;
            bytes[at] ^= by;
            // A larger length makes the decoder wait for more, or fail.
            prop_assert_eq!(decoded(&bytes, 1000).0, vec![]);
        }

        #[test]
        fn any_bytes_end_in_messages_or_an_error(bytes in vec(any::<u8>(), 0..300), kind in 0..18u8) {
            decoded(&bytes, 7);
            // Invalid UTF-8 is replaced, which may make the message longer.
            prop_assume!(kind != kind::REFUSED && kind != kind::ALIVE);
            let payload = [&[kind], &bytes[..]].concat();
            if let Ok(understood) = message(Bytes::from(payload.clone())) {
                if let Message::CopyRows { rows, .. } = &understood {
                    // It may fail, but must not panic.
                    let _ = rows.clone().unpack();
                }
                prop_assert!(encoded(&[understood]).len() <= payload.len() + LENGTH_BYTES + FRAME_HEAD_BYTES);
            }
        }

        #[test]
        fn a_claimed_length_takes_no_memory(kind in prop::sample::select(vec![kind::COPY_BEGIN, kind::FORGET, kind::HEARTBEAT])) {
            let payload = [&[kind, 1][..], &[0xff; 9], &[1, 1, 1]].concat();
            prop_assert!(message(Bytes::from(payload)).is_err());
        }
    }

    #[test]
    fn no_damaged_message_does_harm() {
        let (mut runner, of) = (TestRunner::deterministic(), any_message());
        let payload = |_| {
            let made = of.new_tree(&mut runner).expect("nothing is left out").current();
            let bytes = encoded(&[made]);
            bytes[FRAME_HEAD_BYTES + LENGTH_BYTES..].to_vec()
        };
        // Long ones have several frames, whose heads would be in between.
        let valid: Vec<Vec<u8>> = (0..200).map(payload).filter(|payload| payload.len() < 10_000).collect();
        damaged(&valid, |payload| {
            if let Ok(Message::CopyRows { rows, .. }) = message(Bytes::copy_from_slice(payload)) {
                let _either = rows.unpack();
            }
        });
    }

    fn record_of(body: Bytes) -> Message {
        let (stream, lsn, touches, parts) = (ShardId(0), Lsn(1), SmallVec::new(), SmallVec::new());
        Message::Record(Record { stream, lsn, parts, time_ms: 0, touches, exact: true, body })
    }

    #[test]
    fn a_message_that_is_too_long_is_refused_before_it_is_held() {
        let body = Bytes::from(vec![1; 3 << 20]);
        let bytes = encoded(&[record_of(body)]);
        let mut decoder = Decoder::new(2 << 20);
        decoder.feed(&bytes);
        assert_eq!(decoder.next_message(), Err(WireError("a message is too long")));
        assert!(decoder.payloads.capacity() <= 4 << 20);
        let mut decoder = Decoder::new(2 << 20);
        decoder.feed(&[0xff, 0xff, 0xff, 0x7f, 0, 0, 0, 0]);
        assert_eq!(decoder.next_message(), Err(WireError("a frame is too long")));
    }

    #[test]
    fn a_run_that_would_keep_a_core_busy_is_refused() {
        let (stream, first, last, slots) = (ShardId(0), Lsn(1), Lsn(1), Vec::new());
        let records = Bytes::from(vec![0; RUN_MAX_BYTES]);
        let run = Run { stream, first, last, slots, operations_max: 1, body_max_bytes: 1, records };
        let (messages, error) = decoded(&encoded(&[Message::Run(run)]), 100_000);
        assert_eq!((messages.len(), error), (0, Some(WireError("a run is too long"))));
    }

    #[test]
    fn a_large_body_is_not_copied_on_its_way_out_and_a_small_one_keeps_no_buffer() {
        let large = Bytes::from(vec![1; 100_000]);
        let mut encoder = Encoder::default();
        encoder.push(&record_of(large.clone()));
        assert!(encoder.take().iter().any(|piece| piece.as_ptr() == large.as_ptr()));
        let mut decoder = Decoder::new(1 << 20);
        decoder.feed(&encoded(&[record_of(Bytes::from_static(b"small"))]));
        let Ok(Some(Message::Record(Record { body, .. }))) = decoder.next_message() else {
            panic!("a record")
        };
        assert!(body.is_unique(), "it has memory of its own");
    }
}
