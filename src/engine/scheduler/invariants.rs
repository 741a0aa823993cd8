//! Asserts what holds between the components of a core at the end of each turn. Called only while `knobs::are_on`.

use super::local::LocalShard;
use super::owner::Owner;
use crate::shard::invariants::is_sampled;
use haypile_base::config::Fsync;

#[cold]
pub(super) fn check_turn(Owner { context, local, tasks, unlogged, .. }: &mut Owner) {
    tasks.check(local);
    for local in local.iter_mut() {
        if is_sampled(local.shard.latches.size()) {
            local.shard.latches.check();
        }
        if local.shard.has_failed() {
            continue;
        }
        check_log(local);
        let LocalShard { shard, upkeep: maintenance, large_commits, held, have_reads_waited, .. } = local;
        assert!(context.published.upto(shard.id) <= shard.log.written(), "replicas get only what is written");
        assert!(
            !shard.log.is_held_up() || *have_reads_waited || unlogged.iter().any(|(of, _)| *of == shard.id),
            "no reply shows a write that the log lacks"
        );
        *have_reads_waited = shard.data.reads_wait;
        held.check(shard.log.written_or_pending());
        large_commits.check(shard);
        maintenance.sealing.check(shard);
    }
}

fn check_log(local: &LocalShard) {
    let (shard, log) = (&local.shard, &local.shard.log);
    assert!(!shard.batch.is_open(), "no write batch outlasts its turn");
    assert!(
        log.durable() == log.written() || log.unsynced_since_ms().is_some(),
        "a sync becomes due for all that is written"
    );
    assert_eq!(
        shard.data.reads_wait,
        shard.fsync() == Fsync::Always || shard.acknowledged().is_some() || log.is_held_up(),
        "reads wait wherever writes do"
    );
    assert!(shard.data.wide <= log.written_or_pending().0, "reads wait only for records that exist");
    assert!(
        local.overdue_keys.is_empty() || !local.stalled_writes.is_empty(),
        "only a stalled write keeps others from its keys"
    );
    if let Some(open) = &local.open_share {
        assert!(
            shard.data.parts_applied.iter().all(|(of, last)| *of != open.coordinator || *last < open.number),
            "no participant record overtakes an open share"
        );
    }
}
