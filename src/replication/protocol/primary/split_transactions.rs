//! Commands on several shards that are being sent in pieces, because they wait for each other and share slots.
//!
//! The follower makes them visible when it has all of them. Must not know the streams.

use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;

/// The parts that the follower still lacks of commands of which it was sent the whole.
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

    /// The whole at this LSN is sent without the parts on these shards.
    pub fn add(&mut self, home: ShardId, whole: Lsn, parts: &[ShardId]) {
        self.0.extend(parts.iter().map(|shard| MissingParticipant {
            shard: *shard,
            coordinator: home,
            commit_lsn: whole,
        }));
    }

    /// The part of this whole is sent. True if it was the last one that was missing.
    pub fn sent_participant(&mut self, shard: ShardId, home: ShardId, whole: Lsn) -> bool {
        let had_all = self.0.is_empty();
        self.0.retain(|of| *of != MissingParticipant { shard, coordinator: home, commit_lsn: whole });
        !had_all && self.0.is_empty()
    }

    /// The shards in whose logs the parts are.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.0.iter().map(|piece| piece.shard)
    }
}
