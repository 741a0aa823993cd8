//! Gives back disk space that nothing uses any more: the data of flushed slots is erased, and the ranges of large
//! collections that are gone are compacted.
//!
//! Must not know why data is gone.

use crate::scheduler::context::Context;
use crate::scheduler::jobs::{Background, MaintenanceEvent};
use crate::shard::snapshot::OlderReaders;
use crate::shard::state::Shard;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{Compacted, Erased, Generation, StoreError};

/// Pause after not all flushed data could be erased.
const ERASE_AGAIN_MS: u64 = 1000;

#[derive(Default)]
pub struct Space {
    erasing: bool,
    /// Incarnations that no slot uses, as the files say too, and who may still read them.
    unused: Vec<(OlderReaders, Vec<Generation>)>,
    /// Nobody reads these any more.
    erasable: Vec<Generation>,
    next_erase_ms: u64,
}

impl Space {
    /// A job erases data: on a full disk it gets what room there is.
    pub fn is_erasing(&self) -> bool {
        self.erasing
    }

    /// Files say that no slot uses these incarnations.
    pub fn note_unused(&mut self, incarnations: Vec<Generation>, context: &mut Context) {
        if !incarnations.is_empty() {
            self.unused.push((context.readers.until_now(), incarnations));
        }
    }

    /// Has the pool erase incarnations that no slot uses, unless somebody may still read them. `seals`: a memtable is on
    /// its way into files.
    pub fn erase(&mut self, shard: &Shard, seals: bool, context: &mut Context) {
        for (_, unread) in self.unused.extract_if(.., |(readers, _)| readers.have_ended()) {
            self.erasable.extend(unread);
        }
        if self.erasing
            || self.erasable.is_empty()
            || context.clock.monotonic_ms() < self.next_erase_ms
            || shard.lacks_flush_space() && seals
        {
            return;
        }
        self.erasing = true;
        let incarnations = std::mem::take(&mut self.erasable);
        let job = shard.data.store.erase_job(incarnations.clone());
        let reserve = shard.lacks_flush_space().then(|| shard.flush_room.clone());
        context.jobs.maintenance(Background::Compaction, shard.id, move || {
            // What shares a file with flushed data is written anew.
            if let Some(reserve) = reserve {
                reserve.release_reserve();
            }
            MaintenanceEvent::Erased(incarnations, job.run())
        });
    }

    pub fn erased(
        &mut self,
        shard: &mut Shard,
        incarnations: Vec<Generation>,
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
                // It is tried again after the next seal.
                incarnations.into_iter().for_each(|of| shard.data.slots.add_garbage(of));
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
