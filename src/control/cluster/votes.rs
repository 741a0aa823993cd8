//! This node's votes in the elections of primaries.

use super::{Cluster, damage, failed_disk, invariants, restart};
use haypile_base::clock::boot_ms;
use haypile_base::config::unsynced;
use haypile_base::slot::{Slot, TableId, set};
use haypile_base::sometimes;
use haypile_cluster::election::Vote;
use haypile_cluster::member::VoteRequest;
use std::collections::BTreeMap;

pub fn may_vote(cluster: &Cluster, call: &VoteRequest) -> Result<(), String> {
    let own = set::common(&cluster.roles.assigned().own(), &call.slots);
    if !own.is_empty() && cluster.lease_for(&own) > boot_ms() {
        return Err("it is the primary".into());
    }
    // The records that it cannot write would make it the newest copy.
    if call.against == cluster.id && cluster.awaits_election.get() {
        return Err("it has given up its slots".into());
    }
    cluster.member.borrow().may_vote(call, cluster.epoch(), boot_ms()).map_err(str::to_owned)
}

/// Votes: promises to accept no more records of these slots from their primary, and returns their
/// positions.
pub async fn cast(cluster: &Cluster, call: VoteRequest) -> Result<Vote, String> {
    may_vote(cluster, &call)?;
    let epoch = cluster.epoch();
    sometimes!(VoteAfterPowerCut, cluster.stored.borrow().whole != cluster.boot_id);
    cluster.restart.note_epoch(call.epoch);
    cluster.member.borrow_mut().promise(call.clone());
    cluster.renew();
    cluster.persist().await?;
    // Wait even if the roles look right, because a change that began before this promise may be about to
    // replace them.
    cluster.align_after_others().await?;
    invariants::check_vote(cluster, &call, epoch);
    let mut vote = positions(cluster, |table, slot| set::holds(&call.slots, table, slot)).await;
    // In a map that this node lacks, a table may have become `majority`.
    vote.lossy |= call.epoch > cluster.epoch() && cluster.stored.borrow().whole != cluster.boot_id;
    Ok(vote)
}

/// This node's positions for the slots that `is_asked` selects.
pub async fn positions(cluster: &Cluster, is_asked: impl Fn(TableId, Slot) -> bool) -> Vote {
    let mut asked: BTreeMap<TableId, Vec<_>> = BTreeMap::new();
    let (positions, failed) = (cluster.cores.positions().await, cluster.cores.failed_slots());
    for at in positions.iter().filter(|at| is_asked(at.table, at.slot) && !failed.contains(&at.slot)) {
        asked.entry(at.table).or_default().push((at.slot.0, at.term, at.index));
    }
    let given_up = restart::given_up(cluster);
    let lost =
        set::each(&given_up).filter(|(table, slot)| is_asked(*table, *slot) && !cluster.is_async(*table));
    let lost = set::of(lost);
    let vote = Vote::new(cluster.boot_id.clone(), is_lossy(cluster) || !lost.is_empty(), asked);
    Vote { damaged: damage::for_vote(cluster), lost, ..vote }
}

/// Whether this node may lack records that it has acknowledged.
pub fn is_lossy(cluster: &Cluster) -> bool {
    let rebooted = cluster.stored.borrow().whole != cluster.boot_id;
    // If writes do not wait for replicas, the last ones may be lost anyway.
    let was_unsynced = || unsynced::may_have_run(&cluster.cores.config(), &cluster.stored.borrow().whole);
    rebooted && cluster.cores.consensus_level() > 0 && was_unsynced()
        || failed_disk::has_lost_records(cluster)
}
