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
pub(crate) mod pacer;
pub mod reclaim;
mod recount;
pub mod space;
pub mod throttle;
mod write_rate;

use super::commit_records::CommitRecords;
use super::context::Context;
use crate::shard::state::{Shard, WriteKind};
use disk::DiskSpace;
use expiry::Expiry;
use flush::Flusher;
use haypile_base::buggify;
use haypile_base::error::Fault;
use haypile_base::invariant;
use haypile_base::limits::pacing::RESERVE_LASTS_MS;
use haypile_base::util::yielding;
use haypile_storage::binlog::Lsn;
use ingest::Ingest;
use log_jobs::LogJobs;
use pacer::Pacer;
use reclaim::{Reclaim, Scope};
use recount::Recount;
use space::Space;
use write_rate::{Backlog, WriteRate};

const PRESSURE_EVERY_MS: u64 = 100;
/// The backlog from which flushes and compactions no longer yield their CPU. For RocksDB's it is half of this.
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
    pub(crate) pacer: Pacer,
    write_rate: WriteRate,
    /// RocksDB's backlog, as last measured.
    level: f64,
    paced_ms: u64,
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
            pacer: Pacer::default(),
            write_rate: WriteRate::default(),
            level: 0.0,
            paced_ms: monotonic_ms,
            next_pressure_ms: monotonic_ms,
        }
    }

    /// The rate at which writes are admitted, per second; None: they are not slowed.
    pub fn paced_at(&self) -> Option<f64> {
        self.pacer.writes_per_second()
    }

    /// Whether every client may write now, as far as RocksDB's backlog is concerned.
    pub fn admits(&mut self) -> bool {
        !self.pacer.is_on()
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
        if monotonic_ms >= self.next_pressure_ms {
            self.next_pressure_ms = monotonic_ms + PRESSURE_EVERY_MS;
            self.disk.adapt(shard, &mut self.sealing, context)?;
            self.measure(shard, context.disk.backlog(), monotonic_ms)?;
            shard.data.share_cache_memory();
            self.space.erase(shard, !self.sealing.is_idle(), context);
            if !compacts && !shard.is_relocating {
                space::give_back(shard, self.sealing.persisted(), context);
                if !shard.data.garbage.is_running() && !self.space.is_erasing() {
                    let scope = if self.space.has_unused(shard) { Scope::Blobs } else { Scope::All };
                    self.reclaim.advance(shard, scope, &self.sealing, context);
                }
            }
        }
        self.disk.advance(shard, &self.sealing, context);
        self.pace(shard, context);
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

    /// Sets the rate of writes. Called at every tick, and when a flush has ended.
    pub(super) fn pace(&mut self, shard: &Shard, context: &Context) {
        let now_ms = context.clock.monotonic_ms();
        let backlog = Backlog {
            memtable_bytes: shard.data.memtable_bytes() as u64,
            flush_bytes: shard.data.flush_bytes as u64,
            flush: shard.data.hot.is_frozen().then(|| self.sealing.ended()),
            level: self.level,
            disk_bytes: context.disk.scarce_bytes(),
        };
        let grown_bytes = self.write_rate.grown_bytes(&backlog);
        let mut limit = self.write_rate.update(backlog, now_ms);
        match shard.may_write(WriteKind::Piece { deletes: false }) {
            true => self.pacer.refill_reserve(),
            false => limit = Some(0),
        }
        // What a full disk still accepts frees space.
        let limit = limit.filter(|_| !shard.is_full());
        let limit = limit.map(|rate| rate.max(pacer::reserve_bytes(shard) / RESERVE_LASTS_MS));
        self.pacer.pay(
            limit,
            grown_bytes,
            now_ms.saturating_sub(std::mem::replace(&mut self.paced_ms, now_ms)),
        );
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
        self.level = level;
        if (2.0 * level).max(fill).max(disk_backlog) >= HURRY_FROM || shard.is_full() {
            yielding::hurry();
        }
        if 2.0 * level >= HURRY_FROM {
            shard.data.store.note_backlog();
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
