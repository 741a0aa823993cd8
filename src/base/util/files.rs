//! Steps that most code with files of its own needs. All calls block.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{PoisonError, RwLock};

static CREATING_DIRS: RwLock<()> = RwLock::new(());

/// None instead of the error that a file or a directory is missing.
pub fn if_there<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

pub fn remove_if_there(file: impl AsRef<Path>) -> io::Result<()> {
    if_there(fs::remove_file(file)).map(drop)
}

/// `fs::create_dir_all` for a path that may lie in a temporary directory, which it must not bring back.
pub fn create_dirs(dir: &Path) -> io::Result<()> {
    let _creating = CREATING_DIRS.read().unwrap_or_else(PoisonError::into_inner);
    fs::create_dir_all(dir)
}

/// Makes `create_dirs` wait for ever. For a process that removes its temporary directories, and then ends.
pub fn stop_creating_dirs() {
    std::mem::forget(CREATING_DIRS.write());
}

/// Makes the names in a directory durable.
pub fn sync_dir(dir: impl AsRef<Path>) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Puts a path in front of an error's text.
pub fn at_path<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}
