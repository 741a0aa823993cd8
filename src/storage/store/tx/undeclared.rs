//! The keys that a program uses without having declared them.
//!
//! A program that meets one which others may be using must run again with a latch on it. Until then it goes on as if the key
//! did not exist, so that one run finds most of what it needs. Nothing of that run is kept.

use super::{KeyRef, Tx};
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
    pub fn lacks(&self, key: KeyRef<'_>) -> bool {
        !self.lacked.is_empty() && self.lacked.contains(&owned(key))
    }
}

impl Tx<'_> {
    /// Whether the program has latches on keys that it has not declared.
    pub fn has_undeclared_latches(&self) -> bool {
        self.source.latched_keys().is_some_and(|keys| !keys.is_empty())
    }

    /// Must be called before a program without latches on all tables uses an undeclared key. `is_free`: it needs no latch.
    ///
    /// # Errors
    /// `Again::Undeclared` if it lacks too many keys.
    pub fn use_undeclared(&mut self, key: KeyRef<'_>, is_free: bool) -> Result<(), Stop> {
        let is_latched = self.source.latched_keys().is_some_and(|keys| keys.contains(&owned(key)));
        // A key that it has written has come by here before, or another command of its transaction declares it.
        if is_latched && self.source.serves(Some(key)) || self.own(key).is_some() {
            return Ok(());
        }
        let Undeclared { free, lacked, lacked_bytes } = &mut self.rare().undeclared;
        if is_free {
            free.push((key.table, Blob::copied(key.name)));
        } else if lacked.insert(owned(key)) {
            *lacked_bytes += key.name.len();
        }
        match lacked.len() > limits::SCRIPT_UNDECLARED_KEYS_MAX
            || *lacked_bytes > limits::SCRIPT_UNDECLARED_MAX_BYTES
        {
            true => Err(Stop::Again(Again::Undeclared)),
            false => Ok(()),
        }
    }

    /// Whether the program has taken a key for missing because it had no latch on it.
    pub fn lacks_keys(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.undeclared.lacked.is_empty())
    }

    /// # Errors
    /// `Again::Keys` if the program `lacks_keys`.
    pub fn check_latches(&self) -> Result<(), Stop> {
        let Some(rare) = self.rare.as_ref().filter(|_| self.lacks_keys()) else { return Ok(()) };
        let mut keys = rare.undeclared.lacked.clone();
        keys.extend(rare.undeclared.free.iter().map(|(table, name)| (*table, name.to_bytes())));
        Err(Stop::Again(Again::Keys(keys.into_iter().collect())))
    }
}

fn owned(key: KeyRef<'_>) -> (TableId, Bytes) {
    (key.table, Bytes::copy_from_slice(key.name))
}
