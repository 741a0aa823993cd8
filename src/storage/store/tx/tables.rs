//! Operations of a command on whole tables: emptying, swapping, counting and visiting them.
//!
//! A record lists the changes of tables first. So the command's earlier changes of keys are rewritten as if
//! they had come after the change of tables.

use super::changes::Life;
use super::{Change, Effect, KeyRef, OwnChanges, Source, Tx, VisitRow};
use crate::store::row::RowHead;
use haypile_base::error::Stop;
use haypile_base::slot::{Slot, TableId};
use haypile_base::value::Blob;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::{BTreeMap, BTreeSet};

/// A change to whole tables that touches no single key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WholeTables {
    /// `None`: all tables.
    Flush {
        table: Option<TableId>,
    },
    Swap {
        a: TableId,
        b: TableId,
    },
}

/// Which table's stored data each table has, after a command has emptied or swapped tables.
#[derive(Clone, Default)]
struct TableOrigins {
    /// For each table, the table that had its data before the command. A table that is not listed has its own
    /// data.
    from: BTreeMap<TableId, TableId>,
    emptied: BTreeSet<TableId>,
}

impl TableOrigins {
    fn origin(&self, table: TableId) -> TableId {
        self.from.get(&table).copied().unwrap_or(table)
    }

    /// The table that had the data before the command; None: the data is gone.
    fn before(&self, table: TableId) -> Option<TableId> {
        (!self.emptied.contains(&table)).then(|| self.origin(table))
    }

    fn swap(&mut self, a: TableId, b: TableId) {
        let [of_a, of_b] = [a, b].map(|table| self.origin(table));
        self.from.extend([(a, of_b), (b, of_a)]);
        let [a_emptied, b_emptied] = [a, b].map(|table| self.emptied.remove(&table));
        self.emptied.extend(a_emptied.then_some(b));
        self.emptied.extend(b_emptied.then_some(a));
    }

    /// The swaps and emptyings of tables that produce this state. No pair of tables is swapped twice.
    fn changes(&self) -> Vec<WholeTables> {
        let mut now: BTreeMap<TableId, TableId> = self.from.keys().map(|table| (*table, *table)).collect();
        let mut changes = Vec::new();
        for (a, wanted) in &self.from {
            let (b, _) =
                now.iter().find(|(_, data)| *data == wanted).expect("each table's data is somewhere");
            let b = *b;
            if b != *a {
                changes.push(WholeTables::Swap { a: *a, b });
                let data = now[a];
                now.extend([(*a, *wanted), (b, data)]);
            }
        }
        changes.extend(self.emptied.iter().map(|table| WholeTables::Flush { table: Some(*table) }));
        changes
    }
}

/// What a command had changed before it changed whole tables, for savepoints.
struct Before {
    changes: OwnChanges,
    expired: FxHashSet<(TableId, Blob)>,
    origins: TableOrigins,
}

/// The extra state of a command that has changed whole tables.
#[derive(Default)]
pub(super) struct Tables {
    origins: TableOrigins,
    before: Vec<Before>,
}

impl Tx<'_> {
    /// Changes whole tables. The command must have latches on all of them.
    pub fn change_tables(&mut self, change: WholeTables) {
        let rare = self.rare.get_or_insert_default();
        let tables = rare.tables.get_or_insert_default();
        // A rollback needs the state before the first of these changes.
        if self.changes.tables_at_last() == Some(tables.before.len()) {
            tables.before.push(Before {
                changes: self.changes.clone(),
                expired: rare.expired.clone(),
                origins: tables.origins.clone(),
            });
        }
        match change {
            WholeTables::Flush { table } => {
                let is_emptied = |of: TableId| table.is_none_or(|table| table == of);
                let all = (0..self.scope.tables).map(TableId);
                tables.origins.emptied.extend(all.filter(|of| is_emptied(*of)));
                self.changes.effects.change(|all| all.retain(|effect| !is_emptied(effect.table)));
                rare.expired.retain(|(of, _)| !is_emptied(*of));
                let end = |life: &mut Life| life.is_over |= is_emptied(life.table);
                self.changes.lives.change(|all| all.iter_mut().for_each(end));
            }
            WholeTables::Swap { a, b } => {
                tables.origins.swap(a, b);
                let swapped = |table: TableId| match table {
                    table if table == a => b,
                    table if table == b => a,
                    table => table,
                };
                let swap_effect = |effect: &mut Effect| effect.table = swapped(effect.table);
                self.changes.effects.change(|all| all.iter_mut().for_each(swap_effect));
                let swap_life = |life: &mut Life| life.table = swapped(life.table);
                self.changes.lives.change(|all| all.iter_mut().for_each(swap_life));
                let expired = std::mem::take(&mut rare.expired);
                rare.expired = expired.into_iter().map(|(table, name)| (swapped(table), name)).collect();
            }
        }
        rare.emptied = None;
    }

    fn tables(&self) -> Option<&Tables> {
        self.rare.as_ref()?.tables.as_ref()
    }

    /// How many states there are from before changes of whole tables.
    pub(super) fn table_changes(&self) -> usize {
        self.tables().map_or(0, |tables| tables.before.len())
    }

    /// Goes back to the state before a change of whole tables.
    pub(super) fn undo_tables_to(&mut self, changes: usize) {
        let Some(rare) = &mut self.rare else { return };
        let Some(tables) = &mut rare.tables else { return };
        if let Some(before) = tables.before.drain(changes..).next() {
            Before { changes: *self.changes, expired: rare.expired, origins: tables.origins } = before;
        }
    }

    /// Drops the saved states that no open savepoint needs.
    pub(super) fn forget_tables(&mut self) {
        if let Some(tables) = self.rare.as_mut().and_then(|rare| rare.tables.as_mut()) {
            tables.before.truncate(self.changes.tables_at_last().map_or(0, |first| first + 1));
        }
    }

    /// The changes of whole tables. They come before all others.
    pub fn take_table_changes(&mut self) -> Option<Box<Vec<WholeTables>>> {
        let tables = self.rare.as_mut()?.tables.take()?;
        Some(Box::new(tables.origins.changes()))
    }

    /// The table under which the source stores this table's data. None if the command has emptied it.
    #[inline]
    fn stored_table(&self, table: TableId) -> Option<TableId> {
        self.tables().map_or(Some(table), |tables| tables.origins.before(table))
    }

    /// The key under which the source stores this key's data. None if the command has emptied its table, or
    /// lacks a latch on it.
    #[inline]
    pub(super) fn stored<'k>(&self, key: KeyRef<'k>) -> Option<KeyRef<'k>> {
        let Some(rare) = &self.rare else { return Some(key) };
        self.stored_table(key.table)
            .filter(|_| !rare.undeclared.lacks(key))
            .map(|table| KeyRef { table, ..key })
    }

    /// The table whose slot indexes are used for new versions in this table. Indexes move with the data, even
    /// if it was emptied. A higher index would later be reached again in the table where the data ends up,
    /// and the elements of that version would reappear.
    pub(super) fn counted_table(&self, table: TableId) -> TableId {
        self.tables().map_or(table, |tables| tables.origins.origin(table))
    }

    /// The approximate number of keys in a table. Only for commands that hold latches on all tables.
    pub fn about_keys(&mut self, table: TableId) -> u64 {
        let stored = self.stored_table(table).map_or(0, |table| self.source.about_keys(table)) as i64;
        let added = self.changes.effects.iter().filter(|effect| effect.table == table);
        let added: i64 = added
            .map(|effect| match (&effect.change, effect.existed) {
                (Change::Put(_), Some(false)) => 1,
                (Change::Delete, Some(false)) => 0,
                (Change::Delete, _) => -1,
                _ => 0,
            })
            .sum();
        (stored + added).max(0) as u64
    }

    /// Visits the rows of a table that are not expired, slot by slot from this one on. Only for commands that have latches
    /// on all tables.
    pub fn visit_table(&mut self, table: TableId, from: Slot, visit: &mut VisitRow<'_>) -> Result<(), Stop> {
        self.visit_with_prefix(table, from, &[], visit)
    }

    /// As `visit_table`, but may leave out the names that do not begin with `prefix`.
    pub fn visit_with_prefix(
        &mut self,
        table: TableId,
        from: Slot,
        prefix: &[u8],
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        self.visit_slots(
            table,
            from,
            |source, table, slot, visit| source.rows_with_prefix(table, slot, prefix, visit),
            visit,
        )
    }

    /// As `visit_table`, but starts at a random row in each slot.
    pub fn visit_from_any(
        &mut self,
        table: TableId,
        from: Slot,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        let seed = self.random.u64(..);
        self.visit_slots(
            table,
            from,
            |source, table, slot, visit| source.rows(table, slot, Some(seed), visit),
            visit,
        )
    }

    fn visit_slots(
        &mut self,
        table: TableId,
        from: Slot,
        rows: impl Fn(&mut dyn Source, TableId, Slot, &mut VisitRow<'_>) -> Result<(), Stop>,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        let expired_until_ms = self.expired_until_ms();
        let is_alive = |head: RowHead| head.expire_ms.is_none_or(|end_ms| end_ms > expired_until_ms);
        let mut own: FxHashMap<&[u8], Option<RowHead>> = FxHashMap::default();
        let mut by_slot: BTreeMap<Slot, Vec<&[u8]>> = BTreeMap::new();
        for effect in self.changes.effects.iter().filter(|effect| effect.table == table) {
            let head = match &effect.change {
                Change::Put(row) => Some(RowHead { kind: row.kind, expire_ms: row.expire_ms }),
                _ => None,
            };
            if own.insert(&effect.name, head).is_none() {
                by_slot.entry(effect.slot).or_default().push(&effect.name);
            }
        }
        let stored = self.stored_table(table);
        let mut more = true;
        for slot in (from.0..self.scope.hash.slots()).map(Slot) {
            if let Some(stored) = stored {
                rows(self.source, stored, slot, &mut |slot, name, head| {
                    more = !is_alive(head) || own.contains_key(name) || visit(slot, name, head);
                    more
                })?;
            }
            for name in by_slot.get(&slot).into_iter().flatten() {
                let head = own[name].filter(|head| more && is_alive(*head));
                more = head.map_or(more, |head| visit(slot, name, head));
            }
            if !more {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Row;
    use crate::store::tx::testing::{Memory, scope};

    const SWAP: WholeTables = WholeTables::Swap { a: TableId(0), b: TableId(1) };
    const FLUSH: WholeTables = WholeTables::Flush { table: Some(TableId(0)) };

    fn put(tx: &mut Tx<'_>, table: u32, name: &str) {
        let key = tx.key_in(TableId(table), name.as_bytes());
        let existed = tx.row(key).expect("memory has all").is_some();
        tx.put(key, Row::string("v"), Some(existed));
    }

    fn delete(tx: &mut Tx<'_>, table: u32, name: &str) {
        let key = tx.key_in(TableId(table), name.as_bytes());
        if tx.row(key).expect("memory has all").is_some() {
            tx.delete(key);
        }
    }

    fn names(tx: &mut Tx<'_>, table: u32) -> Vec<String> {
        let mut names = Vec::new();
        tx.visit_table(TableId(table), Slot(0), &mut |_, name, _| {
            names.push(String::from_utf8_lossy(name).into_owned());
            true
        })
        .expect("memory has all");
        names.sort();
        names
    }

    /// Whatever is changed in whatever order: a command sees what it would see if each change had been a command.
    #[test]
    fn changes_of_tables_and_keys_are_seen_in_their_order() {
        let mut random = fastrand::Rng::with_seed(5);
        for _ in 0..300 {
            let mut memory = Memory::default();
            let mut model: [BTreeSet<String>; 3] = Default::default();
            let _ = memory.run(scope(), |tx| {
                for table in 0..3u32 {
                    put(tx, table, &format!("old{table}"));
                    model[table as usize].insert(format!("old{table}"));
                }
                Ok(())
            });
            let mut made = OwnChanges::default();
            let mut tx = Tx::new(scope(), &mut memory, &mut made);
            let mut kept = Vec::new();
            for _ in 0..20 {
                let [a, b] = [random.usize(0..3), random.usize(0..3)];
                let [table_a, table_b] = [a, b].map(|table| TableId(table as u32));
                let name = ["old0", "old1", "k0", "k1"][random.usize(0..4)];
                match random.u8(0..9) {
                    0 => {
                        tx.change_tables(WholeTables::Flush { table: Some(table_a) });
                        model[a].clear();
                    }
                    1 => {
                        tx.change_tables(WholeTables::Swap { a: table_a, b: table_b });
                        model.swap(a, b);
                    }
                    2 => kept.push((tx.savepoint(), model.clone())),
                    3 => {
                        if let Some((savepoint, then)) = kept.pop() {
                            tx.undo_to(savepoint);
                            model = then;
                        }
                    }
                    4 => kept.pop().into_iter().for_each(|(savepoint, _)| tx.keep(savepoint)),
                    5 | 6 => {
                        delete(&mut tx, a as u32, name);
                        model[a].remove(name);
                    }
                    _ => {
                        put(&mut tx, a as u32, name);
                        model[a].insert(name.to_owned());
                    }
                }
                for (table, right) in (0..).zip(&model) {
                    assert!(names(&mut tx, table).iter().eq(right), "{table}");
                    assert_eq!(tx.about_keys(TableId(table)), right.len() as u64);
                    let key = tx.key_in(TableId(table), b"old1");
                    assert_eq!(tx.row(key).expect("memory has all").is_some(), right.contains("old1"));
                }
            }
            let changes = tx.take_table_changes().map_or_else(Vec::new, |changes| *changes);
            let effects = made.take();
            for change in changes {
                memory.change_tables(change);
            }
            memory.apply(&effects);
            for (table, right) in (0..).zip(&model) {
                assert!(names(&mut Tx::new(scope(), &mut memory, &mut made), table).iter().eq(right));
            }
        }
    }

    #[test]
    fn a_state_is_kept_only_while_a_savepoint_needs_it() {
        let (mut memory, mut made) = (Memory::default(), OwnChanges::default());
        let mut tx = Tx::new(scope(), &mut memory, &mut made);
        let outer = tx.savepoint();
        for _ in 0..10 {
            let swap = |tx: &mut Tx<'_>| {
                tx.change_tables(SWAP);
                Ok(())
            };
            tx.attempt(swap).expect("it succeeds");
            assert_eq!(tx.table_changes(), 1);
        }
        tx.keep(outer);
        assert_eq!(tx.table_changes(), 0);
        tx.change_tables(SWAP);
        assert_eq!(tx.table_changes(), 0);
    }

    #[test]
    fn versions_are_made_from_the_index_that_goes_with_the_data() {
        let indexes = BTreeMap::from([(TableId(0), 21), (TableId(1), 1)]);
        let (mut memory, mut made) = (Memory { indexes, ..Memory::default() }, OwnChanges::default());
        let mut tx = Tx::new(scope(), &mut memory, &mut made);
        let index = |tx: &mut Tx<'_>, name: &str| {
            let key = tx.key(name.as_bytes());
            tx.new_version(key).expect("it is the first").0 >> 16
        };
        assert_eq!(index(&mut tx, "a"), 21);
        tx.change_tables(SWAP);
        assert_eq!(index(&mut tx, "b"), 1, "a second swap takes it to a slot that goes on at 2");
        tx.change_tables(FLUSH);
        assert_eq!(index(&mut tx, "c"), 1);
        tx.change_tables(SWAP);
        assert_eq!(index(&mut tx, "d"), 21);
    }

    #[test]
    fn a_record_swaps_no_two_tables_twice() {
        let (mut memory, mut made) = (Memory::default(), OwnChanges::default());
        let mut tx = Tx::new(scope(), &mut memory, &mut made);
        [SWAP, FLUSH, SWAP].into_iter().for_each(|change| tx.change_tables(change));
        let changes = tx.take_table_changes().expect("it has changed some");
        assert_eq!(*changes, [WholeTables::Flush { table: Some(TableId(1)) }]);
        let cycle = [(0, 1), (1, 2), (0, 1), (2, 3)].map(|(a, b)| [a, b].map(TableId));
        cycle.into_iter().for_each(|[a, b]| tx.change_tables(WholeTables::Swap { a, b }));
        let mut pairs: Vec<_> = tx
            .take_table_changes()
            .into_iter()
            .flat_map(|all| *all)
            .map(|change| format!("{change:?}"))
            .collect();
        let count = pairs.len();
        pairs.sort();
        pairs.dedup();
        assert_eq!((pairs.len(), count), (2, 2));
    }
}
