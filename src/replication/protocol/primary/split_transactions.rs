//! Multi-shard transactions that are being sent in pieces, because they wait for each other and share slots.
//!
//! The replica makes them visible when it has all their records. This file does not know the streams.

use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;

/// The participant records that the replica still lacks, of transactions whose commit records were sent.
#[derive(Default)]
pub(super) struct SplitTransactions(Vec<MissingParticipant>);

#[derive(PartialEq, Eq)]
struct MissingParticipant {
    shard: ShardId,
    coordinator: ShardId,
    commit_lsn: Lsn,
}

impl SplitTransactions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The commit record at this LSN is sent without its participant records on these shards.
    pub fn add(&mut self, coordinator: ShardId, commit_lsn: Lsn, participants: &[ShardId]) {
        self.0.extend(participants.iter().map(|shard| MissingParticipant {
            shard: *shard,
            coordinator,
            commit_lsn,
        }));
    }

    /// A participant record of this commit record is sent. True if it was the last one missing.
    pub fn sent_participant(&mut self, shard: ShardId, coordinator: ShardId, commit_lsn: Lsn) -> bool {
        let had_all = self.0.is_empty();
        self.0.retain(|of| *of != MissingParticipant { shard, coordinator, commit_lsn });
        !had_all && self.0.is_empty()
    }

    /// The shards whose logs have the missing participant records.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.0.iter().map(|missing| missing.shard)
    }
}
