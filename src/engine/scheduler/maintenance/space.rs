//! Reclaims disk space that is no longer used: the data of emptied slots is erased, and the ranges of deleted large
//! collections are compacted.

use crate::scheduler::context::Context;
use crate::scheduler::jobs::{Background, MaintenanceEvent};
use crate::shard::snapshot::OlderReaders;
use crate::shard::state::Shard;
use haypile_base::invariant;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{Compacted, Erased, Generation, StoreError};

/// Pause after some data of emptied slots could not be erased.
const ERASE_AGAIN_MS: u64 = 1000;

#[derive(Default)]
pub struct Space {
    erasing: bool,
    /// Generations that no slot uses, also according to the files, with the readers that may still read them.
    unused: Vec<(OlderReaders, Vec<Generation>)>,
    /// Generations that have no readers left.
    erasable: Vec<Generation>,
    next_erase_ms: u64,
}

impl Space {
    /// A job erases data: on a full disk it gets what space there is.
    pub fn is_erasing(&self) -> bool {
        self.erasing
    }

    /// Whether the files may have data of no slot: that of emptied ones, or of copies that are not complete. Its
    /// elements look like garbage, but a compaction for them would be wasted.
    pub(super) fn has_unused(&self, shard: &Shard) -> bool {
        let slots = &shard.data.slots;
        self.erasing || !self.erasable.is_empty() || !self.unused.is_empty() || !slots.reserved().is_empty()
    }

    /// Notes generations that no slot uses, even in the flushed slot table, so that no crash can bring them back.
    pub fn note_unused(&mut self, generations: Vec<Generation>, context: &mut Context) {
        if !generations.is_empty() {
            self.unused.push((context.readers.until_now(), generations));
        }
    }

    /// Has the pool erase generations that no slot uses and no reader may still read. `flushes` means that a flush is
    /// under way.
    pub fn erase(&mut self, shard: &Shard, flushes: bool, context: &mut Context) {
        for (_, unread) in self.unused.extract_if(.., |(readers, _)| readers.have_ended()) {
            self.erasable.extend(unread);
        }
        if self.erasing
            || shard.is_relocating
            || self.erasable.is_empty()
            || context.clock.monotonic_ms() < self.next_erase_ms
            || shard.lacks_flush_space() && flushes
        {
            return;
        }
        self.erasing = true;
        let generations = std::mem::take(&mut self.erasable);
        invariant!(
            shard.data.slots.generations().iter().all(|used| !generations.contains(used)),
            "no generation is erased that a slot has"
        );
        let job = shard.data.store.erase_job(generations.clone());
        let reserve = shard.lacks_flush_space().then(|| shard.flush_room.clone());
        context.jobs.maintenance(Background::Compaction, shard.id, move || {
            // Live data that shares a file with erased data has to be rewritten.
            if let Some(reserve) = reserve {
                reserve.release_reserve();
            }
            MaintenanceEvent::Erased(generations, job.run())
        });
    }

    pub fn erased(
        &mut self,
        shard: &mut Shard,
        generations: Vec<Generation>,
        result: Result<Erased, StoreError>,
        context: &Context,
    ) {
        self.erasing = false;
        match result {
            Ok(Erased::Done) => {}
            Ok(Erased::Later(left)) => {
                self.erasable.extend(left);
                self.next_erase_ms = context.clock.monotonic_ms() + ERASE_AGAIN_MS;
            }
            Err(error) => {
                tracing::error!(shard = shard.id.0, %error, "erasing flushed data failed");
                // The generations become garbage again, so that erasing is retried after the next flush.
                generations.into_iter().for_each(|of| shard.data.slots.add_garbage(of));
            }
        }
    }
}

/// Starts the compaction of a deleted collection, if one is due. `persisted`: files have the log up to here.
pub fn give_back(shard: &mut Shard, persisted: Lsn, context: &mut Context) {
    let data = &mut shard.data;
    let Some(dead) = data.garbage.next(persisted.0, context.clock.monotonic_ms()) else { return };
    let job = data.store.compact_job(dead);
    context
        .jobs
        .maintenance(Background::Compaction, shard.id, move || MaintenanceEvent::SpaceGivenBack(job.run()));
}

pub fn given_back(shard: &mut Shard, result: Result<Compacted, StoreError>, context: &Context) {
    let how = result
        .inspect_err(|error| {
            tracing::error!(shard = shard.id.0, %error, "giving back the space of a deleted key failed");
        })
        .ok();
    shard.data.garbage.ended(how, context.clock.monotonic_ms());
}
