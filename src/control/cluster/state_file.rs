//! The file `cluster.json`: the cluster state that a node must remember across restarts. The data directory's
//! `FORMAT.md` describes it.

use crate::common::blocking::blocking_io;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, if_there};
use haypile_cluster::entries::{from_json, to_json};
use haypile_cluster::map::{Map, ReplicaGroup, all_as_text, as_text};
use haypile_cluster::member::VoteRequest;
use haypile_engine::routing::cluster_view::ClientPorts;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const FORMAT: u32 = 1;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct ClusterFile {
    format: u32,
    /// The cluster's id. Empty if the node has not joined one.
    pub cluster: String,
    /// The boot id under which the node was last caught up, so that it had every record that it had
    /// acknowledged.
    pub whole: String,
    pub map: Option<Map>,
    pub promises: Vec<VoteRequest>,
    /// The addresses of all nodes, by id.
    pub nodes: BTreeMap<String, String>,
    /// The node has applied a map that names all tables of which it has data.
    #[serde(default)]
    pub names_tables: bool,
    /// Slots that the node was copying under an earlier map and is no longer meant to have. They are listed
    /// until it has dropped them.
    #[serde(default, with = "all_as_text")]
    pub dropped: TableSlots,
    /// Slots whose shard an operator has chosen.
    #[serde(default, with = "as_text")]
    pub placed_by_hand: SlotSet,
    /// The ports of the nodes that serve cluster clients, by id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub client_ports: BTreeMap<String, ClientPorts>,
    /// All members have a version that takes part in distributed transactions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub distributes: bool,
    /// A standby needed the logs when the registry was last read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_standbys: bool,
}

impl ClusterFile {
    /// The replica groups of the map, with their slots.
    pub fn groups(&self) -> impl Iterator<Item = (&ReplicaGroup, &SlotSet)> {
        self.map.iter().flat_map(Map::groups)
    }
}

pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("cluster.json")
}

pub fn read(file: &Path) -> Result<ClusterFile, String> {
    let Some(text) = if_there(fs::read(file)).map_err(at_path(file))? else {
        return Ok(ClusterFile { format: FORMAT, ..ClusterFile::default() });
    };
    let stored: ClusterFile = from_json(&file.display().to_string(), &text)?;
    match stored.format {
        FORMAT => Ok(stored),
        format => Err(format!("{} has format {format}; this program knows {FORMAT}", file.display())),
    }
}

/// Whether the file has this promise, or a map that voids it. True if a failed disk does not tell.
pub fn binds(data_dir: &Path, promise: &VoteRequest) -> bool {
    let is_void = |map: Map| map.epoch() > promise.epoch;
    read(&path(data_dir))
        .map_or(true, |stored| stored.promises.contains(promise) || stored.map.is_some_and(is_void))
}

/// Internal: whether the node must keep its logs from the start, until the registry says how much of them standbys need.
#[doc(hidden)]
pub fn has_standbys(data_dir: &Path) -> Result<bool, String> {
    read(&path(data_dir)).map(|stored| stored.has_standbys)
}

/// The slots of which, by its last map, only the node with this id has a copy. None if it has no map.
pub fn slots_without_other_copy(data_dir: &Path, id: &str) -> Result<Option<TableSlots>, String> {
    let Some(map) = read(&path(data_dir))?.map else { return Ok(None) };
    let alone = map.groups().filter(|(group, _)| group.members == [id]);
    Ok(Some(set::of(alone.flat_map(|(group, slots)| slots.iter().map(|slot| (group.table, *slot))))))
}

/// Internal: for each replica group in which the node with this id has any of these slots by its last map, the addresses
/// of the other members, by their ids. None if it has no map.
#[doc(hidden)]
pub fn other_members(
    data_dir: &Path,
    id: &str,
    slots: &SlotSet,
) -> Result<Option<Vec<BTreeMap<String, String>>>, String> {
    let ClusterFile { map, nodes, .. } = read(&path(data_dir))?;
    let others = |group: &ReplicaGroup| {
        let others = nodes.iter().filter(|(other, _)| *other != id && group.has(other));
        others.map(|(other, address)| (other.clone(), address.clone())).collect()
    };
    let is_here = |(group, its): &(&ReplicaGroup, &SlotSet)| group.has(id) && !its.is_disjoint(slots);
    Ok(map.map(|map| map.groups().filter(is_here).map(|(group, _)| others(group)).collect()))
}

/// The file is on disk when this returns.
pub async fn write(file: &Path, stored: &ClusterFile) -> Result<(), String> {
    let (file, text) = (file.to_owned(), to_json(stored));
    let written = blocking_io(move || atomic_file::replace(&file, text.as_bytes())).await;
    written.map_err(|why| format!("writing cluster.json failed: {why}"))
}
