//! A core's jobs for the thread pools and its disk ring. They are submitted at the end of a turn, and their results are
//! taken at the start of a later one.
//!
//! A job owns what it needs, and never writes to a shard. This module knows neither what the jobs do nor where their
//! results go.

use super::maintenance::disk::measure::Measured;
use super::maintenance::due_keys::DueKey;
use super::messages::{Fetched, Message, MultiShardId, Requester, ScanRequest};
use super::scan::key_search::{Matching, ScanPage};
use super::tasks::cold_reads::{ColdReadResult, ReadTogether, TaskRead};
use super::tasks::pool_run::Outcome;
use crate::shard::flush_space::SpaceFound;
use crate::shard::slot_count::Corrected;
use haypile_base::slot::{CoreId, ShardId};
use haypile_io::runtime::disk_ring::{DiskRing, Read};
use haypile_io::runtime::pool::{self, PoolHandle};
use haypile_storage::binlog::{LogError, ReserveDone, SyncDone};
use haypile_storage::store::effects::BodyError;
use haypile_storage::store::{
    Compacted, CopiedFiles, DeadElements, Erased, Generation, Ingested, MemtableFiles, NotIngested, Sample,
    StoreError, Survey, WriteError,
};
use std::collections::VecDeque;
use std::sync::Arc;

pub type Job = pool::Job<JobResult>;

/// The result of a job, for the core that has submitted it.
pub enum JobResult {
    /// The cold reads of some tasks, done on the pool.
    ColdRead(ReadTogether),
    /// The cold read of one task that was given to the disk ring.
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
    /// One page of a SCAN.
    Scanned {
        from: Requester,
        ask: Arc<ScanRequest>,
        piece: ScanPage,
    },
    /// The keys that were found for the PKPATTERNMATCHDEL with this number.
    Matching {
        sweep: u64,
        result: Result<Matching, StoreError>,
    },
    /// The job has no result.
    Nothing,
    /// A response that the job has made for a core.
    Told {
        to: CoreId,
        message: Box<Message>,
    },
    Upkeep {
        shard: ShardId,
        event: MaintenanceEvent,
    },
}

/// The result of a job that belongs to the maintenance of a shard.
pub enum MaintenanceEvent {
    Synced(Result<SyncDone, LogError>),
    Reserved(ReserveDone),
    RoomLookedFor(SpaceFound),
    FilesWritten(Result<MemtableFiles, WriteError>),
    FilesTaken(Result<Ingested, StoreError>),
    /// The SST files of copied slots, with the number of the job.
    FilesMade(u64, Result<CopiedFiles, NotIngested>),
    Erased(Vec<Generation>, Result<Erased, StoreError>),
    Due(Result<Vec<DueKey>, StoreError>),
    /// Whether a large record of this node's primary can be decoded.
    PrimaryRead(Result<(), BodyError>),
    /// Internal: values that the patches of this node's primary change, with their hashes.
    #[doc(hidden)]
    BasesRead(Result<Vec<(u64, bytes::Bytes)>, StoreError>),
    SpaceGivenBack(Result<Compacted, StoreError>),
    Measured(Result<Box<Measured>, StoreError>),
    /// Candidates for eviction.
    Sampled(Result<Sample, StoreError>),
    RangeCompacted {
        is_done: bool,
    },
    Surveyed(Result<Surveyed, StoreError>),
    PartCompacted,
    /// Corrections to the estimated numbers of keys: see `maintenance/recount.rs`.
    Corrected(Result<Corrected, StoreError>),
}

/// The garbage in a shard's files.
pub struct Surveyed {
    pub(super) families: Vec<Survey>,
    /// The deleted values from `Garbage::take_unmeasured` that are large enough for a compaction of their own.
    pub(super) large: Vec<DeadElements>,
}

/// A core's handles to the pools of threads that may block.
pub struct CorePools {
    /// Cold reads and long commands.
    pub pool: PoolHandle<JobResult>,
    /// Cold reads, up to its capacity. None if there is no io_uring for it.
    pub disk_ring: Option<DiskRing<TaskRead>>,
    /// By `Background`.
    pub background: [PoolHandle<JobResult>; Background::ALL.len()],
}

/// The kinds of background work. Each kind has its own threads, so that a job which writes will soon depend on never
/// queues behind a long one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Background {
    /// Log syncs: replies wait for them.
    Sync,
    /// Flushes of memtables, and the SST files of copied slots.
    Seal,
    /// Log segments, and small files.
    Files,
    /// Compactions that give space back. They may take minutes.
    Compaction,
    /// Distributed transactions that wait for reads from other nodes. Those reads need the cold pool there.
    Transactions,
}

impl Background {
    pub const ALL: [Background; 5] = [
        Background::Sync,
        Background::Seal,
        Background::Files,
        Background::Compaction,
        Background::Transactions,
    ];
}

/// The jobs of one core, collected during a turn.
pub struct Jobs {
    pools: CorePools,
    short: VecDeque<Job>,
    reads: VecDeque<Job>,
    /// Long commands, which must not delay short jobs.
    long: VecDeque<Job>,
    /// By `Background`.
    background: [VecDeque<Job>; Background::ALL.len()],
}

impl Jobs {
    pub fn new(pools: CorePools) -> Jobs {
        let (short, reads, long, background) = Default::default();
        Jobs { pools, short, reads, long, background }
    }

    /// Runs a job on the pool at the end of the turn. `long` means that short jobs must not wait for it.
    pub fn run(&mut self, long: bool, job: impl FnOnce() -> JobResult + Send + 'static) {
        let jobs = if long { &mut self.long } else { &mut self.short };
        jobs.push_back(Box::new(job));
    }

    /// Like `run`, for a read of many keys. Such reads are few, and would otherwise wait behind a flood of cold reads.
    pub fn read(&mut self, long: bool, job: impl FnOnce() -> JobResult + Send + 'static) {
        let reads = if long { &mut self.long } else { &mut self.reads };
        reads.push_back(Box::new(job));
    }

    /// Adds a thread to each pool when a shard's disk has failed. If the disk hangs, the shard's jobs never give their
    /// threads back.
    pub(super) fn replace_threads(&self) {
        let mut pools = self.pools.background.iter().chain([&self.pools.pool]);
        if let Err(error) = pools.try_for_each(PoolHandle::add_thread) {
            tracing::warn!(%error, "no new threads: a disk that hangs may hold up the others");
        }
    }

    /// The core's disk ring, if it has capacity for one more read.
    pub fn disk_ring(&mut self) -> Option<&mut DiskRing<TaskRead>> {
        self.pools.disk_ring.as_mut().filter(|ring| ring.has_capacity())
    }

    /// Runs a maintenance job of a shard.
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

    /// Whether commands wait for jobs that are not submitted yet.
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
