//! Completes a transaction of a primary's records that a crash has interrupted.

use super::files::{ReplayError, resolve_patches};
use crate::scheduler::replicated_body;
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{Lsn, Touch};

/// Logs the records of the commit record's `body` that this shard lacks, with their positions. `number` is that of the
/// missing participant record, which must follow. Returns false if there are none.
pub(super) fn complete_share(
    shard: &mut Shard,
    commit: (ShardId, Lsn),
    number: u64,
    body: Bytes,
    now_ms: u64,
) -> Result<bool, ReplayError> {
    let mut has_begun = false;
    for (touches, body) in replicated_body::decode(body, shard.id)? {
        let is_next = |touch: &Touch| shard.data.slots.is_continued_by(touch, &body);
        if touches.iter().all(is_next) {
            if !std::mem::replace(&mut has_begun, true) {
                // The log may already have the participant record that opens the share. A duplicate does no harm.
                shard.log_bound_of_share(commit, number - 1, now_ms);
            }
            let mut operations = shard.decode_replicated(&body)?;
            resolve_patches(&mut shard.data, &mut operations)?;
            shard.join_replicated(&touches, &body, &operations, now_ms);
        }
    }
    Ok(has_begun)
}
