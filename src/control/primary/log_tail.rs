//! The cached tail of a shard's log, read from disk once for all replicas that are near its end. A replica
//! that is further behind reads the files itself.

use crate::common::log_dir::LogDir;
use crate::common::log_reader::{LogCursor, ReadEnd};
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_replication::protocol::primary::LogRecord;
use haypile_storage::binlog::{LogError, Lsn};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// By shard. The workers of different links take turns at a tail, and the replication thread avoids one that is in use.
pub type LogTails = Arc<[Mutex<LogTail>]>;

/// The last records of a shard's log.
pub struct LogTail {
    log: LogCursor,
    /// The cursor that was in use before a faster replica's cursor was taken over.
    left: LogCursor,
    /// All records of the log after `floor`, up to `upto`.
    records: VecDeque<LogRecord>,
    floor: Lsn,
    upto: Lsn,
    bytes: usize,
}

impl LogTail {
    /// `dir`: the directory of the log.
    pub fn new(dir: LogDir) -> LogTail {
        LogTail {
            log: LogCursor::new(dir.clone()),
            left: LogCursor::new(dir),
            records: VecDeque::new(),
            floor: Lsn::ZERO,
            upto: Lsn::ZERO,
            bytes: 0,
        }
    }

    pub fn has_open_groups(&self) -> bool {
        self.log.has_open_groups()
    }

    /// Like `LogCursor::read`. None if the records at `from` are not cached; the replica then reads them with
    /// its own cursor, `alone`. If that cursor is ahead of the cache, the cache takes it over. Seeking in a
    /// segment instead could take seconds on a busy machine, during which this node would seem dead.
    pub fn read(
        &mut self,
        from: Lsn,
        bytes: usize,
        published: Lsn,
        alone: &mut LogCursor,
        mut show: impl FnMut(&LogRecord),
    ) -> Option<Result<ReadEnd, LogError>> {
        if from > self.upto.next() {
            if !alone.is_at(from) {
                return None;
            }
            std::mem::swap(&mut self.log, alone);
            std::mem::swap(&mut self.left, alone);
            self.records.clear();
            (self.floor, self.upto, self.bytes) = (from.before(), from.before(), 0);
        }
        if from <= self.floor {
            if self.left.is_at(from) {
                std::mem::swap(&mut self.left, alone);
            }
            return None;
        }
        if from > self.upto
            && let Err(end) = self.read_on(bytes, published)
        {
            return Some(end);
        }
        // Another link may have read further.
        let (mut shown, mut upto) = (0, self.upto.min(published));
        let begin = self.records.partition_point(|record| record.lsn < from);
        for record in self.records.range(begin..).take_while(|record| record.lsn <= published) {
            shown += record.memory_bytes();
            show(record);
            if shown >= bytes {
                upto = record.lsn;
                break;
            }
        }
        self.forget_old();
        self.check();
        Some(Ok(ReadEnd::UpTo(upto)))
    }

    /// Reads the next records of the log.
    ///
    /// # Errors
    /// How the read ended, if it returned nothing.
    fn read_on(&mut self, bytes: usize, published: Lsn) -> Result<(), Result<ReadEnd, LogError>> {
        let (records, cached_bytes) = (&mut self.records, &mut self.bytes);
        let read = self.log.read(self.upto.next(), bytes, published, |record| {
            *cached_bytes += record.memory_bytes();
            records.push_back(record);
        });
        match read {
            Ok(ReadEnd::UpTo(lsn)) => {
                self.upto = lsn;
                Ok(())
            }
            // The cached records are of no use without those that follow. The next call starts anew.
            failed => {
                (self.floor, self.upto, self.bytes) = (Lsn::ZERO, Lsn::ZERO, 0);
                self.records.clear();
                Err(failed)
            }
        }
    }

    fn check(&self) {
        let (floor, upto) = (self.floor, self.upto);
        let mut ends = self.records.front().into_iter().chain(self.records.back());
        invariant!(ends.all(|of| floor < of.lsn && of.lsn <= upto), "the cache has {floor:?} to {upto:?}");
        invariant!(self.records.is_empty() == (self.bytes == 0), "the cache knows its size");
    }

    fn forget_old(&mut self) {
        while self.bytes > Knob::ReplicaRecentBytes.lower(limits::REPLICA_RECENT_BYTES)
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.memory_bytes();
            self.floor = oldest.lsn;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{ShardId, Slot, TableId};
    use haypile_storage::binlog::{self, FrameMeta, LogOptions, RealDisk, Touch};
    use std::path::Path;
    use std::sync::Arc;

    const BODY_BYTES: usize = 64 << 10;
    const RECORDS: u64 = 3 * (limits::REPLICA_RECENT_BYTES / BODY_BYTES) as u64;

    fn write(dir: &Path) {
        let options = LogOptions::new(dir, ShardId(0));
        let opened = binlog::open(Arc::new(RealDisk), options, Lsn::ZERO, None, &mut |_| Ok(()));
        let mut writer = opened.expect("a new log").writer;
        for index in 1..=RECORDS {
            let touches = [Touch { table: TableId(0), slot: Slot(1), index, term: 1 << 50 }];
            let body = vec![index as u8; BODY_BYTES];
            writer.append(&FrameMeta { touches: &touches, txn: None }, 7, &[&body]);
            writer.write().expect("there is space");
        }
    }

    /// The LSNs of the records, and the LSN up to which was read. None if they are not cached.
    fn read(tail: &mut LogTail, from: u64, records: usize, published: u64) -> Option<(Vec<u64>, u64)> {
        let mut alone = LogCursor::new("/nowhere".into());
        read_with(&mut alone, tail, from, records, published)
    }

    fn read_with(
        alone: &mut LogCursor,
        tail: &mut LogTail,
        from: u64,
        records: usize,
        published: u64,
    ) -> Option<(Vec<u64>, u64)> {
        let mut lsns = Vec::new();
        let end = tail.read(Lsn(from), records * BODY_BYTES, Lsn(published), alone, |record| {
            assert_eq!(record.body, vec![record.lsn.0 as u8; BODY_BYTES]);
            lsns.push(record.lsn.0);
        })?;
        let Ok(ReadEnd::UpTo(upto)) = end else { panic!("the log has all") };
        Some((lsns, upto.0))
    }

    #[test]
    fn what_one_replica_has_read_is_cached_for_the_others() {
        let dir = tempfile::tempdir().expect("a directory");
        write(dir.path());
        let mut tail = LogTail::new(dir.path().into());
        assert_eq!(read(&mut tail, 1, 2, 5), Some((vec![1, 2], 2)));
        assert_eq!(read(&mut tail, 3, 9, 5), Some((vec![3, 4, 5], 5)));
        assert_eq!(read(&mut tail, 6, 9, 5), Some((vec![], 5)), "no more is published");
        assert_eq!(read(&mut tail, 2, 2, 5), Some((vec![2, 3], 3)), "another one");
        assert_eq!(read(&mut tail, 2, 9, 4), Some((vec![2, 3, 4], 4)), "it has not been told of more");
        assert_eq!(read(&mut tail, 4, 9, 6), Some((vec![4, 5], 5)), "what is there comes first");
        assert_eq!(read(&mut tail, 6, 9, 6), Some((vec![6], 6)));
        let mut from = 7;
        while from <= RECORDS {
            from = read(&mut tail, from, 4, RECORDS).expect("the first has all").1 + 1;
        }
        let kept = tail.records.len() as u64;
        assert!(tail.bytes <= limits::REPLICA_RECENT_BYTES && (1..RECORDS / 2).contains(&kept));
        assert_eq!(read(&mut tail, RECORDS - kept, 1, RECORDS), None);
        let oldest = RECORDS - kept + 1;
        assert_eq!(read(&mut tail, oldest, 1, RECORDS), Some((vec![oldest], oldest)));
    }

    #[test]
    fn a_reader_ahead_of_the_cache_restarts_it() {
        let dir = tempfile::tempdir().expect("a directory");
        write(dir.path());
        let mut tail = LogTail::new(dir.path().into());
        assert_eq!(read(&mut tail, 1, 2, RECORDS), Some((vec![1, 2], 2)));
        assert_eq!(read(&mut tail, 9, 1, RECORDS), None, "the cache does not seek");
        let mut alone = LogCursor::new(dir.path().into());
        assert!(alone.read(Lsn(8), 1, Lsn(RECORDS), |_| {}).is_ok() && alone.is_at(Lsn(9)));
        assert_eq!(read_with(&mut alone, &mut tail, 9, 1, RECORDS), Some((vec![9], 9)));
        let mut alone = LogCursor::new(dir.path().into());
        assert_eq!(read_with(&mut alone, &mut tail, 3, 1, RECORDS), None, "it reads alone");
        assert!(alone.is_at(Lsn(3)), "and need not seek");
        assert_eq!(read(&mut tail, 8, 1, RECORDS), None);
        assert_eq!(read(&mut tail, 10, 1, RECORDS), Some((vec![10], 10)));
    }
}
