//! What a cluster keeps in its registry: the keys, and the values that have no module of their own. All values
//! are JSON.

use crate::map::{FIRST, Map, NodeLocation};
use crate::registry::Found;
use crate::topology::Topology;
use haypile_base::config::Config;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{SlotHash, TableId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

/// The keys of the registry. Every node has an entry below `NODES`.
pub const CLUSTER: &str = "cluster";
/// The node that creates a cluster writes this key together with `CLUSTER`, and earlier versions did not. What
/// is on only in new clusters depends on it, so that an upgrade changes nothing by itself.
pub const NEW_DEFAULTS: &str = "defaults";
pub const EPOCH: &str = "epoch";
pub const LEADER: &str = "leader";
pub const NODES: &str = "nodes/";
pub const TABLE: &str = "tables/0";
pub const MAP: &str = "map/0";
/// A node that brings data writes this key together with its entry. The first map is written only if the key
/// is unchanged, so no such node is overlooked.
pub const NODE_WITH_DATA: &str = "brought";
/// The nodes that no other node hears, by id, with the time since when.
pub const SILENT: &str = "silent";
/// Below this key, each node describes for operators what it is doing and waiting for.
pub const REPORTS: &str = "reports/";
/// The latest changes, and who made them.
pub const EVENTS: &str = "events";
/// The operators' placement requests.
pub const PLACEMENT_REQUESTS: &str = "wishes";
/// Below this key, each node reports its free space and the sizes of its slots.
pub const SPACES: &str = "spaces/";
/// Below this key, each node that serves cluster clients names its ports, and the slots of its cores.
pub const CLIENT_PORTS: &str = "ports/";

/// What a node publishes about itself in the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Where it serves clients and other nodes.
    pub address: String,
    /// The boot id of its machine.
    pub start: String,
    /// Connections to it are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// How many tables it can have (`databases`). 0 for a version that supports only one.
    #[serde(default)]
    pub tables: u32,
    /// The added tables of which it may have data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<TableId>,
    /// Its `cluster_rack`, or empty. Two copies of a slot share a rack only if there are too few racks.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rack: String,
    /// Its share of all copies, compared with other nodes (`cluster_weight`).
    #[serde(default = "usual_weight")]
    pub weight: u32,
    /// Its `cluster_layout`. None for a version that knows no layouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<String>,
    /// Its version keeps tables within their bounds on the disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bounds_tables: bool,
    /// Its version takes the cluster's parameters, and changes of a table's copies and consistency.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_settings: bool,
    /// Its version takes part in distributed transactions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub distributes: bool,
    /// It can read sorted sets in pages, and its `sorted_set_pages` allows them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pages: bool,
    /// The setting under which its data was written. None for a version that always shows the topology.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology: Option<Topology>,
}

fn usual_weight() -> u32 {
    100
}

impl Entry {
    /// Where the node is, for placing copies.
    pub fn location(&self, id: &str) -> NodeLocation {
        NodeLocation { id: id.to_owned(), start: self.start.clone(), rack: self.rack.clone() }
    }

    /// Whether its version is from before tables had layouts and their own numbers of slots.
    pub fn is_earlier_version(&self) -> bool {
        self.layout.is_none()
    }

    pub fn peer(&self) -> Result<Peer, String> {
        Peer::parse(&self.address).ok_or_else(|| format!("{:?} is no address", self.address))
    }
}

/// The nodes that the registry has, by id.
pub fn entries(found: &BTreeMap<String, Found>) -> Result<Vec<(String, Entry)>, String> {
    let nodes = found.iter().filter_map(|(key, there)| Some((key.strip_prefix(NODES)?, there)));
    let entry = |(id, there): (&str, &Found)| {
        Ok((id.to_owned(), from_json::<Entry>(&format!("the entry of node {id}"), &there.value)?))
    };
    nodes.map(entry).collect()
}

/// The addresses of the nodes of an earlier version that take part in the cluster. Those that cannot use its
/// map do not.
pub fn earlier_members(found: &BTreeMap<String, Found>) -> Result<Vec<String>, String> {
    let mut earlier = entries(found)?;
    earlier.retain(|(_, entry)| entry.is_earlier_version());
    if !earlier.is_empty() && found.contains_key(MAP) {
        let map = map_of(found)?;
        let has_tables = map.added().count() > 0;
        earlier.retain(|(_, entry)| !(map.excludes_earlier_versions() || has_tables && entry.tables == 0));
    }
    Ok(earlier.into_iter().map(|(_, entry)| entry.address).collect())
}

/// Checks that the version of every node takes the settings that `what` names.
pub fn all_take_settings(found: &BTreeMap<String, Found>, what: &str) -> Result<(), String> {
    refuse_earlier(found, |entry| !entry.takes_settings, &format!("ignores {what}"))
}

/// Fails if the version of a node `is_too_old`. `lack` ends the error's sentence. Silent nodes count: they may come back.
pub(crate) fn refuse_earlier(
    found: &BTreeMap<String, Found>,
    is_too_old: impl Fn(&Entry) -> bool,
    lack: &str,
) -> Result<(), String> {
    let old = entries(found)?.into_iter().find(|(_, entry)| is_too_old(entry));
    old.map_or(Ok(()), |(_, old)| Err(format!("{} has an earlier version, which {lack}", old.address)))
}

/// The nodes that no other node hears, by id, with the time since when in milliseconds since 1970.
pub fn silent(found: &BTreeMap<String, Found>) -> Result<BTreeMap<String, u64>, String> {
    let since: BTreeMap<String, u64> = value_of(found, SILENT, "the silent nodes")?.unwrap_or_default();
    Ok(since.into_iter().map(|(id, since_ms)| (id, since_ms.min(TIME_MAX_MS))).collect())
}

/// The map. Fails if the cluster has none yet.
pub(crate) fn map_of(found: &BTreeMap<String, Found>) -> Result<Map, String> {
    value_of(found, MAP, "the map")?.ok_or_else(|| "there is no such cluster, or it has not begun yet".into())
}

/// The settings of the first table. The first node writes them, and all others must match. Once a map has other
/// copies or another consistency, they are written here with it, which keeps out earlier versions that would ignore them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub slots: u16,
    pub slot_hash: String,
    pub copies: u16,
    pub consistency: String,
}

impl Table {
    pub fn of(config: &Config, slots: u16) -> Table {
        Table {
            slots,
            slot_hash: config.slot_hash.word().into(),
            copies: config.cluster_copies,
            consistency: config.cluster_consistency.word().into(),
        }
    }

    pub(crate) fn read(found: &BTreeMap<String, Found>) -> Result<Table, String> {
        value_of(found, TABLE, "the table")?.ok_or_else(|| "there is no such cluster".into())
    }

    /// With the copies and the consistency that an operator has set, if any.
    pub fn under(self, map: Option<&Map>) -> Table {
        match map.and_then(|map| map.settings(FIRST)) {
            Some((copies, consistency)) => Table { copies, consistency: consistency.to_owned(), ..self },
            None => self,
        }
    }

    /// The value that must replace the registry's when this map is written, if any.
    pub fn rewritten(there: Option<&Found>, map: &Map) -> Result<Option<String>, String> {
        let Some(there) = there else { return Ok(None) };
        let before: Table = from_json("the table", &there.value)?;
        let next = before.clone().under(Some(map));
        Ok((next != before).then(|| to_json(&next)))
    }

    pub(crate) fn hash(&self) -> SlotHash {
        SlotHash::named(&self.slot_hash, self.slots)
    }
}

pub fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("plain fields are always JSON")
}

/// The end of the year 9999. Times come from the clocks of other nodes, and later ones cannot be formatted.
const TIME_MAX_MS: u64 = 253_402_300_799_000;

/// Formats a time in milliseconds since 1970.
pub fn time_shown(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms.min(TIME_MAX_MS))).to_string()
}

/// `what` names the value in the error message.
pub fn from_json<T: DeserializeOwned>(what: &str, text: &[u8]) -> Result<T, String> {
    serde_json::from_slice(text).map_err(|error| format!("{what}: {error}"))
}

/// The value of a key, if the registry has it. `what` names the value in the error message.
pub(crate) fn value_of<T: DeserializeOwned>(
    found: &BTreeMap<String, Found>,
    key: &str,
    what: &str,
) -> Result<Option<T>, String> {
    found.get(key).map(|there| from_json(what, &there.value)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_in_the_far_future_can_be_shown_and_added_to() {
        assert_eq!(time_shown(u64::MAX), "9999-12-31T23:59:59Z");
        let there = Found { value: br#"{"a":18446744073709551615}"#.to_vec(), revision: 1 };
        let since = silent(&BTreeMap::from([(SILENT.to_owned(), there)])).expect("it is JSON");
        assert_eq!(since["a"], TIME_MAX_MS);
    }
}
