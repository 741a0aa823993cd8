//! Starts the threads that may block, and gives each core its share of them: see `CorePools` in the crate `engine`.
//!
//! Must not know which jobs they run.

use super::backend;
use super::cpu_plan::CpuPlan;
use haypile_base::config::{Config, DirectReads, memory_bytes};
use haypile_base::error::Fault;
use haypile_base::limits::cores::SYNC_THREADS_MAX;
use haypile_base::limits::{self, BACKGROUND_JOBS_PER_CORE_MAX};
use haypile_base::util::fast_paths::FastPath;
use haypile_engine::scheduler::jobs::{Background, CorePools, JobResult};
use haypile_io::runtime::disk_ring::{Bypass, DiskRing};
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::pool::Pool;
use haypile_io::runtime::ring::Backend;

pub struct Pools {
    cold: Pool<JobResult>,
    /// By `Background`.
    background: [Pool<JobResult>; Background::ALL.len()],
    backend: Backend,
    bypass: Bypass,
}

impl Pools {
    pub fn start(config: &Config, shards: u16, cpus: &CpuPlan) -> Result<Pools, Fault> {
        let failed = |error| Fault::new("starting the blocking pool", error);
        let cores = cpus.cores.len();
        let queue = cores * limits::COLD_IN_FLIGHT_PER_CORE_MAX;
        // One thread stays free for short jobs, however many long ones come.
        let threads = usize::from(config.cold_threads).max(2);
        let beside = || Some(cpus.background.clone());
        let jobs = cores * BACKGROUND_JOBS_PER_CORE_MAX;
        let background = |kind| {
            let (name, threads, cpus, nice) = match kind {
                // A thread for each log, or a write would wait for the syncs of all other shards.
                Background::Sync => ("flush", SYNC_THREADS_MAX.min(shards.into()), beside(), 0),
                // These threads may run on any CPU, because there may be many of them and few CPUs beside those of the
                // cores. There is one more than there are cores, since they often wait for the disk.
                Background::Seal => ("seal", cores + 1, Some(cpus.allowed.clone()), limits::FLUSH_NICE),
                Background::Files => ("files", cores, beside(), 0),
                Background::Compaction => ("compact", cpus.compaction_threads(), beside(), 0),
                Background::Transactions if config.cluster.is_empty() => ("transactions", 1, beside(), 0),
                Background::Transactions => ("transactions", limits::distributed::THREADS, beside(), 0),
            };
            Pool::start(name, threads, jobs, cpus, nice).map_err(failed)
        };
        let [sync, flush, files, compaction, transactions] = Background::ALL.map(background);
        Ok(Pools {
            cold: Pool::start("cold", threads, queue, beside(), 0).map_err(failed)?,
            background: [sync?, flush?, files?, compaction?, transactions?],
            backend: backend::chosen(config),
            bypass: bypass(config),
        })
    }

    /// The pools for the core that `bell` wakes. Call it after all cores have created their rings, which take
    /// precedence where locked memory is scarce.
    pub fn of_core(&mut self, core: usize, bell: &Doorbell) -> CorePools {
        // Without glibc, RocksDB's reads cannot be kept from blocking the core.
        let disk_ring = (self.backend == Backend::Uring && cfg!(target_env = "gnu"))
            .then(|| DiskRing::start(format!("disk-{core}"), bell.clone(), self.bypass));
        let disk_ring = disk_ring.transpose().unwrap_or_else(|error| {
            tracing::warn!(core, %error, "no io_uring for reads from disk: they take more CPU on the pool");
            None
        });
        CorePools {
            pool: self.cold.handle(bell.clone(), limits::COLD_IN_FLIGHT_PER_CORE_MAX),
            disk_ring,
            background: self
                .background
                .each_mut()
                .map(|of| of.handle(bell.clone(), BACKGROUND_JOBS_PER_CORE_MAX)),
        }
    }

    pub fn join(self) {
        [self.cold].into_iter().chain(self.background).for_each(Pool::join);
    }
}

/// Of each core's disk ring.
fn bypass(config: &Config) -> Bypass {
    let kernel_cache_bytes = memory_bytes().saturating_sub(config.memory_budget);
    match config.direct_reads {
        _ if !FastPath::DirectReads.is_on() => Bypass::Never,
        DirectReads::Auto => Bypass::After(kernel_cache_bytes / u64::from(config.cores)),
        DirectReads::Yes => Bypass::Always,
        DirectReads::No => Bypass::Never,
    }
}
