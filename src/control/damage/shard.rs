//! The requests to a shard that all work on damage needs.

use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::hub::Hub;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{Repair, Replicate, Replicated, StoreState};
use haypile_storage::store::StoreError;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const POLL_EVERY: Duration = Duration::from_millis(2);
const STEP_WAIT: Duration = Duration::from_secs(30);

/// The shards whose disks work.
pub fn working(cores: &Cores) -> impl Iterator<Item = ShardId> {
    cores.shards().filter(|shard| !cores.published.disks.has_failed(*shard))
}

/// The answer keeps the shard's store open, so it must not be kept for long.
pub async fn look(cores: &Cores, shard: ShardId) -> StoreState {
    match cores.ask_one(shard, Replicate::Repair(Repair::Look)).await {
        Replicated::Store(state) => *state,
        _ => unreachable!("a shard answers what it is asked"),
    }
}

/// Runs `work` while the shard ingests no flush, and no other task changes or links its files. The returned future must
/// not be dropped: a thread of `work` may still rely on that.
pub async fn with_files_kept<T>(
    hub: &Hub,
    shard: ShardId,
    work: impl AsyncFnOnce(StoreState) -> Result<T, String>,
) -> Result<T, String> {
    let (cores, _turn) = (&hub.cores, hub.shard_files.lock().await);
    let done = loop {
        if cores.published.disks.has_failed(shard) || cores.shared.stopping.load(Ordering::Acquire) {
            break Err(format!("shard {} has stopped", shard.0));
        }
        match cores.ask_one(shard, Replicate::Repair(Repair::Hold)).await {
            Replicated::Store(state) => {
                let was_partly_flushed = state.is_partly_flushed;
                let done = work(*state).await;
                invariant!(
                    look(cores, shard).await.is_partly_flushed == was_partly_flushed,
                    "no flush advances while the files are kept"
                );
                break done;
            }
            _ => sleep(POLL_EVERY).await,
        }
    };
    cores.ask_one(shard, Replicate::Repair(Repair::Release)).await;
    done
}

/// Waits until the shard's log is durable to its end. `Cores::sync_logs` would wait behind the records of a primary, and
/// those for the flush that is being held.
pub async fn sync_log(cores: &Cores, shard: ShardId) -> Result<(), String> {
    let end = look(cores, shard).await.logged;
    match timeout(STEP_WAIT, cores.sync_upto(&[(shard, end)])).await {
        Ok(true) => Ok(()),
        _ => Err(format!("the log of shard {} is not synced", shard.0)),
    }
}

/// Repeats a step until the shard has taken it.
pub async fn take(cores: &Cores, shard: ShardId, step: impl Fn() -> Repair) -> Result<(), String> {
    let began = Instant::now();
    while !matches!(cores.ask_one(shard, Replicate::Repair(step())).await, Replicated::Store(_)) {
        if began.elapsed() > STEP_WAIT {
            return Err(format!("shard {} is too busy, or its disk is full", shard.0));
        }
        sleep(POLL_EVERY).await;
    }
    Ok(())
}

/// Runs work on a store on another thread.
pub async fn on_store<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, String> {
    blocking(|| work().map_err(|error| error.to_string())).await
}

/// Asks the shards for the damaged slots. Also returns the shards that have lost ranges.
pub async fn damaged(cores: &Cores) -> (TableSlots, Vec<ShardId>) {
    let (mut slots, mut shards) = (Vec::new(), Vec::new());
    let all = BTreeSet::from_iter(working(cores));
    for (shard, answer) in all.iter().zip(cores.ask_these(&all, |_| Replicate::Repair(Repair::Look)).await) {
        let Replicated::Store(state) = answer else { unreachable!("a shard answers what it is asked") };
        slots.extend(state.damaged.iter().map(|(table, slot, _)| (*table, *slot)));
        shards.extend((!state.files.lost().is_empty()).then_some(*shard));
    }
    (set::of(slots), shards)
}

/// Updates the damaged slots in the node's report. Returns the shards that have lost ranges.
pub async fn publish(cores: &Cores) -> Vec<ShardId> {
    let (slots, shards) = damaged(cores).await;
    let before = std::mem::replace(&mut cores.published.damage.lock().slots, slots.clone());
    let (new, whole) = (set::without(&slots, &before), set::without(&before, &slots));
    if set::count(&new) > 0 {
        tracing::error!(slots = set::shown_all(&new), "slots are damaged: some of their keys answer errors");
    }
    if set::count(&whole) > 0 {
        tracing::info!(slots = set::shown_all(&whole), "slots are no longer damaged");
    }
    shards
}
