//! The `Source` of values whose elements are in one record of the log.

use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::{KeyRef, Source, Sub, Subs, Visit};
use rustc_hash::FxHashMap;

/// What a record has written of one version of a key.
#[derive(Default)]
pub struct Recorded {
    pub row: Option<Row>,
    pub elements: FxHashMap<Sub, Bytes>,
}

impl Source for Recorded {
    fn row(&mut self, _: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        Ok(self.row.clone())
    }

    /// An element that the record lacks may still exist, so the answer is `Stop::Cold` and not None.
    fn element(&mut self, _: KeyRef<'_>, _: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.elements.get(sub).cloned().map(Some).ok_or(Stop::Cold)
    }

    fn scan(&mut self, _: KeyRef<'_>, _: Version, _: &Subs, _: &mut Visit<'_>) -> Result<(), Stop> {
        Err(Stop::Cold)
    }

    fn next_index(&mut self, _: TableId, _: Slot) -> u64 {
        unreachable!("nothing is written")
    }
}
