//! The pool's side of expiry: it searches the time index.

use bytes::Bytes;
use haypile_base::limits::EXPIRE_BATCH;
use haypile_storage::store::{self, Generation, Reader, Step, StoreError};
use rustc_hash::FxHashSet;

/// An entry of the time index that is due.
#[derive(Clone)]
pub struct DueKey {
    pub expire_ms: u64,
    pub incarnation: Generation,
    pub name: Bytes,
}

impl DueKey {
    /// A position in the index before all entries of this time.
    pub fn before(expire_ms: u64) -> DueKey {
        DueKey { expire_ms, incarnation: Generation::SYSTEM, name: Bytes::new() }
    }
}

/// The first due keys of the time index after `after`, except those in the generations `elsewhere`, which another node
/// or shard expires.
pub fn due(
    reader: &Reader,
    after: &DueKey,
    elsewhere: &FxHashSet<Generation>,
    now_ms: u64,
) -> Result<Vec<DueKey>, StoreError> {
    let view = reader.view();
    let after = store::Due { expire_ms: after.expire_ms, incarnation: after.incarnation, name: &after.name };
    let mut scan = view.due(after, now_ms);
    let mut due = Vec::new();
    while due.len() < EXPIRE_BATCH
        && let Step::Item(item) = scan.next()?
    {
        if !elsewhere.contains(&item.incarnation) && !view.has_lost_row(item.incarnation, item.name) {
            due.push(DueKey {
                expire_ms: item.expire_ms,
                incarnation: item.incarnation,
                name: Bytes::copy_from_slice(item.name),
            });
        }
    }
    Ok(due)
}

/// Brings the rows of due keys into the block cache.
#[deprecated(note = "the core reads them through its disk ring")]
pub fn read(reader: &Reader, keys: Vec<DueKey>) -> Result<Vec<DueKey>, StoreError> {
    let view = reader.view();
    for key in &keys {
        view.row(key.incarnation, &key.name)?;
    }
    Ok(keys)
}
