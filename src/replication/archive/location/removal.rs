//! Removes files from an archive's directory, and the directories that this leaves empty.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// The files are durably gone when it returns.
pub fn remove_below(root: &Path, names: &[String]) -> Result<(), String> {
    let unless_missing = |name: &Path, done: io::Result<()>| match done {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(format!("{}: {error}", name.display())),
        _ => Ok(()),
    };
    let files = || names.iter().map(Path::new);
    files().try_for_each(|file| unless_missing(file, fs::remove_file(root.join(file))))?;
    for dir in BTreeSet::from_iter(files().filter_map(Path::parent)) {
        unless_missing(dir, File::open(root.join(dir)).and_then(|dir| dir.sync_all()))?;
        for dir in dir.ancestors().filter(|dir| *dir != Path::new("")) {
            // It has other files, or is a link or a mount point.
            if fs::remove_dir(root.join(dir)).is_err() {
                break;
            }
        }
    }
    Ok(())
}
