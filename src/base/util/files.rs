//! Steps that most code with files of its own needs. All calls block.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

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

/// Makes the names in a directory durable.
pub fn sync_dir(dir: impl AsRef<Path>) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Puts a path in front of an error's text.
pub fn at_path<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}
