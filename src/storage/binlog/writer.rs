//! Appends to the log. Frames collect in a buffer, and one write per turn moves them to the file.
//!
//! The writer tracks the segments and how far the log is written and durable, but never reads the log. Jobs
//! on other threads do the syncs and create new segment files (`spare.rs`).

use super::disk::{Disk, DiskFile};
use super::frame::{self, Chain, FrameMeta, GroupPosition, Stamp, Touch, frame_bytes};
use super::segment::{self, Begun, FooterLine, FooterLines, HEADER_BYTES, SegmentHeader};
use super::spare::{self, Spare, SyncDone, SyncJob};
use super::{LogError, LogOptions, Lsn, io_error};
use haypile_base::knobs;
use pages::Pages;
use relocate::Hold;
use sizes::{spare_capacity, usable_bytes};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

mod pages;
pub mod relocate;
mod retain;
mod sizes;

pub use retain::Retention;

/// The capacity that the buffer may keep between turns.
const BUFFER_KEEP_BYTES: usize = 4 << 20;

type Body<'a> = SmallVec<[&'a [u8]; 4]>;

/// A group of frames that is being appended. It becomes a record only with `end_group`.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "a group counts only once it is ended"]
pub struct Group(Lsn);

/// The result of `write`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Written {
    pub bytes: u64,
    /// Time spent in the write calls: it can block behind a busy device.
    pub micros: u64,
}

/// A segment that takes no more frames.
#[derive(Debug)]
pub(crate) struct Sealed {
    pub first: Lsn,
    pub last: Lsn,
    /// Where its last frame ends in the file.
    pub end: u64,
    pub file_bytes: u64,
    pub path: PathBuf,
    pub open_from: Lsn,
    pub time_ms: u64,
}

/// A part of the buffer that goes to one file.
struct Chunk {
    /// Set where a segment begins: its path, and the spare that becomes its file. Without a spare, `write` makes one.
    begins: Option<(PathBuf, Option<Spare>)>,
    offset: u64,
    start: usize,
    end: usize,
}

/// The end of one shard's log. Used by the one core that owns the shard.
pub struct Writer {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    header: SegmentHeader,
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    chain: Chain,
    /// Where the next frame goes in the current segment; frames in the buffer are counted.
    used: u64,
    pages: Pages,
    /// Size of the current segment. That of the next ones is in `options`.
    segment_bytes: u64,
    /// The current segment has been shortened, and the next reserve job frees the rest of its file.
    is_shortened: bool,
    lines: FooterLines,
    next: Lsn,
    written: Lsn,
    /// The last LSN written to the current file, for sync jobs. Each segment has its own: a job that holds this file
    /// must not count frames of the next one.
    in_file: Arc<AtomicU64>,
    durable: Lsn,
    /// The first LSN of the segment with which this writer began. Only its header was durable before its first frame.
    began_at: Lsn,
    time_ms: u64,
    /// The next frame starts a segment, with this term.
    next_term: Option<u64>,
    buffer: Vec<u8>,
    chunks: Vec<Chunk>,
    held_up: bool,
    hold: Hold,
    groups: Vec<Lsn>,
    sealed: VecDeque<Sealed>,
    spares: VecDeque<Spare>,
    /// How many bytes of frames the spares can take.
    spare_capacity: u64,
    spare_number: u64,
    /// Capacity that a large commit has requested beyond that of a turn, in bytes.
    requested_bytes: u64,
    /// Segments that the next reserve job reuses or removes.
    retired: Vec<PathBuf>,
    /// The oldest LSN that readers need.
    readers_from: Option<Lsn>,
    /// Bytes that may be kept for them beyond the settings.
    readers_extra_bytes: u64,
    retention: Retention,
    /// The first LSN of the newest segment that is known to be damaged.
    damaged: Lsn,
    /// Files with frames that no sync has covered.
    unsynced: Vec<(Arc<dyn DiskFile>, PathBuf)>,
    dir_unsynced: bool,
    /// When the oldest frame was written that no sync covers, and the oldest that the running one covers.
    unsynced_since_ms: Option<u64>,
    syncing_since_ms: Option<u64>,
    syncing: bool,
    /// The number of frames that the last sync has made durable.
    last_synced: u64,
}

/// A sync of fewer frames than this waits for more to join it, provided that the last sync covered more
/// frames than this one would.
const GROUP_COMMIT_FRAMES: u64 = 16;

impl Writer {
    /// Bytes of all segment files, those prepared ahead included.
    pub fn file_bytes(&self) -> u64 {
        self.kept_bytes() + self.spares.iter().map(|spare| spare.bytes).sum::<u64>()
    }

    /// Bytes of the segment files that hold frames.
    fn kept_bytes(&self) -> u64 {
        self.segment_bytes + self.sealed.iter().map(|sealed| sealed.file_bytes).sum::<u64>()
    }

    /// `first` has become an empty segment with this header, which is durable.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        options: LogOptions,
        header: SegmentHeader,
        first: Spare,
        sealed: VecDeque<Sealed>,
        spares: VecDeque<Spare>,
        spare_number: u64,
    ) -> Writer {
        let Spare { file, bytes: segment_bytes, .. } = first;
        let path = segment::segment_path(&options.dir, header.first);
        let (last, mut pages) = (header.first.before(), Pages::default());
        pages.begin_file(segment_bytes, false);
        Writer {
            disk,
            spare_capacity: spare_capacity(&options, &spares),
            retention: Retention::of(options.retain_bytes),
            damaged: Lsn::ZERO,
            is_shortened: false,
            options,
            chain: Chain::new(header.id),
            used: HEADER_BYTES as u64,
            pages,
            segment_bytes,
            lines: FooterLines::default(),
            next: header.first,
            written: last,
            in_file: Arc::new(AtomicU64::new(last.0)),
            durable: last,
            began_at: header.first,
            time_ms: header.time_ms,
            next_term: None,
            unsynced: vec![(file.clone(), path.clone())],
            header,
            file,
            path,
            buffer: Vec::new(),
            chunks: Vec::new(),
            held_up: false,
            hold: Hold::Nothing,
            groups: Vec::new(),
            sealed,
            spares,
            spare_number,
            requested_bytes: 0,
            retired: Vec::new(),
            readers_from: None,
            readers_extra_bytes: 0,
            dir_unsynced: false,
            unsynced_since_ms: None,
            syncing_since_ms: None,
            syncing: false,
            last_synced: 0,
        }
    }

    /// Appends a record to the buffer and returns its LSN. `body` is given in pieces. A large record becomes a group
    /// of frames. No file is touched before `write`.
    #[inline]
    pub fn append(&mut self, meta: &FrameMeta<'_>, time_ms: u64, body: &[&[u8]]) -> Lsn {
        let bytes: usize = body.iter().map(|piece| piece.len()).sum();
        if bytes > self.options.piece_bytes || meta.touches.len() > self.options.touches_max() {
            let group = self.begin_group(time_ms, &[]);
            return self.end_group(group, meta, time_ms, body);
        }
        self.put(meta, GroupPosition::Alone, time_ms, body, bytes)
    }

    /// Begins a record that is appended in pieces, over several turns if need be. Other records may come in between.
    pub fn begin_group(&mut self, time_ms: u64, body: &[&[u8]]) -> Group {
        let group = self.next;
        self.groups.push(group);
        let mut pieces = split(body, self.options.piece_bytes).into_iter();
        let first = pieces.next().unwrap_or_default();
        let lsn = self.put_piece(&[], GroupPosition::Cont(group), time_ms, &first);
        assert_eq!(lsn, group, "a group is named after its first frame");
        pieces.for_each(|piece| {
            self.put_piece(&[], GroupPosition::Cont(group), time_ms, &piece);
        });
        Group(group)
    }

    pub fn continue_group(&mut self, group: &Group, time_ms: u64, body: &[&[u8]]) {
        for piece in split(body, self.options.piece_bytes) {
            self.put_piece(&[], GroupPosition::Cont(group.0), time_ms, &piece);
        }
    }

    /// Ends a group with the rest of its body. The LSN of this last frame is the record's.
    pub fn end_group(&mut self, group: Group, meta: &FrameMeta<'_>, time_ms: u64, body: &[&[u8]]) -> Lsn {
        let mut pieces = split(body, self.options.piece_bytes);
        let last = pieces.pop().unwrap_or_default();
        for piece in pieces {
            self.put_piece(&[], GroupPosition::Cont(group.0), time_ms, &piece);
        }
        let mut touches = meta.touches;
        while touches.len() > self.options.touches_max() {
            let (now, later) = touches.split_at(self.options.touches_max());
            self.put_piece(now, GroupPosition::Cont(group.0), time_ms, &[]);
            touches = later;
        }
        let bytes = last.iter().map(|piece| piece.len()).sum();
        let meta = FrameMeta { touches, txn: meta.txn };
        let lsn = self.put(&meta, GroupPosition::End(group.0), time_ms, &last, bytes);
        self.groups.retain(|open| *open != group.0);
        lsn
    }

    /// Gives a group up: it never becomes a record.
    pub fn abandon_group(&mut self, group: Group) {
        self.groups.retain(|open| *open != group.0);
    }

    fn put_piece(&mut self, touches: &[Touch], position: GroupPosition, time_ms: u64, body: &[&[u8]]) -> Lsn {
        let bytes = body.iter().map(|piece| piece.len()).sum();
        self.put(&FrameMeta { touches, txn: None }, position, time_ms, body, bytes)
    }

    fn put(
        &mut self,
        meta: &FrameMeta<'_>,
        position: GroupPosition,
        time_ms: u64,
        body: &[&[u8]],
        body_bytes: usize,
    ) -> Lsn {
        let bytes = frame_bytes(meta, position, body_bytes);
        self.time_ms = time_ms;
        self.prepare_chunk(bytes, meta.touches.len());
        let stamp = Stamp { lsn: self.next, durable: self.durable, time_ms };
        frame::encode(&mut self.buffer, &mut self.chain, &stamp, meta, position, body, bytes);
        self.note(meta.touches);
        self.used += bytes as u64;
        self.next = self.next.next();
        stamp.lsn
    }

    /// Updates the lines of the footer.
    fn note(&mut self, touches: &[Touch]) {
        for touch in touches {
            let new = FooterLine {
                first_index: touch.index,
                last_index: touch.index,
                last_term: touch.term,
                first_offset: self.used as u32,
            };
            let line = self.lines.entry((touch.table, touch.slot)).or_insert(new);
            line.last_index = touch.index;
            line.last_term = touch.term;
        }
    }

    /// Makes sure that the next frame has a chunk. Begins a new segment if it would not fit this one with the footer.
    fn prepare_chunk(&mut self, bytes: usize, touches: usize) {
        let footer = segment::footer_bytes(self.lines.len() + touches) as u64;
        if self.next_term.is_some() || self.used + bytes as u64 + footer > self.segment_bytes {
            self.roll();
            let fits = self.used + (bytes + segment::footer_bytes(touches)) as u64 <= self.segment_bytes;
            assert!(fits, "a frame fits an empty segment");
        } else if self.chunks.is_empty() {
            self.open_chunk(None);
        }
    }

    fn open_chunk(&mut self, begins: Option<(PathBuf, Option<Spare>)>) {
        let at = self.buffer.len();
        let offset = if begins.is_some() { 0 } else { self.used };
        self.chunks.push(Chunk { begins, offset, start: at, end: at });
    }

    fn close_chunk(&mut self) {
        let end = self.buffer.len();
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.end = end;
        }
    }

    fn is_empty_segment(&self) -> bool {
        self.next == self.header.first
    }

    /// Appends the segment's footer to the buffer. `closed`: the log is closed cleanly.
    fn seal(&mut self, closed: bool) {
        if self.chunks.is_empty() {
            self.open_chunk(None);
        }
        let stamp = Stamp { lsn: self.next.before(), durable: self.durable, time_ms: self.time_ms };
        segment::encode_footer(&mut self.buffer, &self.chain, &stamp, &self.lines, closed);
    }

    /// Begins a new segment: appends the footer of the old one and the header of the new one to the buffer.
    fn roll(&mut self) {
        let (mut previous, mut previous_end) = (self.header.previous, self.header.previous_end);
        // An empty segment is replaced by the new one, which has the same name. The new one must also inherit
        // why the empty one was begun, because the segment before it may have no footer, or end with
        // truncated frames.
        let mut begun = self.header.begun;
        if !self.is_empty_segment() {
            self.seal(false);
            (previous, previous_end, begun) = (self.header.id, self.used, Begun::Rolled);
            self.sealed.push_back(Sealed {
                first: self.header.first,
                last: self.next.before(),
                end: previous_end,
                file_bytes: self.segment_bytes,
                path: segment::segment_path(&self.options.dir, self.header.first),
                open_from: self.header.open_from,
                time_ms: self.time_ms,
            });
        }
        self.close_chunk();
        self.header = SegmentHeader {
            shard: self.options.shard,
            begun,
            id: self.disk.random(),
            first: self.next,
            term: self.next_term.take().unwrap_or(self.header.term),
            previous,
            previous_end,
            durable: self.durable,
            open_from: self.groups.iter().copied().min().unwrap_or(self.next).min(self.next),
            time_ms: self.time_ms,
        };
        let path = segment::segment_path(&self.options.dir, self.next);
        let spare = self.spares.pop_front();
        self.spare_capacity = spare_capacity(&self.options, &self.spares);
        self.segment_bytes = spare.as_ref().map_or(self.options.segment_bytes, |spare| spare.bytes);
        self.open_chunk(Some((path, spare)));
        self.buffer.extend_from_slice(&self.header.encode());
        self.chain = Chain::new(self.header.id);
        (self.used, self.is_shortened) = (HEADER_BYTES as u64, false);
        self.lines.clear();
    }

    /// There are frames in the buffer.
    pub fn has_pending(&self) -> bool {
        !self.buffer.is_empty()
    }

    pub fn pending_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Writes the buffer to the file: one write, and one more for each new segment. An error is fatal.
    ///
    /// If the disk is full, the rest stays in the buffer and the next call tries again (`is_held_up`).
    /// Segments are preallocated, so this happens only on a copy-on-write file system, or if more was
    /// appended than `has_capacity` allowed.
    pub fn write(&mut self) -> Result<Written, LogError> {
        self.close_chunk();
        let mut done = Written::default();
        if self.hold == Hold::Files {
            return Ok(done);
        }
        let begun = Instant::now();
        let mut chunks = std::mem::take(&mut self.chunks);
        let (mut written, mut result) = (0, Ok(()));
        while written < chunks.len() && result.is_ok() {
            result = self.write_chunk(&mut chunks[written]).map(|bytes| {
                done.bytes += bytes;
                written += 1;
            });
        }
        done.micros = begun.elapsed().as_micros() as u64;
        chunks.drain(..written);
        self.chunks = chunks;
        self.held_up = matches!(&result, Err(error) if error.is_out_of_space());
        if self.held_up {
            return Ok(done);
        }
        result?;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_KEEP_BYTES);
        self.written = self.next.before();
        self.in_file.store(self.written.0, Ordering::Release);
        if knobs::are_on() {
            self.check();
        }
        Ok(done)
    }

    /// Asserts what holds once the buffer is written.
    #[cold]
    fn check(&self) {
        let footer = segment::footer_bytes(self.lines.len()) as u64;
        assert!(self.used + footer <= self.segment_bytes, "frames and footer fit the allocated blocks");
        assert_eq!(
            self.spare_capacity,
            spare_capacity(&self.options, &self.spares),
            "the spares have the capacity"
        );
        assert!(
            self.unsynced.last().is_some_and(|(file, _)| Arc::ptr_eq(file, &self.file)),
            "the next sync covers the file that is written"
        );
        assert!(
            self.sealed.back().is_none_or(|sealed| sealed.last < self.header.first),
            "no LSN is in two segments"
        );
        assert!(
            self.groups.iter().all(|first| *first >= self.first_kept().max(self.header.open_from)),
            "recovery would find the first frame of each open group"
        );
    }

    /// Whether the last `write` found the disk full.
    pub fn is_held_up(&self) -> bool {
        self.held_up
    }

    fn write_chunk(&mut self, chunk: &mut Chunk) -> Result<u64, LogError> {
        if let Some((path, spare)) = &mut chunk.begins {
            self.begin_file(path, spare, chunk.start)?;
            chunk.begins = None;
        }
        let bytes = &self.buffer[chunk.start..chunk.end];
        self.pages.append(&*self.file, chunk.offset, bytes).map_err(io_error("writing", &self.path))?;
        Ok(bytes.len() as u64)
    }

    /// `header`: where the new segment's header begins in the buffer.
    fn begin_file(&mut self, path: &Path, spare: &mut Option<Spare>, header: usize) -> Result<(), LogError> {
        let new = match spare.take() {
            Some(spare) => spare,
            None => {
                self.spare_number += 1;
                let path = spare::spare_path(&self.options.dir, self.spare_number);
                spare::prepare(&*self.disk, &self.options, &path)?
            }
        };
        let new = spare.insert(new);
        // The empty segment that this one replaces may be the only one, and recovery refuses a log whose only
        // header cannot be read. So sync the header first. This happens only at the first write of a term, so
        // it is rare. If the sync fails, everything that it covers is written again.
        if path == self.path {
            let header = &self.buffer[header..header + HEADER_BYTES];
            new.file.write_at(0, header).map_err(io_error("writing", &new.path))?;
            new.file.sync_data().map_err(io_error("syncing", &new.path))?;
        }
        self.disk.rename(&new.path, path).map_err(io_error("renaming", &new.path))?;
        self.dir_unsynced = true;
        self.unsynced.push((new.file.clone(), path.to_path_buf()));
        self.pages.begin_file(new.bytes, new.written);
        self.file = new.file.clone();
        self.path = path.to_path_buf();
        self.in_file = Arc::new(AtomicU64::new(self.written.0));
        Ok(())
    }

    /// The longest body of a record that is one frame.
    pub fn frame_max_bytes(&self) -> usize {
        self.options.piece_bytes
    }

    /// Whether the preallocated segments can take `turn_bytes_max` more. If not, nothing may be appended
    /// until a reserve job has succeeded.
    #[inline]
    pub fn has_capacity(&self) -> bool {
        self.has_capacity_for(self.options.turn_bytes_max)
    }

    /// Whether there is capacity for a fraction of a turn: `part` is 2 for half a turn.
    pub fn has_capacity_for_part(&self, part: u64) -> bool {
        self.has_capacity_for(self.options.turn_bytes_max / part)
    }

    /// As `has_capacity`, for this many bytes of frames.
    pub fn has_capacity_for(&self, bytes: u64) -> bool {
        let footer = segment::footer_bytes(self.lines.len()) as u64;
        let current = if self.next_term.is_some() {
            0
        } else {
            usable_bytes(&self.options, self.segment_bytes.saturating_sub(self.used + footer))
        };
        !self.held_up && self.hold == Hold::Nothing && current + self.spare_capacity >= bytes
    }

    /// Whether there is capacity for this many bytes plus a fraction of a turn: `part` is 1 for a whole turn.
    pub fn has_capacity_beside_part(&self, bytes: u64, part: u64) -> bool {
        self.has_capacity_for(self.options.turn_bytes_max / part + bytes)
    }

    /// Makes the next reserve jobs preallocate this many bytes beyond a turn.
    pub fn request_capacity_beside_turn(&mut self, bytes: u64) {
        self.requested_bytes = bytes;
    }

    /// The last LSN that a `write` has covered.
    pub fn written(&self) -> Lsn {
        self.written
    }

    /// The last LSN appended, written or not.
    pub fn written_or_pending(&self) -> Lsn {
        self.next.before()
    }

    /// The last LSN that is synced.
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    pub fn term(&self) -> u64 {
        self.next_term.unwrap_or(self.header.term)
    }

    /// Records the time of the last `write` by the monotonic clock. The time in the frames may step back.
    pub fn written_at(&mut self, monotonic_ms: u64) {
        self.unsynced_since_ms.get_or_insert(monotonic_ms);
    }

    /// When the oldest frame that is not yet durable was written, as reported to `written_at`.
    pub fn unsynced_since_ms(&self) -> Option<u64> {
        self.syncing_since_ms.or(self.unsynced_since_ms)
    }

    /// The job that syncs all that is written. None if there is nothing to sync, or a sync is under way.
    pub fn sync_job(&mut self) -> Option<SyncJob> {
        if self.syncing || self.written == self.durable || self.hold != Hold::Nothing {
            return None;
        }
        self.syncing = true;
        let waiting = self.written.0 - self.durable.0;
        self.syncing_since_ms = self.unsynced_since_ms.take();
        let current = (self.file.clone(), self.path.clone());
        let files = std::mem::replace(&mut self.unsynced, vec![current]);
        let (disk, dir) = (self.disk.clone(), self.options.dir.clone());
        Some(SyncJob {
            disk,
            dir,
            files,
            sync_dir: std::mem::take(&mut self.dir_unsynced),
            upto: self.written,
            in_file: self.in_file.clone(),
            waits: waiting < GROUP_COMMIT_FRAMES && waiting < self.last_synced,
        })
    }

    pub fn synced(&mut self, done: SyncDone) {
        assert!(
            self.syncing && done.upto >= self.durable && done.upto <= self.written,
            "a sync of this writer"
        );
        self.syncing = false;
        self.pages.synced();
        self.syncing_since_ms = None;
        self.last_synced = done.upto.0 - self.durable.0;
        self.durable = done.upto;
        if self.durable == self.written {
            self.unsynced_since_ms = None;
        }
    }

    /// The first LSNs of all segments, oldest first.
    pub fn segments(&self) -> Vec<Lsn> {
        self.sealed.iter().map(|sealed| sealed.first).chain([self.header.first]).collect()
    }

    /// Begins a new term: the next frame starts a segment with it. No other node may learn of the term before
    /// that frame is durable, since after a power failure the same term could be chosen again.
    pub fn begin_term(&mut self, term: u64) {
        assert!(term > self.term(), "terms only grow");
        self.next_term = Some(term);
    }

    /// The next frame starts a new segment, so that later records can be read without this one.
    pub fn begin_segment(&mut self) {
        self.next_term = Some(self.term());
    }

    /// Writes and syncs everything, with a footer that tells the next start that the log was closed cleanly.
    pub fn close(mut self) -> Result<Lsn, LogError> {
        self.seal(true);
        self.write()?;
        if self.held_up {
            return Err(io_error("writing", &self.path)(ErrorKind::StorageFull.into()));
        }
        let files = std::mem::take(&mut self.unsynced);
        let (disk, dir) = (self.disk.clone(), self.options.dir.clone());
        let (sync_dir, upto, in_file) = (self.dir_unsynced, self.written, self.in_file);
        Ok(SyncJob { disk, dir, files, sync_dir, upto, in_file, waits: false }.run()?.upto)
    }
}

/// Splits a body into pieces of at most `piece_bytes`.
fn split<'a>(body: &[&'a [u8]], piece_bytes: usize) -> Vec<Body<'a>> {
    let mut pieces = Vec::new();
    let (mut piece, mut left) = (Body::new(), piece_bytes);
    for part in body {
        let mut part = *part;
        while !part.is_empty() {
            let (now, later) = part.split_at(part.len().min(left));
            piece.push(now);
            left -= now.len();
            part = later;
            if left == 0 {
                pieces.push(std::mem::take(&mut piece));
                left = piece_bytes;
            }
        }
    }
    if !piece.is_empty() {
        pieces.push(piece);
    }
    pieces
}
