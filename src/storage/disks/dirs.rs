//! Examines directories: whether they are distinct, how large their file systems are, and whether these still work. All
//! calls block.

use super::files::DISK_FILE;
use rustix::fs::statvfs;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{self, Path, PathBuf};

/// The file that `probe` writes.
pub(super) const PROBE_FILE: &str = "probe";

/// The file system of a directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    pub size_bytes: u64,
    pub free_bytes: u64,
    pub device: u64,
}

impl Space {
    pub fn of(dir: &Path) -> io::Result<Space> {
        let (found, device) = (statvfs(dir)?, fs::metadata(dir)?.dev());
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Space { size_bytes: bytes(found.f_blocks), free_bytes: bytes(found.f_bavail), device })
    }
}

/// The path without symbolic links, as far as it exists.
pub fn resolved(dir: &Path) -> PathBuf {
    let dir = path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let of = |above: &Path| Some(above.canonicalize().ok()?.join(dir.strip_prefix(above).ok()?));
    dir.ancestors().find_map(of).unwrap_or_else(|| dir.clone())
}

/// Whether two paths lead to one directory, also through a symbolic link or a second mount.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let inode = |dir| fs::metadata(dir).ok().map(|found| (found.dev(), found.ino()));
    one == other || resolved(one) == resolved(other) || inode(one).is_some_and(|of| Some(of) == inode(other))
}

/// Fails if `dirs` has a directory twice, or if one of them is inside another, or inside or around one of `beside`.
pub fn check_apart(dirs: &[PathBuf], beside: &[PathBuf]) -> Result<(), String> {
    for (at, dir) in dirs.iter().enumerate() {
        if let Some(earlier) = dirs[..at].iter().find(|earlier| is_same(earlier, dir)) {
            return Err(format!("{} and {} are the same directory", earlier.display(), dir.display()));
        }
        let others = dirs[..at].iter().chain(beside).filter(|other| !is_same(other, dir));
        let mut pairs = others.flat_map(|other| [(dir, other), (other, dir)]);
        if let Some((inner, outer)) =
            pairs.find(|(inner, outer)| resolved(inner).starts_with(resolved(outer)))
        {
            return Err(format!("{} is inside {}", inner.display(), outer.display()));
        }
    }
    Ok(())
}

/// Finds out whether a disk is still there and takes writes. The error says why it has failed.
pub fn probe(dir: &Path) -> Result<(), String> {
    // Without its label, the directory may be a mount point with nothing mounted.
    let written = fs::metadata(dir.join(DISK_FILE)).and_then(|_| {
        let file = File::options().create(true).write(true).truncate(false).open(dir.join(PROBE_FILE))?;
        file.write_all_at(b"\n", 0)?;
        file.sync_data()
    });
    // These say nothing of the disk's health.
    let passing = [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    match written {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(format!("its {DISK_FILE} is gone")),
        Err(error) if !Errno::from_io_error(&error).is_some_and(|errno| passing.contains(&errno)) => {
            Err(format!("writing to it: {error}"))
        }
        _ => Ok(()),
    }
}
