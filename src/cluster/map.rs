//! The cluster map: which nodes have copies of which slots, which of them is the primary, and since when.
//!
//! The registry holds the map, and every node keeps a copy. Each change gets a new epoch, and is written only
//! over the map that it was derived from.

use haypile_base::config::Consistency;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The table that every cluster has. Its number of copies and its consistency come from the nodes'
/// configuration.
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
        if self.consistency == Consistency::Majority.word() { usize::from(self.copies / 2) } else { 0 }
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "StoredMap", try_from = "StoredMap")]
pub struct Map {
    epoch: u32,
    slots: u16,
    added: BTreeMap<TableId, AddedTable>,
    groups: BTreeMap<ReplicaGroup, SlotSet>,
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
        let (epoch, added, others) = (1, BTreeMap::new(), UnknownFields::default());
        let map = Map { epoch, slots, added, groups: BTreeMap::new(), others };
        map.share_out((FIRST, copies), nodes, epoch, since_ms)
    }

    /// Distributes all slots of a table evenly. Each node becomes the primary of an equal share, and the
    /// nodes after it in the list get the copies, as far as they are on other machines and in other racks.
    /// Needs at least `nodes_for(copies)` nodes.
    fn share_out(
        mut self,
        (table, copies): (TableId, usize),
        nodes: impl IntoIterator<Item: Into<NodeLocation>>,
        epoch: u32,
        since_ms: u64,
    ) -> Map {
        let nodes: Vec<NodeLocation> = nodes.into_iter().map(Into::into).collect();
        let from = |at: usize| (usize::from(self.slots) * at / nodes.len()) as u16;
        let mut copied = vec![0; nodes.len()];
        for (at, NodeLocation { id, start, .. }) in nodes.iter().enumerate() {
            let slots: SlotSet = (from(at)..from(at + 1)).map(Slot).collect();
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
            let witness = witness.map(|at| nodes[at].id.clone());
            let (primary, start) = (id.clone(), start.clone());
            let (next, target, others) = (Vec::new(), None, UnknownFields::default());
            let group = ReplicaGroup {
                table,
                members,
                next,
                witness,
                primary,
                heir: target,
                start,
                epoch,
                since_ms,
                others,
            };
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
        let mut next = Map { epoch, ..self.clone() };
        let table = (added.number, usize::from(added.copies));
        next.added.insert(added.number, added);
        next.share_out(table, nodes, epoch, since_ms)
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
        next.groups.retain(|group, _| group.table != table);
        next
    }

    /// The tables besides the first.
    pub fn added(&self) -> impl Iterator<Item = &AddedTable> {
        self.added.values()
    }

    /// How many copies a table should have. `first` is that number for the first table.
    pub fn copies(&self, table: TableId, first: u16) -> u16 {
        self.added.get(&table).map_or(first, |added| added.copies)
    }

    /// All slots of all tables.
    pub fn all(&self) -> TableSlots {
        std::iter::once(&FIRST).chain(self.added.keys()).map(|table| (*table, set::all(self.slots))).collect()
    }

    /// The epoch of the last change.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The number of slots in each table.
    pub fn slots(&self) -> u16 {
        self.slots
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
        Map { epoch, groups, added: self.added.clone(), others: self.others.clone(), ..*self }
    }
}

/// The version of the stored form. Other versions are refused.
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct StoredMap {
    format: u32,
    epoch: u32,
    slots: u16,
    /// The replica groups of the first table.
    ranges: Vec<Range>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tables: Vec<StoredTable>,
    #[serde(flatten)]
    others: UnknownFields,
}

#[derive(Serialize, Deserialize)]
struct StoredTable {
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
        let Map { epoch, slots, added, groups, others } = map;
        let mut ranges: BTreeMap<TableId, Vec<Range>> = BTreeMap::new();
        for (group, slots) in groups {
            ranges.entry(group.table).or_default().push(Range { slots, group });
        }
        let mut of = |table: TableId| ranges.remove(&table).unwrap_or_default();
        let first = of(FIRST);
        let tables = added.into_values().map(|added| StoredTable { ranges: of(added.number), added });
        StoredMap { format: FORMAT, epoch, slots, tables: tables.collect(), ranges: first, others }
    }
}

impl TryFrom<StoredMap> for Map {
    type Error = String;

    fn try_from(stored: StoredMap) -> Result<Map, String> {
        let StoredMap { format, epoch, slots, ranges, tables, others } = stored;
        if format != FORMAT {
            return Err(format!("it has format {format}; this program knows {FORMAT}"));
        }
        let mut map = Map { epoch, slots, added: BTreeMap::new(), groups: BTreeMap::new(), others };
        map.read(FIRST, ranges)?;
        for StoredTable { ranges, added } in tables {
            let number = added.number;
            if number == FIRST || map.added.insert(number, added).is_some() {
                return Err(format!("table {} stands there twice", number.0));
            }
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
        if all.len() != usize::from(self.slots) || all.last().is_some_and(|last| last.0 >= self.slots) {
            return Err(format!("it does not name each of the {} slots", self.slots));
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
mod tests {
    use super::*;
    use haypile_base::util::damage::damaged;

    fn nodes(count: usize) -> Vec<(String, String)> {
        (0..count).map(|node| (format!("n{node}"), "boot".into())).collect()
    }

    #[test]
    fn slots_are_shared_out_evenly_and_copied_by_neighbours() {
        let map = Map::first(10, 3, &nodes(4), 7);
        let sizes: Vec<usize> = map.groups().map(|(_, slots)| slots.len()).collect();
        assert_eq!(sizes.iter().sum::<usize>(), 10);
        assert!(sizes.iter().all(|size| (2..=3).contains(size)), "{sizes:?}");
        for (group, _) in map.groups() {
            assert!(group.members.len() == 3 && group.has(&group.primary));
        }
        assert_eq!(map.group(FIRST, Slot(9)).members, ["n0", "n1", "n3"]);
        assert_eq!(Map::first(2, 1, &nodes(3), 7).copied_by("n1")[&FIRST].len(), 1, "fewer slots than nodes");
        assert_eq!([1, 2, 3, 4].map(nodes_for), [1, 3, 3, 5]);
        for (group, _) in Map::first(9, 2, &nodes(3), 7).groups() {
            assert_eq!(group.voters().collect::<std::collections::BTreeSet<_>>().len(), 3);
        }
    }

    #[test]
    fn copies_are_on_different_machines_and_then_in_different_racks() {
        // Two nodes are on one machine, whatever their order, and two machines are in one rack.
        let location = |(id, start, rack): &(&str, &str, &str)| NodeLocation {
            id: (*id).into(),
            start: (*start).into(),
            rack: (*rack).into(),
        };
        let mut all = [("a", "1", "x"), ("b", "1", "x"), ("c", "2", "x"), ("d", "3", "y"), ("e", "4", "z")];
        for _ in 0..all.len() {
            all.rotate_left(1);
            let of = |nodes: &[String], what: fn(&(&str, &'static str, &'static str)) -> &'static str| {
                let locations = all.iter().filter(|(id, ..)| nodes.iter().any(|node| node == id)).map(what);
                locations.collect::<std::collections::BTreeSet<_>>().len()
            };
            for (group, _) in Map::first(20, 3, all.iter().map(location), 7).groups() {
                assert_eq!((group.members.len(), of(&group.members, |at| at.2)), (3, 3), "{group:?}");
            }
            let four = Map::first(20, 4, all.iter().map(location), 7);
            for (group, _) in four.groups() {
                assert_eq!((group.members.len(), of(&group.members, |at| at.1)), (4, 4), "{group:?}");
            }
        }
    }

    #[test]
    fn a_change_of_some_slots_leaves_the_others() {
        let map = Map::first(9, 3, &nodes(3), 7);
        let next = ReplicaGroup { primary: "n1".into(), epoch: 5, ..map.group(FIRST, Slot(0)).clone() };
        let changed = map
            .with(5, &BTreeMap::from([((FIRST, Slot(0)), next.clone()), ((FIRST, Slot(1)), next.clone())]));
        assert_eq!((changed.epoch(), changed.group(FIRST, Slot(1))), (5, &next));
        assert_eq!(changed.group(FIRST, Slot(2)), map.group(FIRST, Slot(2)));
        assert_eq!(changed.group(FIRST, Slot(8)), map.group(FIRST, Slot(8)));
    }

    #[test]
    fn tables_come_and_go_and_leave_the_others() {
        let map = Map::first(9, 3, &nodes(3), 7);
        let (name, consistency, others) = ("orders".into(), "majority".into(), UnknownFields::default());
        let added = AddedTable { number: TableId(2), name, copies: 1, consistency, password: None, others };
        let with = map.with_table(4, added, &nodes(4), 8);
        assert_eq!((with.group(TableId(2), Slot(8)).members.concat(), with.led_by("n3")), ("n3".into(), 3));
        assert_eq!(set::shown_all(&with.copied_by("n0")), "0-8 2:0-1");
        assert_eq!((with.copies(TableId(2), 3), with.copies(FIRST, 3)), (1, 3));
        assert_eq!(set::count(&with.all()), 18);
        let text = serde_json::to_string(&with).expect("it is plain");
        assert_eq!(serde_json::from_str::<Map>(&text).expect("it has just been written"), with);
        let one = serde_json::to_value(&with).expect("it is plain");
        assert_eq!(
            one["ranges"],
            serde_json::to_value(&map).expect("it is plain")["ranges"],
            "as before tables"
        );
        assert_eq!(with.without_table(5, TableId(2)), Map { epoch: 5, ..map });
        for (from, to) in [("\"number\":2", "\"number\":0"), ("\"slots\":\"0-1\"", "\"slots\":\"0\"")] {
            let bad = text.replacen(from, to, 1);
            assert!(bad != text && serde_json::from_str::<Map>(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_a_newer_version_has_written_stays_there() {
        let text = serde_json::to_string(&Map::first(9, 3, &nodes(3), 7)).expect("it is plain");
        let newer = text
            .replacen("\"epoch\"", "\"rack\":{\"b\":[1.5,null],\"a\":\"x\"},\"epoch\"", 1)
            .replacen("\"since_ms\"", "\"weight\":3,\"since_ms\"", 2);
        let map: Map = serde_json::from_str(&newer).expect("it is a map");
        let next = ReplicaGroup { primary: "n1".into(), epoch: 5, ..map.group(FIRST, Slot(0)).clone() };
        let next = map.with(5, &BTreeMap::from([((FIRST, Slot(0)), next)]));
        let written = serde_json::to_value(&next).expect("it is plain");
        assert_eq!(written["rack"], serde_json::json!({"a": "x", "b": [1.5, null]}));
        let weights: Vec<_> = written["ranges"].as_array().expect("it is a list").iter().collect();
        assert_eq!(weights.iter().filter(|range| range["weight"] == 3).count(), 3, "{written}");
        assert_eq!(weights.len(), 4);
    }

    #[test]
    fn what_is_written_is_read_and_nonsense_is_refused() {
        let map = Map::first(9, 3, &nodes(3), 7);
        let text = serde_json::to_string(&map).expect("it is plain");
        assert_eq!(serde_json::from_str::<Map>(&text).expect("it has just been written"), map);
        let twice = text.replacen("\"primary\":\"n2\"", "\"primary\":\"n0\"", 1);
        let map: Map = serde_json::from_str(&twice).expect("it names each slot once");
        assert_eq!((map.led_by("n0"), &*map.group(FIRST, Slot(8)).primary), (6, "n0"));
        for (from, to) in [
            ("\"format\":1", "\"format\":2"),
            ("0-2", "0-1"),
            ("0-2", "0-3"),
            ("3-5", "3-5,9"),
            ("\"primary\":\"n0\"", "\"primary\":\"n9\""),
            ("\"epoch\":1,\"slots\"", "\"epoch\":0,\"slots\""),
            ("6-8", "many"),
        ] {
            let bad = text.replacen(from, to, 1);
            assert_ne!(text, bad, "{from}");
            assert!(serde_json::from_str::<Map>(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn no_damaged_map_does_harm() {
        let (name, consistency, others) = ("orders".into(), "async".into(), UnknownFields::default());
        let added = AddedTable { number: TableId(2), name, copies: 1, consistency, password: None, others };
        let maps = [
            Map::first(9, 3, &nodes(3), 7),
            Map::first(1024, 2, &nodes(4), 7),
            Map::first(9, 3, &nodes(3), 7).with_table(2, added, &nodes(3), 8),
        ];
        let valid = maps.map(|map| serde_json::to_vec(&map).expect("it is plain"));
        damaged(&valid, |text| {
            if let Ok(map) = serde_json::from_slice::<Map>(text) {
                let has_voters = |(table, slot)| map.group(table, slot).voters().count() > 0;
                assert!(set::each(&map.all()).all(has_voters));
                assert_eq!(
                    serde_json::from_slice::<Map>(&serde_json::to_vec(&map).expect("it is plain")).ok(),
                    Some(map)
                );
            }
        });
    }
}
