//! What backups, restores and standbys need of this node's cluster.

use super::shared::saved_settings;
use super::{All, Cluster};
use dial::refusal::NOT_JOINED;
use haypile_base::limits::standby::WORK_WAIT;
use haypile_base::slot::TableId;
use haypile_cluster::backups::{Description, SavedTable, Settings};
use haypile_cluster::entries::Table;
use haypile_cluster::standby;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub fn describe(cluster: &Cluster) -> Result<Description, String> {
    let stored = cluster.stored.borrow();
    let map = stored.map.clone().filter(|_| cluster.is_ready.get()).ok_or(NOT_JOINED)?;
    let (config, shared) = (cluster.cores.config(), saved_settings(cluster)?);
    let first = Table::of(&config, map.slots());
    let (mut tables, topology) = (SavedTable::all(&map, &first), map.topology());
    // The cores get a shared value only after its version is known here.
    let skipped =
        shared.parameters.get("cluster_backup_skip_tables").unwrap_or(&config.cluster_backup_skip_tables);
    for table in &mut tables {
        let is_named = |word: &str| word == table.shown() || word == table.number.0.to_string();
        table.is_skipped = skipped.split(',').map(str::trim).any(is_named);
    }
    let settings = Settings { tables, topology, slot_hash: first.slot_hash, ..shared };
    let version = cluster.shared.version();
    // The epoch is in force as soon as the roles match the map, and a change may still be telling the cores of them.
    let is_in_force = cluster.in_force.get() == map.epoch() && !cluster.moves.changes.is_under_way();
    let (cluster, nodes) = (stored.cluster.clone(), stored.nodes.clone());
    Ok(Description { cluster, map, is_in_force, version, nodes, settings })
}

/// Empty until the node has joined its cluster.
pub fn id(cluster: &Cluster) -> String {
    cluster.stored.borrow().cluster.clone()
}

/// The boot id, the epoch of the map, and the version of the shared state.
pub fn versions(cluster: &Cluster) -> (String, u32, u64) {
    (cluster.boot_id.clone(), cluster.epoch(), cluster.shared.version())
}

/// The tables of the restore that gives its slots this index, or those that a standby is copying.
pub fn tables_restored_to(cluster: &Cluster, index: u64) -> Vec<TableId> {
    let stored = cluster.stored.borrow();
    let Some(map) = &stored.map else { return Vec::new() };
    map.tables()
        .filter(|table| {
            map.is_copying(*table) || map.restore_of(*table).is_some_and(|restore| restore.index == index)
        })
        .collect()
}

/// The `since_ms` of a former source that still has its own data, once the cores serve clients by that map.
pub fn refuses_writes_since(cluster: &Cluster) -> Option<u64> {
    let stored = cluster.stored.borrow();
    let map = stored.map.as_ref().filter(|map| cluster.in_force.get() >= map.epoch())?;
    map.standby().filter(|own| own.data != standby::Data::OfSource).map(|own| own.since_ms)
}

/// Has the registry read at once, and waits until the cores serve clients by the map of this epoch, or a later one.
pub async fn await_map(cluster: &Cluster, epoch: u32) -> Result<(), String> {
    let until = Instant::now() + WORK_WAIT;
    cluster.changed.send_replace(());
    while cluster.in_force.get() < epoch {
        if Instant::now() >= until {
            return Err("it has not applied the cluster's map yet".into());
        }
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Takes over the hold that the shards have begun with (`state_file::has_standbys`), so that it can be lifted.
pub(super) fn keep_logs_at_start(cluster: &Cluster) {
    if cluster.stored.borrow().has_standbys {
        keep_logs_from(cluster, [None]);
    }
}

/// Retains the logs as far back as the cluster's standbys need them.
pub(super) async fn keep_logs_for_standbys(cluster: &Cluster, found: &All) -> Result<(), String> {
    let reports = standby::reports(found)?;
    let has_standbys = !reports.is_empty();
    keep_logs_from(cluster, reports.into_iter().map(|mut report| report.logs.remove(&cluster.id)));
    let had_standbys = std::mem::replace(&mut cluster.stored.borrow_mut().has_standbys, has_standbys);
    if had_standbys == has_standbys {
        return Ok(());
    }
    // After a failure, the next read of the registry must see a change again.
    cluster.persist().await.inspect_err(|_| cluster.stored.borrow_mut().has_standbys = had_standbys)
}

/// `from` has the LSNs of each standby, by shard. A standby whose last cut lacked this node may need any of its records.
fn keep_logs_from(cluster: &Cluster, from: impl IntoIterator<Item = Option<Vec<u64>>>) {
    let (replicas, all) = (&cluster.moves.changes.replicas, || vec![0; cluster.cores.shards().count()]);
    replicas.for_backups.borrow_mut().standbys =
        from.into_iter().map(|from| from.unwrap_or_else(all)).collect();
    replicas.retain_logs();
}
