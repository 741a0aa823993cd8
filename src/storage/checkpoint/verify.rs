//! Verifies the SST files of a backup, and has the node look at its own file if one is damaged.

use crate::disks::Disks;
use crate::own_files::{at, shard_of};
use crate::store::{FileError, suspect_file, verify_file};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Verifies every block of `file`, which is below the backup in `dir`. `goes_on` is told how many more bytes were read.
pub fn verify_data_file(
    disks: &Disks,
    dir: &Path,
    file: &Path,
    goes_on: &mut dyn FnMut(u64) -> bool,
) -> Result<(), String> {
    let mut pace = |bytes| if goes_on(bytes) { Ok(()) } else { Err(io::Error::other("the server stops")) };
    verify_file(&dir.join(file), &mut pace).map_err(|error| match error {
        FileError::Damaged { .. } => {
            if let Some(shard) = shard_of(&file.to_string_lossy()) {
                suspect_file(&disks.shard_dir(shard).join("db"), file);
            }
            format!("{} is damaged: {error}", file.display())
        }
        FileError::Unread(error) => at(&dir.join(file))(error),
    })
}

/// The same for all hard links to a file, until something writes to it. A disk that decays does not change it.
#[derive(PartialEq, Eq)]
struct Stamp {
    inode: (u64, u64),
    bytes: u64,
    modified: (i64, i64),
}

/// The files of the last backup, by their paths in it, as they were when they were verified.
#[derive(Default)]
pub struct Verified(BTreeMap<PathBuf, Stamp>);

impl Verified {
    /// Verifies the SST files that are new or have changed. `goes_on` is told the bytes read so far, and the total.
    pub(super) fn renew(
        self,
        disks: &Disks,
        (dir, files): (&Path, &[PathBuf]),
        goes_on: &dyn Fn(u64, u64) -> bool,
    ) -> Result<Verified, String> {
        let mut all = BTreeMap::new();
        for file in files.iter().filter(|file| file.extension().is_some_and(|kind| kind == "sst")) {
            let of = fs::metadata(dir.join(file)).map_err(at(&dir.join(file)))?;
            let (inode, modified) = ((of.dev(), of.ino()), (of.mtime(), of.mtime_nsec()));
            all.insert(file.clone(), Stamp { inode, bytes: of.len(), modified });
        }
        let new = || all.iter().filter(|(file, stamp)| self.0.get(*file) != Some(stamp));
        let (mut done, total) = (0, new().map(|(_, stamp)| stamp.bytes).sum());
        for (file, _) in new() {
            verify_data_file(disks, dir, file, &mut |bytes| {
                done += bytes;
                goes_on(done, total)
            })?;
        }
        Ok(Verified(all))
    }
}
