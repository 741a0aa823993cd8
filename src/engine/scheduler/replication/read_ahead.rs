//! Reads the bases of the primary's next patches while earlier records are applied, with as many cold reads at a time as the
//! primary's clients may have had. What it finds may be stale or missing, and its errors are left to `bases.rs`.

use crate::scheduler::messages::ShardBatch;
use crate::shard::patches::Place;
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::limits::patches::{BASES_AHEAD_MAX, RECORDS_AHEAD_MAX};
use haypile_storage::store::effects::{Operation, has_patches};
use haypile_storage::store::{FetchedValue, Wanted};
use slab::Slab;

#[derive(PartialEq)]
pub(super) enum Base {
    Awaited,
    Read(Option<Bytes>),
}

#[derive(Default)]
pub(crate) struct ReadAhead {
    bases: Slab<(Place, Base)>,
    /// The reads that have not begun, by their keys in `bases`.
    missed: Vec<(usize, Wanted)>,
    /// How many of the waiting records were looked at. It is too high after some were dropped, until a base is missed.
    seen: usize,
}

impl ReadAhead {
    pub(super) fn is_idle(&self) -> bool {
        self.bases.is_empty()
    }

    pub(super) fn get(&self, place: &Place) -> Option<(usize, &Base)> {
        self.bases.iter().find(|(_, (of, _))| of == place).map(|(key, (_, base))| (key, base))
    }

    /// Frees a base that was read.
    pub(super) fn remove(&mut self, key: usize) {
        self.bases.try_remove(key);
    }

    /// The first of the waiting records is logged.
    pub(super) fn note_logged(&mut self) {
        self.seen = self.seen.saturating_sub(1);
    }

    /// Drops what was read, so that `advance` begins with the first record again.
    pub(super) fn rewind(&mut self) {
        self.bases.retain(|_, (_, base)| *base == Base::Awaited);
        self.seen = 0;
    }

    pub(super) fn want(&mut self, place: Place) {
        if self.get(&place).is_none() {
            let wanted = place.wanted();
            self.missed.push((self.bases.insert((place, Base::Awaited)), wanted));
        }
    }

    /// Asks for the bases of the first waiting record, and of as many others as there is room for.
    pub(super) fn advance<'b>(&mut self, waiting: impl Iterator<Item = &'b ShardBatch>, shard: &mut Shard) {
        for batch in waiting.take(RECORDS_AHEAD_MAX).skip(self.seen) {
            if self.seen > 0 && self.bases.len() >= BASES_AHEAD_MAX {
                break;
            }
            self.seen += 1;
            // A record that cannot be decoded is refused when its turn comes.
            let operations = has_patches(&batch.body).then(|| shard.decode_replicated(&batch.body));
            for operation in operations.into_iter().flatten().flatten() {
                if let Operation::Patch(effect) = operation
                    && let Err(place) = shard.data.base(&effect)
                {
                    self.want(place);
                }
            }
        }
    }

    /// The reads to begin. `have_read` must follow for each.
    pub fn take_missed(&mut self) -> impl Iterator<Item = (usize, Wanted)> {
        self.missed.drain(..)
    }

    pub fn have_read(&mut self, key: usize, fetched: Option<&FetchedValue>) {
        let (place, base) = &mut self.bases[key];
        *base = Base::Read(fetched.and_then(|fetched| place.found_in(fetched)));
    }
}
