//! A coordinator shard's bookkeeping for its multi-shard transactions: which participant records are still to be sent,
//! and which commit records its log must keep.
//!
//! A commit record must stay in the log until every participant has flushed its participant record. The records for one
//! participant have consecutive numbers, so a single number tells which of them it has.

use super::messages::ParticipantWork;
use super::messages::replication::Share;
use crate::shard::call::MultiShardId;
use crate::shard::encoded::{Encoded, ShardWork};
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{Lsn, Participant};
use std::collections::VecDeque;

/// A commit record that is in the coordinator shard's log, and whose participant records have not been sent.
pub struct CommitRecord {
    pub gather: MultiShardId,
    /// The participant records: shard, number and work.
    pub parts: Vec<(ShardId, u64, ParticipantRecordWork)>,
    /// The coordinator shard's own effects are visible, so it reports its commit when it sends the participant records.
    pub applied: bool,
}

pub enum ParticipantRecordWork {
    Small(ShardWork),
    Large(Encoded),
    Replicated(Box<Share>),
}

#[derive(Default)]
pub struct CommitRecords {
    /// Commit records whose participant records have not been sent, each with its LSN.
    to_send: VecDeque<(Lsn, CommitRecord)>,
    /// By participant: the number of the last record made for it.
    sent: Vec<(ShardId, u64)>,
    /// Like `sent`, but without the numbers that recovery has found: only records made since the server started.
    made: Vec<(ShardId, u64)>,
    /// By participant: the number up to which its records are flushed.
    persisted: Vec<(ShardId, u64)>,
    /// The LSNs of commit records that are still needed, oldest first.
    open: VecDeque<(Lsn, Vec<Participant>)>,
}

impl CommitRecords {
    /// The number of the next participant record for this shard.
    pub fn number(&mut self, shard: ShardId) -> u64 {
        let last = entry(&mut self.sent, shard);
        *last += 1;
        *entry(&mut self.made, shard) = *last;
        *last
    }

    /// Numbers the participant records of a transaction.
    pub(super) fn participants<W>(&mut self, parts: &[ParticipantWork<W>]) -> Vec<Participant> {
        Vec::from_iter(parts.iter().map(|of| Participant {
            shard: of.shard,
            number: self.number(of.shard),
            after: of.after,
        }))
    }

    pub(super) fn made(&self) -> &[(ShardId, u64)] {
        &self.made
    }

    /// During recovery: a participant record with this number exists, so later ones must have higher numbers.
    pub fn resume(&mut self, shard: ShardId, number: u64) {
        let last = entry(&mut self.sent, shard);
        *last = (*last).max(number);
    }

    /// Notes a commit record in the log's buffer. Its participant records are sent once it is written.
    pub fn send_later(&mut self, lsn: Lsn, record: CommitRecord) {
        invariant!(
            self.to_send.back().is_none_or(|(last, _)| *last < lsn),
            "participant records are sent in the order of their commit records"
        );
        self.to_send.push_back((lsn, record));
    }

    /// The next commit record whose participant records may be sent, now that the log has reached `ready`.
    pub fn next_to_send(&mut self, ready: Lsn) -> Option<(Lsn, CommitRecord)> {
        self.to_send.pop_front_if(|(lsn, _)| *lsn <= ready)
    }

    /// Notes that a commit record has been logged.
    pub fn open(&mut self, lsn: Lsn, participants: &[Participant]) {
        invariant!(
            self.open.back().is_none_or(|(last, _)| *last < lsn),
            "the first open commit record is the oldest"
        );
        self.open.push_back((lsn, participants.to_vec()));
    }

    /// Notes that this shard has flushed its participant records up to `number`.
    pub fn persisted(&mut self, shard: ShardId, number: u64) {
        // The highest number stands for a shard whose disk has failed.
        invariant!(
            number == u64::MAX || self.sent.iter().any(|(of, last)| *of == shard && *last >= number),
            "no new participant record gets the number {number}, which {shard:?} has flushed"
        );
        let last = entry(&mut self.persisted, shard);
        *last = (*last).max(number);
        let is_done = |of: &Participant| {
            self.persisted.iter().any(|(shard, last)| *shard == of.shard && *last >= of.number)
        };
        while self.open.front().is_some_and(|(_, participants)| participants.iter().all(is_done)) {
            self.open.pop_front();
        }
    }

    /// The LSN of the oldest commit record that is still needed.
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
    fn a_commit_record_is_kept_until_all_its_participants_have_flushed() {
        let mut commit_records = CommitRecords::default();
        let (a, b) = (ShardId(1), ShardId(2));
        let participant = |commit_records: &mut CommitRecords, shard| Participant {
            shard,
            number: commit_records.number(shard),
            after: Lsn::ZERO,
        };
        let first = [participant(&mut commit_records, a), participant(&mut commit_records, b)];
        commit_records.open(Lsn(10), &first);
        let second = [participant(&mut commit_records, b)];
        commit_records.open(Lsn(11), &second);
        commit_records.persisted(b, 2);
        assert_eq!(commit_records.floor(), Some(Lsn(10)));
        commit_records.persisted(a, 1);
        assert_eq!(commit_records.floor(), None);
    }
}
