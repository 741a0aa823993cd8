//! Tells haypile's files from others by their names, and removes only those. A directory that haypile has made may
//! still get files of an operator, so none is removed with all that is in it. All calls block.
//!
//! Paths are relative to the directory that is emptied, and those of directories end with `/`.

use haypile_base::slot::ShardId;
use haypile_base::util::{atomic_file, denied};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// RocksDB pads the numbers of its files to this length.
const ROCKSDB_DIGITS: usize = 6;
const SEGMENT_DIGITS: usize = 20;

/// The name of a shard's directory.
pub fn shard_name(shard: ShardId) -> String {
    format!("shard-{:03}", shard.0)
}

/// The shard whose directory a path is, or is in.
pub fn shard_of(path: &str) -> Option<ShardId> {
    let (name, _) = path.split_once('/')?;
    let shard = ShardId(name.strip_prefix("shard-")?.parse().ok()?);
    (shard_name(shard) == name).then_some(shard)
}

/// Whether a text is nothing but digits, and at least so many.
pub fn is_number(text: &str, digits: usize) -> bool {
    text.len() >= digits && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether a path is a shard's directory, or one of the things that a node keeps there.
pub fn is_of_shard(path: &str) -> bool {
    // RocksDB makes a checkpoint in `db.tmp`.
    let is_known = match path.split('/').skip(1).collect::<Vec<_>>()[..] {
        [""] | ["log" | "log.new" | "moving", ""] | ["db", "copies", _] => true,
        ["db", "repaired" | "repairing" | "repairing.tmp", name]
        | ["db" | "db.tmp", name]
        | ["moving", "db" | "db.tmp", name] => name.is_empty() || is_of_store(name),
        ["log" | "log.new", name] => is_segment(name) || is_spare(name),
        _ => false,
    };
    is_known && shard_of(path).is_some()
}

/// Whether a path is the directory in which a node links a shard's segments for the archive, or one of those links.
pub(crate) fn is_archive_link(path: &str) -> bool {
    let is_known = path.split_once('/').is_some_and(|(_, name)| name.is_empty() || is_segment(name));
    is_known && shard_of(path).is_some()
}

/// Whether a file in RocksDB's directory has such a name.
pub(crate) fn is_of_store(name: &str) -> bool {
    let name = atomic_file::final_name(name);
    let is_numbered = |prefix: &str, suffix: &str| {
        let number = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
        number.is_some_and(|number| is_number(number, ROCKSDB_DIGITS))
    };
    ["CURRENT", "IDENTITY", "LOCK", "LOG", "LOST", "NEEDED", "REPAIRED", "SYSTEM"].contains(&name)
        || ["MANIFEST-", "OPTIONS-", "LOG.old."].iter().any(|prefix| is_numbered(prefix, ""))
        || [".sst", ".log", ".kept", ".dbtmp"].iter().any(|suffix| is_numbered("", suffix))
        || is_numbered("OPTIONS-", ".dbtmp")
}

/// Also true for the copy that is about to replace a segment.
pub(crate) fn is_segment(name: &str) -> bool {
    matches!(name.split_once('.'), Some((first, "log" | "copy")) if is_number(first, SEGMENT_DIGITS))
}

pub(crate) fn is_spare(name: &str) -> bool {
    name.strip_prefix("spare-").is_some_and(|rest| is_number(rest, 1))
}

/// Removes the files in `dir` that `is_own` accepts, and the directories that it accepts if nothing else is in them. A
/// symbolic link may stand for either, and is never followed.
pub fn empty(dir: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<()> {
    empty_below(dir, "", is_own)
}

/// Like `empty`, and removes `dir` too if nothing is left in it. Does nothing unless `dir` is a directory.
pub fn remove(dir: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<()> {
    match fs::symlink_metadata(dir) {
        Ok(found) if found.is_dir() => empty(dir, is_own).and_then(|()| remove_if_empty(dir)),
        found => unless_missing(found.map(drop)),
    }
}

fn empty_below(dir: &Path, below: &str, is_own: &dyn Fn(&str) -> bool) -> io::Result<()> {
    let entries = match fs::read_dir(dir.join(below)) {
        Ok(entries) => entries.collect::<io::Result<Vec<_>>>()?,
        Err(error) => return unless_missing(Err(error)),
    };
    for entry in entries {
        let (file, kind) = (format!("{below}{}", entry.file_name().display()), entry.file_type()?);
        let directory = format!("{file}/");
        if kind.is_dir() && is_own(&directory) {
            empty_below(dir, &directory, is_own)?;
            remove_if_empty(&entry.path())?;
        } else if !kind.is_dir() && is_own(&file) || kind.is_symlink() && is_own(&directory) {
            unless_missing(fs::remove_file(entry.path()))?;
        }
    }
    Ok(())
}

fn remove_if_empty(dir: &Path) -> io::Result<()> {
    match fs::remove_dir(dir) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => unless_missing(removed),
    }
}

fn unless_missing(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
        done => done,
    }
}

/// Puts a path in front of an error's text, and the likely cure behind it.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {}", path.display(), denied::explained(error))
}
