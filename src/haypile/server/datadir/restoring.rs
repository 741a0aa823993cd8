//! Makes a data directory, and its disks, from the files of a backup or an archive.

use super::{DataDir, Identity, Wanted, at, fresh, lock, write};
use haypile_base::error::Fault;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, create_dirs, sync_dir};
use haypile_replication::archive::{UNFINISHED, is_download, remove_downloads, scratch};
use haypile_storage::checkpoint::is_settings_file;
use haypile_storage::disks::{
    DISK_FILE, Disks, FORMAT_WITH_DISKS, LIST_FILE, check_apart, is_same, shard_name,
};
use haypile_storage::own_files;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

impl DataDir {
    /// Creates the directory of a new node from the files that `fill` puts there. The directory may hold nothing but an
    /// unfinished restore. `of` includes the number of shards. After an error it is empty again, except for what `fill`
    /// keeps in `UNFINISHED`.
    pub fn restore(
        path: &Path,
        of: Wanted,
        fill: impl FnOnce() -> Result<(), String>,
    ) -> Result<DataDir, Fault> {
        DataDir::restore_on(path, of, &[], fill)
    }

    /// Like `restore`, with the shards spread over `dirs`, for which the same holds. While `fill` runs, the data directory
    /// has symbolic links to the shards on other disks.
    pub fn restore_on(
        path: &Path,
        of: Wanted,
        dirs: &[PathBuf],
        fill: impl FnOnce() -> Result<(), String>,
    ) -> Result<DataDir, Fault> {
        let fault = |why: &dyn std::fmt::Display| at(path, "restoring", why);
        check_apart(dirs, &[path.to_owned()]).map_err(|why| fault(&why))?;
        let others = dirs.iter().map(PathBuf::as_path).filter(|dir| !is_same(dir, path));
        let all: Vec<&Path> = others.chain([path]).collect();
        all.iter().try_for_each(|dir| refuse_occupied(dir))?;
        create_dirs(path).map_err(|error| fault(&error))?;
        let lock = lock(path)?;
        refuse_occupied(path)?;
        all.iter().try_for_each(|dir| empty(dir).map_err(|error| at(dir, "restoring", &error)))?;
        let made = fresh(of).map_err(|error| error.to_string()).and_then(|mut identity| {
            if all.len() > 1 {
                identity.format = FORMAT_WITH_DISKS;
                fill_disks(path, &identity, dirs, fill)?;
            } else {
                fill()?;
            }
            // This comes last, because no server starts here without it.
            write(path, &identity).map_err(|error| error.to_string())
        });
        if let Err(why) = made {
            let emptied = all.iter().try_for_each(|dir| empty(dir).and_then(|()| remove_mark(dir)));
            emptied.map_err(|error| fault(&format!("{why}; and removing the rest: {error}")))?;
            return Err(fault(&why));
        }
        all.iter().try_for_each(|dir| remove_downloads(dir)).map_err(|error| fault(&error))?;
        drop(lock);
        DataDir::existing(path)
    }
}

fn fill_disks(
    path: &Path,
    identity: &Identity,
    dirs: &[PathBuf],
    fill: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    // If the process is killed, these show that the other files belong to a restore.
    for mark in dirs.iter().map(|dir| dir.join(UNFINISHED)).chain([path.join(UNFINISHED)]) {
        fs::create_dir_all(&mark).map_err(at_path(&mark))?;
    }
    let disks = Disks::create(path, (&identity.id, identity.shards), dirs)?;
    let elsewhere = || (0..identity.shards).map(ShardId).filter(|shard| disks.path_of(*shard) != path);
    for shard in elsewhere() {
        symlink(disks.shard_dir(shard), path.join(shard_name(shard))).map_err(at_path(path))?;
    }
    fill()?;
    for shard in elsewhere() {
        let dir = disks.shard_dir(shard);
        for dir in [dir.join("db"), dir.join("log"), dir] {
            sync_dir(&dir).map_err(at_path(&dir))?;
        }
        fs::remove_file(path.join(shard_name(shard))).map_err(at_path(path))?;
    }
    Ok(())
}

/// Removes `UNFINISHED` if nothing was fetched.
fn remove_mark(path: &Path) -> io::Result<()> {
    match fs::remove_dir(path.join(UNFINISHED)) {
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Files that a restore ignores and does not remove.
const IGNORED_FILES: [&str; 2] = ["lock", scratch::MARK];

/// Whether a restore writes such a file or directory. See `own_files` for the form of `path`.
fn is_of_restore(path: &str) -> bool {
    // Earlier versions wrote files under their names with this suffix.
    let name = atomic_file::final_name(path.strip_suffix(".new").unwrap_or(path));
    own_files::is_of_shard(path)
        || ["haypile.id", DISK_FILE, LIST_FILE, haypile_engine::routing::files::LIST].contains(&name)
        || !name.contains('/') && is_settings_file(Path::new(name))
}

fn refuse_occupied(path: &Path) -> Result<(), Fault> {
    let refused = |why: String| Err(at(path, "restoring", &why));
    if path.join("haypile.id").exists() {
        return refused("it is a data directory (it holds haypile.id): choose an empty one".into());
    }
    // A restore that was killed may have begun to put its files in place.
    let is_unfinished = path.join(UNFINISHED).is_dir();
    let is_left = |name: &str| match name.split_once('/') {
        Some((UNFINISHED, download)) => download.is_empty() || is_download(download),
        None if IGNORED_FILES.contains(&name) => true,
        _ => is_unfinished && is_of_restore(name),
    };
    match find_other(path, "", &is_left) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => refused(error.to_string()),
        Ok(Some(file)) => refused(format!("it is not empty, it holds {file}")),
        Ok(None) => Ok(()),
    }
}

/// The first thing in `below`, a directory inside `dir`, that `is_known` does not accept.
fn find_other(dir: &Path, below: &str, is_known: &dyn Fn(&str) -> bool) -> io::Result<Option<String>> {
    for entry in fs::read_dir(dir.join(below))? {
        let entry = entry?;
        let (path, kind) = (format!("{below}{}", entry.file_name().display()), entry.file_type()?);
        let inside = format!("{path}/");
        let other = match path.as_str() {
            "lost+found" => None,
            _ if kind.is_dir() && is_known(&inside) => find_other(dir, &inside, is_known)?,
            // A restore to several disks links to the shards on the others.
            _ if kind.is_symlink() && own_files::is_of_shard(&inside) && is_known(&inside) => None,
            _ if kind.is_file() && is_known(&path) => None,
            _ => Some(path),
        };
        if other.is_some() {
            return Ok(other);
        }
    }
    Ok(None)
}

/// Leaves the downloads, and whatever somebody else has put there meanwhile.
fn empty(path: &Path) -> io::Result<()> {
    own_files::empty(path, &is_of_restore)
}
