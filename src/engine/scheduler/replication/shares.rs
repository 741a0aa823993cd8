//! A shard's part in a transaction of which all records come from this node's primary.
//!
//! The records keep their positions, so they are logged as they are, between two empty participant records. The commit
//! record before them has the copies from which recovery logs those that a crash has kept from their shard.

use super::bases::Resolved;
use super::failed::NO_SPACE;
use super::space::{may_append, takes_though_full};
use super::{ShardReplication, answer, message};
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
            if open.share.batches.is_empty() || open.refused.is_some() {
                moved = true;
                end_share(open, local, context);
                continue;
            }
            let (link, resolved) =
                (open.share.link, self.resolve_next(&open.share.batches, &mut local.shard, context));
            match &resolved {
                // The transaction has committed, so the record is logged, and the key stays lost. Healing that is under way
                // would not know of the change.
                Ok(Resolved::Partly(operations)) if !local.upkeep.sealing.is_in_repair() => {
                    self.ask_for_copy(local.shard.id, link, operations, context);
                }
                Ok(Resolved::Partly(_) | Resolved::Unreadable(_) | Resolved::Waits) => {
                    local.open_share = Some(open);
                    break;
                }
                _ => {}
            }
            moved = true;
            let batch = open.share.batches.pop_front().expect("it is the one that was resolved");
            open.refused =
                resolved.and_then(|of| self.log_batch(link, (batch, of), true, budget, local, context)).err();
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
