//! The first step of a backup: hard-links the files of a running node into a staging directory inside its
//! data directory, and one on each of its other disks.

use super::manifest;
use crate::binlog::{Lsn, extract};
use crate::disks::{Disks, shard_name};
use crate::own_files::{self, at, is_of_shard};
use crate::store::{LiveFiles, NeededLog};
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The staging directory. Each disk has one because hard links cannot cross file systems. The
/// next startup and the next backup remove it.
const NAME: &str = "backup.new";

/// The node's settings files, which belong to a backup beside the shards' files. All of them are replaced
/// atomically.
const SETTINGS: [&str; 8] = [
    "placement.toml",
    "slots.toml",
    "functions.dump",
    "redis-terms",
    "topology",
    haypile_base::paging::FILE,
    haypile_base::patching::FILE,
    crate::disks::LAST_FAILURE,
];

/// Linked files that are not a backup yet. They are removed when this is dropped.
pub struct Stage {
    pub(super) dir: PathBuf,
    pub(super) shards: Vec<StagedShard>,
    /// The staging directories on the other disks.
    pub(super) others: BTreeSet<PathBuf>,
}

/// The part of a shard that belongs to a backup.
pub struct StagedShard {
    /// The last LSN.
    pub end: Lsn,
    pub(super) needed: NeededLog,
    /// Where its files are linked.
    pub(super) dir: PathBuf,
}

impl StagedShard {
    /// The first LSN that recovery reads. This must match `read_transactions` in the engine's
    /// `scheduler/recovery.rs`.
    pub(super) fn first_replayed(&self) -> Lsn {
        let complete = Lsn(self.needed.complete_lsn).next();
        match self.needed.whole_floor {
            0 => complete,
            floor => complete.min(Lsn(floor)),
        }
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        for dir in self.dirs() {
            if let Err(error) = remove(dir) {
                tracing::warn!(dir = %dir.display(), %error, "could not remove the staging directory; the next backup will try again");
            }
        }
    }
}

/// Whether `settings_files` reads a file of this name.
pub fn is_settings_file(path: &Path) -> bool {
    SETTINGS.iter().any(|name| path.ends_with(name))
}

/// The contents of the node's settings files, such as `slots.toml`.
pub fn settings_files(data_dir: &Path) -> Result<Vec<(&'static str, Vec<u8>)>, String> {
    let mut found = Vec::new();
    for name in SETTINGS {
        let path = data_dir.join(name);
        found.extend(if_there(fs::read(&path)).map_err(at(&path))?.map(|content| (name, content)));
    }
    Ok(found)
}

/// Removes what an earlier process has left of a backup.
pub fn tidy(data_dir: &Path) -> io::Result<()> {
    remove(&data_dir.join(NAME))
}

/// Whether a backup, finished or not, has such a file or directory. See `own_files` for the form of `path`.
pub fn is_of_backup(path: &str) -> bool {
    let name = atomic_file::final_name(path);
    // Earlier versions wrote the manifest under the last name.
    is_of_shard(path) || SETTINGS.contains(&name) || [manifest::NAME, "backup.toml.new"].contains(&name)
}

/// Removes the files of a backup, and its directory unless that has other files too.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    own_files::remove(dir, &is_of_backup)
}

/// Makes an empty directory, in place of the rest of a backup.
pub(super) fn make_empty(dir: &Path) -> io::Result<()> {
    remove(dir)?;
    match dir.symlink_metadata() {
        Ok(_) => Err(io::Error::other("a backup needs this name: move away what haypile has not written")),
        Err(_) => fs::create_dir_all(dir),
    }
}

impl Stage {
    /// The staging directories of all disks.
    pub(super) fn dirs(&self) -> Vec<&Path> {
        self.others.iter().chain([&self.dir]).map(PathBuf::as_path).collect()
    }

    /// Links the files of all shards, each given with its last LSN. The logs must be written up to these
    /// LSNs. Until this returns, RocksDB must ingest no files, and no segment that recovery would need may be
    /// retired. `stops` returns whether the process is shutting down.
    pub fn link(
        data_dir: &Path,
        shards: Vec<(LiveFiles, Lsn)>,
        settings: &[(&'static str, Vec<u8>)],
        stops: &dyn Fn() -> bool,
    ) -> Result<Stage, String> {
        Stage::link_on(&Disks::single(data_dir, "", shards.len() as u16), shards, settings, stops)
    }

    /// Like `link`, for a node that may have several disks. No shard may move meanwhile.
    pub fn link_on(
        disks: &Disks,
        shards: Vec<(LiveFiles, Lsn)>,
        settings: &[(&'static str, Vec<u8>)],
        stops: &dyn Fn() -> bool,
    ) -> Result<Stage, String> {
        let dir = disks.data_dir().join(NAME);
        let others =
            disks.paths_by_shard().into_iter().map(|disk| disk.join(NAME)).filter(|of| *of != dir).collect();
        let mut stage = Stage { dir, shards: Vec::new(), others };
        for dir in stage.dirs() {
            make_empty(dir).map_err(at(dir))?;
        }
        for (shard, (files, end)) in (0..).map(ShardId).zip(shards) {
            if stops() {
                return Err("the server stops".into());
            }
            let (from, to) =
                (disks.shard_dir(shard), disks.path_of(shard).join(NAME).join(shard_name(shard)));
            let log = to.join("log");
            fs::create_dir_all(&log).map_err(at(&log))?;
            let needed = files.link_to(&to.join("db")).map_err(|error| error.to_string())?;
            let shard = StagedShard { end, needed, dir: to };
            extract::link(&from.join("log"), &log, shard.first_replayed().before(), end)
                .map_err(|error| error.to_string())?;
            stage.shards.push(shard);
        }
        for (name, content) in settings {
            let path = stage.dir.join(name);
            fs::write(&path, content).map_err(at(&path))?;
        }
        Ok(stage)
    }
}
