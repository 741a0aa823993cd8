//! Background work on a shard's log: syncs, and the preparation and retirement of segments.

use crate::scheduler::context::Context;
use crate::scheduler::jobs::{Background, MaintenanceEvent};
use crate::shard::state::Shard;
use haypile_base::config::Fsync;
use haypile_base::error::Fault;
use haypile_base::metrics::latency::Event as Watched;
use haypile_storage::binlog::{LogError, ReserveDone, SyncDone};

/// A background fdatasync starts when the oldest unsynced frame is this old. Often, so that each finds little to
/// write and the log's own writes do not wait behind it.
const SYNC_EVERY_MS: u64 = 50;
/// The same under `appendfsync no`, where it only keeps the sync before a flush short.
const SYNC_RARELY_MS: u64 = 1000;
/// Pause after a log segment could not be prepared: each attempt fills the disk and frees it again.
const RESERVE_AGAIN_MS: u64 = 1000;

#[derive(Default)]
pub struct LogJobs {
    /// A job of this kind is under way.
    syncing: bool,
    reserving: bool,
    /// Frames of the log wait for space on the disk.
    held_up: bool,
    next_reserve_ms: u64,
}

impl LogJobs {
    pub fn is_idle(&self) -> bool {
        !self.syncing && !self.reserving
    }

    /// Starts a sync of the log when one is due. `at_once` means that a flush or another shard waits for it.
    pub fn sync(&mut self, shard: &mut Shard, at_once: bool, context: &mut Context) {
        if self.syncing {
            return;
        }
        let wait_ms = match shard.fsync() {
            _ if at_once => 0,
            Fsync::Always => 0,
            Fsync::Everysec => SYNC_EVERY_MS,
            Fsync::No => SYNC_RARELY_MS,
        };
        if shard.log.unsynced_since_ms().is_some_and(|since| context.clock.monotonic_ms() >= since + wait_ms)
            && let Some(job) = shard.log.sync_job()
        {
            self.syncing = true;
            shard.counters.syncs += 1;
            context.jobs.maintenance(Background::Sync, shard.id, move || MaintenanceEvent::Synced(job.run()));
        }
    }

    /// A sync has ended. Replies that waited for it leave at the end of the turn.
    pub fn synced(
        &mut self,
        shard: &mut Shard,
        result: Result<SyncDone, LogError>,
        context: &mut Context,
    ) -> Result<(), Fault> {
        let done = result.map_err(|error| Fault::new("syncing the log", error))?;
        self.syncing = false;
        shard.sync_times.note(done.took);
        context.events.note(Watched::LogSync, done.took.as_nanos() as u64, context.clock.now_ms());
        shard.log.synced(done);
        Ok(())
    }

    /// The disk had no space for frames of the log: writes are refused until it has.
    pub fn note_held_up(&mut self, shard: &mut Shard) {
        if self.held_up != shard.log.is_held_up() {
            self.held_up = shard.log.is_held_up();
            shard.set_log_full(self.held_up);
        }
    }

    /// Has the pool prepare the next log segments and retire old ones, if there is something to do.
    pub fn reserve(&mut self, shard: &mut Shard, context: &mut Context) {
        if !self.reserving
            && context.clock.monotonic_ms() >= self.next_reserve_ms
            && let Some(job) = shard.log.reserve_job()
        {
            self.reserving = true;
            context
                .jobs
                .maintenance(Background::Files, shard.id, move || MaintenanceEvent::Reserved(job.run()));
        }
    }

    pub fn reserved(&mut self, shard: &mut Shard, done: ReserveDone, context: &Context) {
        self.reserving = false;
        let done = shard.log.reserved(done);
        let lacks_space = done.is_err() && shard.log.lacks_spares();
        shard.set_log_full(lacks_space || self.held_up);
        if let Err(error) = done {
            let what =
                if lacks_space { "no space for the next log segment" } else { "old log files are left" };
            tracing::warn!(shard = shard.id.0, %error, "{what}");
            self.next_reserve_ms = context.clock.monotonic_ms() + RESERVE_AGAIN_MS;
        }
    }
}
