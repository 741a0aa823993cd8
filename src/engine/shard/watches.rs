//! The keys of a shard that connections watch (WATCH), and the last change of each. CLIENT TRACKING and the migration
//! of keys learn of changes here, too.
//!
//! Only watched or tracked keys are recorded. While there are none, a write pays one check.

use super::changed_keys::KeyChanges;
use super::tagged_keys::TaggedKeys;
use bytes::Bytes;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::store::transaction_records::{Marker, is_record};
use haypile_storage::store::tx::{Change, Effect, KeyMigration, LastChange};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// The last changes of some watched keys, for a MULTI block that runs on another thread.
pub type Changes = FxHashMap<(TableId, Bytes), LastChange>;

struct Watched {
    slot: Slot,
    watchers: usize,
    /// The session that is moving it to another node.
    mover: Option<u64>,
    /// It may have an expiry time that was unknown when the watch began.
    may_end: bool,
    last: LastChange,
    /// `Marker::index` of a large value that is being written, and that is not the key's yet.
    unprepared: Option<u64>,
}

#[derive(Default)]
pub struct Watches {
    /// Some key is watched, or all changes are recorded.
    any: bool,
    /// All keys that change. None while no client tracks keys.
    changed: Option<KeyChanges>,
    keys: FxHashMap<(TableId, Bytes), Watched>,
    /// By session.
    by_client: FxHashMap<u64, Vec<(TableId, Bytes)>>,
    pub tagged: TaggedKeys,
}

impl Watches {
    /// Sets whether all changed keys are recorded, or only the watched ones.
    pub fn note_all(&mut self, all: bool) {
        self.changed = all.then(|| self.changed.take().unwrap_or_default());
        self.update_any();
    }

    /// What was noted since the last call, if there is something.
    pub fn take_changed(&mut self) -> Option<KeyChanges> {
        self.changed.as_mut().filter(|changed| !changed.is_empty()).map(std::mem::take)
    }

    fn update_any(&mut self) {
        self.any = self.changed.is_some() || !self.keys.is_empty();
    }

    /// A session watches a key, in addition to those that it has.
    pub fn add(&mut self, client: u64, key: (TableId, Bytes), (shard, slot): (ShardId, Slot), moves: bool) {
        let last = LastChange { shard, ..LastChange::default() };
        let new = Watched { slot, watchers: 0, mover: None, may_end: false, last, unprepared: None };
        let watched = self.keys.entry(key.clone()).or_insert(new);
        if moves && watched.mover == Some(client) {
            // A migration may retry any number of times.
            watched.last.moves = KeyMigration::Now;
            return;
        }
        watched.watchers += 1;
        if moves {
            (watched.mover, watched.last.moves) = (Some(client), KeyMigration::Now);
        }
        self.by_client.entry(client).or_default().push(key);
        self.update_any();
    }

    /// Notes the end of the log at which a key is watched. If nobody else watches it, its earlier changes are unknown.
    /// That matters to a distributed transaction whose own watch has ended unnoticed.
    pub fn note_begin(&mut self, table: TableId, name: &Bytes, lsn: u64) {
        if let Some(watched) = self.keys.get_mut(&(table, name.clone())).filter(|of| of.watchers == 1) {
            watched.last.lsn = lsn;
        }
    }

    /// Notes that this watched key is not in memory, so its expiry time is unknown. Its expiry therefore counts as a
    /// change.
    pub fn note_unknown(&mut self, table: TableId, name: &Bytes) {
        if let Some(watched) = self.keys.get_mut(&(table, name.clone())) {
            watched.may_end = true;
        }
    }

    /// Removes all watches of a session.
    pub fn forget(&mut self, client: u64) {
        self.end_move(client, &BTreeMap::new());
    }

    /// Removes the watches of a session, except on the keys in `known`, for which it is known whether another node has
    /// copies.
    pub fn end_move(&mut self, client: u64, known: &BTreeMap<Bytes, KeyMigration>) {
        for key in self.by_client.remove(&client).unwrap_or_default() {
            let watched = self.keys.get_mut(&key).expect("a key stays while it has watchers");
            if let Some(moves) = known.get(&key.1) {
                watched.last.moves = *moves;
                self.by_client.entry(client).or_default().push(key);
                continue;
            }
            watched.watchers -= 1;
            if watched.mover == Some(client) {
                (watched.mover, watched.last.moves) = (None, KeyMigration::No);
            }
            if watched.watchers == 0 {
                self.keys.remove(&key);
            }
        }
        self.update_any();
    }

    /// Notes that this node was a replica, and that its primary may have sent copies of any key to other nodes.
    pub fn doubt_copies(&mut self) {
        for watched in self.keys.values_mut().filter(|watched| watched.last.moves == KeyMigration::Uncopied) {
            watched.last.moves = KeyMigration::No;
        }
    }

    /// Whether changes of this key are recorded.
    pub fn has(&self, table: TableId, name: &[u8]) -> bool {
        self.any && (self.changed.is_some() || self.keys.contains_key(&(table, Bytes::copy_from_slice(name))))
    }

    /// `expired` means that the key had already expired, which its watchers know.
    pub fn changed(&mut self, table: TableId, name: &[u8], lsn: u64, expired: bool) {
        if let Some(changed) = self.changed.as_mut().filter(|_| !is_record(name)) {
            changed.note(name);
        }
        if !self.keys.is_empty()
            && let Some(watched) = self.keys.get_mut(&(table, Bytes::copy_from_slice(name)))
            && (!expired || watched.may_end)
        {
            (watched.last.lsn, watched.unprepared) = (lsn, None);
        }
    }

    #[cold]
    pub(super) fn note_marker(&mut self, effect: &Effect) {
        Marker::note_stored();
        if let Change::Put(row) = &effect.change
            && let Some(Marker { index, key }) = Marker::of(&effect.name, row)
            && let Some(watched) = self.keys.get_mut(&(effect.table, Bytes::copy_from_slice(key)))
        {
            watched.unprepared = Some(index);
        }
    }

    /// Whether no row refers to this element yet, so that it is no change.
    pub(super) fn is_unprepared(&self, effect: &Effect) -> bool {
        let watched = || self.keys.get(&(effect.table, effect.name.to_bytes()));
        matches!(effect.change, Change::Element { version, .. }
            if version.is_unprepared() && watched().is_some_and(|of| of.unprepared == Some(version.index())))
    }

    /// Notes that entire tables or slots change.
    pub fn changed_wholly(&mut self) {
        if let Some(changed) = &mut self.changed {
            changed.wholly = true;
        }
    }

    /// A table has lost its keys.
    pub fn emptied(&mut self, table: TableId, lsn: u64) {
        self.in_table(table).for_each(|watched| watched.last.emptied = lsn);
    }

    /// The watched keys of two tables, with their slots.
    pub fn of_tables(&self, tables: [TableId; 2]) -> Vec<(TableId, Bytes, Slot)> {
        let of = self.keys.iter().filter(|((table, _), _)| tables.contains(table));
        of.map(|((table, name), watched)| (*table, name.clone(), watched.slot)).collect()
    }

    /// Notes that the contents of a table were replaced.
    pub fn replaced(&mut self, table: TableId, lsn: u64) {
        self.tagged.replaced(table);
        self.in_table(table).for_each(|watched| watched.last.lsn = lsn);
    }

    fn in_table(&mut self, table: TableId) -> impl Iterator<Item = &mut Watched> {
        self.keys.iter_mut().filter(move |((of, _), _)| *of == table).map(|(_, watched)| watched)
    }

    pub fn last_change(&self, table: TableId, name: &[u8]) -> Option<LastChange> {
        self.keys.get(&(table, Bytes::copy_from_slice(name))).map(|watched| watched.last)
    }

    /// The last changes of those among these keys that are watched.
    pub fn of(&self, keys: impl FnOnce() -> Vec<(TableId, Bytes)>) -> Changes {
        if self.keys.is_empty() {
            return Changes::default();
        }
        let last = |key: (TableId, Bytes)| self.keys.get(&key).map(|watched| (key, watched.last));
        keys().into_iter().filter_map(last).collect()
    }

    /// The last changes of every watched key.
    pub fn all(&self) -> Changes {
        self.keys.iter().map(|(key, watched)| (key.clone(), watched.last)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::call::ClientId;
    use crate::shard::changed_keys::CurrentWriter;
    use haypile_base::slot::CoreId;

    fn key(table: u32, name: &'static str) -> (TableId, Bytes) {
        (TableId(table), Bytes::from_static(name.as_bytes()))
    }

    #[test]
    fn changes_are_known_as_long_as_a_client_watches() {
        let mut watches = Watches::default();
        let (a, b) = (key(0, "a"), key(1, "b"));
        watches.changed(a.0, &a.1, 3, false);
        assert_eq!(watches.last_change(a.0, b"a"), None);
        for (client, key, moves) in [(7, &a, true), (8, &a, false), (8, &b, false)] {
            watches.add(client, key.clone(), (ShardId(0), Slot(0)), moves);
        }
        watches.changed(a.0, &a.1, 5, false);
        watches.changed(a.0, &a.1, 7, true);
        watches.emptied(TableId(1), 6);
        assert_eq!(
            watches.last_change(a.0, b"a"),
            Some(LastChange { shard: ShardId(0), lsn: 5, emptied: 0, moves: KeyMigration::Now })
        );
        watches.note_unknown(a.0, &a.1);
        watches.changed(a.0, &a.1, 8, true);
        assert_eq!(watches.last_change(a.0, b"a").map(|last| last.lsn), Some(8));
        assert_eq!(
            watches.last_change(b.0, b"b"),
            Some(LastChange { shard: ShardId(0), lsn: 0, emptied: 6, moves: KeyMigration::No })
        );
        for (moves, later) in
            [(KeyMigration::Uncopied, KeyMigration::No), (KeyMigration::Copied, KeyMigration::Copied)]
        {
            watches.end_move(7, &BTreeMap::from([(a.1.clone(), moves)]));
            assert_eq!(watches.last_change(a.0, b"a").map(|last| last.moves), Some(moves));
            watches.doubt_copies();
            assert_eq!(watches.last_change(a.0, b"a").map(|last| last.moves), Some(later));
        }
        watches.add(7, a.clone(), (ShardId(0), Slot(0)), true);
        assert_eq!(watches.last_change(a.0, b"a").map(|last| last.moves), Some(KeyMigration::Now));
        watches.replaced(TableId(1), 9);
        watches.forget(7);
        assert_eq!(watches.last_change(a.0, b"a").expect("it is watched").moves, KeyMigration::No);
        assert_eq!(watches.of(|| vec![a.clone(), key(0, "c")]).len(), 1);
        assert_eq!(
            watches.all()[&b],
            LastChange { shard: ShardId(0), lsn: 9, emptied: 6, moves: KeyMigration::No }
        );
        watches.forget(8);
        watches.forget(8);
        assert!(watches.keys.is_empty() && watches.by_client.is_empty() && watches.all().is_empty());
    }

    #[test]
    fn all_changes_are_noted_as_long_as_a_client_tracks() {
        let (mut watches, a, client) =
            (Watches::default(), key(0, "a"), ClientId { core: CoreId(1), conn: 7 });
        assert!(!watches.has(a.0, &a.1));
        watches.note_all(true);
        assert!(watches.has(a.0, &a.1) && watches.take_changed().is_none());
        watches.changed(a.0, &a.1, 3, true);
        {
            let _writer = CurrentWriter::is(client);
            watches.changed(a.0, &a.1, 4, false);
        }
        watches.changed(a.0, b"b", 5, false);
        let keys = vec![(a.1.clone(), None), (a.1.clone(), Some(client)), (Bytes::from_static(b"b"), None)];
        assert_eq!(watches.take_changed(), Some(KeyChanges { keys, wholly: false }));
        watches.changed_wholly();
        assert_eq!(watches.take_changed(), Some(KeyChanges { keys: Vec::new(), wholly: true }));
        watches.note_all(false);
        watches.changed(a.0, &a.1, 6, false);
        assert!(watches.take_changed().is_none() && !watches.has(a.0, &a.1));
    }
}
