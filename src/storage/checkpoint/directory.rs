//! The directory that backups go to: their names, and the removal of those that have expired or were never finished.
//!
//! Other nodes and other programs may use the same directory. A node removes only the files of its own backups.

use super::manifest::{self, Manifest, files_below};
use super::stage::{is_of_backup, remove};
use crate::own_files::{self, at, is_number};
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Where backups go, and for how long.
#[derive(Clone, Debug)]
pub struct BackupDir {
    pub dir: PathBuf,
    /// The prefix of their directory names.
    pub prefix: String,
    /// 0: forever.
    pub expire_days: u32,
}

/// Ends the name of a backup that is being created, behind the node's id. Earlier versions left the id out.
const UNFINISHED: &str = ".new";
/// The name of the manifest while the backup is being removed.
const EXPIRED: &str = "backup.toml.expired";

/// `20261220-210432`, in UTC.
fn time_name(time: SystemTime) -> String {
    let text = humantime::format_rfc3339_seconds(time).to_string();
    let digits = text.chars().filter(|c| c.is_ascii_digit() || *c == 'T');
    digits.map(|c| if c == 'T' { '-' } else { c }).collect()
}

fn is_time_name(name: &str) -> bool {
    let is_digits = |text: &str, count| text.len() == count && is_number(text, count);
    name.split_once('-').is_some_and(|(date, time)| is_digits(date, 8) && is_digits(time, 6))
}

/// Removes all backups of this node from a directory where they have no prefix, finished or not.
pub fn remove_backups(dir: &Path, node: &str) -> Result<(), String> {
    let all = BackupDir { dir: dir.to_owned(), prefix: String::new(), expire_days: 0 };
    all.remove_unfinished(node)?;
    all.backups("")?.iter().try_for_each(|backup| remove_own(backup, node))
}

impl BackupDir {
    /// The names that a backup of this time may get, best first: several may be made within a second.
    fn names(&self, time_ms: u64) -> impl Iterator<Item = String> {
        let time = |second| SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        (time_ms / 1000..).map(move |second| format!("{}{}", self.prefix, time_name(time(second))))
    }

    /// A free name for a backup that is being created.
    pub(super) fn unfinished_name(&self, time_ms: u64, node: &str) -> PathBuf {
        let mut all = self.names(time_ms).map(|name| self.dir.join(format!("{name}.{node}{UNFINISHED}")));
        all.find(|path| path.symlink_metadata().is_err()).expect("there are enough seconds")
    }

    /// Gives a finished backup a name that nothing else has, and returns it.
    pub(super) fn give_name(&self, finished: &Path, time_ms: u64) -> Result<PathBuf, String> {
        let all = self.names(time_ms).map(|name| self.dir.join(name));
        for path in all.filter(|path| path.symlink_metadata().is_err()) {
            match fs::rename(finished, &path) {
                // Another node has just taken the name.
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
                renamed => return renamed.map_err(at(&path)).map(|()| path.clone()),
            }
        }
        unreachable!("there are enough seconds")
    }

    /// Directories that are named like backups, and then this suffix.
    fn backups(&self, suffix: &str) -> Result<Vec<PathBuf>, String> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(at(&self.dir))? {
            let entry = entry.map_err(at(&self.dir))?;
            let name = entry.file_name();
            let time = name.to_str().and_then(|name| name.strip_prefix(&*self.prefix)?.strip_suffix(suffix));
            if time.is_some_and(is_time_name) && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.push(entry.path());
            }
        }
        Ok(found)
    }

    /// Removes what a crash has left of this node's backups.
    pub(super) fn remove_unfinished(&self, node: &str) -> Result<(), String> {
        let is_own = |dir: &PathBuf| {
            let is_known = |file: &PathBuf| {
                let path = file.display().to_string();
                is_of_backup(&path) || dir.join(file).is_symlink() && is_of_backup(&(path + "/"))
            };
            files_below(dir).is_ok_and(|files| !files.is_empty() && files.iter().all(is_known))
                && (!dir.join(manifest::NAME).exists() || Manifest::read(dir).is_ok_and(|of| of.node == node))
        };
        let of_earlier_versions = self.backups(UNFINISHED)?.into_iter().filter(is_own);
        let mut all = self.backups(&format!(".{node}{UNFINISHED}"))?.into_iter().chain(of_earlier_versions);
        all.try_for_each(|left| remove(&left).map_err(at(&left)))
    }

    /// The backups of this node that are too old to be kept.
    pub(super) fn expired(&self, node: &str) -> Result<Vec<PathBuf>, String> {
        if self.expire_days == 0 {
            return Ok(Vec::new());
        }
        let limit = Duration::from_secs(u64::from(self.expire_days) * 24 * 3600);
        let age = |file: &Path| fs::metadata(file).and_then(|of| of.modified()).ok()?.elapsed().ok();
        let mut all = self.backups("")?;
        all.retain(|backup| {
            age(&manifest_file(backup)) > Some(limit) && own_manifest(backup, node).is_some()
        });
        Ok(all)
    }

    /// The directory and the moment of this node's newest backup.
    pub fn newest(&self, node: &str) -> Result<Option<(PathBuf, u64)>, String> {
        let mut all = if self.dir.is_dir() { self.backups("")? } else { Vec::new() };
        all.sort();
        Ok(all.into_iter().rev().find_map(|backup| {
            let manifest = Manifest::read(&backup).ok().filter(|manifest| manifest.node == node)?;
            Some((backup, manifest.time_ms))
        }))
    }
}

fn manifest_file(backup: &Path) -> PathBuf {
    let expired = backup.join(EXPIRED);
    if expired.exists() { expired } else { backup.join(manifest::NAME) }
}

/// Without a manifest that can be read, nothing says whose files these are.
fn own_manifest(backup: &Path, node: &str) -> Option<Manifest> {
    let manifest = Manifest::parse(&fs::read_to_string(manifest_file(backup)).ok()?).ok();
    manifest.filter(|manifest| manifest.node == node)
}

/// Removes a backup if this node has made it.
pub(super) fn remove_own(backup: &Path, node: &str) -> Result<(), String> {
    let Some(manifest) = own_manifest(backup, node) else { return Ok(()) };
    // From here on the directory is no backup. If the removal is interrupted, the next one finishes it.
    let renamed = fs::rename(manifest_file(backup), backup.join(EXPIRED));
    renamed.and_then(|()| remove_listed(backup, &manifest)).map_err(at(backup))
}

fn remove_listed(backup: &Path, manifest: &Manifest) -> io::Result<()> {
    let listed: HashSet<&Path> = manifest.file.iter().map(|entry| &*entry.path).collect();
    let is_listed =
        |path: &str| listed.contains(Path::new(path)) || path.ends_with('/') && is_of_backup(path);
    own_files::empty(backup, &is_listed)?;
    own_files::remove(backup, &|path| path == EXPIRED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_times_and_no_two_are_the_same() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let target = BackupDir { dir: dir.path().to_owned(), prefix: "night-".into(), expire_days: 0 };
        let make = || {
            let new = target.unfinished_name(1_797_800_672_999, "node");
            fs::create_dir(&new).expect("it is ours");
            target.give_name(&new, 1_797_800_672_999).expect("it is ours")
        };
        let made = ["night-20261220-210432", "night-20261220-210433"].map(|name| dir.path().join(name));
        assert_eq!([make(), make()], made);
        for other in
            ["20261220-210432", "night-20261220", "night-20261220-210432.new", "night-2026122x-210432"]
        {
            fs::create_dir(dir.path().join(other)).expect("it is ours");
        }
        let mut found = target.backups("").expect("it can be read");
        found.sort();
        assert_eq!(found, made);
        assert_eq!(target.backups(UNFINISHED).expect("it can be read").len(), 1);
    }
}
