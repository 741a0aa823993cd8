//! The disks of a node: which of them has each shard, and which have failed. The files are described in the data
//! directory's `FORMAT.md`.
//!
//! A node without `data_dirs` has one disk, its data directory, and none of these files. This module decides nothing: the
//! engine plans where shards belong, and the replication thread moves them.

mod copy;
mod dirs;
mod failure;
mod files;
mod forget;
mod open;

pub use crate::own_files::shard_name;
pub use copy::ShardCopy;
pub use dirs::{Space, check_apart, is_same, probe, resolved};
pub use failure::{LAST_FAILURE, LastFailure};
pub use files::{DISK_FILE, FORMAT_WITH_DISKS, LIST_FILE, listed};
pub use forget::forget;

use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_base::util::locked;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// One directory of `data_dirs`, or one that was there and still has shards.
#[derive(Clone, Debug)]
pub struct DataDisk {
    /// Chosen at random when the disk was added. Empty for the data directory of a node that never had another disk.
    pub id: String,
    pub path: PathBuf,
    pub shards: BTreeSet<ShardId>,
    /// `data_dirs` does not name it, so its shards are to leave.
    pub is_emptied: bool,
    /// The error with which it has failed.
    pub failure: Option<String>,
    /// As last measured.
    pub space: Space,
    /// Keeps other processes from the disk.
    _lock: Option<Arc<File>>,
}

impl DataDisk {
    fn new(id: String, path: PathBuf, lock: Option<File>) -> DataDisk {
        let (shards, space) = (BTreeSet::new(), Space::of(&path).unwrap_or_default());
        DataDisk { id, path, shards, is_emptied: false, failure: None, space, _lock: lock.map(Arc::new) }
    }

    /// Whether shards and slots may come to it.
    pub fn takes_data(&self) -> bool {
        !self.is_emptied && self.failure.is_none()
    }

    /// For INFO and the console.
    pub fn state(&self) -> &'static str {
        match self {
            DataDisk { failure: Some(_), .. } => "failed",
            DataDisk { is_emptied: true, .. } => "emptying",
            _ => "ok",
        }
    }
}

/// The share of the data that each disk should have, in any unit: its size. Directories in one file system divide it.
pub fn weights(disks: &[DataDisk]) -> Vec<u64> {
    let weight = |disk: &DataDisk| {
        let beside = disks.iter().filter(|of| of.takes_data() && of.space.device == disk.space.device);
        if disk.takes_data() { (disk.space.size_bytes / beside.count() as u64).max(1) } else { 0 }
    };
    disks.iter().map(weight).collect()
}

/// Gives each of these shards to the disk that has the fewest for its size. Some disk must take data.
fn deal(disks: &mut [DataDisk], shards: impl IntoIterator<Item = ShardId>) {
    let weights = weights(disks);
    for shard in shards {
        let fill = |at: &usize| {
            let per_byte = ((disks[*at].shards.len() as u128) << 64) / u128::from(weights[*at]);
            (per_byte, std::cmp::Reverse(weights[*at]))
        };
        let emptiest = (0..disks.len()).filter(|at| weights[*at] > 0).min_by_key(fill);
        disks[emptiest.expect("some disk takes data")].shards.insert(shard);
    }
}

/// Shared by all threads. Methods that write files say that they block; the others take a lock for a moment.
pub struct Disks {
    data_dir: PathBuf,
    /// The node's id.
    node: String,
    /// The node has `disks.toml`.
    is_listed: AtomicBool,
    state: Mutex<State>,
    /// The size of `State::failed`, for checks that must cost nothing.
    failed_count: AtomicUsize,
    /// Held from reading the disks until their change is on disk and in `state`.
    changing: Mutex<()>,
}

#[derive(Default)]
struct State {
    disks: Vec<DataDisk>,
    /// The shards that have failed since the start. They stay so, wherever their files are.
    failed: BTreeSet<ShardId>,
    /// Until recovery has settled them: the shards that failed before this start, and those of them that begin empty.
    failed_before: BTreeSet<ShardId>,
    lost: BTreeSet<ShardId>,
    /// The same for the shards whose damaged logs were replaced.
    replaced_logs: BTreeSet<ShardId>,
    last_failure: Arc<LastFailure>,
    /// What is being moved, or why it cannot be.
    activity: String,
}

impl Disks {
    /// A node that has all its shards in its data directory.
    pub fn single(data_dir: &Path, node: &str, shards: u16) -> Disks {
        let mut disk = DataDisk::new(String::new(), data_dir.to_owned(), None);
        disk.shards = (0..shards).map(ShardId).collect();
        Disks::of(data_dir, node, false, State { disks: vec![disk], ..State::default() })
    }

    fn of(data_dir: &Path, node: &str, is_listed: bool, state: State) -> Disks {
        let (failed_count, changing) = Default::default();
        Disks {
            data_dir: data_dir.into(),
            node: node.into(),
            is_listed: is_listed.into(),
            state: state.into(),
            failed_count,
            changing,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Whether the node has ever had a disk beside its data directory.
    pub fn are_listed(&self) -> bool {
        self.is_listed.load(Ordering::Acquire)
    }

    pub fn all(&self) -> Vec<DataDisk> {
        self.state().disks.clone()
    }

    /// The directory of the disk that has a shard.
    pub fn path_of(&self, shard: ShardId) -> PathBuf {
        let state = self.state();
        let disk = state.disks.iter().find(|disk| disk.shards.contains(&shard));
        disk.expect("every shard is on a disk").path.clone()
    }

    pub fn shard_dir(&self, shard: ShardId) -> PathBuf {
        self.path_of(shard).join(shard_name(shard))
    }

    /// The directory of each shard's disk.
    pub fn paths_by_shard(&self) -> Vec<PathBuf> {
        let count = self.all().iter().map(|disk| disk.shards.len() as u16).sum();
        (0..count).map(|shard| self.path_of(ShardId(shard))).collect()
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The data directory and the directories of all disks that work.
    pub fn places(&self) -> BTreeSet<PathBuf> {
        failure::places(&self.data_dir, &self.state().disks)
    }

    /// The size of a shard's file system, divided by the number of shards in it. None if the node has only its data
    /// directory.
    pub fn share_bytes(&self, shard: ShardId) -> Option<u64> {
        let state = self.state();
        let space = state.disks.iter().find(|disk| self.are_listed() && disk.shards.contains(&shard))?.space;
        let beside = state.disks.iter().filter(|disk| disk.space.device == space.device);
        Some(space.size_bytes / beside.map(|disk| disk.shards.len() as u64).sum::<u64>())
    }

    /// The sum over the file systems that take data: as last measured, or of a data directory alone as it is now.
    pub fn space(&self) -> Space {
        if !self.are_listed() {
            return Space::of(&self.data_dir).unwrap_or_default();
        }
        let spaces =
            self.all().into_iter().filter(DataDisk::takes_data).map(|disk| (disk.space.device, disk.space));
        let add = |sum: Space, of: Space| Space {
            size_bytes: sum.size_bytes + of.size_bytes,
            free_bytes: sum.free_bytes + of.free_bytes,
            ..sum
        };
        spaces.collect::<BTreeMap<_, _>>().into_values().fold(Space::default(), add)
    }

    pub fn note_space(&self, id: &str, space: Space) {
        self.state().disks.iter_mut().filter(|disk| disk.id == id).for_each(|disk| disk.space = space);
    }

    /// What is being moved, or why it cannot be. Empty if all data is where it belongs.
    pub fn activity(&self) -> String {
        self.state().activity.clone()
    }

    /// Returns whether that is news.
    pub fn note_activity(&self, activity: &str) -> bool {
        std::mem::replace(&mut self.state().activity, activity.to_owned()) != activity
    }

    /// The number of shards that have failed since the start. It only grows.
    #[inline]
    pub fn failed_count(&self) -> usize {
        self.failed_count.load(Ordering::Acquire)
    }

    #[inline]
    pub fn has_failed(&self, shard: ShardId) -> bool {
        self.failed_count() > 0 && self.state().failed.contains(&shard)
    }

    pub fn failed_shards(&self) -> BTreeSet<ShardId> {
        if self.failed_count() == 0 { BTreeSet::new() } else { self.state().failed.clone() }
    }

    /// Gives up the disk at this path, and its shards. False if no shard would be left: the process must end then.
    pub fn fail(&self, path: &Path, why: &str) -> bool {
        let mut state = self.state();
        let works = |disk: &DataDisk| disk.path != path && disk.failure.is_none() && !disk.shards.is_empty();
        if !state.disks.iter().any(works) {
            return false;
        }
        if let Some(disk) = state.disks.iter_mut().find(|disk| disk.path == path && disk.failure.is_none()) {
            tracing::error!(disk = %path.display(), why, "a disk has failed: its shards are not used any more");
            disk.failure = Some(why.to_owned());
        }
        self.count_failed(&mut state);
        true
    }

    fn count_failed(&self, State { disks, failed, .. }: &mut State) {
        failed.extend(disks.iter().filter(|disk| disk.failure.is_some()).flat_map(|disk| &disk.shards));
        self.failed_count.store(failed.len(), Ordering::Release);
    }

    /// Whether the data directory is on a disk that has failed.
    pub fn has_data_dir_failed(&self) -> bool {
        self.all().iter().any(|disk| disk.failure.is_some() && disk.path == self.data_dir)
    }

    /// Commits the move of a shard, whose files must be complete and durable on the other disk. Blocks. After an error
    /// the shard is where it was.
    pub fn commit_move(&self, shard: ShardId, to: &str) -> Result<(), String> {
        self.change(|disks| {
            if !disks.iter().any(|disk| disk.id == to && disk.failure.is_none()) || self.has_failed(shard) {
                return Err("a disk has failed".into());
            }
            for disk in disks {
                if disk.id == to {
                    disk.shards.insert(shard)
                } else {
                    disk.shards.remove(&shard)
                };
            }
            Ok(())
        })
    }

    /// Changes which disks there are or which shards they have: in `disks.toml`, and then here. Blocks.
    fn change(&self, change: impl FnOnce(&mut Vec<DataDisk>) -> Result<(), String>) -> Result<(), String> {
        let _one_at_a_time = locked(&self.changing);
        let mut next = self.all();
        change(&mut next)?;
        let disks_of = |shard| next.iter().filter(|disk| disk.shards.contains(&shard)).count();
        invariant!(
            self.all().into_iter().flat_map(|disk| disk.shards).all(|shard| disks_of(shard) == 1),
            "each shard stays on exactly one disk: {next:?}"
        );
        let lost = self.state().lost.clone();
        files::write_list(&self.data_dir, &next, &lost)?;
        let mut state = self.state();
        // Other threads may have measured a disk meanwhile, or found that it has failed.
        for disk in &mut next {
            if let Some(now) = state.disks.iter().find(|now| now.path == disk.path) {
                (disk.space, disk.failure) = (now.space, now.failure.clone());
            }
        }
        state.disks = next;
        self.count_failed(&mut state);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
