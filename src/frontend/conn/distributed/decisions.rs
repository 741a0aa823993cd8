//! Asks for the decision of a transaction, and deletes the decisions that no participant needs any more.
//!
//! A transaction without a decision has aborted. So a decision must stay until no election can bring a prepare record
//! back, and until its coordinator knows of it.

use super::scope::{self, new_id};
use crate::conn::core::Core;
use crate::conn::scope::{now_ms, sleep, until, with_core};
use crate::conn::transactions::links::Remote;
use crate::conn::transactions::messages::{
    Answer, Failure, GARBLED, Key, Mode, Refused, Request, TableSlot, Work,
};
use crate::conn::transactions::records::{self, Decision};
use crate::conn::transactions::state::Distributed;
use bytes::Bytes;
use haypile_base::limits::distributed::{ATTEMPT_MS, FORGET_AT_ONCE_MAX, FORGET_EVERY_MS, KEYS_MAX};
use haypile_base::{agreed, invariant, knobs};
use haypile_engine::routing::topology::SlotMap;
use haypile_storage::store::effects::Origin;
use haypile_storage::store::transaction_records::{DECISION, PREPARE, parse_name};
use rustc_hash::FxHashSet;

/// The name of a row of a record.
pub(super) fn name_of((table, slot): TableSlot, id: u64, part: u16) -> Bytes {
    with_core(|core| core.distributed.names.name(core.owner.context.hash_of(table), slot, id, part))
}

/// Whether a slot's table has been removed, and all records with it.
pub(super) fn is_removed(map: &SlotMap, (table, slot): TableSlot) -> bool {
    let slots = map.assigned().and_then(|assigned| assigned.slots(table));
    slots.is_none_or(|slots| slot.0 >= slots)
}

/// Asks the primary of its home slot whether a transaction has committed.
pub(super) async fn has_committed(id: u64, home: TableSlot) -> Result<bool, Failure> {
    if with_core(|core| is_removed(&core.node.map, home)) {
        return Ok(false);
    }
    let remote = scope::open(&scope::map().node_of(home.0, home.1), new_id());
    match remote.call(Request::Outcome { id, home }).await? {
        Answer::Outcome { has_committed } => Ok(has_committed),
        _ => Err(GARBLED.into()),
    }
}

/// Has the stress test compare what all nodes take for the outcome of a transaction. A missing decision proves nothing
/// if its table was removed, or to a primary that may have been replaced: its successor may have finished the
/// transaction, after which the decision is deleted.
pub(super) fn check_outcome(id: u64, home: TableSlot, commits: bool) {
    if knobs::are_on()
        && (commits || with_core(|core| !is_removed(&core.node.map, home) && !core.node.is_lapsed()))
    {
        agreed!(commits, "whether transaction {id:x} commits");
    }
}

/// Has a decision deleted, not before `after_ms` from now.
pub(super) fn forget_later(decision: Decision, after_ms: u64) {
    let from_ms = now_ms() + after_ms;
    with_core(|Core { distributed, tasks, .. }| {
        distributed.decisions.insert((from_ms, decision.id), decision);
        if !std::mem::replace(&mut distributed.is_forgetting, true) {
            tasks.spawn(forget_all());
        }
    });
}

async fn forget_all() {
    let mut is_behind = false;
    while with_core(|core| !core.distributed.decisions.is_empty()) {
        if !is_behind {
            sleep(FORGET_EVERY_MS).await;
        }
        let now_ms = now_ms();
        let due;
        (due, is_behind) = with_core(|core| take_due(&mut core.distributed, &core.node.map, now_ms));
        let left = forget(due).await;
        // Decisions that are still needed are retried later, so that a node that is down does not hold up the others.
        left.into_iter().for_each(|decision| forget_later(decision, 4 * FORGET_EVERY_MS));
    }
    with_core(|core| core.distributed.is_forgetting = false);
}

/// The next decisions to delete, and whether more are due. Those of slots that have left are the next primary's task.
fn take_due(distributed: &mut Distributed, map: &SlotMap, now_ms: u64) -> (Vec<Decision>, bool) {
    let (mut due, mut ids, mut slots) = (Vec::new(), FxHashSet::default(), 0);
    while let Some(first) = distributed.decisions.first_entry().filter(|first| first.key().0 <= now_ms) {
        slots += first.get().prepared.len();
        if !due.is_empty() && (due.len() >= FORGET_AT_ONCE_MAX || slots > KEYS_MAX) {
            return (due, true);
        }
        let decision = first.remove();
        if map.role(decision.home.0, decision.home.1).is_primary() && ids.insert(decision.id) {
            due.push(decision);
        }
    }
    (due, false)
}

/// Deletes the decisions whose prepare records are all gone for good, and returns the others.
async fn forget(decisions: Vec<Decision>) -> Vec<Decision> {
    let map = scope::map();
    let prepare_records = |decision: &Decision| {
        let slots = decision.prepared.iter().filter(|at| !is_removed(&map, **at));
        slots.map(|at| (at.0, name_of(*at, decision.id, PREPARE))).collect()
    };
    let records: Vec<Vec<Key>> = decisions.iter().map(prepare_records).collect();
    let (mut gone, until_ms) = (FxHashSet::default(), now_ms() + ATTEMPT_MS);
    for (peer, keys) in scope::by_node(&map, records.iter().flatten().cloned()) {
        let remote = scope::open(&peer, new_id());
        let absent = async {
            let rows = latch(&remote, keys.clone(), false).await?;
            remote.call(Request::Release { awaits_copies: true }).await.map(|_| rows)
        };
        if let Some(Ok(exist)) = until(until_ms, absent).await {
            gone.extend(keys.into_iter().zip(exist).filter(|(_, exists)| !exists).map(|(key, _)| key));
        }
    }
    let (unneeded, mut left): (Vec<_>, Vec<_>) =
        decisions.into_iter().zip(records).partition(|(_, keys)| keys.iter().all(|key| gone.contains(key)));
    let deleted = until(now_ms() + ATTEMPT_MS, delete(unneeded.iter().map(|(decision, _)| decision))).await;
    if deleted != Some(Ok(())) {
        left.extend(unneeded);
    }
    left.into_iter().map(|(decision, _)| decision).collect()
}

/// Latches rows, and returns for each whether it exists.
async fn latch(remote: &Remote, keys: Vec<Key>, exclusive: bool) -> Result<Vec<bool>, Failure> {
    match remote.call(Request::Latch { keys, is_whole: false, exclusive, mode: Mode::Wait }).await? {
        Answer::Rows { rows } => Ok(rows.into_iter().map(|found| found.row.is_some()).collect()),
        _ => Err(GARBLED.into()),
    }
}

async fn delete(decisions: impl Iterator<Item = &Decision>) -> Result<(), Failure> {
    let mut effects: Vec<_> = decisions.flat_map(|of| records::delete(of.home, &of.names)).collect();
    invariant!(
        effects.iter().all(|of| parse_name(&of.name.to_bytes()).is_some_and(|(_, part)| part >= DECISION)),
        "forgetting a decision deletes neither a key nor a prepare record"
    );
    let Some(own) = scope::map().own().cloned().filter(|_| !effects.is_empty()) else { return Ok(()) };
    let remote = scope::open(&own, new_id());
    let keys = effects.iter().map(|effect| (effect.table, effect.name.to_bytes())).collect();
    // Delete only the rows that still exist. If the slot has left this node and come back, another core may have found
    // and deleted the same decision.
    let mut exist = latch(&remote, keys, true).await?.into_iter();
    effects.retain(|_| exist.next() == Some(true));
    let work = Work { origin: Origin::SERVER, effects, refused: Refused::Never, events: Vec::new() };
    remote.call(Request::Commit { work, prepared: Vec::new() }).await.map(drop)
}
