//! Makes a running shard independent of a damaged log segment. Its memtables still have all that the segment has lost.

use crate::scheduler::local::LocalShard;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;

/// Begins a new log segment after a damaged one.
pub(super) fn leave_segment(local: &mut LocalShard, now_ms: u64) {
    // The space left in this segment is for deletions. A reader that cannot read it will ask again.
    if local.shard.log_full() {
        return;
    }
    let log = &mut local.shard.log;
    local.upkeep.sealing.leave_log(log.written_or_pending());
    log.begin_segment();
    // The archive waits for the new segment, and the next write may be long in coming. This frame is not a record.
    if log.has_capacity() {
        let group = log.begin_group(now_ms, &[]);
        log.abandon_group(group);
    }
}

/// See `Replicate::RetireSegment`.
pub(super) fn retire_segment(local: &mut LocalShard, shard: ShardId, first: Lsn) {
    if local.shard.id == shard {
        local.shard.log.note_damaged(first);
    }
    local.upkeep.sealing.request();
}
