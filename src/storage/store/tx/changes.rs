//! The changes that a running command has made, and the undo logs of its savepoints.
//!
//! A transaction or script may write the same key very often. The log needs only the final state, and a
//! rollback only the state at its savepoint, so all states in between are dropped at once.

use super::by_key::{ByKey, OfKey};
use super::gaps::ElementId;
use super::own::{OwnElement, OwnElements};
use super::{Change, Effect, KeyRef, Sub, Unprepared};
use crate::store::row::Version;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::slot::{Slot, TableId};
use haypile_base::value::Blob;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// The changes that a running command has made. A caller that runs many commands reuses one value for all of
/// them, to avoid allocations.
#[derive(Clone, Default)]
pub struct OwnChanges {
    /// Changes of rows, in order.
    pub(super) effects: ByKey<Effect>,
    /// The collections and long strings that this command writes.
    pub(super) lives: ByKey<Life>,
    pub(super) elements: OwnElements,
    /// A spare allocation for the result of `take`.
    spare: Vec<Effect>,
    /// One undo log for each open savepoint, oldest first.
    since: Vec<UndoLog>,
    /// Set by a caller that logs them, if the command succeeds.
    pub encoded: Option<Box<EncodedElements>>,
    /// Internal: set by a caller that has latched the keys, and whose thread may wait.
    #[doc(hidden)]
    pub unprepared: Option<Arc<Unprepared>>,
    /// Internal: the last command was a script or a transaction that has run no command which may take space. A full
    /// disk then treats it like LPOP or HDEL.
    #[doc(hidden)]
    pub only_removes: bool,
}

/// Elements that a command has encoded as a log body itself, since as effects they would take several times the memory.
/// They come before its other effects, which must include their row. The command cannot read them again.
#[derive(Clone, Default)]
pub struct EncodedElements {
    pub body: Vec<u8>,
    pub count: usize,
}

/// One version of one key. Different keys may have the same version.
#[derive(Clone)]
pub(super) struct Life {
    pub table: TableId,
    slot: Slot,
    pub name: Blob,
    version: Version,
    /// This command created the version, so the source has none of its elements.
    pub is_new: bool,
    /// The command has emptied its table.
    pub is_over: bool,
}

/// A state of a `Tx` to which its changes can be rolled back.
#[must_use]
pub struct Savepoint(usize);

/// What is needed to restore the state at a savepoint.
#[derive(Clone)]
struct UndoLog {
    effects: usize,
    lives: usize,
    notes: usize,
    /// The length of `Tables::before` at the savepoint.
    tables: usize,
    /// The old values of those of the first `effects` that have been replaced.
    rows: FxHashMap<usize, Change>,
    /// The old values of the changed elements of the first `lives`.
    elements: FxHashMap<ElementId, Option<OwnElement>>,
}

impl OfKey for Effect {
    fn key(&self) -> (TableId, &Blob) {
        (self.table, &self.name)
    }
}

impl OfKey for Life {
    fn key(&self) -> (TableId, &Blob) {
        (self.table, &self.name)
    }
}

impl OwnChanges {
    /// The changes that the command made; empty if it only read. Elements come before the rows that name them.
    pub fn take(&mut self) -> Vec<Effect> {
        self.since.clear();
        // A key that the command created and deleted was never visible to others. Replicas that run an
        // earlier release would decrement their key count for it.
        let was_never =
            |effect: &Effect| matches!(effect.change, Change::Delete) && effect.existed == Some(false);
        if self.effects.iter().any(was_never) {
            self.effects.change(|all| all.retain(|effect| !was_never(effect)));
        }
        if self.elements.is_empty() {
            self.lives.clear();
            return match self.effects.is_empty() {
                true => Vec::new(),
                false => self.effects.take(std::mem::take(&mut self.spare)),
            };
        }
        let mut effects = std::mem::take(&mut self.spare);
        let lives = &self.lives;
        self.elements.take_all(|(life, sub), OwnElement { value, is_new }| {
            let Life { table, slot, ref name, version, is_over, .. } = lives[life];
            if !is_over {
                let (name, change) = (name.clone(), Change::Element { version, sub, value });
                effects.push(Effect { table, slot, name, change, existed: is_new.then_some(false) });
            }
        });
        self.effects.append_to(&mut effects);
        self.lives.clear();
        effects
    }

    /// Forgets all changes.
    pub fn clear(&mut self) {
        self.since.clear();
        self.effects.clear();
        self.lives.clear();
        self.elements.take_all(|_, _| {});
    }

    /// Accepts a result of `take`, to reuse its allocation.
    pub fn reuse(&mut self, mut effects: Vec<Effect>) {
        const KEEP_EFFECTS: usize = 64;
        if (1..=KEEP_EFFECTS).contains(&effects.capacity()) {
            effects.clear();
            self.spare = effects;
        }
    }

    /// Notes what becomes of a key's row.
    pub(super) fn push(&mut self, mut effect: Effect) {
        let Some(at) = self.effects.last_of(effect.table, &effect.name) else {
            self.effects.push(effect);
            return;
        };
        if !is_superseded(&self.effects[at], &effect.change) {
            // The command's own value is unreliable: without a lookup it is unknown, and a lookup does not
            // see an expired row.
            effect.existed = Some(matches!(self.effects[at].change, Change::Put(_)));
            self.effects.push(effect);
            return;
        }
        let before = std::mem::replace(&mut self.effects.at_mut(at).change, effect.change);
        if let Some(since) = self.since.last_mut()
            && at < since.effects
        {
            since.rows.entry(at).or_insert(before);
        }
    }

    pub(super) fn put_element(&mut self, life: usize, sub: &[u8], value: Option<Bytes>, is_new: bool) {
        if let Some(since) = self.since.last_mut()
            && life < since.lives
        {
            let before = self.elements.get(life, sub);
            since.elements.entry((life, Sub::from_slice(sub))).or_insert_with(|| before.cloned());
        }
        self.elements.put(life, sub, value, is_new);
    }

    /// A version for a new value of a key. It is higher than all earlier versions of the key, on every node.
    /// `next_index` is the index that the slot's next record will get.
    pub(super) fn new_version(&mut self, key: KeyRef<'_>, next_index: u64) -> Result<Version, ClientError> {
        const COUNTER_BITS: u32 = 16;
        let first = next_index << COUNTER_BITS;
        let mut begun = self.lives.of_key(key.table, key.name).filter(|at| self.lives[*at].is_new);
        let next = begun.next().map_or(first, |last| first.max(self.lives[last].version.0 + 1));
        if next > first && next.trailing_zeros() >= COUNTER_BITS {
            return Err(ClientError::fixed("ERR too many new large values in one command"));
        }
        Ok(Version(next))
    }

    pub(super) fn begin_life(&mut self, key: KeyRef<'_>, version: Version, is_new: bool) -> usize {
        let (table, slot, name) = (key.table, key.slot, Blob::copied(key.name));
        self.lives.push(Life { table, slot, name, version, is_new, is_over: false });
        self.lives.len() - 1
    }

    /// Where this version of the key stands in `lives`.
    pub(super) fn life(&self, key: KeyRef<'_>, version: Version) -> Option<usize> {
        let is_it = |at: &usize| self.lives[*at].version == version && !self.lives[*at].is_over;
        self.lives.of_key(key.table, key.name).find(is_it)
    }

    /// `notes` and `tables` are the current numbers of notifications and of saved table states.
    pub(super) fn savepoint(&mut self, notes: usize, tables: usize) -> Savepoint {
        let (effects, lives) = (self.effects.len(), self.lives.len());
        let (rows, elements) = (FxHashMap::default(), FxHashMap::default());
        self.since.push(UndoLog { effects, lives, notes, tables, rows, elements });
        Savepoint(self.since.len() - 1)
    }

    /// How many notes and changes of tables there were at a savepoint.
    pub(super) fn noted_at(&self, savepoint: &Savepoint) -> (usize, usize) {
        let UndoLog { notes, tables, .. } = self.since[savepoint.0];
        (notes, tables)
    }

    /// How many changes of tables there were at the last savepoint that is left.
    pub(super) fn tables_at_last(&self) -> Option<usize> {
        self.since.last().map(|since| since.tables)
    }

    /// Rolls back to a savepoint, and releases it and all later ones. Takes time in proportion to the changes
    /// since then.
    pub(super) fn undo_to(&mut self, savepoint: Savepoint) {
        for UndoLog { effects, lives, rows, elements, .. } in self.since.drain(savepoint.0..).rev() {
            self.effects.truncate(effects);
            rows.into_iter().for_each(|(at, change)| self.effects.at_mut(at).change = change);
            self.elements.truncate(lives);
            elements.into_iter().for_each(|(id, before)| self.elements.restore(id, before));
            self.lives.truncate(lives);
        }
    }

    /// Releases this savepoint and all later ones.
    pub(super) fn keep(&mut self, savepoint: Savepoint) {
        while self.since.len() > savepoint.0
            && let Some(UndoLog { rows, elements, .. }) = self.since.pop()
        {
            let Some(earlier) = self.since.last_mut() else { return };
            for (at, change) in rows.into_iter().filter(|(at, _)| *at < earlier.effects) {
                earlier.rows.entry(at).or_insert(change);
            }
            for (id, before) in elements.into_iter().filter(|((life, _), _)| *life < earlier.lives) {
                earlier.elements.entry(id).or_insert(before);
            }
        }
    }
}

/// Whether the next change of a row can replace this effect in the record. Two kinds of effects must stay: a
/// row whose elements are in the record too, because their space is freed when the row goes; and the deletion
/// of a key that others have seen.
fn is_superseded(effect: &Effect, to: &Change) -> bool {
    match (&effect.change, to) {
        (Change::Put(row), Change::Put(new)) => row.version().is_none() || row.version() == new.version(),
        // Otherwise it would not be known whether there is something to delete.
        (Change::Put(row), _) => row.version().is_none() && effect.existed.is_some(),
        _ => effect.existed == Some(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::row::{Body, Extra, Kind, Row};
    use crate::store::tx::Tx;
    use crate::store::tx::testing::{Memory, scope};
    use haypile_base::error::Stop;
    use std::time::{Duration, Instant};

    fn write(tx: &mut Tx<'_>, round: usize) {
        let key = tx.key(b"small");
        let existed = tx.row(key).expect("memory has all").is_some();
        tx.put(key, Row::string(round.to_string()), Some(existed));
        tx.put_element(tx.key(b"large"), Version(7), b"sub", Some(round.to_string().into()));
    }

    fn written(tx: &mut Tx<'_>) -> (Option<Row>, Option<Bytes>) {
        let row = tx.row(tx.key(b"small")).expect("memory has all");
        (row, tx.element(tx.key(b"large"), Version(7), b"sub").expect("memory has all"))
    }

    #[test]
    fn of_many_writes_the_last_is_kept_and_what_a_rollback_needs() {
        let (mut memory, mut changes) = (Memory::default(), OwnChanges::default());
        let mut tx = Tx::new(scope(), &mut memory, &mut changes);
        write(&mut tx, 0);
        let first = written(&mut tx);
        // A script in a transaction.
        let outer = tx.savepoint();
        for round in 1..100 {
            let done = tx.attempt(|tx| {
                write(tx, round);
                write(tx, round * 1000);
                if round % 3 == 0 { Err(ClientError::SYNTAX.into()) } else { Ok(()) }
            });
            assert_eq!(done.is_err(), round % 3 == 0);
            let last = if round % 3 == 0 { round - 1 } else { round };
            assert_eq!(written(&mut tx).0, Some(Row::string((last * 1000).to_string())));
            assert_eq!(written(&mut tx).1, Some((last * 1000).to_string().into()));
        }
        let OwnChanges { effects, lives, since, .. } = &*tx.changes;
        assert_eq!((effects.len(), lives.len(), since.len()), (1, 1, 1));
        assert_eq!((since[0].rows.len(), since[0].elements.len()), (1, 1));
        tx.undo_to(outer);
        assert_eq!(written(&mut tx), first);
        assert_eq!(changes.take().len(), 2);
    }

    #[test]
    fn a_row_gives_way_unless_others_miss_something() {
        let large = |version| Row::new(Kind::Set, elements(version));
        let (mut memory, mut changes) = (Memory::default(), OwnChanges::default());
        memory.rows.insert((TableId(0), Bytes::from_static(b"old")), Row::string("old"));
        let mut made = |name: &'static [u8], looks: bool, rows: &[Option<Row>]| {
            let mut tx = Tx::new(scope(), &mut memory, &mut changes);
            let key = tx.key(name);
            for row in rows {
                let existed = looks.then(|| tx.row(key).expect("memory has all").is_some());
                match row {
                    Some(row) => tx.put(key, row.clone(), existed),
                    None => tx.delete(key),
                }
            }
            let effects = changes.take().into_iter();
            effects.map(|effect| (effect.change, effect.existed)).collect::<Vec<_>>()
        };
        let [a, b] = ["a", "b"].map(Row::string);
        let (put, gone) = (|row: &Row| Change::Put(row.clone()), Change::Delete);
        let (was, was_not) = (Some(true), Some(false));
        let twice = [Some(a.clone()), Some(b.clone())];
        assert_eq!(made(b"new", true, &twice), [(put(&b), was_not)]);
        assert_eq!(made(b"old", true, &twice), [(put(&b), was)]);
        assert_eq!(made(b"old", false, &twice), [(put(&b), None)]);
        let renewed = [Some(a.clone()), None, Some(a.clone()), None, Some(b.clone())];
        assert_eq!(made(b"new", true, &renewed), [(put(&b), was_not)]);
        assert_eq!(made(b"old", true, &renewed), [(gone.clone(), was), (put(&b), was_not)]);
        assert_eq!(made(b"old", false, &renewed), [(put(&a), None), (gone.clone(), was), (put(&b), was_not)]);
        assert!(made(b"new", true, &renewed[..4]).is_empty(), "it was never visible");
        assert_eq!(made(b"old", true, &renewed[..4]), [(gone, was)]);
        let [one, two] = [1, 2].map(large);
        let grown = [Some(b), Some(one.clone()), Some(one.clone()), Some(two.clone())];
        assert_eq!(made(b"new", true, &grown), [(put(&one), was_not), (put(&two), was)]);
    }

    fn elements(version: u64) -> Body {
        Body::Elements { version: Version(version), count: 200, extra: Extra::None }
    }

    #[test]
    fn each_key_has_versions_of_its_own() {
        let (mut memory, mut changes) = (Memory { index: 5, ..Memory::default() }, OwnChanges::default());
        let mut tx = Tx::new(scope(), &mut memory, &mut changes);
        for name in (0..70_000).map(|at: u32| at.to_string()) {
            assert!(tx.new_version(tx.key(name.as_bytes())).is_ok(), "{name}");
        }
        let mut last = Version(5 << 16);
        assert_eq!(tx.new_version(tx.key(b"k")).expect("it is the first"), last);
        for _ in 0..u16::MAX {
            let next = tx.new_version(tx.key(b"k")).expect("there are more");
            assert!(next > last && next.0 >> 16 == 5);
            last = next;
        }
        assert!(tx.new_version(tx.key(b"k")).is_err(), "the slot's next record may begin the next one");
    }

    /// If going back looked at all that was written before, this would take minutes.
    #[test]
    fn a_failure_takes_no_longer_after_many_writes() {
        const TIMES: u32 = 50_000;
        let (mut memory, mut changes) = (Memory::default(), OwnChanges::default());
        let mut tx = Tx::new(scope(), &mut memory, &mut changes);
        let started = Instant::now();
        for at in 0..TIMES {
            tx.put(tx.key(&at.to_be_bytes()), Row::string("x"), None);
        }
        for _ in 0..TIMES {
            let failed: Result<(), Stop> = tx.attempt(|_| Err(ClientError::SYNTAX.into()));
            assert!(failed.is_err() && started.elapsed() < Duration::from_secs(20));
        }
        assert_eq!(changes.take().len(), TIMES as usize);
    }
}
