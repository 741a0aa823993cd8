//! The maps that `haypile cluster restore` writes: one that makes the tables and keeps clients from them, and one that
//! opens them.
//!
//! In a cluster that is in use, the table has one copy until then, because a replica's link delivers nothing for the other
//! tables while it copies a slot. New members get their copies over separate links.

use super::table::{Tables, set_layout};
use crate::backups::{SavedTable, Settings};
use crate::cli::ClusterArgs;
use crate::entries::{Entry, Table, all_take_settings, entries};
use crate::first_use::describe_blocked;
use crate::map::{AddedTable, ChangedGroups, FIRST, Map, ReplicaGroup, Restore, UnknownFields, nodes_for};
use haypile_base::clock::now_ms;
use haypile_base::config::Consistency;
use haypile_base::slot::TableId;
use std::collections::BTreeMap;

/// The tables that are restored, by their new numbers. Each has its new name and copies, and its old number.
pub type Plan = BTreeMap<TableId, SavedTable>;

/// The cluster that is restored into, as its registry has it now.
pub struct Target(Tables);

impl Target {
    pub fn read(of: &ClusterArgs) -> Result<Target, String> {
        Tables::read(of).map(Target)
    }

    /// Whether a node has yet to delete the data of a removed table with this number.
    pub fn is_deleting(&self, number: TableId) -> Result<bool, String> {
        let is_held = entries(&self.0.found)?.iter().any(|(_, entry)| entry.holds.contains(&number));
        Ok(is_held && !self.map().has_table(number))
    }

    pub fn map(&self) -> &Map {
        &self.0.map
    }

    /// By id.
    pub fn addresses(&self) -> Result<BTreeMap<String, String>, String> {
        Ok(entries(&self.0.found)?.into_iter().map(|(id, entry)| (id, entry.address)).collect())
    }

    /// The number for a new table of this name: the `old` one, unless another table has it.
    pub fn number_for(&self, name: &str, old: Option<TableId>) -> Result<TableId, String> {
        self.0.is_free(name).map_err(|why| format!("{why}: give the restored table a new name with --as"))?;
        match old.filter(|old| !self.map().has_table(*old)) {
            Some(old) => Ok(old),
            None => self.0.next_number(&self.0.nodes_for_slots()?, 1),
        }
    }

    /// Checks that the cluster can have these tables.
    pub fn check(&self, plan: &Plan, settings: &Settings) -> Result<(), String> {
        let (found, nodes) = (&self.0.found, self.0.nodes_for_slots()?);
        all_take_settings(found, "restores")?;
        let first = Table::read(found)?;
        if first.slot_hash != settings.slot_hash {
            let (saved, here) = (&settings.slot_hash, first.slot_hash);
            return Err(format!(
                "the backup needs a cluster with slot_hash {saved}, and this one has {here} (cluster_clients sets crc16)"
            ));
        }
        for (number, SavedTable { number: TableId(saved), slots, copies, .. }) in plan {
            if *slots > first.slots || *number == FIRST && *slots != first.slots {
                return Err(format!(
                    "table {saved} needs a cluster with default_slot_num {slots}, and this one has {}",
                    first.slots
                ));
            }
            if nodes.len() < nodes_for(*copies) {
                let (needed, there) = (nodes_for(*copies), nodes.len());
                let most = (1..*copies).rfind(|fewer| nodes_for(*fewer) <= there).unwrap_or(1);
                return Err(format!(
                    "table {saved} has {copies} copies, which need {needed} nodes, and {there} are there: start more, or give --copies {most}"
                ));
            }
            for (_, Entry { address, tables, holds, .. }) in entries(found)? {
                if tables <= number.0 {
                    return Err(format!(
                        "{address} cannot have table {}: raise `databases` in its configuration",
                        number.0
                    ));
                }
                if holds.contains(number) {
                    return Err(describe_blocked(&address, *number));
                }
            }
        }
        Ok(())
    }

    /// `restore` says what becomes of each table, and `source` is for the event.
    pub fn begin(
        self,
        of: &ClusterArgs,
        (plan, settings): (&Plan, &Settings),
        restore: impl Fn(&SavedTable) -> Restore,
        source: &str,
    ) -> Result<(), String> {
        if let Some(first) = plan.get(&FIRST).filter(|first| first.layout() != self.map().layout(FIRST)) {
            set_layout(of, FIRST, first.layout())?;
        }
        let nodes = self.0.nodes_for_slots()?;
        self.0.change(format!("has begun to restore {} from {source}", shown(plan)), |epoch, map| {
            plan.iter().fold(map.clone(), |map, (&number, table)| {
                let (copies, consistency) = match plan.contains_key(&FIRST) {
                    true => (table.copies, table.consistency.clone()),
                    false => (1, Consistency::Async.word().into()),
                };
                let (password, others) = (table.password.clone(), UnknownFields::default());
                let added =
                    AddedTable { number, name: table.name.clone(), copies, consistency, password, others };
                let locations = nodes.iter().map(|(id, entry)| entry.location(id));
                let map = match number {
                    FIRST => map.with_topology(epoch, settings.topology),
                    _ => map.with_table_of(epoch, added, (table.slots, table.layout()), locations, now_ms()),
                };
                map.with_restore(epoch, number, Some(restore(table)))
            })
        })
    }

    /// All members must have the restored data.
    pub fn finish(&self, plan: &Plan) -> Result<(), String> {
        let before = plan.keys().map(|number| self.0.settings(*number)).collect::<Result<Vec<_>, _>>()?;
        let nodes = self.0.nodes_for_slots()?;
        self.0.change(format!("has restored {}", shown(plan)), |epoch, map| {
            plan.iter().zip(&before).fold(map.clone(), |map, ((&number, table), before)| {
                let (before, wanted) = ((before.0, &*before.1), (table.copies, &*table.consistency));
                let map = if before == wanted {
                    map
                } else {
                    with_next_members(map.with_copies(epoch, number, before, wanted), (number, table), &nodes)
                };
                map.with_bound(epoch, number, table.max_disk_bytes.unwrap_or(0))
                    .with_restore(epoch, number, None)
            })
        })
    }

    /// How many slots do not yet have the copies and the consistency of their table.
    pub fn unsettled(&self, plan: &Plan) -> usize {
        let unconfirmed = |table| self.map().unconfirmed().get(table).map_or(0, |slots| slots.len());
        plan.keys().map(|table| self.map().slots_to_resize(*table).max(unconfirmed(table))).sum()
    }
}

/// Has slots with one copy get the others where a new table would have them. The planner would scatter them slot by slot.
fn with_next_members(map: Map, (number, table): (TableId, &SavedTable), nodes: &[(String, Entry)]) -> Map {
    if table.copies == 1 || table.is_single || nodes.len() < nodes_for(table.copies) {
        return map;
    }
    let new =
        Map::first(table.slots, table.copies.into(), nodes.iter().map(|(id, entry)| entry.location(id)), 0);
    let mut changed = ChangedGroups::new();
    for (group, slots) in
        map.groups_of(number).filter(|(group, _)| group.members.len() == 1 && group.next.is_empty())
    {
        if let Some((like, _)) = new.groups().find(|(like, _)| like.primary == group.primary) {
            let group = ReplicaGroup { next: like.members.clone(), ..group.clone() };
            changed.extend(slots.iter().map(|slot| ((number, *slot), group.clone())));
        }
    }
    map.with(map.epoch(), &changed)
}

fn shown(plan: &Plan) -> String {
    match plan.first_key_value() {
        Some((&FIRST, _)) | None => "the cluster".into(),
        Some((number, table)) => format!("table {} as {} ({})", table.number.0, table.name, number.0),
    }
}
