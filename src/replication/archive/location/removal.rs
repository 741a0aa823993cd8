//! Removes files from an archive's directory, and the directories that this leaves empty.

use haypile_base::util::files::{at_path, if_there, remove_if_there, sync_dir};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The files are durably gone when it returns.
pub fn remove_below(root: &Path, names: &[String]) -> Result<(), String> {
    let files = || names.iter().map(Path::new);
    files().try_for_each(|file| remove_if_there(root.join(file)).map_err(at_path(file)))?;
    for dir in BTreeSet::from_iter(files().filter_map(Path::parent)) {
        if_there(sync_dir(root.join(dir))).map_err(at_path(dir))?;
        for dir in dir.ancestors().filter(|dir| *dir != Path::new("")) {
            // It has other files, or is a link or a mount point.
            if fs::remove_dir(root.join(dir)).is_err() {
                break;
            }
        }
    }
    Ok(())
}
