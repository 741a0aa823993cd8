//! Where a store's files are while it is repaired. Two instances of RocksDB cannot share a directory, so the repaired one
//! is opened in a subdirectory, and moves home in the same way when the old one has closed. A marker says which counts.
//! Both have the same entries when the marker changes.

use crate::own_files::{self, is_of_store};
use haypile_base::util::files::{remove_if_there, sync_dir};
use std::path::{Path, PathBuf};
use std::{fs, io};

const ASIDE: &str = "repaired";
const MARKER: &str = "REPAIRED";
/// RocksDB makes a checkpoint in the second one, and renames it.
const STAGING: [&str; 2] = ["repairing", "repairing.tmp"];
/// It is replaced and never removed: a directory without it looks like a store that is lost.
const CURRENT: &str = "CURRENT";

/// The directory with the files of the store in `home`.
pub fn current(home: &Path) -> io::Result<PathBuf> {
    Ok(if home.join(MARKER).try_exists()? { home.join(ASIDE) } else { home.to_owned() })
}

/// The directory that is not `dir`.
pub(super) fn other(home: &Path, dir: &Path) -> PathBuf {
    if dir == home { home.join(ASIDE) } else { home.to_owned() }
}

/// Where damaged files are kept.
pub(super) fn damaged(home: &Path) -> PathBuf {
    home.with_file_name("damaged")
}

/// Removes the directory in which files are put together, and returns its path.
pub(super) fn clear_staging(home: &Path) -> io::Result<PathBuf> {
    STAGING.iter().try_for_each(|name| own_files::remove(&home.join(name), &is_of_store))?;
    Ok(home.join(STAGING[0]))
}

/// Removes the files of a directory that does not count and is not open.
pub(super) fn clear(home: &Path, dir: &Path) -> io::Result<()> {
    match dir == home {
        true => own_files::empty(dir, &|name| is_of_store(name) && ![CURRENT, MARKER].contains(&name)),
        false => own_files::remove(dir, &is_of_store),
    }
}

/// Gives such a directory the files of another.
pub(super) fn fill(home: &Path, dir: &Path, from: &Path) -> io::Result<()> {
    clear(home, dir)?;
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if name != CURRENT && name.to_str().is_some_and(is_of_store) {
            fs::hard_link(from.join(&name), dir.join(&name))?;
        }
    }
    haypile_base::util::atomic_file::replace(&dir.join(CURRENT), &fs::read(from.join(CURRENT))?)?;
    sync_dir(home)
}

pub(super) fn make_current(home: &Path, dir: &Path) -> io::Result<()> {
    match dir == home {
        true => remove_if_there(home.join(MARKER))?,
        false => fs::File::create(home.join(MARKER))?.sync_all()?,
    }
    sync_dir(home)
}

/// Brings the files of a closed store home, and removes what a repair has left.
pub fn settle(home: &Path) -> io::Result<()> {
    let aside = home.join(ASIDE);
    if aside.try_exists()? {
        // The last process may have changed the marker, and ended before that was durable.
        sync_dir(home)?;
        if current(home)? == aside {
            fill(home, home, &aside)?;
            make_current(home, home)?;
        }
        clear(home, &aside)?;
    }
    clear_staging(home).map(drop)
}
