//! Reads one shard's whole log, also the part that a start would not need, and notes what is damaged.

use bytes::Bytes;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::segment::SegmentHeader;
use haypile_storage::binlog::{self, LogError, LogOptions, Lsn, RealDisk, Record, Resume, Segment, Txn};
use haypile_storage::store::effects::BodyReader;
use std::fs;
use std::path::Path;

/// What was found in a log.
#[derive(Default)]
pub struct LogReport {
    /// The segments, each with the size of its file in bytes.
    pub segments: Vec<(Segment, u64)>,
    pub spares: usize,
    /// The first and the last LSN.
    pub lsns: Option<(u64, u64)>,
    pub records: u64,
    /// The number of commit records of multi-shard transactions.
    pub wholes: u64,
    /// The number of their participant records.
    pub parts: u64,
    /// What cannot be read, with file and offset.
    pub damage: Vec<String>,
    /// All its segments are lost, and nothing else is known to be wrong with it.
    pub is_emptied: bool,
}

/// The options with which a log is read and repaired.
pub fn options(dir: &Path, shard: ShardId) -> LogOptions {
    let mut options = LogOptions::new(dir.join("log"), shard);
    // A repair makes a segment: it must have the size of the others.
    let newest = binlog::segments(&RealDisk, &options.dir).ok().and_then(|all| all.last().cloned());
    if let Some(newest) = newest
        && let Ok(found) = fs::metadata(&newest.path)
        && found.len() >= 1 << 20
    {
        options.segment_bytes = found.len();
        options.piece_bytes = LogOptions::PIECE_BYTES.min(found.len() as usize / 8);
    }
    options
}

/// The `Resume` with which every complete record from `first` on is read. Gaps in the log up to `persisted` are not
/// damage, because RocksDB's files have the missing records.
pub fn all_from(first: Lsn, persisted: Lsn) -> Resume {
    Resume { after: first.before(), persisted: persisted.max(first.before()), skips_ends: true }
}

/// A message if a log that ends with this LSN has lost its newest part. `persisted` is how far RocksDB's files reach.
pub fn lost_end(last: Lsn, persisted: Lsn) -> Option<String> {
    (last < persisted).then(|| {
        format!(
            "the log ends at LSN {}, and the files reach {}: its newest part is lost, and with it the writes that the \
             files do not have yet",
            last.0, persisted.0
        )
    })
}

impl LogReport {
    /// Reads the log from its oldest segment on. `persisted`: the LSN up to which RocksDB's files reach.
    pub fn new(options: &LogOptions, persisted: Lsn) -> LogReport {
        let mut report = LogReport::default();
        if let Err(error) = report.read(options, persisted) {
            report.is_emptied = matches!(error, LogError::Emptied { .. });
            report.damage.push(error.to_string());
        }
        report
    }

    fn read(&mut self, options: &LogOptions, persisted: Lsn) -> Result<(), LogError> {
        let segments = binlog::segments(&RealDisk, &options.dir)?;
        let oldest = segments.first().map_or(Lsn(1), |segment| segment.first);
        let sized = segments.into_iter().map(|segment| {
            let bytes = fs::metadata(&segment.path).map_or(0, |found| found.len());
            (segment, bytes)
        });
        self.segments = sized.collect();
        self.spares = spares(&options.dir);
        let mut look = |record: &Record<'_>| {
            self.records += 1;
            self.lsns = Some((self.lsns.map_or(record.first.0, |(first, _)| first), record.lsn.0));
            match record.txn {
                Some(Txn::Whole { .. }) => self.wholes += 1,
                Some(Txn::Part { .. }) => self.parts += 1,
                None => {}
            }
            for operation in BodyReader::new(Bytes::copy_from_slice(record.body))? {
                operation?;
            }
            Ok(())
        };
        let resume = all_from(oldest, persisted);
        let found = binlog::examine(&RealDisk, options, resume, None, &mut look)?;
        self.damage.extend(lost_end(found.last, persisted));
        Ok(())
    }

    /// The newest segment's header.
    pub fn newest(&self) -> Option<&SegmentHeader> {
        self.segments.last().and_then(|(segment, _)| segment.header.as_ref())
    }
}

fn spares(dir: &Path) -> usize {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    names.filter(|entry| entry.file_name().to_string_lossy().starts_with("spare-")).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::binlog::{FrameMeta, Writer};
    use std::sync::Arc;

    fn begin_segment(writer: &mut Writer) {
        writer.write().expect("the disk has space");
        writer.begin_term(writer.term() + 1);
    }

    #[test]
    fn a_log_that_begins_with_the_end_of_a_record_is_not_damaged() {
        let dir = tempfile::tempdir().expect("a directory");
        let options =
            LogOptions { segment_bytes: 2 << 20, ..LogOptions::new(dir.path().join("log"), ShardId(0)) };
        let opened = binlog::open(Arc::new(RealDisk), options.clone(), Lsn::ZERO, None, &mut |_| Ok(()));
        let mut writer = opened.expect("a new log").writer;
        // A body without effects.
        let body: &[&[u8]] = &[&[1, 1]];
        let group = writer.begin_group(1, body);
        begin_segment(&mut writer);
        writer.end_group(group, &FrameMeta::default(), 1, &[]);
        writer.append(&FrameMeta::default(), 1, body);
        begin_segment(&mut writer);
        writer.append(&FrameMeta::default(), 1, body);
        writer.write().expect("the disk has space");
        drop(writer);
        let report = LogReport::new(&options, Lsn::ZERO);
        assert_eq!((report.damage, report.records), (vec![], 3));
        // Retired: RocksDB has what was in it.
        let oldest = binlog::segments(&RealDisk, &options.dir).expect("it can be read").remove(0).path;
        fs::remove_file(oldest).expect("it is there");
        let report = LogReport::new(&options, Lsn(2));
        assert_eq!((report.damage, report.records), (vec![], 2));
        let started = binlog::examine(&RealDisk, &options, Lsn(1), None, &mut |_| Ok(()));
        assert!(started.is_err(), "a start that needs the record must not go on without it");
    }
}
