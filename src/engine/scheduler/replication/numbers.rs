//! Tells the replication thread how far a shard has got with multi-shard transactions, also for a cut of the cluster.

use super::position;
use crate::scheduler::local::LocalShard;
use crate::scheduler::messages::Replicated;
use crate::scheduler::messages::replication::{PausedShard, TransactionNumbers};

pub(super) fn of(local: &LocalShard) -> TransactionNumbers {
    TransactionNumbers {
        made: local.upkeep.wholes.made().to_vec(),
        logged: local.shard.data.parts_applied.clone(),
        upto: local.shard.log.written_or_pending(),
        started_at: local.started_at,
    }
}

pub(super) fn pause(local: &mut LocalShard, pauses: bool) -> Replicated {
    local.shard.is_paused = pauses;
    Replicated::Paused(Box::new(PausedShard {
        positions: local.shard.data.slots.positions().map(position).collect(),
        numbers: of(local),
        is_logging: local.shard.batch.is_open() || local.large_commits.has_unlogged_of_client(),
    }))
}
