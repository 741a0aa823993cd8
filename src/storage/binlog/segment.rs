//! A segment file: its name, header and footer, and a cursor over its frames. FORMAT.md has the layout.
//!
//! This module deals with one segment at a time, and knows nothing of recovery or readers.

use super::disk::{Disk, DiskFile};
use super::frame::{self, CHECKSUM_BYTES, Chain, Fields, Frame, HEADER_BYTES as FRAME_HEADER_BYTES, Stamp};
use super::{LogError, Lsn, io_error, read_error};
use haypile_base::slot::{ShardId, Slot, TableId};
use rustc_hash::FxHashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The size of a segment's header block; the frames follow it.
pub const HEADER_BYTES: usize = 4096;
/// The block has two copies of the header: if one is damaged, the other still tells which frames belong to the
/// segment.
const COPY_BYTES: usize = HEADER_BYTES / 2;
const HEADER_MAGIC: [u8; 8] = *b"HAYPILOG";
const FORMAT_VERSION: u32 = 1;
const FOOTER_MAGIC: u32 = u32::from_le_bytes(*b"hpT1");
/// A bit in a footer's count of lines: the log was closed cleanly here.
const CLOSED: u32 = 1 << 31;
const LINE_BYTES: usize = 34;
/// The most bytes that a cursor reads at once. It starts with small reads, because near the end of the log
/// most of a segment file is not written yet.
const READ_BYTES: usize = 1 << 20;
const READ_BYTES_FIRST: usize = 4 << 10;

/// Why a segment was begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begun {
    /// It is the first of the log.
    Fresh,
    /// The previous segment was full or cannot be read by replicas, or a new term began.
    Rolled,
    /// Begun by a recovery that found the log complete.
    Restarted,
    /// Begun by a recovery that truncated the log. Older frames with this segment's LSNs are not part of the
    /// log.
    Cut,
    /// Begun by a recovery that found RocksDB's files ahead of the log. The LSNs in between are missing.
    Ahead,
}

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    pub shard: ShardId,
    pub begun: Begun,
    /// Random. The checksums of the segment's frames begin with it.
    pub id: u64,
    pub first: Lsn,
    pub term: u64,
    /// The id of the segment that this one continues; 0 if there is none.
    pub previous: u64,
    /// Where the frames of that segment end in its file. Its footer follows there if it was sealed.
    pub previous_end: u64,
    /// The log was durable up to here when this was written.
    pub durable: Lsn,
    /// The first frame of the oldest group that was open when this header was written, or `first` if there
    /// was none.
    pub open_from: Lsn,
    pub time_ms: u64,
}

/// The result of reading a segment's header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeaderRead {
    Intact(SegmentHeader),
    /// One copy is valid, the other is not.
    Half(SegmentHeader),
    Nothing,
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut copy = Vec::with_capacity(COPY_BYTES);
        copy.extend_from_slice(&HEADER_MAGIC);
        copy.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        copy.extend_from_slice(&self.shard.0.to_le_bytes());
        copy.extend_from_slice(&begun_number(self.begun).to_le_bytes());
        let numbers = [
            self.id,
            self.first.0,
            self.term,
            self.previous,
            self.previous_end,
            self.durable.0,
            self.open_from.0,
            self.time_ms,
        ];
        for number in numbers {
            copy.extend_from_slice(&number.to_le_bytes());
        }
        copy.resize(COPY_BYTES - CHECKSUM_BYTES, 0);
        let sum = crc32fast::hash(&copy);
        copy.extend_from_slice(&sum.to_le_bytes());
        let mut block = [0; HEADER_BYTES];
        block[..COPY_BYTES].copy_from_slice(&copy);
        block[COPY_BYTES..].copy_from_slice(&copy);
        block
    }

    pub(crate) fn read(file: &dyn DiskFile, path: &Path) -> Result<HeaderRead, LogError> {
        let mut block = [0; HEADER_BYTES];
        let filled = file.read_at(0, &mut block).map_err(read_error(path))?;
        if filled < HEADER_BYTES {
            return Ok(HeaderRead::Nothing);
        }
        let (one, two) = block.split_at(COPY_BYTES);
        let (one, two) = (decode_copy(one, path)?, decode_copy(two, path)?);
        Ok(match (one, two) {
            (Some(one), Some(two)) if one == two => HeaderRead::Intact(one),
            (Some(one), None) | (None, Some(one)) => HeaderRead::Half(one),
            _ => HeaderRead::Nothing,
        })
    }
}

fn decode_copy(copy: &[u8], path: &Path) -> Result<Option<SegmentHeader>, LogError> {
    let (checked, sum) = copy.split_at(COPY_BYTES - CHECKSUM_BYTES);
    if checked[..8] != HEADER_MAGIC || sum != crc32fast::hash(checked).to_le_bytes() {
        return Ok(None);
    }
    let unknown = |what: String| LogError::Unknown { path: path.to_path_buf(), offset: 0, what };
    let mut fields = Fields(&checked[8..]);
    let mut parse = || {
        let version = fields.u32()?;
        let (shard, begun) = (ShardId(fields.u16()?), fields.u16()?);
        let header = SegmentHeader {
            shard,
            begun: Begun::Fresh,
            id: fields.u64()?,
            first: Lsn(fields.u64()?),
            term: fields.u64()?,
            previous: fields.u64()?,
            previous_end: fields.u64()?,
            durable: Lsn(fields.u64()?),
            open_from: Lsn(fields.u64()?),
            time_ms: fields.u64()?,
        };
        Some((version, begun, header))
    };
    let (version, begun, header) = parse().expect("a copy is longer than its fields");
    if version != FORMAT_VERSION {
        return Err(unknown(format!("segment format {version}")));
    }
    let begun = begun_of(begun).ok_or_else(|| unknown(format!("reason {begun} of a segment")))?;
    Ok(Some(SegmentHeader { begun, ..header }))
}

fn begun_number(begun: Begun) -> u16 {
    match begun {
        Begun::Fresh => 1,
        Begun::Rolled => 2,
        Begun::Restarted => 3,
        Begun::Cut => 4,
        Begun::Ahead => 5,
    }
}

fn begun_of(number: u16) -> Option<Begun> {
    let all = [Begun::Fresh, Begun::Rolled, Begun::Restarted, Begun::Cut, Begun::Ahead];
    all.into_iter().find(|begun| begun_number(*begun) == number)
}

/// The name of the segment that begins with this LSN.
pub fn segment_path(dir: &Path, first: Lsn) -> PathBuf {
    dir.join(format!("{:020}.log", first.0))
}

/// The LSN in the name of a segment.
pub fn first_of(path: &Path) -> Option<Lsn> {
    let digits = path.file_name()?.to_str()?.strip_suffix(".log").filter(|digits| digits.len() == 20)?;
    digits.parse().ok().map(Lsn)
}

/// The segments of a directory, by the LSN in their names, ascending.
pub fn list_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Lsn>, LogError> {
    let names = disk.list(dir).map_err(io_error("listing", dir))?;
    let mut firsts: Vec<Lsn> = names.iter().filter_map(|name| first_of(name.as_ref())).collect();
    firsts.sort_unstable();
    Ok(firsts)
}

/// A line of a segment's footer: the records of one slot in that segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FooterLine {
    pub first_index: u64,
    pub last_index: u64,
    pub last_term: u64,
    /// Where the first frame that touches the slot stands in the file.
    pub first_offset: u32,
}

/// The footer of a sealed segment, which is one that takes no more frames.
#[derive(Debug, PartialEq, Eq)]
pub struct Footer {
    pub last: Lsn,
    pub durable: Lsn,
    pub time_ms: u64,
    /// The log was closed cleanly here.
    pub closed: bool,
    pub lines: Vec<(TableId, Slot, FooterLine)>,
}

pub(crate) type FooterLines = FxHashMap<(TableId, Slot), FooterLine>;

/// The size of a footer.
pub(crate) fn footer_bytes(lines: usize) -> usize {
    FRAME_HEADER_BYTES + lines * LINE_BYTES + CHECKSUM_BYTES
}

/// Appends the footer. `stamp.lsn`: the last frame's.
pub(crate) fn encode_footer(
    out: &mut Vec<u8>,
    chain: &Chain,
    stamp: &Stamp,
    lines: &FooterLines,
    closed: bool,
) {
    let at = out.len();
    let bytes = footer_bytes(lines.len());
    let count = u32::try_from(lines.len()).expect("a segment is smaller than 2^32 bytes");
    let count = if closed { count | CLOSED } else { count };
    out.extend_from_slice(&frame::header_bytes(FOOTER_MAGIC, chain.seed, stamp, count, bytes));
    let mut sorted: Vec<_> = lines.iter().collect();
    sorted.sort_unstable_by_key(|(name, _)| **name);
    for ((table, slot), line) in sorted {
        out.extend_from_slice(&table.0.to_le_bytes());
        out.extend_from_slice(&slot.0.to_le_bytes());
        for number in [line.first_index, line.last_index, line.last_term] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&line.first_offset.to_le_bytes());
    }
    let sum = frame::checksum(chain.seed, &out[at..]);
    out.extend_from_slice(&sum.to_le_bytes());
}

fn decode_footer(header: frame::Header, bytes: &[u8]) -> Option<Footer> {
    let count = u32::from(header.touches) << 16 | u32::from(header.flags);
    let (closed, count) = (count & CLOSED != 0, (count & !CLOSED) as usize);
    if bytes.len() != footer_bytes(count) {
        return None;
    }
    let mut fields = Fields(&bytes[FRAME_HEADER_BYTES..]);
    let line = |_| {
        let (table, slot) = (TableId(fields.u32()?), Slot(fields.u16()?));
        let line = FooterLine {
            first_index: fields.u64()?,
            last_index: fields.u64()?,
            last_term: fields.u64()?,
            first_offset: fields.u32()?,
        };
        Some((table, slot, line))
    };
    let lines = (0..count).map(line).collect::<Option<_>>()?;
    Some(Footer { last: header.lsn, durable: header.durable, time_ms: header.time_ms, closed, lines })
}

/// The result of one step of a cursor.
#[derive(Debug)]
pub(crate) enum Step<'a> {
    Frame(Frame<'a>),
    /// The segment was sealed here.
    Footer {
        closed: bool,
    },
    /// Nothing here continues the chain.
    End,
}

/// The frames of a segment that lie after the end of its checksum chain.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Remains {
    /// Whether there are any.
    pub found: bool,
    /// The highest LSN that one of them records as durable, and that frame's offset.
    pub durable: Lsn,
    pub offset: u64,
}

/// Reads the frames of one segment in order.
pub(crate) struct Cursor {
    pub file: Arc<dyn DiskFile>,
    pub path: PathBuf,
    chain: Chain,
    pub offset: u64,
    /// The LSN that must come next.
    pub next: Lsn,
    /// Bytes of the file from `buffer_at` on.
    buffer: Vec<u8>,
    buffer_at: u64,
    /// How much the next read takes.
    ahead_bytes: usize,
}

impl Cursor {
    pub fn new(file: Arc<dyn DiskFile>, path: PathBuf, header: &SegmentHeader) -> Cursor {
        Cursor::at_start(file, path, Chain::new(header.id), header.first)
    }

    /// For a segment whose header cannot be read. None unless it begins with a valid frame that has the LSN `first`.
    pub fn without_header(
        file: Arc<dyn DiskFile>,
        path: PathBuf,
        first: Lsn,
    ) -> Result<Option<Cursor>, LogError> {
        let mut head = [0; FRAME_HEADER_BYTES];
        file.read_at(HEADER_BYTES as u64, &mut head).map_err(read_error(&path))?;
        let seed = frame::seed_of(&head);
        let mut cursor = Cursor::at_start(file, path, Chain { seed, last: seed }, first);
        let Some(header) = cursor.frame_header()? else { return Ok(None) };
        Ok(frame::verify(cursor.peek(header.bytes)?, seed).map(|_| cursor))
    }

    fn at_start(file: Arc<dyn DiskFile>, path: PathBuf, chain: Chain, first: Lsn) -> Cursor {
        Cursor {
            file,
            path,
            chain,
            offset: HEADER_BYTES as u64,
            next: first,
            buffer: Vec::new(),
            buffer_at: 0,
            ahead_bytes: READ_BYTES_FIRST,
        }
    }

    /// The next frame or footer. After `End` the cursor has not moved, and the same place may be tried again.
    pub fn step(&mut self) -> Result<Step<'_>, LogError> {
        if let Some(header) = self.frame_header()? {
            return self.step_frame(header);
        }
        let footer = self.footer()?.filter(|footer| footer.last.next() == self.next);
        Ok(footer.map_or(Step::End, |footer| Step::Footer { closed: footer.closed }))
    }

    /// The header of the frame at the cursor. The rest of the frame may be damaged.
    #[inline]
    pub fn frame_header(&mut self) -> Result<Option<frame::Header>, LogError> {
        let (seed, next) = (self.chain.seed, self.next);
        Ok(frame::header(self.peek(FRAME_HEADER_BYTES)?, seed).filter(|header| header.lsn == next))
    }

    /// After `Step::End`: moves to the next frame that is valid behind the checksum which stands before it. Returns false,
    /// and stays, if there is none.
    pub fn skip_damage(&mut self) -> Result<bool, LogError> {
        const WINDOW_BYTES: usize = 4 << 10;
        let (from, next, seed, magic) = (self.offset, self.next, self.chain.seed, frame::MAGIC.to_le_bytes());
        loop {
            let window = self.peek(WINDOW_BYTES)?;
            let Some((last, rest)) = window.split_first_chunk().filter(|_| window.len() > FRAME_HEADER_BYTES)
            else {
                self.offset = from;
                return Ok(false);
            };
            let last = u32::from_le_bytes(*last);
            let step = memchr::memmem::find(&rest[1..], &magic).map_or(rest.len() - magic.len(), |at| at + 1);
            if let Some(header) = frame::header(rest, seed).filter(|header| header.lsn > next)
                && let Some(bytes) = self.peek(CHECKSUM_BYTES + header.bytes)?.get(CHECKSUM_BYTES..)
                && frame::verify(bytes, last).is_some()
            {
                self.offset += CHECKSUM_BYTES as u64;
                (self.next, self.chain.last) = (header.lsn, last);
                return Ok(true);
            }
            self.offset += step as u64;
        }
    }

    /// The footer at the cursor, if there is one.
    fn footer(&mut self) -> Result<Option<Footer>, LogError> {
        let seed = self.chain.seed;
        let head = self.peek(FRAME_HEADER_BYTES)?;
        let Some(header) = frame::header_of(FOOTER_MAGIC, head, seed) else { return Ok(None) };
        let bytes = self.peek(header.bytes)?;
        let right = bytes.len() == header.bytes && frame::verify(bytes, seed).is_some();
        Ok(right.then(|| decode_footer(header, bytes)).flatten())
    }

    /// The footer of a sealed segment whose frames end at `offset`, without walking them.
    pub fn footer_at(&mut self, offset: u64) -> Result<Option<Footer>, LogError> {
        self.offset = offset;
        self.footer()
    }

    fn step_frame(&mut self, header: frame::Header) -> Result<Step<'_>, LogError> {
        let last = self.chain.last;
        let bytes = self.peek(header.bytes)?;
        if bytes.len() < header.bytes {
            return Ok(Step::End);
        }
        let Some(sum) = frame::verify(bytes, last) else { return Ok(Step::End) };
        let (at, offset) = ((self.offset - self.buffer_at) as usize, self.offset);
        self.chain.last = sum;
        self.offset += header.bytes as u64;
        self.next = self.next.next();
        match frame::decode(header, &self.buffer[at..at + header.bytes]) {
            Ok(frame) => Ok(Step::Frame(frame)),
            Err(what) => Err(LogError::Unknown { path: self.path.clone(), offset, what }),
        }
    }

    /// Where the frames before this LSN end.
    pub fn end_before(&mut self, lsn: Lsn) -> Result<u64, LogError> {
        while self.next < lsn && matches!(self.step()?, Step::Frame(_)) {}
        Ok(self.offset)
    }

    /// Undoes the last step. `offset` and `next`: their values before it.
    pub fn step_back(&mut self, offset: u64, next: Lsn) {
        self.offset = offset;
        self.next = next;
    }

    /// Drops the buffer: the writer may have written there since it was read.
    pub fn forget(&mut self) {
        self.buffer.clear();
        self.buffer_at = self.offset;
        self.ahead_bytes = READ_BYTES_FIRST;
    }

    /// Bytes from `offset` on: `want` of them, or what the file has.
    fn peek(&mut self, want: usize) -> Result<&[u8], LogError> {
        let have = self.buffer_at + self.buffer.len() as u64;
        if self.offset < self.buffer_at || self.offset + want as u64 > have {
            let mut bytes = want.max(self.ahead_bytes);
            if bytes > READ_BYTES_FIRST {
                // A damaged length must not make this allocate more than the file has bytes.
                let size = self.file.size().map_err(read_error(&self.path))?;
                bytes = bytes.min(usize::try_from(size.saturating_sub(self.offset)).unwrap_or(usize::MAX));
            }
            self.buffer.resize(bytes, 0);
            self.ahead_bytes = (2 * self.ahead_bytes).min(READ_BYTES);
            self.buffer_at = self.offset;
            let filled = self.file.read_at(self.offset, &mut self.buffer);
            self.buffer.truncate(filled.map_err(read_error(&self.path))?);
        }
        let bytes = &self.buffer[(self.offset - self.buffer_at) as usize..];
        Ok(&bytes[..want.min(bytes.len())])
    }

    /// Searches the rest of the file for frames and footers of this segment with the LSN `next` or a later one.
    pub fn remains(&mut self) -> Result<Remains, LogError> {
        if self.is_truncated()? {
            return Ok(Remains { found: true, durable: self.next, offset: self.offset });
        }
        let mut remains = Remains::default();
        let mut buffer = vec![0; READ_BYTES + FRAME_HEADER_BYTES];
        let mut at = self.offset;
        loop {
            let filled = self.file.read_at(at, &mut buffer).map_err(read_error(&self.path))?;
            let window = &buffer[..filled];
            for kind in [frame::MAGIC, FOOTER_MAGIC] {
                for hit in memchr::memmem::find_iter(window, &kind.to_le_bytes()) {
                    let Some(header) = frame::header_of(kind, &window[hit..], self.chain.seed) else {
                        continue;
                    };
                    if header.lsn.next() < self.next {
                        continue;
                    }
                    remains.found = true;
                    if header.durable > remains.durable {
                        remains.durable = header.durable;
                        remains.offset = at + hit as u64;
                    }
                }
            }
            if filled < READ_BYTES + FRAME_HEADER_BYTES {
                return Ok(remains);
            }
            at += READ_BYTES as u64;
        }
    }

    /// Whether the file ends within the next frame. No crash does that, since a segment has its size before its first
    /// frame. So whatever is cut off may have been durable.
    fn is_truncated(&mut self) -> Result<bool, LogError> {
        let left = self.file.size().map_err(read_error(&self.path))?.saturating_sub(self.offset);
        if let Some(header) = self.frame_header()? {
            return Ok(header.bytes as u64 > left);
        }
        let begins_frame =
            self.peek(FRAME_HEADER_BYTES)?.iter().zip(frame::MAGIC.to_le_bytes()).all(|(a, b)| *a == b);
        Ok(begins_frame && (1..FRAME_HEADER_BYTES as u64).contains(&left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binlog::sim::SimDisk;

    fn sample() -> SegmentHeader {
        SegmentHeader {
            shard: ShardId(3),
            begun: Begun::Cut,
            id: 11,
            first: Lsn(100),
            term: 4,
            previous: 10,
            previous_end: 5000,
            durable: Lsn(99),
            open_from: Lsn(98),
            time_ms: 5,
        }
    }

    fn read(block: &[u8]) -> Result<HeaderRead, LogError> {
        let disk = SimDisk::new(1);
        let file = disk.create(Path::new("/d/h")).expect("a new file");
        file.write_at(0, block).expect("there is space");
        SegmentHeader::read(&*file, Path::new("/d/h"))
    }

    #[test]
    fn a_header_comes_back_and_one_damaged_copy_is_told_from_two() {
        let mut block = sample().encode();
        assert_eq!(read(&block).expect("readable"), HeaderRead::Intact(sample()));
        block[20] ^= 1;
        assert_eq!(read(&block).expect("readable"), HeaderRead::Half(sample()));
        block[COPY_BYTES + 20] ^= 1;
        assert_eq!(read(&block).expect("readable"), HeaderRead::Nothing);
        assert_eq!(read(&block[..100]).expect("readable"), HeaderRead::Nothing);
    }

    #[test]
    fn another_format_is_refused() {
        let mut block = sample().encode();
        block[8] = 2;
        let sum = crc32fast::hash(&block[..COPY_BYTES - CHECKSUM_BYTES]);
        block[COPY_BYTES - CHECKSUM_BYTES..COPY_BYTES].copy_from_slice(&sum.to_le_bytes());
        assert!(matches!(read(&block), Err(LogError::Unknown { .. })));
    }

    #[test]
    fn names_sort_as_their_numbers_and_others_are_left_alone() {
        let disk = SimDisk::new(1);
        let dir = Path::new("/d");
        for first in [100, 9, 20] {
            disk.create(&segment_path(dir, Lsn(first))).expect("a new file");
        }
        disk.create(&dir.join("7.log")).expect("a new file");
        assert_eq!(list_segments(&disk, dir).expect("listed"), [Lsn(9), Lsn(20), Lsn(100)]);
    }
}
