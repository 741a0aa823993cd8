//! A shard's part in a transaction of which all records come from this node's primary.
//!
//! The records keep their positions, so they are logged as they are, between two empty participant records. The commit
//! record before them has the copies from which recovery logs those that a crash has kept from their shard.

use super::failed::NO_SPACE;
use super::space::{may_append, takes_though_full};
use super::{ShardReplication, answer, continues, message};
use crate::scheduler::context::Context;
use crate::scheduler::local::{LocalShard, OpenShare};
use crate::scheduler::messages::{LinkId, Replicate, Replicated};
use crate::scheduler::multi_shard_commits;
use crate::shard::state::WriteKind;
use haypile_base::limits::COMMIT_CAPACITY_BYTES;

impl ShardReplication {
    /// Preallocates the log for a share, so that a full disk is found before the commit point. Returns the request
    /// while it has to wait.
    pub(super) fn prepare(
        &mut self,
        from: LinkId,
        bytes: u64,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Option<Replicate> {
        let (shard, needed) = (&mut local.shard, bytes + COMMIT_CAPACITY_BYTES);
        // Without the margin, the records go on until the shard counts as full, which the other nodes must learn.
        let has_capacity =
            shard.log.has_capacity_beside_part(if shard.log_full() { bytes } else { needed }, 1);
        let is_taken = has_capacity && may_append(shard) && !shard.is_full();
        // The link has checked the slots.
        let is_taken = is_taken || takes_though_full(shard, bytes, |_| true, context);
        let is_refused = !is_taken && (shard.is_full() || shard.log_full() && !has_capacity);
        let waits = !(is_taken || is_refused);
        shard.log.request_capacity_beside_turn(if waits { needed } else { COMMIT_CAPACITY_BYTES });
        if waits {
            local.upkeep.log.reserve(shard, context);
            return Some(Replicate::Prepare { bytes });
        }
        // The log may have been marked full only for the capacity requested above. If it now lacks no spare segment, no
        // job will run that would clear the mark.
        if !shard.log.lacks_spares() && !shard.log.is_held_up() {
            shard.set_log_full(false);
        }
        if is_refused {
            self.refuse(shard.id, from, NO_SPACE.into(), context);
        } else {
            // Recovery would cut a commit record that builds on records which a crash has lost.
            let own = shard.log.written_or_pending();
            let prepared = message(shard.id, from, Replicated::Prepared { own: own.0 });
            local.send_when_replicable(prepared, own, context);
        }
        None
    }

    /// Applies as much of the open share as fits the turn; true if there was something to do.
    pub(super) fn advance_share(
        &mut self,
        budget: &mut usize,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> bool {
        let mut moved = false;
        while *budget > 0
            && local.large_commits.is_empty()
            && let Some(mut open) = local.open_share.take_if(|_| local.shard.may_write(WriteKind::Share))
        {
            moved = true;
            let Some(batch) = open.share.batches.pop_front().filter(|_| open.refused.is_none()) else {
                end_share(open, local, context);
                continue;
            };
            *budget = budget.saturating_sub(batch.body.len() + 1);
            let continues = continues(&local.shard, &batch);
            open.refused =
                continues.and_then(|()| self.log_batch(open.share.link, batch, true, local, context)).err();
            local.open_share = Some(open);
        }
        moved
    }
}

/// Logs the participant record that the commit record names. The answer does not wait for the log: acknowledgements do.
fn end_share(open: OpenShare, local: &mut LocalShard, context: &mut Context) {
    let OpenShare { share, coordinator, commit_lsn, number, refused } = open;
    local.shard.log_bound_of_share((coordinator, commit_lsn), number, context.clock.now_ms());
    local.shard.data.note_new_participant_record(coordinator, number);
    local.upkeep.sealing.note_participant_record(context.clock.monotonic_ms());
    answer(share.shard, share.driver, refused.map_or(Replicated::Committed, Replicated::Refused), context);
    multi_shard_commits::resume(local, context);
}
