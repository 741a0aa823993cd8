//! The two files that tie disks to a node: `disks.toml` in the data directory, which lists the disks with their shards,
//! and `haypile.disk` on each of them, which says whose it is. All calls block.

use super::DataDisk;
use crate::own_files::{self, at, is_archive_link, is_of_shard, shard_of};
use haypile_base::slot::ShardId;
use haypile_base::util::files::{at_path, if_there, remove_if_there};
use haypile_base::util::{atomic_file, exit, versioned};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

pub const LIST_FILE: &str = "disks.toml";
pub const DISK_FILE: &str = "haypile.disk";
/// The format of a data directory that has `disks.toml`. Earlier programs refuse it.
pub const FORMAT_WITH_DISKS: u32 = 2;
const FORMAT: u32 = 1;
/// Stands for the data directory in the list, so that it can be moved.
const DATA_DIR: &str = ".";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct List {
    format: u32,
    /// Shards whose disk was given up, and which begin empty at the next start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<u16>,
    pub disk: Vec<Listed>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Listed {
    pub id: String,
    pub path: PathBuf,
    pub shards: Vec<u16>,
}

/// The content of `haypile.disk`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Label {
    format: u32,
    pub node: String,
    pub id: String,
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), String> {
    haypile_base::util::files::sync_dir(dir).map_err(at(dir))
}

/// Removes a file, if it is there.
pub(super) fn remove(path: &Path) -> Result<(), String> {
    remove_if_there(path).map_err(at(path))
}

/// Removes all that a disk has of some shards.
pub(super) fn remove_shards(disk: &Path, is_meant: impl Fn(ShardId) -> bool) -> Result<(), String> {
    let (archive, is_meant) = (disk.join("archive"), |path: &str| shard_of(path).is_some_and(&is_meant));
    own_files::empty(&archive, &|path| is_meant(path) && is_archive_link(path)).map_err(at(&archive))?;
    own_files::empty(disk, &|path| is_meant(path) && is_of_shard(path)).map_err(at(disk))
}

/// The names in a directory.
pub(super) fn names(dir: &Path) -> Result<BTreeSet<String>, String> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    fs::read_dir(dir).and_then(|entries| entries.map(name).collect()).map_err(at(dir))
}

/// The directories of a node's disks. None if it has only its data directory, or does not exist yet.
pub fn listed(data_dir: &Path) -> Result<Vec<PathBuf>, String> {
    if !data_dir.join(LIST_FILE).exists() {
        return Ok(Vec::new());
    }
    Ok(read_list(data_dir, 0)?.disk.into_iter().map(|disk| disk.path).collect())
}

/// Reads the list of a node with this many shards. A start that was adding shards may have listed more.
pub(super) fn read_list(data_dir: &Path, shards: u16) -> Result<List, String> {
    let file = data_dir.join(LIST_FILE);
    let text = fs::read_to_string(&file).map_err(at(&file))?;
    let mut list: List = versioned::from_toml(&text, FORMAT).map_err(at_path(&file))?;
    for disk in &mut list.disk {
        disk.shards.retain(|shard| *shard < shards);
        if disk.path == Path::new(DATA_DIR) {
            data_dir.clone_into(&mut disk.path);
        }
    }
    let count = |shard: u16| list.disk.iter().filter(|disk| disk.shards.contains(&shard)).count();
    match (0..shards).find(|shard| count(*shard) != 1) {
        Some(shard) => Err(format!("{}: shard {shard} is on {} disks", file.display(), count(shard))),
        None => Ok(list),
    }
}

/// Replaces the list. After an error it is what it was.
pub(super) fn write_list(
    data_dir: &Path,
    disks: &[DataDisk],
    lost: &BTreeSet<ShardId>,
) -> Result<(), String> {
    let numbers = |shards: &BTreeSet<ShardId>| shards.iter().map(|shard| shard.0).collect();
    let listed = |disk: &DataDisk| {
        let path = if disk.path == data_dir { DATA_DIR.into() } else { disk.path.clone() };
        Listed { id: disk.id.clone(), path, shards: numbers(&disk.shards) }
    };
    let list = List { format: FORMAT, lost: numbers(lost), disk: disks.iter().map(listed).collect() };
    let file = data_dir.join(LIST_FILE);
    let text = toml::to_string(&list).map_err(at_path(&file))?;
    let Err(error) = atomic_file::replace(&file, text.as_bytes()) else { return Ok(()) };
    // If the new list has its name already, a start may find either, and so no shard may be written any more.
    if fs::read(&file).is_ok_and(|found| found == text.as_bytes()) {
        tracing::error!(file = %file.display(), %error, "it may hold the old text or the new: exiting");
        exit::now(70.into());
    }
    Err(at(&file)(error))
}

/// None: the directory has no label.
pub(super) fn read_label(dir: &Path) -> Result<Option<Label>, String> {
    let file = dir.join(DISK_FILE);
    let text = if_there(fs::read_to_string(&file)).map_err(at(&file))?;
    text.map(|text| versioned::from_toml(&text, FORMAT).map_err(at_path(&file))).transpose()
}

/// Makes a directory a new disk of this node, and locks it.
pub(super) fn label(dir: &Path, node: &str) -> Result<DataDisk, String> {
    let label = Label { format: FORMAT, node: node.into(), id: format!("{:032x}", fastrand::u128(..)) };
    let (file, text) = (dir.join(DISK_FILE), toml::to_string(&label).expect("plain fields are always TOML"));
    atomic_file::replace(&file, text.as_bytes()).map_err(at(&file))?;
    Ok(DataDisk::new(label.id, dir.to_owned(), Some(lock(dir)?)))
}

pub(super) fn lock(dir: &Path) -> Result<File, String> {
    let path = dir.join(DISK_FILE);
    let file = File::open(&path).map_err(at(&path))?;
    file.try_lock().map_err(|_| format!("another server uses the disk {}", dir.display()))?;
    Ok(file)
}

/// Makes `haypile.id` say that `disks.toml` counts.
pub(super) fn raise_format(data_dir: &Path) -> Result<(), String> {
    let file = data_dir.join("haypile.id");
    let text = fs::read_to_string(&file).map_err(at(&file))?;
    let mut identity: toml::Table = text.parse().map_err(at_path(&file))?;
    identity.insert("format".into(), FORMAT_WITH_DISKS.into());
    atomic_file::replace(&file, identity.to_string().as_bytes()).map_err(at(&file))
}
