//! A core's jobs for the thread pools and its disk ring: submitted at the end of a turn, their results taken at the start of one.
//!
//! A job owns what it needs, and never writes to a shard. Must not know what the jobs do, nor who takes their results.

use super::maintenance::due_keys::DueKey;
use super::messages::{Fetched, Message, MultiShardId, Requester, ScanRequest};
use super::scan::key_search::{Matching, ScanPage};
use super::tasks::cold_reads::{ColdReadResult, ReadTogether, TaskRead};
use super::tasks::pool_run::Outcome;
use crate::shard::flush_space::SpaceFound;
use haypile_base::slot::{CoreId, ShardId};
use haypile_io::runtime::disk_ring::{DiskRing, Read};
use haypile_io::runtime::pool::{self, PoolHandle};
use haypile_storage::binlog::{LogError, ReserveDone, SyncDone};
use haypile_storage::store::effects::BodyError;
use haypile_storage::store::{
    Compacted, CopiedFiles, Erased, Generation, Ingested, MemtableFiles, NotIngested, StoreError, WriteError,
};
use std::collections::VecDeque;
use std::sync::Arc;

pub type Job = pool::Job<JobResult>;

/// The result of a job, for the core that has submitted it.
pub enum JobResult {
    /// What the handlers of some tasks have missed.
    ColdRead(ReadTogether),
    /// What the disk ring was to read for one task.
    Found(ColdReadResult),
    Ran {
        task: usize,
        outcome: Box<Outcome>,
    },
    Fetched {
        gather: MultiShardId,
        shard: ShardId,
        result: Result<Fetched, StoreError>,
    },
    /// One piece of a SCAN.
    Scanned {
        from: Requester,
        ask: Arc<ScanRequest>,
        piece: ScanPage,
    },
    /// Names for the sweep with this number.
    Matching {
        sweep: u64,
        result: Result<Matching, StoreError>,
    },
    /// Nobody waits for it.
    Nothing,
    /// A message that the job has made for a core.
    Told {
        to: CoreId,
        message: Box<Message>,
    },
    Upkeep {
        shard: ShardId,
        event: MaintenanceEvent,
    },
}

/// The result of a job that belongs to the background work of a shard.
pub enum MaintenanceEvent {
    Synced(Result<SyncDone, LogError>),
    Reserved(ReserveDone),
    RoomLookedFor(SpaceFound),
    FilesWritten(Result<MemtableFiles, WriteError>),
    FilesTaken(Result<Ingested, StoreError>),
    /// Of copied slots, with the number of the job.
    FilesMade(u64, Result<CopiedFiles, NotIngested>),
    Erased(Vec<Generation>, Result<Erased, StoreError>),
    Due(Result<Vec<DueKey>, StoreError>),
    /// Whether a large record of this node's primary can be decoded.
    PrimaryRead(Result<(), BodyError>),
    SpaceGivenBack(Result<Compacted, StoreError>),
}

/// A core's handles to the pools of threads that may block.
pub struct CorePools {
    /// Cold reads and long commands.
    pub pool: PoolHandle<JobResult>,
    /// Cold reads of one key, as many as it has room for. None: there is no io_uring for it.
    pub disk_ring: Option<DiskRing<TaskRead>>,
    /// By `Background`.
    pub background: [PoolHandle<JobResult>; Background::ALL.len()],
}

/// Background work, by what it waits for. Each kind has threads of its own, so that nothing which writes soon need
/// stands behind something long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Background {
    /// Log syncs: replies wait for them.
    Sync,
    /// Memtables and copied slots on their way into files.
    Seal,
    /// Log segments, and small files.
    Files,
    /// Compactions that give space back. They may take minutes.
    Compaction,
}

impl Background {
    pub const ALL: [Background; 4] =
        [Background::Sync, Background::Seal, Background::Files, Background::Compaction];
}

/// The jobs of one core, gathered during a turn.
pub struct Jobs {
    pools: CorePools,
    short: VecDeque<Job>,
    reads: VecDeque<Job>,
    /// Commands for which no short job waits.
    long: VecDeque<Job>,
    /// By `Background`.
    background: [VecDeque<Job>; Background::ALL.len()],
}

impl Jobs {
    pub fn new(pools: CorePools) -> Jobs {
        let (short, reads, long, background) = Default::default();
        Jobs { pools, short, reads, long, background }
    }

    /// Runs a job on the pool, at the end of the turn. `long`: no short job is to wait for it.
    pub fn run(&mut self, long: bool, job: impl FnOnce() -> JobResult + Send + 'static) {
        let jobs = if long { &mut self.long } else { &mut self.short };
        jobs.push_back(Box::new(job));
    }

    /// As `run`, for a read of many keys: there are few, and otherwise they would wait behind a flood of cold reads.
    pub fn read(&mut self, long: bool, job: impl FnOnce() -> JobResult + Send + 'static) {
        let reads = if long { &mut self.long } else { &mut self.reads };
        reads.push_back(Box::new(job));
    }

    /// The core's disk ring, if it has room for one more read.
    pub fn disk_ring(&mut self) -> Option<&mut DiskRing<TaskRead>> {
        self.pools.disk_ring.as_mut().filter(|ring| ring.has_capacity())
    }

    /// Runs a job of a shard's background work.
    pub fn maintenance(
        &mut self,
        kind: Background,
        shard: ShardId,
        job: impl FnOnce() -> MaintenanceEvent + Send + 'static,
    ) {
        self.background(kind, move || JobResult::Upkeep { shard, event: job() });
    }

    pub fn background(&mut self, kind: Background, job: impl FnOnce() -> JobResult + Send + 'static) {
        self.background[kind as usize].push_back(Box::new(job));
    }

    /// Somebody waits for jobs that the pools do not have yet.
    pub fn has_waiting(&self) -> bool {
        !self.short.is_empty() || !self.reads.is_empty()
    }

    /// A pool has results that were not taken yet.
    pub fn has_results(&self) -> bool {
        let CorePools { pool, disk_ring, background } = &self.pools;
        pool.waiting()
            || disk_ring.iter().any(DiskRing::waiting)
            || background.iter().any(PoolHandle::waiting)
    }

    /// Takes what the pools have finished.
    pub fn take_results(&mut self) -> Vec<JobResult> {
        let mut done = Vec::new();
        let CorePools { pool, disk_ring, background } = &mut self.pools;
        for outcome in disk_ring.iter_mut().flat_map(DiskRing::completed) {
            match outcome {
                Ok(found) => done.push(JobResult::Found(found)),
                Err(read) => self.short.push_back(Box::new(move || JobResult::Found(read.run()))),
            }
        }
        for pool in [pool].into_iter().chain(background) {
            pool.completed(|result| done.push(result));
        }
        done
    }

    /// Hands the jobs of a turn to the pools, all of one kind together.
    pub fn submit(&mut self) {
        let CorePools { pool, disk_ring, background } = &mut self.pools;
        disk_ring.iter().for_each(DiskRing::submit);
        pool.submit(false, &mut self.reads);
        pool.submit(true, &mut self.long);
        pool.submit(false, &mut self.short);
        for (pool, jobs) in background.iter_mut().zip(&mut self.background) {
            pool.submit(false, jobs);
        }
    }
}
