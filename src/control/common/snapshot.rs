//! Asks a shard for a snapshot, without waiting long for it.

use super::cores::Cores;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::{Replicate, Replicated, ReplicationSnapshot};
use std::time::Duration;
use tokio::time::timeout;

/// A snapshot waits for earlier records, which may in turn wait for a flush that is being held.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(5);

pub async fn snapshot(cores: &Cores, shard: ShardId) -> Result<ReplicationSnapshot, String> {
    let published = cores.published_upto(shard);
    let (ticket, mut answers) = cores.route();
    cores.ask(ticket, shard, Replicate::Lend { hidden: false });
    let answer = timeout(SNAPSHOT_WAIT, answers.recv()).await;
    cores.end_route(ticket);
    match answer {
        _ if cores.published.disks.has_failed(shard) => {
            Err(format!("the disk of shard {} has failed", shard.0))
        }
        Ok(Some((_, Replicated::Lent(snapshot)))) => {
            invariant!(snapshot.upto >= published.0, "a snapshot has all that replicas had before it");
            Ok(*snapshot)
        }
        _ => Err(format!("shard {} is too busy for a snapshot", shard.0)),
    }
}
