//! Reads the bases that the patches of a primary need, so that the core never waits for the disk.
//!
//! Most come from `read_ahead.rs`. If that has not found a base, the pool reads it again for its record alone, and only
//! then does it count as missing.

use super::read_ahead::{Base, ReadAhead};
use crate::scheduler::context::Context;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::scheduler::messages::ShardBatch;
use crate::shard::patches::Place;
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::error::Fault;
use haypile_base::limits::patches::{BASES_RETRY_PAUSE, BASES_TRIES, BASES_TRIES_IN_TRANSACTION};
use haypile_base::sometimes;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{BodyError, Operation, has_patches, resolve_patches};
use haypile_storage::store::tx::Effect;
use haypile_storage::store::{Lost, StoreError, patch};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::convert::Infallible;

#[derive(Default)]
pub(crate) struct Bases {
    pub ahead: ReadAhead,
    /// What the pool has read, by hash.
    read: FxHashMap<u64, Bytes>,
    /// The record of which `read` has all bases that exist, as long as the lost ranges are these.
    read_for: Option<(Touch, Lost)>,
    is_reading: bool,
    /// How often in a row the bases of a record could not be read.
    failures: u32,
}

/// Where the bases of one record are.
#[derive(Default)]
struct Search {
    /// With their hashes.
    found: SmallVec<[(u64, Bytes); 4]>,
    read_ahead: SmallVec<[usize; 4]>,
    lacking: Vec<Place>,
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
    /// Applies the patches of the first of the waiting records, which is the shard's next.
    pub(super) fn resolve<'b>(
        &mut self,
        waiting: impl Iterator<Item = &'b ShardBatch> + Clone,
        shard: &mut Shard,
        context: &mut Context,
    ) -> Result<Resolved, BodyError> {
        let Some(batch) = waiting.clone().next().filter(|batch| has_patches(&batch.body)) else {
            return Ok(Resolved::Plain);
        };
        if self.is_reading {
            return Ok(Resolved::Waits);
        }
        if !self.ahead.is_idle() {
            self.ahead.advance(waiting.clone(), shard);
        }
        let (mut operations, mut search) = (shard.decode_replicated(&batch.body)?, Search::default());
        let Ok(is_whole) = resolve_patches(&mut operations, |effect| {
            Ok::<_, Infallible>(self.find(effect, shard, &mut search))
        });
        let Search { found, read_ahead, lacking } = search;
        let read_for = || batch.touches.first().map(|touch| (*touch, shard.data.store.lost()));
        if is_whole || lacking.is_empty() || self.read_for == read_for() {
            read_ahead.into_iter().for_each(|key| self.ahead.remove(key));
            self.failures = 0;
            return Ok(if is_whole { Resolved::All(operations) } else { Resolved::Partly(operations) });
        }
        sometimes!(PatchAwaitsBase);
        let states = || lacking.iter().map(|place| self.ahead.get(place).map(|(_, base)| base));
        if states().any(|base| base == Some(&Base::Awaited)) {
            return Ok(Resolved::Waits);
        }
        if states().any(|base| base.is_none()) {
            self.ahead.rewind();
            lacking.into_iter().for_each(|place| self.ahead.want(place));
            self.ahead.advance(waiting, shard);
            return Ok(Resolved::Waits);
        }
        // Those that are at hand now may leave the caches meanwhile.
        (self.read, self.read_for) = (found.into_iter().collect(), read_for());
        self.start_job(lacking, shard, context);
        Ok(if self.failures < BASES_TRIES { Resolved::Waits } else { Resolved::Unreadable(operations) })
    }

    fn find(&self, effect: &Effect, shard: &mut Shard, search: &mut Search) -> Option<Bytes> {
        let patch = patch::value(effect)?;
        let hash = patch::base_hash(patch)?;
        let place = (!self.ahead.is_idle()).then(|| shard.data.place(effect));
        let read_ahead = match place.and_then(|place| self.ahead.get(&place)) {
            Some((key, Base::Read(base))) => {
                search.read_ahead.push(key);
                base.clone().filter(|base| patch::hash(base) == hash)
            }
            _ => None,
        };
        let base = read_ahead.or_else(|| {
            shard.data.base(effect).unwrap_or_else(|place| {
                let read = self.read.get(&hash).cloned();
                search.lacking.extend(read.is_none().then_some(place));
                read
            })
        })?;
        shard.data.keep_base(effect, patch, &base);
        search.found.push((hash, base.clone()));
        Some(base)
    }

    fn start_job(&mut self, places: Vec<Place>, shard: &Shard, context: &mut Context) {
        let (id, reader, pauses) = (shard.id, shard.data.store.reader(), self.failures > 0);
        self.is_reading = true;
        context.jobs.read(false, move || {
            if pauses {
                std::thread::sleep(BASES_RETRY_PAUSE);
            }
            let read = places.iter().filter_map(|place| place.read(&reader.view()).transpose());
            let read = read.map(|base| base.map(|base| (patch::hash(&base), base))).collect();
            JobResult::Upkeep { shard: id, event: MaintenanceEvent::BasesRead(read) }
        });
    }

    /// After an error the record asks again. A damaged file is replaced meanwhile, and its keys then count as lost.
    ///
    /// # Errors
    /// A record that cannot be given up has waited as long as a flush would, so the disk has failed.
    pub fn note_read(&mut self, read: Result<Vec<(u64, Bytes)>, StoreError>) -> Result<(), Fault> {
        self.is_reading = false;
        match read {
            Ok(bases) => self.read.extend(bases),
            Err(error) if self.failures >= BASES_TRIES_IN_TRANSACTION => {
                return Err(Fault::new("reading a value that the primary has changed", error));
            }
            Err(error) => {
                if self.failures == 0 {
                    tracing::warn!(%error, "a record of the primary waits, because the value that it changes cannot be read");
                }
                (self.read_for, self.failures) = (None, self.failures + 1);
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
        self.ahead.rewind();
        if !self.is_reading {
            (self.read_for, self.failures) = (None, 0);
            self.read.clear();
        }
    }
}
