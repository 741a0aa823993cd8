//! This node's votes in the elections of primaries.

use super::{Cluster, damage, failed_disk, invariants, restart};
use haypile_base::clock::boot_ms;
use haypile_base::config::unsynced;
use haypile_base::slot::{Slot, TableId, set};
use haypile_base::sometimes;
use haypile_cluster::election::Vote;
use haypile_cluster::member::VoteRequest;
use std::collections::BTreeMap;

impl Cluster {
    pub(super) fn may_vote(&self, call: &VoteRequest) -> Result<(), String> {
        let own = set::common(&self.roles.assigned().own(), &call.slots);
        if !own.is_empty() && self.lease_for(&own) > boot_ms() {
            return Err("it is the primary".into());
        }
        self.member.borrow().may_vote(call, self.epoch(), boot_ms()).map_err(str::to_owned)
    }

    /// Votes: promises to accept no more records of these slots from their primary, and returns their
    /// positions.
    pub(super) async fn cast_vote(&self, call: VoteRequest) -> Result<Vote, String> {
        self.may_vote(&call)?;
        let epoch = self.epoch();
        sometimes!(VoteAfterPowerCut, self.stored.borrow().whole != self.boot_id);
        self.restart.note_epoch(call.epoch);
        self.member.borrow_mut().promise(call.clone());
        self.renew();
        self.persist().await?;
        // Wait even if the roles look right, because a change that began before this promise may be about to
        // replace them.
        self.align_after_others().await?;
        invariants::check_vote(self, &call, epoch);
        let mut vote = self.vote(|table, slot| set::holds(&call.slots, table, slot)).await;
        // In a map that this node lacks, a table may have become `majority`.
        vote.lossy |= call.epoch > self.epoch() && self.stored.borrow().whole != self.boot_id;
        Ok(vote)
    }

    /// This node's positions for the slots that `is_asked` selects.
    pub(super) async fn vote(&self, is_asked: impl Fn(TableId, Slot) -> bool) -> Vote {
        let mut asked: BTreeMap<TableId, Vec<_>> = BTreeMap::new();
        let (positions, failed) = (self.cores.positions().await, self.cores.failed_slots());
        for at in positions.iter().filter(|at| is_asked(at.table, at.slot) && !failed.contains(&at.slot)) {
            asked.entry(at.table).or_default().push((at.slot.0, at.term, at.index));
        }
        let given_up = restart::given_up(self);
        let lost =
            set::each(&given_up).filter(|(table, slot)| is_asked(*table, *slot) && !self.is_async(*table));
        let lost = set::of(lost);
        let vote = Vote::new(self.boot_id.clone(), self.is_lossy() || !lost.is_empty(), asked);
        Vote { damaged: damage::for_vote(self), lost, ..vote }
    }

    /// Whether this node may lack records that it has acknowledged.
    pub(super) fn is_lossy(&self) -> bool {
        let rebooted = self.stored.borrow().whole != self.boot_id;
        // If writes do not wait for replicas, the last ones may be lost anyway.
        let was_unsynced = || unsynced::may_have_run(&self.cores.config(), &self.stored.borrow().whole);
        rebooted && self.cores.consensus_level() > 0 && was_unsynced() || failed_disk::has_lost_records(self)
    }
}
