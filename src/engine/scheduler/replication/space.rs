//! Which requests of the replication thread a shard has space for.

use crate::scheduler::context::Context;
use crate::scheduler::messages::ShardBatch;
use crate::shard::state::{Shard, WriteKind};
use haypile_base::slot::set::TableSlots;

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
