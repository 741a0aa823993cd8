//! Replaces files atomically: a reader sees either the old or the new content, even after a crash.
//!
//! The new content needs free space beside the old. So that this works on a full disk, a server reserves a
//! little space in the file `room`, and shrinks that file while it writes.

use crate::util::files::{if_there, sync_dir};
use crate::util::locked;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

const RESERVE_BYTES: u64 = 1 << 20;
const PIECE_BYTES: u64 = 16 << 10;
/// Ends the name of a file that is being written. It names the program, because `NAME.new` may be a user's file.
const SUFFIX: &str = ".haypile-new";
/// As in Linux.
const LINKS_MAX: usize = 40;

/// The file that holds the reserved disk space.
struct Reserve {
    path: PathBuf,
}

static RESERVE: Mutex<Option<Reserve>> = Mutex::new(None);

type Watcher = Box<dyn Fn(&Path) + Send + Sync>;
static WATCHER: OnceLock<Watcher> = OnceLock::new();

/// Registers a function that is called for every replaced file, before `replace` returns. Only the first
/// registration counts.
pub fn watch(watcher: impl Fn(&Path) + Send + Sync + 'static) {
    WATCHER.get_or_init(|| Box::new(watcher));
}

/// Replaces or creates a file, durably when this returns. The permissions of the old file are kept.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = beside(path);
    with_reserve(bytes.len(), || {
        let replaced = write(&new, path, bytes);
        if replaced.is_err() {
            // The partial file may have used up the last free space.
            let _ = fs::remove_file(&new);
        }
        replaced
    })?;
    if let Some(watcher) = WATCHER.get() {
        watcher(path);
    }
    Ok(())
}

fn write(new: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(new)?;
    if let Some(old) = if_there(fs::metadata(path))? {
        file.set_permissions(old.permissions())?;
    }
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(new, path)?;
    sync_dir(directory(path))
}

/// From now on, keeps a reserve of disk space in this data directory for writes through `with_reserve`. With
/// `now`, the reserve is allocated at once.
pub fn keep_reserve(data_dir: &Path, now: bool) {
    let mut guard = locked(&RESERVE);
    let reserve = guard.insert(Reserve { path: data_dir.join("room") });
    if now && let Err(error) = reserve.fill() {
        tracing::warn!(%error, "could not reserve space for changing slots, roles and users on a full disk");
    }
}

/// Runs `write`, which writes `bytes` bytes. On a full disk it retries, and releases more of the reserve each
/// time. If the write is larger than the whole reserve, nothing is released, since other writers might take
/// the space meanwhile.
pub fn with_reserve(bytes: usize, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let mut written = write();
    let guard = locked(&RESERVE);
    let Some(reserve) = guard.as_ref().filter(|_| bytes as u64 <= RESERVE_BYTES) else { return written };
    let mut bytes = PIECE_BYTES;
    while written.as_ref().is_err_and(is_full) && reserve.release(bytes).unwrap_or(false) {
        written = write();
        bytes *= 2;
    }
    // A replaced file has freed its space, or an operator has deleted the reserve. If there is not enough space, the
    // next write tries again.
    let _ = reserve.fill();
    written
}

pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

impl Reserve {
    /// Releases part of the reserve. Returns false if none was left.
    fn release(&self, bytes: u64) -> io::Result<bool> {
        let file = File::options().write(true).open(&self.path)?;
        let kept = file.metadata()?.len();
        file.set_len(kept.saturating_sub(bytes))?;
        Ok(kept > 0)
    }

    /// Allocates the missing part of the reserve. It goes piece by piece, because some file systems grant all
    /// of a request or nothing.
    fn fill(&self) -> io::Result<()> {
        let file = File::options().create(true).write(true).truncate(false).open(&self.path)?;
        // Count blocks, not the length: in a copy of the directory the file may be sparse.
        if file.metadata()?.blocks() * 512 < RESERVE_BYTES {
            for at in (0..RESERVE_BYTES).step_by(PIECE_BYTES as usize) {
                fallocate(&file, FallocateFlags::empty(), at, PIECE_BYTES)?;
            }
        }
        Ok(())
    }
}

/// The temporary path of the new content. A file that a crash leaves there is ignored.
pub fn beside(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(SUFFIX);
    PathBuf::from(name)
}

/// The name that a temporary file is going to get. Any other name stays as it is.
pub fn final_name(name: &str) -> &str {
    name.strip_suffix(SUFFIX).unwrap_or(name)
}

/// Where symbolic links lead, even if nothing is there yet. Replacing that path keeps the links.
pub fn link_target(path: &Path) -> PathBuf {
    let follow = |link: &PathBuf| Some(directory(link).join(fs::read_link(link).ok()?));
    let chain = std::iter::successors(Some(path.to_owned()), follow);
    chain.take(1 + LINKS_MAX).last().expect("the chain begins with the path")
}

/// The directory that a file is in.
pub fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_is_made_and_replaced_and_keeps_who_may_read_it() {
        let dir = tempfile::tempdir().expect("the temporary directory is writable");
        let path = dir.path().join("file.toml");
        replace(&path, b"one").expect("it is made");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("it is ours");
        fs::write(beside(&path), b"left by an end in between").expect("it is writable");
        replace(&path, b"two").expect("it is replaced");
        assert_eq!(fs::read(&path).expect("it is there"), b"two");
        assert_eq!(fs::metadata(&path).expect("it is there").permissions().mode() & 0o777, 0o600);
        assert!(!beside(&path).exists());
    }

    #[test]
    fn a_write_on_a_full_disk_uses_the_reserve_and_refills_it() {
        let dir = tempfile::tempdir().expect("the temporary directory is writable");
        keep_reserve(dir.path(), true);
        let kept = || fs::metadata(dir.path().join("room")).expect("it is there").len();
        assert_eq!(kept(), RESERVE_BYTES);
        let write = |bytes| {
            with_reserve(9, || match RESERVE_BYTES - kept() >= bytes {
                true => Ok(()),
                false => Err(ErrorKind::StorageFull.into()),
            })
        };
        write(RESERVE_BYTES).expect("there is as much");
        assert!(write(RESERVE_BYTES + 1).is_err_and(|error| is_full(&error)));
        assert_eq!(kept(), RESERVE_BYTES);

        fs::remove_file(dir.path().join("room")).expect("it is there");
        with_reserve(9, || Ok(())).expect("the write succeeds");
        assert_eq!(kept(), RESERVE_BYTES, "a deleted reserve is made again");

        let later = tempfile::tempdir().expect("the temporary directory is writable");
        keep_reserve(later.path(), false);
        with_reserve(9, || Ok(())).expect("the write succeeds");
        let reserved = fs::metadata(later.path().join("room")).expect("the first write has made it");
        assert_eq!(reserved.len(), RESERVE_BYTES);
    }
}
