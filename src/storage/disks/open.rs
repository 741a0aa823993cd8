//! Finds a node's disks at its start, and adds and removes disks as `data_dirs` says. All calls block.

use super::dirs::{PROBE_FILE, check_apart, is_same};
use super::files::{self, DISK_FILE, Listed};
use super::{DataDisk, Disks, State, deal, failure, shard_name};
use crate::own_files::{self, at, is_of_shard};
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{self, Path, PathBuf};
use std::sync::atomic::Ordering;

impl Disks {
    /// Opens the disks of a node with this many shards. `is_listed`: its `haypile.id` says that it has `disks.toml`. A
    /// disk that is not where it was is looked for among `dirs`.
    ///
    /// # Errors
    /// Which disk is missing, empty, swapped or another node's.
    pub fn open(
        data_dir: &Path,
        (node, shards, is_listed): (&str, u16, bool),
        dirs: &[PathBuf],
    ) -> Result<Disks, String> {
        let last_failure = failure::read_last(data_dir)?.into();
        let replaced_logs = failure::marked(data_dir, &[], failure::REPLACED)?;
        let mut lost = failure::marked(data_dir, &[], failure::LOST)?;
        if !is_listed {
            let single = Disks::single(data_dir, node, shards);
            single.state().failed_before = lost.clone();
            single.state().lost = lost;
            single.state().last_failure = last_failure;
            single.state().replaced_logs = replaced_logs;
            return Ok(single);
        }
        let list = files::read_list(data_dir, shards)?;
        let find =
            |listed| find(listed, &list.disk, node, dirs).map_err(|why| refusal(data_dir, listed, &why));
        let disks: Vec<DataDisk> = list.disk.iter().map(find).collect::<Result<_, _>>()?;
        lost.extend(list.lost.iter().copied().map(ShardId));
        let failed_before = &failure::marked(data_dir, &disks, failure::FAILED)? | &lost;
        let has_moved = disks.iter().zip(&list.disk).any(|(disk, listed)| disk.path != listed.path);
        let state = State { disks, lost, failed_before, replaced_logs, last_failure, ..State::default() };
        let opened = Disks::of(data_dir, node, true, state);
        if has_moved {
            opened.change(|_| Ok(()))?;
        }
        Ok(opened)
    }

    /// Makes these empty directories the disks of a node that has no `haypile.id` yet, and spreads its shards over them.
    pub fn create(data_dir: &Path, (node, shards): (&str, u16), dirs: &[PathBuf]) -> Result<Disks, String> {
        check_count(dirs, shards)?;
        let label = |dir: &PathBuf| match is_same(dir, data_dir) {
            true => files::label(data_dir, node),
            false => files::label(&path::absolute(dir).map_err(at(dir))?, node),
        };
        let disks = dirs.iter().map(label).collect::<Result<_, _>>()?;
        let made = Disks::of(data_dir, node, true, State { disks, ..State::default() });
        made.place_new(0..shards).map(|()| made)
    }

    /// Checks a value of `data_dirs` for a node with this many shards. Returns the directories that are no disks yet.
    pub fn check(&self, dirs: &[PathBuf], shards: u16) -> Result<Vec<PathBuf>, String> {
        let disks = self.all();
        let known = disks.iter().map(|disk| disk.path.clone()).chain([self.data_dir.clone()]);
        check_apart(dirs, &known.collect::<Vec<_>>())?;
        check_count(dirs, shards)?;
        let new = dirs.iter().filter(|dir| !disks.iter().any(|disk| is_same(&disk.path, dir)));
        let checked = |dir: &PathBuf| match is_same(dir, &self.data_dir) {
            true => Ok(self.data_dir.clone()),
            false => self.check_new(dir, &disks).and_then(|()| path::absolute(dir).map_err(at(dir))),
        };
        new.map(checked).collect()
    }

    fn check_new(&self, dir: &Path, disks: &[DataDisk]) -> Result<(), String> {
        let (names, shown) = (files::names(dir)?, dir.display());
        let Some(label) = files::read_label(dir)? else {
            let is_harmless = |name: &str| match name {
                PROBE_FILE => {
                    fs::symlink_metadata(dir.join(name)).is_ok_and(|of| of.is_file() && of.len() <= 1)
                }
                // Earlier versions wrote the label under the second name.
                "lost+found" | "haypile.disk.new" => true,
                _ => atomic_file::final_name(name) == DISK_FILE,
            };
            return match names.iter().find(|name| !is_harmless(name)) {
                Some(name) => Err(format!("{shown} is not empty, it holds {name}")),
                None => Ok(()),
            };
        };
        match disks.iter().find(|disk| disk.id == label.id) {
            _ if label.node != self.node => Err(format!("{shown} is a disk of another node, {}", label.node)),
            Some(disk) => Err(format!("{shown} is a copy of the disk {}", disk.path.display())),
            None if names.iter().any(|name| dir.join(name).join("db").exists()) => {
                Err(format!("{shown} was given up, and its data is out of date: delete all that is in it"))
            }
            // A crash has interrupted adding or removing it.
            None => Ok(()),
        }
    }

    /// Adds the disks of `data_dirs` that are new, and notes which others are to be emptied. Without `dirs`, all disks
    /// stay.
    pub fn follow(&self, dirs: &[PathBuf], shards: u16) -> Result<(), String> {
        let new = self.check(dirs, shards)?;
        if !new.is_empty() {
            self.change(|disks| {
                if let [only] = &mut disks[..]
                    && only.id.is_empty()
                {
                    *only = DataDisk { shards: only.shards.clone(), ..files::label(&only.path, &self.node)? };
                }
                new.iter().try_for_each(|dir| files::label(dir, &self.node).map(|disk| disks.push(disk)))
            })?;
            new.iter().for_each(|dir| tracing::info!(disk = %dir.display(), "a disk was added"));
        }
        if !self.are_listed() && self.all().len() > 1 {
            files::raise_format(&self.data_dir)?;
            self.is_listed.store(true, Ordering::Release);
        }
        let is_named = |disk: &DataDisk| dirs.is_empty() || dirs.iter().any(|dir| is_same(dir, &disk.path));
        let named: Vec<String> = self.all().into_iter().filter(is_named).map(|disk| disk.id).collect();
        self.state().disks.iter_mut().for_each(|disk| disk.is_emptied = !named.contains(&disk.id));
        Ok(())
    }

    /// Puts shards that have no data on the disks with the fewest for their size, and makes their directories.
    pub fn place_new(&self, shards: Range<u16>) -> Result<(), String> {
        let place = |disks: &mut Vec<DataDisk>| {
            disks.iter_mut().for_each(|disk| disk.shards.retain(|shard| !shards.contains(&shard.0)));
            deal(disks, shards.clone().map(ShardId));
            disks.iter().try_for_each(make_shard_dirs)
        };
        match self.are_listed() {
            true => self.change(place),
            false => place(&mut self.state().disks),
        }
    }

    /// Removes what moves have left on the disks, and then the disks that are empty and not wanted. No move may be under
    /// way, and the files of every shard must be known to be where the list says.
    pub fn tidy(&self) -> Result<(), String> {
        if !self.are_listed() {
            return Ok(());
        }
        let all: BTreeSet<ShardId> = self.all().into_iter().flat_map(|disk| disk.shards).collect();
        for disk in self.all() {
            if disk.failure.is_none() {
                remove_leftovers(&disk, &all)?;
            }
            if disk.is_emptied && disk.shards.is_empty() {
                self.release(&disk)?;
            }
        }
        Ok(())
    }

    fn release(&self, disk: &DataDisk) -> Result<(), String> {
        let works = disk.failure.is_none();
        self.change(|disks| {
            disks.retain(|other| other.id != disk.id);
            Ok(())
        })?;
        // The data directory has such files for its own sake.
        if works && disk.path != self.data_dir {
            own_files::empty(&disk.path, &is_beside_shards).map_err(at(&disk.path))?;
        }
        if works {
            [PROBE_FILE, DISK_FILE].iter().try_for_each(|name| files::remove(&disk.path.join(name)))?;
        }
        tracing::info!(disk = %disk.path.display(), "a disk has no shards any more, and can be taken away");
        Ok(())
    }
}

fn check_count(dirs: &[PathBuf], shards: u16) -> Result<(), String> {
    match dirs.len() {
        count if count <= usize::from(shards) => Ok(()),
        count => Err(format!(
            "each disk needs a shard, and there are {shards}: start with --shards {count}, or more"
        )),
    }
}

pub(super) fn make_shard_dirs(disk: &DataDisk) -> Result<(), String> {
    for dir in disk.shards.iter().map(|shard| disk.path.join(shard_name(*shard))) {
        fs::create_dir_all(&dir).map_err(at(&dir))?;
    }
    files::sync_dir(&disk.path)
}

/// Removes the files of shards that are on other disks, and the links from which shards were being copied.
fn remove_leftovers(disk: &DataDisk, all: &BTreeSet<ShardId>) -> Result<(), String> {
    files::remove_shards(&disk.path, |shard| all.contains(&shard) && !disk.shards.contains(&shard))?;
    disk.shards.iter().try_for_each(|shard| super::copy::remove_links(&disk.path.join(shard_name(*shard))))
}

/// Whether a node keeps this on a disk for a full disk, for backups or for the archive.
fn is_beside_shards(path: &str) -> bool {
    let staged = ["backup.new/", "archive/base/"].iter().find_map(|dir| path.strip_prefix(dir));
    ["reserve", "archive/"].contains(&path) || staged.is_some_and(|path| path.is_empty() || is_of_shard(path))
}

/// Finds and locks a listed disk. The error says what is in its place.
pub(super) fn find(
    listed: &Listed,
    all: &[Listed],
    node: &str,
    dirs: &[PathBuf],
) -> Result<DataDisk, String> {
    let is_it =
        |dir: &Path| files::read_label(dir).is_ok_and(|label| label.is_some_and(|of| of.id == listed.id));
    let is_unlisted = |dir: &&PathBuf| !all.iter().any(|other| is_same(&other.path, dir));
    let mut places = [&listed.path].into_iter().chain(dirs.iter().filter(is_unlisted));
    if let Some(found) = places.find(|dir| is_it(dir)) {
        let path =
            if *found == listed.path { found.clone() } else { path::absolute(found).map_err(at(found))? };
        let mut disk = DataDisk::new(listed.id.clone(), path, Some(files::lock(found)?));
        disk.shards = listed.shards.iter().copied().map(ShardId).collect();
        return Ok(disk);
    }
    let label = files::read_label(&listed.path).map_err(|why| format!("it cannot be read: {why}"))?;
    Err(match label {
        None if !listed.path.exists() => "it is missing".into(),
        None => format!("it is empty or not mounted: it has no {DISK_FILE}"),
        Some(label) if label.node != node => {
            format!("a disk of another node, {}, is in its place", label.node)
        }
        Some(label) => match all.iter().find(|other| other.id == label.id) {
            Some(other) => {
                format!("it is swapped: the disk that belongs at {} is there", other.path.display())
            }
            None => "a disk that this node has given up is in its place".into(),
        },
    })
}

fn refusal(data_dir: &Path, listed: &Listed, why: &str) -> String {
    let (data_dir, disk) = (data_dir.display(), listed.path.display());
    format!(
        "the disk {disk} with the shards {:?}: {why}. Put it back, or if it is lost for good, run `haypile forget-disk \
         {data_dir} {disk}`",
        listed.shards
    )
}
