//! Encodes and decodes frames: header, touches, transaction block, group, body and chained checksum.
//! FORMAT.md has the layout.

use super::Lsn;
use crc32fast::Hasher;
use haypile_base::limits::SHARDS_MAX;
use haypile_base::slot::{ShardId, Slot, TableId};
use smallvec::SmallVec;

pub(crate) const MAGIC: u32 = u32::from_le_bytes(*b"hpF1");
/// The header, its own checksum included.
pub(crate) const HEADER_BYTES: usize = 40;
const CHECKED_BYTES: usize = HEADER_BYTES - 4;
pub(crate) const CHECKSUM_BYTES: usize = 4;
const TOUCH_BYTES: usize = 22;
const PARTICIPANT_BYTES: usize = 18;
const PARTICIPANT_RECORD_BYTES: usize = 18;
const GROUP_BYTES: usize = 8;

/// Bits of a frame's flags. With any other bit set, the log was written by a newer version and is refused.
pub(crate) mod flag {
    pub const COMMIT: u16 = 1;
    pub const PARTICIPANT: u16 = 2;
    pub const CONT: u16 = 4;
    pub const END: u16 = 8;
    pub const KNOWN: u16 = COMMIT | PARTICIPANT | CONT | END;
}

/// A slot that a record changes, and the record's position in that slot's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touch {
    pub table: TableId,
    pub slot: Slot,
    pub index: u64,
    pub term: u64,
}

/// A frame's touches; most frames have one.
pub(crate) type Touches = SmallVec<[Touch; 2]>;

/// A shard that must log a participant record for a transaction, and the number of that record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participant {
    pub shard: ShardId,
    pub number: u64,
    /// The end of that shard's log while the transaction held its latches there. The transaction may have
    /// read everything up to this LSN, so if a power failure loses some of it, recovery must drop the commit
    /// record too.
    pub after: Lsn,
}

/// A record's role in a transaction over several shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Txn {
    /// A commit record, in the log of the coordinator shard. Its body holds the effects of all shards.
    Whole { participants: Vec<Participant> },
    /// A participant record: this shard's share of the commit record at `home_lsn` on the coordinator shard
    /// `home`. `number` counts the participant records from that coordinator to this shard.
    Part { home: ShardId, home_lsn: Lsn, number: u64 },
}

/// The contents of a frame beside its body.
#[derive(Clone, Copy, Debug, Default)]
pub struct FrameMeta<'a> {
    pub touches: &'a [Touch],
    pub txn: Option<&'a Txn>,
}

/// A frame's place in a group, which is named by the LSN of its first frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupPosition {
    Alone,
    Cont(Lsn),
    End(Lsn),
}

/// The fixed header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The size of the whole frame, header and checksum included.
    pub bytes: usize,
    pub lsn: Lsn,
    /// The log was durable up to here when the frame was encoded.
    pub durable: Lsn,
    pub time_ms: u64,
    pub flags: u16,
    pub touches: u16,
}

/// A decoded frame.
#[derive(Debug)]
pub(crate) struct Frame<'a> {
    pub header: Header,
    pub touches: Touches,
    pub txn: Option<Txn>,
    pub position: GroupPosition,
    pub body: &'a [u8],
}

impl Frame<'_> {
    /// Whether the body is that of a complete record, or the first piece of one.
    pub fn begins_record(&self) -> bool {
        match self.position {
            GroupPosition::Alone => true,
            GroupPosition::Cont(first) | GroupPosition::End(first) => first == self.header.lsn,
        }
    }
}

/// The value that the checksum chain of a segment begins with.
pub(crate) fn chain_seed(segment_id: u64) -> u32 {
    crc32fast::hash(&segment_id.to_le_bytes())
}

pub(crate) fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

/// The seed with which the check of this frame header is right. A CRC can be run backwards.
pub(crate) fn seed_of(header: &[u8; HEADER_BYTES]) -> u32 {
    const POLYNOMIAL: u32 = 0xedb8_8320;
    let [checked @ .., a, b, c, d] = *header;
    let bit_back = |sum: u32, _| if sum >> 31 == 1 { (sum ^ POLYNOMIAL) << 1 | 1 } else { sum << 1 };
    let byte_back = |sum, byte: &u8| (0..8).fold(sum, bit_back) ^ u32::from(*byte);
    !checked.iter().rfold(!u32::from_le_bytes([a, b, c, d]), byte_back)
}

/// The size of a frame with these contents.
pub(crate) fn frame_bytes(meta: &FrameMeta<'_>, position: GroupPosition, body_bytes: usize) -> usize {
    let txn = match meta.txn {
        None => 0,
        Some(Txn::Whole { participants }) => 2 + participants.len() * PARTICIPANT_BYTES,
        Some(Txn::Part { .. }) => PARTICIPANT_RECORD_BYTES,
    };
    let group = if position == GroupPosition::Alone { 0 } else { GROUP_BYTES };
    HEADER_BYTES + meta.touches.len() * TOUCH_BYTES + txn + group + body_bytes + CHECKSUM_BYTES
}

/// The checksum chain of a segment. It makes a frame valid only in its segment and after its predecessor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain {
    pub seed: u32,
    /// The checksum of the previous frame; the seed before the first.
    pub last: u32,
}

impl Chain {
    pub fn new(segment_id: u64) -> Chain {
        let seed = chain_seed(segment_id);
        Chain { seed, last: seed }
    }
}

/// The fields of a frame's header that do not depend on its contents.
pub(crate) struct Stamp {
    pub lsn: Lsn,
    pub durable: Lsn,
    pub time_ms: u64,
}

/// Appends a frame to the buffer and advances the chain. `bytes`: its size, as `frame_bytes` says.
pub(crate) fn encode(
    out: &mut Vec<u8>,
    chain: &mut Chain,
    stamp: &Stamp,
    meta: &FrameMeta<'_>,
    position: GroupPosition,
    body: &[&[u8]],
    bytes: usize,
) {
    let at = out.len();
    out.reserve(bytes);
    let mut flags = match position {
        GroupPosition::Alone => 0,
        GroupPosition::Cont(_) => flag::CONT,
        GroupPosition::End(_) => flag::END,
    };
    flags |= match meta.txn {
        None => 0,
        Some(Txn::Whole { .. }) => flag::COMMIT,
        Some(Txn::Part { .. }) => flag::PARTICIPANT,
    };
    let counts = u32::from(flags) | (meta.touches.len() as u32) << 16;
    out.extend_from_slice(&header_bytes(MAGIC, chain.seed, stamp, counts, bytes));
    for touch in meta.touches {
        let mut line = [0u8; TOUCH_BYTES];
        line[0..4].copy_from_slice(&touch.table.0.to_le_bytes());
        line[4..6].copy_from_slice(&touch.slot.0.to_le_bytes());
        line[6..14].copy_from_slice(&touch.index.to_le_bytes());
        line[14..22].copy_from_slice(&touch.term.to_le_bytes());
        out.extend_from_slice(&line);
    }
    if let Some(txn) = meta.txn {
        encode_txn(out, txn);
    }
    if let GroupPosition::Cont(group) | GroupPosition::End(group) = position {
        out.extend_from_slice(&group.0.to_le_bytes());
    }
    for piece in body {
        out.extend_from_slice(piece);
    }
    chain.last = checksum(chain.last, &out[at..]);
    out.extend_from_slice(&chain.last.to_le_bytes());
    assert_eq!(out.len() - at, bytes, "a frame has the size that was reserved for it");
}

/// The header of a frame or a footer; `counts` are its last four bytes before the check.
pub(crate) fn header_bytes(
    kind: u32,
    seed: u32,
    stamp: &Stamp,
    counts: u32,
    bytes: usize,
) -> [u8; HEADER_BYTES] {
    let mut header = [0u8; HEADER_BYTES];
    header[0..4].copy_from_slice(&kind.to_le_bytes());
    header[4..8].copy_from_slice(&(bytes as u32).to_le_bytes());
    header[8..16].copy_from_slice(&stamp.lsn.0.to_le_bytes());
    header[16..24].copy_from_slice(&stamp.durable.0.to_le_bytes());
    header[24..32].copy_from_slice(&stamp.time_ms.to_le_bytes());
    header[32..36].copy_from_slice(&counts.to_le_bytes());
    let check = checksum(seed, &header[..CHECKED_BYTES]);
    header[36..40].copy_from_slice(&check.to_le_bytes());
    header
}

fn encode_txn(out: &mut Vec<u8>, txn: &Txn) {
    match txn {
        Txn::Whole { participants } => {
            let most = usize::from(SHARDS_MAX);
            assert!(participants.len() < most, "a transaction has at most one participant per shard");
            out.extend_from_slice(&(participants.len() as u16).to_le_bytes());
            for part in participants {
                out.extend_from_slice(&part.shard.0.to_le_bytes());
                out.extend_from_slice(&part.number.to_le_bytes());
                out.extend_from_slice(&part.after.0.to_le_bytes());
            }
        }
        Txn::Part { home, home_lsn, number } => {
            out.extend_from_slice(&home.0.to_le_bytes());
            out.extend_from_slice(&home_lsn.0.to_le_bytes());
            out.extend_from_slice(&number.to_le_bytes());
        }
    }
}

/// The frame header at the start of these bytes, if it belongs to the segment with this seed. Only the header's own
/// checksum is tested, so the rest of the frame may be damaged.
pub(crate) fn header(bytes: &[u8], seed: u32) -> Option<Header> {
    header_of(MAGIC, bytes, seed)
}

/// As `header`, also for the footer, which has the same header with another magic number.
pub(crate) fn header_of(kind: u32, bytes: &[u8], seed: u32) -> Option<Header> {
    let bytes = bytes.get(..HEADER_BYTES)?;
    let mut fields = Fields(bytes);
    let magic = fields.u32()?;
    let header = Header {
        bytes: fields.u32()? as usize,
        lsn: Lsn(fields.u64()?),
        durable: Lsn(fields.u64()?),
        time_ms: fields.u64()?,
        flags: fields.u16()?,
        touches: fields.u16()?,
    };
    let right = magic == kind
        && fields.u32()? == checksum(seed, &bytes[..CHECKED_BYTES])
        && header.bytes >= HEADER_BYTES + CHECKSUM_BYTES;
    right.then_some(header)
}

/// The checksum at the end of a frame, if it continues the chain from `last`.
pub(crate) fn verify(frame: &[u8], last: u32) -> Option<u32> {
    let (checked, stored) = frame.split_at_checked(frame.len().checked_sub(CHECKSUM_BYTES)?)?;
    let sum = checksum(last, checked);
    (stored == sum.to_le_bytes()).then_some(sum)
}

/// Decodes a verified frame. The error says what this version does not know.
pub(crate) fn decode<'a>(header: Header, frame: &'a [u8]) -> Result<Frame<'a>, String> {
    let flags = header.flags;
    if flags & !flag::KNOWN != 0 {
        return Err(format!("frame flags {flags:#06x}"));
    }
    let inner = &frame[HEADER_BYTES..frame.len() - CHECKSUM_BYTES];
    parts(header, inner)
        .ok_or_else(|| format!("a frame with flags {flags:#06x} whose parts do not fit its length"))
}

fn parts(header: Header, inner: &[u8]) -> Option<Frame<'_>> {
    let mut fields = Fields(inner);
    let touches = (0..header.touches)
        .map(|_| {
            Some(Touch {
                table: TableId(fields.u32()?),
                slot: Slot(fields.u16()?),
                index: fields.u64()?,
                term: fields.u64()?,
            })
        })
        .collect::<Option<Touches>>()?;
    let txn = match header.flags & (flag::COMMIT | flag::PARTICIPANT) {
        0 => None,
        flag::COMMIT => {
            let count = fields.u16()?;
            let part = |_| {
                let (shard, number) = (ShardId(fields.u16()?), fields.u64()?);
                Some(Participant { shard, number, after: Lsn(fields.u64()?) })
            };
            Some(Txn::Whole { participants: (0..count).map(part).collect::<Option<Vec<_>>>()? })
        }
        flag::PARTICIPANT => Some(Txn::Part {
            home: ShardId(fields.u16()?),
            home_lsn: Lsn(fields.u64()?),
            number: fields.u64()?,
        }),
        _ => return None,
    };
    let position = match header.flags & (flag::CONT | flag::END) {
        0 => GroupPosition::Alone,
        flag::CONT => GroupPosition::Cont(Lsn(fields.u64()?)),
        flag::END => GroupPosition::End(Lsn(fields.u64()?)),
        _ => return None,
    };
    Some(Frame { header, touches, txn, position, body: fields.0 })
}

/// Little-endian numbers, front to back.
pub(crate) struct Fields<'a>(pub &'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::util::damage::damaged;
    use proptest::prelude::*;

    fn touch() -> impl Strategy<Value = Touch> {
        (any::<u32>(), any::<u16>(), any::<u64>(), any::<u64>()).prop_map(|(table, slot, index, term)| {
            Touch { table: TableId(table), slot: Slot(slot), index, term }
        })
    }

    fn txn() -> impl Strategy<Value = Option<Txn>> {
        let participant = (any::<u16>(), any::<u64>(), any::<u64>()).prop_map(|(shard, number, after)| {
            Participant { shard: ShardId(shard), number, after: Lsn(after) }
        });
        prop_oneof![
            Just(None),
            prop::collection::vec(participant, 0..5)
                .prop_map(|participants| Some(Txn::Whole { participants })),
            (any::<u16>(), any::<u64>(), any::<u64>()).prop_map(|(home, home_lsn, number)| Some(Txn::Part {
                home: ShardId(home),
                home_lsn: Lsn(home_lsn),
                number
            })),
        ]
    }

    fn position() -> impl Strategy<Value = GroupPosition> {
        prop_oneof![
            Just(GroupPosition::Alone),
            any::<u64>().prop_map(|lsn| GroupPosition::Cont(Lsn(lsn))),
            any::<u64>().prop_map(|lsn| GroupPosition::End(Lsn(lsn)))
        ]
    }

    fn encoded(
        lsn: u64,
        meta: &FrameMeta<'_>,
        position: GroupPosition,
        body: &[u8],
        chain: &mut Chain,
    ) -> Vec<u8> {
        let mut out = Vec::new();
        let stamp = Stamp { lsn: Lsn(lsn), durable: Lsn(lsn / 2), time_ms: 77 };
        encode(&mut out, chain, &stamp, meta, position, &[body], frame_bytes(meta, position, body.len()));
        out
    }

    proptest! {
        #[test]
        fn a_frame_comes_back_as_it_was(
            lsn: u64,
            touches in prop::collection::vec(touch(), 0..5),
            txn in txn(),
            position in position(),
            body: Vec<u8>,
        ) {
            let mut chain = Chain::new(lsn ^ 5);
            let before = chain;
            let meta = FrameMeta { touches: &touches, txn: txn.as_ref() };
            let bytes = encoded(lsn, &meta, position, &body, &mut chain);
            let header = header(&bytes, before.seed).expect("its own header");
            prop_assert_eq!(header.bytes, bytes.len());
            prop_assert_eq!(verify(&bytes, before.last), Some(chain.last));
            let frame = decode(header, &bytes).expect("its own parts");
            prop_assert_eq!(frame.header.lsn, Lsn(lsn));
            prop_assert_eq!(&frame.touches[..], touches);
            prop_assert_eq!(frame.txn, txn);
            prop_assert_eq!(frame.position, position);
            prop_assert_eq!(frame.body, &body[..]);
        }

        #[test]
        fn one_flipped_bit_is_seen(body in prop::collection::vec(any::<u8>(), 0..300), at: usize, bit in 0..8u8) {
            let mut chain = Chain::new(9);
            let before = chain;
            let mut bytes = encoded(3, &FrameMeta::default(), GroupPosition::Alone, &body, &mut chain);
            let at = at % bytes.len();
            bytes[at] ^= 1 << bit;
            prop_assert!(header(&bytes, before.seed).is_none() || verify(&bytes, before.last).is_none());
        }

        #[test]
        fn any_bytes_are_taken_apart_without_panic(bytes in prop::collection::vec(any::<u8>(), 44..200), flags in 0..16u16, touches in 0..4u16) {
            let header = Header { bytes: bytes.len(), lsn: Lsn(1), durable: Lsn(0), time_ms: 0, flags, touches };
            if let Ok(frame) = decode(header, &bytes) {
                prop_assert!(frame.body.len() <= bytes.len());
            }
        }
    }

    #[test]
    fn a_frame_passes_only_in_its_segment_and_behind_its_predecessor() {
        let mut chain = Chain::new(1);
        let first = encoded(1, &FrameMeta::default(), GroupPosition::Alone, b"one", &mut chain);
        let after_first = chain.last;
        let second = encoded(2, &FrameMeta::default(), GroupPosition::Alone, b"two", &mut chain);
        assert!(header(&first, chain_seed(2)).is_none(), "another segment's frame");
        assert!(verify(&second, after_first).is_some());
        assert!(verify(&second, chain_seed(1)).is_none(), "its predecessor is missing");
        let mut other = Chain::new(1);
        encoded(1, &FrameMeta::default(), GroupPosition::Alone, b"ONE", &mut other);
        assert!(verify(&second, other.last).is_none(), "its predecessor was another frame of equal length");
    }

    #[test]
    fn a_transaction_may_concern_every_shard_of_a_node() {
        let participant = |shard| Participant { shard: ShardId(shard), number: 7, after: Lsn(9) };
        let txn = Txn::Whole { participants: (1..SHARDS_MAX).map(participant).collect() };
        let meta = FrameMeta { touches: &[], txn: Some(&txn) };
        let bytes = encoded(1, &meta, GroupPosition::Alone, b"a body", &mut Chain::new(1));
        let header = header(&bytes, chain_seed(1)).expect("its own header");
        assert_eq!(decode(header, &bytes).expect("its own parts").txn.as_ref(), Some(&txn));
    }

    #[test]
    fn no_damaged_frame_does_harm() {
        let participant = |shard| Participant { shard: ShardId(shard), number: 7, after: Lsn(9) };
        let commit = Txn::Whole { participants: vec![participant(1), participant(2)] };
        let part = Txn::Part { home: ShardId(0), home_lsn: Lsn(3), number: 8 };
        let touch = |slot| Touch { table: TableId(0), slot: Slot(slot), index: 1 << 40, term: 3 };
        let touches = [touch(3), touch(4)];
        let frame = |txn| {
            let meta = FrameMeta { touches: &touches, txn };
            encoded(1, &meta, GroupPosition::Alone, b"a body", &mut Chain::new(1))
        };
        let valid = [frame(Some(&commit)), frame(Some(&part)), frame(None)];
        damaged(&valid, |bytes| {
            // As if its checksum were right.
            if let Some(sound) = valid.iter().find_map(|valid| header(valid, chain_seed(1)))
                && bytes.len() >= HEADER_BYTES + CHECKSUM_BYTES
            {
                let flags = u16::from(bytes[bytes.len() / 2] & 15);
                let header = Header { bytes: bytes.len(), flags, touches: u16::from(bytes[0] & 3), ..sound };
                let _either = decode(header, bytes);
            }
            let _either = header(bytes, chain_seed(1)).is_some() && verify(bytes, chain_seed(1)).is_some();
        });
    }

    #[test]
    fn unknown_flags_are_refused() {
        let header = Header { bytes: 44, lsn: Lsn(1), durable: Lsn(0), time_ms: 0, flags: 16, touches: 0 };
        assert!(decode(header, &[0; 44]).expect_err("an unknown bit").contains("flags"));
        let both = Header { flags: flag::COMMIT | flag::PARTICIPANT, ..header };
        assert!(decode(both, &[0; 44]).is_err());
    }
}
