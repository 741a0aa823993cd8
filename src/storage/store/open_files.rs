//! Bounds the data files that a store keeps open, and the time that it takes to open the store.
//!
//! RocksDB either opens all files at its start and keeps every file open, or has a bound and opens files when they are read.
//! The first finds a damaged file at once, and spares each read a lookup. So a store with few files is opened that way, and
//! gets its bound afterwards.

use super::StoreError;
use super::damage::suspects;
use super::families::Database;
use haypile_base::limits::cores::FILES_OPENED_AT_START_MAX;
use rocksdb::{LiveFile, Options};
use std::fs;
use std::path::Path;

/// How the files of a store are opened.
#[derive(Clone, Copy)]
pub(super) enum Opening {
    AtStart { open_max: i32 },
    WhenRead,
}

impl Opening {
    pub fn choose(dir: &Path, open_max: usize, options: &mut Options) -> Opening {
        // If it cannot be listed, there is no store yet, or opening it reports the same error.
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let mut files = entries.filter(|entry| entry.path().extension().is_some_and(|kind| kind == "sst"));
        if files.nth(FILES_OPENED_AT_START_MAX.min(open_max / 2)).is_some() {
            return Opening::WhenRead;
        }
        options.set_max_open_files(-1);
        Opening::AtStart { open_max: open_max as i32 }
    }

    /// Call it when RocksDB is open.
    pub fn finish(self, db: &mut Database) -> Result<(), StoreError> {
        let Opening::AtStart { open_max } = self else { return check_sizes(db) };
        db.all_open_upto = open_max as usize / 2;
        // On a full disk the bound holds anyway. Only RocksDB's options file cannot be written, and it is never read.
        if let Err(error) = db.set_max_open_files(open_max) {
            tracing::warn!(dir = %db.path().display(), error, "RocksDB's options file is out of date");
        }
        Ok(())
    }
}

/// Finds the missing and the truncated files, with the words that RocksDB has for them when it opens a file.
fn check_sizes(db: &Database) -> Result<(), StoreError> {
    let live = || db.live_files().map_err(StoreError::of("listing the files"));
    let fault = |file: &LiveFile| {
        let path = db.path_of(file);
        match fs::metadata(&path) {
            Ok(found) if found.len() == file.size as u64 => None,
            Ok(_) => Some(format!("Corruption: Sst file size mismatch: {}", path.display())),
            Err(error) => Some(format!("{}: {error}", path.display())),
        }
    };
    for file in live()? {
        // A compaction may have replaced it meanwhile.
        if let Some(cause) = fault(&file)
            && live()?.iter().any(|now| now.name == file.name)
        {
            suspects::note(&cause);
            return Err(StoreError::RocksDb { doing: "opening the store", cause });
        }
    }
    Ok(())
}
