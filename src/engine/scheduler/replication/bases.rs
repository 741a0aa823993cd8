//! Reads the bases that the patches of a primary need, so that the core never waits for the disk.
//!
//! When a record lacks one, the pool reads it together with those of the records behind it. These may be stale by the
//! time they are used, but a patch accepts nothing but its own base.

use crate::scheduler::context::Context;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::scheduler::messages::ShardBatch;
use crate::shard::patches::Place;
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::error::Fault;
use haypile_base::limits::patches::{
    BASES_AHEAD_MAX, BASES_PER_JOB, BASES_RETRY_PAUSE, BASES_TRIES, BASES_TRIES_IN_TRANSACTION,
};
use haypile_base::sometimes;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{BodyError, Operation, has_patches, resolve_patches};
use haypile_storage::store::tx::Effect;
use haypile_storage::store::{Lost, StoreError, patch};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::convert::Infallible;

#[derive(Default)]
pub(crate) struct Bases {
    /// By their hashes.
    read: FxHashMap<u64, Bytes>,
    /// The record of which `read` has all bases that exist, as long as the lost ranges are these.
    read_for: Option<(Touch, Lost)>,
    jobs: usize,
    /// How often in a row the bases of a record could not be read.
    failures: u32,
}

/// What has become of the patches of a record.
pub(super) enum Resolved {
    /// The record has none.
    Plain,
    All(Vec<Operation>),
    /// Some are left, because the shard has lost their bases or has other values.
    Partly(Vec<Operation>),
    /// Some are left, because their bases cannot be read. The caller may give up, or try again.
    Unreadable(Vec<Operation>),
    Waits,
}

impl Bases {
    /// Applies the patches of the first batch, which is the shard's next.
    pub(super) fn resolve(
        &mut self,
        batches: &VecDeque<ShardBatch>,
        shard: &mut Shard,
        context: &mut Context,
    ) -> Result<Resolved, BodyError> {
        let Some(batch) = batches.front().filter(|batch| has_patches(&batch.body)) else {
            return Ok(Resolved::Plain);
        };
        if self.jobs > 0 {
            return Ok(Resolved::Waits);
        }
        let mut operations = shard.decode_replicated(&batch.body)?;
        let (mut lacking, mut found) = (Vec::new(), SmallVec::<[_; 4]>::new());
        let stored = |effect: &Effect| {
            let hash = patch::value(effect).and_then(patch::base_hash);
            let base = shard.data.base(effect).unwrap_or_else(|place| {
                let read = hash.and_then(|hash| self.read.get(&hash).cloned());
                lacking.extend(read.is_none().then_some(place));
                read
            });
            found.extend(hash.zip(base.clone()));
            Ok::<_, Infallible>(base)
        };
        let Ok(is_whole) = resolve_patches(&mut operations, stored);
        if is_whole {
            self.failures = 0;
            return Ok(Resolved::All(operations));
        }
        let read_for = batch.touches.first().map(|touch| (*touch, shard.data.store.lost()));
        if lacking.is_empty() || self.read_for == read_for {
            self.failures = 0;
            return Ok(Resolved::Partly(operations));
        }
        // After a failure, the bases of later records must not hold up this one.
        let ahead = if self.failures == 0 { 4 * BASES_AHEAD_MAX } else { 0 };
        for later in batches.iter().skip(1).take(ahead).filter(|later| has_patches(&later.body)) {
            // A record that cannot be decoded is refused when its turn comes.
            for operation in shard.decode_replicated(&later.body).unwrap_or_default() {
                if let Operation::Patch(effect) = operation
                    && lacking.len() < BASES_AHEAD_MAX
                {
                    lacking.extend(shard.data.base(&effect).err());
                }
            }
        }
        sometimes!(PatchAwaitsBase);
        // Those that are at hand now may leave the caches meanwhile.
        (self.read, self.read_for) = (found.into_iter().collect(), read_for);
        self.start_jobs(lacking, shard, context);
        Ok(if self.failures < BASES_TRIES { Resolved::Waits } else { Resolved::Unreadable(operations) })
    }

    fn start_jobs(&mut self, mut places: Vec<Place>, shard: &Shard, context: &mut Context) {
        let (id, pauses) = (shard.id, self.failures > 0);
        while !places.is_empty() {
            let (some, reader) =
                (places.split_off(places.len().saturating_sub(BASES_PER_JOB)), shard.data.store.reader());
            self.jobs += 1;
            context.jobs.read(false, move || {
                if pauses {
                    std::thread::sleep(BASES_RETRY_PAUSE);
                }
                let read = some.iter().filter_map(|place| place.read(&reader.view()).transpose());
                let read = read.map(|base| base.map(|base| (patch::hash(&base), base))).collect();
                JobResult::Upkeep { shard: id, event: MaintenanceEvent::BasesRead(read) }
            });
        }
    }

    /// After an error the record asks again. A damaged file is replaced meanwhile, and its keys then count as lost.
    ///
    /// # Errors
    /// A record that cannot be given up has waited as long as a flush would, so the disk has failed.
    pub fn note_read(&mut self, read: Result<Vec<(u64, Bytes)>, StoreError>) -> Result<(), Fault> {
        self.jobs -= 1;
        match read {
            Ok(bases) => self.read.extend(bases),
            Err(error) if self.failures >= BASES_TRIES_IN_TRANSACTION => {
                return Err(Fault::new("reading a value that the primary has changed", error));
            }
            Err(error) => {
                if self.failures == 0 {
                    tracing::warn!(%error, "a record of the primary waits, because the value that it changes cannot be read");
                }
                self.failures += u32::from(self.read_for.take().is_some());
            }
        }
        Ok(())
    }

    /// The record is dropped, and its failures do not count for the next.
    pub(super) fn give_up(&mut self) {
        self.failures = 0;
    }

    /// Frees the memory, when no record waits any more.
    pub fn forget(&mut self) {
        if self.jobs == 0 {
            *self = Bases::default();
        }
    }
}
