//! What recovery reads from a shard's store, and writes to it.

use crate::shard::data::Data;
use crate::shard::flush_space::FlushSpace;
use crate::shard::hot::Hot;
use crate::shard::resident_limit::ResidentLimit;
use crate::shard::slot_table::SlotTable;
use haypile_base::invariant;
use haypile_base::limits::MemoryBudget;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_storage::store::effects::Operation;
use haypile_storage::store::{Ingested, Repairs, Store, StoreError, WriteError};
use rustc_hash::FxHashSet;
use std::sync::Arc;

pub(super) type ReplayError = Box<dyn std::error::Error + Send + Sync>;

/// The state of the shard as RocksDB's files have it.
pub(super) fn data_from_files(
    store: Store,
    slots: u16,
    parts: Vec<(ShardId, u64)>,
    budget: &MemoryBudget,
    flush_bytes: u64,
) -> Result<Data, StoreError> {
    let next = store.next_generation()?.max(store.beyond_files()?);
    let mut table = SlotTable::new(slots, next, 1);
    for entry in store.slot_entries()? {
        table.restore_entry(&entry, store.slot_counts(&entry)?);
    }
    let files_upto = store.persisted_lsn()?.unwrap_or(0);
    let mut data =
        Data::new(store, table, Hot::new(budget.per_shard(budget.hot_cache)), flush_bytes as usize);
    data.resident_limit = Some(ResidentLimit::new(budget));
    data.files_upto = files_upto;
    data.parts_applied = parts;
    Ok(data)
}

/// Flushes a memtable that the replay has filled. The caller has found space for it. `commit_record_floor` is as in
/// `SystemRows`.
pub(super) fn write_replayed(
    data: &mut Data,
    position: u64,
    commit_record_floor: u64,
    space: &FlushSpace,
) -> Result<(), ReplayError> {
    sometimes!(FlushInRecovery);
    let (upto, mut frozen) = data.freeze(position);
    frozen.own_rows.commit_record_floor(commit_record_floor);
    let job = data.store.flush_job(upto, Arc::new(frozen));
    let mut files = job.run().or_else(|error| match error {
        // Another shard has taken the space.
        WriteError::NoRoom => {
            space.release_reserve();
            job.run()
        }
        WriteError::Fault(_) => Err(error),
    })?;
    // If the store is repaired below, the job would keep the old RocksDB instance open.
    drop(job);
    Repairs::of(&data.store).note_needed_log(position);
    let name_tables = loop {
        files = match data.store.ingest_job(files, Vec::new()).run()? {
            Ingested::All { name_tables, .. } => break name_tables,
            Ingested::Later { files, .. } if files.have_met_damage() => files,
            Ingested::Later { .. } => return Err("no space left on the disk for what the log has".into()),
        };
        replace_damaged_files(data)?;
    };
    data.note_flushed(position, name_tables);
    Ok(())
}

/// Turns patches into effects. One whose base is damaged stays, and its key then counts as lost.
pub(super) fn resolve_patches(data: &mut Data, operations: &mut [Operation]) -> Result<(), ReplayError> {
    loop {
        match data.resolve_replayed(operations) {
            Err(error) if error.is_damage() => replace_damaged_files(data)?,
            resolved => return Ok(resolved?),
        }
    }
}

fn replace_damaged_files(data: &mut Data) -> Result<(), ReplayError> {
    let damaged = Repairs::of(&data.store).take_damaged()?;
    if damaged.is_empty() {
        return Err("RocksDB reports damage, but the store's files have none".into());
    }
    data.store = Repairs::of(&data.store).repair(damaged)?;
    Ok(())
}

/// Finds generations in the files that no slot uses: garbage that a crash or stop has left.
pub(super) fn find_garbage(data: &mut Data) -> Result<(), StoreError> {
    let known: FxHashSet<_> =
        data.slots.generations().into_iter().chain(data.slots.garbage().to_vec()).collect();
    let found = match data.store.reader().view().generations_except(|generation| known.contains(&generation))
    {
        // The file is about to be replaced. The garbage waits for the next start.
        Err(error) if error.is_damage() => return Ok(()),
        found => found?,
    };
    for generation in found {
        invariant!(
            generation < data.slots.next_generation(),
            "no slot will get {generation:?}, which has data"
        );
        data.slots.add_garbage(generation);
    }
    Ok(())
}
