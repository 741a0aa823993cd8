//! Scans of the time index.

use super::{Scan, Step};
use crate::store::StoreError;
use crate::store::key::{Generation, split_time_key};

/// An entry of the time index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due<'s> {
    pub expire_ms: u64,
    /// The generation of the slot.
    pub incarnation: Generation,
    pub name: &'s [u8],
}

/// A scan over the time index, oldest entries first.
pub struct DueScan<'d> {
    pub(super) scan: Scan<'d>,
}

impl DueScan<'_> {
    #[allow(clippy::should_implement_trait, reason = "its items borrow from it")]
    pub fn next(&mut self) -> Result<Step<Due<'_>>, StoreError> {
        Ok(match self.scan.next()? {
            Step::Item((key, _)) => {
                let (expire_ms, generation, name) =
                    split_time_key(key).ok_or_else(|| StoreError::damaged("a key", "too short", key))?;
                Step::Item(Due { expire_ms, incarnation: generation, name })
            }
            Step::End => Step::End,
            Step::Miss => Step::Miss,
        })
    }
}
