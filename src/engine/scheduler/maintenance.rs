//! The maintenance of one shard: log syncs and segments, memtable flushes, reclaiming space, expiry, and the
//! bounds on the disk.
//!
//! Each of these has its own file and state. This file has what they share: RocksDB's backlog, and the order in which
//! they run. The core takes only small steps; anything that may wait for the disk is a job on a pool.

pub mod disk;
pub mod due_keys;
pub mod expiry;
pub mod flush;
pub mod ingest;
pub mod log_jobs;
pub mod reclaim;
mod recount;
pub mod space;
pub mod throttle;

use super::commit_records::CommitRecords;
use super::context::Context;
use crate::shard::state::Shard;
use disk::DiskSpace;
use expiry::Expiry;
use flush::Flusher;
use haypile_base::buggify;
use haypile_base::error::Fault;
use haypile_base::invariant;
use haypile_base::util::yielding;
use haypile_storage::binlog::Lsn;
use ingest::Ingest;
use log_jobs::LogJobs;
use reclaim::Reclaim;
use recount::Recount;
use space::Space;
use throttle::Throttle;

const PRESSURE_EVERY_MS: u64 = 100;
/// The backlog from which flushes and compactions no longer yield their CPU: well before writes are throttled.
const HURRY_FROM: f64 = 0.3;

/// The maintenance state of one shard. All its times are from the monotonic clock.
pub struct Maintenance {
    pub wholes: CommitRecords,
    pub log: LogJobs,
    pub sealing: Flusher,
    pub space: Space,
    pub(crate) reclaim: Reclaim,
    pub(crate) recount: Recount,
    pub expiry: Expiry,
    pub disk: DiskSpace,
    throttle: Throttle,
    last_tick_ms: u64,
    next_pressure_ms: u64,
}

impl Maintenance {
    /// `flush_bytes` is the size at which a memtable is flushed. `persisted` is how far the log is flushed. `replay_ms`
    /// is how long recovery may take to replay the log.
    pub fn new(
        commit_records: CommitRecords,
        flush_bytes: u64,
        replay_ms: u64,
        persisted: Lsn,
        monotonic_ms: u64,
    ) -> Maintenance {
        Maintenance {
            wholes: commit_records,
            log: LogJobs::default(),
            sealing: Flusher::new(flush_bytes, replay_ms, persisted),
            space: Space::default(),
            reclaim: Reclaim::default(),
            recount: Recount::default(),
            expiry: Expiry::new(monotonic_ms),
            disk: DiskSpace::default(),
            throttle: Throttle::new(monotonic_ms),
            last_tick_ms: monotonic_ms,
            next_pressure_ms: monotonic_ms,
        }
    }

    /// The rate at which writes are admitted, per second; None: they are not slowed.
    pub fn paced_at(&self) -> Option<f64> {
        self.throttle.rate()
    }

    /// Whether one more write may run now, as far as RocksDB's backlog is concerned.
    pub fn admits(&mut self) -> bool {
        self.throttle.admits()
    }

    pub fn is_idle(&self) -> bool {
        self.sealing.is_idle() && self.log.is_idle() && !self.space.is_erasing()
    }

    /// Whether a job compacts garbage.
    pub(crate) fn is_compacting(&self, shard: &Shard) -> bool {
        shard.data.garbage.is_running() || self.reclaim.is_compacting()
    }

    /// Does what is due by time alone. `compacts`: garbage of a shard of this core is being compacted. One at a time,
    /// whatever the number of shards, because it takes a thread of the pool for as long as RocksDB needs.
    pub fn tick(&mut self, shard: &mut Shard, compacts: bool, context: &mut Context) -> Result<(), Fault> {
        let monotonic_ms = context.clock.monotonic_ms();
        self.throttle.refill(monotonic_ms.saturating_sub(self.last_tick_ms));
        self.last_tick_ms = monotonic_ms;
        if monotonic_ms >= self.next_pressure_ms {
            self.next_pressure_ms = monotonic_ms + PRESSURE_EVERY_MS;
            self.disk.adapt(shard, &mut self.sealing, context)?;
            self.measure(shard, context.disk.backlog(), monotonic_ms)?;
            shard.data.share_cache_memory();
            self.space.erase(shard, !self.sealing.is_idle(), context);
            if !compacts && !shard.is_relocating {
                space::give_back(shard, self.sealing.persisted(), context);
                if !shard.data.garbage.is_running() && !self.space.has_unused(shard) {
                    self.reclaim.advance(shard, &self.sealing, context);
                }
            }
        }
        self.disk.advance(shard, &self.sealing, context);
        self.expiry.tick(shard, context);
        self.recount.advance(shard, context);
        invariant!(
            self.wholes.floor().is_none_or(|oldest| oldest >= shard.log.first_kept()),
            "no retired segment has a commit record that a participant may still need"
        );
        self.log.note_held_up(shard);
        self.log.reserve(shard, context);
        Ok(())
    }

    /// Asks RocksDB for its backlog and its memtables, and acts on that. `disk_backlog` is from `DiskBound::backlog`.
    fn measure(&mut self, shard: &mut Shard, disk_backlog: f64, monotonic_ms: u64) -> Result<(), Fault> {
        let pressure = shard.data.store.pressure();
        let level = pressure.map_err(|error| Fault::new("asking RocksDB how it is", error))?.level();
        // The current memtable must not be full before the older one is in files.
        if (shard.data.fill() > 0.5 || buggify!(ForgetFlushed)) && !shard.data.hot.is_frozen() {
            shard.data.forget_flushed();
            shard.data.hot.forget_name_tables();
        }
        let fill = ((shard.data.fill() - 0.4) / 0.6).max(0.0);
        let backlog = level.max(fill).max(disk_backlog);
        self.throttle.measure(backlog, monotonic_ms);
        if backlog >= HURRY_FROM {
            yielding::hurry();
        }
        self.sealing.check_triggers(shard, &self.wholes, level, monotonic_ms);
        Ok(())
    }

    /// After the shard's commit: advances its flush, and starts a sync of its log when one is due.
    pub fn after_commit(&mut self, shard: &mut Shard, ingest: &mut Ingest, context: &mut Context) {
        let erasing = self.space.is_erasing();
        self.sealing.advance(shard, ingest, &self.wholes, erasing, context);
        let at_once = self.sealing.wants_sync() || shard.stable.is_wanted();
        self.log.sync(shard, at_once, context);
    }
}
