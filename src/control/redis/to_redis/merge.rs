//! Merges the records of all shards into one order. Each shard's records keep the order of its log, and a
//! multi-shard command is taken as a unit.
//!
//! The coordinator's log has the commit record with all effects, and the other shards have participant
//! records. The command is taken when all of these come next. If commands on different keys wait for each
//! other, one of them is taken shard by shard.

use crate::common::log_dir::LogDir;
use crate::common::log_reader::{LogCursor, ReadEnd};
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits::REPLICA_READ_BYTES;
use haypile_base::slot::ShardId;
use haypile_replication::protocol::primary::LogRecord;
use haypile_storage::binlog::{LogError, Lsn, Touch, Txn};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// The next record of the merged order.
#[derive(Debug)]
pub struct Merged {
    pub body: Bytes,
    /// The slots that it has changed.
    pub touches: SmallVec<[Touch; 2]>,
    /// Where it is in the logs.
    pub at: SmallVec<[(ShardId, Lsn); 2]>,
    /// The body has the operations of all shards. If not, only those on `touches` count.
    pub has_all_shards: bool,
}

/// Why the logs cannot be read any further.
#[derive(Debug, thiserror::Error)]
pub enum Lost {
    #[error("the log does not go back far enough")]
    Gone,
    #[error("{1}")]
    Log(ShardId, LogError),
}

struct ShardLog {
    log: LogCursor,
    /// The last LSN that was read, and the last that was taken.
    read: Lsn,
    taken: Lsn,
    ready: VecDeque<LogRecord>,
}

pub struct Merge(Vec<ShardLog>);

impl Merge {
    /// Begins after these LSNs, by shard.
    pub fn new(logs: &[LogDir], from: &[Lsn]) -> Merge {
        let of = |(log, upto): (&LogDir, &Lsn)| ShardLog {
            log: LogCursor::new(log.clone()),
            read: *upto,
            taken: *upto,
            ready: VecDeque::new(),
        };
        Merge(logs.iter().zip(from).map(of).collect())
    }

    /// The last LSN of each shard that was taken.
    pub fn taken(&self) -> Vec<Lsn> {
        self.0.iter().map(|of| of.taken).collect()
    }

    /// Reads more for the shards that have no record ready. `published` says how far a shard's log may be
    /// read. Returns false if there was nothing.
    pub fn read(&mut self, published: impl Fn(ShardId) -> Lsn) -> Result<bool, Lost> {
        let mut has_read = false;
        for (shard, of) in (0..).map(ShardId).zip(&mut self.0) {
            let upto = published(shard);
            if !of.ready.is_empty() || of.read >= upto {
                continue;
            }
            let ready = &mut of.ready;
            let read =
                of.log.read(of.read.next(), REPLICA_READ_BYTES, upto, |record| ready.push_back(record));
            match read.map_err(|error| Lost::Log(shard, error))? {
                ReadEnd::UpTo(lsn) => of.read = lsn,
                ReadEnd::Gone => return Err(Lost::Gone),
            }
            if of.ready.is_empty() {
                of.taken = of.read;
            }
            has_read = true;
        }
        Ok(has_read)
    }

    /// Takes the next record. None: more must be read first, or written.
    pub fn next(&mut self) -> Option<Merged> {
        self.next_of((0..self.0.len() as u16).map(ShardId))
    }

    /// Like `next`, but takes only the records up to these LSNs, and those that they wait for.
    pub fn next_towards(&mut self, ends: &[Lsn]) -> Option<Merged> {
        let behind: Vec<ShardId> = self.behind(ends).collect();
        let awaited = self.awaited_by(behind.clone());
        self.next_of(behind.into_iter().chain(awaited))
    }

    /// The shards whose records up to these LSNs are not all taken.
    pub fn behind(&self, ends: &[Lsn]) -> impl Iterator<Item = ShardId> {
        let is_behind =
            |of: &ShardLog, end: Lsn| of.ready.front().map_or(of.read.next(), |next| next.lsn) <= end;
        let all = (0..).map(ShardId).zip(self.0.iter().zip(ends));
        all.filter(move |(_, (of, end))| is_behind(of, **end)).map(|(shard, _)| shard)
    }

    fn next_of(&mut self, shards: impl Iterator<Item = ShardId> + Clone) -> Option<Merged> {
        let shards = || shards.clone();
        if let Some(shard) = shards().find(|shard| self.may_go(*shard)) {
            return Some(self.take(shard, true));
        }
        // Break a cycle at its oldest commit record. Whatever precedes its participant records concerns other
        // keys.
        let circle = shards().filter(|shard| self.is_commit_record(*shard) && self.waits_for_itself(*shard));
        let oldest = circle.min_by_key(|shard| (self.0[usize::from(shard.0)].ready[0].time_ms, shard.0));
        oldest.map(|shard| self.take(shard, false))
    }

    fn front(&self, shard: ShardId) -> Option<&LogRecord> {
        self.0[usize::from(shard.0)].ready.front()
    }

    fn is_commit_record(&self, shard: ShardId) -> bool {
        self.front(shard).is_some_and(|front| matches!(front.txn, Some(Txn::Whole { .. })))
    }

    fn is_participant_of(&self, shard: ShardId, coordinator: ShardId) -> bool {
        let lsn = self.front(coordinator).map(|front| front.lsn);
        match self.front(shard).and_then(|front| front.txn.as_ref()) {
            Some(Txn::Part { home, home_lsn, .. }) => *home == coordinator && Some(*home_lsn) == lsn,
            _ => false,
        }
    }

    /// The shards that must go on before this one can, as far as it is known what comes next there.
    fn waits_for(&self, shard: ShardId) -> SmallVec<[ShardId; 4]> {
        match self.front(shard).and_then(|front| front.txn.as_ref()) {
            Some(Txn::Part { home, home_lsn, .. }) if self.0[usize::from(home.0)].taken < *home_lsn => {
                SmallVec::from_slice(&[*home])
            }
            Some(Txn::Whole { participants }) => {
                let others = participants.iter().map(|of| of.shard);
                others.filter(|of| *of != shard && !self.is_participant_of(*of, shard)).collect()
            }
            _ => SmallVec::new(),
        }
    }

    fn may_go(&self, shard: ShardId) -> bool {
        self.front(shard).is_some() && self.waits_for(shard).is_empty()
    }

    fn waits_for_itself(&self, shard: ShardId) -> bool {
        self.awaited_by(vec![shard]).contains(&shard)
    }

    /// The shards that these wait for, directly or through others.
    fn awaited_by(&self, mut left: Vec<ShardId>) -> Vec<ShardId> {
        let mut seen = Vec::new();
        while let Some(at) = left.pop() {
            for next in self.waits_for(at) {
                if !seen.contains(&next) {
                    seen.push(next);
                    left.push(next);
                }
            }
        }
        seen
    }

    /// `with_parts` says that the record's participant records, if it has any, come next in their logs.
    fn take(&mut self, shard: ShardId, with_parts: bool) -> Merged {
        let record = self.pop(shard);
        let mut merged = Merged {
            body: record.body,
            touches: record.touches,
            at: SmallVec::from_slice(&[(shard, record.lsn)]),
            has_all_shards: self.0.len() == 1,
        };
        if let (Some(Txn::Whole { participants }), true) = (record.txn, with_parts) {
            merged.has_all_shards = true;
            for of in participants.iter().filter(|of| of.shard != shard) {
                let part = self.pop(of.shard);
                invariant!(
                    matches!(part.txn, Some(Txn::Part { home, home_lsn, .. }) if (home, home_lsn) == merged.at[0]),
                    "a commit record is merged only with its own participant records"
                );
                merged.at.push((of.shard, part.lsn));
                merged.touches.extend(part.touches);
            }
        }
        merged
    }

    fn pop(&mut self, shard: ShardId) -> LogRecord {
        let of = &mut self.0[usize::from(shard.0)];
        let record = of.ready.pop_front().expect("the caller has seen a record here");
        invariant!(
            of.taken < record.lsn && record.lsn <= of.read,
            "{shard:?} is merged in order: {:?} after {:?}",
            record.lsn,
            of.taken
        );
        of.taken = if of.ready.is_empty() { of.read } else { record.lsn };
        record
    }
}
