//! The second step of a backup: turns the linked files into a backup directory, which gets its final name
//! once it is complete.

use super::directory::{BackupDir, remove_own};
use super::manifest::{Entry, Manifest, NodeIdentity, files_below};
use super::stage::{Stage, StagedShard, is_of_backup, make_empty, remove};
use super::verify::Verified;
use crate::binlog::{self, LogOptions, Lsn, RealDisk, Resume, extract};
use crate::disks::Disks;
use crate::own_files::{at, shard_name};
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::sync_dir;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Turns the linked files into a verified backup as of `time_ms`, and returns its directory. `copied` is called with
/// the bytes copied or verified so far and the total, and returns whether to continue.
pub fn finish(
    stage: Stage,
    target: &BackupDir,
    node: &NodeIdentity,
    time_ms: u64,
    copied: &dyn Fn(u64, u64) -> bool,
) -> Result<PathBuf, String> {
    let disks = Disks::single(atomic_file::directory(&stage.dir), "", node.shards);
    let gathered = Gathered::new(stage, target, (node, time_ms), copied)?;
    gathered.finish(&disks, Verified::default(), copied).map(|(path, _)| path)
}

/// Like `finish`, but neither copies nor verifies SST files, and so lets no backup expire. The shards of the other disks
/// stay there, in the directory `kept` of each, and the backup has symbolic links to them. `target` must be on the disk
/// of the data directory.
pub fn finish_in_place(
    stage: Stage,
    target: &BackupDir,
    node: &NodeIdentity,
    time_ms: u64,
    kept: &Path,
) -> Result<PathBuf, String> {
    let gathered = Gathered::with(stage, target, (node, time_ms), &|stage, new| {
        move_files(&[&stage.dir], new, &|_, _| true)?;
        for other in &stage.others {
            let kept = other.with_file_name(kept);
            make_empty(&kept).map_err(at(&kept))?;
            move_files(&[other], &kept, &|_, _| true)?;
            for name in stage.shards.iter().filter_map(|shard| shard.dir.strip_prefix(other).ok()) {
                symlink(kept.join(name), new.join(name)).map_err(at(new))?;
            }
        }
        Ok(())
    });
    gathered?.give_name()
}

/// The files of a backup under a temporary name. They need nothing of the node any more, and are removed when this is
/// dropped.
pub struct Gathered {
    dir: PathBuf,
    files: Vec<PathBuf>,
    target: BackupDir,
    node: NodeIdentity,
    time_ms: u64,
    ends: Vec<u64>,
}

impl Drop for Gathered {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "an unfinished backup stays until the next one");
        }
    }
}

impl Gathered {
    /// The first half of `finish`.
    pub fn new(
        stage: Stage,
        target: &BackupDir,
        of: (&NodeIdentity, u64),
        copied: &dyn Fn(u64, u64) -> bool,
    ) -> Result<Gathered, String> {
        Gathered::with(stage, target, of, &|stage, new| move_files(&stage.dirs(), new, copied))
    }

    /// `fill` puts the staged files into a directory that does not exist yet.
    fn with(
        stage: Stage,
        target: &BackupDir,
        (node, time_ms): (&NodeIdentity, u64),
        fill: &dyn Fn(&Stage, &Path) -> Result<(), String>,
    ) -> Result<Gathered, String> {
        for (number, shard) in stage.shards.iter().enumerate() {
            end_log(&shard.dir.join("log"), ShardId(number as u16), shard)?;
        }
        fs::create_dir_all(&target.dir).map_err(at(&target.dir))?;
        target.remove_unfinished(&node.id)?;
        let dir = target.unfinished_name(time_ms, &node.id);
        let ends = stage.shards.iter().map(|shard| shard.end.0).collect();
        // If one of these files disappears meanwhile, the backup fails.
        let mut files = Vec::new();
        for dir in stage.dirs() {
            files.extend(staged_files(dir)?);
        }
        files.sort();
        let gathered = Gathered { dir, files, target: target.clone(), node: node.clone(), time_ms, ends };
        fill(&stage, &gathered.dir).map(|()| gathered)
    }

    /// The second half. `verified` is what the last call has returned.
    pub fn finish(
        self,
        disks: &Disks,
        verified: Verified,
        goes_on: &dyn Fn(u64, u64) -> bool,
    ) -> Result<(PathBuf, Verified), String> {
        let expired = self.target.expired(&self.node.id)?;
        // A file may have decayed since it was verified, and an expired backup may be the last one without it.
        let trusted = if expired.is_empty() { verified } else { Verified::default() };
        let verified = trusted.renew(disks, (&self.dir, &self.files), goes_on)?;
        let path = self.give_name()?;
        for backup in expired {
            match remove_own(&backup, &self.node.id) {
                Ok(()) => tracing::info!(path = %backup.display(), "an expired backup was removed"),
                Err(why) => tracing::warn!(why, "an old backup could not be removed"),
            }
        }
        Ok((path, verified))
    }

    /// Writes the manifest, when all that it names is on disk.
    fn complete(&self) -> Result<(), String> {
        let mut entries = Vec::new();
        for file in &self.files {
            let (entry, path) = (Entry::of(&self.dir, file.clone())?, self.dir.join(file));
            // RocksDB has synced its own before it used them.
            if entry.crc32.is_some() {
                File::open(&path).and_then(|file| file.sync_data()).map_err(at(&path))?;
            }
            entries.push(entry);
        }
        for shard in (0..self.node.shards).map(|shard| self.dir.join(shard_name(ShardId(shard)))) {
            // A log without segments has brought no file.
            fs::create_dir_all(shard.join("log")).map_err(at(&shard))?;
            for dir in [shard.join("db"), shard.join("log"), shard] {
                sync_dir(&dir).map_err(at(&dir))?;
            }
        }
        Manifest::new(&self.node, self.time_ms, self.ends.clone(), entries).write(&self.dir)
    }

    fn give_name(&self) -> Result<PathBuf, String> {
        self.complete()?;
        let path = self.target.give_name(&self.dir, self.time_ms)?;
        sync_dir(&self.target.dir).map_err(at(&self.target.dir)).map(|()| path)
    }
}

/// Truncates a shard's log at the backup's point in time, and verifies that it reaches that far.
fn end_log(dir: &Path, shard: ShardId, staged: &StagedShard) -> Result<(), String> {
    extract::end_at(dir, staged.end).map_err(|error| error.to_string())?;
    let persisted = Lsn(staged.needed.persisted_lsn);
    let resume = Resume { after: staged.first_replayed().before(), persisted, skips_ends: false };
    let options = LogOptions::new(dir, shard);
    let read = binlog::examine(&RealDisk, &options, resume, None, &mut |_| Ok(()));
    let read = read.map_err(|error| error.to_string())?;
    match read.cut.is_none() && read.last.max(persisted) == staged.end {
        true => Ok(()),
        false => Err(format!(
            "the copied log of shard {} ends at LSN {}, the files at {}, and not at {}",
            shard.0, read.last.0, persisted.0, staged.end.0
        )),
    }
}

/// The files of the backup in a staging directory. Somebody may have put others there since it was made.
fn staged_files(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let mut files = files_below(dir)?;
    files.retain(|file| is_of_backup(&file.display().to_string()));
    Ok(files)
}

/// Moves the staged files of these directories into `to`, and copies those that are in another file system. Renaming a
/// directory would take other people's files along.
fn move_files(dirs: &[&Path], to: &Path, copied: &dyn Fn(u64, u64) -> bool) -> Result<(), String> {
    fs::create_dir_all(to).map_err(at(to))?;
    let mut files = Vec::new();
    for dir in dirs {
        for file in staged_files(dir)? {
            let (from, moved) = (dir.join(&file), to.join(&file));
            match fs::create_dir_all(moved.parent().unwrap_or(to)).and_then(|()| fs::rename(&from, &moved)) {
                Err(error) if error.kind() == ErrorKind::CrossesDevices => files.push((from, moved)),
                renamed => renamed.map_err(at(&moved))?,
            }
        }
    }
    let bytes = |(file, _): &(PathBuf, PathBuf)| fs::metadata(file).map_or(0, |of| of.len());
    let (mut done, total) = (0, files.iter().map(bytes).sum());
    for (file, copy) in files {
        if !copied(done, total) {
            return Err("the server stops".into());
        }
        let made = fs::copy(&file, &copy).and_then(|bytes| File::open(&copy)?.sync_data().map(|()| bytes));
        done += made.map_err(at(&copy))?;
    }
    Ok(())
}
