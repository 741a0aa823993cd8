//! Writes in a cluster of which a failure can leave a part: they have several primaries or different replicas, and run
//! without a two-phase commit. They are counted and logged, or refused with `cluster-require-atomic-writes`.

use haypile_base::clock::steady_ms;
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::NON_ATOMIC_LOG_MS;
use haypile_base::resp::args::Args;
use haypile_base::slot::copies::SlotCopies;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_commands::command::{Spec, flag};
use haypile_engine::routing::topology::SlotMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

pub const NOT_ATOMIC: ClientError = ClientError::fixed(
    "ERR this write cannot run as one transaction over the cluster's nodes, which cluster-require-atomic-writes \
     demands: nothing was changed",
);

/// Those of one core's clients. Its jobs on the pool count here too.
#[derive(Default)]
pub struct NonAtomicWrites {
    count: AtomicU64,
    /// By the monotonic clock.
    next_log_ms: AtomicU64,
}

impl NonAtomicWrites {
    pub fn note(&self, command: &str) {
        let (count, now_ms) = (self.count.fetch_add(1, Relaxed) + 1, steady_ms());
        let postpone = |due_ms| (due_ms <= now_ms).then_some(now_ms + NON_ATOMIC_LOG_MS);
        if self.next_log_ms.try_update(Relaxed, Relaxed, postpone).is_ok() {
            tracing::warn!(
                command,
                count,
                "a write is not atomic, so a failure can leave a part of it: cluster-require-atomic-writes refuses such writes"
            );
        }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    pub fn reset(&self) {
        self.count.store(0, Relaxed);
    }
}

/// The slots of the keys that a command names. Invalid arguments are reported by the command itself.
pub fn named_slots(
    (map, usual): (&SlotMap, SlotHash),
    table: TableId,
    spec: &Spec,
    args: &Args<'_>,
) -> impl Iterator<Item = (TableId, Slot)> {
    spec.keys.of(args).unwrap_or_default().into_iter().map(move |key| {
        let table = key.table.unwrap_or(table);
        (table, map.hash_of(table, usual).slot_of(args.get(key.arg)))
    })
}

/// Whether a command writes, and the keys that it names have different replicas.
pub fn has_different_replicas(
    copies: Option<&SlotCopies>,
    hashes: (&SlotMap, SlotHash),
    table: TableId,
    spec: &Spec,
    args: &Args<'_>,
) -> bool {
    let Some(copies) = copies else { return false };
    // WATCH is judged as a write.
    spec.has(flag::WRITE) && spec.name != "watch" && copies.differ(named_slots(hashes, table, spec, args))
}

/// All slots of a table, or with None of all tables.
pub fn slots_of(map: &SlotMap, table: Option<TableId>) -> impl Iterator<Item = (TableId, Slot)> {
    let slots = map.assigned().into_iter().flat_map(|assigned| assigned.iter());
    slots.filter(move |(of, ..)| table.is_none_or(|table| table == *of)).map(|(table, slot, _)| (table, slot))
}
