//! The files that a restore has fetched. They stay in the new data directory until the restore is complete,
//! so that the next restore of the same archive can resume with them.
//!
//! Only bytes that never change are kept, under the names of their objects, so they are valid whichever
//! moment is restored next. This file does not know what the files mean.

use super::location::Location;
use super::names;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, create_dirs, sync_dir};
use haypile_base::util::progress::Progress;
use haypile_storage::disks::shard_name;
use haypile_storage::own_files;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Their directory in the data directory. No server starts while it is there, and `haypile.id` is not.
pub const UNFINISHED: &str = "unfinished-restore";
const SOURCE: &str = "source.json";
/// The suffix of a file that is incomplete or not synced.
const PART: &str = ".part";

#[derive(Serialize, Deserialize)]
struct Source {
    place: String,
    node: String,
    /// The machine's boot id. If it has changed, data that was not synced may be lost.
    boot: Option<String>,
}

pub struct Downloads {
    dir: PathBuf,
    /// By shard: where its files are fetched to, if it is restored to another disk.
    on_disks: BTreeMap<u16, PathBuf>,
}

/// A file, and the objects that it is made of.
pub struct Wanted {
    /// Files with the same name have the same bytes, although one may be a prefix of the other.
    pub name: String,
    /// The shard that it belongs to, if any.
    pub shard: Option<u16>,
    /// In order, and without a gap.
    pub objects: Vec<Object>,
}

pub struct Object {
    pub name: String,
    /// Where in the file it stands.
    pub offset: u64,
    pub bytes: u64,
}

impl Wanted {
    pub fn bytes(&self) -> u64 {
        self.objects.iter().map(|object| object.offset + object.bytes).max().unwrap_or(0)
    }

    fn file_name(&self) -> String {
        self.name.replace('/', "_")
    }

    /// Adds to a file what it lacks.
    pub async fn fetch(&self, location: &Location, path: &Path, progress: &Progress) -> Result<(), String> {
        let file =
            File::options().create(true).write(true).truncate(false).open(path).map_err(at_path(path))?;
        let mut end = file.metadata().map_err(at_path(path))?.len().min(self.bytes());
        progress.add(end);
        for Object { name, offset, bytes } in &self.objects {
            if offset + bytes <= end {
                continue;
            }
            let from = end.checked_sub(*offset).expect("the objects leave no gap");
            let mut write = |within: u64, some: &[u8]| {
                file.write_all_at(some, offset + within).map_err(at_path(path))?;
                let reached = end.max(offset + within + some.len() as u64);
                progress.add(reached - std::mem::replace(&mut end, reached));
                Ok(())
            };
            let size = location.read(name, from, &mut write).await?;
            let size = size.ok_or_else(|| format!("{location}/{name} is missing"))?;
            if size != *bytes {
                file.set_len(*offset).map_err(at_path(path))?;
                return Err(format!("{location}/{name}: {size} bytes, not {bytes}"));
            }
        }
        file.set_len(self.bytes()).and_then(|()| file.sync_data()).map_err(at_path(path))
    }
}

impl Downloads {
    /// Begins or resumes a download. Fails if the directory has files from another location or node. If the directory of
    /// a shard is a symbolic link, its files are fetched to the disk that the link leads to.
    pub fn open(data_dir: &Path, location: &str, node: &str) -> Result<Downloads, String> {
        let on_disk = |shard| {
            let target = fs::read_link(data_dir.join(shard_name(ShardId(shard)))).ok()?;
            Some((shard, target.with_file_name(UNFINISHED)))
        };
        let on_disks = (0..limits::SHARDS_MAX).filter_map(on_disk).collect();
        let this = Downloads { dir: data_dir.join(UNFINISHED), on_disks };
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let (path, source) =
            (this.dir.join(SOURCE), Source { place: location.into(), node: node.into(), boot });
        this.dirs().into_iter().try_for_each(|dir| create_dirs(dir).map_err(at_path(dir)))?;
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => this.keep_only(|_| false)?,
            found => {
                let found = serde_json::from_slice::<Source>(&found.map_err(at_path(&path))?);
                let found = found.map_err(|error| format!("{}: {error}", path.display()))?;
                if (&found.place, &found.node) != (&source.place, &source.node) {
                    return Err(format!(
                        "it holds an unfinished restore of {}, node {}: finish that, or remove {}",
                        found.place,
                        found.node,
                        this.dir.display()
                    ));
                }
                if found.boot != source.boot || source.boot.is_none() {
                    this.keep_only(|name| !name.ends_with(PART))?;
                }
            }
        }
        let text = serde_json::to_vec(&source).expect("plain fields are always JSON");
        atomic_file::replace(&path, &text).map_err(at_path(&path))?;
        Ok(this)
    }

    /// Frees disk space by removing the files that only an earlier restore, of another moment, needed.
    pub fn keep<'w>(&self, wanted: impl Iterator<Item = &'w Wanted>) -> Result<(), String> {
        let names: HashSet<String> = wanted.map(Wanted::file_name).collect();
        self.keep_only(|name| names.contains(name.strip_suffix(PART).unwrap_or(name)))
    }

    fn keep_only(&self, keeps: impl Fn(&str) -> bool) -> Result<(), String> {
        for dir in self.dirs() {
            for entry in fs::read_dir(dir).map_err(at_path(dir))? {
                let entry = entry.map_err(at_path(dir))?;
                let name = entry.file_name().display().to_string();
                if name != SOURCE && is_download(&name) && !keeps(&name) {
                    fs::remove_file(entry.path()).map_err(at_path(&entry.path()))?;
                }
            }
        }
        Ok(())
    }

    /// Fetches what is missing of these files. `what` describes them in the progress display.
    pub async fn fetch(
        &self,
        location: &Location,
        what: &'static str,
        all: &[&Wanted],
    ) -> Result<(), String> {
        let progress = Progress::new(what, Some(all.iter().map(|wanted| wanted.bytes()).sum()));
        for wanted in all {
            let (whole, part) = (self.path(wanted), self.dir_of(wanted).join(wanted.file_name() + PART));
            match fs::metadata(&whole) {
                Ok(found) if found.len() == wanted.bytes() => {
                    progress.add(found.len());
                    continue;
                }
                // The new name must be durable before the file changes.
                Ok(_) => fs::rename(&whole, &part)
                    .and_then(|()| sync_dir(self.dir_of(wanted)))
                    .map_err(at_path(&whole))?,
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(at_path(&whole)(error)),
            }
            wanted.fetch(location, &part, &progress).await?;
            fs::rename(&part, &whole).map_err(at_path(&part))?;
        }
        Ok(())
    }

    /// Gives a fetched file its name in the data directory. It must not be changed there.
    pub fn install(&self, wanted: &Wanted, to: &Path) -> Result<(), String> {
        let from = self.path(wanted);
        create_dirs(atomic_file::directory(to)).map_err(at_path(to))?;
        // Not every file system has links.
        fs::hard_link(&from, to).or_else(|_| fs::rename(&from, to)).map_err(at_path(to))
    }

    /// Removes a file, so that the next attempt fetches it again.
    pub fn forget(&self, wanted: &Wanted) -> Result<(), String> {
        self.keep_only(|name| name != wanted.file_name())
    }

    /// Removes all files, so that the next attempt starts from scratch.
    pub fn discard(self) -> Result<(), String> {
        self.dirs().into_iter().try_for_each(|dir| own_files::remove(dir, &is_download).map_err(at_path(dir)))
    }

    fn dirs(&self) -> BTreeSet<&PathBuf> {
        self.on_disks.values().chain([&self.dir]).collect()
    }

    fn dir_of(&self, wanted: &Wanted) -> &Path {
        wanted.shard.and_then(|shard| self.on_disks.get(&shard)).unwrap_or(&self.dir)
    }

    fn path(&self, wanted: &Wanted) -> PathBuf {
        self.dir_of(wanted).join(wanted.file_name())
    }
}

/// Whether a restore gives this name to a file in `UNFINISHED`.
pub fn is_download(name: &str) -> bool {
    let object = name.strip_suffix(PART).unwrap_or(name).replace('_', "/");
    match object.split_once('@') {
        Some((_, object)) => names::is_own(object),
        // Earlier versions wrote the source under the second name.
        None if [SOURCE, "source.json.new"].contains(&atomic_file::final_name(name)) => true,
        None => names::is_segment(&object),
    }
}

/// Removes what a restore has fetched into this data directory or disk.
pub fn remove_downloads(dir: &Path) -> io::Result<()> {
    own_files::remove(&dir.join(UNFINISHED), &is_download)
}
