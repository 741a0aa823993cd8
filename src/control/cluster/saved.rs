//! What backups and restores need to know of this node's cluster.

use super::Cluster;
use super::shared::saved_settings;
use haypile_base::slot::TableId;
use haypile_cluster::backups::{Description, SavedTable, Settings};
use haypile_cluster::entries::Table;

pub fn describe(cluster: &Cluster) -> Result<Description, String> {
    let stored = cluster.stored.borrow();
    let map =
        stored.map.clone().filter(|_| cluster.is_ready.get()).ok_or("it has not joined its cluster yet")?;
    let first = Table::of(&cluster.cores.config(), map.slots());
    let (tables, topology) = (SavedTable::all(&map, &first), map.topology());
    let settings = Settings { tables, topology, slot_hash: first.slot_hash, ..saved_settings(cluster)? };
    let version = cluster.shared.version();
    // The epoch is in force as soon as the roles match the map, and a change may still be telling the cores of them.
    let is_in_force = cluster.in_force.get() == map.epoch() && !cluster.moves.changes.is_under_way();
    let (cluster, nodes) = (stored.cluster.clone(), stored.nodes.clone());
    Ok(Description { cluster, map, is_in_force, version, nodes, settings })
}

/// The boot id, the epoch of the map, and the version of the shared state.
pub fn versions(cluster: &Cluster) -> (String, u32, u64) {
    (cluster.boot_id.clone(), cluster.epoch(), cluster.shared.version())
}

/// The tables of the restore that gives its slots this index.
pub fn tables_restored_to(cluster: &Cluster, index: u64) -> Vec<TableId> {
    let stored = cluster.stored.borrow();
    let Some(map) = &stored.map else { return Vec::new() };
    map.tables()
        .filter(|table| map.restore_of(*table).is_some_and(|restore| restore.index == index))
        .collect()
}
