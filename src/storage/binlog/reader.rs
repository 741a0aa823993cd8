//! Reads a log from any LSN on, either offline or while it is being written. A reader never goes beyond the
//! LSN that its caller gives.

use super::assemble::Assembler;
use super::disk::{Disk, DiskFile};
use super::segment::{Begun, Cursor, Footer, HeaderRead, SegmentHeader, Step, list_segments, segment_path};
use super::{LogError, Lsn, Record, io_error};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A reading position in a log. Does not keep segments from being retired: when that happens, `next` fails with
/// `Gone`.
pub struct Reader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    from: Lsn,
    header: SegmentHeader,
    cursor: Cursor,
    /// The first LSN of the next segment, if there was one when this one was opened.
    limit: Option<Lsn>,
    records: Assembler,
}

impl Reader {
    /// A reader whose first record is that at `from`, or the first after it. `Gone` if the log begins later.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, from: Lsn) -> Result<Reader, LogError> {
        let firsts = list_segments(&*disk, dir)?;
        let holding = |lsn: Lsn| firsts.iter().rev().find(|first| **first <= lsn).copied();
        let first = holding(from).ok_or(LogError::Gone(from))?;
        let (_, header) = open_segment(&*disk, dir, first, from)?;
        let first = holding(header.open_from).ok_or(LogError::Gone(from))?;
        let (file, header) = open_segment(&*disk, dir, first, from)?;
        let mut records = Assembler::new(from);
        records.begin_segment(&header);
        let cursor = Cursor::new(file, segment_path(dir, first), &header);
        let limit = limit(&*disk, dir, &header)?;
        Ok(Reader { disk, dir: dir.to_path_buf(), from, header, cursor, limit, records })
    }

    /// The next record, if its last frame is at `published` or before it. Frames after `published` may be
    /// half written, so they are never looked at.
    pub fn next(&mut self, published: Lsn) -> Result<Option<Record<'_>>, LogError> {
        let mut again = false;
        while self.cursor.next <= published {
            if self.limit == Some(self.cursor.next) {
                self.next_segment()?;
                continue;
            }
            let (offset, lsn) = (self.cursor.offset, self.cursor.next);
            match self.cursor.step()? {
                Step::Frame(frame) => {
                    again = false;
                    let complete = self.records.feed(frame);
                    let damage = |why| LogError::Damage { path: self.cursor.path.clone(), offset, why };
                    if complete.map_err(damage)? && lsn >= self.from {
                        return Ok(Some(self.records.record()));
                    }
                }
                Step::Footer { .. } => self.next_segment()?,
                // The buffer may have been read before the frame was written: read it once more.
                Step::End if !again => {
                    again = true;
                    self.cursor.forget();
                }
                Step::End => return Err(self.lost(offset, lsn)?),
            }
        }
        Ok(None)
    }

    /// The LSN that reading continues from.
    pub fn position(&self) -> Lsn {
        self.cursor.next.max(self.from)
    }

    /// Internal: whether a large record is read in part, so that a single frame may complete it.
    #[doc(hidden)]
    pub fn has_open_groups(&self) -> bool {
        self.records.has_open_groups()
    }

    fn next_segment(&mut self) -> Result<(), LogError> {
        let first = self.cursor.next;
        let (file, header) = open_segment(&*self.disk, &self.dir, first, first)?;
        if header.previous != self.header.id {
            return Err(LogError::Gone(first));
        }
        self.records.begin_segment(&header);
        self.cursor = Cursor::new(file, segment_path(&self.dir, first), &header);
        self.limit = limit(&*self.disk, &self.dir, &header)?;
        self.header = header;
        Ok(())
    }

    /// The next segment was begun after a gap: LSNs at the end of this one were lost.
    fn ends_in_a_gap(&self) -> Result<bool, LogError> {
        let Some(next) = self.limit else { return Ok(false) };
        open_segment(&*self.disk, &self.dir, next, next).map(|(_, next)| next.begun == Begun::Ahead)
    }

    /// Why a published frame cannot be read: its segment file was reused, or it is damaged.
    fn lost(&self, offset: u64, lsn: Lsn) -> Result<LogError, LogError> {
        let path = self.cursor.path.clone();
        let header = SegmentHeader::read(&*self.cursor.file, &path)?;
        let is_same = matches!(header, HeaderRead::Intact(now) if now.id == self.header.id);
        // At a gap, a crash lost the frame, and recovery continued the log after it.
        if !is_same || self.ends_in_a_gap()? {
            return Ok(LogError::Gone(lsn));
        }
        Ok(LogError::Damage { path, offset, why: format!("LSN {} cannot be read", lsn.0) })
    }
}

/// A segment file.
#[derive(Clone, Debug)]
pub struct Segment {
    /// The LSN in its name.
    pub first: Lsn,
    pub path: PathBuf,
    /// None if it cannot be read, or belongs to another segment.
    pub header: Option<SegmentHeader>,
}

/// The header of the segment at this path. None: it cannot be read, or belongs to another segment.
pub fn header_at(disk: &dyn Disk, path: &Path, first: Lsn) -> Result<Option<SegmentHeader>, LogError> {
    let file = disk.open(path).map_err(io_error("opening", path))?;
    match SegmentHeader::read(&*file, path)? {
        HeaderRead::Intact(header) if header.first == first => Ok(Some(header)),
        _ => Ok(None),
    }
}

/// The segments of a directory, oldest first.
pub fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Segment>, LogError> {
    let one = |first: Lsn| {
        let path = segment_path(dir, first);
        let header = header_at(disk, &path, first)?;
        Ok(Segment { first, path, header })
    };
    list_segments(disk, dir)?.into_iter().map(one).collect()
}

/// The footers of the sealed segments, oldest first, each with the segment's first LSN. A footer lists the
/// slots in its segment. A segment that was ended by a crash has none, and a power cut may lose the footer of
/// a full segment even though the next segment is on disk. The frames contain the same information.
pub fn footers(disk: &dyn Disk, dir: &Path) -> Result<Vec<(Lsn, Footer)>, LogError> {
    let mut footers = Vec::new();
    for pair in segments(disk, dir)?.windows(2) {
        let (Some(header), Some(next)) = (&pair[0].header, &pair[1].header) else { continue };
        if next.begun == Begun::Rolled && next.previous == header.id {
            let path = &pair[0].path;
            let file = disk.open(path).map_err(io_error("opening", path))?;
            let footer = Cursor::new(file, path.clone(), header).footer_at(next.previous_end)?;
            footers.extend(footer.map(|footer| (header.first, footer)));
        }
    }
    Ok(footers)
}

fn open_segment(
    disk: &dyn Disk,
    dir: &Path,
    first: Lsn,
    wanted: Lsn,
) -> Result<(Arc<dyn DiskFile>, SegmentHeader), LogError> {
    let path = segment_path(dir, first);
    let file = match disk.open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(LogError::Gone(wanted)),
        file => file.map_err(io_error("opening", &path))?,
    };
    match SegmentHeader::read(&*file, &path)? {
        HeaderRead::Intact(header) if header.first == first => Ok((file, header)),
        // The file was reused between the listing and the opening.
        HeaderRead::Intact(_) => Err(LogError::Gone(wanted)),
        HeaderRead::Half(_) | HeaderRead::Nothing => {
            Err(LogError::Damage { path, offset: 0, why: "the segment's header cannot be read".into() })
        }
    }
}

/// The first LSN of the segment after this one, if there is one yet.
fn limit(disk: &dyn Disk, dir: &Path, header: &SegmentHeader) -> Result<Option<Lsn>, LogError> {
    let after = list_segments(disk, dir)?.into_iter().find(|first| *first > header.first);
    let Some(after) = after else { return Ok(None) };
    match open_segment(disk, dir, after, after) {
        Ok((_, next)) => Ok((next.previous == header.id).then_some(after)),
        // It is being made or reused at this moment. The reader looks for it again at the end of this segment.
        Err(LogError::Gone(_) | LogError::Damage { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
