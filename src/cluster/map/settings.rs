//! The copies and the consistency of tables, where an operator has changed them, the tables that are being restored,
//! and whether the cluster is a standby.
//!
//! The planner brings the replica groups to the new number of copies. Meanwhile a write to a `majority` table needs
//! a majority of the members that its group has.
//!
//! When a table begins to wait for replicas, its earlier writes may still be on the primaries alone. So its slots are
//! *unconfirmed* until their primary, with the new map in force, has paused them and has seen all their records on a
//! majority. Until then operators are told that the table is becoming `majority`.

use super::{FIRST, Map, all_as_text};
use haypile_base::config::Consistency;
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, TableSlots};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Changes {
    /// The copies and the consistency of the first table. None: as the nodes' configuration says.
    first: Option<(u16, String)>,
    /// The most copies that each changed table has had. Some of its groups may still have so many, and so may the
    /// map of a primary that has been replaced.
    most_copies: BTreeMap<u32, u16>,
    #[serde(with = "all_as_text")]
    unconfirmed: TableSlots,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    restores: Vec<(TableId, Restore)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<Standby>>,
}

/// What a table is being restored from. It is not served meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The id of the cluster that was backed up, and the table's number there.
    pub cluster: String,
    pub table: TableId,
    pub moment_ms: u64,
    /// How many it gets in the end.
    pub copies: u16,
    /// The index that a slot gets together with its data.
    pub index: u64,
}

/// The part of the map that makes a cluster a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The id of the cluster that it follows, and some of that cluster's nodes.
    pub source: String,
    pub addresses: Vec<String>,
    /// None: all.
    pub tables: Option<BTreeSet<TableId>>,
    /// For all traffic from the source, after compression. 0: no limit.
    pub bytes_per_second: u64,
    /// Some slots of these tables are at no moment of the source, so the tables are not served.
    pub copying: BTreeSet<TableId>,
    pub data: Data,
    /// Also tells this time as a standby from earlier ones.
    pub since_ms: u64,
}

/// Whose data a standby has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Data {
    OfSource,
    /// Its own, which its future source is still fetching.
    HandedOver,
    /// Its own, from before its source was promoted. With `force`, it may drop writes that it cannot save.
    Returned {
        force: bool,
    },
}

impl Standby {
    pub fn follows(&self, table: TableId) -> bool {
        self.tables.as_ref().is_none_or(|tables| tables.contains(&table))
    }
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        *self == Changes::default()
    }

    pub(super) fn remove(&mut self, table: TableId) {
        self.most_copies.remove(&table.0);
        self.unconfirmed.remove(&table);
        self.restores.retain(|(of, _)| *of != table);
    }

    /// For a new table that gets the replica groups of the first.
    pub(super) fn add_like_first(&mut self, table: TableId) {
        self.most_copies.extend(self.most_copies.get(&FIRST.0).copied().map(|most| (table.0, most)));
        self.unconfirmed.extend(self.unconfirmed.get(&FIRST).cloned().map(|slots| (table, slots)));
    }
}

pub(super) fn level(copies: u16, consistency: &str) -> usize {
    if consistency == Consistency::Majority.word() { usize::from(copies / 2) } else { 0 }
}

impl Map {
    pub fn restore_of(&self, table: TableId) -> Option<&Restore> {
        self.changes.restores.iter().find(|(of, _)| *of == table).map(|(_, restore)| restore)
    }

    /// Internal.
    #[doc(hidden)]
    pub fn standby(&self) -> Option<&Standby> {
        self.changes.standby.as_deref()
    }

    pub(crate) fn with_standby(&self, epoch: u32, standby: Option<Standby>) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        next.changes.standby = standby.map(Box::new);
        next
    }

    /// Internal: whether a standby is copying slots of this table, and so does not serve it.
    #[doc(hidden)]
    pub fn is_copying(&self, table: TableId) -> bool {
        self.standby().is_some_and(|standby| standby.copying.contains(&table))
    }

    /// The next map, in which the restore of a table begins or ends.
    pub(crate) fn with_restore(&self, epoch: u32, table: TableId, restore: Option<Restore>) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        next.changes.restores.retain(|(of, _)| *of != table);
        next.changes.restores.extend(restore.map(|restore| (table, restore)));
        next
    }

    /// The copies and the consistency of a table. None for the first, while the nodes' configuration decides.
    pub fn settings(&self, table: TableId) -> Option<(u16, &str)> {
        match table {
            FIRST => self.changes.first.as_ref().map(|(copies, consistency)| (*copies, &**consistency)),
            _ => self.added.get(&table).map(|added| (added.copies, &*added.consistency)),
        }
    }

    /// How many copies a table should have. `first` is that number for the first table, unless it was changed.
    pub fn copies(&self, table: TableId, first: u16) -> u16 {
        self.settings(table).map_or(first, |(copies, _)| copies)
    }

    /// The next map, in which a table has other copies or another consistency than `before`.
    pub fn with_copies(
        &self,
        epoch: u32,
        table: TableId,
        before: (u16, &str),
        (copies, consistency): (u16, &str),
    ) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        match next.added.get_mut(&table) {
            Some(added) => (added.copies, added.consistency) = (copies, consistency.to_owned()),
            None => {
                assert_eq!(table, FIRST, "only a table that exists is changed");
                next.changes.first = Some((copies, consistency.to_owned()));
            }
        }
        let most = next.changes.most_copies.entry(table.0).or_insert(before.0);
        *most = copies.max(*most);
        if level(copies, consistency) == 0 {
            next.changes.unconfirmed.remove(&table);
        } else if level(before.0, before.1) == 0 {
            next.changes.unconfirmed.insert(table, set::all(self.slots_in(table)));
        }
        next
    }

    /// For each table with `settings`: the most replicas that a write may need.
    pub fn levels(&self) -> BTreeMap<TableId, usize> {
        let of = |table: TableId| {
            let (copies, consistency) = self.settings(table)?;
            Some((
                table,
                level(self.changes.most_copies.get(&table.0).copied().unwrap_or(copies), consistency),
            ))
        };
        self.tables().filter_map(of).collect()
    }

    pub fn unconfirmed(&self) -> &TableSlots {
        &self.changes.unconfirmed
    }

    /// Notes that most members have all records of these slots. That counts only in groups with all their copies.
    pub fn confirmed(mut self, slots: &TableSlots) -> Map {
        let whole = self.slots_of(|group| group.members.len() >= usize::from(self.copies(group.table, 0)));
        self.changes.unconfirmed = set::without(&self.changes.unconfirmed, &set::common(slots, &whole));
        self.changes.unconfirmed.retain(|_, slots| !slots.is_empty());
        self
    }

    /// What operators are told of a table that is to have this consistency.
    pub fn consistency_shown<'c>(&self, table: TableId, consistency: &'c str) -> &'c str {
        if self.changes.unconfirmed.contains_key(&table) { "becoming majority" } else { consistency }
    }

    /// How many slots of a changed table have more or fewer members than it should have.
    pub fn slots_to_resize(&self, table: TableId) -> usize {
        let groups = self.groups_of(table).filter(|_| self.changes.most_copies.contains_key(&table.0));
        let others = groups.filter(|(group, _)| group.members.len() != usize::from(self.copies(table, 0)));
        others.map(|(_, slots)| slots.len()).sum()
    }

    /// The slots of which a node has one of several copies here, while `next` wants only one.
    pub fn surplus_of(&self, node: &str, next: &Map) -> TableSlots {
        self.slots_of(|group| group.has(node) && group.members.len() > 1 && next.copies(group.table, 0) == 1)
    }
}
