//! Decides when the pieces of long strings get a column family of their own.
//!
//! Compactions are started by bytes, but cost CPU time by entries. Among the small elements of collections, each long
//! string would have thousands of them rewritten. Only a store that has much of both gets the family, because earlier
//! releases cannot open it afterwards.

use super::StoreError;
use super::compaction_filter::FilterState;
use super::families::Database;
use super::key::Family;
use super::options::{SharedMemory, StoreOptions, family_options};
use super::sizes::Sizes;
use haypile_base::util::fast_paths::FastPath;
use haypile_base::util::locked;
use rocksdb::Options;
use std::sync::{Arc, Mutex};

/// A flush has many pieces if they take one in so many bytes of a full memtable.
const PART_OF_MEMTABLE: usize = 4;
/// Elements are small if they are no larger than this on average, with their keys.
const SMALL_BYTES: usize = 512;

pub(super) struct PieceFamily {
    /// None once creating the family has been tried. After a failure RocksDB may have it without our having a handle.
    options: Mutex<Option<Options>>,
    memtable_bytes: usize,
}

impl PieceFamily {
    pub fn new(store: &StoreOptions, shared: &SharedMemory, filter_state: &Arc<FilterState>) -> PieceFamily {
        let options = || family_options(Family::Piece, store, shared, filter_state);
        PieceFamily {
            options: Mutex::new(FastPath::PieceFamily.is_on().then(options)),
            memtable_bytes: store.memtable_target_bytes,
        }
    }

    /// Call this after a flush that had so many bytes of pieces.
    pub fn create_if_useful(&self, db: &Database, piece_bytes: usize) -> Result<(), StoreError> {
        if db.has(Family::Piece) || piece_bytes < self.memtable_bytes / PART_OF_MEMTABLE {
            return Ok(());
        }
        let Sizes { entries, data_bytes, .. } = Sizes::of(db, Family::Element)?;
        let is_useful = (self.memtable_bytes..=entries * SMALL_BYTES).contains(&data_bytes);
        let options = locked(&self.options).take_if(|_| is_useful);
        let dir = db.path().display();
        match options.map(|options| db.create(Family::Piece, &options)) {
            Some(Ok(())) => tracing::info!(%dir, "long strings now have a column family of their own"),
            Some(Err(error)) => {
                tracing::warn!(%dir, error, "long strings stay among the elements until the next start");
            }
            None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
