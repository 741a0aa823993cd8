//! The keys that a program uses without having declared them.
//!
//! A program that meets one which others may be using must run again with a latch on it. Until then it goes on as if the key
//! did not exist, so that one run finds most of what it needs. Nothing of that run is kept.

use super::KeyRef;
use bytes::Bytes;
use haypile_base::error::{Again, Stop};
use haypile_base::limits;
use haypile_base::slot::TableId;
use haypile_base::value::Blob;
use std::collections::BTreeSet;

/// Keys with their tables.
pub type KeyNames = BTreeSet<(TableId, Bytes)>;

#[derive(Default)]
pub(super) struct Undeclared {
    /// The keys that were used without a latch, within a turn. The next run may need one for them, too.
    free: Vec<(TableId, Blob)>,
    lacked: KeyNames,
    lacked_bytes: usize,
}

impl Undeclared {
    pub fn lacks_any(&self) -> bool {
        !self.lacked.is_empty()
    }

    pub fn lacks(&self, key: KeyRef<'_>) -> bool {
        self.lacks_any() && self.lacked.contains(&owned(key))
    }

    /// Notes a key on which the program has no latch.
    pub fn note(&mut self, key: KeyRef<'_>, is_free: bool) -> Result<(), Stop> {
        if is_free {
            self.free.push((key.table, Blob::copied(key.name)));
        } else if self.lacked.insert(owned(key)) {
            self.lacked_bytes += key.name.len();
        }
        let are_too_many = self.lacked.len() > limits::SCRIPT_UNDECLARED_KEYS_MAX
            || self.lacked_bytes > limits::SCRIPT_UNDECLARED_MAX_BYTES;
        if are_too_many { Err(Stop::Again(Again::Undeclared)) } else { Ok(()) }
    }

    pub fn check(&self) -> Result<(), Stop> {
        if !self.lacks_any() {
            return Ok(());
        }
        let mut keys = self.lacked.clone();
        keys.extend(self.free.iter().map(|(table, name)| (*table, name.to_bytes())));
        Err(Stop::Again(Again::Keys(keys.into_iter().collect())))
    }
}

pub(super) fn owned(key: KeyRef<'_>) -> (TableId, Bytes) {
    (key.table, Bytes::copy_from_slice(key.name))
}
