//! Opens a log: finds its records and its end. A torn tail is truncated, while damage makes recovery fail.
//!
//! "The tail" in FORMAT.md has the rules that tell them apart.

use super::assemble::Assembler;
use super::disk::{Disk, DiskFile};
use super::segment::{Begun, Cursor, HeaderRead, SegmentHeader, Step, list_segments, segment_path};
use super::spare;
use super::writer::{Sealed, Writer};
use super::{LogError, LogOptions, Lsn, Record, Resume, io_error, next_term};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

/// The size of the segment that recovery creates if no spare is left. It is small, so that it fits on a
/// nearly full disk. Full-size spares are prepared right afterwards.
const FIRST_BYTES_MAX: u64 = 1 << 20;

/// Takes each record that is to be replayed. Its error stops the start.
pub type Replay<'a> = dyn FnMut(&Record<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> + 'a;

/// A log that is ready for appending.
pub struct Recovered {
    pub writer: Writer,
    /// The last LSN in use: that of the log, or of RocksDB's files if these reach further.
    pub last: Lsn,
    /// Where the log was cut, if it was.
    pub cut: Option<Cut>,
    /// RocksDB's files reach beyond the end of the log: the frames between are missing.
    pub ahead: bool,
    /// The term of the records that are appended from now on.
    pub term: u64,
    /// The term is the same as before: the log had been closed cleanly.
    pub term_kept: bool,
}

/// Where a log was cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The first LSN that is cut off.
    pub lsn: Lsn,
    /// Where its frame stands.
    pub path: PathBuf,
    pub offset: u64,
}

/// The result of `examine`.
pub struct Examined {
    /// The last LSN of the log itself.
    pub last: Lsn,
    /// Where it must be cut.
    pub cut: Option<Cut>,
    next: Lsn,
    /// The log was closed cleanly: its last segment has a footer that says so.
    closed: bool,
    term_max: u64,
    time_ms: u64,
    /// Where the last segment's frames end.
    end_offset: u64,
    candidates: Vec<Candidate>,
    /// The segments whose records count.
    read: std::ops::Range<usize>,
}

impl Examined {
    /// The result for a log without segments.
    fn of_nothing() -> Examined {
        let (last, next, candidates) = (Lsn::ZERO, Lsn(1), Vec::new());
        let (cut, closed, term_max, time_ms, end_offset, read) = (None, false, 0, 0, 0, 0..0);
        Examined { last, cut, next, closed, term_max, time_ms, end_offset, candidates, read }
    }
}

/// A segment file and its header.
pub(super) struct Candidate {
    pub first: Lsn,
    pub path: PathBuf,
    pub file: Arc<dyn DiskFile>,
    header: HeaderRead,
}

impl Candidate {
    /// The header, if both its copies are valid and match the file's name.
    fn intact(&self) -> Option<&SegmentHeader> {
        match &self.header {
            HeaderRead::Intact(header) if header.first == self.first => Some(header),
            _ => None,
        }
    }

    /// A cursor at its first frame. None if neither that nor a copy of the header can be read.
    pub fn cursor(&self) -> Result<Option<Cursor>, LogError> {
        let (file, path) = (self.file.clone(), self.path.clone());
        match self.any() {
            Some(header) => Ok(Some(Cursor::new(file, path, header))),
            None => Cursor::without_header(file, path, self.first),
        }
    }

    /// As `intact`, but one valid copy is enough.
    pub fn any(&self) -> Option<&SegmentHeader> {
        match &self.header {
            HeaderRead::Intact(header) | HeaderRead::Half(header) if header.first == self.first => {
                Some(header)
            }
            _ => None,
        }
    }
}

/// The end of the chain of frames. `next`: the LSN that is missing there; `at` and `offset`: where its frame should
/// be.
#[derive(Default)]
struct End {
    next: Lsn,
    at: usize,
    offset: u64,
    closed: bool,
    /// There are frames of this log after the end, which do not continue the chain.
    broken: bool,
    /// The end is the caller's own `cut_before`.
    cut_short: bool,
    /// The highest LSN that anything after the end claims to be durable, and where that claim stands.
    durable: Lsn,
    durable_at: Option<(PathBuf, u64)>,
    time_ms: u64,
}

/// Replays a log and opens it for appending. A torn tail is truncated. With `cut_before`, the log is
/// truncated before that LSN, because a transaction is incomplete there; it must be above the persisted LSN.
///
/// Call `make_durable` first, because the new segment will record everything before it as durable.
///
/// # Errors
/// `Damage` if the log lacks something that is known to have been durable.
pub fn open(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    resume: impl Into<Resume>,
    cut_before: Option<Lsn>,
    replay: &mut Replay<'_>,
) -> Result<Recovered, LogError> {
    let resume = resume.into();
    let found = examine(&*disk, &options, resume, cut_before, replay)?;
    begin(disk, options, resume.persisted, found)
}

/// Reads and replays a log as `open` does, without changing it.
pub fn examine(
    disk: &dyn Disk,
    options: &LogOptions,
    resume: impl Into<Resume>,
    cut_before: Option<Lsn>,
    replay: &mut Replay<'_>,
) -> Result<Examined, LogError> {
    let resume = resume.into();
    let Resume { after, persisted, .. } = resume;
    options.check()?;
    let candidates = candidates(disk, options)?;
    let term_max = candidates.iter().filter_map(|c| c.any()).map(|header| header.term).max().unwrap_or(0);
    let Some(start) = start(&candidates, after)? else {
        if persisted > Lsn::ZERO {
            return Err(LogError::Emptied { dir: options.dir.clone(), lsn: persisted });
        }
        return Ok(Examined::of_nothing());
    };
    if let Some(lsn) = cut_before.filter(|lsn| *lsn <= persisted) {
        let why = format!("LSN {} is to be cut off, but RocksDB has persisted up to {}", lsn.0, persisted.0);
        return Err(LogError::Damage { path: options.dir.clone(), offset: 0, why });
    }
    let mut end = walk(&candidates, start, resume, cut_before, replay)?;
    if !end.cut_short {
        examine_rest(&candidates, &mut end)?;
        refuse_damage(&candidates, &end, persisted)?;
    }
    let cut = (end.broken || end.cut_short).then(|| Cut {
        lsn: end.next,
        path: candidates[end.at].path.clone(),
        offset: end.offset,
    });
    Ok(Examined {
        last: end.next.before(),
        cut,
        next: end.next,
        closed: end.closed,
        term_max,
        time_ms: end.time_ms,
        end_offset: end.offset,
        read: start..end.at + 1,
        candidates,
    })
}

/// Begins a new log after this LSN, when all segments are lost. Records that only they held are given up.
pub fn begin_anew(disk: Arc<dyn Disk>, options: LogOptions, behind: Lsn) -> Result<(), LogError> {
    begin_behind(disk, options, behind, 0).map(drop)
}

/// Begins a log in an empty directory, after this LSN and this term.
pub(super) fn begin_behind(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    behind: Lsn,
    term_max: u64,
) -> Result<Writer, LogError> {
    begin(disk, options, behind, Examined { term_max, ..Examined::of_nothing() }).map(|begun| begun.writer)
}

pub(super) fn candidates(disk: &dyn Disk, options: &LogOptions) -> Result<Vec<Candidate>, LogError> {
    let candidate = |first: Lsn| {
        let path = segment_path(&options.dir, first);
        let file = disk.open(&path).map_err(io_error("opening", &path))?;
        let header = SegmentHeader::read(&*file, &path)?;
        let candidate = Candidate { first, path, file, header };
        match candidate.any() {
            Some(header) if header.shard != options.shard => {
                let why = format!("it belongs to shard {}, not to {}", header.shard.0, options.shard.0);
                Err(LogError::Damage { path: candidate.path, offset: 0, why })
            }
            _ => Ok(candidate),
        }
    };
    list_segments(disk, &options.dir)?.into_iter().map(candidate).collect()
}

/// The segment to begin with: the one that holds the first record to replay, or an earlier one if a group was open
/// then. None: there are no segments.
fn start(candidates: &[Candidate], after: Lsn) -> Result<Option<usize>, LogError> {
    let holding = |lsn: Lsn| candidates.iter().rposition(|candidate| candidate.first <= lsn);
    let wanted = after.next();
    let Some(first) = candidates.first() else { return Ok(None) };
    // The first segment of a log gets its name only after its header is durable, and so does one that replaces it, so
    // this cannot be a torn tail.
    if first.any().is_none() && holding(wanted).is_none_or(|at| at == 0) {
        let why = "the header of the oldest segment cannot be read".to_owned();
        return Err(LogError::Damage { path: first.path.clone(), offset: 0, why });
    }
    let Some(at) = holding(wanted).or(first.any().is_some_and(is_anew).then_some(0)) else {
        let why = format!("the log begins at LSN {}, but {} is needed", first.first.0, wanted.0);
        return Err(LogError::Damage { path: first.path.clone(), offset: 0, why });
    };
    let open_from = candidates[at].intact().map_or(candidates[at].first, |header| header.open_from);
    // If the log begins later, the end of that group is refused.
    Ok(Some(holding(open_from).unwrap_or(0)))
}

/// Whether the segment `next` continues the one of `header`.
fn continues(next: &SegmentHeader, header: &SegmentHeader) -> bool {
    next.previous == header.id && next.term >= header.term && next.begun != Begun::Ahead
}

/// Whether the segment `next` was begun after a gap at this very `end` of the segment of `header`, and
/// RocksDB's files hold the records that are missing there.
fn skips_what_is_persisted(next: &SegmentHeader, header: &SegmentHeader, end: u64, persisted: Lsn) -> bool {
    next.begun == Begun::Ahead
        && next.previous == header.id
        && next.previous_end == end
        && next.first <= persisted.next()
}

/// Follows the chain of frames through the segments to its end, and replays the records.
fn walk(
    candidates: &[Candidate],
    start: usize,
    resume: Resume,
    cut_before: Option<Lsn>,
    replay: &mut Replay<'_>,
) -> Result<End, LogError> {
    let Resume { after, persisted, skips_ends } = resume;
    let mut end = End { next: candidates[start].first, at: start, ..End::default() };
    let mut records = Assembler::new(if skips_ends { Lsn(u64::MAX) } else { after.next() });
    let mut before: Option<&SegmentHeader> = None;
    for (at, candidate) in candidates.iter().enumerate().skip(start) {
        let follows = |header: &SegmentHeader| {
            before.is_none_or(|before| {
                continues(header, before) && header.first == end.next
                    || skips_what_is_persisted(header, before, end.offset, persisted)
            })
        };
        let Some(header) = candidate.intact().filter(|header| follows(header)) else { break };
        records.begin_segment(header);
        before = Some(header);
        end.closed = false;
        end.at = at;
        end.time_ms = end.time_ms.max(header.time_ms);
        // The first LSN of the next segment is not in this one, whatever stands at its place.
        let after_it = candidates.get(at + 1).and_then(|next| next.intact());
        let limit = after_it.filter(|next| continues(next, header)).map(|next| next.first);
        let gap_is_known =
            |end| after_it.is_some_and(|next| skips_what_is_persisted(next, header, end, persisted));
        let mut cursor = Cursor::new(candidate.file.clone(), candidate.path.clone(), header);
        let stop = read_segment(&mut cursor, limit, cut_before, &mut records, after, replay, &mut end)?;
        end.next = cursor.next;
        end.offset = cursor.offset;
        match stop {
            Stop::Limit => {}
            Stop::Sealed { closed } => end.closed = closed,
            Stop::CutShort => {
                end.cut_short = true;
                break;
            }
            Stop::NoMore if gap_is_known(end.offset) => {}
            Stop::NoMore => {
                let remains = cursor.remains()?;
                end.broken = remains.found;
                end.durable = remains.durable;
                end.durable_at = Some((candidate.path.clone(), remains.offset));
                break;
            }
        }
    }
    Ok(end)
}

/// Why reading a segment has stopped.
enum Stop {
    /// The next LSN is the first one of the next segment.
    Limit,
    /// At the footer. `closed`: the log was closed there cleanly.
    Sealed { closed: bool },
    /// At the caller's `cut_before`.
    CutShort,
    /// Nothing valid follows.
    NoMore,
}

fn read_segment(
    cursor: &mut Cursor,
    limit: Option<Lsn>,
    cut_before: Option<Lsn>,
    records: &mut Assembler,
    after: Lsn,
    replay: &mut Replay<'_>,
    end: &mut End,
) -> Result<Stop, LogError> {
    loop {
        if limit == Some(cursor.next) {
            return Ok(if cut_before == limit { Stop::CutShort } else { Stop::Limit });
        }
        let (offset, lsn) = (cursor.offset, cursor.next);
        match cursor.step()? {
            Step::Frame(_) if cut_before == Some(lsn) => {
                cursor.step_back(offset, lsn);
                return Ok(Stop::CutShort);
            }
            Step::Frame(frame) => {
                end.time_ms = end.time_ms.max(frame.header.time_ms);
                let complete = records.feed(frame).map_err(|why| {
                    let path = cursor.path.clone();
                    LogError::Damage { path, offset, why }
                })?;
                let record = records.record();
                if complete && record.lsn > after {
                    replay(&record).map_err(|why| LogError::Replay(record.lsn, why))?;
                }
            }
            Step::Footer { closed } => return Ok(Stop::Sealed { closed }),
            Step::End => {
                // Damage does no harm to records that are not replayed.
                let needed = limit.map_or(after.next(), |limit| limit.min(after.next()));
                if !(lsn < needed && cursor.skip_damage()? && cursor.next <= needed) {
                    cursor.step_back(offset, lsn);
                    return Ok(Stop::NoMore);
                }
                tracing::warn!(file = %cursor.path.display(), offset, "skipping damage in flushed records of a log");
                records.abandon_groups();
            }
        }
    }
}

/// Examines the segments after the end: whether they belong to this log, and what they claim to be durable.
fn examine_rest(candidates: &[Candidate], end: &mut End) -> Result<(), LogError> {
    let read_term = candidates[end.at].intact().map_or(0, |header| header.term);
    let mut claim = |durable: Lsn, path: &PathBuf, offset: u64| {
        if durable > end.durable {
            end.durable = durable;
            end.durable_at = Some((path.clone(), offset));
        }
    };
    for (at, candidate) in candidates.iter().enumerate().skip(end.at) {
        let read = at == end.at && candidate.intact().is_some();
        if read {
            continue;
        }
        let Some(header) = candidate.any() else {
            end.broken = true;
            // If one of its frames was durable, so was its header.
            let remains = candidate.cursor()?.map(|mut cursor| cursor.remains()).transpose()?;
            if let Some(remains) = remains.filter(|remains| remains.durable >= candidate.first) {
                claim(remains.durable, &candidate.path, remains.offset);
            }
            continue;
        };
        // Left over from an earlier cut: the process ended before it was removed.
        if header.term < read_term {
            continue;
        }
        end.broken = true;
        claim(header.durable, &candidate.path, 0);
        let mut cursor = Cursor::new(candidate.file.clone(), candidate.path.clone(), header);
        cursor.next = end.next;
        let remains = cursor.remains()?;
        claim(remains.durable, &candidate.path, remains.offset);
    }
    Ok(())
}

/// Fails if something after the end, or RocksDB's files, proves that the missing LSN had been durable.
fn refuse_damage(candidates: &[Candidate], end: &End, persisted: Lsn) -> Result<(), LogError> {
    let claim = match &end.durable_at {
        Some((claimed_by, at)) if end.durable >= end.next => {
            format!("{} at offset {at} says that {} was durable", claimed_by.display(), end.durable.0)
        }
        _ if end.broken && persisted >= end.next => format!("RocksDB has persisted up to {}", persisted.0),
        _ => return Ok(()),
    };
    let why = format!("LSN {} cannot be read, but {claim}", end.next.0);
    Err(LogError::Damage { path: candidates[end.at].path.clone(), offset: end.offset, why })
}

/// The last segment, if it has no frame. A new segment replaces it, and inherits its predecessor and any gap.
fn without_frame(found: &Examined) -> Option<&SegmentHeader> {
    let last = found.read.clone().last().and_then(|at| found.candidates[at].intact());
    last.filter(|header| header.first == found.next)
}

/// Where the frames end in the last segment that is kept.
fn previous_end(found: &Examined, kept: Option<&&Candidate>) -> Result<u64, LogError> {
    match (without_frame(found), kept.and_then(|last| Some((last, last.intact()?)))) {
        (Some(header), _) => Ok(header.previous_end),
        // Recovery only had to read the following segment, whose header is torn.
        (None, Some((last, header))) if found.end_offset == 0 => {
            Cursor::new(last.file.clone(), last.path.clone(), header).end_before(found.next)
        }
        (None, _) => Ok(found.end_offset),
    }
}

/// Whether this segment begins a log whose earlier segments were all lost.
pub(super) fn is_anew(header: &SegmentHeader) -> bool {
    header.begun == Begun::Ahead && header.previous == 0
}

/// Begins a new segment at the end of the log.
fn begin(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    persisted: Lsn,
    found: Examined,
) -> Result<Recovered, LogError> {
    let dir = &options.dir;
    let ahead = persisted >= found.next;
    let next = found.next.max(persisted.next());
    let closed = found.closed && found.cut.is_none() && !ahead;
    let (kept, dropped): (Vec<_>, Vec<_>) = found.candidates.iter().partition(|c| c.first < found.next);
    let previous_end = previous_end(&found, kept.last())?;
    // The predecessor of an empty segment may have been retired, and an archive still has it.
    let inherited = without_frame(&found)
        .filter(|header| !ahead && header.begun != Begun::Ahead)
        .map(|header| header.previous);
    let previous = kept.last().and_then(|last| last.any()).map(|header| header.id).or(inherited).unwrap_or(0);
    let header = SegmentHeader {
        shard: options.shard,
        begun: match (&found.cut, kept.is_empty() && previous == 0) {
            _ if without_frame(&found).is_some_and(|header| header.begun == Begun::Ahead) => Begun::Ahead,
            (Some(_), _) => Begun::Cut,
            _ if ahead => Begun::Ahead,
            (None, true) => Begun::Fresh,
            (None, false) => Begun::Restarted,
        },
        id: disk.random(),
        first: next,
        // Replicas may have records that were lost here. Only a log that was closed cleanly can continue its
        // term.
        term: if closed { found.term_max } else { next_term(found.term_max, disk.random()) },
        previous,
        previous_end,
        durable: next.before(),
        open_from: next,
        time_ms: found.time_ms,
    };
    let (mut spares, mut spare_number) = spare::adopt(&*disk, &options)?;
    let spare = match spares.pop() {
        Some(spare) => spare,
        None => {
            spare_number += 1;
            let segment_bytes = options.segment_bytes.min(FIRST_BYTES_MAX);
            let small = LogOptions { segment_bytes, ..options.clone() };
            spare::prepare(&*disk, &small, &spare::spare_path(dir, spare_number))?
        }
    };
    let path = segment_path(dir, next);
    spare.file.write_at(0, &header.encode()).map_err(io_error("writing", &spare.path))?;
    spare.file.sync_data().map_err(io_error("syncing", &spare.path))?;
    disk.rename(&spare.path, &path).map_err(io_error("renaming", &spare.path))?;
    disk.sync_dir(dir).map_err(io_error("syncing", dir))?;
    // Remove these only now. If recovery fails earlier, the next one needs their headers to choose a higher
    // term.
    for candidate in dropped.iter().filter(|candidate| candidate.path != path) {
        disk.remove(&candidate.path).map_err(io_error("removing", &candidate.path))?;
    }
    disk.sync_dir(dir).map_err(io_error("syncing", dir))?;
    let sealed = sealed(&kept, found.next, previous_end, found.time_ms)?;
    let term = header.term;
    let writer = Writer::new(disk, options, header, spare, sealed, spares.into(), spare_number);
    Ok(Recovered { writer, last: next.before(), cut: found.cut, ahead, term, term_kept: closed })
}

fn sealed(kept: &[&Candidate], next: Lsn, end: u64, time_ms: u64) -> Result<VecDeque<Sealed>, LogError> {
    let successors = kept.iter().skip(1).map(|after| {
        let (end, sealed_ms) =
            after.any().map_or((0, time_ms), |header| (header.previous_end, header.time_ms));
        (after.first, end, sealed_ms)
    });
    let ends = successors.chain(std::iter::once((next, end, time_ms)));
    let all = kept.iter().zip(ends).map(|(candidate, (after, end, sealed_ms))| {
        Ok(Sealed {
            file_bytes: candidate.file.size().map_err(io_error("examining", &candidate.path))?,
            first: candidate.first,
            last: after.before(),
            end,
            path: candidate.path.clone(),
            open_from: candidate.any().map_or(candidate.first, |header| header.open_from),
            time_ms: sealed_ms,
        })
    });
    all.collect()
}
