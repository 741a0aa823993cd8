//! What a `Tx` reads from.

use super::{KeyNames, KeyRef, Subs, Visit};
use crate::store::row::{Row, RowHead, Version};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::{ShardId, Slot, TableId};
use std::time::Instant;

/// Called with slot, name and head of each row; returns false to stop.
pub type VisitRow<'v> = dyn FnMut(Slot, &[u8], RowHead) -> bool + 'v;

/// Where a handler's reads come from.
pub trait Source {
    /// The row under a name, expired or not. Fails with `Stop::Cold` when it is not in memory.
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop>;

    /// One element of a key's value. For a long string, `sub` is the number of the piece, a big-endian u32.
    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop>;

    /// Visits elements of one version in the order of their subs.
    fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop>;

    /// The index that the slot's next record will get: the upper part of a new `Version`.
    fn next_index(&mut self, table: TableId, slot: Slot) -> u64;

    /// Seconds since the key was last used, as far as memory knows; 0 for a key that is not there.
    fn idle_seconds(&mut self, _key: KeyRef<'_>) -> u64 {
        0
    }

    /// Redis's logarithmic counter of a key's uses. None unless keys are evicted by their frequency.
    fn frequency(&mut self, _key: KeyRef<'_>) -> Option<u8> {
        None
    }

    /// Whether a command may use a key that it has not declared, because no other command can use the key
    /// before this one ends.
    fn is_free(&mut self, _key: KeyRef<'_>) -> bool {
        false
    }

    /// The keys that a program has not declared, and holds latches on all the same.
    fn latched_keys(&self) -> Option<&KeyNames> {
        None
    }

    /// Whether this node is the primary of a key's slot or, with None, of all slots. Only for commands that
    /// hold latches on them.
    fn serves(&mut self, _key: Option<KeyRef<'_>>) -> bool {
        true
    }

    /// When a watched key last changed. None if no client watches it here, in which case changes are not
    /// tracked.
    fn last_change(&mut self, _key: KeyRef<'_>) -> Option<LastChange> {
        None
    }

    /// A hint that a command is waiting for this key to move to another node.
    fn must_move(&mut self, _key: KeyRef<'_>) {}

    /// Visits the rows of a slot, including expired ones. With a `seed`, it starts at a random row and wraps
    /// around. Only for commands that hold latches on all tables.
    fn rows(
        &mut self,
        _table: TableId,
        _slot: Slot,
        _seed: Option<u64>,
        _visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        Err(Stop::Fault("all keys are read only where all tables are latched".into()))
    }

    /// As `rows` without a seed, but may leave out the names that do not begin with `prefix`.
    fn rows_with_prefix(
        &mut self,
        table: TableId,
        slot: Slot,
        _prefix: &[u8],
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        self.rows(table, slot, None, visit)
    }

    /// The approximate number of keys in a table. The restriction of `rows` applies.
    fn about_keys(&mut self, _table: TableId) -> u64 {
        0
    }

    /// When the command loses its latches, if it does.
    fn deadline(&self) -> Option<Instant> {
        None
    }
}

/// The last changes of a watched key, as LSNs of its shard. An LSN is 0 if there was no such change since the
/// key was first watched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastChange {
    pub shard: ShardId,
    pub lsn: u64,
    /// The record that emptied the key's table. That counts as a change only if the key existed.
    pub emptied: u64,
    pub moves: KeyMigration,
}

/// Where a key is while its slot migrates to another node key by key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyMigration {
    /// The key is on this node if it exists here, and on the other node otherwise.
    #[default]
    No,
    /// The key is being sent.
    Now,
    /// As `No`, but the other node has a stale copy, which must be deleted before a command uses the key
    /// there.
    Copied,
    /// As `No`, and the other node has no copy, not even one that an earlier primary has sent.
    Uncopied,
}
