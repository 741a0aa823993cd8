//! Gives up a disk that is lost for good, while no server runs. Its shards begin empty on the other disks.

use super::dirs::{is_same, probe};
use super::open::{find, make_shard_dirs};
use super::{DataDisk, deal, files};
use haypile_base::slot::ShardId;
use std::collections::BTreeSet;
use std::path::Path;

/// Takes the disk at `path` off the list of the node with this id and this many shards. Returns the shards that were on
/// it, which `prepare` gets before that is final. Nothing on that disk is changed.
pub fn forget(
    data_dir: &Path,
    (node, shards): (&str, u16),
    path: &Path,
    prepare: impl FnOnce(&BTreeSet<ShardId>) -> Result<(), String>,
) -> Result<BTreeSet<ShardId>, String> {
    let list = files::read_list(data_dir, shards)?;
    let examine = |listed: &files::Listed| {
        let found = find(listed, &list.disk, node, &[]).and_then(|disk| probe(&disk.path).map(|()| disk));
        found.unwrap_or_else(|why| {
            let shards = listed.shards.iter().copied().map(ShardId).collect();
            DataDisk {
                shards,
                failure: Some(why),
                ..DataDisk::new(listed.id.clone(), listed.path.clone(), None)
            }
        })
    };
    let mut disks: Vec<DataDisk> = list.disk.iter().map(examine).collect();
    let Some(at) = disks.iter().position(|disk| is_same(&disk.path, path)) else {
        let known: Vec<_> = disks.iter().map(|disk| disk.path.display().to_string()).collect();
        return Err(format!("{} is none of its disks, which are {}", path.display(), known.join(", ")));
    };
    let forgotten = disks.remove(at);
    if forgotten.failure.is_none() {
        return Err(format!("{} works: take it out of data_dirs, and the server empties it", path.display()));
    }
    if !disks.iter().any(DataDisk::takes_data) {
        return Err("none of its other disks works".into());
    }
    deal(&mut disks, forgotten.shards.iter().copied());
    for disk in disks.iter().filter(|disk| disk.takes_data()) {
        // An unfinished move may have left a part of the shard there.
        files::remove_shards(&disk.path, |shard| {
            disk.shards.contains(&shard) && forgotten.shards.contains(&shard)
        })?;
        make_shard_dirs(disk)?;
    }
    prepare(&forgotten.shards)?;
    let lost = list.lost.iter().copied().map(ShardId).chain(forgotten.shards.iter().copied());
    files::write_list(data_dir, &disks, &lost.collect())?;
    Ok(forgotten.shards)
}
