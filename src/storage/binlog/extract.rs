//! Copies the part of a log that recovery needs into another directory, up to an LSN, while the log is being
//! written.
//!
//! The segments are first hard-linked, which is instant. Then the last segment, which is still changing, is
//! replaced by a copy. The log never reuses a segment that has several links (`spare.rs`).

use super::Record;
use super::assemble::Assembler;
use super::disk::{Disk, RealDisk};
use super::frame::{Frame, Txn};
use super::reader::{Segment, segments};
use super::segment::{Begun, Cursor, HeaderRead, SegmentHeader, Step, list_segments, segment_path};
use super::{LogError, Lsn, io_error, read_error};
use haypile_base::slot::{ShardId, Slot};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// Links the segments that begin at or before `upto` and that recovery would read if the files held
/// everything up to `after`. They must not be retired meanwhile. `to` is an empty directory in the same file
/// system.
pub fn link(from: &Path, to: &Path, after: Lsn, upto: Lsn) -> Result<(), LogError> {
    for segment in needed(&segments(&RealDisk, from)?, after, upto) {
        let name = segment_path(to, segment.first);
        fs::hard_link(&segment.path, &name).map_err(io_error("linking", &segment.path))?;
    }
    Ok(())
}

fn needed(all: &[Segment], after: Lsn, upto: Lsn) -> &[Segment] {
    // At least one segment is always needed, since a log without any would look lost.
    let end = all.partition_point(|segment| segment.first <= upto).max(all.len().min(1));
    let holding = |lsn: Lsn| all[..end].iter().rposition(|segment| segment.first <= lsn).unwrap_or(0);
    let Some(first) = all[..end].get(holding(after.next())) else { return &[] };
    // A group that was open when that segment was begun.
    let open_from = first.header.as_ref().map_or(first.first, |header| header.open_from);
    &all[holding(open_from.min(first.first))..end]
}

/// Truncates a linked log after the frame `upto`, which must be written by now, and makes it durable.
pub fn end_at(dir: &Path, upto: Lsn) -> Result<(), LogError> {
    let firsts = list_segments(&RealDisk, dir)?;
    // At least one segment has to stay, since a log without any would look lost.
    let count = firsts.partition_point(|first| *first <= upto).max(firsts.len().min(1));
    for later in &firsts[count..] {
        let path = segment_path(dir, *later);
        fs::remove_file(&path).map_err(io_error("removing", &path))?;
    }
    let Some((last, others)) = firsts[..count].split_last() else { return Ok(()) };
    for first in others {
        let path = segment_path(dir, *first);
        File::open(&path).and_then(|file| file.sync_data()).map_err(io_error("syncing", &path))?;
    }
    let path = segment_path(dir, *last);
    let bytes = end_of(&path, upto)?;
    let copy = path.with_extension("copy");
    copy_start(&path, &copy, bytes).map_err(io_error("copying", &path))?;
    fs::rename(&copy, &path).map_err(io_error("replacing", &path))?;
    RealDisk.sync_dir(dir).map_err(io_error("syncing", dir))
}

/// Where a log ends at a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended {
    pub last: Lsn,
    /// The last frame that was read from the segments. It may be before `after`.
    pub read: Lsn,
    /// There are frames after it, which are later.
    pub has_later: bool,
    /// The highest shard that participates in a commit record after `after`.
    pub participant_max: ShardId,
}

/// Finds the last frame before the first one that is later than `time_ms`; the result is at least `after`.
/// The segments must end with their last frame or a footer. `seen` is called with the beginning of the body,
/// and the time, of each record after `after`.
pub fn last_before(
    dir: &Path,
    after: Lsn,
    time_ms: u64,
    seen: &mut dyn FnMut(&[u8], u64),
) -> Result<Ended, LogError> {
    let mut ended = Ended { last: after, read: Lsn::ZERO, has_later: false, participant_max: ShardId(0) };
    ended.read = walk(dir, after, &mut |frame| {
        if frame.header.time_ms > time_ms {
            ended.has_later = true;
            return false;
        }
        ended.last = frame.header.lsn;
        if let Some(Txn::Whole { participants }) = &frame.txn {
            ended.participant_max =
                participants.iter().map(|of| of.shard).fold(ended.participant_max, Ord::max);
        }
        if frame.begins_record() {
            seen(frame.body, frame.header.time_ms);
        }
        true
    })?;
    Ok(ended)
}

/// A record, and when it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    pub time_ms: u64,
    /// For a participant record: the coordinator shard and the LSN of its commit record.
    pub part_of: Option<(ShardId, Lsn)>,
}

/// The record whose last frame is at `lsn`.
pub fn find(dir: &Path, lsn: Lsn) -> Result<Option<Found>, LogError> {
    let mut found = None;
    walk(dir, lsn.before(), &mut |frame| {
        if frame.header.lsn == lsn {
            let part_of = participation(&frame).map(|part| part.of);
            found = Some(Found { time_ms: frame.header.time_ms, part_of });
        }
        false
    })?;
    Ok(found)
}

/// A slot that the record with its last frame at `lsn` has changed. Its other frames may be in an earlier segment.
pub fn touched_slot(dir: &Path, lsn: Lsn) -> Result<Option<Slot>, LogError> {
    let mut slot = None;
    walk(dir, lsn.before(), &mut |frame| {
        slot = frame.touches.first().filter(|_| frame.header.lsn == lsn).map(|touch| touch.slot);
        false
    })?;
    Ok(slot)
}

/// Reads the records of a log whose segments are at hand one at a time.
pub struct BySegment(Assembler);

impl Default for BySegment {
    fn default() -> BySegment {
        BySegment(Assembler::new(Lsn(u64::MAX)))
    }
}

impl BySegment {
    /// Shows the records that end in the only segment of `dir`, until `each` returns false. Returns the last LSN read.
    pub fn read(&mut self, dir: &Path, each: &mut dyn FnMut(&Record<'_>) -> bool) -> Result<Lsn, LogError> {
        segments(&RealDisk, dir)?
            .iter()
            .filter_map(|of| of.header.as_ref())
            .for_each(|header| self.0.begin_segment(header));
        // A record whose beginning is missing is skipped, so feeding does not fail.
        walk(dir, Lsn::ZERO, &mut |frame| self.0.feed(frame) != Ok(true) || each(&self.0.record()))
    }
}

/// What a participant record says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participation {
    /// The coordinator shard and the LSN of the commit record.
    pub of: (ShardId, Lsn),
    /// It touches no slot, like the two with which a replica encloses its primary's records.
    pub is_empty: bool,
}

fn participation(frame: &Frame<'_>) -> Option<Participation> {
    let Some(Txn::Part { home, home_lsn, .. }) = frame.txn else { return None };
    Some(Participation { of: (home, home_lsn), is_empty: frame.touches.is_empty() })
}

/// The last participant record before `lsn`.
pub fn participant_before(dir: &Path, lsn: Lsn) -> Result<Option<Participation>, LogError> {
    let mut found = None;
    walk(dir, Lsn::ZERO, &mut |frame| {
        if frame.header.lsn < lsn {
            found = participation(&frame).or(found);
        }
        frame.header.lsn < lsn
    })?;
    Ok(found)
}

/// The first participant record after `lsn`.
pub fn participant_after(dir: &Path, lsn: Lsn) -> Result<Option<Participation>, LogError> {
    let mut found = None;
    walk(dir, lsn, &mut |frame| {
        found = participation(&frame);
        found.is_none()
    })?;
    Ok(found)
}

/// Calls `each` with the frames after `after`, until it returns false. Anything else in the segments counts
/// as damage. Returns the last LSN that was read, or the LSN before the log begins.
fn walk(dir: &Path, after: Lsn, each: &mut dyn FnMut(Frame<'_>) -> bool) -> Result<Lsn, LogError> {
    let all = segments(&RealDisk, dir)?;
    let damage =
        |path: &Path, offset, why: &str| LogError::Damage { path: path.into(), offset, why: why.into() };
    let mut previous: Option<(u64, Lsn)> = None;
    let mut read = all.first().map_or(Lsn::ZERO, |segment| segment.first.before());
    for Segment { path, header, .. } in &all {
        let header = header.as_ref().ok_or_else(|| damage(path, 0, "the segment's header cannot be read"))?;
        // A recovery found the files ahead of the log, and no record of that gap is needed.
        let skips = header.begun == Begun::Ahead && header.first <= after.next();
        // Earlier versions forgot the predecessor of an empty segment that was the only one left at a start.
        let continues = |id| header.previous == id || header.previous == 0 && header.begun != Begun::Ahead;
        if previous.is_some_and(|(id, next)| !continues(id) || header.first != next && !skips) {
            return Err(damage(path, 0, "the segment before it is missing"));
        }
        let file = RealDisk.open(path).map_err(io_error("opening", path))?;
        let size = file.size().map_err(read_error(path))?;
        let mut cursor = Cursor::new(file, path.clone(), header);
        loop {
            let offset = cursor.offset;
            match cursor.step()? {
                Step::Frame(frame) => {
                    read = frame.header.lsn;
                    if read > after && !each(frame) {
                        return Ok(read);
                    }
                }
                Step::End if offset < size => return Err(damage(path, offset, "a frame cannot be read")),
                Step::Footer { .. } | Step::End => break,
            }
        }
        previous = Some((header.id, cursor.next));
    }
    Ok(read)
}

/// Where in a segment the frame after `upto` would stand.
fn end_of(path: &Path, upto: Lsn) -> Result<u64, LogError> {
    let file = RealDisk.open(path).map_err(io_error("opening", path))?;
    let HeaderRead::Intact(header) = SegmentHeader::read(&*file, path)? else {
        let why = "the segment's header cannot be read".into();
        return Err(LogError::Damage { path: path.to_path_buf(), offset: 0, why });
    };
    Cursor::new(file, path.to_path_buf(), &header).end_before(upto.next())
}

fn copy_start(from: &Path, to: &Path, bytes: u64) -> io::Result<()> {
    let mut copy = File::create(to)?;
    let copied = io::copy(&mut File::open(from)?.take(bytes), &mut copy)?;
    if copied < bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    copy.sync_data()
}

#[cfg(test)]
mod tests {
    use super::super::{FrameMeta, LogOptions, Participant, Touch, Writer, examine, open};
    use super::*;
    use haypile_base::slot::TableId;
    use std::sync::Arc;

    fn options(dir: &Path) -> LogOptions {
        let small =
            LogOptions { segment_bytes: 64 << 10, piece_bytes: 1 << 10, ..LogOptions::new(dir, ShardId(0)) };
        LogOptions { turn_bytes_max: 8 << 10, retain_bytes: 0, ..small }
    }

    fn write(log: &mut Writer, frames: usize, body: &[u8]) {
        for _ in 0..frames {
            if let Some(job) = log.reserve_job() {
                log.reserved(job.run()).expect("there is space");
            }
            let index = log.written().0 + 1;
            let touches = [Touch { table: TableId(0), slot: Slot(1), index, term: 1 }];
            log.append(&FrameMeta { touches: &touches, txn: None }, 1, &[body]);
            log.write().expect("the disk works");
        }
    }

    /// The LSNs and bodies of a log.
    fn read(dir: &Path, after: Lsn) -> Vec<(Lsn, Vec<u8>)> {
        let mut found = Vec::new();
        let mut note = |record: &super::super::Record<'_>| {
            found.push((record.lsn, record.body.to_vec()));
            Ok(())
        };
        let end = examine(&RealDisk, &options(dir), after, None, &mut note).expect("it can be read");
        assert!(end.cut.is_none());
        found
    }

    #[test]
    fn a_log_goes_on_from_a_segment_that_was_retired_between_two_starts_without_writes() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let start = |persisted| {
            open(Arc::new(RealDisk), options(dir.path()), Lsn(persisted), None, &mut |_| Ok(()))
                .unwrap()
                .writer
        };
        write(&mut start(0), 3, b"body");
        drop(start(3));
        let (retired, archived) = (segment_path(dir.path(), Lsn(1)), dir.path().join("archived"));
        copy_start(&retired, &archived, end_of(&retired, Lsn(3)).unwrap()).unwrap();
        fs::remove_file(&retired).unwrap();
        drop(start(3));
        fs::rename(&archived, &retired).unwrap();
        let all = segments(&RealDisk, dir.path()).unwrap();
        let [first, second] = [0, 1].map(|at| all[at].header.clone().unwrap());
        assert_eq!((second.previous, second.begun), (first.id, Begun::Restarted));
        let read = |header: SegmentHeader| {
            fs::write(&all[1].path, header.encode()).unwrap();
            walk(dir.path(), Lsn::ZERO, &mut |_| true).ok()
        };
        let of_earlier_version = SegmentHeader { previous: 0, begun: Begun::Fresh, ..second.clone() };
        let of_another_log = SegmentHeader { previous: !first.id, ..second.clone() };
        assert_eq!(
            [second, of_earlier_version, of_another_log].map(read),
            [Some(Lsn(3)), Some(Lsn(3)), None]
        );
    }

    #[test]
    fn the_slot_of_a_record_is_known_without_the_segment_in_which_it_begins() {
        let dir = tempfile::tempdir().unwrap();
        let opened = open(Arc::new(RealDisk), options(dir.path()), Lsn::ZERO, None, &mut |_| Ok(()));
        write(&mut opened.unwrap().writer, 40, &[7; 6000]);
        let (records, all) = (read(dir.path(), Lsn::ZERO), segments(&RealDisk, dir.path()).unwrap());
        let begins_inside = |of: &&Segment| records.iter().all(|(lsn, _)| lsn.next() != of.first);
        let first = all[1..].iter().find(begins_inside).expect("a record spans two segments").first;
        all.iter().filter(|of| of.first != first).for_each(|of| fs::remove_file(&of.path).unwrap());
        let (lsn, _) = records.iter().find(|(lsn, _)| *lsn >= first).unwrap();
        assert_eq!(touched_slot(dir.path(), *lsn).unwrap(), Some(Slot(1)));
    }

    #[test]
    fn a_gap_that_files_fill_is_passed_and_does_not_count_as_read() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let start = |persisted| {
            let opened = open(Arc::new(RealDisk), options(dir.path()), Lsn(persisted), None, &mut |_| Ok(()));
            opened.expect("it is not damaged").writer
        };
        write(&mut start(0), 3, b"body");
        let mut writer = start(5);
        let ended = |after| {
            let all = segments(&RealDisk, dir.path()).expect("it can be read");
            let copy = tempfile::tempdir().expect("there is a temporary directory");
            for Segment { path, first, .. } in all {
                let bytes = end_of(&path, Lsn(9)).expect("it can be read");
                copy_start(&path, &segment_path(copy.path(), first), bytes).expect("there is space");
            }
            let ended = last_before(copy.path(), Lsn(after), 1, &mut |_, _| ());
            ended.ok().map(|ended| (ended.read.0, ended.last.0))
        };
        assert_eq!((ended(5), ended(4)), (Some((3, 5)), None));
        write(&mut writer, 1, b"body");
        assert_eq!(ended(5), Some((6, 6)));
    }

    #[test]
    fn it_knows_the_shards_of_the_commit_records_before_the_moment() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let (log, taken) = (dir.path().join("log"), dir.path().join("taken"));
        let opened = open(Arc::new(RealDisk), options(&log), Lsn::ZERO, None, &mut |_| Ok(()));
        let mut writer = opened.expect("it is new").writer;
        write(&mut writer, 1, b"body");
        for (time_ms, shard) in [(10, 3), (20, 2), (30, 7)] {
            let participants = vec![Participant { shard: ShardId(shard), number: 1, after: Lsn::ZERO }];
            let txn = Txn::Whole { participants };
            writer.append(&FrameMeta { touches: &[], txn: Some(&txn) }, time_ms, &[b"body"]);
            writer.write().expect("the disk works");
        }
        fs::create_dir(&taken).expect("it is ours");
        link(&log, &taken, Lsn::ZERO, Lsn(4)).expect("it is the same file system");
        end_at(&taken, Lsn(4)).expect("the disk works");
        let highest = |time_ms| {
            let ended = last_before(&taken, Lsn::ZERO, time_ms, &mut |_, _| ());
            ended.expect("it is not damaged").participant_max.0
        };
        assert_eq!([5, 25, 30].map(highest), [0, 3, 7]);
    }

    #[test]
    fn it_has_every_record_up_to_the_moment_though_the_log_goes_on() {
        for (after, upto) in [(0, 0), (0, 1), (150, 400), (700, 700)] {
            let dir = tempfile::tempdir().expect("there is a temporary directory");
            let (log, taken) = (dir.path().join("log"), dir.path().join("taken"));
            let opened = open(Arc::new(RealDisk), options(&log), Lsn::ZERO, None, &mut |_| Ok(()));
            let mut writer = opened.expect("it is new").writer;
            write(&mut writer, upto, &[7; 600]);
            fs::create_dir(&taken).expect("it is ours");
            link(&log, &taken, Lsn(after), Lsn(upto as u64)).expect("it is the same file system");
            write(&mut writer, 5, &[8; 600]);
            end_at(&taken, Lsn(upto as u64)).expect("the disk works");
            // The log reuses the segments that it no longer needs, but never those that are linked here.
            let job = writer.sync_job().expect("there is something new");
            writer.synced(job.run().expect("the disk works"));
            writer.retain(writer.written(), 1);
            write(&mut writer, 200, &[9; 600]);
            let found = read(&taken, Lsn(after));
            let lsns: Vec<u64> = found.iter().map(|(lsn, _)| lsn.0).collect();
            assert_eq!(lsns, (after + 1..=upto as u64).collect::<Vec<_>>(), "after {after} up to {upto}");
        }
    }
}
