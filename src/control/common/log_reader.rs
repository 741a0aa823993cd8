//! Reads the logs of the shards while they grow: which segment holds records of which slots, and the records
//! from an LSN on.

use super::log_dir::LogDir;
use bytes::{Bytes, BytesMut};
use haypile_base::invariant;
use haypile_replication::protocol::history::History;
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::primary::{LogCheck, LogRecord, SegmentIndex, SegmentSlot};
use haypile_replication::protocol::rewind_keys::DifferingKeys;
use haypile_storage::binlog::segment::{Begun, SegmentHeader};
use haypile_storage::binlog::{LogError, Lsn, Reader, RealDisk, Record, Segment, footers, segments};
use haypile_storage::store::effects::{Origin, origin};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The segments of a log up to `published`, oldest first. It leaves out those that no reader can begin with:
/// leading segments that hold only the end of a record, and segments before a part of the log that is lost,
/// or damaged without a start having noticed. A segment without a footer is read completely, so this may
/// block. `damaged` is the newest segment that is known to be damaged, or an empty path.
///
/// # Errors
/// It also fails if the newest segment is damaged, since later records cannot be read either while they go
/// into that segment.
pub fn index(dir: &Path, damaged: &Path, published: Lsn) -> Result<Vec<SegmentIndex>, LogError> {
    let mut all = segments(&RealDisk, dir)?;
    // The names of segments sort in the order of the log.
    all.retain(|segment: &Segment| {
        segment.path.file_name() > damaged.file_name() && segment.first <= published
    });
    if let Some(Segment { header: None, path, .. }) = all.last() {
        let why = "the segment's header cannot be read".into();
        return Err(LogError::Damage { path: path.clone(), offset: 0, why });
    }
    let headers: Vec<_> = all.into_iter().filter_map(|segment| segment.header).collect();
    let is_gap = |pair: &[SegmentHeader]| pair[1].begun == Begun::Ahead || pair[1].previous != pair[0].id;
    let intact_from = headers.windows(2).rposition(is_gap).map_or(0, |at| at + 1);
    let headers = &headers[intact_from..];
    let mut oldest = headers.first().map_or(Lsn::ZERO, |header| header.first);
    let mut by_first_lsn: FxHashMap<Lsn, _> = footers(&RealDisk, dir)?.into_iter().collect();
    let mut indexed = Vec::with_capacity(headers.len());
    for (at, &SegmentHeader { first, open_from, .. }) in headers.iter().enumerate() {
        if indexed.is_empty() && open_from < oldest {
            continue;
        }
        let slots = match by_first_lsn.remove(&first) {
            Some(footer) => {
                let held = |line: &haypile_storage::binlog::FooterLine| SegmentSlot {
                    first_index: line.first_index,
                    last_index: line.last_index,
                    last_term: line.last_term,
                };
                footer.lines.iter().map(|(table, slot, line)| ((*table, *slot), held(line))).collect()
            }
            None => {
                let next = headers.get(at + 1).map_or(published, |next| next.first.before());
                match read_through(dir, first, next.min(published)) {
                    Ok(slots) => slots,
                    Err(error) if at + 1 == headers.len() && !matches!(error, LogError::Gone(_)) => {
                        return Err(error);
                    }
                    Err(error) => {
                        pass_over(error)?;
                        indexed.clear();
                        oldest = next.next();
                        continue;
                    }
                }
            }
        };
        indexed.push(SegmentIndex { first, slots });
    }
    Ok(indexed)
}

fn read_through(dir: &Path, from: Lsn, upto: Lsn) -> Result<FxHashMap<SlotName, SegmentSlot>, LogError> {
    let mut slots: FxHashMap<SlotName, SegmentSlot> = FxHashMap::default();
    let mut reader = Reader::open(Arc::new(RealDisk), dir, from)?;
    while let Some(record) = reader.next(upto)? {
        for touch in record.touches {
            let new =
                SegmentSlot { first_index: touch.index, last_index: touch.index, last_term: touch.term };
            let held = slots.entry((touch.table, touch.slot)).or_insert(new);
            (held.last_index, held.last_term) = (touch.index, touch.term);
        }
    }
    Ok(slots)
}

/// Has `check` note its records. May block.
pub fn check(dir: &Path, mut check: LogCheck) -> Result<LogCheck, LogError> {
    let mut reader = Reader::open(Arc::new(RealDisk), dir, check.from)?;
    while let Some(record) = reader.next(check.upto)? {
        check.note(record.lsn, record.touches, record.body);
    }
    Ok(check)
}

/// Calls `show` for every record of a log up to `upto`, oldest first; and with None where records are
/// missing, because they were deleted or cannot be read. May block.
pub fn walk(
    dir: &Path,
    upto: Lsn,
    mut show: impl FnMut(Option<&Record<'_>>) -> Result<(), String>,
) -> Result<(), String> {
    let failed = |error: LogError| error.to_string();
    let mut next = Lsn::ZERO;
    for segment in segments(&RealDisk, dir).map_err(failed)? {
        if segment.first < next || segment.first > upto {
            continue;
        }
        let mut reader = match Reader::open(Arc::new(RealDisk), dir, segment.first) {
            Ok(reader) => reader,
            Err(error) => {
                pass_over(error).map_err(failed)?;
                show(None)?;
                continue;
            }
        };
        loop {
            match reader.next(upto) {
                Ok(Some(record)) => {
                    invariant!(record.lsn >= next, "no record is shown twice, even after a gap");
                    next = record.lsn.next();
                    show(Some(&record))?;
                }
                Ok(None) => return Ok(()),
                Err(error) => {
                    pass_over(error).map_err(failed)?;
                    show(None)?;
                    break;
                }
            }
        }
        next = next.max(reader.position());
    }
    Ok(())
}

/// Ignores an error that only means that records are missing, and returns any other.
fn pass_over(error: LogError) -> Result<(), LogError> {
    match error {
        LogError::Gone(_) => {}
        LogError::Damage { .. } | LogError::Unknown { .. } => {
            tracing::warn!(%error, "an old part of the log cannot be read");
        }
        error => return Err(error),
    }
    Ok(())
}

/// The histories of these slots up to `upto`, as far as the log holds them. May block.
pub fn trace(dir: &Path, upto: Lsn, slots: &[SlotName]) -> Result<FxHashMap<SlotName, History>, String> {
    let mut histories: FxHashMap<SlotName, History> =
        slots.iter().map(|slot| (*slot, History::default())).collect();
    walk(dir, upto, |record| {
        let Some(record) = record else {
            histories.values_mut().for_each(|history| *history = History::default());
            return Ok(());
        };
        let copied = origin(record.body) == Some(Origin::COPY);
        for touch in record.touches {
            if let Some(history) = histories.get_mut(&(touch.table, touch.slot)) {
                history.note(touch, copied);
            }
        }
        Ok(())
    })?;
    histories.retain(|_, history| *history != History::default());
    Ok(histories)
}

/// The keys in which these slots may differ from a replica's, according to the log up to `upto`. May block.
pub fn differing_keys(
    dir: &Path,
    upto: Lsn,
    mut differing_keys: DifferingKeys,
) -> Result<FxHashMap<SlotName, Vec<Bytes>>, String> {
    walk(dir, upto, |record| {
        match record {
            Some(record) => {
                let copied = origin(record.body) == Some(Origin::COPY);
                differing_keys.note_record(record.touches, record.body, copied);
            }
            None => differing_keys.note_gap(),
        }
        Ok(())
    })?;
    Ok(differing_keys.find())
}

/// Reads a log from front to back, over several calls.
pub struct LogCursor {
    dir: LogDir,
    /// Where the log was when `reader` was opened.
    opened_in: PathBuf,
    reader: Option<Reader>,
    /// The bodies of records share its allocations.
    bodies: BytesMut,
}

const BODIES_BYTES: usize = 64 << 10;

/// How a read has ended.
pub enum ReadEnd {
    /// All records up to this LSN have been shown.
    UpTo(Lsn),
    /// The log begins after the requested LSN.
    Gone,
}

impl LogCursor {
    pub fn new(dir: LogDir) -> LogCursor {
        LogCursor { opened_in: dir.path(), dir, reader: None, bodies: BytesMut::with_capacity(BODIES_BYTES) }
    }

    /// Whether a read from this LSN would continue where the last one ended.
    pub fn is_at(&self, from: Lsn) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.position() == from) && self.dir.is(&self.opened_in)
    }

    /// Whether a large record is read in part, so that the next read may take long.
    pub fn has_open_groups(&self) -> bool {
        self.reader.as_ref().is_some_and(Reader::has_open_groups)
    }

    /// Shows the records from `from` on, none after `published`, until they amount to about `bytes` bytes.
    pub fn read(
        &mut self,
        from: Lsn,
        bytes: usize,
        published: Lsn,
        mut show: impl FnMut(LogRecord),
    ) -> Result<ReadEnd, LogError> {
        self.scan(from, bytes, published, |record, bodies| show(owned(record, bodies)))
    }

    /// Like `read`, without copying the records. `show` also gets a buffer for `owned`.
    pub fn scan(
        &mut self,
        from: Lsn,
        bytes: usize,
        published: Lsn,
        mut show: impl FnMut(&Record<'_>, &mut BytesMut),
    ) -> Result<ReadEnd, LogError> {
        let gone = |error| match error {
            LogError::Gone(_) => Ok(ReadEnd::Gone),
            error => Err(error),
        };
        if !self.dir.is(&self.opened_in) {
            (self.opened_in, self.reader) = (self.dir.path(), None);
        }
        let kept = self.reader.take().filter(|reader| reader.position() == from);
        let mut reader =
            match kept.map_or_else(|| Reader::open(Arc::new(RealDisk), &self.opened_in, from), Ok) {
                Ok(reader) => reader,
                Err(error) => return gone(error),
            };
        let (mut shown, mut upto) = (0, from.before());
        while shown < bytes {
            let record = match reader.next(published) {
                Ok(Some(record)) => record,
                Ok(None) => {
                    upto = upto.max(published);
                    break;
                }
                Err(error) => return gone(error),
            };
            invariant!(
                upto < record.lsn && record.lsn <= published,
                "only published records are read, in order"
            );
            upto = record.lsn;
            shown += LogRecord::HEAD_BYTES + record.body.len();
            show(&record, &mut self.bodies);
        }
        invariant!(reader.position() == upto.next(), "the next read continues right after {upto:?}");
        self.reader = Some(reader);
        Ok(ReadEnd::UpTo(upto))
    }
}

/// A copy of the record, with its body in `bodies`.
pub fn owned(record: &Record<'_>, bodies: &mut BytesMut) -> LogRecord {
    bodies.extend_from_slice(record.body);
    LogRecord {
        lsn: record.lsn,
        time_ms: record.time_ms,
        touches: SmallVec::from_slice(record.touches),
        txn: record.txn.cloned(),
        body: bodies.split().freeze(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::{new_log, write_out};
    use haypile_base::slot::{ShardId, Slot, TableId};
    use haypile_storage::binlog::segment::HEADER_BYTES;
    use haypile_storage::binlog::{self, Disk, FrameMeta, LogOptions, Touch, Writer};

    const SLOT: SlotName = (TableId(0), Slot(1));

    fn begin_segment(writer: &mut Writer) {
        write_out(writer);
        writer.begin_term(writer.term() + 1);
    }

    #[test]
    fn a_log_that_has_lost_a_part_begins_behind_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = |persisted| {
            let options = LogOptions::new(dir.path(), ShardId(0));
            let opened = binlog::open(Arc::new(RealDisk), options, Lsn(persisted), None, &mut |_| Ok(()));
            opened.expect("RocksDB has what is missing").writer
        };
        let touch = |index| [Touch { table: SLOT.0, slot: SLOT.1, index, term: 1 << 50 }];
        let write = |mut writer: Writer, index| {
            writer.append(&FrameMeta { touches: &touch(index), txn: None }, 7, &[&[1, 1]]);
            writer.write().expect("there is space");
        };
        write(open(0), 1);
        // Records 2 to 10 exist in RocksDB only.
        write(open(10), 11);
        let firsts: Vec<Lsn> = index(dir.path(), Path::new(""), Lsn(11))
            .expect("it can be read")
            .iter()
            .map(|part| part.first)
            .collect();
        assert_eq!(firsts, [Lsn(11)]);
        let read = |from| LogCursor::new(dir.path().into()).read(from, 1 << 20, Lsn(11), |_| {});
        assert!(
            matches!(read(Lsn(1)), Ok(ReadEnd::Gone)) && matches!(read(Lsn(11)), Ok(ReadEnd::UpTo(Lsn(11))))
        );
    }

    #[test]
    fn replicas_need_neither_the_footers_of_a_log_nor_a_damaged_part_in_front_of_what_they_lack() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = new_log(dir.path());
        for index in 1..=8 {
            let touches = [Touch { table: SLOT.0, slot: SLOT.1, index, term: 1 << 50 }];
            writer.append(&FrameMeta { touches: &touches, txn: None }, 7, &[&[1, 1]]);
            // Two records in each segment.
            if index % 2 == 0 {
                begin_segment(&mut writer);
            }
        }
        let indexed_behind = |damaged: &Path| {
            let parts = index(dir.path(), damaged, Lsn(8)).expect("it can be read").into_iter();
            parts.map(|part| (part.first.0, part.slots[&SLOT].last_index)).collect::<Vec<_>>()
        };
        let indexed = || indexed_behind(Path::new(""));
        let all = segments(&RealDisk, dir.path()).expect("it can be read");
        let damage = |at: usize, offset| {
            let file = RealDisk.open(&all[at].path).expect("it is there");
            file.write_at(offset, &[0xff; 4]).expect("it is ours");
        };
        let footer_at = |at: usize| all[at + 1].header.as_ref().expect("it is intact").previous_end;
        let whole = [(1, 2), (3, 4), (5, 6), (7, 8)];
        assert_eq!(indexed(), whole);
        (0..2).for_each(|at| damage(at, footer_at(at)));
        assert_eq!(indexed(), whole, "a power cut may have taken them");
        damage(0, footer_at(0) - 4);
        assert_eq!(indexed(), whole[1..], "a frame");
        damage(1, 16);
        assert_eq!(indexed(), whole[2..], "a header");
        damage(2, footer_at(2) - 4);
        assert_eq!(indexed(), whole[2..], "with a footer, only who reads the frames finds it");
        let read = LogCursor::new(dir.path().into()).read(Lsn(5), 1 << 20, Lsn(8), |_| {});
        let Err(LogError::Damage { path, .. }) = read else { panic!("a frame is damaged") };
        assert_eq!(indexed_behind(&path), whole[3..]);
    }

    #[test]
    fn behind_damage_in_the_newest_segment_the_log_is_read_from_the_next_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = new_log(dir.path());
        let write = |writer: &mut Writer, index| {
            let touches = [Touch { table: SLOT.0, slot: SLOT.1, index, term: 1 << 50 }];
            // Damage in the last page would be mended by the next write.
            writer.append(&FrameMeta { touches: &touches, txn: None }, 7, &[&[1, 1], &[0; 2 << 10]]);
            write_out(writer);
        };
        let damage_newest = |offset| {
            let path =
                segments(&RealDisk, dir.path()).expect("it can be read").pop().expect("a segment").path;
            let file = RealDisk.open(&path).expect("it is there");
            file.write_at(offset, &[0xff; 4]).expect("it is ours");
            path
        };
        let indexed = |damaged: &Path, upto| {
            let parts = index(dir.path(), damaged, Lsn(upto))?.into_iter();
            Ok::<_, LogError>(parts.map(|part| part.first.0).collect::<Vec<_>>())
        };
        let read = |from| LogCursor::new(dir.path().into()).read(Lsn(from), 1 << 20, Lsn(5), |_| {});
        (1..=3).for_each(|index| write(&mut writer, index));
        let damaged = damage_newest(HEADER_BYTES as u64 + 4);
        let found = indexed(Path::new(""), 3);
        assert!(matches!(found, Err(LogError::Damage { path, .. }) if path == damaged), "a frame");
        assert_eq!(indexed(&damaged, 3).expect("nothing is left"), [0; 0]);
        writer.begin_segment();
        (4..=5).for_each(|index| write(&mut writer, index));
        assert_eq!(indexed(&damaged, 5).expect("the rest is intact"), [4]);
        assert!(matches!(read(3), Err(LogError::Damage { .. })));
        assert!(matches!(read(4), Ok(ReadEnd::UpTo(Lsn(5)))));
        let next = damage_newest(16);
        let found = indexed(&damaged, 5);
        assert!(matches!(found, Err(LogError::Damage { path, .. }) if path == next), "a header");
    }

    #[test]
    fn a_log_whose_oldest_segment_holds_the_end_of_a_record_begins_behind_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = new_log(dir.path());
        let touch = |index| [Touch { table: SLOT.0, slot: SLOT.1, index, term: 1 << 50 }];
        // Each term begins a segment.
        let group = writer.begin_group(7, &[&[1, 1]]);
        writer.append(&FrameMeta { touches: &touch(1), txn: None }, 7, &[&[1, 1]]);
        begin_segment(&mut writer);
        writer.end_group(group, &FrameMeta { touches: &touch(2), txn: None }, 7, &[&[1, 1]]);
        begin_segment(&mut writer);
        writer.append(&FrameMeta { touches: &touch(3), txn: None }, 7, &[&[1, 1]]);
        writer.write().expect("there is space");
        let firsts = || -> Vec<Lsn> {
            index(dir.path(), Path::new(""), Lsn(4))
                .expect("it can be read")
                .iter()
                .map(|part| part.first)
                .collect()
        };
        let read = |from| {
            let mut lsns = Vec::new();
            let end =
                LogCursor::new(dir.path().into()).read(from, 1 << 20, Lsn(4), |record| lsns.push(record.lsn));
            (lsns, matches!(end, Ok(ReadEnd::UpTo(_))))
        };
        assert_eq!(firsts(), [Lsn(1), Lsn(3), Lsn(4)]);
        assert_eq!(read(Lsn(1)), (vec![Lsn(2), Lsn(3), Lsn(4)], true));
        let whole = trace(dir.path(), Lsn(4), &[SLOT]).expect("it can be read");
        assert!(whole[&SLOT].whole);
        let all = segments(&RealDisk, dir.path()).expect("it can be read");
        let end = all[1].header.as_ref().expect("it is intact").previous_end;
        let file = RealDisk.open(&all[0].path).expect("it is there");
        file.write_at(end - 4, &[0xff; 8]).expect("it is ours");
        assert_eq!(firsts(), [Lsn(4)], "the oldest has lost its last frame and its footer");
        std::fs::remove_file(&all[0].path).expect("it is there");
        assert_eq!(firsts(), [Lsn(4)], "of the record that ends at 3 the beginning is gone");
        assert_eq!(read(Lsn(3)), (vec![], false));
        assert_eq!(read(firsts()[0]), (vec![Lsn(4)], true));
        let rest = trace(dir.path(), Lsn(4), &[SLOT]).expect("it can be read");
        assert!(!rest[&SLOT].whole && rest[&SLOT].ends.len() == 1);
    }
}
