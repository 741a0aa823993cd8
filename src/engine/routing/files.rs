//! Two files of the data directory: this node's role for each slot in sharding mode (`slots.toml`), and the shard of
//! each slot (`placement.toml`).
//!
//! A node that never needed them has neither. So that a lost file is not mistaken for one that was never needed, those
//! that were written are listed in the file `files`. The formats are described in `server/FORMAT.md`.

use super::placement::Placement;
use haypile_base::error::Fault;
use haypile_base::slot::assignment::Assignment;
use haypile_base::util::atomic_file;
use haypile_base::util::exit;
use haypile_base::util::files::if_there;
use std::borrow::Cow;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const NAME: &str = "slots.toml";
const PLACEMENT: &str = "placement.toml";
pub const LIST: &str = "files";

/// Path of `slots.toml`.
pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(NAME)
}

/// None if there never was a file.
pub fn read(file: &Path) -> Result<Option<Assignment>, Fault> {
    parsed(file, Assignment::from_toml)
}

fn parsed<T>(file: &Path, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, Fault> {
    let fault = |why: String| Fault::new(format!("reading {}", file.display()), why);
    match fs::read_to_string(file) {
        Ok(text) => parse(&text).map(Some).map_err(fault),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let names = listed(file).map_err(|error| fault(format!("it is missing, and {LIST}: {error}")))?;
            match is_among(&names, file) {
                true => Err(fault("it is missing, and with it where slots are: put it back".into())),
                false => Ok(None),
            }
        }
        Err(error) => Err(fault(error.to_string())),
    }
}

/// Replaces the file atomically. It is on disk when this returns. After an error the file is what it was: `now`.
pub fn write(file: &Path, now: Option<&Assignment>, next: &Assignment) -> io::Result<()> {
    replace(file, now.map(Assignment::to_toml), &next.to_toml())
}

/// Path of `placement.toml`.
pub fn placement_path(data_dir: &Path) -> PathBuf {
    data_dir.join(PLACEMENT)
}

/// Reads on which shard each slot lies. Without a file, slots are spread evenly.
pub fn read_placement(file: &Path, slots: u16, shards: u16) -> Result<Placement, Fault> {
    let stored = parsed(file, |text| Placement::from_toml(text, slots, shards))?;
    Ok(stored.unwrap_or_else(|| Placement::even(slots, shards)))
}

/// Like `write`.
pub fn write_placement(file: &Path, now: &Placement, next: &Placement) -> io::Result<()> {
    replace(file, Some(now.to_toml()), &next.to_toml())
}

fn replace(file: &Path, now: Option<String>, next: &str) -> io::Result<()> {
    let Err(error) = atomic_file::replace(file, next.as_bytes()) else {
        list(file);
        return Ok(());
    };
    // The new file may have its name already, though that may not last.
    if let Some(now) = now
        && fs::read(file).is_ok_and(|text| text == next.as_bytes())
        && let Err(again) = atomic_file::replace(file, now.as_bytes())
    {
        tracing::error!(file = %file.display(), %error, %again, "it may hold the old text or the new: exiting");
        exit::now(70.into());
    }
    Err(error)
}

/// Lists the files that are there, in case they are older than the list.
pub fn list_all(data_dir: &Path) {
    [path(data_dir), placement_path(data_dir)]
        .iter()
        .filter(|file| file.exists())
        .for_each(|file| list(file));
}

/// Notes that the file has been written. If that fails, the next start does it.
fn list(file: &Path) {
    let noted = listed(file).and_then(|mut names| {
        if is_among(&names, file) {
            return Ok(());
        }
        names.push_str(&format!("{}\n", name_of(file)));
        atomic_file::replace(&file.with_file_name(LIST), names.as_bytes())
    });
    if let Err(error) = noted {
        tracing::warn!(file = %file.display(), %error, "it could not be listed: its loss would go unnoticed");
    }
}

/// The lines of `files`.
fn listed(file: &Path) -> io::Result<String> {
    if_there(fs::read_to_string(file.with_file_name(LIST))).map(Option::unwrap_or_default)
}

fn is_among(names: &str, file: &Path) -> bool {
    names.lines().any(|name| name == name_of(file))
}

fn name_of(file: &Path) -> Cow<'_, str> {
    file.file_name().unwrap_or_default().to_string_lossy()
}
