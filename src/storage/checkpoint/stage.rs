//! The first step of a backup: hard-links the files of a running node into a staging directory inside its
//! data directory.

use super::at;
use crate::binlog::{Lsn, extract};
use crate::store::{LiveFiles, NeededLog};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The staging directory. It is inside the data directory because hard links cannot cross file systems. The
/// next startup and the next backup remove it.
const NAME: &str = "backup.new";

/// The node's settings files, which belong to a backup beside the shards' files. All of them are replaced
/// atomically.
const SETTINGS: [&str; 4] = ["placement.toml", "slots.toml", "functions.dump", "redis-terms"];

/// Linked files that are not a backup yet. They are removed when this is dropped.
pub struct Stage {
    pub(super) dir: PathBuf,
    pub(super) shards: Vec<StagedShard>,
}

/// The part of a shard that belongs to a backup.
pub struct StagedShard {
    /// The last LSN.
    pub end: Lsn,
    pub(super) needed: NeededLog,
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
        if let Err(error) = remove(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "could not remove the staging directory; the next backup will try again");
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
        match fs::read(&path) {
            Ok(content) => found.push((name, content)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(at(&path)(error)),
        }
    }
    Ok(found)
}

/// Removes what an earlier process has left of a backup.
pub fn tidy(data_dir: &Path) -> io::Result<()> {
    remove(&data_dir.join(NAME))
}

pub(super) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl Stage {
    /// Links the files of all shards, each given with its last LSN. The logs must be written up to these
    /// LSNs. Until this returns, RocksDB must ingest no files, and no segment that recovery would need may be
    /// retired. `stops` returns whether the process is shutting down.
    pub fn link(
        data_dir: &Path,
        shards: Vec<(LiveFiles, Lsn)>,
        settings: &[(&'static str, Vec<u8>)],
        stops: &dyn Fn() -> bool,
    ) -> Result<Stage, String> {
        let dir = data_dir.join(NAME);
        remove(&dir).map_err(at(&dir))?;
        fs::create_dir(&dir).map_err(at(&dir))?;
        let mut stage = Stage { dir, shards: Vec::new() };
        for (shard, (files, end)) in shards.into_iter().enumerate() {
            if stops() {
                return Err("the server stops".into());
            }
            let name = format!("shard-{shard:03}");
            let (from, to) = (data_dir.join(&name), stage.dir.join(&name));
            let log = to.join("log");
            fs::create_dir_all(&log).map_err(at(&log))?;
            let needed = files.link_to(&to.join("db")).map_err(|error| error.to_string())?;
            let shard = StagedShard { end, needed };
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
