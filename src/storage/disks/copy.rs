//! Copies the files of a shard to another disk while the shard is in use. Each pass copies what the earlier ones have
//! not, so the last, during which nothing changes, is short. All calls block.

use super::files;
use super::shard_name;
use crate::binlog::LogFiles;
use crate::binlog::segment::HEADER_BYTES;
use crate::own_files::{self, at, is_of_store, is_segment};
use crate::store::LiveFiles;
use haypile_base::slot::ShardId;
use haypile_base::util::files::if_there;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// In the shard's directory: hard links that keep RocksDB's files while they are copied.
const LINKS: &str = "moving";

/// Called with the size of each file that was copied. An error ends the pass.
type Copied<'c> = &'c mut dyn FnMut(u64) -> Result<(), String>;

/// The copy of one shard, on its way from one disk to another.
pub struct ShardCopy {
    /// The shard's directories on the two disks.
    from: PathBuf,
    to: PathBuf,
    /// Where the archive has its links to the shard's log, on the two disks.
    archive: (PathBuf, PathBuf),
    /// By the name of a log segment: how many of its bytes are copied. `u64::MAX`: it is complete.
    segments: BTreeMap<String, u64>,
}

impl ShardCopy {
    /// `from` and `to` are the disks. The second must have nothing of the shard.
    pub fn begin(shard: ShardId, from: &Path, to: &Path) -> Result<ShardCopy, String> {
        let name = shard_name(shard);
        let archive = (from.join("archive").join(&name), to.join("archive").join(&name));
        let copy =
            ShardCopy { from: from.join(&name), to: to.join(&name), archive, segments: BTreeMap::new() };
        for dir in [copy.to.clone(), copy.to.join("db"), copy.to.join("log")] {
            fs::create_dir_all(&dir).map_err(at(&dir))?;
        }
        for (dir, is_own) in [("db", is_of_store as fn(&str) -> bool), ("log", is_segment)] {
            if let Some(name) = files::names(&copy.to.join(dir))?.iter().find(|name| is_own(name)) {
                return Err(format!("{} is there already", copy.to.join(dir).join(name).display()));
            }
        }
        files::sync_dir(&copy.to)?;
        files::sync_dir(to)?;
        Ok(copy)
    }

    /// The shard's directory on the new disk.
    pub fn dir(&self) -> &Path {
        &self.to
    }

    /// Makes the copy of the store what RocksDB's files are now. That copy must not be open.
    pub fn store(&mut self, live: &LiveFiles, copied: Copied<'_>) -> Result<(), String> {
        let (links, to) = (self.from.join(LINKS), self.to.join("db"));
        let from = links.join("db");
        remove_links(&self.from)?;
        fs::create_dir_all(&links).map_err(at(&links))?;
        live.link_to(&from).map_err(|error| error.to_string())?;
        let wanted = files::names(&from)?;
        // Only SST files never change.
        let (kept, stale): (BTreeSet<_>, BTreeSet<_>) =
            files::names(&to)?.into_iter().partition(|name| name.ends_with(".sst") && wanted.contains(name));
        stale.iter().filter(|name| is_of_store(name)).try_for_each(|name| files::remove(&to.join(name)))?;
        for name in wanted.difference(&kept) {
            copied(copy_file(&from.join(name), &to.join(name)).map_err(at(&to.join(name)))?)?;
        }
        files::sync_dir(&to)?;
        remove_links(&self.from)
    }

    /// Makes the copy of the log what `log` says. Unless this `is_last`, the log may retire and reuse segments
    /// meanwhile. The next pass then no longer lists them, and their copies go.
    pub fn log(&mut self, log: &LogFiles, is_last: bool, copied: Copied<'_>) -> Result<(), String> {
        let (from, to) = (self.from.join("log"), self.to.join("log"));
        let sealed = log.sealed.iter().map(|name| (name, u64::MAX));
        let wanted: BTreeMap<&String, u64> = sealed.chain([(&log.current, log.written_bytes)]).collect();
        for (name, _) in self.segments.extract_if(.., |name, _| !wanted.contains_key(name)) {
            files::remove(&to.join(name))?;
        }
        for (name, upto) in wanted {
            // A segment without frames may have been replaced by another of the same name.
            let done =
                self.segments.get(name).copied().filter(|done| *done > HEADER_BYTES as u64).unwrap_or(0);
            if done == u64::MAX {
                continue;
            }
            match copy_range(&from.join(name), &to.join(name), done, upto) {
                Err(error) if error.kind() == ErrorKind::NotFound && !is_last => {}
                bytes => {
                    self.segments.insert(name.clone(), upto);
                    copied(bytes.map_err(at(&to.join(name)))?)?;
                }
            }
        }
        files::sync_dir(&to)?;
        self.archive_links(is_last, copied)
    }

    /// Brings along the segments that the archive still needs, so that it goes on without a gap.
    fn archive_links(&self, is_last: bool, copied: Copied<'_>) -> Result<(), String> {
        let (from, to) = &self.archive;
        if !from.exists() {
            return Ok(());
        }
        fs::create_dir_all(to).map_err(at(to))?;
        let (wanted, there) = (files::names(from)?, files::names(to)?);
        there
            .difference(&wanted)
            .filter(|name| is_segment(name))
            .try_for_each(|name| files::remove(&to.join(name)))?;
        for name in wanted.difference(&there) {
            let made = match self.segments.contains_key(name) {
                true if is_last => fs::hard_link(self.to.join("log").join(name), to.join(name)).map(|()| 0),
                // It may still grow.
                false if self.segments.keys().next().is_some_and(|oldest| name < oldest) => {
                    copy_file(&from.join(name), &to.join(name))
                }
                _ => Ok(0),
            };
            // If it is missing, the archive has sent it meanwhile.
            if let Some(bytes) = if_there(made).map_err(at(&to.join(name)))? {
                copied(bytes)?;
            }
        }
        Ok(())
    }
}

/// Removes the links from which the shard in this directory was being copied.
pub(super) fn remove_links(shard_dir: &Path) -> Result<(), String> {
    let is_link = |path: &str| match path.split_once('/') {
        Some(("db" | "db.tmp", name)) => name.is_empty() || is_of_store(name),
        _ => false,
    };
    let links = shard_dir.join(LINKS);
    own_files::remove(&links, &is_link).map_err(at(&links))
}

fn copy_file(from: &Path, to: &Path) -> io::Result<u64> {
    let bytes = fs::copy(from, to)?;
    File::open(to)?.sync_data()?;
    Ok(bytes)
}

/// Copies the bytes from `start` to `end` of a log segment, or to the end of the file. The copy has all its blocks, as the
/// log's writer expects.
fn copy_range(from: &Path, to: &Path, start: u64, end: u64) -> io::Result<u64> {
    let mut from = File::open(from)?;
    let mut to = File::options().create(true).write(true).truncate(start == 0).open(to)?;
    let size = from.metadata()?.len();
    match fallocate(&to, FallocateFlags::empty(), 0, size) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => to.set_len(size)?,
        allocated => allocated?,
    }
    from.seek(SeekFrom::Start(start))?;
    to.seek(SeekFrom::Start(start))?;
    let bytes = io::copy(&mut from.take(end.saturating_sub(start)), &mut to)?;
    to.sync_data()?;
    Ok(bytes)
}
