//! The SST files that RocksDB's errors have named. Any thread may meet such an error, mostly without knowing its store,
//! so there is one list for the process.

use haypile_base::util::locked;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A file that is left out is named again by the next error.
const SUSPECTS_MAX: usize = 1024;

/// Texts that end with a directory, each with the number of a file in it.
static SUSPECTS: Mutex<BTreeSet<(String, u64)>> = Mutex::new(BTreeSet::new());

/// RocksDB parses the properties of a file that it opens before it verifies them. This error names no file.
const OF_PROPERTIES: &str = "Corruption: properties unsorted";
static ERRORS_OF_PROPERTIES: AtomicU64 = AtomicU64::new(0);

/// Internal: whenever this number has grown, any store may have a file for `Repairs::suspect_damaged_ends`.
#[doc(hidden)]
pub fn errors_without_file() -> u64 {
    ERRORS_OF_PROPERTIES.load(Relaxed)
}

/// The file that an error of RocksDB calls damaged or unreadable.
pub(super) fn named_by(error: &str) -> Option<(&str, u64)> {
    let is_bad_sector = error.contains("While pread") && error.contains("Input/output error");
    let (path, _) = error.rsplit_once(".sst").filter(|_| is_bad_sector || error.contains("Corruption"))?;
    let (dir, number) = path.rsplit_once('/')?;
    Some((dir, number.parse().ok()?))
}

pub fn is_damage(error: &str) -> bool {
    named_by(error).is_some() || error.contains(OF_PROPERTIES)
}

/// Returns whether the error is about a damaged file.
pub fn note(error: &str) -> bool {
    match named_by(error) {
        Some((dir, number)) => add(dir, number),
        None if is_damage(error) => drop(ERRORS_OF_PROPERTIES.fetch_add(1, Relaxed)),
        None => return false,
    }
    true
}

pub(super) fn add(dir: &str, number: u64) {
    let mut all = locked(&SUSPECTS);
    if all.len() == SUSPECTS_MAX {
        all.pop_first();
    }
    all.insert((dir.to_owned(), number));
}

/// Has the store in `home` verify its file with the same name as `copy`.
pub fn suspect_file(home: &Path, copy: &Path) {
    if let Some(number) = copy.file_stem().and_then(|stem| stem.to_str()?.parse().ok()) {
        add(&home.to_string_lossy(), number);
    }
}

/// Whether a file at or below this directory waits to be verified.
pub fn has_suspects(dir: &Path) -> bool {
    locked(&SUSPECTS).iter().any(|(text, _)| text.contains(&*dir.to_string_lossy()))
}

/// Takes the numbers of those files.
pub(super) fn take(dir: &Path) -> BTreeSet<u64> {
    let dir = dir.to_string_lossy();
    locked(&SUSPECTS).extract_if(.., |(text, _)| text.contains(&*dir)).map(|(_, number)| number).collect()
}
