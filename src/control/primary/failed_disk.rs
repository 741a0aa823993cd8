//! What a primary sends after one of its disks has failed. Replicas must not take the missing slots for empty ones, and
//! must not wait for records that the failed shards have lost.

use crate::common::cores::Cores;
use haypile_base::slot::ShardId;
use haypile_replication::protocol::primary::LogRecord;
use haypile_replication::protocol::read::Unsent;
use haypile_replication::protocol::wire::Subscribe;
use haypile_storage::binlog::Txn;
use haypile_storage::disks::Disks;

pub const REFUSAL: &str = "a disk of the primary has failed";

/// Refuses a subscriber that needs slots of a failed disk. In sharding mode a replica is told that they are missing
/// instead, and what it has of them is not compared.
pub fn admit(cores: &Cores, subscribe: &mut Subscribe, is_capture: bool) -> Result<(), &'static str> {
    let failed = cores.failed_slots();
    let needs_them = match &subscribe.slots {
        Some(_) if !is_capture && cores.node.assigned().is_some() => false,
        Some(slots) => slots.values().any(|slots| !slots.is_disjoint(&failed)),
        None => !failed.is_empty(),
    };
    subscribe.positions.retain(|at| !failed.contains(&at.slot));
    subscribe.rewinds.retain(|rewind| !failed.contains(&rewind.slot.1));
    if needs_them { Err(REFUSAL) } else { Ok(()) }
}

/// Makes the records of multi-shard transactions stand alone, where the other records may never come.
pub fn untie(disks: &Disks, shard: ShardId, records: &mut [Unsent]) {
    let last_failure = disks.last_failure();
    for record in records {
        let Unsent::Record(LogRecord { lsn, txn: txn @ Some(_), .. }) = record else { continue };
        let is_in_doubt = last_failure.covers(shard, lsn.0);
        match txn {
            Some(Txn::Whole { participants }) => {
                participants.retain(|of| !is_in_doubt && !disks.has_failed(of.shard))
            }
            Some(Txn::Part { home, .. }) if is_in_doubt || disks.has_failed(*home) => *txn = None,
            _ => {}
        }
    }
}
