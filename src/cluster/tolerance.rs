//! How many nodes and racks may fail now, for the registry and for each table. Pure.

use crate::entries::entries;
use crate::map::{Map, ReplicaGroup};
use crate::registry::Found;
use crate::voters::{self, may_fail};
use haypile_base::slot::TableId;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// How many may fail at once, whichever they are. -1 if a majority is missing already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Tolerance {
    pub nodes: i32,
    /// None if no node has a rack. Otherwise those without one count as one rack.
    pub racks: Option<i32>,
}

impl Tolerance {
    fn least(self, other: Tolerance) -> Tolerance {
        Tolerance { nodes: self.nodes.min(other.nodes), racks: self.racks.min(other.racks) }
    }

    /// For a majority that only the next failover needs.
    fn at_least_zero(self) -> Tolerance {
        Tolerance { nodes: self.nodes.max(0), racks: self.racks.map(|racks| racks.max(0)) }
    }
}

impl fmt::Display for Tolerance {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |number: i32, of: &str| format!("{number} {of}{}", if number == 1 { "" } else { "s" });
        match (self.nodes, self.racks) {
            (..0, _) => write!(out, "a majority is missing"),
            (0, _) => write!(out, "no node may fail"),
            (nodes, None) => write!(out, "{} may fail", count(nodes, "node")),
            (nodes, Some(0)) => write!(out, "{} may fail, but no rack", count(nodes, "node")),
            (nodes, Some(racks)) => {
                write!(out, "{} or {} may fail", count(nodes, "node"), count(racks, "rack"))
            }
        }
    }
}

#[derive(Default)]
pub struct Tolerances {
    /// The addresses of the registry's voters.
    pub voters: Vec<String>,
    /// None if the voters are not known, as in etcd.
    pub registry: Option<Tolerance>,
    tables: BTreeMap<TableId, Tolerance>,
}

impl Tolerances {
    /// `is_up` takes the id of a node.
    pub fn of(
        found: &BTreeMap<String, Found>,
        map: &Map,
        is_up: impl Fn(&str) -> bool,
    ) -> Result<Tolerances, String> {
        let racks: BTreeMap<String, String> =
            entries(found)?.into_iter().map(|(id, of)| (id, of.rack)).collect();
        let has_racks = racks.values().any(|rack| !rack.is_empty());
        let keeping = |mut nodes: Vec<&str>, needed: usize| {
            nodes.retain(|node| is_up(node));
            let racks = nodes.iter().map(|node| racks.get(*node).map_or("", String::as_str));
            Tolerance {
                nodes: may_fail(nodes.iter().copied(), needed),
                racks: has_racks.then(|| may_fail(racks, needed)),
            }
        };
        let lossy = voters::lossy(found)?;
        let of_group = |(group, _): (&ReplicaGroup, _)| {
            let (all, needed) = (|| group.voters().map(String::as_str), group.voters().count() / 2 + 1);
            // Once a voter is missing, an election does not count members that may have lost records.
            let is_sound = |node: &&str| !lossy.contains(node) || !group.has(node);
            let sound = keeping(all().filter(is_sound).collect(), needed);
            let election = if is_up(&group.primary) { sound.at_least_zero() } else { sound };
            let majority = keeping(all().collect(), needed).least(election);
            majority.least(keeping(group.members.iter().map(String::as_str).collect(), 1))
        };
        let of_table = |table| Some((table, map.groups_of(table).map(of_group).reduce(Tolerance::least)?));
        let voters = voters::read(found)?.unwrap_or_default();
        let nodes = voters::nodes(found, &voters)?;
        let of_set = |set: &BTreeSet<u64>| {
            keeping(set.iter().filter_map(|id| nodes.get(id).copied()).collect(), set.len() / 2 + 1)
        };
        Ok(Tolerances {
            voters: voters.named(|_| true).into_iter().map(str::to_owned).collect(),
            registry: voters.sets.iter().map(of_set).reduce(Tolerance::least),
            tables: map.tables().filter_map(of_table).collect(),
        })
    }

    /// Internal: as `of`. An impaired node still votes, but its copies cannot stand in for others.
    #[doc(hidden)]
    pub fn with_impaired(
        found: &BTreeMap<String, Found>,
        map: &Map,
        is_up: impl Fn(&str) -> bool,
        is_impaired: impl Fn(&str) -> bool,
    ) -> Result<Tolerances, String> {
        let mut all = Tolerances::of(found, map, &is_up)?;
        let without = Tolerances::of(found, map, |id| is_up(id) && !is_impaired(id))?;
        for (of_table, without) in all.tables.values_mut().zip(without.tables.into_values()) {
            *of_table = of_table.least(without.at_least_zero());
        }
        Ok(all)
    }

    /// For a node that cannot read the registry, whichever nodes it hears.
    pub fn without_quorum(self) -> Tolerances {
        let racks = self.tables.values().find_map(|table| table.racks).map(|_| -1);
        Tolerances { registry: Some(Tolerance { nodes: -1, racks }), ..self }
    }

    /// A table is served without the registry, but needs it for a failover.
    pub fn table(&self, table: TableId) -> Option<Tolerance> {
        let own = *self.tables.get(&table)?;
        Some(self.registry.map_or(own, |registry| own.least(registry.at_least_zero())))
    }
}
