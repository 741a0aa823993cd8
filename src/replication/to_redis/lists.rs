//! Translates changes of long lists into pushes, and into LTRIM for removed items.
//!
//! A change is derived from what is remembered of the list's previous state. A list that is not remembered is
//! sent in full, once.

use super::changes::{OfVersion, OwnedKey};
use super::command_buffer::CommandBuffer;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::TableId;
use haypile_base::value::Blob;
use haypile_commands::types::list::{Difference, Remembered, difference};
use haypile_storage::store::row::ListEnds;
use rustc_hash::FxHashMap;

/// How many lists are remembered. Each takes about 100 bytes and its name.
const LISTS_MAX: usize = 200_000;

#[derive(Default)]
pub struct Lists(FxHashMap<(TableId, Blob), Remembered>);

impl Lists {
    /// Notes a list as the Redis has it.
    pub fn note(&mut self, table: TableId, name: Blob, now: Remembered) {
        let key = (table, name);
        if self.0.len() >= LISTS_MAX && !self.0.contains_key(&key) {
            // Evict any other list. It is sent in full when it next changes.
            let other = self.0.keys().next().cloned();
            other.and_then(|other| self.0.remove(&other));
        }
        self.0.insert(key, now);
    }

    pub fn forget(&mut self, table: TableId, name: &Blob) {
        if !self.0.is_empty() {
            self.0.remove(&(table, name.clone()));
        }
    }

    pub fn forget_tables(&mut self, tables: &[TableId]) {
        self.0.retain(|(table, _), _| !tables.contains(table));
    }

    /// A change with a new row.
    pub fn change(
        &mut self,
        key: &OwnedKey,
        (count, ends): (u64, ListEnds),
        elements: &OfVersion<'_>,
        out: &mut CommandBuffer,
    ) -> Result<(), Stop> {
        let name = (key.table, key.name.clone());
        let written: Vec<_> = elements.tagged(1).collect();
        let told = difference(self.0.get(&name), Remembered::new(count, ends), &written)?;
        let (difference, now) = told.ok_or(Stop::Cold)?;
        send(key, difference, elements, out)?;
        self.note(key.table, key.name.clone(), now);
        Ok(())
    }

    /// A change of items, and not of their number.
    pub fn change_inside(
        &mut self,
        key: &OwnedKey,
        elements: &OfVersion<'_>,
        out: &mut CommandBuffer,
    ) -> Result<(), Stop> {
        let before = self.0.get(&(key.table, key.name.clone())).ok_or(Stop::Cold)?;
        let now = (before.count, before.ends);
        self.change(key, now, elements, out)
    }
}

fn send(
    key: &OwnedKey,
    difference: Difference,
    elements: &OfVersion<'_>,
    out: &mut CommandBuffer,
) -> Result<(), Stop> {
    let read = |items: Vec<Bytes>| -> Result<Vec<Bytes>, Stop> {
        items.iter().map(|item| elements.read(key, item)).collect()
    };
    let OwnedKey { table, name, .. } = key;
    match difference {
        Difference::All(items) => {
            let items = read(items)?;
            out.command(*table, &[b"UNLINK", name]);
            out.with_all(*table, &[b"RPUSH", name], &items, 1);
        }
        Difference::AtEnds { gone: [first, last], head, tail } => {
            let (mut head, tail) = (read(head)?, read(tail)?);
            if first + last > 0 {
                let (from, to) = (first.to_string(), format!("-{}", last + 1));
                out.command(*table, &[b"LTRIM", name, from.as_bytes(), to.as_bytes()]);
            }
            head.reverse();
            out.with_all(*table, &[b"RPUSH", name], &tail, 1);
            out.with_all(*table, &[b"LPUSH", name], &head, 1);
        }
    }
    Ok(())
}
