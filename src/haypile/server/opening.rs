//! Opens what a node keeps on disk at its start: the data directory, its other disks, and the shards.

use super::cpu_plan::CpuPlan;
use super::datadir::{DataDir, Wanted, existing_identity};
use super::open_files::Descriptors;
use super::{Purpose, damaged_logs, damaged_stores, placing};
use haypile_base::config::Config;
use haypile_base::error::Fault;
use haypile_base::limits::{self, MemoryBudget};
use haypile_base::paging;
use haypile_base::patching;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_engine::scheduler::recovery::{self, Opening, ShardPlan};
use haypile_io::runtime::executor;
use haypile_io::runtime::priority::give_way;
use haypile_storage::binlog::RealDisk;
use haypile_storage::checkpoint;
use haypile_storage::store::SharedMemory;
use std::sync::Arc;
use std::thread;

/// A new node with several disks has at least so many shards for each, so that disks can be added while it runs.
const SHARDS_PER_DISK: usize = 2;

/// Fits the number of cores to the shards of the data directory, if there is one. `open_data` reports what is wrong with it.
pub fn fit_cores(config: &mut Config) -> Result<(), String> {
    config.fit_cores_to(existing_identity(&config.data_dir).map_or(0, |identity| identity.shards))
}

pub fn open_data(config: &Config, cores: u16) -> Result<DataDir, Fault> {
    let mut data = DataDir::open_on(&config.data_dir, wanted(config, cores), &config.data_dirs.0)?;
    placing::place_if_new(&mut data, cores, !config.cluster.is_empty())?;
    allow_encodings(config, &data)?;
    for place in data.disks.places() {
        if let Err(error) = checkpoint::tidy(&place) {
            tracing::warn!(dir = %place.display(), %error, "the rest of a backup cannot be removed");
        }
    }
    Ok(data)
}

/// A new directory gets the files that allow pages and patches.
fn allow_encodings(config: &Config, data: &DataDir) -> Result<(), Fault> {
    let is_new = data.is_new()?;
    let has = |name| {
        let file = data.path.join(name);
        let written = if is_new { atomic_file::replace(&file, &[]) } else { Ok(()) };
        written
            .and_then(|()| file.try_exists())
            .map_err(|error| Fault::new(file.display().to_string(), error))
    };
    let has_file = has(patching::FILE)?;
    patching::with_conditions(|of| (of.setting, of.has_file) = (config.binlog_patches, has_file));
    let has_file = has(paging::FILE)?;
    paging::with_conditions(|of| {
        (of.setting, of.has_file, of.cluster_agrees) =
            (config.sorted_set_pages, has_file, config.cluster.is_empty());
    });
    Ok(())
}

fn wanted(config: &Config, cores: u16) -> Wanted {
    let shards = (config.shards > 0).then_some(config.shards);
    let shards_if_new = match config.data_dirs.0.len() {
        0 | 1 => cores,
        disks => {
            (SHARDS_PER_DISK * disks).next_multiple_of(cores.into()).min(limits::SHARDS_MAX as usize) as u16
        }
    };
    Wanted { shards, shards_if_new, hash: config.slots() }
}

/// Opens RocksDB for every shard, and examines all logs together. The shards are replayed on their cores.
pub(super) fn open_shards(
    (config, purpose): (&Config, Purpose),
    data: &DataDir,
    budget: &MemoryBudget,
    (cpus, descriptors): (&CpuPlan, Descriptors),
) -> Result<(SharedMemory, Vec<ShardPlan>), Fault> {
    let memory = shared_memory(budget.block_cache as usize, cpus)?
        .with_open_files(descriptors.of_each_shard(data.identity.shards));
    let opening = Opening {
        disk: Arc::new(RealDisk),
        ledger: budget,
        memory: &memory,
        config,
        placement: &data.placement,
    };
    let open = |shard: ShardId| recovery::open_copy(&opening, shard, data.shard(shard.0)).map(drop);
    let replace_stores = || damaged_stores::replace((config, purpose), data, open);
    let lacks_current = damaged_stores::prepare(data)?;
    damaged_logs::finish_replacing(data)?;
    if lacks_current {
        replace_stores()?;
    }
    damaged_stores::replace_torn((config, purpose), data)?;
    let recover = || recovery::recover_disks(&opening, &data.disks);
    let plans = recover().or_else(|fault| {
        let has_replaced = replace_stores()? | damaged_logs::replace(config, data)?;
        if has_replaced { recover() } else { Err(fault) }
    })?;
    Ok((memory, plans))
}

/// RocksDB's threads inherit the niceness and the CPUs of the thread that starts them.
fn shared_memory(block_cache_bytes: usize, cpus: &CpuPlan) -> Result<SharedMemory, Fault> {
    let prepare = || {
        give_way(limits::COMPACTION_NICE);
        let memory = SharedMemory::new(block_cache_bytes, cpus.compaction_threads());
        let memory = memory.map_err(|error| error.to_string())?;
        executor::release_thread()
            .and_then(|()| memory.with_threads_for_backlog(cpus.compaction_threads_max()))
            .map_err(|error| error.to_string())
    };
    let prepared = thread::scope(|scope| scope.spawn(prepare).join());
    prepared.unwrap_or_else(|_| Err("panicked".into())).map_err(|why| Fault::new("preparing RocksDB", why))
}
