//! Which requests of the replication thread a shard has space for, and which go on while its disk is full.

use super::ShardReplication;
use crate::scheduler::context::Context;
use crate::scheduler::local::LocalShard;
use crate::scheduler::messages::{Replicate, ShardBatch};
use crate::shard::state::{Shard, WriteKind};
use haypile_base::limits::REPLICA_TAKEN_PER_TURN_BYTES;
use haypile_base::slot::set::TableSlots;
use smallvec::SmallVec;

pub(super) fn may_append(shard: &Shard) -> bool {
    shard.may_write(WriteKind::Replicated { deletes: false })
}

fn has_space(shard: &Shard) -> bool {
    shard.may_write(WriteKind::Replicated { deletes: true })
}

/// Whether this many slots may be emptied. A full disk does not prevent that, since it is how space is freed.
pub(super) fn may_empty(shard: &Shard, slots: usize) -> bool {
    const RECORD_BYTES: u64 = 256;
    has_space(shard) || shard.is_full() && shard.log.has_capacity_for(slots as u64 * RECORD_BYTES)
}

/// Whether this many slots may begin a term. Space for flushes may be lacking, but not the next log segment: a new term
/// begins a new segment, so what is left of the current one does not help.
pub(super) fn may_begin_term(shard: &Shard, slots: usize) -> bool {
    has_space(shard) || shard.lacks_flush_space() && may_empty(shard, slots)
}

pub(super) fn may_take(shard: &Shard, batch: &ShardBatch, context: &Context) -> bool {
    may_append(shard)
        || takes_though_full(shard, batch.body.len() as u64, |slots| batch.is_within(slots), context)
}

/// A primary that needs this replica takes only deletions. They come behind its last other writes, so the replica goes by
/// the slots of a record, and not by its content.
pub(super) fn takes_though_full(
    shard: &Shard,
    bytes: u64,
    is_within: impl Fn(&TableSlots) -> bool,
    context: &Context,
) -> bool {
    let is_needed = |slots: &TableSlots| !slots.is_empty() && is_within(slots);
    shard.fits_though_full(bytes) && is_needed(&context.published.needed_though_full.get())
}

impl ShardReplication {
    /// Handles the requests that can overtake: one that waits for disk space holds up only its own link. True if records
    /// were logged.
    pub(super) fn answer_others(&mut self, local: &mut LocalShard, context: &mut Context) -> bool {
        let (mut waiting, mut budget) = (SmallVec::<[u64; 4]>::new(), REPLICA_TAKEN_PER_TURN_BYTES);
        let mut takes_records = !context.published.needed_though_full.get().is_empty();
        for (from, what) in std::mem::take(&mut self.queue) {
            // As in `next`, no records overtake a rewind.
            takes_records &= !matches!(what, Replicate::Rewind(_));
            let is_free = !self.refused.contains(&from.ticket) && !self.adopts(&from);
            let may_pass = match what {
                _ if waiting.contains(&from.ticket) => false,
                Replicate::State | Replicate::Hidden | Replicate::BeginTerm => true,
                // The requests below must not overtake a large record, which may be of a link that has ended.
                _ if !local.large_commits.is_empty() => false,
                // Abandoning a copy frees disk space.
                Replicate::Abandon => true,
                // Slots must be able to leave the node or change their roles even on a full disk.
                Replicate::Adopt(_) | Replicate::Lend { .. } | Replicate::TakeOffice { .. } => is_free,
                Replicate::Append(_) | Replicate::Prepare { .. } => is_free && takes_records,
                _ => false,
            };
            let left = match what {
                _ if !may_pass => Some(what),
                Replicate::Append(batches) => self.append(from, batches, &mut budget, local, context),
                Replicate::Prepare { bytes } => self.prepare(from, bytes, local, context),
                _ => self.handle_request(from, what, local, context),
            };
            if let Some(left) = left {
                if !waiting.contains(&from.ticket) {
                    waiting.push(from.ticket);
                }
                self.queue.push_back((from, left));
            }
        }
        self.answer_appended(local, context);
        budget < REPLICA_TAKEN_PER_TURN_BYTES
    }
}
