//! The home shard's record of its transactions over several shards: which wholes have parts that must still leave, and
//! which wholes its log must still keep.
//!
//! A whole must stay in the log until every participant has its part in RocksDB's files. The parts for one
//! participant have consecutive numbers, so a single number tells which of them it has.

use crate::shard::call::MultiShardId;
use crate::shard::encoded::{Encoded, ShardWork};
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{Lsn, Participant};
use std::collections::VecDeque;

/// A whole that is in the home's log and whose parts have not been sent.
pub struct CommitRecord {
    pub gather: MultiShardId,
    /// The other shards' parts: shard, number of the part, work.
    pub parts: Vec<(ShardId, u64, ParticipantRecordWork)>,
    /// The home's own effects are visible, so the coordinator is told together with the parts.
    pub applied: bool,
}

pub enum ParticipantRecordWork {
    Small(ShardWork),
    Large(Encoded),
}

#[derive(Default)]
pub struct CommitRecords {
    /// Wholes whose parts have not left, each with its LSN.
    to_send: VecDeque<(Lsn, CommitRecord)>,
    /// By participant: the number of the last part made for it.
    sent: Vec<(ShardId, u64)>,
    /// By participant: the number up to which its parts are in files.
    persisted: Vec<(ShardId, u64)>,
    /// The LSNs of wholes that are still needed, oldest first.
    open: VecDeque<(Lsn, Vec<Participant>)>,
}

impl CommitRecords {
    /// The number of the next part for this shard.
    pub fn number(&mut self, shard: ShardId) -> u64 {
        let last = entry(&mut self.sent, shard);
        *last += 1;
        *last
    }

    /// At recovery: a part with this number exists, so later ones must have higher numbers.
    pub fn resume(&mut self, shard: ShardId, number: u64) {
        let last = entry(&mut self.sent, shard);
        *last = (*last).max(number);
    }

    /// A whole is in the log's buffer. Its parts leave when the log has it.
    pub fn send_later(&mut self, lsn: Lsn, whole: CommitRecord) {
        self.to_send.push_back((lsn, whole));
    }

    /// The next whole whose parts may leave: the log has got up to `ready`.
    pub fn next_to_send(&mut self, ready: Lsn) -> Option<(Lsn, CommitRecord)> {
        if self.to_send.front()?.0 <= ready { self.to_send.pop_front() } else { None }
    }

    /// A whole has been logged.
    pub fn open(&mut self, lsn: Lsn, participants: &[Participant]) {
        self.open.push_back((lsn, participants.to_vec()));
    }

    /// This shard has its parts up to `number` in RocksDB's files.
    pub fn persisted(&mut self, shard: ShardId, number: u64) {
        let last = entry(&mut self.persisted, shard);
        *last = (*last).max(number);
        while let Some((_, participants)) = self.open.front() {
            let done = |part: &Participant| {
                self.persisted.iter().any(|(shard, last)| *shard == part.shard && *last >= part.number)
            };
            if !participants.iter().all(done) {
                break;
            }
            self.open.pop_front();
        }
    }

    /// The LSN of the oldest whole that is still needed.
    pub fn floor(&self) -> Option<Lsn> {
        self.open.front().map(|(lsn, _)| *lsn)
    }
}

fn entry(list: &mut Vec<(ShardId, u64)>, shard: ShardId) -> &mut u64 {
    let at = list.iter().position(|(of, _)| *of == shard).unwrap_or_else(|| {
        list.push((shard, 0));
        list.len() - 1
    });
    &mut list[at].1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_is_kept_until_all_its_parts_are_persisted() {
        let mut wholes = CommitRecords::default();
        let (a, b) = (ShardId(1), ShardId(2));
        let part = |wholes: &mut CommitRecords, shard| Participant {
            shard,
            number: wholes.number(shard),
            after: Lsn::ZERO,
        };
        let first = [part(&mut wholes, a), part(&mut wholes, b)];
        wholes.open(Lsn(10), &first);
        let second = [part(&mut wholes, b)];
        wholes.open(Lsn(11), &second);
        wholes.persisted(b, 2);
        assert_eq!(wholes.floor(), Some(Lsn(10)));
        wholes.persisted(a, 1);
        assert_eq!(wholes.floor(), None);
    }
}
