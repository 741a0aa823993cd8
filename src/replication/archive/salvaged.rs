//! Marks that keys were given up since the last base. The log does not say so, and healing from that base would bring them
//! back, perhaps with values that clients have deleted since.

use super::bases::staging;
use haypile_base::util::files::{at_path, if_there};
use haypile_base::util::{atomic_file, locked};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Keeps a new mark from being removed in place of an earlier one.
static CHANGING: Mutex<()> = Mutex::new(());

fn file(data_dir: &Path) -> PathBuf {
    staging(data_dir).join("salvaged")
}

/// Call it before keys are given up. It does nothing on a node that has never had an archive.
pub fn mark(data_dir: &Path) -> Result<(), String> {
    let (file, _alone) = (file(data_dir), locked(&CHANGING));
    if !staging(data_dir).exists() {
        return Ok(());
    }
    let unique = format!("{:016x}", fastrand::u64(..));
    atomic_file::replace(&file, unique.as_bytes()).map_err(|error| format!("{}: {error}", file.display()))
}

pub fn read(data_dir: &Path) -> Result<Option<Vec<u8>>, String> {
    if_there(fs::read(file(data_dir))).map_err(at_path(&file(data_dir)))
}

/// `seen`: the mark from before the base that the archive has now.
pub(super) fn unmark(data_dir: &Path, seen: Vec<u8>) -> Result<(), String> {
    let (file, _alone) = (file(data_dir), locked(&CHANGING));
    if read(data_dir)? != Some(seen) {
        return Ok(());
    }
    fs::remove_file(&file).map_err(|error| format!("{}: {error}", file.display()))
}
