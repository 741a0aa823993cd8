//! A temporary copy of one shard of a running node: its store as of a base, and its log from there to the present. What
//! the node still has is linked, and the rest is downloaded. All of this blocks.

use super::bases::{self, Base, staging};
use super::data_files::is_damaged;
use super::downloads::{Object, Wanted};
use super::fetch::Archive;
use super::links;
use super::location::Location;
use super::ranges::Ranges;
use super::scratch::Scratch;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::util::files::{at_path, if_there};
use haypile_base::util::progress::Progress;
use haypile_storage::binlog::segment::{list_segments, segment_path};
use haypile_storage::binlog::{Lsn, RealDisk};
use haypile_storage::checkpoint::manifest::Entry;
use haypile_storage::disks::shard_name;
use haypile_storage::store::EntryRange;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Begins the name of its directory.
pub(super) const HEALING: &str = "healing";
const STOP_POLL_EVERY: Duration = Duration::from_millis(50);

/// A shard, and the base in its node's archive.
pub struct ArchivedShard {
    pub place: String,
    pub node: String,
    pub base_ms: u64,
    pub shard: ShardId,
    /// The directory that has the shard's.
    pub disk: PathBuf,
}

pub struct ShardCopy {
    of: ArchivedShard,
    base: Base,
    scratch: Scratch,
}

impl ShardCopy {
    /// Begins an empty one, which the caller has to `remove`.
    pub fn new(of: ArchivedShard, stops: &dyn Fn() -> bool) -> Result<ShardCopy, String> {
        let base = at_place(&of.place, stops, async |location| Base::read(location, of.base_ms).await)?;
        if base.backup.node != of.node
            || usize::from(of.shard.0) >= base.logs.len().min(base.backup.ends.len())
        {
            return Err(format!("its last base does not have shard {} of this node", of.shard.0));
        }
        Ok(ShardCopy { scratch: Scratch::new(&staging(&of.disk), HEALING)?, of, base })
    }

    pub fn remove(self) -> Result<(), String> {
        self.scratch.remove()
    }

    fn dir(&self) -> PathBuf {
        self.scratch.path.join(shard_name(self.of.shard))
    }

    pub fn fetch_store(&self, stops: &dyn Fn() -> bool) -> Result<(), String> {
        for dir in ["db", "log"].map(|name| self.dir().join(name)) {
            fs::create_dir_all(&dir).map_err(at_path(&dir))?;
        }
        let files = self.base.backup.file.iter().zip(&self.base.objects);
        let files =
            Vec::from_iter(files.filter(|(entry, _)| entry.path.starts_with(shard_name(self.of.shard))));
        at_place(&self.of.place, stops, async |location| {
            let mut missing = Vec::new();
            for (entry, name) in files.iter().copied() {
                if !self.link_if_same(entry, name).await? {
                    let objects = vec![Object { name: name.clone(), offset: 0, bytes: entry.bytes }];
                    missing.push((
                        self.scratch.path.join(&entry.path),
                        Wanted { name: name.clone(), shard: None, objects },
                    ));
                }
            }
            self.download(location, missing).await
        })?;
        files.iter().try_for_each(|(entry, _)| entry.check(&self.scratch.path))
    }

    /// Most files of a large store outlive many bases.
    async fn link_if_same(&self, entry: &Entry, object: &str) -> Result<bool, String> {
        let (dir, path) = (&self.scratch.path, self.scratch.path.join(&entry.path));
        if entry.crc32.is_some() || !link(&self.of.disk.join(&entry.path), &path)? {
            return Ok(false);
        }
        let is_same = entry.check(dir).is_ok()
            && is_damaged(path.clone()).await == Ok(false)
            && bases::object(dir, entry, self.of.base_ms)? == object;
        if is_same { Ok(true) } else { fs::remove_file(&path).map(|()| false).map_err(at_path(&path)) }
    }

    /// Adds what is missing of the log.
    pub fn fetch_log(&self, stops: &dyn Fn() -> bool) -> Result<(), String> {
        // First, since the node lets a segment go when the archive has all of it.
        let (linked, shard) = (self.link_log()?, self.of.shard);
        at_place(&self.of.place, stops, async |location| {
            let (archive, mut missing) = (Archive::open(location.clone()).await?, Vec::new());
            for pieces in archive.segments(shard, Some(self.base.logs[usize::from(shard.0)])).await? {
                let path = segment_path(&self.dir().join("log"), Lsn(pieces[0].first));
                if Lsn(pieces[0].first) < linked && !path.exists() {
                    missing.push((path, archive.segment(shard, &pieces, u64::MAX)?));
                }
            }
            self.download(location, missing).await
        })
    }

    /// Links the segments that the archive may not have completely. Returns where they begin.
    pub fn link_log(&self) -> Result<Lsn, String> {
        let (name, mut linked) = (shard_name(self.of.shard), Vec::new());
        for dir in [staging(&self.of.disk).join(&name), self.of.disk.join(&name).join("log")] {
            let from = linked.last().copied().unwrap_or_default();
            let all = list_segments(&RealDisk, &dir).map_err(|error| error.to_string())?;
            for first in all.into_iter().filter(|first| *first >= from) {
                let path = segment_path(&self.dir().join("log"), first);
                // The log replaces a segment without frames by the next one, under the same name.
                links::remove(&path).map_err(|error| error.to_string())?;
                linked.extend(link(&segment_path(&dir, first), &path)?.then_some(first));
            }
        }
        linked.first().copied().ok_or_else(|| "the shard has moved to another disk".into())
    }

    async fn download(&self, location: &Location, files: Vec<(PathBuf, Wanted)>) -> Result<(), String> {
        let (disk, bytes) = (&self.of.disk, files.iter().map(|(_, file)| file.bytes()).sum::<u64>());
        let space = rustix::fs::statvfs(disk).map_err(at_path(disk))?;
        if bytes > space.f_bavail.saturating_mul(space.f_frsize) / 2 {
            let mib = bytes.div_ceil(1 << 20);
            return Err(format!(
                "its {mib} MiB would take more than half of the free space of {}",
                disk.display()
            ));
        }
        let progress = Progress::new("downloading from the archive", Some(bytes));
        for (path, file) in files {
            assert!(!path.exists(), "a download never writes to a link to one of the node's files");
            if let Err(why) = file.fetch(location, &path, &progress).await {
                return links::remove(&path).map_err(|error| format!("{why}; and {error}")).and(Err(why));
            }
        }
        Ok(())
    }

    /// Reads ranges as the base has them.
    pub fn ranges(&self, wanted: Vec<(TableId, Slot, EntryRange)>) -> Result<Ranges, String> {
        let end = Lsn(self.base.backup.ends[usize::from(self.of.shard.0)]);
        Ranges::read(&self.dir(), end, wanted).map_err(|why| format!("its last base cannot be read: {why}"))
    }
}

/// Runs `work` on this thread, until `stops` says so.
fn at_place<T>(
    place: &str,
    stops: &dyn Fn() -> bool,
    work: impl AsyncFnOnce(&Location) -> Result<T, String>,
) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let stopped = async {
        while !stops() {
            tokio::time::sleep(STOP_POLL_EVERY).await;
        }
    };
    let done = runtime.block_on(async {
        let location = Location::parse(place, false)?;
        tokio::select! {
            done = work(&location) => done,
            () = stopped => Err("it was stopped".into()),
        }
    });
    // Do not wait for a file system that hangs.
    runtime.shutdown_background();
    done
}

/// False: the file is gone.
fn link(from: &Path, to: &Path) -> Result<bool, String> {
    Ok(if_there(fs::hard_link(from, to)).map_err(at_path(from))?.is_some())
}
