//! The cluster map: which nodes have copies of which slots, which of them is the primary, and since when.
//!
//! The registry holds the map, and every node keeps a copy. Each change gets a new epoch, and is written only
//! over the map that it was derived from.

mod settings;

use crate::topology::Topology;
use haypile_base::config::Layout;
use haypile_base::disk_budget::TABLE_MIN_BYTES;
use haypile_base::invariant;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use settings::Changes;
pub use settings::{Data, Restore, Standby};
use std::collections::BTreeMap;

/// The table that every cluster has. Its number of copies and its consistency come from the nodes'
/// configuration, until an operator changes them.
pub const FIRST: TableId = TableId(0);

/// A table that was added to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedTable {
    pub number: TableId,
    pub name: String,
    pub copies: u16,
    pub consistency: String,
    /// The hash of the password. None if clients cannot log in with the table's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    #[serde(flatten)]
    pub others: UnknownFields,
}

impl AddedTable {
    /// How many replicas must have a write before the client gets its reply.
    pub fn level(&self) -> usize {
        settings::level(self.copies, &self.consistency)
    }
}

/// New replica groups for some slots.
pub type ChangedGroups = BTreeMap<(TableId, Slot), ReplicaGroup>;

/// The nodes that hold some slots of a table, and the primary among them. Nodes are named by the ids of their
/// data directories.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaGroup {
    /// Not serialised here: the stored map lists the groups under their table.
    #[serde(skip)]
    pub table: TableId,
    /// The nodes that have a copy, the primary included.
    pub members: Vec<String>,
    /// The members that the group is changing to. Those that have no copy yet are doing a full sync. Empty if
    /// no change is under way.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<String>,
    /// A voter without data, which makes the number of voters odd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<String>,
    pub primary: String,
    /// The leader transfer target: the node that becomes the primary as soon as it has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heir: Option<String>,
    /// The boot id of the primary's machine when it was chosen. After a reboot the primary may lack records.
    pub start: String,
    /// The epoch in which the primary was chosen. It is the counter part of the terms of its records.
    pub epoch: u32,
    /// When the primary was chosen, in milliseconds since 1970.
    pub since_ms: u64,
    #[serde(flatten)]
    pub others: UnknownFields,
}

/// Fields that a newer version has written and this one does not know. They are written back unchanged. The
/// values are JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, serde_json::Value>", into = "BTreeMap<String, serde_json::Value>")]
pub struct UnknownFields(BTreeMap<String, String>);

impl From<BTreeMap<String, serde_json::Value>> for UnknownFields {
    fn from(fields: BTreeMap<String, serde_json::Value>) -> UnknownFields {
        UnknownFields(fields.into_iter().map(|(name, value)| (name, value.to_string())).collect())
    }
}

impl From<UnknownFields> for BTreeMap<String, serde_json::Value> {
    fn from(UnknownFields(fields): UnknownFields) -> BTreeMap<String, serde_json::Value> {
        let value = |text: String| serde_json::from_str(&text).expect("it was JSON when it was read");
        fields.into_iter().map(|(name, text)| (name, value(text))).collect()
    }
}

impl ReplicaGroup {
    pub fn has(&self, node: &str) -> bool {
        self.members.iter().any(|member| member == node)
    }

    /// The members and the witness.
    pub fn voters(&self) -> impl Iterator<Item = &String> + Clone {
        self.members.iter().chain(&self.witness)
    }

    /// Whether `holds` is true for a majority of the voters.
    pub fn has_majority(&self, holds: impl Fn(&String) -> bool) -> bool {
        2 * self.voters().filter(|voter| holds(voter)).count() > self.voters().count()
    }

    /// The nodes that may have data: the members, and those that are joining.
    pub fn copies(&self) -> impl Iterator<Item = &String> {
        self.members.iter().chain(self.joining())
    }

    /// The nodes that are copying the slots and are not members yet.
    pub fn joining(&self) -> impl Iterator<Item = &String> {
        self.next.iter().filter(|node| !self.has(node))
    }
}

/// How many nodes a cluster needs for this many copies. An even number of copies needs a witness, too.
pub fn nodes_for(copies: u16) -> usize {
    usize::from(copies) + usize::from(copies.is_multiple_of(2))
}

/// A node that can be given slots, and its failure domains.
#[derive(Clone, Debug)]
pub struct NodeLocation {
    pub id: String,
    /// The boot id of its machine. Nodes with the same boot id share a machine.
    pub start: String,
    /// Empty if the rack is unknown.
    pub rack: String,
}

impl From<&(String, String)> for NodeLocation {
    fn from((id, start): &(String, String)) -> NodeLocation {
        NodeLocation { id: id.clone(), start: start.clone(), rack: String::new() }
    }
}

/// Picks the node for one more copy of some slots. In order of priority, it prefers a machine that none of
/// the `chosen` nodes is on, then another rack, then a node with fewer copies than its share, then the next
/// node of the list.
fn best_beside(chosen: &[usize], nodes: &[NodeLocation], copied: &[usize], copies: usize) -> Option<usize> {
    let rank = |at: &usize| {
        let own = &nodes[*at];
        let count = |is_near: &dyn Fn(&NodeLocation) -> bool| {
            chosen.iter().filter(|of| is_near(&nodes[**of])).count()
        };
        let machines = count(&|other| other.start == own.start);
        let racks = count(&|other| !own.rack.is_empty() && other.rack == own.rack);
        let surplus = (copied[*at] + 2).saturating_sub(copies);
        (machines, racks, surplus, (at + nodes.len() - chosen[0]) % nodes.len())
    };
    (0..nodes.len()).filter(|at| !chosen.contains(at)).min_by_key(rank)
}

/// How far a table with the layout `single` has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Stage {
    /// It was spread, and is served as before until its slots have one replica group.
    Merging,
    /// It is served only while all its slots have one primary.
    Single,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "StoredMap", try_from = "StoredMap")]
pub struct Map {
    epoch: u32,
    slots: u16,
    added: BTreeMap<TableId, AddedTable>,
    /// The tables that have another number of slots than the first.
    slot_counts: BTreeMap<TableId, u16>,
    /// The tables with the layout `single`.
    single: BTreeMap<TableId, Stage>,
    /// The tables that have a bound on the disk, in bytes for one copy of all slots.
    bounds: BTreeMap<TableId, u64>,
    groups: BTreeMap<ReplicaGroup, SlotSet>,
    topology: Topology,
    changes: Changes,
    others: UnknownFields,
}

impl Map {
    /// The map of a new cluster, with one table.
    pub fn first(
        slots: u16,
        copies: usize,
        nodes: impl IntoIterator<Item: Into<NodeLocation>>,
        since_ms: u64,
    ) -> Map {
        Map::first_of((slots, Layout::Spread), copies, nodes, since_ms)
    }

    /// Like `first`, with a layout.
    pub fn first_of(
        (slots, layout): (u16, Layout),
        copies: usize,
        nodes: impl IntoIterator<Item: Into<NodeLocation>>,
        since_ms: u64,
    ) -> Map {
        Map::empty(1, slots, UnknownFields::default()).share_out((FIRST, copies, layout), nodes, 1, since_ms)
    }

    fn empty(epoch: u32, slots: u16, others: UnknownFields) -> Map {
        let (added, slot_counts, single, bounds, groups, topology, changes) = Default::default();
        Map { epoch, slots, added, slot_counts, single, bounds, groups, topology, changes, others }
    }

    /// Distributes all slots of a table. Each node becomes the primary of an equal share, or with the layout
    /// `single` the node with the fewest such tables gets all. The nodes after a primary in the list get the
    /// copies, as far as they are on other machines and in other racks. Needs at least `nodes_for(copies)`
    /// nodes.
    fn share_out(
        mut self,
        (table, copies, layout): (TableId, usize, Layout),
        nodes: impl IntoIterator<Item: Into<NodeLocation>>,
        epoch: u32,
        since_ms: u64,
    ) -> Map {
        let nodes: Vec<NodeLocation> = nodes.into_iter().map(Into::into).collect();
        let count = self.slots_in(table);
        let from = |at: usize| (usize::from(count) * at / nodes.len()) as u16;
        let (mut copied, mut only) = (vec![0; nodes.len()], None);
        if layout == Layout::Single {
            let held = |node: &NodeLocation| self.single_tables(|group| group.has(&node.id));
            // `best_beside` does not tell counts below `copies` apart.
            copied = nodes.iter().map(|node| copies + held(node)).collect();
            only = (0..nodes.len()).min_by_key(|at| (self.tables_led_by(&nodes[*at].id), copied[*at]));
            self.single.insert(table, Stage::Single);
        }
        for (at, NodeLocation { id, start, .. }) in nodes.iter().enumerate() {
            let slots: SlotSet = match only {
                None => (from(at)..from(at + 1)).map(Slot).collect(),
                Some(only) if only == at => set::all(count),
                Some(_) => continue,
            };
            if slots.is_empty() {
                continue;
            }
            let mut chosen = vec![at];
            for _ in 1..copies {
                let next = best_beside(&chosen, &nodes, &copied, copies);
                next.iter().for_each(|next| copied[*next] += 1);
                chosen.extend(next);
            }
            let witness = best_beside(&chosen, &nodes, &copied, copies).filter(|_| copies.is_multiple_of(2));
            let mut members: Vec<String> = chosen.into_iter().map(|at| nodes[at].id.clone()).collect();
            members.sort();
            invariant!(members.len() == copies, "a new table has all {copies} copies: {members:?}");
            let witness = witness.map(|at| nodes[at].id.clone());
            let (primary, start) = (id.clone(), start.clone());
            let (next, heir, others) = (Vec::new(), None, UnknownFields::default());
            let group =
                ReplicaGroup { table, members, next, witness, primary, heir, start, epoch, since_ms, others };
            self.groups.insert(group, slots);
        }
        self
    }

    /// The next map, with one more table, whose number must be unused.
    pub fn with_table(
        &self,
        epoch: u32,
        added: AddedTable,
        nodes: impl IntoIterator<Item: Into<NodeLocation>>,
        since_ms: u64,
    ) -> Map {
        self.with_table_of(epoch, added, (self.slots, Layout::Spread), nodes, since_ms)
    }

    /// Like `with_table`, with a number of slots and a layout.
    pub fn with_table_of(
        &self,
        epoch: u32,
        added: AddedTable,
        (slots, layout): (u16, Layout),
        nodes: impl IntoIterator<Item: Into<NodeLocation>>,
        since_ms: u64,
    ) -> Map {
        assert!(slots > 0, "a table has slots");
        let mut next = Map { epoch, ..self.clone() };
        let table = (added.number, usize::from(added.copies), layout);
        next.slot_counts.extend((slots != self.slots).then_some((added.number, slots)));
        next.added.insert(added.number, added);
        next.share_out(table, nodes, epoch, since_ms)
    }

    /// The next map, with one more table, which has the layout and the replica groups of the first.
    pub(crate) fn with_table_like_first(&self, epoch: u32, added: AddedTable, since_ms: u64) -> Map {
        let (mut next, table) = (Map { epoch, ..self.clone() }, added.number);
        assert!(self.tables().all(|other| other != table), "a table is added once");
        next.added.insert(table, added);
        next.changes.add_like_first(table);
        next.single.extend(self.single.get(&FIRST).map(|stage| (table, *stage)));
        for (group, slots) in self.groups_of(FIRST) {
            let group = ReplicaGroup { table, epoch, since_ms, ..group.clone() };
            next.groups.entry(group).or_default().extend(slots);
        }
        next
    }

    /// The next map, in which a table is to have this layout. No slot moves by that alone.
    pub fn with_layout(&self, epoch: u32, table: TableId, layout: Layout) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        match layout {
            Layout::Spread => drop(next.single.remove(&table)),
            Layout::Single => drop(next.single.entry(table).or_insert(Stage::Merging)),
        }
        next.merged()
    }

    /// The next map, in which a table has this bound on the disk. 0 means none.
    pub fn with_bound(&self, epoch: u32, table: TableId, max_bytes: u64) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        next.bounds.insert(table, max_bytes);
        next.bounds.retain(|_, max_bytes| *max_bytes > 0);
        next
    }

    pub fn with_topology(&self, epoch: u32, topology: Topology) -> Map {
        Map { epoch, topology, ..self.clone() }
    }

    pub fn topology(&self) -> Topology {
        self.topology
    }

    pub fn bound(&self, table: TableId) -> Option<u64> {
        self.bounds.get(&table).copied()
    }

    /// A node's shares of the tables' bounds, by the number of slots whose primary it is.
    pub fn bounds_of(&self, node: &str) -> BTreeMap<TableId, u64> {
        let share = |(table, max_bytes): (&TableId, &u64)| {
            let own = self.groups_of(*table).filter(|(group, _)| group.primary == node);
            let slots: usize = own.map(|(_, slots)| slots.len()).sum();
            // A few slots can have far more than their share by chance, or by one long value.
            let min_bytes = TABLE_MIN_BYTES.min(max_bytes / 8);
            (slots > 0)
                .then(|| (*table, min_bytes.max(max_bytes / u64::from(self.slots_in(*table)) * slots as u64)))
        };
        self.bounds.iter().filter_map(share).collect()
    }

    /// The next map, with a table's name or password changed.
    pub fn with_settings(&self, epoch: u32, added: AddedTable) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        next.added.insert(added.number, added);
        next
    }

    /// The next map, without a table.
    pub fn without_table(&self, epoch: u32, table: TableId) -> Map {
        let mut next = Map { epoch, ..self.clone() };
        next.added.remove(&table);
        next.slot_counts.remove(&table);
        next.single.remove(&table);
        next.bounds.remove(&table);
        next.changes.remove(table);
        next.groups.retain(|group, _| group.table != table);
        next
    }

    /// The tables besides the first.
    pub fn added(&self) -> impl Iterator<Item = &AddedTable> {
        self.added.values()
    }

    /// All slots of all tables.
    pub fn all(&self) -> TableSlots {
        self.tables().map(|table| (table, set::all(self.slots_in(table)))).collect()
    }

    /// The numbers of all tables.
    pub fn tables(&self) -> impl Iterator<Item = TableId> {
        std::iter::once(FIRST).chain(self.added.keys().copied())
    }

    pub(crate) fn has_table(&self, number: TableId) -> bool {
        self.tables().any(|table| table == number)
    }

    /// The layout that a table has, or is changing to.
    pub fn layout(&self, table: TableId) -> Layout {
        if self.single.contains_key(&table) { Layout::Single } else { Layout::Spread }
    }

    /// Whether a table has the layout `single`, and the change to it is over.
    pub fn is_single(&self, table: TableId) -> bool {
        self.single.get(&table) == Some(&Stage::Single)
    }

    /// Whether the map says something that earlier versions would misread or not keep to.
    pub fn excludes_earlier_versions(&self) -> bool {
        !self.single.is_empty() || !self.slot_counts.is_empty()
    }

    /// The epoch of the last change.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The number of slots in the first table.
    pub fn slots(&self) -> u16 {
        self.slots
    }

    /// The number of slots in a table.
    pub fn slots_in(&self, table: TableId) -> u16 {
        self.slot_counts.get(&table).copied().unwrap_or(self.slots)
    }

    pub fn groups_of(&self, table: TableId) -> impl Iterator<Item = (&ReplicaGroup, &SlotSet)> {
        self.groups().filter(move |(group, _)| group.table == table)
    }

    pub fn groups(&self) -> impl Iterator<Item = (&ReplicaGroup, &SlotSet)> {
        self.groups.iter()
    }

    pub fn group(&self, table: TableId, slot: Slot) -> &ReplicaGroup {
        let of = self.groups.iter().find(|(group, slots)| group.table == table && slots.contains(&slot));
        of.expect("every slot has a primary: checked when the map was read").0
    }

    /// The number of slots of which a node is the primary.
    pub fn led_by(&self, node: &str) -> usize {
        self.groups().filter(|(group, _)| group.primary == node).map(|(_, slots)| slots.len()).sum()
    }

    /// The number of tables with the layout `single` of which a node is the primary.
    pub fn tables_led_by(&self, node: &str) -> usize {
        self.single_tables(|group| group.primary == node)
    }

    /// Counts the tables with the layout `single` for all of whose groups `holds` is true.
    fn single_tables(&self, holds: impl Fn(&ReplicaGroup) -> bool) -> usize {
        self.single.keys().filter(|table| self.groups_of(**table).all(|(group, _)| holds(group))).count()
    }

    /// The slots of which a node has a copy.
    pub fn copied_by(&self, node: &str) -> TableSlots {
        self.slots_of(|group| group.has(node))
    }

    /// The slots that a node is copying in order to become a member.
    pub fn joined_by(&self, node: &str) -> TableSlots {
        self.slots_of(|group| group.joining().any(|joining| joining == node))
    }

    fn slots_of(&self, is_meant: impl Fn(&ReplicaGroup) -> bool) -> TableSlots {
        let mut all = TableSlots::new();
        let meant = self.groups().filter(|(group, _)| is_meant(group));
        meant.for_each(|(group, slots)| set::add(&mut all, group.table, slots));
        all
    }

    /// The next map, with new replica groups for some slots.
    pub fn with(&self, epoch: u32, changed: &ChangedGroups) -> Map {
        invariant!(changed.iter().all(|(name, of)| name.0 == of.table), "slots stay in their table");
        let mut groups: BTreeMap<ReplicaGroup, SlotSet> = BTreeMap::new();
        for (group, slots) in &self.groups {
            for slot in slots {
                let group = changed.get(&(group.table, *slot)).unwrap_or(group);
                match groups.get_mut(group) {
                    Some(slots) => drop(slots.insert(*slot)),
                    None => drop(groups.insert(group.clone(), SlotSet::from([*slot]))),
                }
            }
        }
        Map { epoch, groups, ..self.clone() }.merged()
    }

    /// Gives each table with the layout `single` one replica group, if its groups have the same nodes in the
    /// same roles. Whatever changes that group then changes all slots at once.
    fn merged(mut self) -> Map {
        for table in self.single.keys().copied().collect::<Vec<_>>() {
            let groups: Vec<&ReplicaGroup> = self.groups_of(table).map(|(group, _)| group).collect();
            let Some(one) = merge(&groups) else { continue };
            self.groups.retain(|group, _| group.table != table);
            self.groups.insert(one, set::all(self.slots_in(table)));
            self.single.insert(table, Stage::Single);
        }
        self
    }
}

/// The group that can stand for all of these, if there is one.
fn merge(groups: &[&ReplicaGroup]) -> Option<ReplicaGroup> {
    let oldest = *groups.iter().min_by_key(|group| group.epoch)?;
    let newest = *groups.iter().max_by_key(|group| group.epoch)?;
    let is_alike = |group: &&ReplicaGroup| {
        (&group.primary, &group.members, &group.next, &group.witness)
            == (&oldest.primary, &oldest.members, &oldest.next, &oldest.witness)
            // No election renews the boot id of an only copy.
            && (group.start == oldest.start || group.members.len() == 1)
    };
    let heir = oldest.heir.clone().filter(|_| groups.iter().all(|group| group.heir == oldest.heir));
    // The primary goes on with the terms that it has begun. If it begins one again, as after a restart, that
    // must not be lower than any of them.
    let (epoch, since_ms) = (newest.epoch, newest.since_ms);
    groups.iter().all(is_alike).then(|| ReplicaGroup { heir, epoch, since_ms, ..oldest.clone() })
}

/// The version of the stored form. Other versions are refused. A standby's keeps out the releases that would take writes.
const FORMAT: u32 = 1;
const FORMAT_OF_STANDBY: u32 = 2;

#[derive(Serialize, Deserialize)]
struct StoredMap {
    format: u32,
    epoch: u32,
    slots: u16,
    /// Of the first table. None means `spread`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    layout: Option<Stage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_disk_bytes: Option<u64>,
    /// The replica groups of the first table.
    ranges: Vec<Range>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tables: Vec<StoredTable>,
    #[serde(default, skip_serializing_if = "Topology::is_shown")]
    topology: Topology,
    #[serde(default, skip_serializing_if = "Changes::is_empty")]
    changes: Changes,
    #[serde(flatten)]
    others: UnknownFields,
}

#[derive(Serialize, Deserialize)]
struct StoredTable {
    /// None means as many as the first table has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slots: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    layout: Option<Stage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_disk_bytes: Option<u64>,
    ranges: Vec<Range>,
    #[serde(flatten)]
    added: AddedTable,
}

#[derive(Serialize, Deserialize)]
struct Range {
    #[serde(with = "as_text")]
    slots: SlotSet,
    #[serde(flatten)]
    group: ReplicaGroup,
}

impl From<Map> for StoredMap {
    fn from(map: Map) -> StoredMap {
        let Map { epoch, slots, added, slot_counts, single, bounds, groups, topology, changes, others } = map;
        let mut ranges: BTreeMap<TableId, Vec<Range>> = BTreeMap::new();
        for (group, slots) in groups {
            ranges.entry(group.table).or_default().push(Range { slots, group });
        }
        let mut of = |table: TableId| ranges.remove(&table).unwrap_or_default();
        let first = of(FIRST);
        let tables = added.into_iter().map(|(table, added)| {
            let (slots, layout) = (slot_counts.get(&table).copied(), single.get(&table).copied());
            StoredTable {
                slots,
                layout,
                max_disk_bytes: bounds.get(&table).copied(),
                ranges: of(table),
                added,
            }
        });
        let (layout, max_disk_bytes) = (single.get(&FIRST).copied(), bounds.get(&FIRST).copied());
        StoredMap {
            format: if changes.standby.is_some() { FORMAT_OF_STANDBY } else { FORMAT },
            epoch,
            slots,
            layout,
            max_disk_bytes,
            tables: tables.collect(),
            ranges: first,
            topology,
            changes,
            others,
        }
    }
}

impl TryFrom<StoredMap> for Map {
    type Error = String;

    fn try_from(stored: StoredMap) -> Result<Map, String> {
        let StoredMap { format, epoch, slots, layout, max_disk_bytes, ranges, tables, topology, .. } = stored;
        if format != FORMAT && (format != FORMAT_OF_STANDBY || stored.changes.standby.is_none()) {
            return Err(format!("it has format {format}; this program knows {FORMAT}"));
        }
        let mut map = Map { topology, changes: stored.changes, ..Map::empty(epoch, slots, stored.others) };
        map.single.extend(layout.map(|stage| (FIRST, stage)));
        map.bounds.extend(max_disk_bytes.map(|bytes| (FIRST, bytes)));
        map.read(FIRST, ranges)?;
        for StoredTable { slots, layout, max_disk_bytes, ranges, added } in tables {
            let number = added.number;
            if number == FIRST || map.added.insert(number, added).is_some() {
                return Err(format!("table {} stands there twice", number.0));
            }
            if slots.is_some_and(|slots| slots > map.slots) {
                return Err(format!("table {} has more slots than the first", number.0));
            }
            map.slot_counts.extend(slots.map(|slots| (number, slots)));
            map.single.extend(layout.map(|stage| (number, stage)));
            map.bounds.extend(max_disk_bytes.map(|bytes| (number, bytes)));
            map.read(number, ranges)?;
        }
        Ok(map)
    }
}

impl Map {
    /// Adds the replica groups of a table. Together they must name each slot exactly once.
    fn read(&mut self, table: TableId, ranges: Vec<Range>) -> Result<(), String> {
        let mut all = SlotSet::new();
        for Range { slots, group } in ranges {
            if !group.has(&group.primary) || group.epoch > self.epoch {
                return Err(format!("{} cannot be the primary of its slots", group.primary));
            }
            if [&group.members, &group.next].iter().any(|nodes| !nodes.is_sorted_by(|a, b| a < b)) {
                return Err("a node stands there twice".into());
            }
            if group.witness.as_ref().is_some_and(|witness| group.has(witness)) {
                return Err("a witness has data".into());
            }
            if slots.iter().any(|slot| !all.insert(*slot)) {
                return Err("a slot stands there twice".into());
            }
            // The same group may be listed with several ranges.
            self.groups.entry(ReplicaGroup { table, ..group }).or_default().extend(slots);
        }
        let count = self.slots_in(table);
        if all.len() != usize::from(count) || all.last().is_none_or(|last| last.0 >= count) {
            return Err(format!("it does not name each of the {count} slots"));
        }
        Ok(())
    }
}

/// Serialises slots of several tables as text, like `0-3,7 2:0-9`.
pub mod all_as_text {
    use haypile_base::slot::set::{self, TableSlots};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(slots: &TableSlots, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&set::shown_all(slots))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<TableSlots, D::Error> {
        let text = String::deserialize(from)?;
        set::parse_all(&text).map_err(|_| D::Error::custom(format!("{text:?} names no slots")))
    }
}

/// Serialises a set of slots as text, like `0-3,7`.
pub mod as_text {
    use haypile_base::slot::set::{self, SlotSet};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(slots: &SlotSet, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&set::shown(slots))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<SlotSet, D::Error> {
        let text = String::deserialize(from)?;
        match &*text {
            "" => Ok(SlotSet::new()),
            text => set::parse(text.as_bytes(), u16::MAX)
                .map_err(|_| D::Error::custom(format!("{text:?} names no slots"))),
        }
    }
}

#[cfg(test)]
mod tests;
