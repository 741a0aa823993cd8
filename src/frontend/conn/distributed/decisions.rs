//! Asks for the decision of a transaction, and deletes the decisions that no participant needs any more.
//!
//! A transaction without a decision has aborted. So a decision must stay until no election can bring a prepare record
//! back, and until its coordinator knows of it.

use super::links::Remote;
use super::messages::{Answer, Failure, GARBLED, Key, Mode, Refused, Request, TableSlot, Work};
use super::records::{self, Decision};
use super::scope::{self, new_id, now_ms, sleep, until, with_core};
use crate::conn::core::Core;
use bytes::Bytes;
use haypile_base::limits::distributed::{ATTEMPT_MS, FORGET_AT_ONCE_MAX, FORGET_EVERY_MS, KEYS_MAX};
use haypile_storage::store::effects::Origin;
use haypile_storage::store::transaction_records::PREPARE;
use rustc_hash::FxHashSet;

/// The name of a row of a record.
pub(super) fn name_of(core: &mut Core, (table, slot): TableSlot, id: u64, part: u16) -> Bytes {
    core.distributed.names.name(core.owner.context.hash_of(table), slot, id, part)
}

/// Whether a slot's table has been removed, and all records with it.
pub(super) fn is_removed(core: &Core, (table, slot): TableSlot) -> bool {
    let slots = core.node.map.assigned().and_then(|assigned| assigned.slots(table));
    slots.is_none_or(|slots| slot.0 >= slots)
}

/// Asks the primary of its home slot whether a transaction has committed.
pub(super) async fn has_committed(id: u64, home: TableSlot) -> Result<bool, Failure> {
    if with_core(|core| is_removed(core, home)) {
        return Ok(false);
    }
    let remote = scope::open(&scope::map().node_of(home.0, home.1), new_id());
    match remote.call(Request::Outcome { id, home }).await? {
        Answer::Outcome { has_committed } => Ok(has_committed),
        _ => Err(GARBLED.into()),
    }
}

/// Has a decision deleted, not before `after_ms` from now.
pub(super) fn forget_later(core: &mut Core, decision: Decision, after_ms: u64) {
    let from_ms = core.owner.context.clock.monotonic_ms() + after_ms;
    core.distributed.decisions.insert((from_ms, decision.id), decision);
    if !std::mem::replace(&mut core.distributed.is_forgetting, true) {
        core.distributed.tasks.spawn(forget_all());
    }
}

async fn forget_all() {
    let mut is_behind = false;
    while with_core(|core| !core.distributed.decisions.is_empty()) {
        if !is_behind {
            sleep(FORGET_EVERY_MS).await;
        }
        let due;
        (due, is_behind) = with_core(take_due);
        let left = forget(due).await;
        // They go behind the others, so that a node that is down holds up only its own.
        with_core(|core| {
            left.into_iter().for_each(|decision| forget_later(core, decision, 4 * FORGET_EVERY_MS))
        });
    }
    with_core(|core| core.distributed.is_forgetting = false);
}

/// The next decisions to delete, and whether more are due. Those of slots that have left are the next primary's task.
fn take_due(core: &mut Core) -> (Vec<Decision>, bool) {
    let (now_ms, mut due, mut ids, mut slots) =
        (core.owner.context.clock.monotonic_ms(), Vec::new(), FxHashSet::default(), 0);
    while let Some(first) = core.distributed.decisions.first_entry().filter(|first| first.key().0 <= now_ms) {
        slots += first.get().prepared.len();
        if !due.is_empty() && (due.len() >= FORGET_AT_ONCE_MAX || slots > KEYS_MAX) {
            return (due, true);
        }
        let decision = first.remove();
        if core.node.map.role(decision.home.0, decision.home.1).is_primary() && ids.insert(decision.id) {
            due.push(decision);
        }
    }
    (due, false)
}

/// Deletes those that are not needed, and returns the others.
async fn forget(decisions: Vec<Decision>) -> Vec<Decision> {
    let prepare_records = |core: &mut Core, decision: &Decision| {
        let slots: Vec<TableSlot> =
            decision.prepared.iter().copied().filter(|at| !is_removed(core, *at)).collect();
        slots.into_iter().map(|at| (at.0, name_of(core, at, decision.id, PREPARE))).collect()
    };
    let records: Vec<Vec<Key>> =
        with_core(|core| decisions.iter().map(|of| prepare_records(core, of)).collect());
    let (mut gone, until_ms) = (FxHashSet::default(), now_ms() + ATTEMPT_MS);
    for (peer, keys) in scope::by_node(&scope::map(), records.iter().flatten().cloned()) {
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
    let Some(own) = scope::map().own().cloned().filter(|_| !effects.is_empty()) else { return Ok(()) };
    let remote = scope::open(&own, new_id());
    let keys = effects.iter().map(|effect| (effect.table, effect.name.to_bytes())).collect();
    // Another core has found the same decision if the slot has left and come back.
    let mut exist = latch(&remote, keys, true).await?.into_iter();
    effects.retain(|_| exist.next() == Some(true));
    let work = Work { origin: Origin::SERVER, effects, refused: Refused::Never, events: Vec::new() };
    remote.call(Request::Commit { work, prepared: Vec::new() }).await.map(drop)
}
